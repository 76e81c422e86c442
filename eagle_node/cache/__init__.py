"""The cache: what a node has, whole blobs and partial ones.

``cache``         opens, reserves, commits and evicts blobs
``partial_blob``  a blob that is being downloaded: which bytes are here, which are requested
``reader``        bytes of a blob in order, as slices of files
``files``         directories, segment files, the index in SQLite
``writers``       write segments and ranges
``quota``         used space, limits and eviction order
"""
