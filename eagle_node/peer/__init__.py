"""The wire between nodes: calls to seeders, and transfers of bytes.

``protocol``         the messages and frames; its docstring describes the wire
``client``           makes calls
``pool``             keeps the connections of calls, those to trackers too
``liveness``         tells a slow node from a dead one
``server``           answers calls
``records``          frames on a connection; their encryption with a cluster key
``receiver``         fetches pieces from a peer, in a thread
``sender``           sends pieces to peers, in threads
``lag``              reports a child that falls behind this node
``traffic``          counts the bytes of transfers
``remote_registry``  asks registries and web servers through seeders
``refusals``         whether a seeder's refusal is final
``paths``            checks the network path to a node; remembers the broken ones
``bandwidth_probe``  measures this node's link
"""
