"""Helpers for all other packages.

``values``         digests, ids, rendezvous hashing
``expiring``       the dictionary whose entries expire
``layout``         how a blob is cut into segments and pieces
``ranges``         byte ranges and sets of bytes
``errors``         errors that several packages handle; results of checks
``files``          atomic file writes
``json``           typed messages from other hosts
``wire``           the versions of the wire between nodes
``text``           size formats, masking of secrets
``bencode``        the encoding of BitTorrent
``tasks``          background tasks, shared work, rate limits
``clock``          time and timeouts without this process's stalls; whether it is overloaded
``ticks``          the moments at which periodic work runs
``budget``         the node's memory and threads, with a share for each host
``buffers``        large buffers, which all threads share
``threads``        threads for work that may block; a signal to the event loop
``thread_socket``  a connection that a thread uses
``net``            addresses, listening sockets, interfaces
``local_sockets``  Unix sockets, privileged ports, and who listens on a port
``dial``           DNS lookups and outgoing connections
``accepted``       an accepted connection: whose it is, how it moves, its handshake
``http_server``    limits of HTTP listeners
``response_body``  large responses, which threads write
``tls_server``     TLS handshakes off the event loop
``listener``       the one port between nodes
``sqlite``         SQLite files, each behind one thread
``metrics``        every metric
``tracing``        request ids and spans
``otel``           spans for a collector
``check_image``    a tiny image that only a node serves
"""
