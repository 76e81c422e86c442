"""Third-party programs: gRPC clients of ``GetMetaInfo``, and BitTorrent clients."""

from __future__ import annotations

import asyncio
from pathlib import Path
from urllib.parse import quote

import grpc.aio
import libtorrent as lt
import pytest

from tests.support import http
from tests.support.node import Node
from tests.support.pulls import REPOSITORY, until_traffic
from tests.support.qbittorrent import qbittorrent
from tests.support.site import scripted_site
from tests.support.waiting import until
from tests.unit.rpc.examples import raw_call

SIZE = (3 << 20) + 12_345
BLOBS = f"/v2/{REPOSITORY}/blobs"


async def _metainfo(node: Node, url: str) -> bytes:
    (reply,) = await raw_call(node.seeder_address, "GetMetaInfo", {"url": url}, timeout=30)
    return bytes(reply.metainfo)


def _joined(directory: Path) -> bytes:
    """The files of a torrent one after the other."""
    return b"".join(path.read_bytes() for path in sorted(directory.rglob("*")) if path.is_file())


@pytest.mark.parametrize("size", [1000, SIZE])
async def test_qbittorrent_downloads_a_cold_blob(tmp_path: Path, size: int) -> None:
    """The unary call fetches the blob. An unmodified client finds the node by the tracker."""
    async with scripted_site(tmp_path) as site:
        origin, node = site.registry, await site.node("a")
        digest = origin.add_random(size)
        torrent, down = tmp_path / "layer.torrent", tmp_path / "down"
        metainfo = await _metainfo(node, f"{origin.url}{BLOBS}/{digest}")
        await asyncio.to_thread(torrent.write_bytes, metainfo)
        async with qbittorrent(torrent, down, tmp_path):
            await until(lambda: _joined(down) == origin.content(digest), timeout=120)
        await until_traffic(node, "peer_upload_bytes", size)
        assert await _metainfo(node, f"{origin.url}{BLOBS}/{digest}") == metainfo
        assert len(origin.gets(digest)) == 1


async def test_the_tracker_has_a_seed_before_the_metainfo_is_returned(tmp_path: Path) -> None:
    """A client that the tracker refuses waits for minutes. The small blob has only one file."""
    async with scripted_site(tmp_path) as site:
        origin, node = site.registry, await site.node("a")
        for size in (1000, SIZE):
            metainfo = await _metainfo(node, f"{origin.url}{BLOBS}/{origin.add_random(size)}")
            info_hash = lt.load_torrent_buffer(metainfo).info_hashes.v2.to_bytes()[:20]
            scraped = await http.get(f"{node.tracker_url}/scrape?info_hash={quote(info_hash)}")
            assert b"8:completei1e" in scraped.body


async def test_a_url_that_is_not_a_blob_has_no_torrent(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as site:
        node = await site.node("a")
        for path, status in {
            f"{BLOBS}/sha256:{'0' * 64}": "NOT_FOUND",
            f"{BLOBS}/sha256:12": "INVALID_ARGUMENT",
            "/v2/team/app/manifests/latest": "INVALID_ARGUMENT",
            "/etc/passwd": "INVALID_ARGUMENT",
        }.items():
            with pytest.raises(grpc.aio.AioRpcError, match=status):
                await _metainfo(node, site.registry.url + path)
