"""libtorrent shares a blob's file with the transfers of ranges, and with its readers."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from eagle_node.bittorrent.service import MetaInfoServer
from eagle_node.bittorrent.transport import BitTorrent
from eagle_node.common.ranges import ByteRange
from eagle_node.config.config import Config
from eagle_node.download.reader import BlobReader
from eagle_node.peer.client import SeederClient
from eagle_node.peer.protocol import Heartbeat, SeedCall
from eagle_node.peer.server import CallServer, Replies
from eagle_node.security.trust import Trust
from tests.integration.bittorrent.scripted_seed import scripted_seed
from tests.integration.bittorrent.test_session import DATA, PIECES, metainfo_of
from tests.integration.download.builders import RIGHT, LocalNode, Nodes, blob_of, local_nodes
from tests.support.listener import ANY, http_handler, peer_listener

BLOB = blob_of(DATA)


async def _start_host(nodes: Nodes) -> LocalNode:
    """A node with libtorrent, whose seeder has the blob and its metainfo."""

    async def answer(*_: object) -> bytes:
        return metainfo_of(DATA).encode()

    class Torrents:
        async def download(self, *arguments: Any) -> None:
            await bittorrent.download(*arguments)

    enter = nodes.enter_async_context
    seeder = await nodes.start()
    await seeder.add(DATA)
    server = await enter(MetaInfoServer(ANY, answer, identity=None, trust=Trust.KEY, registries=()))
    seeder.own.ports["grpc"] = server.port
    host = await nodes.start(seeder, torrents=Torrents())
    host.origins.add(DATA)
    config = Config(torrent_port=0, bind=ANY.host)
    client = await enter(SeederClient())
    bittorrent = await enter(BitTorrent(config, host.cache, host.own, client, host.traffic, None))
    return host


async def _start_corrupt_parent(
    nodes: Nodes, is_called: asyncio.Event, may_seed: asyncio.Event
) -> LocalNode:
    async def seed(*_: object) -> Replies:
        is_called.set()
        await may_seed.wait()
        yield Heartbeat()

    enter = nodes.enter_async_context
    app = web.Application()
    CallServer(app).add(SeedCall, seed)
    calls = await enter(peer_listener(http=await enter(http_handler(app))))
    zeros = await enter(scripted_seed(lambda _, __, length: bytes(length), pieces=PIECES))
    parent = await nodes.start()
    parent.peer = replace(parent.peer, port=calls.address.port, torrent_port=zeros.address.port)
    return parent


async def test_a_wrong_block_over_the_pieces_of_a_range_reaches_no_client(tmp_path: Path) -> None:
    """libtorrent writes a block before it verifies its piece."""
    body = bytearray()

    def send_file(descriptor: int, run: ByteRange, _: object) -> int:
        body.extend(os.pread(descriptor, run.length, run.start))
        return run.length

    is_called = asyncio.Event()
    may_seed = asyncio.Event()
    async with local_nodes(tmp_path) as nodes:
        host = await _start_host(nodes)
        host.tracker.set_plan([await _start_corrupt_parent(nodes, is_called, may_seed)])
        request = await host.manager.request(BLOB, RIGHT, is_whole=True)
        with await BlobReader.open(host.manager, request) as slow:
            quick = nodes.start_reading(host, BLOB)
            await is_called.wait()
            await host.read(BLOB, ByteRange(0, len(DATA) // 2))
            may_seed.set()
            await quick
            await slow.send(ByteRange(0, len(DATA)), lambda data, _: body.extend(data), send_file)
    assert blob_of(bytes(body)) == BLOB
