"""Keeps the stated number of copies of each imported content, spread over zones.

All members rank the nodes for a content alike (`placement`). Each **holder** asks the first ones to
hold it too, and skips those that cannot. It gives its own copy up only when that many others have a
whole one. So a death and a join are repaired without a leader. If no holder is left, one of the
first nodes that has the content in its cache becomes one.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from aiohttp import web
from msgspec import Struct

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.put import put_replica
from eagle_node.catalog.answers import CatalogIndex
from eagle_node.catalog.catalog import Catalog, Imported
from eagle_node.catalog.exchange import Exchange, Members, Node, add_document, ask_each
from eagle_node.catalog.messages import Holdings, HoldRequest, ReplicaState
from eagle_node.common.errors import EagleError, Finding, Unavailable, warning
from eagle_node.common.net import Address
from eagle_node.common.tasks import TaskSet, monotonic, wait_for_event
from eagle_node.common.text import printable
from eagle_node.common.values import IMPORTED, Digest, rendezvous
from eagle_node.download.manager import DownloadManager
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.names import BlobRef

log = logging.getLogger(__name__)
_SPARE = 8
"""Nodes beyond the stated number that are looked at: the ones before them may be unable."""
_POLL_S = 0.5
"""A holder asks so often while a copy is being made."""
_RETRY_S = 10.0
"""A node that has failed to make a copy says so for this time, and is then asked again."""
_CHECK_S = 300.0
"""Without any change, a holder asks the other replicas at this interval."""
_MAX_POLLS_PER_S = 20
"""A holder asks about this many contents that lack replicas, on average, with 3 % of a core."""
_MAX_ERROR = 300
_HELD = ReplicaState("held")
_COPYING = ReplicaState("copying")


def placement(content: Digest, nodes: Iterable[Node]) -> list[Node]:
    """``nodes`` in the order in which they become replicas: one of each zone, then a second one."""
    taken = Counter[str]()
    turns = {}
    for node in rendezvous(content, nodes, name=lambda each: each.id):
        turns[node] = taken[node.zone]
        taken[node.zone] += 1
    return sorted(turns, key=turns.__getitem__)


class ReplicaFinder(Struct, frozen=True):
    """Where the replicas should be. It asks nobody."""

    index: CatalogIndex
    members: Members
    sources: dict[Digest, Address] = {}
    """For each content that this node is copying, the holder that has asked for that."""

    def able_nodes(self) -> list[Node]:
        """The live members that can be replicas."""
        return [each for each in self.members.live() if each.stores_blobs]

    def likely_holders(self, imported: Imported) -> list[Node]:
        """The first nodes of the `placement`, with some to spare."""
        return placement(imported.id, self.able_nodes())[: imported.replicas + _SPARE]

    def holders_of(self, blob: BlobRef) -> list[Address]:
        """The other nodes to ask for an imported blob. Replicas in this zone come early."""
        if not (imports := self.index.imports_with(blob)):
            return []
        own_id = self.members.own_id
        zone = next((each.zone for each in self.members.live() if each.id == own_id), "")
        nodes = self.likely_holders(imports[0])
        nearest = sorted(nodes[: imports[0].replicas], key=lambda each: each.zone != zone)
        sources = [self.sources[each.id] for each in imports if each.id in self.sources]
        others = [each.address for each in (*nearest, *nodes) if each.id != own_id]
        return list(dict.fromkeys([*sources, *others]))


class Progress(Struct, frozen=True):
    """What the nodes have answered that are to hold one content."""

    held: Sequence[Node]
    copying: Sequence[Node]
    failures: Sequence[str]
    """Why each skipped node cannot hold it."""


class _Failure(Struct):
    """Why the last copy of a content has failed."""

    error: str
    retry_at: float = math.inf
    """It is set when a holder is told. One with many contents asks less often than `_RETRY_S`."""


class Replicas:
    """This node's replicas. `run` makes and repairs them."""

    def __init__(
        self, catalog: Catalog, finder: ReplicaFinder, exchange: Exchange, manager: DownloadManager
    ) -> None:
        self._catalog = catalog
        self.finder = finder
        self._members = finder.members
        self._exchange = exchange
        self._manager = manager
        self._cache = manager.cache
        self._tasks = TaskSet()
        self._is_stopping = False
        """Whether `run` has ended. Other nodes may still call, but nobody would end a new copy."""
        self._woken = asyncio.Event()
        self._may_adopt = asyncio.Event()
        self._one_copy = asyncio.Lock()
        self._wanted: dict[Digest, Imported] = {}
        """For each content, the import that states the most replicas."""
        self._versions: dict[Digest, int] = {}
        """For each content, that of its latest import."""
        self._reimported: set[Digest] = set()
        """Held contents whose blobs must be verified: an operator repairs one by a new import."""
        self._verified: set[Digest] = set()
        """Contents whose cached blobs a copy has verified. Its retries need not read them again."""
        self._copies: dict[Digest, asyncio.Task[None]] = {}
        self._due: dict[Digest, float] = {}
        """When each held content is looked after again. One that is missing is due."""
        self._failures: dict[Digest, _Failure] = {}
        self._staged: list[Iterable[Digest]] = []
        self._shortages: dict[Digest, str] = {}
        self._polled: set[Digest] = set()
        """The held contents that have a shortage, or of which a copy is being made."""
        self._unheld: list[Imported] = []
        """The imports without a live holder that this node has cached, and tries to hold."""
        catalog.on_change.append(self._follow_catalog)
        self._cache.on_damage.append(lambda *_: self._wake_for(catalog.held))
        self._cache.on_commit.append(self._note_commit)
        self._follow_catalog()

    def add_to(self, app: web.Application) -> None:
        """Answer other members at ``app``, which must require the cluster key."""
        self._members.add_call(app, "hold", HoldRequest, self._answer_hold)
        add_document(app, "holdings", self._holdings)

    def wake(self) -> None:
        """The members may have changed."""
        if self._catalog.held:
            self._woken.set()
        if self._wanted:
            self._may_adopt.set()

    def _wake_for(self, contents: Iterable[Digest]) -> None:
        for content in contents:
            self._due.pop(content, None)
        self.wake()

    async def count(self, imports: Iterable[Imported]) -> dict[Digest, list[Node]]:
        """The nodes that say that they have a whole replica of each content."""
        asked = {each for each in self._members.live() if each.id == self._members.own_id}
        holders: dict[Digest, list[Node]] = {}
        for each in imports:
            holders[each.id] = []
            asked.update(self.finder.likely_holders(each))
            await asyncio.sleep(0)  # a large cluster takes a millisecond for each
        for node, answer in (await ask_each(asked, self._holdings_of)).items():
            for content in answer.contents if isinstance(answer, Holdings) else ():
                holders.get(content, []).append(node)
        return holders

    def problems(self) -> Iterator[Finding]:
        """The imports of which this node has failed to get enough replicas."""
        if shortages := list(self._shortages.values()):
            yield _warning(shortages, "repair that host, or give its cache more room")
        failed = [
            f"{each.name} has no live replica, and this node cannot become one: {failure.error}"
            for each in self._unheld
            if (failure := self._failures.get(each.id)) and each.id not in self._copies
        ]
        if failed:
            yield _warning(failed, "repair this host, or give its cache more room")
        if self._catalog.problem:
            yield warning("import", self._catalog.problem, "make room on the disk, or repair it")

    # An import at this node

    @contextmanager
    def staging(self, blobs: Iterable[Digest]) -> Iterator[None]:
        """These blobs are not evicted during the block."""
        self._staged.append(blobs)
        self._tell_cache()
        try:
            yield
        finally:
            self._staged.remove(blobs)
            self._tell_cache()

    async def replicate(self, imported: Imported) -> Progress:
        """Have the copies made, and return when none is running any more."""
        while (progress := await self._ask_nodes(imported)).copying:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        return progress

    # As a holder

    async def run(self, has_joined: Callable[[], bool]) -> None:
        """Look after the contents that this node holds, until cancelled.

        It waits for ``has_joined()``: until then, all other holders would seem to be gone.
        """
        async with self._tasks:
            try:
                while not has_joined():  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
                self._tasks.spawn(self._adopt_cached(), name="cached imports", essential=True)
                await self._look_after_held()
            finally:
                self._is_stopping = True

    async def _look_after_held(self) -> None:
        members: set[Node] = set()
        while True:
            self._woken.clear()
            if (live := set(self._members.live())) != members:
                members = live
                self._due.clear()
            await self._look_after_due()
            await asyncio.sleep(_POLL_S)  # members change in bursts
            times = [self._due.get(each, 0.0) - monotonic() for each in self._catalog.held]
            await wait_for_event(self._woken, min(times, default=None))

    async def _look_after_due(self) -> None:
        for content in self._catalog.held:
            if monotonic() >= self._due.get(content, 0.0):
                self._due[content] = math.inf
                pause_s = await self._look_after(content)
                if content in self._due:  # else it has changed meanwhile, or is released
                    self._due[content] = monotonic() + pause_s

    async def _look_after(self, content: Digest) -> float:
        """Returns the seconds after which it is due again."""
        if (imported := self._wanted.get(content)) is None:
            if self._catalog.has_entries:  # else the cluster's entries may be on their way
                await self._release(content)
            return _CHECK_S
        self._hold(content)
        progress = await self._ask_nodes(imported)
        count = len(progress.held) + len(progress.copying)
        had_shortage = self._shortages.pop(content, None) is not None
        if progress.failures and count < imported.replicas:
            text = f"{imported.name} has {count} of {imported.replicas} replicas"
            self._shortages[content] = f"{text}: {progress.failures[0]}"
        others = [each for each in progress.held if each.id != self._members.own_id]
        if others:
            await self._cache.space.drop_unreadable(imported.content.blobs)
        if len(others) >= imported.replicas and self._wanted.get(content) == imported:
            log.info("import %s: other nodes hold its replicas now", imported.name)
            await self._release(content)
            return _CHECK_S
        return self._pause_s(content, is_copying=bool(progress.copying), had_shortage=had_shortage)

    def _pause_s(self, content: Digest, *, is_copying: bool, had_shortage: bool) -> float:
        has_shortage = content in self._shortages
        if not (is_copying or has_shortage):
            self._polled.discard(content)
            return _CHECK_S
        self._polled.add(content)
        if had_shortage and not has_shortage:  # a node tries again, and mostly fails at once
            return _POLL_S
        pause_s = _POLL_S if is_copying else _RETRY_S
        return max(pause_s, len(self._polled) / _MAX_POLLS_PER_S)

    async def _ask_nodes(self, imported: Imported) -> Progress:
        """Ask the first nodes of the placement, and the next one for each that cannot."""
        nodes = self.finder.able_nodes()
        states: dict[Node, ReplicaState] = {}
        failures: list[str] = []
        while len(failures) <= imported.replicas + _SPARE:
            chosen = placement(imported.id, nodes)[: imported.replicas]
            if not (unasked := [each for each in chosen if each not in states]):
                break
            answers = await ask_each(unasked, partial(self._ask_to_hold, imported.id))
            for node, answer in answers.items():
                if isinstance(answer, EagleError):
                    failures.append(f"{node.name}: {answer}")
                    nodes.remove(node)
                else:
                    states[node] = answer
        held = [node for node, state in states.items() if state == _HELD]
        return Progress(held, [node for node in states if node not in held], failures)

    async def _ask_to_hold(self, content: Digest, node: Node) -> ReplicaState:
        """Raises `Unavailable` if the node cannot."""
        members = self._members
        if node.id == members.own_id:
            answer = self._hold(content)
        else:
            request = HoldRequest(content=content, port=members.own_port, sender=members.own_id)
            answer = await members.ask(node.address, "hold", ReplicaState, request)
        if answer.state == "failed":
            raise Unavailable(printable(answer.error))
        return answer

    async def _release(self, content: Digest) -> None:
        self._shortages.pop(content, None)
        self._polled.discard(content)
        self._due.pop(content, None)
        self._verified.discard(content)
        await self._catalog.set_held(content, is_held=False)
        self._tell_cache()

    async def _holdings_of(self, node: Node) -> Holdings:
        if node.id == self._members.own_id:
            return self._holdings()
        return await self._members.ask(node.address, "holdings", Holdings)

    # As a node that has pulled a content

    async def _adopt_cached(self) -> None:
        """Become a holder of each cached content that has none. The cache would evict it.

        The last holder may have died, or lost its catalog.
        """
        while True:
            await wait_for_event(self._may_adopt, _RETRY_S if self._unheld else None)
            self._may_adopt.clear()
            cached = await self._adoptable()
            holders = await self.count(cached)
            self._unheld = [each for each in cached if not holders[each.id]]
            for imported in self._unheld:
                if failure := self._failures.get(imported.id):
                    failure.retry_at = 0.0  # no holder is left to be told
                self._hold(imported.id)
            await asyncio.sleep(_POLL_S)  # members and blobs change in bursts

    async def _adoptable(self) -> list[Imported]:
        """Only the `likely_holders` adopt, because thousands of nodes may have a content cached."""
        found = []
        for content, imported in self._wanted.items():
            if content not in self._catalog.held and self._has_pulled(imported):
                if self._members.own_id in {n.id for n in self.finder.likely_holders(imported)}:
                    found.append(imported)
                await asyncio.sleep(0)  # a large cluster takes a millisecond for each
        return found

    def _has_pulled(self, imported: Imported) -> bool:
        blobs = imported.content.blobs.items()
        return all(self._cache.is_whole(digest) for digest, size in blobs if size)

    def _note_commit(self, digest: Digest) -> None:
        if self._cache.origins.came_from(digest, [IMPORTED]):
            self._may_adopt.set()

    # As a node that is asked

    def _holdings(self) -> Holdings:
        held = self._catalog.held & self._catalog.saved_held
        return Holdings(tuple(filter(self._is_whole, held)))

    def _is_whole(self, content: Digest) -> bool:
        imported = self._wanted.get(content)
        return imported is not None and all(map(self._cache.has_whole_copy, imported.content.blobs))

    async def _answer_hold(self, request: HoldRequest, source: Address) -> ReplicaState:
        if request.content not in self._wanted:
            await self._exchange.fetch_from(source)
        return self._hold(request.content, source)

    def _hold(self, content: Digest, source: Address | None = None) -> ReplicaState:
        """Start to fetch what is missing or damaged, unless that has just failed."""
        if content not in self._wanted:
            return ReplicaState("failed", "it was removed or replaced meanwhile")
        is_held = content in self._catalog.held and content not in self._reimported
        is_saved = content in self._catalog.saved_held and content not in self._copies
        if is_held and is_saved and self._is_whole(content):
            return _HELD
        if (failure := self._failures.get(content)) and monotonic() < failure.retry_at:
            failure.retry_at = min(failure.retry_at, monotonic() + _RETRY_S)
            return ReplicaState("failed", failure.error)
        if self._is_stopping:
            return ReplicaState("failed", "it is stopping")
        if source is not None:
            self.finder.sources[content] = source
        if content not in self._copies:
            task = self._tasks.spawn(self._copy(self._wanted[content]), name="replica")
            task.add_done_callback(lambda _: self._copy_ended(content))
            self._copies[content] = task
        return _COPYING

    async def _copy(self, imported: Imported) -> None:
        """One blob at a time, so that the pulls of clients get most of the link."""
        blobs = imported.content.blobs
        try:
            async with self._one_copy:
                with self.staging(blobs):
                    await self._verify_if_due(imported)
                    if imported.id in self.finder.sources.keys() - self._catalog.held:
                        await self._cache.space.drop_unreadable(blobs)
                    self._cache.space.check_room(blobs)
                    for blob in self.finder.index.blobs_of(imported):
                        if size := blobs[blob.digest]:
                            await self._manager.fetch(blob, ANONYMOUS)
                        await put_replica(self._cache, blob.digest, size)
                    if missing := missing_blobs(self._cache, blobs):
                        raise Unavailable(f"its cache has not kept {missing[0]}")
                    await self._cache.space.sync(blobs)
                    await self._catalog.set_held(imported.id, is_held=True)
                    if imported.id not in self._catalog.saved_held:
                        raise Unavailable(self._catalog.problem)
                    self._wake_for([imported.id])
        except EagleError as error:
            text = str(error)[:_MAX_ERROR]
            if (before := self._failures.get(imported.id)) is None or before.error != text:
                log.warning("import %s: this node cannot be a replica now: %s", imported.name, text)
            self._failures[imported.id] = _Failure(text)
        else:
            self._failures.pop(imported.id, None)
            log.info("import %s: this node is a replica", imported.name)

    async def _verify_if_due(self, imported: Imported) -> None:
        """Damaged pieces count as missing afterwards, so the copy fetches them.

        A new holder reads what it has cached before: another node may give its copy up for it.
        """
        is_new = imported.id not in self._catalog.held and imported.id not in self._verified
        if is_new or imported.id in self._reimported:
            for digest in filter(self._cache.has_own_copy, imported.content.blobs):
                await self._cache.verify(digest)
            self._reimported.discard(imported.id)
            self._verified.add(imported.id)

    def _copy_ended(self, content: Digest) -> None:
        del self._copies[content]
        self.finder.sources.pop(content, None)

    def _follow_catalog(self) -> None:
        before = self._wanted
        by_replicas = sorted(self._catalog.imported.values(), key=lambda each: each.replicas)
        self._wanted = {each.id: each for each in by_replicas}
        by_version = sorted(by_replicas, key=lambda each: each.version)
        versions = {each.id: each.version for each in by_version}
        repeated = {key for key, old in self._versions.items() if versions.get(key, 0) > old}
        self._versions = versions
        self._reimported = (self._reimported | repeated) & self._catalog.held & versions.keys()
        unchanged = versions.keys() - repeated
        self._verified &= unchanged
        for content in self._copies.keys() - unchanged:
            self._copies[content].cancel()
        for content in self._failures.keys() - unchanged:
            del self._failures[content]
        self._tell_cache()
        settled = {key for key in unchanged if self._wanted[key] == before.get(key)}
        self._wake_for(self._catalog.held - settled)

    def _tell_cache(self) -> None:
        tell_cache(self._cache, self._catalog, (d for each in self._staged for d in each))


def _warning(texts: Sequence[str], remedy: str) -> Finding:
    """The first of ``texts``, and their number. A full disk can affect thousands of imports."""
    more = f"; {len(texts)} imports are affected" if len(texts) > 1 else ""
    return warning("import", f"{texts[0]}{more}", remedy)


def tell_cache(cache: BlobCache, catalog: Catalog, staged: Iterable[Digest] = ()) -> None:
    """Let ``cache`` serve the imported blobs, and keep those of this node's replicas."""
    imports = catalog.imported.values()
    named = {digest for each in imports for digest in each.content.blobs}
    held = {digest for each in imports if each.id in catalog.held for digest in each.content.blobs}
    cache.origins.set_imported(named)
    cache.space.set_replicas(held.union(staged))


def missing_blobs(cache: BlobCache, blobs: Iterable[Digest]) -> list[Digest]:
    """Those that are not whole in the cache's own files. Other programs delete theirs."""
    return [each for each in blobs if not cache.has_whole_copy(each)]
