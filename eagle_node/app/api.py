"""Starts the control API and webhooks, and forwards API requests between nodes.

The API has a Unix socket for those who may steer the node, and a TCP port for all others.

A node forwards ``/v1/nodes/NAME/…`` only for callers with `Access.FULL`. It sends the request to
the peer port of the named node, over mutual TLS. That node passes it to its own TCP port.
"""

from __future__ import annotations

import logging
import socket
import ssl
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import hdrs, web

from eagle_node.api.access import Access, AccessPolicy
from eagle_node.api.routes import SOCKET_FILE, Route
from eagle_node.api.server import (
    ApiError,
    Forwarder,
    add_forwarded_routes,
    build_api,
    build_metrics_api,
    read_token,
)
from eagle_node.app.control import NodeControl
from eagle_node.app.imports import take_upload
from eagle_node.app.listeners import retry_write
from eagle_node.app.parts import Parts
from eagle_node.app.shared_settings import SettingsSync
from eagle_node.catalog.messages import UPLOAD_PATH
from eagle_node.catalog.service import ImportService
from eagle_node.common import http_server, yamux
from eagle_node.common.errors import UsageError, warning
from eagle_node.common.net import Address, bound_address, is_loopback, new_session, parse_ip
from eagle_node.common.tasks import TaskSet
from eagle_node.common.text import printable
from eagle_node.common.tls_server import TlsServer
from eagle_node.config.config import Config
from eagle_node.preheat.jobs import PreheatService
from eagle_node.preheat.targets import parse_selection
from eagle_node.security.connections import MemberConnector, add_transport
from eagle_node.security.trust import GET_A_KEY

if TYPE_CHECKING:
    from eagle_node.cluster.cluster import Cluster
    from eagle_node.cluster.swim.messages import Member

log = logging.getLogger(__name__)
_PREFIX = "/control"
"""Path prefix of the control API on the peer port."""
_AUTHORIZED = "X-Eagle-Authorized"
"""The forwarding node has checked its caller. Release 0.2.0 does not, and drops this header."""
_MIN_ID_PREFIX = 4


async def start_api(
    parts: Parts, control: NodeControl, imports: ImportService | None, shared: SettingsSync | None
) -> None:
    """Serve the control API and metrics. Raises `UsageError` if the API lacks a needed token."""
    config = parts.config
    if config.api_token_file is not None:
        parts.api_token = read_token(config.api_token_file)
    elif not is_loopback(config.api_address.host):
        raise UsageError(
            f"the control API on {config.api_address} needs a token: set --api-token-file, or "
            "listen on loopback (--api-listen); for Prometheus use --metrics-listen"
        )
    own = await _forwarder(parts)
    others = None
    if parts.identity is not None:
        others = await _forwarder(parts, parts.identity.ssl_context(server=False))
    ask_node = partial(_ask_node, parts, shared, own, others)

    def build(policy: AccessPolicy) -> web.Application:
        app = build_api(control, parts.metrics, parts.events, policy=policy, ask_node=ask_node)
        app.router.add_put(UPLOAD_PATH, partial(take_upload, parts, imports, policy))
        return app

    await serve(parts, build(_port_policy(parts)), "api")
    for_owner = build(AccessPolicy(anonymous=Access.FULL, is_socket=True))
    if parts.listeners.api_socket is not None:
        await _serve_at(parts, for_owner, parts.listeners.api_socket, "api socket")
    elif parts.listeners.api_socket_needs_room:
        parts.work["api socket"] = partial(_serve_socket_later, parts, for_owner)
    if config.metrics_listen is not None:
        await serve(parts, build_metrics_api(control, parts.metrics), "metrics")


async def _serve_socket_later(parts: Parts, app: web.Application) -> None:
    """Serve ``app`` at the socket once the disk has room for it. Until then, report a problem."""
    path = parts.config.data_dir / SOCKET_FILE
    text = f"the disk has no room for {path}, so commands do not recognise root"
    problems = [warning("disk", text, "make room on that disk (df -h, df -i)")]
    parts.problem_checks.append(lambda: problems)
    listener = await retry_write(parts.listeners.open_api_socket)
    await _serve_at(parts, app, listener, "api socket")
    problems.clear()
    log.info("listening at %s", path)


def _port_policy(parts: Parts) -> AccessPolicy:
    """A port that ``--api-listen`` names serves the whole API: with the token, if there is one."""
    if parts.config.api_listen is None:
        anonymous = Access.SUMMARY
    elif parts.api_token is None:
        anonymous = Access.FULL
    else:
        anonymous = Access.HEALTH
    return AccessPolicy(
        anonymous=anonymous, token=lambda: parts.api_token, own_token=parts.own_api_token
    )


async def start_webhooks(
    parts: Parts, listen: Address, preheater: PreheatService, next_config: Callable[[], Config]
) -> None:
    """Serve registry webhooks. Raises `UsageError` if a non-loopback listener has no token."""
    from eagle_node.preheat.webhooks import Webhooks

    config = parts.config
    token_file = parts.config.webhook_token_file
    if token_file is None and not is_loopback(listen.host):
        raise UsageError(
            f"webhooks on {listen} need a token: set --webhook-token-file, or listen on loopback "
            "(--webhook-listen)"
        )
    webhooks = Webhooks(
        preheater,
        config.registry,
        next_registries=lambda: next_config().registry,
        token=read_token(token_file) if token_file else None,
        nodes=parse_selection(config.webhook_nodes).text,
        names=() if token_file is None else None,
    )
    await serve(parts, webhooks.app(), "webhook")


async def serve(parts: Parts, app: web.Application, port: str) -> None:
    """Serve ``app`` at the port of this name until the node stops, with bounded connections."""
    await _serve_at(parts, app, parts.listeners.sockets[port], port)


async def _serve_at(parts: Parts, app: web.Application, listener: socket.socket, name: str) -> None:
    connections = http_server.listener_limits()
    server = await _start_server(parts, app, connections)
    tasks = await parts.open(TaskSet())
    accepting = http_server.accept(listener, connections, server.serve)
    tasks.spawn(accepting, name=f"{name} listener")


async def serve_peer_port(
    parts: Parts, app: web.Application, tls: ssl.SSLContext | None = None
) -> http_server.HttpServer:
    """Serve the peer port until the node stops. ``app`` gets the connections without a preface."""
    listener = parts.peer_listener
    server = await _start_server(parts, app, listener.connections, is_for_nodes=True)
    tasks = await parts.open(TaskSet())
    serve = server.serve if tls is None else partial(_accept_member, TlsServer(tls), server)
    tasks.spawn(listener.serve(serve), name="peer listener")
    return server


async def _accept_member(
    tls: TlsServer, server: http_server.HttpServer, connection: socket.socket
) -> None:
    add_transport(await tls.accept(connection, server, {yamux.ALPN: server.new_session}))


async def _start_server(
    parts: Parts,
    app: web.Application,
    connections: http_server.Connections,
    *,
    is_for_nodes: bool = False,
) -> http_server.HttpServer:
    class Runner(web.AppRunner):
        async def _make_server(self) -> web.Server:
            made = await super()._make_server()
            handler = made.request_handler
            factory = made.request_factory
            return http_server.HttpServer(
                handler,
                connections,
                streamed=False,
                is_for_nodes=is_for_nodes,
                request_factory=factory,
            )

    runner = Runner(app, shutdown_timeout=2.0)
    await runner.setup()
    parts.stack.push_async_callback(runner.cleanup)
    assert isinstance(runner.server, http_server.HttpServer)
    return runner.server


async def add_forwarded_api(parts: Parts, app: web.Application) -> None:
    """Add the control API to ``app``, which must require the cluster key.

    A node with a token requires that. Otherwise it takes the forwarding node's word.
    """
    forwarder = await _forwarder(parts)

    async def answer(route: Route, request: web.Request) -> web.StreamResponse:
        if route.method == hdrs.METH_POST:
            path = printable(route.path_with(request.match_info)[:200])
            log.info("node at %s asks for a change: %s", request.remote, path)
        is_allowed = _AUTHORIZED in request.headers and parts.config.api_token_file is None
        added = _own_authorization(parts) if is_allowed else {}
        base = _own_api(parts)
        return await forwarder.forward(route, request, base, to="the control API", added=added)

    add_forwarded_routes(app, _PREFIX, answer)


async def _ask_node(
    parts: Parts,
    shared: SettingsSync | None,
    own: Forwarder,
    others: Forwarder | None,
    route: Route,
    request: web.Request,
) -> web.StreamResponse:
    """Forward ``/v1/nodes/NODE/…``. Raises `ApiError` if the node cannot be asked."""
    node = request.match_info["node"]
    node = str(parse_ip(node) or node)
    if node in (parts.own.node_id, parts.config.name, parts.own.host):
        added = _own_authorization(parts)
        return await own.forward(route, request, _own_api(parts), to="this node", added=added)
    if parts.own.cluster is None:
        why = "a node with static roles cannot ask other nodes"
        raise ApiError(f"{why}; run the command on {node[:80]!r}, or use --role auto", status=404)
    member = _live_member(parts.own.cluster, node, removed=shared.own.removed if shared else ())
    name = member.meta.name or member.node_id
    host = member.address.host
    if others is None:
        raise ApiError(
            f"{name} answers other nodes only with a cluster key; run the command on {host}, or "
            f"get a key: {GET_A_KEY}",
            status=409,
        )
    base = f"https://{member.address}{_PREFIX}"
    return await others.forward(route, request, base, to=name, added={_AUTHORIZED: "1"})


def _live_member(cluster: Cluster, text: str, *, removed: Collection[str]) -> Member:
    """Raises `ApiError` if there is none. It says what became of a former member."""
    if member := _find_member(cluster.members().values(), text):
        return member
    if (member := _find_member(cluster.departed().values(), text)) is None:
        raise ApiError(f"the cluster has no node {text[:80]!r}", status=404)
    state = "has left the cluster"
    if member in cluster.dead_members() and member.node_id not in removed:
        state = "is dead: it does not answer; run eagle-node doctor there"
    name = member.meta.name or member.node_id
    raise ApiError(f"{name} at {member.address.host} {state}", status=404)


def _find_member(members: Collection[Member], text: str) -> Member | None:
    """Find a member by id, else by name or address, else by id prefix."""
    found = [each for each in members if each.node_id == text]
    found = found or [each for each in members if text in (each.meta.name, each.address.host)]
    if not found and len(text) >= _MIN_ID_PREFIX:
        found = [each for each in members if each.node_id.startswith(text.lower())]
    if len(found) > 1:
        ids = ", ".join(each.node_id[:8] for each in found[:5])
        raise ApiError(f"several nodes are called {text[:80]!r}: use an id: {ids}", status=409)
    return found[0] if found else None


def _own_authorization(parts: Parts) -> Mapping[str, str]:
    return {"Authorization": f"Bearer {parts.own_api_token}"}


def _own_api(parts: Parts) -> str:
    """The local URL of this node's control API."""
    host = bound_address(parts.listeners.sockets["api"]).host
    local = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    return f"http://{Address(local, parts.ports['api'])}"


async def _forwarder(parts: Parts, tls: ssl.SSLContext | bool = True) -> Forwarder:
    session = new_session(MemberConnector(ssl=tls), auto_decompress=False)
    return Forwarder(await parts.open(session))
