"""The tracker: it knows which node has which blob, and plans each node's parents.

Nodes call ``announce`` for the blobs that they have, and ``plan`` or ``holders`` for one that they
need. ``docs/tracker.md`` explains both.

::

    server ─┬► storage        all holdings: the write queue and look-ups
            │    └► tables        the SQL, run by SQLite or by ``postgres``
            └► state          nodes, and swarms of blobs in demand; in memory, no I/O
                 ├► blob_swarm    one blob: its holders, and each downloader's parents
                 │    ├► peer_groups   groups of downloaders, and the source of each
                 │    └► trees         the parents within a group
                 └► nodes         the live nodes: distance, bandwidth and complaints

``client``         the nodes' side: picks the tracker of a digest, fails over, backs off
``messages``       the JSON of all calls
``preheat_tasks``  blobs that wait at the tracker for certain nodes
``bittorrent``     whole blobs for other BitTorrent clients: announce, scrape (BEP 3, 7, 23, 48, 52)
"""
