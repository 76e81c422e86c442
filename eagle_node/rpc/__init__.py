"""gRPC between nodes and seeders.

``client``           calls to seeders
``server``           a seeder's methods
``messages``         the messages and errors as values
``schema``           loads the contract, ``metainfo.proto``
``remote_registry``  asks a registry through the seeder that owns the repository
"""
