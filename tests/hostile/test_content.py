"""The peer port must not bypass the registry's permissions."""

from __future__ import annotations

import json
from base64 import b64encode
from contextlib import closing
from itertools import product
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest
from aiohttp import web

from eagle_node.cache.hashes import hash_pieces, root_of
from eagle_node.common.layout import layout_of
from eagle_node.common.listener import Preface
from eagle_node.common.values import digest_of
from eagle_node.peer.protocol import FRAME_HEAD, Frame, Root, TransferRequest
from tests.hostile.routes import routes
from tests.support import http, write
from tests.support.listener import open_stream
from tests.support.node import Node, cluster_key, eagle_node
from tests.support.origin import NAME, scripted_origin
from tests.support.pulls import blob_url, pull_blob
from tests.support.waiting import until

SIZE = 3 << 20
CLIENT = {"Authorization": "Basic YTpi"}
ALL = ("--role", "proxy,peer,seeder,tracker")


async def first_frame(node: Node, request: TransferRequest) -> int:
    """The kind of frame with which ``node`` answers a transfer."""
    reader, writer = await open_stream(node.port("peer"), Preface.TRANSFER)
    with closing(writer):
        writer.write(request.encode())
        kind, _ = FRAME_HEAD.unpack(await reader.readexactly(FRAME_HEAD.size))
    return int(kind)


async def test_only_a_root_opens_a_blob_and_trackers_never_learn_one(tmp_path: Path) -> None:
    """Without a key any host can be a tracker."""
    reported: list[str] = []

    async def take(request: web.Request) -> web.Response:
        reported.append(request.raw_path + await request.text())
        return web.json_response({"resend_all": False})

    async with (
        scripted_origin() as origin,
        http.web_server(web.route("*", "/{path:.*}", take)) as tracker,
        eagle_node(tmp_path, *origin.flags, *ALL, "--tracker", tracker) as node,
    ):
        digest = origin.add_random(SIZE)
        await pull_blob(node, digest, headers=CLIENT)
        await until(lambda: any(digest in each for each in reported), what="an announce")
        layout = layout_of(SIZE)
        span = layout.segments[0].range
        root = root_of(
            hash_pieces(memoryview(origin.content(digest))[: span.stop], layout.piece_size)
        )
        for shown, kind in ((root, Frame.HASHES), (bytes(32), Frame.MISSING)):
            named = Root(span.start, span.stop, shown)
            request = TransferRequest(digest=digest, size=SIZE, root=named, wanted=span)
            assert await first_frame(node, request) == kind
        spelled = (b64encode(root).decode(), root.hex(), quote(root))
        assert not [each for each in reported if any(text in each for text in spelled)]


async def test_with_a_cluster_key_every_route_requires_a_certificate(tmp_path: Path) -> None:
    async with eagle_node(tmp_path, *cluster_key(tmp_path / "cluster.key")) as node:
        for route, scheme in product(routes(), ("http", "https")):
            if route.listener in ("peer", "seeder", "tracker"):
                with pytest.raises(aiohttp.ClientError):
                    await http.request(route.method, route.url(node, scheme), ssl=False)


async def test_a_seeder_uses_its_login_only_for_its_own_clients(tmp_path: Path) -> None:
    """That holds for a cached blob too, and with a cluster key."""

    async def private(request: web.Request) -> web.Response:
        if request.headers.get("Authorization") != CLIENT["Authorization"]:
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="r"'})
        return web.Response(body=b"private")

    login = write(tmp_path / "login.json", json.dumps({"auths": {NAME: {"auth": "YTpi"}}}))
    digest = digest_of(b"private")
    async with scripted_origin(private) as origin:
        flags = (*origin.flags, *cluster_key(tmp_path / "cluster.key"))
        async with (
            eagle_node(tmp_path / "seeder", *flags, f"--docker-config={login}") as seeder,
            eagle_node(tmp_path / "child", *flags, *seeder.pins) as child,
        ):
            for _ in ("cold", "cached"):
                for headers in ({}, {"Range": "bytes=1-2"}):
                    answer = await http.get(blob_url(child, digest), headers=headers)
                    assert answer.status == 401
                await pull_blob(seeder, digest)
