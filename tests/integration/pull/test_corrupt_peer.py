"""Peers that send corrupt pieces, and no hashes to verify them."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

from eagle_node.cache.files import blob_directory
from eagle_node.common.layout import layout_of
from eagle_node.common.values import Digest, NodeId
from eagle_node.torrent.metainfo import SegmentTorrent, make_torrent
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, HeldBlob, NodeInfo
from tests.integration.torrent.corrupt_peer import connect_corrupt_peer
from tests.integration.torrent.scripted_seed import scripted_seed
from tests.support.node import eagle_node
from tests.support.origin import scripted_origin
from tests.support.pulls import pull_blob

MIB = 1 << 20
SIZE = 8 * MIB
PIECES = 16
"""Pieces per segment."""
UPLOAD = "4MB"
"""Bytes per second. The blob takes two seconds, and the corrupt peer is faster."""


async def test_a_parent_that_sends_corrupt_data_is_replaced(tmp_path: Path) -> None:
    """The tracker believes that it has everything; the registry is not asked again."""
    async with scripted_origin() as origin:
        digest = origin.add_random(SIZE)
        async with (
            eagle_node(tmp_path / "seeder", *origin.flags) as seeder,
            eagle_node(tmp_path / "reader", *origin.flags, *seeder.pins) as reader,
            scripted_seed(lambda _, __, length: bytes(length), pieces=PIECES) as corrupt_peer,
            TrackerClient([seeder.tracker_url]) as tracker,
        ):
            await pull_blob(seeder, digest)
            at = corrupt_peer.address
            node = NodeInfo(node_id=NodeId("1" * 32), host=at.host, port=at.port)
            held = HeldBlob(digest=digest, size=SIZE)
            await tracker.announce(Announcement(node=node, replaces_all=True, blobs=(held,)))
            await pull_blob(reader, digest)
            assert corrupt_peer.requests
            assert "sent a wrong piece" in reader.log()
        assert origin.sent(digest) == SIZE


async def test_a_corrupt_peer_beside_a_good_parent_does_not_stall_the_download(
    tmp_path: Path,
) -> None:
    """Repeated bad pieces are not progress, so the affected segments come from the registry."""
    async with scripted_origin() as origin, AsyncExitStack() as stack:
        digest = origin.add_random(SIZE)
        torrents = _torrents(tmp_path / "known", digest, origin.content(digest))
        seeder = await stack.enter_async_context(
            eagle_node(tmp_path / "seeder", *origin.flags, "--upload-limit", UPLOAD)
        )
        reader = await stack.enter_async_context(
            eagle_node(tmp_path / "reader", *origin.flags, *seeder.pins, "--transport=bittorrent")
        )
        await pull_blob(seeder, digest)
        for torrent in torrents:
            await stack.enter_async_context(
                connect_corrupt_peer(torrent, "127.0.0.1", reader.torrent_port)
            )
        await pull_blob(reader, digest)
        assert "sent a wrong piece" in reader.log()
        assert SIZE <= origin.sent(digest) <= 2 * SIZE


def _torrents(root: Path, digest: Digest, data: bytes) -> list[SegmentTorrent]:
    """The torrents of a blob's segments."""
    directory = blob_directory(root, digest)
    directory.path.mkdir(parents=True)
    made = []
    for segment in layout_of(len(data)).segments:
        directory.segment(segment.index).write_bytes(data[segment.start : segment.stop])
        made.append(make_torrent(directory, segment))
    return made
