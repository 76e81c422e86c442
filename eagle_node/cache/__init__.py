"""The cache: what a node has, whole blobs and partial ones.

``cache``         opens, commits and evicts blobs, within the limits of size and disk
``partial_blob``  a blob that is being downloaded: which bytes are here, reserved and requested
``reader``        bytes of a blob in order, as slices of files
``files``         directories, segment files, markers; pins and origins in SQLite
"""
