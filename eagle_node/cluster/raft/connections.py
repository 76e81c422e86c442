"""Persistent TCP connections to other nodes.

Both sides use a connection, whichever has dialled. A message that cannot be sent now is dropped,
because raft retries.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable
from functools import partial
from typing import Self, cast

from msgspec import Struct

from eagle_node.cluster.raft.events import PeerLost, Received
from eagle_node.cluster.raft.messages import (
    HEADER,
    Envelope,
    Hello,
    Message,
    frame,
    frame_length,
    parse,
    parse_message,
)
from eagle_node.common import clock
from eagle_node.common.accepted import host_of
from eagle_node.common.budget import STALLED, Claim, current_budget
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Malformed
from eagle_node.common.listener import PeerListener, Preface, connect
from eagle_node.common.net import Address, detached, keep_alive, peer_address
from eagle_node.common.tasks import TaskSet, monotonic
from eagle_node.common.tls_server import TlsServer
from eagle_node.common.values import BoundedDict, NodeId
from eagle_node.common.wire import SPOKEN, mismatch, upgrade_advice
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.connections import add_transport

log = logging.getLogger(__name__)
_HELLO_S = 5.0
"""Timeout of the hello. It allows for a busy host."""
_DIAL_S = 2.0
_HANDSHAKE_S = 10 * _DIAL_S
"""A node waits so long for a handshake, unless its dial is urgent. All members dial a new
leader at once. If they gave up sooner, it would compute handshakes that nobody waits for."""
MAX_DIALS_PER_S = 50
"""With a cluster key. A new leader dials all members, and each handshake takes its event loop some
milliseconds. Without a limit it would miss its heartbeats, and so would its successor."""
_REDIAL_S = 0.3
"""Delay after a failed dial. It doubles each time for a node that has never answered."""
_MAX_REDIAL_S = 30.0
_REDIAL_CONNECTED_S = 60.0
"""The same delay for a node that is connected from an address that it does not advertise."""
MAX_DIALS = 1024
"""With this many dials in progress, nodes that have never answered are not dialled."""
_MAX_KNOWN = 10_000
"""Nodes whose last dial result is remembered."""
_UNACKNOWLEDGED_MS = 3000
"""TCP_USER_TIMEOUT (RFC 5482). After a partition a new connection works sooner than an old one,
whose retransmissions back off.
"""
_MAX_WAITING = 64
"""Messages kept for a connection that is being made."""
_MAX_BUFFERED = 4 << 20
"""Bytes for a peer that does not read."""
_MAX_CONNECTIONS = 4096
_MAX_WARNINGS = 64
_READ_BUFFER = memoryview(bytearray(16 << 10))
"""Shared by all connections. Without it asyncio allocates 256 KiB for each read."""


class _Connection(asyncio.BufferedProtocol):
    """One connection. It passes each frame to its owner without waking a task."""

    def __init__(self, owner: RaftConnections, expected: NodeId | None) -> None:
        self.expected = expected
        """The node that was dialled; None if the other side dialled."""
        self.node: NodeId | None = None
        """The id in the other side's hello; None before that."""
        self.is_outdated = False
        """Whether this node's keys have changed since. It is used until a new one is made."""
        self._owner = owner
        self._unparsed = bytearray()
        self._aborting: asyncio.Handle | None = None
        self._claim: Claim | None = None
        """For its buffers, unless the other side has proved the key."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.peer = peer_address(transport.get_extra_info("peername"))
        self.hello_timer = asyncio.get_running_loop().call_later(_HELLO_S, self.abort)
        with contextlib.suppress(OSError):  # it is closed already
            if (tcp := transport.get_extra_info("socket")) is not None:
                tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKNOWLEDGED_MS)
                keep_alive(tcp)  # followers send each other nothing until an election
                if not transport.get_extra_info("peercert"):
                    self._claim = current_budget().connections.empty_claim(host_of(tcp), STALLED)
                    self._claim.end = self.abort
        self._owner.on_open(self)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._aborting is not None:
            self._aborting.cancel()  # asyncio cannot abort a transport that has flushed and closed
        if self._claim is not None:
            self._claim.release()
        self._owner.on_close(self)

    def eof_received(self) -> None:
        self.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        return _READ_BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        data = self._unparsed
        data += _READ_BUFFER[:nbytes]
        try:
            while len(data) >= HEADER and self._aborting is None:
                end = HEADER + frame_length(bytes(data[:HEADER]))
                if len(data) < end:
                    return
                body = bytes(data[HEADER:end])
                del data[:end]
                self._owner.on_frame(self, body)
        except Malformed as error:
            if self.node is None:
                text = f"closed the raft connection with {self.peer}: {error}"
                self._owner.warn_once(text, "garbage")
            else:
                text = f"closed the connection with node {self.node}: {error}"
                self._owner.warn_once(text, f"bad {self.node}")
            self.abort()
        finally:
            self._charge()

    def abort(self) -> None:
        """Ignore further frames, and close in the next iteration of the event loop.

        asyncio raises RuntimeError if a TLS transport is aborted while it delivers its last data.
        """
        if self._aborting is None:
            self._aborting = asyncio.get_running_loop().call_soon(self.transport.abort)

    def is_at(self, address: Address | None) -> bool:
        """Whether the connection leads to the node's address. Any host can claim its id."""
        if self.expected is not None:
            return True
        return address is not None and self.peer is not None and self.peer.host == address.host

    def send(self, data: bytes) -> None:
        """Send a frame, unless the other side does not read."""
        transport = self.transport
        if not transport.is_closing() and transport.get_write_buffer_size() < _MAX_BUFFERED:
            transport.write(data)
            self._charge()

    def _charge(self) -> None:
        if self._claim is not None:
            self._claim.resize(len(self._unparsed) + self.transport.get_write_buffer_size())


class _Dial(Struct):
    """A connection that is being made, and the frames that wait for it."""

    address: Address
    frames: list[bytes] = []
    is_urgent: bool = False
    """A message between voters waits, or the node has moved. So it must begin and end soon."""


class Dials:
    """Decides which nodes may be dialled now. No I/O.

    Without a cluster key, gossip may report thousands of forged nodes at other hosts' addresses. So
    dials to nodes that have never answered are limited, and back off.
    """

    def __init__(self) -> None:
        self._failed: BoundedDict[NodeId, tuple[float, float]] = BoundedDict(_MAX_KNOWN)
        """When a dial last failed, and seconds until the next one."""
        self._answered: BoundedDict[NodeId, None] = BoundedDict(_MAX_KNOWN)

    def may_dial(
        self, node: NodeId, now: float, *, in_progress: int, is_connected: bool = False
    ) -> bool:
        """Whether to dial ``node`` while so many dials are ``in_progress``."""
        failed_at, pause_s = self._failed.get(node, (float("-inf"), 0.0))
        if now - failed_at <= (_REDIAL_CONNECTED_S if is_connected else pause_s):
            return False
        return node in self._answered or in_progress < MAX_DIALS

    def answered(self, node: NodeId) -> None:
        """Record that ``node`` exists: `MAX_DIALS` and the back-off no longer apply to it."""
        self._answered[node] = None

    def failed(self, node: NodeId, now: float) -> None:
        """Pause the dials to ``node``. The pause doubles up to a limit if it has never answered."""
        _, before_s = self._failed.get(node, (0.0, _REDIAL_S / 2))
        pause_s = _REDIAL_S if node in self._answered else min(2 * before_s, _MAX_REDIAL_S)
        self._failed[node] = (now, pause_s)


class RaftConnections:
    """All connections of a node at ``host``. ``on_event`` is called in the event loop."""

    def __init__(
        self,
        node_id: NodeId,
        cluster: str,
        listener: PeerListener,
        host: str,
        identity: NodeIdentity | None,
        on_event: Callable[[Received | PeerLost], None],
    ) -> None:
        self._hello = Hello(versions=SPOKEN, name=cluster, node=node_id)
        self._host = host
        self._listener = listener
        self._identity = identity
        self._server_tls = TlsServer(identity.ssl_context(server=True)) if identity else None
        self._client_tls = identity.ssl_context(server=False) if identity else None
        self._on_event = on_event
        self._tasks = TaskSet()
        self._connections: dict[NodeId, list[_Connection]] = {}
        self._dialling: dict[NodeId, _Dial] = {}
        self._dials = Dials()
        self._queued: dict[NodeId, _Dial] = {}
        """The dials that have not begun, the oldest first."""
        self._has_queued = asyncio.Event()
        self._warned: set[str] = set()
        self._open: set[_Connection] = set()
        self._is_closed = False

    async def __aenter__(self) -> Self:
        self._listener.add_handler(Preface.RAFT, self._accept, counts_as_idle=True)
        if self._identity is not None:
            self._identity.on_change.append(self._keys_changed)
            self._tasks.spawn(self._dial_in_turns(), name="raft dials", essential=True)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closed = True
        self._listener.remove_handler(Preface.RAFT)
        if self._identity is not None:
            self._identity.on_change.remove(self._keys_changed)
        await self._tasks.cancel()
        for connection in tuple(self._open):
            connection.transport.abort()
        await asyncio.sleep(0)  # the transports close their sockets in the next iteration

    def send(self, node: NodeId, address: Address | None, *messages: Message) -> None:
        """Send over a connection with ``node``, or one that is made to ``address``.

        A connection from another host than that of ``address`` is used only while there is none
        to the address itself. A message that is too long is dropped.
        """
        data = b""
        for message in messages:
            try:
                data += frame(message)
            except Malformed as error:
                kind = f"long {type(message).__name__}"
                self.warn_once(f"not sent to node {node}: {error}", kind)
        if not data:
            return
        connections = self._connections.get(node, [])
        known = self._connections_at(node, address)
        if connections:
            (known or connections)[-1].send(data)
        if known or address is None:
            return
        is_urgent = any(isinstance(each, Envelope) for each in messages)
        dial = self._dial_for(node, address, is_urgent=is_urgent)
        if dial is not None and not connections:
            dial.frames = [*dial.frames, data][-_MAX_WAITING:]

    def _dial_for(self, node: NodeId, address: Address, *, is_urgent: bool) -> _Dial | None:
        """The dial that runs or is queued; None if ``node`` may not be dialled now."""
        has_key = self._identity is not None
        if node not in self._dialling:
            if not self._dials.may_dial(
                node,
                monotonic(),
                in_progress=0 if is_urgent and has_key else len(self._dialling),
                is_connected=node in self._connections,
            ):
                return None
            self._dialling[node] = _Dial(address)
            self._queued[node] = self._dialling[node]
            self._has_queued.set()
        dial = self._dialling[node]
        dial.is_urgent |= is_urgent or address != dial.address
        if node in self._queued and (dial.is_urgent or not has_key):
            self._start_dial(node)
        return dial

    def _connections_at(self, node: NodeId, address: Address | None) -> list[_Connection]:
        connections = self._connections.get(node, [])
        return [each for each in connections if each.is_at(address) and not each.is_outdated]

    def on_open(self, connection: _Connection) -> None:
        """Send the hello on a new connection."""
        is_full = connection.expected is None and len(self._open) >= _MAX_CONNECTIONS
        self._open.add(connection)
        add_transport(connection.transport)
        if is_full or self._is_closed:
            connection.transport.abort()
        else:
            connection.send(frame(self._hello))

    def on_frame(self, connection: _Connection, body: bytes) -> None:
        """Handle a hello or a message; raises `Malformed`."""
        if connection.node is not None:
            if (message := parse_message(body)) is not None:
                self._on_event(Received(connection.node, message))
            return
        hello = parse(body, Hello)
        if reason := self._why_refused(hello):
            self.warn_once(f"refused {connection.peer}: {reason}", reason)
            connection.abort()
            return
        connection.hello_timer.cancel()
        connection.node = hello.node
        self._connections.setdefault(hello.node, []).append(connection)
        if connection.expected == hello.node:
            self._dials.answered(hello.node)
            self._dial_succeeded(hello.node, connection)
        elif connection.expected is not None:
            self._dial_failed(connection.expected)

    def on_close(self, connection: _Connection) -> None:
        """Forget a connection, and report the loss of a node's last one."""
        if connection not in self._open:
            return  # the TLS handshake has failed
        self._open.remove(connection)
        connection.hello_timer.cancel()
        if (node := connection.node) is not None:
            self._connections[node].remove(connection)
            if not self._connections[node]:
                del self._connections[node]
                self._on_event(PeerLost(node))
        elif connection.expected is not None:
            self._dial_failed(connection.expected)

    def _keys_changed(self) -> None:
        """Replace all connections, so that none is lost when its key is removed."""
        for connection in self._open:
            connection.is_outdated = True

    async def _accept(self, connection: socket.socket) -> None:
        """Return after the TLS handshake. From then on the listener's limits do not apply."""
        protocol = partial(_Connection, self, None)
        if self._server_tls is None:
            await asyncio.get_running_loop().connect_accepted_socket(protocol, detached(connection))
        else:
            await self._server_tls.accept(connection, protocol)

    async def _dial_in_turns(self) -> None:
        while await self._has_queued.wait():
            while self._queued:
                node, dial = next(iter(self._queued.items()))
                if known := self._connections_at(node, dial.address):  # it has dialled meanwhile
                    del self._queued[node]
                    self._dial_succeeded(node, known[-1])
                else:
                    self._start_dial(node)
                    await asyncio.sleep(1 / MAX_DIALS_PER_S)
            self._has_queued.clear()

    def _start_dial(self, node: NodeId) -> None:
        dial = self._queued.pop(node)
        self._tasks.spawn(self._dial(node, dial), name=f"raft dial {dial.address}")

    async def _dial(self, node: NodeId, dial: _Dial) -> None:
        address = dial.address
        is_former_id = address == Address(self._host, self._listener.address.port)
        if is_former_id or not is_peer(address.host, self._host):
            self._dial_failed(node)
            return
        try:
            async with clock.timeout(_DIAL_S):
                connection = await connect(address, Preface.RAFT)
            async with clock.timeout(
                _DIAL_S, unless=lambda: not dial.is_urgent, max_s=_HANDSHAKE_S
            ):
                await asyncio.get_running_loop().create_connection(
                    lambda: _Connection(self, node),
                    sock=connection,
                    ssl=self._client_tls,
                    server_hostname=address.host if self._client_tls else None,
                )
        except (OSError, OverflowError, UnicodeError):
            # The last two mean an invalid port or host name.
            self._dial_failed(node)

    def _dial_succeeded(self, node: NodeId, connection: _Connection) -> None:
        if (dial := self._dialling.pop(node, None)) is not None:
            connection.send(b"".join(dial.frames))

    def _dial_failed(self, node: NodeId) -> None:
        self._dialling.pop(node, None)
        self._dials.failed(node, monotonic())

    def _why_refused(self, hello: Hello) -> str:
        """Why the other side cannot be a node of this cluster; empty if it can."""
        if hello.name != self._hello.name:
            return f"it is in cluster {hello.name!r}, not {self._hello.name!r} (--cluster)"
        if SPOKEN.highest_common(hello.versions) is None:
            return f"it {mismatch(hello.versions)}; {upgrade_advice(hello.versions)}"
        if hello.node == self._hello.node:
            return "it has this node's id; is its data directory a copy?"
        return ""

    def warn_once(self, text: str, kind: str) -> None:
        """Log each kind of warning once."""
        if kind not in self._warned and len(self._warned) < _MAX_WARNINGS:
            self._warned.add(kind)
            log.warning("%s", text)
