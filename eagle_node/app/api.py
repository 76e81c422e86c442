"""Starts the control API and webhooks, and forwards API requests between nodes.

A node forwards ``/v1/nodes/NAME/…`` to the tracker port of the named node, over mutual TLS. That
node passes the request to its own control API, with the client's token.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import ssl
from collections.abc import Sequence
from typing import TYPE_CHECKING

from aiohttp import ClientSession, DummyCookieJar, TCPConnector, hdrs, web
from yarl import URL

from eagle_node.api.server import VIA, ApiError, Forwarder, build_api, read_token
from eagle_node.app.activity import PullReports, TransferRates
from eagle_node.app.control import NodeControl, Problems, Summaries
from eagle_node.app.parts import Base, Content, Registries, Sharing
from eagle_node.app.settings import NodeSettings
from eagle_node.common.errors import UsageError
from eagle_node.common.http_server import (
    LISTENER_CONNECTIONS,
    LISTENER_FILES,
    Connections,
    HttpServer,
    accept,
    file_limit_share,
)
from eagle_node.common.net import Address, is_loopback
from eagle_node.common.tasks import TaskSet
from eagle_node.common.text import printable
from eagle_node.config.config import Config
from eagle_node.preheat.jobs import PreheatService

if TYPE_CHECKING:
    from eagle_node.cluster.swim.messages import Member

log = logging.getLogger(__name__)


async def serve(
    base: Base,
    app: web.Application,
    listener: socket.socket,
    *,
    name: str,
    tls: ssl.SSLContext | None = None,
) -> None:
    """Serve ``app`` until the node stops; ``name`` is the listener's, for the log."""
    connections = Connections(file_limit_share(LISTENER_FILES, maximum=LISTENER_CONNECTIONS))
    runner = _Runner(app, connections)
    await runner.setup()
    base.stack.push_async_callback(runner.cleanup)
    accepting = await base.open(TaskSet())
    assert isinstance(runner.server, HttpServer)
    accepting.spawn(accept(listener, runner.server, connections, tls), name=f"listener {name}")


class _Runner(web.AppRunner):
    """Runs an application whose connections are bounded."""

    def __init__(self, app: web.Application, connections: Connections) -> None:
        super().__init__(app, shutdown_timeout=2.0)
        self._connections = connections

    async def _make_server(self) -> web.Server:
        made = await super()._make_server()
        return HttpServer(
            made.request_handler,
            self._connections,
            streamed=False,
            request_factory=made.request_factory,
        )


PREFIX = "/control"
"""Path prefix of the control API on the tracker port."""
_MIN_ID_PREFIX = 4


async def add_forwarded_api(base: Base, app: web.Application) -> None:
    """Add the control API to ``app``, which must require the cluster key."""
    forwarder = Forwarder(await _session(base, tls=False))

    async def answer(request: web.Request) -> web.StreamResponse:
        path = request.match_info["path"]
        if request.method == hdrs.METH_POST:
            log.info("node at %s asks for a change: %s", request.remote, printable(path[:200]))
        url = _own_api(base).joinpath(path)
        return await forwarder.forward(request, url, to="the control API", via=True)

    for method in (hdrs.METH_GET, hdrs.METH_POST):
        app.router.add_route(method, PREFIX + "/{path:.+}", answer)


async def open_other_nodes(base: Base) -> NodeApis:
    """The control APIs of this cluster's nodes."""
    own = Forwarder(await _session(base, tls=False))
    others = Forwarder(await _session(base, tls=True)) if base.identity else None
    return NodeApis(base, own, others)


class NodeApis:
    """Forwards control API requests to other nodes."""

    def __init__(self, base: Base, own: Forwarder, others: Forwarder | None) -> None:
        self._base = base
        self._own = own
        self._others = others

    async def ask(self, request: web.Request) -> web.StreamResponse:
        """Forward ``/v1/nodes/NODE/PATH``. Raises `ApiError` if the node cannot be asked."""
        node, path = request.match_info["node"], request.match_info["path"]
        if VIA in request.headers.get(hdrs.VIA, ""):
            raise ApiError("ask your own node for other nodes", status=403)
        this = self._base.own
        if node in (this.node_id, self._base.config.name, this.host):
            url = _own_api(self._base).joinpath(path)
            return await self._own.forward(request, url, to="this node")
        member = self._find(node)
        name = member.meta.name or member.node_id
        if self._others is None:
            raise ApiError(
                f"{name} answers other nodes only with a cluster key (--cluster-key-file on all "
                f"nodes); without one, run the command on {member.address.host}",
                status=409,
            )
        if not (port := member.meta.tracker_port):
            raise ApiError(
                f"{name} has no tracker port, at which nodes ask each other; run the command on "
                f"{member.address.host}",
                status=409,
            )
        base = URL(f"https://{Address(member.address.host, port)}{PREFIX}")
        return await self._others.forward(request, base.joinpath(path), to=name)

    def _find(self, node: str) -> Member:
        cluster = self._base.own.cluster
        members = list(cluster.members().values()) if cluster is not None else []
        found = _find_members(members, node)
        if not found:
            raise ApiError(f"the cluster has no node {node[:80]!r}", status=404)
        if len(found) > 1:
            ids = ", ".join(each.node_id[:8] for each in found[:5])
            raise ApiError(f"several nodes are called {node[:80]!r}: use an id: {ids}", status=409)
        return found[0]


def _find_members(members: Sequence[Member], text: str) -> list[Member]:
    """Find members by id, else by name or address, else by id prefix."""
    return (
        [each for each in members if each.node_id == text]
        or [each for each in members if text in (each.meta.name, each.address.host)]
        or [
            each
            for each in members
            if len(text) >= _MIN_ID_PREFIX and each.node_id.startswith(text.lower())
        ]
    )


def _own_api(base: Base) -> URL:
    """The local URL of this node's control API."""
    host, port = base.config.api_listen.host, base.own.ports["api"]
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return URL(f"http://{Address(host, port)}")
    if address.is_unspecified:
        host = "127.0.0.1" if address.version == 4 else "::1"
    return URL(f"http://{Address(host, port)}")


async def _session(base: Base, *, tls: bool) -> ClientSession:
    context = base.identity.ssl_context(server=False) if tls and base.identity else True
    return await base.open(
        ClientSession(
            connector=TCPConnector(ssl=context),
            cookie_jar=DummyCookieJar(),
            auto_decompress=False,
        )
    )


async def start_api(
    base: Base,
    content: Content,
    registries: Registries,
    transfers: Sharing,
    preheater: PreheatService,
    reports: PullReports,
) -> None:
    """Serve the control API."""
    own, events, tracker = base.own, base.events, transfers.context.tracker
    view = None
    if own.cluster is not None:
        from eagle_node.app.cluster_view import ClusterReport

        view = ClusterReport(base.config, own.cluster, events)
    problems = Problems(
        data_dir=base.config.data_dir,
        host=lambda: own.host,
        cache=content.cache,
        cluster=own.cluster,
        upstream=registries.client,
        containerd_store=transfers.containerd_store,
        failed_pulls=reports.failed,
    )
    activity = TransferRates(
        downloads=transfers.downloads,
        session=content.session,
        http=transfers.context.segments.traffic,
        images=content.images,
        metrics=base.metrics,
        events=events,
        cluster=view,
    )
    base.work["activity"] = activity.run
    summaries = Summaries(
        node_id=own.node_id,
        tracker=tracker if base.identity is not None else None,
        cache=content.cache,
        totals=content.saved.totals,
        history=activity.history,
        problems=problems.now,
        departed=own.cluster.departed if own.cluster is not None else tuple,
    )
    if base.identity is not None:
        transfers.announcer.summary = summaries.text
    control = NodeControl(
        base,
        content,
        registries,
        transfers,
        view=view,
        problems=problems,
        activity=activity,
        summaries=summaries,
        settings=NodeSettings(content, cluster=view),
        preheater=preheater,
    )
    api = build_api(
        control,
        base.metrics,
        events,
        token=_api_token(base.config),
        ask_node=(await open_other_nodes(base)).ask,
    )
    await serve(base, api, base.listeners.api, name="--api-listen")


async def start_webhooks(base: Base, preheater: PreheatService) -> None:
    """Serve registry webhooks, if configured."""
    config, listener = base.config, base.listeners.webhook
    listen, token_file = config.webhook_listen, config.webhook_token_file
    if listen is None or listener is None:
        return
    from eagle_node.preheat.jobs import parse_selection
    from eagle_node.preheat.webhooks import Webhooks

    if token_file is None and not is_loopback(listen.host):
        raise UsageError(
            f"webhooks on {listen} need a token: set --webhook-token-file, or listen on loopback "
            "(--webhook-listen)"
        )
    webhooks = Webhooks(
        preheater,
        config.registry,
        token=read_token(token_file) if token_file is not None else None,
        nodes=parse_selection(config.webhook_nodes).text,
        names=() if token_file is None else None,
    )
    await serve(base, webhooks.app(), listener, name="--webhook-listen")


def _api_token(config: Config) -> str | None:
    """The API token. Raises `UsageError` if a non-loopback listener has none."""
    if config.api_token_file is not None:
        return read_token(config.api_token_file)
    if not is_loopback(config.api_listen.host):
        raise UsageError(
            f"the control API on {config.api_listen} needs a token: set --api-token-file, or "
            "listen on loopback (--api-listen)"
        )
    return None
