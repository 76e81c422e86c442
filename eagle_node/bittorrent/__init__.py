"""BitTorrent: libtorrent behind asyncio.

``session``    torrents in, events out; libtorrent's settings
``metainfo``   a segment's metainfo and hash tree
``peers``      whom libtorrent dials, who is connected
``bandwidth``  one limit for all traffic
"""
