"""The cluster as one node sees it: its members and their roles.

::

    discovery ─► swim ─► raft ─► virtual_ip
    addresses    members  leases   the address follows its lease
                    └──┬──┘
                    cluster      seeders, trackers and roles, at this moment

``cluster``     starts these parts in order, and answers the rest of the program
``discovery``   addresses at which nodes may be found; ``saved_members`` adds some from the disk
``swim``        the live members
``raft``        the leases of roles
``etcd``        the same, kept in etcd instead (``--lease-store``)
``lease_store`` the interface of both, and the plan that assigns leases
``roles``       the holders of the roles, from members and leases
``fitness``     what keeps a node from a role; longer timeouts on hosts that are short of CPU
``virtual_ip``  puts the virtual IP on an interface, ``arp`` announces it

**A lease only decides which node gets the requests.** Every electable node runs its seeder and its
tracker from the start, so it also answers a request that arrives just before or after its lease.
Both can rebuild their state: nodes announce everything to a new tracker, and a seeder has the
registry.

**Without a leader** the live holders continue. If none is alive, each node computes the same
fallback holders from its member list. Both sides of a partition may then hold a role. The virtual
IP has no fallback: it follows only its lease.
"""
