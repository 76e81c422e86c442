"""What container runtimes talk to: a registry mirror, and a forward proxy.

``server``         the listener: routes each request to a handler
``blobs``          blobs, ranges
``manifests``      manifests
``reverse_proxy``  forwards all other requests
``forward_proxy``  requests that name their server: which of them the node serves
``tls_intercept``  HTTPS: intercepted with the local CA, or tunnelled
``connections``    a client: its connection, location and credentials; tunnels
``files``          files of web servers, by URL
``pulls``          one log line for each pull
"""
