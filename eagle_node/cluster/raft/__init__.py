"""Raft, and the leases that are granted through its log.

Up to five voters keep the log. All nodes send heartbeats to the leader, which renew their leases.

::

    service ─► connections   TCP between nodes, with TLS when there is a cluster key
       ├─────► storage       log, term, vote and snapshot in SQLite, on disk before any answer
       └─────► node          which cluster a node belongs to; no I/O, like all that follows
                 ├► raft, log        elections and replication, on voters and learners
                 ├► leader_client    sends heartbeats and holds leases, on every node
                 └► leader           answers heartbeats and requests, on the leader
                      └► planner     chooses voters and lease holders

``messages`` defines what nodes store and send, ``events`` the inputs and outputs of a node.
``timing`` has all durations, and explains why a lease never has two holders.

A lease is granted through the log but renewed without it: the leader replies to a heartbeat once a
quorum has confirmed its leadership. A partitioned holder loses its lease by its own clock before
the leader grants it to another node.

A node that finds no cluster creates one, with itself as the only voter. The leader adds voters and
replaces dead ones, one at a time. Two clusters that meet merge; ``node`` has the rules.
"""
