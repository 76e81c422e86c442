"""Images and models that an operator has imported, so that the cluster needs no origin for them.

Every member has the whole catalog: names, manifests and lists of files. The blobs are in the caches
of a few members, the replicas, and reach all others as any blob does.

``messages``   an entry, its content, and what nodes say about them
``contents``   collects the content of an image; checks a content
``catalog``    the entries on this node, and their files; which of two entries wins
``exchange``   the calls between members; spreads changes
``replicas``   chooses the members that hold a content, and replaces a dead one
``answers``    manifests, lists and a hub's documents, in the place of the origin
``service``    imports, lists and removes, for the control API
"""
