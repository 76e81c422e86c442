"""Attacks on a node's memory and threads, in a process of their own.

``python -m tests.hostile.floods ORIGIN_PORT PEER_PORT PROXY_PORT PATH KIND…`` runs the `KINDS` with
these names until it is killed, and a hostile registry. ``PATH`` is that of a large cached blob.

It makes connections and replaces them as fast as the node answers, and then pauses for as long. So
it leaves the node some CPU time on any machine: no budget bounds that.
"""

from __future__ import annotations

import asyncio
import json
import random
import resource
import secrets
import socket
import ssl
import sys
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from time import monotonic

from eagle_node.common.listener import Preface

REGISTRY = "hostile.test"
STARTED = "half of the connections are made"
_BATCH = 16
"""Connections that are made at once."""
_MIN_ROUND_S = 10.0
"""A connection is kept at least so long."""
_MIB = 1 << 20
_FIELD = b"X-Padding: " + b"x" * 100_000 + b"\r\n"


@dataclass(frozen=True)
class Flood:
    """``count`` connections. Each sends what ``request`` makes of the cached blob's path."""

    count: int
    request: Callable[[str], bytes]
    read_rate: int = 0
    """Bytes/s."""


def _get(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


def _from_origin(repository: str, kind: str, _: str) -> bytes:
    name = secrets.token_hex(32)
    reference = f"sha256:{name}" if kind == "blobs" else name
    return _get(f"/v2/{repository}/{name[:8]}/{kind}/{reference}?ns={REGISTRY}")


def _client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="node").do_handshake()
    return outgoing.read()


def _sending(count: int, data: bytes) -> Flood:
    return Flood(count, lambda _: data)


_HELLO = _client_hello()
_LONG_HELLO = b"\x16\x03\x01\x40\x00\x01\x01\xff\x00".ljust(16389, b"\0")
_LONG_HELLO += b"\x16\x03\x01\x40\x00".ljust(16389, b"\0") * 6
"""Seven of the eight records of the longest hello that OpenSSL takes."""
STRANGER = {
    **{f"only {each.name}": _sending(100, each.value) for each in Preface},
    **{f"hello {each.name}": _sending(60, each.value + _HELLO) for each in Preface},
    "hello HTTP": _sending(100, _HELLO),
    "long hello": _sending(100, _LONG_HELLO),
    "long push-pull": _sending(20, Preface.SWIM.value + (8 * _MIB).to_bytes(4) + bytes(7 * _MIB)),
}
"""On the peer port, without the key."""
CLIENT = {
    "idle": _sending(300, b"GET /v2/ HT"),
    "unread blob": Flood(250, _get),
    "slowly read blob": Flood(60, _get, read_rate=100_000),
    "endless head": _sending(30, b"GET /v2/ HTTP/1.1\r\n" + _FIELD * 100),
    "pipeline": Flood(20, lambda path: _get(path) + (_get("/")[:-2] + _FIELD * 3 + b"\r\n") * 30),
}
ORIGIN = {
    f"{name} {kind}": Flood(40, partial(_from_origin, name, kind))
    for name, kinds in {
        "silent": ("blobs", "manifests"),
        "terabyte": ("blobs",),
        "endless-head": ("blobs", "manifests"),
        "large": ("blobs", "manifests", "referrers"),
        "unfinished": ("manifests",),
        "challenge": ("manifests",),
    }.items()
    for kind in kinds
}
"""Requests that the hostile registry answers in the way that their repository's name says."""
KINDS = STRANGER | CLIENT | ORIGIN


async def _hold(port: int, flood: Flood, path: str) -> None:
    """Keep one connection until cancelled."""
    loop = asyncio.get_running_loop()
    with socket.socket() as connection:
        connection.setblocking(False)
        with suppress(OSError):
            await loop.sock_connect(connection, ("127.0.0.1", port))
            await loop.sock_sendall(connection, flood.request(path))
            while flood.read_rate:
                if not await loop.sock_recv(connection, flood.read_rate // 4):
                    break
                await asyncio.sleep(0.25)
        await asyncio.Event().wait()


async def _follow_node(port: int) -> None:
    """Wait until the node has answered a ping, and as long again."""
    began = monotonic()
    with suppress(OSError):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            writer.write(_get("/v2/"))
            await reader.readline()
    await asyncio.sleep(monotonic() - began)


def _head(status: str, length: int, *fields: str) -> bytes:
    lines = (f"HTTP/1.1 {status}", f"Content-Length: {length}", "Connection: close", *fields)
    return "".join(f"{line}\r\n" for line in (*lines, "")).encode()


def _response(path: str, port: int) -> bytes:
    padding = secrets.token_hex(25_000)
    document = "Content-Type: application/vnd.oci.image.manifest.v1+json"
    match path.split("/")[1:3]:
        case ["v2", "silent"]:
            return b""
        case ["v2", "terabyte"]:
            return _head("200 OK", (1 << 40) - secrets.randbelow(1 << 30)) + bytes(200_000)
        case ["v2", "endless-head"]:
            return b"HTTP/1.1 200 OK\r\n" + _FIELD * (9 if "/blobs/" in path else 60)
        case ["v2", "large"]:
            return _head("200 OK", 4 * _MIB, document) + padding.encode().ljust(4 * _MIB)
        case ["v2", "unfinished"]:
            return _head("200 OK", 4 * _MIB, document) + bytes(4 * _MIB - 1)
        case ["v2", "challenge"]:
            realm = f'realm="http://127.0.0.1:{port}/token",service="{padding[:8]}"'
            return _head("401 Unauthorized", 0, f"WWW-Authenticate: Bearer {realm}")
    token = json.dumps({"token": 2 * padding, "expires_in": 3600}).encode()
    return _head("200 OK", len(token)) + token


async def _answer(port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError, EOFError):
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
        writer.write(_response(path, port))
        await writer.drain()
        await reader.read()


async def _main(origin_port: int, peer_port: int, proxy_port: int, path: str, *kinds: str) -> None:
    answer = partial(_answer, origin_port)
    server = await asyncio.start_server(answer, "127.0.0.1", origin_port, limit=_MIB, backlog=1024)
    slots = [kind for kind in kinds for _ in range(KINDS[kind].count)]
    random.Random(0).shuffle(slots)
    holding: deque[asyncio.Task[None]] = deque()
    async with server, asyncio.TaskGroup() as tasks:
        for number, kind in enumerate(cycle(slots), 1):
            port = peer_port if kind in STRANGER else proxy_port
            holding.append(tasks.create_task(_hold(port, KINDS[kind], path)))
            if number == len(slots) // 2:
                print(STARTED, flush=True)
            if number > len(slots):
                holding.popleft().cancel()
            if not number % _BATCH:
                await _follow_node(proxy_port)
                await asyncio.sleep(_MIN_ROUND_S * _BATCH / len(slots))


if __name__ == "__main__":
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    _origin, _peer, _proxy = map(int, sys.argv[1:4])
    asyncio.run(_main(_origin, _peer, _proxy, *sys.argv[4:]))
