"""What an accepted connection means for the budget: whose it is, how it moves, and its proof."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from eagle_node.common.budget import STALLED, Claim, Pace, current_budget
from eagle_node.common.errors import Overloaded
from eagle_node.common.local_sockets import open_files
from eagle_node.common.net import is_loopback, peer_address

UNREAD_S = 180.0
"""A connection ends if its other end reads nothing for so long."""
HANDSHAKE_BYTES = 256 << 10
"""OpenSSL's state, with the longest hello and certificates that it accepts."""
_MAX_UNSENT = 1 << 20
"""Bytes that the kernel takes beyond those in flight. It would take 4 MiB."""
_TCP_NOTSENT_LOWAT = 25
"""linux/tcp.h. The Python of a release is built for an old system, and lacks the name."""
_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER with a timeout of 0: closing then sends a reset (socket(7))."""
_TCP_INFO = struct.Struct("=4xB19xI92xQQ8xI")
"""``tcpi_backoff``, ``_unacked``, ``_bytes_acked``, ``_bytes_received`` and ``_notsent_bytes``."""
_DATA_SEGS_IN = struct.Struct("=152xI")
"""``tcpi_data_segs_in``, since Linux 4.6."""
_PACING = struct.Struct("=104xQ8xQ")
"""``tcpi_pacing_rate`` and ``_bytes_acked``."""
_NETLINK_SOCK_DIAG = 4
_NLM_F_REQUEST = 1
_DIAG_BY_FAMILY = 20
_DIAG_HEAD = struct.Struct("=IHH8xBB2xi")
"""``nlmsghdr``, then family, protocol and states of ``inet_diag_req_v2``."""
_DIAG_ID = struct.Struct("!HH16s16s4xq")
"""``inet_diag_sockid``: ports, addresses and cookie."""
_DIAG_REPLY = struct.Struct("=4xH10x64xII")
"""The type of ``nlmsghdr``, then user and inode of ``inet_diag_msg``."""


class TcpPace(Pace):
    """The pace of a TCP connection, as the kernel counts it (tcp(7)).

    It is stalled while the receive window of the other end is closed. A slow network is no stall.
    """

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(self._moved, self._is_stalled)
        self._connection = connection

    def _moved(self) -> int:
        _, _, acked, received, _ = _tcp_info(self._connection, _TCP_INFO)
        return acked + received

    def _is_stalled(self) -> bool:
        backoff, unacked, _, _, unsent = _tcp_info(self._connection, _TCP_INFO)
        return unsent > 0 and (not unacked or backoff > 0)


def data_packets_received(connection: socket.socket) -> int:
    """The packets with data that have arrived, also behind a lost one; 0 once it is closed."""
    return _tcp_info(connection, _DATA_SEGS_IN)[0]


def path_capacity(connection: socket.socket, seconds: float) -> int | None:
    """The bytes that a connection's path carries in ``seconds``; None if the kernel does not tell.

    That is congestion control's estimate. It begins as a guess from the round trip, so the result
    is at most twice what the other end has acknowledged so far.
    """
    rate, acked = _tcp_info(connection, _PACING)
    return min(int(rate * seconds), 2 * acked) if rate else None


def _tcp_info(connection: socket.socket, fields: struct.Struct) -> tuple[int, ...]:
    info = b""
    with suppress(OSError):  # it is closed, or is not TCP
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, fields.size)
    return fields.unpack(info.ljust(fields.size, b"\0"))


def limit_unread_time(connection: socket.socket, timeout_s: float = UNREAD_S) -> None:
    """Have the kernel keep little for a connection that is not read, and end it (tcp(7))."""
    with suppress(OSError):  # it is closed, or is not TCP
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * timeout_s))
        connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _MAX_UNSENT)


def disable_local_pacing(connection: socket.socket) -> None:
    """Use Reno for a client on this host. Other connections keep the host's congestion control.

    Loopback has no queue to protect, but BBR paces there too, with a timer for each packet. That
    triples the CPU time of ``sendfile``. Every kernel has Reno, and lets any user choose it.
    """
    with suppress(OSError):  # it is closed, or is not TCP
        if connection.family != socket.AF_UNIX and _is_local(connection):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")


def _is_local(connection: socket.socket) -> bool:
    """A client that dials another address of its own host has that one as its source."""
    remote = connection.getpeername()[0]
    return remote == connection.getsockname()[0] or is_loopback(remote)


def reset(transport: asyncio.Transport) -> None:
    """End a connection at once. Threads that write to it wake up, and unsent bytes are freed."""
    if (connection := transport.get_extra_info("socket")) is not None:
        with suppress(OSError):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            connection.shutdown(socket.SHUT_RDWR)
    transport.abort()


async def wait_readable(connection: socket.socket) -> None:
    """Wait until a non-blocking socket has bytes, a connection to accept, or has ended."""
    loop = asyncio.get_running_loop()
    number = connection.fileno()
    is_readable = asyncio.Event()
    loop.add_reader(number, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(number)


@asynccontextmanager
async def unproven(
    connection: socket.socket, size: int = HANDSHAKE_BYTES, *, speaks_first: bool = True
) -> AsyncIterator[Claim]:
    """In the block, the other end has yet to prove the key, and costs ``size`` bytes.

    If it ``speaks_first``, it costs nothing until it does. Raises `ConnectionAbortedError` if other
    handshakes need the bytes. The caller limits the duration.
    """
    if speaks_first:
        await wait_readable(connection)
    try:
        async with current_budget().handshakes.use(host_of(connection), size, STALLED) as claim:
            yield claim
    except Overloaded as error:
        raise ConnectionAbortedError(str(error)) from error


def host_of(connection: socket.socket) -> str:
    """Whose share a connection uses: that of its address, or on loopback that of its user."""
    with suppress(OSError):
        if connection.family == socket.AF_UNIX:
            return "the owner of this node"
        remote = peer_address(connection.getpeername())
        assert remote is not None
        if not is_loopback(remote.host):
            return remote.host
        if (other := _other_end(connection)) is not None:
            return f"user {other.user} of this host"
    return "an unknown host"


def is_from_owner(connection: socket.socket) -> bool:
    """Whether root or this process's user has opened a TCP connection on loopback.

    This process itself does not count: any client can make a proxy connect to itself.
    """
    with suppress(OSError):
        other = _other_end(connection)
        if other is None or other.user not in (0, os.geteuid()):
            return False
        own = {target for _, target in open_files("self")}
        is_own = not own or f"socket:[{other.inode}]" in own
        return not is_own and _other_end(connection) == other  # a thread may have closed it
    return False


class _LocalSocket(NamedTuple):
    user: int
    inode: int


def _other_end(connection: socket.socket) -> _LocalSocket | None:
    """That of an open TCP connection on loopback, by sock_diag(7). Raises `OSError`."""
    source = peer_address(connection.getpeername())
    target = peer_address(connection.getsockname())
    if source is None or target is None or not is_loopback(source.host):
        return None
    family = socket.AF_INET6 if ":" in source.host else socket.AF_INET
    length = _DIAG_HEAD.size + _DIAG_ID.size
    head = _DIAG_HEAD.pack(length, _DIAG_BY_FAMILY, _NLM_F_REQUEST, family, socket.IPPROTO_TCP, -1)
    hosts = (socket.inet_pton(family, each.host) for each in (source, target))
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(head + _DIAG_ID.pack(source.port, target.port, *hosts, -1))
        reply = kernel.recv(_DIAG_REPLY.size, socket.MSG_DONTWAIT)
    kind, user, inode = _DIAG_REPLY.unpack(reply.ljust(_DIAG_REPLY.size, b"\0"))
    is_open = kind == _DIAG_BY_FAMILY and inode  # a closed socket has no inode
    return _LocalSocket(user, inode) if is_open else None
