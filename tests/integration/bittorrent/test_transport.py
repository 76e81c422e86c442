"""libtorrent shares a blob's file with the transfers of ranges, and with its readers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from eagle_node.bittorrent.service import MetaInfoServer, get_metainfo
from eagle_node.bittorrent.transport import BitTorrent
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.config.config import Config
from eagle_node.download.reader import BlobReader
from eagle_node.peer.client import SeederClient
from eagle_node.peer.protocol import Heartbeat, SeedCall
from eagle_node.peer.server import Caller, CallServer, Replies
from eagle_node.security.cluster_key import KeyRing, new_key
from eagle_node.security.trust import Trust
from tests.integration.bittorrent.scripted_seed import scripted_seed
from tests.integration.bittorrent.test_session import DATA, PIECES
from tests.integration.download.builders import RIGHT, LocalNode, Nodes, blob_of, local_nodes
from tests.support.listener import ANY, http_handler, peer_listener

BLOB = blob_of(DATA)


async def _start(
    nodes: Nodes,
    *seeders: LocalNode,
    key: KeyRing | None = None,
    after_seed: Callable[[], Awaitable[object]] | None = None,
) -> LocalNode:
    """A node with one torrent, which waits minutes for a piece. Without seeders it has the blob.

    ``after_seed`` runs before it replies to a child that asks for a torrent.
    """

    async def seed(call: SeedCall, caller: Caller) -> Replies:
        async for reply in bittorrent.answer_seed(call, caller):
            if after_seed is not None:
                await after_seed()
            yield reply

    class Torrents:
        async def download(self, *arguments: Any) -> None:
            await bittorrent.download(*arguments)

    enter = nodes.enter_async_context
    node = await nodes.start(*seeders, key=key, torrents=Torrents(), answer_seed=seed)
    config = Config(torrent_port=0, bind=ANY.host, max_torrents=1, source_timeout=60.0)
    client = await enter(SeederClient())
    bittorrent: BitTorrent = await enter(
        BitTorrent(config, node.cache, node.own, client, node.traffic, node.identity)
    )
    answer = partial(bittorrent.answer_metainfo, node.manager)
    server = MetaInfoServer(ANY, answer, identity=node.identity, trust=Trust.KEY, registries=())
    await enter(server)
    node.own.ports["grpc"] = server.port
    node.own.ports["torrent"] = bittorrent.session.port
    node.peer = replace(node.peer, torrent_port=bittorrent.session.port)
    node.origins.add(DATA)
    if not seeders:
        await node.add(DATA)
    return node


async def _read_from_peers(host: LocalNode) -> None:
    async with asyncio.timeout(20):
        assert await host.read(BLOB) == DATA
    assert not host.origins.fetched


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
        host = await _start(nodes, await _start(nodes))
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


async def test_no_host_waits_for_a_parent_with_another_primary_key(tmp_path: Path) -> None:
    old = new_key().primary
    new = new_key().primary
    before = KeyRing(primary=old, others=(new,))
    async with local_nodes(tmp_path) as nodes:
        host = await _start(nodes, await _start(nodes, key=before), key=before)
        parent = await _start(nodes, key=KeyRing(primary=new, others=(old,)))
        host.tracker.set_plan([parent])
        await _read_from_peers(host)


async def test_no_host_waits_for_a_torrent_that_others_evict(tmp_path: Path) -> None:
    """The seeder starts another torrent each time before the host has connected."""
    other = DATA[1:]

    async def evict() -> None:
        server = Address(ANY.host, seeder.own.ports["grpc"])
        node_id = host.own.node_id
        await get_metainfo(
            server, blob_of(other), RIGHT, node_id=node_id, identity=None, timeout_s=20
        )

    async with local_nodes(tmp_path) as nodes:
        seeder = await _start(nodes, after_seed=evict)
        await seeder.add(other)
        host = await _start(nodes, seeder)
        await _read_from_peers(host)


async def test_no_host_waits_for_a_piece_that_is_damaged_before_its_first_upload(
    tmp_path: Path,
) -> None:
    """libtorrent finds that damage itself, and offers only the other pieces."""
    offsets = [len(DATA) // 2]

    async def damage() -> None:
        if offsets:
            seeder.damage(BLOB, offsets.pop())

    async with local_nodes(tmp_path) as nodes:
        seeder = await _start(nodes, after_seed=damage)
        await _read_from_peers(await _start(nodes, seeder))
        assert seeder.origins.fetched
