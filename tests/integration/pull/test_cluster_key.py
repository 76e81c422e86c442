"""The cluster key: nodes that have it exchange blobs, nobody else gets any."""

from __future__ import annotations

import asyncio
import json
import secrets
from pathlib import Path

import libtorrent as lt

from eagle_node.cache.files import blob_directory
from eagle_node.common.values import Digest
from eagle_node.security.cluster_key import create_key_file
from eagle_node.torrent.metainfo import unpack_torrents
from tests.support.node import Node
from tests.support.pulls import pull_blob, traffic
from tests.support.site import scripted_site
from tests.support.waiting import until

MIB = 1 << 20
SIZE = 5 * MIB
PROTOCOL = b"\x13BitTorrent protocol"
"""How a BitTorrent handshake begins (BEP 3)."""


def _key(path: Path) -> tuple[str, str]:
    create_key_file(path)
    return "--cluster-key-file", str(path)


async def _gets_handshake(node: Node, digest: Digest) -> bool:
    """Whether a plain BitTorrent client is answered that asks for a segment of the blob."""
    data = node.directory / "data"
    port = json.loads((data / "ports.json").read_text())["torrent"]
    kept = blob_directory(data / "cache", digest).torrents
    first = unpack_torrents(kept.read_bytes())[0]
    info_hash = lt.load_torrent_buffer(first).info_hashes.get_best().to_bytes()[:20]
    reader, writer = await asyncio.open_connection(node.host, port)
    try:
        writer.write(PROTOCOL + bytes(8) + info_hash + secrets.token_bytes(20))
        async with asyncio.timeout(60):
            try:
                return await reader.readexactly(len(PROTOCOL)) == PROTOCOL
            except (asyncio.IncompleteReadError, ConnectionError):
                return False
    finally:
        writer.close()


async def test_only_nodes_with_the_same_key_share_blobs(tmp_path: Path) -> None:
    """Other nodes use the registry. Only a node without a key answers a plain BitTorrent client."""
    ours, theirs = _key(tmp_path / "ours"), _key(tmp_path / "theirs")
    async with scripted_site(tmp_path) as here:
        digest = here.registry.add_random(SIZE)
        first = await here.node("a", *ours, "--transport=bittorrent")
        second = await here.node("b", *ours, *first.pins)
        outsider = await here.node("c", *theirs, *first.pins)
        keyless = await here.node("d", *first.pins)
        await pull_blob(second, digest)
        assert (await traffic(second))["registry_bytes"] == 0
        for other in (outsider, keyless):
            async with asyncio.timeout(60):
                await pull_blob(other, digest)
            account = await traffic(other)
            assert account["registry_bytes"] == SIZE
            assert account["peer_download_bytes"] == 0
        assert (await traffic(first))["peer_upload_bytes"] < 1.2 * SIZE
        assert len(here.registry.gets(digest)) == 3

        async def are_committed() -> bool:
            return all([(await node.status())["cache"]["blobs"] for node in (first, keyless)])

        await until(are_committed, what="the blob to be committed")
        await until(lambda: _gets_handshake(keyless, digest), what="a handshake")
        assert not await _gets_handshake(first, digest)
