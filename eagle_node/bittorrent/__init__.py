"""``--transport bittorrent``: one torrent for each blob. Other nodes never import this package.

``transport``      downloads a blob along its plan, and seeds it
``metainfo``       a blob's torrent
``service``        ``GetMetaInfo`` over gRPC, both ends (``metainfo.proto``)
``session``        libtorrent behind asyncio
``local_tracker``  tells libtorrent which peers to dial
``bandwidth``      shares the host's limits with all other traffic

Ranges, small blobs, and whatever a torrent fails to deliver use the transfers of ``peer``.
"""
