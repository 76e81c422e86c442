"""Third-party programs: gRPC clients of ``GetMetaInfo``, and BitTorrent clients."""

from __future__ import annotations

import asyncio
import os
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import grpc.aio
import libtorrent as lt
import pytest

from eagle_node.security.certificates import SERVER_NAME, NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile
from tests.integration.bittorrent.scripted_seed import PROTOCOL
from tests.support import http
from tests.support.node import Node, cluster_key
from tests.support.pulls import REPOSITORY, until_traffic
from tests.support.qbittorrent import qbittorrent
from tests.support.site import scripted_site
from tests.support.waiting import until

SIZE = (3 << 20) + 12_345
BLOBS = f"/v2/{REPOSITORY}/blobs"


BITTORRENT = "--transport=bittorrent"


async def _metainfo(node: Node, url: str, identity: NodeIdentity | None = None) -> bytes:
    """As a client does that protoc has generated from the contract."""
    messages, stubs = grpc.protos_and_services("eagle_node/bittorrent/metainfo.proto")
    address = f"{node.host}:{node.port('grpc')}"
    if identity is None:
        channel = grpc.aio.insecure_channel(address)
    else:
        options = [("grpc.ssl_target_name_override", SERVER_NAME)]
        channel = grpc.aio.secure_channel(address, identity.grpc_channel_credentials(), options)
    async with channel:
        request = messages.MetaInfoRequest(url=url)
        return bytes((await stubs.MetaInfoStub(channel).GetMetaInfo(request, timeout=30)).metainfo)


def _info_hash(metainfo: bytes) -> bytes:
    return bytes(lt.load_torrent_buffer(metainfo).info_hashes.v1.to_bytes())


@pytest.mark.parametrize("size", [1000, SIZE])
@pytest.mark.slow
async def test_qbittorrent_downloads_a_cold_blob(tmp_path: Path, size: int) -> None:
    """The unary call fetches the blob. An unmodified client finds the node, and gets one file."""
    async with scripted_site(tmp_path, BITTORRENT) as site:
        origin, node = site.registry, await site.node("a")
        digest = origin.add_random(size)
        torrent, down = tmp_path / "layer.torrent", tmp_path / "down"
        metainfo = await _metainfo(node, f"{origin.url}{BLOBS}/{digest}")
        await asyncio.to_thread(torrent.write_bytes, metainfo)
        async with qbittorrent(torrent, down, tmp_path):
            file = down / digest.removeprefix("sha256:")
            await until(
                lambda: file.exists() and file.read_bytes() == origin.content(digest), timeout=120
            )
        await until_traffic(node, "peer_upload_bytes", size)
        assert await _metainfo(node, f"{origin.url}{BLOBS}/{digest}") == metainfo
        assert len(origin.gets(digest)) == 1


async def test_the_tracker_has_a_seed_before_the_metainfo_is_returned(tmp_path: Path) -> None:
    """A client that the tracker refuses waits for minutes."""
    async with scripted_site(tmp_path, BITTORRENT) as site:
        origin, node = site.registry, await site.node("a")
        for size in (1000, SIZE):
            metainfo = await _metainfo(node, f"{origin.url}{BLOBS}/{origin.add_random(size)}")
            info_hash = _info_hash(metainfo)
            scraped = await http.get(f"{node.tracker_url}/scrape?info_hash={quote(info_hash)}")
            assert b"8:completei1e" in scraped.body


async def test_a_url_that_is_not_a_blob_has_no_torrent(tmp_path: Path) -> None:
    async with scripted_site(tmp_path, BITTORRENT) as site:
        node = await site.node("a")
        for path, status in {
            f"{BLOBS}/sha256:{'0' * 64}": "NOT_FOUND",
            f"{BLOBS}/sha256:12": "INVALID_ARGUMENT",
            "/v2/team/app/manifests/latest": "INVALID_ARGUMENT",
            "/etc/passwd": "INVALID_ARGUMENT",
        }.items():
            with pytest.raises(grpc.aio.AioRpcError, match=status):
                await _metainfo(node, site.registry.url + path)


async def _gets_handshake(node: Node, metainfo: bytes) -> bool:
    reader, writer = await asyncio.open_connection(node.host, node.torrent_port)
    with closing(writer):
        writer.write(PROTOCOL + _info_hash(metainfo) + os.urandom(20))
        try:
            return await reader.readexactly(20) == PROTOCOL[:20]
        except (asyncio.IncompleteReadError, ConnectionError):
            return False


async def test_with_a_key_only_members_get_metainfo_and_pieces(tmp_path: Path) -> None:
    async with scripted_site(tmp_path, BITTORRENT) as site:
        url = f"{site.registry.url}{BLOBS}/{site.registry.add_random(SIZE)}"
        keyless = await site.node("a")
        member = await site.node("b", *cluster_key(tmp_path / "key"))
        identity = NodeIdentity(ClusterKeyFile(tmp_path / "key").keys)
        assert await _gets_handshake(keyless, await _metainfo(keyless, url))
        assert not await _gets_handshake(member, await _metainfo(member, url, identity))
        with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
            await _metainfo(member, url)
