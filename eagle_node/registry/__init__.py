"""Registries: names, credentials, the client, and who may read what.

``names``          registries, repositories, blobs; what a request path means; errors as OCI JSON
``images``         from an image's name to its blobs
``credentials``    docker's ``config.json``, and which credentials other nodes may see
``forwarding``     URLs and headers on their way through this node
``endpoints``      where a registry is really reached, and through which HTTP proxy
``transport``      one HTTP request: DNS, TLS, redirects
``responses``      what a registry's response is worth
``authenticator``  answers a 401; bearer tokens
``health``         which registries may be asked now
``client``         puts these together: check, fetch, forward
``authorization``  who may read what, in memory and over restarts
``manifests``      manifests and tags, asked for once and kept in SQLite
``files``          files of web servers, and their digests

Errors: `Denied` when the registry refuses, `Unavailable` when it is unreachable, `DigestMismatch`
when it sends other bytes than the digest promises, `BadName` and `BadDigest` when the client's
request is malformed. No foreign exception leaves this package.
"""
