"""The bytes of blobs on this host. No client gets an unverified piece, and damage is a miss.

``cache``      which blobs are here; opens them, commits them, scrubs them
``space``      limits and pins; makes room, evicts and deletes
``origins``    which origins have sent each blob
``put``        adds a small blob from memory
``inventory``  counts stored blobs and space; the order of eviction
``handle``     one use of an open blob; the open files of each blob
``blob_file``  reads, writes and verifies one open blob
``pieces``     which of its pieces are here, claimed and final
``window``     which of its bytes are wanted, and which have space
``hashes``     how a piece is checked
``damage``     reports damaged and lost blobs
``files``      the files of a blob on disk; pins and origins in SQLite
``file_work``  the order of operations on those files
``disk``       notices a disk that stalls or refuses writes
``external``   blobs in files of other programs
"""
