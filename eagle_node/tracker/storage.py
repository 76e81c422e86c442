"""Which node holds which blob: nodes in memory, holdings in a database (`tables`).

Announcements are queued, and one task writes the queue in batches. The queue also outlasts an
outage of the database. A crash loses it; the stored checksums then differ from those in the next
keepalives, and those nodes announce everything again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Collection, Iterable
from contextlib import AsyncExitStack
from functools import partial
from typing import Self

import msgspec
from msgspec import Raw, Struct

from eagle_node.common import clock
from eagle_node.common.errors import Unavailable
from eagle_node.common.sqlite import parsing_rows
from eagle_node.common.tasks import TaskSet, wait_for_event
from eagle_node.common.threads import settle
from eagle_node.common.values import Digest, NodeId
from eagle_node.tracker import tables
from eagle_node.tracker.messages import Announcement, Holder, NodeInfo, address_of, encode
from eagle_node.tracker.nodes import SEEDER_BIT, location_distance, location_of
from eagle_node.tracker.state import MAX_NODES, Holding
from eagle_node.tracker.tables import (
    Engine,
    LookUp,
    NodeRow,
    QueuedUpdate,
    SqlConnection,
    blob_keys,
)

log = logging.getLogger(__name__)
MAX_QUEUED = 8_000_000
"""Holdings that may wait to be written: 64 MB."""
_SHORT_QUEUE = 1000
"""Below this many queued holdings, an announcement is answered after it is written ..."""
_WRITE_WAIT_S = 0.5
"""... or after this long."""
_LOOK_UP_S = 0.8
"""A node waits a second for its first plan."""
_NO_ANSWER = f"the database gives no answer within {_LOOK_UP_S:g} s"
_RETRY_S = 1.0
_PAUSE_PER_NODE_S = 0.05 / 100_000
"""The pause between transactions grows with the site, so that each has more updates."""
_MAX_DELETED = 50
"""Nodes that one transaction deletes."""
_NODES_PER_TURN = 500
"""Nodes of a written batch that are handled before other tasks run."""


class _StoredNode(Struct, array_like=True, gc=False):
    """A node as it is stored once its queued updates are written."""

    info: NodeInfo
    number: int = 0
    checksum: int = 0
    version: int = 0


class _LookUps:
    """Answers all waiting look-ups with one query, while `run` runs."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._waiting: dict[asyncio.Future[list[str]], LookUp] = {}
        self._has_waiting = asyncio.Event()
        self._query_began_at = math.inf

    @property
    def is_overdue(self) -> bool:
        """Whether the running query has taken more time than a look-up has."""
        return clock.now() - self._query_began_at > _LOOK_UP_S

    async def find(self, blob: int, location: int) -> list[str]:
        """`tables.find_holders` for one blob. Raises `Unavailable`, also after `_LOOK_UP_S`."""
        if self.is_overdue:
            raise Unavailable(_NO_ANSWER)
        found: asyncio.Future[list[str]] = asyncio.get_running_loop().create_future()
        self._waiting[found] = (blob, location)
        self._has_waiting.set()
        try:
            async with clock.timeout(_LOOK_UP_S):
                return await found
        except TimeoutError:
            raise Unavailable(_NO_ANSWER) from None
        finally:
            self._waiting.pop(found, None)

    async def run(self) -> None:
        while await self._has_waiting.wait():
            self._has_waiting.clear()
            batch = self._waiting
            self._waiting = {}
            self._query_began_at = clock.now()
            try:
                answers = await self._engine.look_up(list(batch.values()))
            except Unavailable as error:
                for found in batch:
                    settle(found, Unavailable(str(error)))
            else:
                for found, holdings in zip(batch, answers, strict=True):
                    if not found.done():
                        found.set_result(holdings)
            self._query_began_at = math.inf


class HolderStorage:
    """The holdings of all nodes; an async context manager."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._look_ups = _LookUps(engine)
        self._generation = 0
        self._nodes: dict[NodeId, _StoredNode] = {}
        self._by_number: dict[int, _StoredNode] = {}
        self._parsed: dict[str, Holding] = {}
        """The holdings of complete blobs by their text in a look-up: two for a node at most."""
        self._updates: dict[NodeId, list[QueuedUpdate]] = {}
        self._forgotten: list[_StoredNode] = []
        self.queued = 0
        """Holdings that are not written yet (`QueuedUpdate.size`)."""
        self._has_writes = asyncio.Event()
        self._written = asyncio.Event()
        """Set when everything that is queued now has been written."""
        self.write_failure = ""
        """Why the current write fails; empty if none does."""
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        await self._stack.enter_async_context(self._engine)
        tasks = await self._stack.enter_async_context(TaskSet())
        tasks.spawn(self._write_queue(), name="tracker writes", essential=True)
        tasks.spawn(self._look_ups.run(), name="tracker look-ups", essential=True)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def load_nodes(self) -> list[NodeInfo]:
        """Read the stored nodes, at the start; `Unavailable`."""
        nodes = await self._engine.read(_read_nodes)
        self._nodes = {node.info.node_id: node for node in nodes}
        self._by_number = {node.number: node for node in nodes}
        return [node.info for node in nodes]

    async def apply(self, announcement: Announcement) -> bool:
        """Store an announcement; whether the node must send a full one.

        When the queue is full, it is not stored, and the node is asked later. The call waits for
        the write only while the queue is short, and the database answers.
        """
        self._follow_engine()
        is_short = self.queued < _SHORT_QUEUE
        node, has_changed = self._register(announcement.node)
        is_current = node.checksum == announcement.checksum
        has_blobs = announcement.replaces_all or announcement.blobs or announcement.removed
        applies = announcement.replaces_all or announcement.previous == node.checksum
        if self.queued >= MAX_QUEUED:
            return False
        is_stored = is_current and node.checksum and not announcement.resync
        if has_blobs and applies and not is_stored:
            queue = self._queue(node.info.node_id)
            update = QueuedUpdate.of(announcement)
            queue.append(update)
            self.queued += update.size
            node.checksum = update.checksum
            has_changed = True
            is_current = True
        if has_changed and is_short and not (self.write_failure or self._look_ups.is_overdue):
            await self.flush(_WRITE_WAIT_S)
        return not is_current

    def forget(self, nodes: Iterable[NodeId]) -> None:
        """Remove nodes and their holdings. Their rows stay while they call another tracker."""
        for node_id in nodes:
            if (node := self._nodes.pop(node_id, None)) is not None:
                self._invalidate(node)
                self._by_number.pop(node.number, None)
                self.queued -= _size(self._updates.pop(node_id, ()))
                if len(self._forgotten) < MAX_NODES:  # else it expires after the next start
                    self._forgotten.append(node)
                self._has_writes.set()

    async def flush(self, timeout_s: float | None = None) -> None:
        """Wait until everything that is queued now is written, or for ``timeout_s``."""
        self._has_writes.set()
        await wait_for_event(self._written, timeout_s)

    async def holders(self, digest: Digest, near: NodeInfo) -> list[Holding]:
        """The nearest nodes that have a blob or parts of it, nearest first; `Unavailable`.

        Nodes of other groups come last. There are at least `tables.MAX_NEAR`, if that many exist.
        """
        self._follow_engine()
        location = location_of(near)
        found = await self._look_ups.find(blob_keys([digest])[0], location)
        parsed = self._parsed.get
        holdings = [each for text in found if (each := parsed(text) or self._parse(text))]
        holdings.sort(key=lambda each: location_distance(each.location, location))
        return holdings

    async def count_holders(self, digests: Collection[Digest]) -> int:
        """How many nodes have all of these blobs, complete; `Unavailable`."""
        blobs = [(blob,) for blob in blob_keys(digests)]
        rows = await self._engine.read(
            lambda connection: connection.execute_with(tables.COUNT_HOLDERS, blobs, len(blobs))
        )
        return int(rows[0][0]) if rows else 0

    def _follow_engine(self) -> None:
        """After the tables were replaced, all nodes have to announce everything again."""
        if self._generation != self._engine.generation:
            self._generation = self._engine.generation
            self._by_number.clear()
            self._parsed.clear()
            for node in self._nodes.values():
                node.checksum = tables.UNKNOWN

    def _register(self, info: NodeInfo) -> tuple[_StoredNode, bool]:
        """The node, and whether it is new or has changed."""
        node = self._nodes.get(info.node_id)
        has_changed = node is None or node.info != info
        if node is None:
            node = _StoredNode(info)
            self._nodes[info.node_id] = node
        elif has_changed:
            self._invalidate(node)
            if location_of(info) != location_of(node.info):
                node.checksum = tables.UNKNOWN
            node.info = info
        # A new version in shared tables keeps other trackers from deleting the node.
        if has_changed or self._engine.is_shared:
            self._queue(info.node_id)
        return node, has_changed

    def _queue(self, node_id: NodeId) -> list[QueuedUpdate]:
        self._has_writes.set()
        return self._updates.setdefault(node_id, [])

    def _parse(self, text: str) -> Holding | None:
        """None for a node that has not called this tracker."""
        number, bitmap = text.split(":")
        node = self._by_number.get(int(number))
        if node is None:
            return None
        info = node.info
        segments = bytes.fromhex(bitmap) or None
        holding = Holding(
            node_id=info.node_id,
            segments=segments,
            group=info.group,
            location=location_of(info) | SEEDER_BIT * info.seeder,
            holder=Raw(encode(Holder(peer=address_of(info), segments=segments))),
        )
        if segments is None:
            self._parsed[text] = holding
        return holding

    def _invalidate(self, node: _StoredNode) -> None:
        self._parsed.pop(f"{node.number}:", None)

    async def _write_queue(self) -> None:
        while await self._has_writes.wait():
            while some := self._forgotten[:_MAX_DELETED]:
                versions = [(node.info.node_id, node.version) for node in some]
                await self._write(partial(tables.drop_nodes, versions=versions))
                del self._forgotten[: len(some)]
            batch = self._take_batch()
            written = asyncio.Event()
            if not self._updates:
                self._has_writes.clear()
                written, self._written = self._written, written
            await self._save(batch)
            written.set()
            if self.queued < self._engine.max_batch:
                await asyncio.sleep(len(self._nodes) * _PAUSE_PER_NODE_S)

    def _take_batch(self) -> list[tuple[_StoredNode, list[QueuedUpdate]]]:
        batch = []
        size = 0
        for node_id, updates in self._updates.items():
            batch.append((self._nodes[node_id], updates))
            size += _size(updates) or tables.OVERHEAD
            if size >= self._engine.max_batch:
                break
        for node, _ in batch:
            del self._updates[node.info.node_id]
        return batch

    async def _save(self, batch: list[tuple[_StoredNode, list[QueuedUpdate]]]) -> None:
        nodes = [(node.info, updates) for node, updates in batch]
        rows = await self._write(partial(tables.save_nodes, nodes=nodes))
        for count, (node, updates) in enumerate(batch, 1):
            self.queued -= _size(updates)
            self._follow(node, rows[node.info.node_id])
            if not count % _NODES_PER_TURN:
                await asyncio.sleep(0)

    def _follow(self, node: _StoredNode, row: NodeRow) -> None:
        """Follow the database: another tracker or a restore may have changed the node there."""
        node_id = node.info.node_id
        node.version = row.version
        if self._nodes.get(node_id) is not node:
            return
        if self._by_number.get(row.number) is not node:
            if self._by_number.get(node.number) is node:
                self._invalidate(self._by_number.pop(node.number))
            if (replaced := self._by_number.get(row.number)) is not None:
                self._invalidate(replaced)
            node.number = row.number
            self._by_number[row.number] = node
        if not self._updates.get(node_id) and node.checksum != tables.UNKNOWN:
            node.checksum = row.checksum

    async def _write[T](self, work: Callable[[SqlConnection], T]) -> T:
        """Try until the database takes it."""
        while True:
            try:
                result = await self._engine.write(work)
                break
            except Unavailable as error:
                if not self.write_failure:
                    log.warning("the tracker cannot write its table, and keeps trying: %s", error)
                self.write_failure = str(error)
                await asyncio.sleep(_RETRY_S * random.uniform(0.5, 1.0))
        if self.write_failure:
            log.info("the tracker writes its table again")
        self.write_failure = ""
        return result


def _read_nodes(connection: SqlConnection) -> list[_StoredNode]:
    ((text,),) = connection.execute(tables.NODES)
    with parsing_rows():
        return msgspec.json.decode(f"[{text or ''}]", type=list[_StoredNode])


def _size(updates: Iterable[QueuedUpdate]) -> int:
    return sum([update.size for update in updates])
