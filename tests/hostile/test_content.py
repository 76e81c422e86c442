"""The peer port must not bypass the registry's permissions."""

from __future__ import annotations

from base64 import b64encode
from itertools import product
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest
from aiohttp import web

from eagle_node.common.layout import layout_of
from eagle_node.download.segment_client import segment_path
from eagle_node.torrent.metainfo import leaf_hashes, piece_layer, torrent_from_piece_layer
from tests.hostile.routes import routes
from tests.support import http
from tests.support.node import cluster_key, eagle_node
from tests.support.origin import scripted_origin
from tests.support.pulls import pull_blob
from tests.support.waiting import until

SIZE = 3 << 20
CLIENT = {"Authorization": "Basic YTpi"}
ALL = ("--role", "proxy,peer,seeder,tracker")


async def test_trackers_never_learn_an_info_hash(tmp_path: Path) -> None:
    """An info-hash gives access to the bytes, and without a key any host can be a tracker."""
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
        segment = layout_of(SIZE).segments[0]
        leaves = leaf_hashes(memoryview(origin.content(digest))[: segment.length])
        layer = piece_layer(leaves, segment.piece_length)
        info_hash = torrent_from_piece_layer(layer, digest, segment).info_hash
        known = f"http://127.0.0.1:{node.port('peer')}{segment_path(digest, 0, info_hash)}"
        assert (await http.get(known)).status == 206
        spelled = (b64encode(info_hash).decode(), info_hash.hex(), quote(info_hash))
        assert not [each for each in reported if any(text in each for text in spelled)]


async def test_with_a_cluster_key_every_route_requires_a_certificate(tmp_path: Path) -> None:
    async with eagle_node(tmp_path, *cluster_key(tmp_path / "cluster.key")) as node:
        for route, scheme in product(routes(), ("http", "https")):
            if route.listener in ("peer", "tracker"):
                with pytest.raises(aiohttp.ClientError):
                    await http.request(route.method, route.url(node, scheme), ssl=False)
