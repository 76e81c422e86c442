"""The wire between nodes: calls to seeders, and transfers of bytes.

``protocol``         the messages and frames; its docstring describes the wire
``health``           whether a node is alive, and whether a transfer makes progress
``seeder_calls``     seeders in turn, which of their refusals are final, the limit of calls
``client``           makes calls
``pool``             keeps the connections of calls, those to trackers too
``server``           answers calls
``records``          frames on a connection; their encryption with a cluster key
``receiver``         fetches pieces from a peer, in a thread
``sender``           sends pieces to peers, in threads
``lag``              reports a child that falls behind this node
``traffic``          counts the bytes of transfers
``remote_registry``  asks registries and web servers through seeders
``paths``            checks the network path to a node
``bandwidth_probe``  measures this node's link
"""
