"""The calls between members, and the spread of the catalog. They need the cluster key.

Two members compare checksums. If these differ, each fetches the other's entries, and the contents
that it lacks. A member does that

- with all members, after an operator has changed something here;
- with the next members in the order of ids, when its catalog or one of these has changed;
- with a random member from time to time, for what a failure has kept from it (anti-entropy).

A member whose catalog is empty begins no exchange, so a cluster without imports sends nothing.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

import aiohttp
import msgspec
from aiohttp import web
from msgspec import Struct

from eagle_node.catalog.catalog import MAX_BYTES, Catalog
from eagle_node.catalog.messages import MAX_CONTENT, MAX_ENTRIES, Checksum, Entries, FromMember
from eagle_node.common import clock, json
from eagle_node.common.errors import EagleError, Unavailable
from eagle_node.common.http_server import json_response
from eagle_node.common.net import Address, error_text, peer_address, read_body
from eagle_node.common.tasks import map_concurrently, monotonic, wait_for_event
from eagle_node.common.text import printable
from eagle_node.common.values import Digest, NodeId, digest_of
from eagle_node.peer.health import SILENCE_S

log = logging.getLogger(__name__)
_PREFIX = "/v1/catalog"
_CALL_S = 30.0
"""The limit of a call to a live node. It may fetch the caller's catalog before it answers."""
_MAX_PARALLEL = 32
_SUCCESSORS = 3
_ANTI_ENTROPY_S = 30.0
_RETRY_S = 2.0


class Node(Struct, frozen=True, kw_only=True):
    """A live member that has a catalog."""

    id: NodeId
    name: str
    address: Address
    zone: str = ""
    incarnation: int = 0
    """It changes when the node restarts, or refutes a suspicion."""
    stores_blobs: bool = True


class Members(Struct, frozen=True, kw_only=True):
    """The members, and the calls to them."""

    own_id: NodeId
    own_port: int
    live: Callable[[], Sequence[Node]]
    """This node is among them."""
    is_alive: Callable[[Address], bool]
    """A call ends early once this is false for its node."""
    session: aiohttp.ClientSession

    def others(self) -> list[Node]:
        """The live members but for this one."""
        return [each for each in self.live() if each.id != self.own_id]

    async def ask[S: Struct](
        self, node: Address, path: str, answer: type[S], body: Struct | None = None
    ) -> S:
        """A GET, or the POST of ``body``. Raises `Unavailable`."""
        try:
            return json.decode(await self.fetch(node, path, MAX_ENTRIES, body), answer, str)
        except ValueError as error:
            raise Unavailable(f"node {node} sent a broken answer: {error}") from error

    async def fetch(
        self, node: Address, path: str, max_bytes: int, body: Struct | None = None
    ) -> bytes:
        """As `ask`, with the bytes of the answer."""
        request = partial(
            self.session.request,
            "GET" if body is None else "POST",
            f"https://{node}{_PREFIX}/{path}",
            json=msgspec.to_builtins(body),
            allow_redirects=False,
        )
        timeout = clock.timeout(SILENCE_S, unless=partial(self.is_alive, node), max_s=_CALL_S)
        try:
            async with timeout, request() as response:
                answer = await read_body(response, max_bytes)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise Unavailable(f"node {node} does not answer: {error_text(error)}") from error
        if response.status != 200:
            reason = printable(answer[:300].decode(errors="replace"))
            raise Unavailable(f"node {node} answers {response.status}: {reason}")
        return answer

    def add_call[M: FromMember](
        self,
        app: web.Application,
        path: str,
        kind: type[M],
        answer: Callable[[M, Address], Awaitable[Struct]],
    ) -> None:
        """Answer the POST of a ``kind``. ``answer`` also gets the address of the caller's port.

        That is the advertised one: a call may come through NAT, or from another address of its
        host. Only for a caller that is not known as a member is it the connection's source.
        """

        async def handle(request: web.Request) -> web.Response:
            try:
                call = json.decode(await request.read(), kind)
            except ValueError as error:
                raise web.HTTPBadRequest(text=str(error)) from error
            if (source := peer_address(request.get_extra_info("peername"))) is None:
                raise web.HTTPBadRequest(text="the caller has gone")
            advertised = (each.address for each in self.live() if each.id == call.sender)
            try:
                return json_response(
                    await answer(call, next(advertised, Address(source.host, call.port)))
                )
            except EagleError as error:
                return web.Response(status=503, text=str(error))

        app.router.add_post(f"{_PREFIX}/{path}", handle)


def add_document(app: web.Application, path: str, document: Callable[[], Struct]) -> None:
    """Answer a GET."""

    async def handle(_: web.Request) -> web.Response:
        return json_response(document())

    app.router.add_get(f"{_PREFIX}/{path}", handle)


async def ask_each[T](
    nodes: Iterable[Node], ask: Callable[[Node], Awaitable[T]]
) -> dict[Node, T | EagleError]:
    """The answer or the error of each node. A few are asked at a time."""

    async def outcome(node: Node) -> tuple[Node, T | EagleError]:
        try:
            return node, await ask(node)
        except EagleError as error:
            return node, error

    return dict(await map_concurrently(outcome, nodes, limit=_MAX_PARALLEL))


class Exchange:
    """Keeps ``catalog`` the same as that of the other members."""

    def __init__(self, catalog: Catalog, members: Members) -> None:
        self._catalog = catalog
        self._members = members
        self._woken = asyncio.Event()
        self._unmerged: dict[int, dict[Digest, bytes]] = {}
        """The contents that each running `fetch_from` has so far."""
        self._agreed: dict[Node, str] = {}
        """The checksum that each successor had at the last exchange."""
        catalog.on_change.append(self.wake)

    def add_to(self, app: web.Application) -> None:
        """Answer other members at ``app``, which must require the cluster key."""
        self._members.add_call(app, "checksum", Checksum, self._answer_checksum)
        add_document(app, "entries", lambda: Entries(tuple(self._catalog.entries)))
        app.router.add_get(f"{_PREFIX}/contents/{{content}}", self._send_content)

    def wake(self) -> None:
        """The members or the catalog have changed."""
        if self._catalog.has_entries:
            self._woken.set()

    async def run(self) -> None:
        """Exchange with the successors, and with random members, until cancelled."""
        random_at = monotonic() + _ANTI_ENTROPY_S
        while True:
            if not self._catalog.has_entries:
                await self._woken.wait()
            self._woken.clear()
            others = self._members.others()
            successors = _successors(self._members.own_id, others)
            self._agreed = {node: self._agreed.get(node, "") for node in successors}
            due = {node for node in successors if self._agreed[node] != self._catalog.checksum}
            if monotonic() >= random_at:
                random_at = monotonic() + _ANTI_ENTROPY_S
                due.update(random.sample(others, min(1, len(others))))
            failed = await self._exchange_with(due)
            await self._catalog.retry_save()
            await wait_for_event(self._woken, _RETRY_S if failed else _ANTI_ENTROPY_S)

    async def tell_all(self) -> list[Node]:
        """Exchange with all members. Returns those with which that has failed."""
        return await self._exchange_with(self._members.others())

    async def fetch_from(self, node: Address) -> None:
        """Merge the catalog of ``node`` into this one. Raises `EagleError`.

        A new member fetches from all that call it, at the same time. These fetches share their
        contents, and each has its own random order. So a slow member holds up no other fetch, but
        each fetch may repeat one content that is still on its way.
        """
        entries = self._catalog.newer((await self._members.ask(node, "entries", Entries)).entries)
        keys = list({each.content for each in entries if each.content is not None})
        random.shuffle(keys)
        encoded: dict[Digest, bytes] = {}
        size = 0
        self._unmerged[id(encoded)] = encoded
        try:
            for key in keys:
                body = self._find(key)
                if body is None:
                    body = await self._members.fetch(node, f"contents/{key}", MAX_CONTENT)
                encoded[digest_of(body)] = body
                size += len(body)
                if size > MAX_BYTES:
                    raise Unavailable(f"the catalog of node {node} is too large")
            await self._catalog.merge(entries, encoded)
        finally:
            del self._unmerged[id(encoded)]

    def _find(self, content: Digest) -> bytes | None:
        fetched = (each[content] for each in self._unmerged.values() if content in each)
        return self._catalog.encoded(content) or next(fetched, None)

    async def _exchange_with(self, nodes: Iterable[Node]) -> list[Node]:
        outcomes = await ask_each(nodes, self._exchange)
        failed = [node for node, outcome in outcomes.items() if outcome is not None]
        for node in failed:
            log.debug("the catalog was not exchanged with %s: %s", node.name, outcomes[node])
        return failed

    async def _exchange(self, node: Node) -> None:
        theirs = await self._members.ask(node.address, "checksum", Checksum, self._checksum())
        if theirs.checksum != self._catalog.checksum:
            await self.fetch_from(node.address)
        self._agreed[node] = theirs.checksum
        if not theirs.is_saved:
            raise Unavailable("it cannot write its catalog")

    def _checksum(self) -> Checksum:
        members = self._members
        return Checksum(
            checksum=self._catalog.checksum,
            is_saved=not self._catalog.problem,
            port=members.own_port,
            sender=members.own_id,
        )

    async def _answer_checksum(self, theirs: Checksum, caller: Address) -> Checksum:
        if theirs.checksum != self._catalog.checksum:
            await self.fetch_from(caller)
        return self._checksum()

    async def _send_content(self, request: web.Request) -> web.Response:
        if (body := self._catalog.encoded(Digest(request.match_info["content"]))) is None:
            raise web.HTTPNotFound(text="no import has this content any more")
        return web.Response(body=body, content_type="application/json")


def _successors(own_id: NodeId, others: Iterable[Node]) -> list[Node]:
    return sorted(others, key=lambda each: (each.id < own_id, each.id))[:_SUCCESSORS]
