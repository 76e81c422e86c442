"""Fills a download from other nodes.

A seeder checks the permission, and sends **roots** as it gets the blob (`roots`). The **bytes**
come from parents: those of the tracker's plan for a whole blob, and holders or earlier readers for
a range. The seeder is the last parent of all.

With a cluster key, each parent sends its part of a whole blob as one **stream**, with the piece
hashes. The seeder then sends no roots, only its **verdict** at the end.

A parent that fails is skipped. If the seeder fails, the next one is asked for the rest. If none is
left, what has roots is fetched first; then the caller turns to the origin.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import filterfalse

from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile, WrongPiece
from eagle_node.common.errors import EagleError, Unavailable, Unreachable
from eagle_node.common.ranges import ByteRange, joined
from eagle_node.common.tasks import Subtasks, monotonic
from eagle_node.download.download import Download
from eagle_node.download.plan import PlanFollower
from eagle_node.download.roots import RootFetch
from eagle_node.download.seeders import MAX_HOLDERS, Peers, Torrents, find_holders
from eagle_node.download.swarm import Swarm
from eagle_node.download.trace import SourceUse
from eagle_node.peer.health import Missing
from eagle_node.peer.protocol import HEARTBEAT_S, MAX_RUNS, Child, Header
from eagle_node.peer.receiver import (
    DamagedPiece,
    Disconnected,
    NeedsRoots,
    Transfer,
    TransferTerms,
)
from eagle_node.tracker.messages import Holder, PeerAddress, contains

log = logging.getLogger(__name__)
_MAX_RANGES = 8
"""Ranges of one blob that are fetched at a time: as many as a client requests in parallel."""
_MAX_URGENT = 4 << 20
"""While the whole blob is fetched, a longer range waits for it."""
_SOON = 512 << 10
"""A range is left to another one that is within so many bytes of it."""
_FRESH_S = 5.0
"""How long a list of holders is used."""
_WINDOW_TICK_S = 0.25


class PeerSource:
    """Fetches one download from other nodes, with one client's credentials."""

    def __init__(self, peers: Peers, download: Download) -> None:
        self._peers = peers
        self._download = download
        self._swarm = Swarm(peers, download)
        self._whole: asyncio.Task[None] | None = None
        self._ranges: dict[asyncio.Task[None], ByteRange] = {}
        self._holders: Sequence[Holder] = ()
        self._holders_at = -math.inf
        self._looking_up = asyncio.Lock()

    async def fetch(self) -> None:
        """Fetch until nothing that is wanted is missing.

        Raises `Unavailable` if the origin has to send the rest; also `Denied`, and the file's
        errors.
        """
        download = self._download
        await self._swarm.prepare()
        async with Subtasks() as tasks:
            if not download.has_begun:
                self._start_whole(tasks)
                await asyncio.wait([download.opened])
            file = download.file
            async for _ in file.changed.changes():
                if not self._is_fetching_whole and file.window.wanted_of_whole():
                    self._start_whole(tasks)
                for run in file.window.wanted_ranges():
                    if self._needs_fetch(file, run):
                        self._start_range(tasks, run)
                if not (self._is_fetching_whole or self._ranges or file.window.wanted()):
                    return

    @property
    def _is_fetching_whole(self) -> bool:
        return self._whole is not None and not self._whole.done()

    def _needs_fetch(self, file: BlobFile, run: ByteRange) -> bool:
        if len(self._ranges) >= _MAX_RANGES or not file.window.is_needed(run.start):
            return False
        if run.length > _MAX_URGENT and file.window.wants_all and not file.window.is_sliding:
            return False
        heads = filter(None, map(file.window.next_wanted, self._ranges.values()))
        return not any(
            each.start <= run.start < min(each.stop, each.start + _SOON) for each in heads
        )

    def _start_whole(self, tasks: Subtasks) -> None:
        self._whole = tasks.start(self._fetch_whole(), name="whole blob")
        self._whole.add_done_callback(self._download.notify)

    def _start_range(self, tasks: Subtasks, run: ByteRange) -> None:
        task = tasks.start(self._fetch_range(run), name="range")
        self._ranges[task] = run
        task.add_done_callback(self._ranges.pop)
        task.add_done_callback(self._download.notify)

    async def _fetch_whole(self) -> None:
        async with Subtasks() as tasks:
            roots = RootFetch(self._swarm, tasks, None, wants_all_roots=False)
            header = (await roots.first_answer()).header
            file = self._download.file
            if len(file.layout.segments) <= 1:  # a small blob needs no plan
                await _Stripes(self._swarm, tasks, roots).fetch()
                await roots.finish()
                return
            torrents = self._torrents_for(header)
            if torrents is not None:
                self._download.trace.awaits_whole_blob = True
                await roots.wait_finished()  # a torrent needs the whole blob at the seeder
                self._download.trace.awaits_whole_blob = False
            plan = PlanFollower(self._peers.tracker, self._peers.own_node, file)
            plan.seeder = header.node.node_id
            tasks.start(plan.run(), name="plan")
            if torrents is not None:
                await self._fetch_torrent(torrents, roots, plan)
            await _Stripes(self._swarm, tasks, roots, plan=plan).fetch()
            if not file.missing(file.range) and (verdict := await roots.finish()):
                await file.run(file.accept_verdict, verdict)

    def _torrents_for(self, header: Header) -> Torrents | None:
        """BitTorrent fills only an empty file, from a seeder that runs it too."""
        file = self._download.file
        is_possible = header.grpc_port and not file.pieces.here() and not file.window.is_sliding
        return self._peers.torrents if is_possible else None

    async def _fetch_torrent(
        self, torrents: Torrents, roots: RootFetch, plan: PlanFollower
    ) -> None:
        root = self._swarm.root_at(self._download.file.range)
        if (answer := roots.answer) is None or root is None:
            return
        plan.seeder = answer.header.node.node_id
        credentials = await self._swarm.credentials_for(answer.source.address)
        trace = self._download.trace
        trace.parent = answer.header.node
        trace.uses_torrent = True
        began = monotonic()
        try:
            await torrents.download(self._download, answer.header, root, credentials, plan)
            log.debug("%s: BitTorrent has sent it", self._download.digest)
        except Unavailable as error:
            log.info("%s: BitTorrent does not send it: %s", self._download.digest, error)
            trace.note_change(f"BitTorrent does not send it: {error}")
        finally:
            trace.uses_torrent = False
            trace.torrent = SourceUse(self._download.received, began, monotonic())

    async def _fetch_range(self, run: ByteRange) -> None:
        holders = await self._holders_of(run)
        wants_all_roots = bool(holders) and not self._download.file.is_verified
        async with Subtasks() as tasks:
            roots = RootFetch(self._swarm, tasks, run, wants_all_roots=wants_all_roots)
            await _Stripes(self._swarm, tasks, roots, run=run, holders=holders).fetch()

    async def _holders_of(self, run: ByteRange) -> list[PeerAddress]:
        async with self._looking_up:
            if monotonic() - self._holders_at > _FRESH_S:
                near = self._peers.own_node.info()
                self._holders = await find_holders(self._peers.tracker, self._download.digest, near)
                self._holders_at = monotonic()
        segments = self._download.file.layout.covering(run.start, run.stop)
        return [
            each.peer
            for each in self._holders
            if each.segments is None or all(contains(each.segments, s.index) for s in segments)
        ]


class _Stripe(Struct, frozen=True):
    """Every ``count``-th segment from ``index`` on, and the peer that sends them."""

    index: int
    count: int
    parent: PeerAddress


class _Stripes:
    """Receives the whole blob along its ``plan``, or a ``run`` from ``holders`` and others."""

    def __init__(
        self,
        swarm: Swarm,
        tasks: Subtasks,
        roots: RootFetch,
        *,
        plan: PlanFollower | None = None,
        run: ByteRange | None = None,
        holders: Sequence[PeerAddress] = (),
    ) -> None:
        self._swarm = swarm
        self._peers = swarm.peers
        self._file = swarm.download.file
        self._trace = swarm.download.trace
        self._tasks = tasks
        self._roots = roots
        self._plan = plan
        self._run = run
        self._holders = holders
        self._receiving: dict[_Stripe, asyncio.Task[None]] = {}
        self._losses = self._file.losses
        self._reconnected: set[PeerAddress] = set()
        self._must_verify: set[PeerAddress] = set()
        """The parents that have sent a wrong piece, and now verify each one before it leaves."""

    async def fetch(self) -> None:
        """Fetch until nothing of it is wanted and missing. Raises as `PeerSource.fetch` does."""
        async for _ in self._file.changed.changes(HEARTBEAT_S):
            if self._swarm.next_wanted(self._run) is not None:
                if self._plan is not None and self._roots.answer is not None:
                    self._plan.seeder = self._roots.answer.header.node.node_id
                self._roots.ask_if_stuck(lacks_parent=None in self._parents())
                await self._assign()
            elif all(task.done() for task in self._receiving.values()):
                return
            elif self._roots.is_streaming:  # a stream may still bring what ranges have fetched
                await asyncio.wait(self._receiving.values(), timeout=_WINDOW_TICK_S)
                await self._stop(list(self._receiving))

    # The parents

    def _parents(self) -> list[PeerAddress | None]:
        """The parent of each stripe; none at all while the first plan is waited for."""
        seeder = self._roots.answer.header.node if self._roots.answer else None
        stripes = self._plan.stripes if self._plan is not None else [self._unplanned_parents()]
        return [next(filterfalse(self._swarm.is_skipped, peers), seeder) for peers in stripes]

    def _unplanned_parents(self) -> Sequence[PeerAddress]:
        """The holders, then the earlier readers that the seeder has named."""
        if self._roots.answer is None:
            return self._holders[:MAX_HOLDERS]
        header = self._roots.answer.header
        holders = [each for each in self._holders if each.node_id != header.node.node_id]
        return [*holders[:MAX_HOLDERS], *self._peers.dialable(header.peers)]

    async def _assign(self) -> None:
        """Run one task for each stripe. A former parent is left at once: it may be a child now."""
        parents = self._parents()
        wanted = [_Stripe(i, len(parents), parent) for i, parent in enumerate(parents) if parent]
        over = [each for each, task in self._receiving.items() if each not in wanted or task.done()]
        if wanted and any(not self._receiving[each].done() for each in over):
            names = ", ".join(dict.fromkeys(str(each.parent.address) for each in wanted))
            self._trace.note_change(f"the plan has changed: from {names} now")
        await self._stop(over)
        if self._losses != self._file.losses and self._roots.is_streaming:
            self._losses = self._file.losses
            await self._stop(list(self._receiving))  # the lost pieces may lie behind the streams
        for stripe in wanted:
            if stripe not in self._receiving:
                self._receiving[stripe] = self._tasks.start(self._receive(stripe), name="stripe")
                self._receiving[stripe].add_done_callback(self._file.changed.notify)

    async def _stop(self, stripes: Sequence[_Stripe]) -> None:
        if tasks := [self._receiving.pop(each) for each in stripes]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def _parent_failed(self, parent: PeerAddress, error: EagleError) -> None:
        peers = self._peers
        if isinstance(error, Disconnected) and parent not in self._reconnected:
            self._reconnected.add(parent)
            return
        is_wrong = isinstance(error, WrongPiece)
        is_unreachable = isinstance(error, Unreachable)
        log.log(logging.WARNING if is_wrong else logging.INFO, "%s: %s", self._file.digest, error)
        self._trace.note_change(str(error))
        if is_wrong:
            peers.metrics.piece_hash_failures.inc()
        if isinstance(error, DamagedPiece):
            self._must_verify.add(parent)
            return
        peers.metrics.fallbacks.labels("parent").inc()
        if is_unreachable:
            peers.tracker.report_unreachable(parent.node_id)
        if self._plan is not None and not isinstance(error, Missing):
            self._plan.report(parent, is_unreachable=is_unreachable)
        self._swarm.skip(parent, error)
        self._roots.parent_failed(parent, error)

    # One stripe

    async def _receive(self, stripe: _Stripe) -> None:
        parent = stripe.parent
        is_alive = partial(self._roots.is_living_seeder, parent)
        transfer = self._peers.receiver.transfer(
            parent.address, self._file, self._terms(stripe), is_alive=is_alive
        )
        try:
            with self._trace.receiving(parent, transfer, stripe.index):
                async with transfer:
                    await self._stream(transfer, stripe)
                    await self._request_spans(transfer, stripe)
        except (Unavailable, WrongPiece) as error:
            self._parent_failed(parent, error)

    def _terms(self, stripe: _Stripe) -> TransferTerms:
        accepts_unverified = stripe.parent not in self._must_verify
        if self._plan is None:
            return TransferTerms(accepts_unverified=accepts_unverified)
        return TransferTerms(
            child=Child(self._peers.own_node.node_id, stripe.index, stripe.count),
            batch_size=self._peers.receiver.traffic.download.step(self._plan.batch_size),
            accepts_unverified=accepts_unverified,
        )

    async def _stream(self, transfer: Transfer, stripe: _Stripe) -> None:
        """Receive the stripe by streams, until the blob is here or that is not possible.

        Without a plan all hosts ask the seeder. They do so only once it has the bytes, because each
        waiting stream would take one of its threads.
        """
        file = self._file
        roots = self._roots
        with suppress(NeedsRoots):
            while roots.is_streaming and not file.window.is_sliding:
                seen = file.changed.version
                if self._swarm.next_wanted(None) is None:
                    return
                runs = joined(self._needed(stripe))[:MAX_RUNS]
                if runs and (self._plan is not None or roots.is_at_seeder(runs[0].start)):
                    await transfer.stream(runs, self._swarm.request.origins, roots.is_at_seeder)
                else:
                    await file.changed.wait(seen, _WINDOW_TICK_S)
        roots.stop_streaming()

    async def _request_spans(self, transfer: Transfer, stripe: _Stripe) -> None:
        async for _ in self._file.changed.changes(_WINDOW_TICK_S):
            await self._request_more(transfer, stripe)
            if not transfer.pending() and self._swarm.next_wanted(self._run) is None:
                return

    async def _request_more(self, transfer: Transfer, stripe: _Stripe) -> None:
        if transfer.pending() >= self._peers.window:
            return
        for run in self._needed(stripe):
            if (root := self._swarm.root_at(run)) is None:
                return
            writer = await self._file.claim(ByteRange(run.start, min(run.stop, root.stop)))
            if writer is not None:
                transfer.request(writer, root)
                if transfer.pending() >= self._peers.window:
                    return

    def _needed(self, stripe: _Stripe) -> Iterator[ByteRange]:
        """The stripe's runs that nobody has claimed, each within one segment."""
        file = self._file
        if (first := self._swarm.next_wanted(self._run)) is None:
            return
        for run in file.window.needed(self._run or ByteRange(first.start, file.size)):
            for segment in file.layout.covering(run.start, run.stop):
                if segment.index % stripe.count == stripe.index:
                    yield ByteRange(max(run.start, segment.start), min(run.stop, segment.stop))
