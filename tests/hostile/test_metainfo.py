"""Third-party programs: gRPC clients of ``GetMetaInfo``, and BitTorrent clients."""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc.aio
import libtorrent as lt
import pytest

from tests.support.node import Node
from tests.support.pulls import REPOSITORY, pull_blob, traffic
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


async def test_a_cold_blob_becomes_a_torrent(tmp_path: Path) -> None:
    """The unary call fetches the blob, and a plain libtorrent session downloads it."""
    async with scripted_site(tmp_path) as site:
        origin, node = site.registry, await site.node("a")
        digest = origin.add_random(SIZE)
        metainfo = await _metainfo(node, f"{origin.url}{BLOBS}/{digest}")
        await asyncio.to_thread(_download, metainfo, tmp_path / "down")
        assert _joined(tmp_path / "down") == origin.content(digest)
        assert len(origin.gets(digest)) == 1
        assert await _metainfo(node, f"{origin.url}{BLOBS}/{digest}") == metainfo


def _download(metainfo: bytes, directory: Path) -> None:
    """Get a torrent by its own trackers, with an unmodified session."""
    session = lt.session(
        {
            "listen_interfaces": "127.0.0.1:0",
            "enable_dht": False,
            "enable_lsd": False,
            "allow_multiple_connections_per_ip": True,
            "alert_mask": int(lt.alert_category.status | lt.alert_category.storage),
        }
    )
    parameters = lt.load_torrent_buffer(metainfo)
    parameters.save_path = str(directory)
    handle = session.add_torrent(parameters)
    _await_alert(session, lt.torrent_finished_alert)
    handle.flush_cache()
    _await_alert(session, lt.cache_flushed_alert)
    session.pause()


def _await_alert(session: lt.session, kind: type) -> None:
    for _ in range(60):
        session.wait_for_alert(500)
        if any(isinstance(alert, kind) for alert in session.pop_alerts()):
            return
    raise AssertionError(f"no {kind.__name__} came")


async def test_qbittorrent_downloads_a_layer(tmp_path: Path) -> None:
    """An unmodified client, given the metainfo as a file, finds the node by the tracker."""
    async with scripted_site(tmp_path) as site:
        origin, node = site.registry, await site.node("a")
        digest = origin.add_random(SIZE)
        await pull_blob(node, digest)
        torrent, down = tmp_path / "layer.torrent", tmp_path / "down"
        metainfo = await _metainfo(node, f"{origin.url}{BLOBS}/{digest}")
        await asyncio.to_thread(torrent.write_bytes, metainfo)
        async with qbittorrent(torrent, down, tmp_path):
            await until(lambda: _joined(down) == origin.content(digest), timeout=40)
        assert (await traffic(node))["peer_upload_bytes"] >= SIZE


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
