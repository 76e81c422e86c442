"""Checks the network path to another node. `PeerHealth` remembers the broken ones.

A check is an echo over TCP, without TLS. It holds no secret, and the reply is hardly longer than
the request::

    caller ─► preface (1) │ port (2) │ length (2) │ padding (length)
    node ───► padding (length + 1)
    node ───► whether it could connect to that port of the caller (1) │ the caller's IP address

The padding fills one TCP segment, so a path that drops large packets does not carry it. The node
connects only to the address from which the call came, and sends nothing there. Port 0 skips that.
"""

from __future__ import annotations

import asyncio
import enum
import socket
import struct
from contextlib import ExitStack, closing, suppress

from msgspec import Struct

from eagle_node.common import clock
from eagle_node.common.accepted import unproven
from eagle_node.common.listener import Preface
from eagle_node.common.net import Address, parse_ip, peer_address, stable_socket
from eagle_node.common.tasks import background

_REQUEST = struct.Struct("!HH")
_MAX_PADDING = 16 << 10
"""More than a jumbo frame."""
_CONNECT_S = 3.5
"""Allows for two lost SYNs (RFC 6298)."""
_ECHO_S = 2.0
"""Time for an echo. It allows for three retransmissions, from 0.2 s on."""
_OVERTAKEN_S = 1.0
"""A large echo is lost if a small one that was sent later has been back for this long. That
allows for two more retransmissions."""
_MAX_ADDRESS = 64


class Outcome(enum.Enum):
    """The result of a check."""

    WORKS = enum.auto()
    REFUSED = enum.auto()
    NO_CONNECTION = enum.auto()
    LOSES_LARGE_PACKETS = enum.auto()
    UNKNOWN = enum.auto()
    """The host accepts the connection, but no node answers. It may be frozen or starved."""


class PathCheck(Struct, frozen=True):
    """What one check has found."""

    outcome: Outcome
    seen_as: str = ""
    """This host's IP address as the other node sees it; empty if it has not told."""
    is_reached: bool = False
    """Whether the other node could connect to this node's port at that address."""


async def check_path(node: Address, own_port: int) -> PathCheck:
    """Check the path to ``node``, which has an IP address, and back to ``own_port``.

    Port 0 skips the way back. It takes up to ten seconds.
    """
    try:
        reader, writer = await _connect(node)
    except ConnectionRefusedError:
        return PathCheck(Outcome.REFUSED)
    except (OSError, UnicodeError):
        return PathCheck(Outcome.NO_CONNECTION)
    with closing(writer), suppress(OSError, EOFError):
        connection = writer.get_extra_info("socket")
        length = min(_MAX_PADDING, connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))
        async with background(_echo(reader, writer, own_port, length), name="echo") as large:
            if not await _ends_within(large, _ECHO_S):
                await _small_echo(node)
                if not await _ends_within(large, _OVERTAKEN_S):
                    return PathCheck(Outcome.LOSES_LARGE_PACKETS)
            large.result()
        return await _read_report(reader) if own_port else PathCheck(Outcome.WORKS)
    return PathCheck(Outcome.UNKNOWN)


async def answer_check(connection: socket.socket) -> None:
    """Answer one check. The listener limits the time that it takes."""
    async with unproven(connection):
        reader, writer = await asyncio.open_connection(sock=connection, limit=_MAX_PADDING)
        with closing(writer), suppress(OSError, EOFError):
            await _answer(reader, writer)


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    port, length = _REQUEST.unpack(await reader.readexactly(_REQUEST.size))
    caller = peer_address(writer.get_extra_info("peername"))
    if length > _MAX_PADDING or caller is None:
        return
    await reader.readexactly(length)
    writer.write(bytes(length + 1))
    if port:
        is_reached = await _accepts(Address(caller.host, port))
        writer.write(bytes([is_reached]) + caller.host.encode())


async def _connect(node: Address) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect from the address that this host would advertise, because that is called back."""
    family = socket.AF_INET6 if ":" in node.host else socket.AF_INET
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(stable_socket(family, socket.SOCK_STREAM))
        connection.setblocking(False)
        async with clock.timeout(_CONNECT_S):
            await asyncio.get_running_loop().sock_connect(connection, (node.host, node.port))
        on_failure.pop_all()
    return await asyncio.open_connection(sock=connection)


async def _accepts(node: Address) -> bool:
    try:
        _, writer = await _connect(node)
    except OSError:
        return False
    writer.close()
    return True


async def _echo(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int, length: int
) -> None:
    writer.write(Preface.ECHO.value + _REQUEST.pack(port, length) + bytes(length))
    if any(await reader.readexactly(length + 1)):
        raise ConnectionError("it is no node")


async def _small_echo(node: Address) -> None:
    reader, writer = await _connect(node)
    with closing(writer):
        async with clock.timeout(_ECHO_S):
            await _echo(reader, writer, 0, 0)


async def _ends_within(task: asyncio.Task[None], timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with clock.timeout(timeout_s):
            await asyncio.wait([task])
    return task.done()


async def _read_report(reader: asyncio.StreamReader) -> PathCheck:
    report = b""
    with suppress(OSError):
        async with clock.timeout(_CONNECT_S + _ECHO_S):
            report = await reader.read(1 + _MAX_ADDRESS)
    seen_as = parse_ip(report[1:].decode("ascii", "replace").partition("%")[0])
    return PathCheck(Outcome.WORKS, str(seen_as or ""), is_reached=report[:1] == b"\1")
