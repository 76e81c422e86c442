"""Cluster membership: the live nodes and their metadata.

SWIM (Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group
Membership Protocol", 2002) with Lifeguard (Dadgar, Phillips, Currey, "Lifeguard: Local Health
Awareness for More Accurate Failure Detection", 2018).

::

    service ─┬► transport      UDP and TCP on the peer port, encrypted
             └► node           probes, gossip and push-pulls; no I/O
                  ├► members      the member list and the queued updates
                  └► messages, timing

Each member has an (incarnation, state) pair. The greater pair wins, so the order of updates does
not matter, and replayed datagrams change nothing. Only the node itself raises its incarnation, to
change its metadata or to refute a suspicion. A start counter in the data directory gives a
restarted node a higher incarnation.

Updates are piggybacked on pings and acks, and gossiped five times a second while any are queued.
Push-pulls over TCP repair missed updates. In a large cluster they compare checksums and transfer
only the buckets that differ.

A member that another node reports dead is first suspected and checked, so that it can refute. So
the two sides of a partition merge without losing their own members.

While all probes are answered, members probe in pairs, at half the rate: see `MemberList.partner`.

An indirect probe also opens a TCP connection to the target. A refused connection proves that the
process has ended, and the member is dead at once. Dead members and join addresses are dialled
periodically, so that partitions heal. Members that left are not dialled.

After a stall of its own process, a node extends all deadlines of other members. While it is
overloaded itself, or a suspect gossips that it is, a suspicion lasts longer (``fitness``).
"""
