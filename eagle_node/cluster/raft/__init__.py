"""Raft, and the leases that are granted through its log.

Up to five voters keep the log. All nodes send heartbeats to the leader, which renew their leases.

::

    service ─► connections   TCP between nodes, with TLS when there is a cluster key
       ├─────► storage       log, term, vote and snapshot in SQLite, on disk before any answer
       └─────► node          which cluster a node belongs to; no I/O, like all that follows
                 ├► replica          its copy of the log, and the leader's replies
                 │    ├► raft, log      elections and replication
                 │    └► leader         plans voters and leases
                 └► leader_client    sends heartbeats and holds leases

``messages`` defines what nodes store and send, ``events`` the inputs and outputs of a node.
``timing`` has all durations, and explains why a lease never has two holders.

A lease is granted through the log but renewed without it: the leader replies to a heartbeat once a
quorum has confirmed its leadership. A partitioned holder loses its lease by its own clock before
the leader grants it to another node.

A node that finds no cluster creates one, with itself as the only voter. The leader adds voters and
replaces dead ones, one at a time. Two clusters that meet merge; ``node`` has the rules.

Two nodes have one voter and four have three, because an even number tolerates no more failures.
"""
