"""A scripted seeder behind a real `CallServer`, and example messages."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web

from eagle_node.common.errors import EagleError
from eagle_node.common.net import Address
from eagle_node.common.values import digest_of
from eagle_node.peer.protocol import BlobName, Call, FetchCall, Heartbeat, Reply
from eagle_node.peer.server import Caller, CallServer, Replies
from eagle_node.registry.credentials import ClientCredentials
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.security.certificates import NodeIdentity
from tests.support import http
from tests.unit.tracker.builders import node

RIGHT = ClientCredentials("Bearer s\udcfccret")
"""A header that is no Unicode arrives as it is."""
REPOSITORY = Repository("registry.example:5000", "library/eagle")
BLOB = BlobRef(REPOSITORY, digest_of(b"blob"))
FETCH = FetchCall(blob=BlobName.of(BLOB), node=node(1), start=1 << 33)
FIRST = Heartbeat(received=7)


class Seeder:
    """Answers each call with ``replies``. Then it raises ``error``, or ``hangs``."""

    def __init__(
        self, *replies: Reply, error: EagleError | None = None, hangs: bool = False
    ) -> None:
        self._replies = replies
        self._error = error
        self._hangs = hangs
        self.calls: list[tuple[Call, Caller]] = []
        self.ended = asyncio.Event()

    async def answer(self, call: Call, caller: Caller) -> Replies:
        self.calls.append((call, caller))
        try:
            for reply in self._replies:
                yield reply
            if self._error is not None:
                raise self._error
            if self._hangs:
                await asyncio.Event().wait()
        finally:
            self.ended.set()


@asynccontextmanager
async def serving(
    seeder: Seeder, *, port: int = 0, identity: NodeIdentity | None = None
) -> AsyncIterator[Address]:
    """A server on loopback at which ``seeder`` answers all kinds of calls."""
    server = CallServer(web.Application())
    for kind in Call.__subclasses__():
        server.add(kind, seeder.answer)
    routes = [
        web.post(each.get_info()["path"], each.handler) for each in server.app.router.routes()
    ]
    tls = identity.ssl_context(server=True) if identity else None
    async with http.web_server(*routes, port=port, tls=tls) as url:
        yield address_of(url)


def address_of(url: str) -> Address:
    """Where a server on loopback listens."""
    return Address("127.0.0.1", int(url.rpartition(":")[2]))
