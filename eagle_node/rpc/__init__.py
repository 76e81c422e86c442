"""gRPC between nodes and seeders.

``client``           calls to seeders
``server``           a seeder's methods
``messages``         the contract, ``metainfo.proto``; its messages and errors as values
``remote_registry``  asks a registry through the seeder that owns the repository
"""
