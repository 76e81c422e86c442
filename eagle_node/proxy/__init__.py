"""What container runtimes talk to: a registry mirror, and a forward proxy.

``server``         the listener: routes each request to a handler
``blobs``          blobs, ranges; a request's credentials and conditions
``manifests``      manifests, and the lists of tags and referrers
``logins``         challenges and tokens, so that clients can log in during an outage
``reverse_proxy``  forwards all other requests
``forward_proxy``  requests that name their server: which of them the node serves
``tls_intercept``  HTTPS: intercepted with the local CA, or tunnelled
``tunnel``         a client's connection after ``CONNECT``; tunnels
``files``          files of web servers, by URL
``front_ends``     the URL by which a client has come
``tickets``        stand for a client's rights in requests without its credentials
``pulls``          one log line for each pull

The pull of a blob runs through ``server`` and ``blobs``; ``pulls`` only counts its bytes.
"""
