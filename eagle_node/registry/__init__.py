"""Registries: names, credentials, the client, and who may read what.

``names``          registries, repositories, blobs; what a request path means; errors as OCI JSON
``images``         from an image's name to its blobs
``credentials``    docker's ``config.json``, and which credentials other nodes may see
``endpoints``      the URL and HTTP proxy of each registry; links that lead back to the mirror
``transport``      one HTTP request: DNS, TLS, redirects
``tls``            the CAs and client certificates of registries
``redirects``      which URLs a server may lead to
``connections``    the requests for blobs, whose bodies threads read
``responses``      parses and validates responses
``authenticator``  answers a 401; bearer tokens
``health``         failures, silence and rate limits of each registry
``waiting``        how long a request waits; pings; when a stale answer is used
``servers``        which server gets a request: a mirror, the registry, or its storage
``client``         puts these together: check, fetch, forward
``authorization``  who may read what; ``authorization_store`` keeps that over restarts
``documents``      other reads that are cached: lists, and the answers of a hub
``manifests``      the cache of manifests, tags and documents
``files``          files of web servers, and their digests

Errors: `Denied` when the registry refuses, `Unavailable` when it is unreachable, `DigestMismatch`
when it sends other bytes than the digest promises, `BadName` and `BadDigest` when the client's
request is malformed. No library's exception leaves this package.
"""
