"""Hugging Face hubs: a kind of origin, and the mirror for its clients. From top to bottom:

``mirror``     answers a client's request, or forwards it
``files``      sends a file; ``xet`` does so for the clients that insist on Xet
``ranges``     verifies a file that a client reads in ranges
``models``     from revision and path to a blob that the client may read
``upstream``   asks the hub; the layers below know it as an `Upstream`
``quota``      waits for the hub's quota, for ``preheat``, ``get`` and ``import``
``documents``  which requests are reads, and what their answers say
``names``      hubs, repositories, revisions, and their URLs
"""
