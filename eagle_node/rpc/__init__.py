"""gRPC between nodes and seeders.

``client``           calls to seeders
``server``           a seeder's methods
``messages``         the messages as values
``schema``           loads the contract, ``metainfo.proto``
``errors``           encodes and decodes errors
``remote_registry``  asks a registry through the seeder that owns the repository
"""
