"""What differs between the kinds of origins. Cache, transfers and downloads know none of it.

``interface``  what a kind of origin does
``oci``        registries
``hub``        Hugging Face hubs
``web``        web servers
``upstreams``  chooses the kind for a name; a new kind is one more file, and one more line there

``tests/integration/upstream`` has the conformance suite. HTTP, tokens, health and the cache of
permissions are in ``registry``, for all kinds.
"""
