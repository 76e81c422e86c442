"""A blob's way into the cache: from other nodes, else from the registry.

``manager``            opens a blob for a client whom the registry would serve
``download``           one download for each digest, from the first request to the commit;
                       it limits the ranges that are fetched at a time
``verified_reader``    holds back the bytes of untrusted nodes until the digest proves them
``p2p_source``         other nodes: segments, from the parents that the trackers plan
``segment_scheduler``  which segments are fetched, what is tried next (no IO)
``transports``         moves each active segment from its parent, over HTTP or by BitTorrent
``seeder_failover``    which seeder is asked (no IO)
``plan_follower``      asks the trackers for parents
``segment_server``     sends segments over HTTP
``segment_client``     receives, verifies and writes them
``range_source``       small ranges of segments: from holders, else from the seeders
``origin_source``      blob store and registry
``origin_scheduler``   resumes byte streams; which downloads may use the link to the registry now
``prefetcher``         blobs that a manifest names, before they are asked for
``blob_store``         the blob store behind a seeder
``seeding``            which torrents this node offers; ``announcer`` tells the trackers
``bandwidth_probe``    measures the idle link
``context``            what all downloads work with; ``own_node``: this node among others

If a source fails, the next one is used: the planned parent, the next parent, all peers of the plan,
another seeder, the registry. After any progress it starts again with the planned parent.
"""
