"""Chooses the sources of a blob. It opens no file and no socket. A pull reads from top to bottom:

``reader``            sends a blob to a client; opens it again if its file fails
``manager``           checks the permission, and opens the blob's file
``downloads``         runs one task for each file that lacks pieces, and ends it in time
``fetch``             the tasks: from other nodes, and from the origin when none is left
``sources``           decides which nodes these are, and when one is given up; no I/O
``roots``             reads the replies of a seeder; ``from_parent`` requests the bytes
``overlaps``          which of several ranges requests a piece that they share
``swarm``             which nodes a download trusts; ``peers`` has the clients, and asks for plans
``holders``           asks the trackers who has the blob
``from_origin``       fetches from the ``blob_store`` or the origin, as ``origin_scheduler`` allows
``parallelism``       how many connections an origin gets; ``resuming_stream`` is one of them
``download``          what these share; its ``trace`` records sources and waits, for people

Beside that:

``prefetcher``        fetches the layers of a manifest before they are asked for
``announcer``         tells the trackers what this node has
``own_node``          this node's address and roles; the current seeders and trackers
``zones``             the order of seeders with several zones; ``nearest_zones`` measures for it
"""
