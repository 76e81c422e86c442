"""The HTTP routes of a node's listeners, read from the program."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import cast

from aiohttp import web

from eagle_node.api.routes import ROUTES
from eagle_node.catalog.messages import UPLOAD_PATH
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import RateLimit
from eagle_node.config.config import Config
from eagle_node.peer.bandwidth_probe import serve_probes
from eagle_node.peer.protocol import Call
from eagle_node.preheat.jobs import PreheatService
from eagle_node.preheat.webhooks import Webhooks
from eagle_node.rollouts.service import serve_board
from eagle_node.tracker.server import TrackerServer
from tests.support.node import Node

LISTENERS = ("--bind", "127.0.0.1", "--webhook-listen", "127.0.0.1:0")
"""Flags that enable all listeners, on loopback."""
_PARTS = {
    "action": "pin",
    "digest": "sha256:" + "0" * 64,
    "id": "1",
    "job": "1",
    "node": "n1",
    "path": "v1/status",
    "rollout": "1",
}


@dataclass(frozen=True)
class HttpRoute:
    listener: str
    """Its name in ``ports.json``."""
    method: str
    path: str

    def url(self, node: Node, scheme: str = "http") -> str:
        return f"{scheme}://127.0.0.1:{node.port(self.listener)}{self.path}"


def routes() -> Iterator[HttpRoute]:
    """The routes of control API, peer port and webhooks, with placeholders filled in."""
    for route in ROUTES:
        yield HttpRoute("api", route.method, route.template.format(**_PARTS))
    yield HttpRoute("api", "PUT", UPLOAD_PATH)
    for call in Call.__subclasses__():
        yield HttpRoute("seeder", "POST", call.PATH)
    probes = web.Application()
    serve_probes(probes, RateLimit(0))
    tracker = TrackerServer(Config(), Metrics(), None).app()
    serve_board(tracker)
    apps: dict[str, web.Application] = {
        "peer": probes,
        "tracker": tracker,
        "webhook": Webhooks(
            cast(PreheatService, None), [], next_registries=tuple, token=None, nodes="seeders"
        ).app(),
    }
    for listener, app in apps.items():
        for each in app.router.routes():
            path = each.resource.canonical if each.resource is not None else ""
            if each.method in ("GET", "POST") and "{token}" not in path:
                yield HttpRoute(listener, each.method, path.format(**_PARTS))
