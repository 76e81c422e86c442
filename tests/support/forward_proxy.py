"""A corporate HTTP proxy. Only the proxy resolves external names."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from tests.support import http

_HEAD = re.compile(r"([A-Z]+) (?:http://)?([^/ ]+)\S* HTTP/1\.1\r\n")


@dataclass(slots=True, kw_only=True)
class ForwardProxy:
    """``places`` maps names to addresses. ``authorization`` is the required credential, if any."""

    places: Mapping[str, str]
    authorization: str = ""
    namespace: str | None = None
    """The network namespace that it is in."""
    address: str = ""
    """``host:port`` at which it listens."""
    asked: list[str] = field(default_factory=list)
    """Method and target of each connection's first request."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Relay one connection to one server."""
        head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        match = _HEAD.match(head)
        assert match is not None, head
        self.asked.append(f"{match[1]} {match[2]}")
        place = self.places.get(match[2].partition(":")[0])
        if self.authorization and f"Proxy-Authorization: {self.authorization}\r\n" not in head:
            writer.write(b"HTTP/1.1 407 Who are you?\r\nContent-Length: 0\r\n\r\n")
        elif place is None:
            writer.write(b"HTTP/1.1 503 Unknown host\r\nContent-Length: 0\r\n\r\n")
        else:
            there, back = await self._connect(place)
            if match[1] == "CONNECT":
                writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
            else:
                back.write(head.encode("latin-1"))
            await asyncio.gather(_copy(reader, back), _copy(there, writer))
        writer.close()

    async def _connect(self, place: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host, _, port = place.partition(":")
        with http.entered(self.namespace):
            dialled = socket.socket()
        dialled.setblocking(False)
        await asyncio.get_running_loop().sock_connect(dialled, (host, int(port)))
        return await asyncio.open_connection(sock=dialled)


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    try:
        while data := await source.read(1 << 16):
            target.write(data)
            await target.drain()
    except ConnectionError:
        pass
    finally:
        target.close()


@asynccontextmanager
async def forward_proxy(
    places: Mapping[str, str],
    *,
    authorization: str = "",
    host: str = "127.0.0.1",
    namespace: str | None = None,
) -> AsyncIterator[ForwardProxy]:
    """A running proxy on a free port of ``host``."""
    proxy = ForwardProxy(places=places, authorization=authorization, namespace=namespace)
    with http.entered(namespace):
        listener = socket.create_server((host, 0))
    async with await asyncio.start_server(proxy.serve, sock=listener):
        proxy.address = f"{host}:{listener.getsockname()[1]}"
        yield proxy
