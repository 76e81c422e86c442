"""Chooses the sources of a blob. It opens no file and no socket. A pull reads from top to bottom:

``reader``            sends a blob to a client; opens it again if its file fails
``manager``           checks the permission, and opens the blob's file
``downloads``         runs one task for each file that lacks pieces, and ends it in time
``from_peers``        fetches from other nodes: ``roots`` from ``seeders``, bytes along the ``plan``
``swarm``             what a download knows of these nodes, and which of them it trusts
``from_origin``       fetches from the ``blob_store`` or the origin, as ``origin_scheduler`` allows
``parallelism``       how many connections an origin gets; ``resuming_stream`` is one of them
``download``          what these share; its ``trace`` records sources and waits, for people

Beside that:

``prefetcher``        fetches the layers of a manifest before they are asked for
``announcer``         tells the trackers what this node has
``own_node``          this node's address and roles; the current seeders and trackers
"""
