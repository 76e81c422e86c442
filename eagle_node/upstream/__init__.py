"""What differs between the kinds of origins. Cache, transfers and downloads know none of it.

``interface``  what a kind of origin does
``oci``        registries
``web``        web servers
``upstreams``  chooses the kind for a name

A kind that needs more than a file is a package above, which `Upstreams` is given: ``hub`` is one.

``tests/integration/upstream`` has the conformance suite. HTTP, tokens, health and the cache of
permissions are in ``registry``, for all kinds.
"""
