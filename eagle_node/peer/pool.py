"""The HTTP connections for calls to seeders and trackers, with a cluster key.

All connections to one node are streams of one TLS connection (`common.yamux`). So only the first
call waits for a handshake, whose packets queue behind the data on a full link. The handshake
belongs to the pool: it goes on when that call has ended, and serves the next one.

A node of release 0.2.0 does not agree to yamux, and gets a TLS connection for each HTTP connection.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any

from aiohttp import ClientConnectionError, ClientRequest, ClientTimeout, TCPConnector
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.connector import Connection
from aiohttp.tracing import Trace

from eagle_node.common import clock, yamux
from eagle_node.common.http_server import LISTENER_CONNECTIONS, Connections, Sessions
from eagle_node.common.net import Address
from eagle_node.common.tasks import TaskSet
from eagle_node.peer.health import MAX_SILENCE_S, PING_AFTER_S, SILENCE_S, PeerHealth
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.connections import add_transport

log = logging.getLogger(__name__)
_IDLE_S = 15.0
"""A connection without streams is kept so long, as aiohttp keeps an idle stream."""


class CallPool(TCPConnector):
    """A connector to members, without a limit of connections. ``options`` are aiohttp's."""

    def __init__(self, identity: NodeIdentity, health: PeerHealth, **options: Any) -> None:
        tls = identity.ssl_context(server=False, alpn=yamux.ALPN)
        super().__init__(limit=0, ssl=tls, **options)
        self._sessions = Sessions(Connections(LISTENER_CONNECTIONS, wait_s=_IDLE_S))
        self._latest: dict[ConnectionKey, yamux.Session] = {}
        self._handshakes: dict[ConnectionKey, asyncio.Task[Exception | None]] = {}
        self._tasks = TaskSet()
        identity.on_change.append(self._sessions.go_away)
        health.on_repair.append(self._leave_connection)

    async def connect(
        self, req: ClientRequest, traces: list[Trace], timeout: ClientTimeout
    ) -> Connection:
        """A connection for ``req``. Raises the error of a handshake that fails meanwhile."""
        key = req.connection_key
        self._check_session(key)
        if (idle := await self._get(key, traces)) is not None:
            return idle
        if self._session_for(key) is None:
            if key not in self._handshakes:
                shaking_hands = self._shake_hands(req, timeout)
                self._handshakes[key] = self._tasks.spawn(shaking_hands, name="handshake")
            handshake = self._handshakes[key]
            await asyncio.wait([handshake])
            if handshake.cancelled():
                raise ClientConnectionError("this node is stopping")
            if (error := handshake.result()) is not None:
                raise error
        return await super().connect(req, traces, timeout)

    async def close(self, *, abort_ssl: bool = False) -> None:
        """End the handshakes, and close the connections."""
        await self._tasks.cancel()
        self._sessions.abort()
        await super().close(abort_ssl=abort_ssl)

    async def _get(self, key: ConnectionKey, traces: list[Trace]) -> Connection | None:
        """An idle HTTP connection; aiohttp calls this.

        After a change of keys, the server is about to close those of the former session.
        """
        while (idle := await super()._get(key, traces)) and yamux.is_going_away(idle.transport):
            idle.close()
        return idle

    async def _create_connection(
        self, req: ClientRequest, traces: list[Trace], timeout: ClientTimeout
    ) -> ResponseHandler:
        """A new HTTP connection; aiohttp calls this."""
        made = self._session_for(req.connection_key) or await self._dial(req, timeout)
        if isinstance(made, ResponseHandler):
            return made
        protocol = ResponseHandler(self._loop)
        made.open(protocol)
        return protocol

    def _check_session(self, key: ConnectionKey) -> None:
        """A call pings a quiet session, and leaves one that has been silent since an earlier ping.

        TCP does not notice a stuck proxy, whose kernel still acknowledges. Running calls go on,
        because the node may only be slow.
        """
        if (session := self._session_for(key)) is None:
            return
        if session.unanswered_s >= SILENCE_S:
            text = "node %s has not answered a ping for %.0f s; further calls use a new connection"
            log.info(text, Address(key.host, key.port or 0), session.unanswered_s)
            session.go_away()
        elif session.quiet_s >= PING_AFTER_S:
            session.ping()

    def _leave_connection(self, node: Address) -> None:
        """Later calls do not use a session or a handshake from the time of a broken path.

        TCP has backed off meanwhile, so they may time out before its next retransmission.
        """
        for key, session in list(self._latest.items()):
            if (key.host, key.port) == (node.host, node.port):
                session.go_away()
        for key in list(self._handshakes):
            if (key.host, key.port) == (node.host, node.port):
                del self._handshakes[key]

    def _session_for(self, key: ConnectionKey) -> yamux.Session | None:
        session = self._latest.get(key)
        return session if session is not None and session.takes_streams else None

    async def _shake_hands(self, req: ClientRequest, timeout: ClientTimeout) -> Exception | None:
        """Put a new connection into the pool. Returns the error, for all calls that wait."""
        try:
            async with clock.timeout(MAX_SILENCE_S):
                made = await self._dial(req, timeout)
        except Exception as error:  # noqa: BLE001 - the calls raise it
            return error
        finally:
            if self._handshakes.get(req.connection_key) is asyncio.current_task():
                del self._handshakes[req.connection_key]
        if isinstance(made, ResponseHandler):
            self._release(req.connection_key, made)
        return None

    async def _dial(
        self, req: ClientRequest, timeout: ClientTimeout
    ) -> yamux.Session | ResponseHandler:
        """A new TLS connection: a session, or for an older node one HTTP connection."""
        protocol = await super()._create_connection(req, [], timeout)
        transport = protocol.transport
        if transport is None or not req.is_ssl() or transport.is_closing():
            return protocol
        add_transport(transport)
        if transport.get_extra_info("ssl_object").selected_alpn_protocol() != yamux.ALPN:
            return protocol
        session = self._sessions.new(on_close=partial(self._forget, req.connection_key))
        transport.set_protocol(session)
        session.connection_made(transport)
        self._latest[req.connection_key] = session
        return session

    def _forget(self, key: ConnectionKey) -> None:
        if key in self._latest and self._latest[key].is_closed:
            del self._latest[key]
