"""Starts the control API and webhooks, and forwards API requests between nodes.

A node forwards ``/v1/nodes/NAME/…`` to the tracker port of the named node, over mutual TLS. That
node passes the request to its own control API, with the client's token.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Collection
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import ClientSession, DummyCookieJar, TCPConnector, hdrs, web
from yarl import URL

from eagle_node.api.server import VIA, ApiError, Forwarder, build_api, read_token
from eagle_node.app.activity import PullReports
from eagle_node.app.control import NodeControl
from eagle_node.app.parts import Parts
from eagle_node.common import http_server
from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address, bound_address, is_loopback
from eagle_node.common.tasks import TaskSet
from eagle_node.common.text import printable
from eagle_node.preheat.jobs import PreheatService, parse_selection

if TYPE_CHECKING:
    from eagle_node.cluster.swim.messages import Member

log = logging.getLogger(__name__)
_PREFIX = "/control"
"""Path prefix of the control API on the tracker port."""
_MIN_ID_PREFIX = 4


async def start_api(parts: Parts, preheater: PreheatService, reports: PullReports) -> None:
    """Serve the control API. Raises `UsageError` if a non-loopback listener has no token."""
    listen, token_file = parts.config.api_listen, parts.config.api_token_file
    if token_file is None and not is_loopback(listen.host):
        raise UsageError(
            f"the control API on {listen} needs a token: set --api-token-file, or "
            "listen on loopback (--api-listen)"
        )
    own, others = await _forwarder(parts), None
    if parts.identity is not None:
        others = await _forwarder(parts, parts.identity.ssl_context(server=False))
    control = NodeControl(parts, preheater, reports)
    token = read_token(token_file) if token_file else None
    ask_node = partial(_ask_node, parts, own, others)
    app = build_api(control, parts.metrics, parts.events, token=token, ask_node=ask_node)
    await serve(parts, app, "api")


async def start_webhooks(parts: Parts, listen: Address, preheater: PreheatService) -> None:
    """Serve registry webhooks. Raises `UsageError` if a non-loopback listener has no token."""
    from eagle_node.preheat.webhooks import Webhooks

    config, token_file = parts.config, parts.config.webhook_token_file
    if token_file is None and not is_loopback(listen.host):
        raise UsageError(
            f"webhooks on {listen} need a token: set --webhook-token-file, or listen on loopback "
            "(--webhook-listen)"
        )
    webhooks = Webhooks(
        preheater,
        config.registry,
        token=read_token(token_file) if token_file else None,
        nodes=parse_selection(config.webhook_nodes).text,
        names=() if token_file is None else None,
    )
    await serve(parts, webhooks.app(), "webhook")


async def serve(
    parts: Parts, app: web.Application, port: str, tls: ssl.SSLContext | None = None
) -> None:
    """Serve ``app`` at the port of this name until the node stops, with bounded connections."""
    files, maximum = http_server.LISTENER_FILES, http_server.LISTENER_CONNECTIONS
    connections = http_server.Connections(http_server.file_limit_share(files, maximum=maximum))

    class Runner(web.AppRunner):
        async def _make_server(self) -> web.Server:
            made = await super()._make_server()
            handler, factory = made.request_handler, made.request_factory
            return http_server.HttpServer(
                handler, connections, streamed=False, request_factory=factory
            )

    runner = Runner(app, shutdown_timeout=2.0)
    await runner.setup()
    parts.stack.push_async_callback(runner.cleanup)
    assert isinstance(runner.server, http_server.HttpServer)
    accepting = http_server.accept(parts.listeners[port], runner.server, connections, tls)
    (await parts.open(TaskSet())).spawn(accepting, name=f"{port} listener")


async def add_forwarded_api(parts: Parts, app: web.Application) -> None:
    """Add the control API to ``app``, which must require the cluster key."""
    forwarder = await _forwarder(parts)

    async def answer(request: web.Request) -> web.StreamResponse:
        path = request.match_info["path"]
        if request.method == hdrs.METH_POST:
            log.info("node at %s asks for a change: %s", request.remote, printable(path[:200]))
        url = _own_api(parts) / path
        return await forwarder.forward(request, url, to="the control API", via=True)

    for method in (hdrs.METH_GET, hdrs.METH_POST):
        app.router.add_route(method, _PREFIX + "/{path:.+}", answer)


async def _ask_node(
    parts: Parts, own: Forwarder, others: Forwarder | None, request: web.Request
) -> web.StreamResponse:
    """Forward ``/v1/nodes/NODE/PATH``. Raises `ApiError` if the node cannot be asked."""
    node, path = request.match_info["node"], request.match_info["path"]
    if VIA in request.headers.get(hdrs.VIA, ""):
        raise ApiError("ask your own node for other nodes", status=403)
    if node in (parts.own.node_id, parts.config.name, parts.own.host):
        return await own.forward(request, _own_api(parts) / path, to="this node")
    member = _find_member(parts.own.cluster.members().values() if parts.own.cluster else (), node)
    name, host = member.meta.name or member.node_id, member.address.host
    if others is None:
        raise ApiError(
            f"{name} answers other nodes only with a cluster key (--cluster-key-file on all "
            f"nodes); without one, run the command on {host}",
            status=409,
        )
    if not member.meta.tracker_port:
        why = f"{name} has no tracker port, at which nodes ask each other"
        raise ApiError(f"{why}; run the command on {host}", status=409)
    url = URL(f"https://{Address(host, member.meta.tracker_port)}{_PREFIX}") / path
    return await others.forward(request, url, to=name)


def _find_member(members: Collection[Member], text: str) -> Member:
    """Find a member by id, else by name or address, else by id prefix."""
    found = [each for each in members if each.node_id == text]
    found = found or [each for each in members if text in (each.meta.name, each.address.host)]
    if not found and len(text) >= _MIN_ID_PREFIX:
        found = [each for each in members if each.node_id.startswith(text.lower())]
    if not found:
        raise ApiError(f"the cluster has no node {text[:80]!r}", status=404)
    if len(found) > 1:
        ids = ", ".join(each.node_id[:8] for each in found[:5])
        raise ApiError(f"several nodes are called {text[:80]!r}: use an id: {ids}", status=409)
    return found[0]


def _own_api(parts: Parts) -> URL:
    """The local URL of this node's control API."""
    host = bound_address(parts.listeners["api"]).host
    local = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    return URL(f"http://{Address(local, parts.ports['api'])}")


async def _forwarder(parts: Parts, tls: ssl.SSLContext | bool = True) -> Forwarder:
    connector, jar = TCPConnector(ssl=tls), DummyCookieJar()
    session = ClientSession(connector=connector, cookie_jar=jar, auto_decompress=False)
    return Forwarder(await parts.open(session))
