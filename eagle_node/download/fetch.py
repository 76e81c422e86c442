"""Runs the tasks that fill a download. `download.sources` decides which ones there are.

`Fetcher` uses other nodes, and the origin when none is left. From other nodes it runs one `_Fetch`
for the whole blob, and one for each range that a client needs sooner. The loop of a fetch keeps
these tasks in line with its `Choice`:

    the call      `Roots.read`          one at a time, to a seeder or a holder
    the plan      `follow_plan`         a long poll at the tracker
    the stripes   `receive_stripe`      one transfer from each parent

A task only reports how its source has failed. The next source continues after the last verified
piece, so clients notice only a pause.

The loops wake on `Download.changed`. `Downloads` fires that twice a second while no byte arrives.
While streams deliver, nothing does: such a download costs the event loop its start and its end.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from eagle_node.cache.blob_file import BlobFile, WrongPiece
from eagle_node.cache.window import Window
from eagle_node.common import clock
from eagle_node.common.errors import (
    Denied,
    DiskFailure,
    EagleError,
    Unavailable,
    Unreachable,
)
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import Subtasks, monotonic
from eagle_node.common.threads import Signal
from eagle_node.download.download import Download, unexpected
from eagle_node.download.from_origin import OriginSource
from eagle_node.download.from_parent import Stripe, receive_stripe
from eagle_node.download.peers import Peers, TorrentParents, Torrents, follow_plan
from eagle_node.download.roots import Roots
from eagle_node.download.sources import Call, Choice, Kind, Need, NotShared, Wait
from eagle_node.download.swarm import Swarm
from eagle_node.download.trace import SourceUse
from eagle_node.peer.health import Missing
from eagle_node.peer.protocol import HEARTBEAT_S, Child, Header
from eagle_node.peer.receiver import TransferTerms
from eagle_node.peer.seeder_calls import Refusals
from eagle_node.tracker.messages import PeerAddress
from eagle_node.tracker.nodes import COMPLAINT_TTL_S

log = logging.getLogger(__name__)
_MAX_RANGES = 8
"""Ranges of one blob that are fetched at a time: as many as a client requests in parallel."""
_MAX_URGENT = 4 << 20
"""While the whole blob is fetched, a longer range waits for it."""
_SOON = 512 << 10
"""A range is left to another one that is within so many bytes of it."""
_POLL_S = 0.1
"""A fetch that waits for an election or for its first plan looks again so often. That adds little
to either wait."""
_END_S = 0.25
"""Transfers and calls that may be nearly done get so long to end by themselves, which keeps their
connections. It allows for one retransmission, which Linux makes after 0.2 s."""
_AVOID_PEERS_S = COMPLAINT_TTL_S / 2
"""After other nodes have failed, further ranges come from the origin for so long. Each would
otherwise wait for the same timeouts."""
_DIGEST_RATE = 500_000_000
"""Bytes/s at which a node can compute the digest itself. It waits no longer for a verdict."""


class Fetcher:
    """Fills one download. ``fell_back`` is fired when it leaves other nodes for the origin."""

    def __init__(
        self,
        download: Download,
        origin: OriginSource,
        peers: Peers | None,
        metrics: Metrics,
        fell_back: Signal,
    ) -> None:
        self._download = download
        self._origin = origin
        self._peers = peers if download.first.may_use_peers else None
        self._refusals = self._peers.client.refusals if self._peers is not None else Refusals()
        self._metrics = metrics
        self._fell_back = fell_back
        self._swarm: Swarm | None = None
        self._peers_failed_at = -math.inf
        self._has_origin = True
        self._has_skipped_holders = False

    async def fetch(self) -> None:
        """Fetch until nothing that is wanted is missing. Raises the errors of origin and file."""
        download = self._download
        while True:
            try:
                if not await self._from_peers():
                    await self._from_origin()
                return
            except Denied as error:
                if download.file is None or not download.use_latest_credentials(error):
                    raise
                text = "%s continues with another client's credentials: %s"
                log.info(text, download.digest, error)
                self._swarm = None
            except Unavailable as error:
                if self._has_skipped_holders:
                    log.info("%s: %s; asking its holders in other zones", download.digest, error)
                    self._has_origin = False
                    self._has_skipped_holders = False
                    self._peers_failed_at = -math.inf
                elif download.file is not None and download.use_other_repository(error):
                    log.info(
                        "%s continues as %s: %s", download.digest, download.request.blob, error
                    )
                    self._has_origin = True
                else:
                    raise

    async def _from_peers(self) -> bool:
        """False if the origin has to send the rest."""
        download = self._download
        if self._peers is None or clock.now() - self._peers_failed_at < _AVOID_PEERS_S:
            return False
        try:
            self._swarm = self._swarm or Swarm(self._peers, download, has_origin=self._has_origin)
            await _Fetches(self._swarm).run()
            return True
        except NotShared as reason:
            log.debug("%s comes from the registry: %s", download.digest, reason)
        except Unavailable as error:
            self._note_fallback(error)
        except EagleError:
            raise
        except Exception as error:  # noqa: BLE001 - a runtime does not fall back after a 200
            self._note_fallback(unexpected(download, error))
        self._has_skipped_holders = self._swarm is not None and self._swarm.has_skipped_holders
        self._swarm = None
        self._peers_failed_at = clock.now()
        return False

    async def _from_origin(self) -> None:
        """The outcome tells whether the seeders' refusals were about them."""
        download = self._download
        question = download.request.question
        download.note_progress()
        download.trace.parent = None
        download.trace.uses_origin = True
        try:
            await self._origin.fetch(download)
        except Denied as error:
            self._refusals.origin_refused(question, error)
            raise
        finally:
            download.trace.uses_origin = False
        self._refusals.served(question)

    def _note_fallback(self, error: Unavailable) -> None:
        log.warning("%s: %s; falling back to the registry", self._download.digest, error)
        self._download.trace.note_change(f"{error}; falling back to the registry")
        self._metrics.fallbacks.labels("registry").inc()
        self._fell_back.notify()


class _Fetches:
    """Starts a `_Fetch` for the whole blob, and one for each range that needs its own."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._download = swarm.download
        self._running: dict[asyncio.Task[None], ByteRange | None] = {}
        """None is the whole blob."""
        self._positions: dict[asyncio.Task[None], int] = {}
        """The offset of the piece that each range has needed last."""

    async def run(self) -> None:
        """Fetch until nothing that is wanted is missing. Raises as `_Fetch.run` does."""
        await self._swarm.prepare()
        async with Subtasks() as tasks:
            async for _ in self._download.changed.changes():
                file = self._download.file
                wants_whole = file is None or file.window.wanted_of_whole()
                if wants_whole and None not in self._running.values():
                    self._start(tasks, None)
                if file is None:
                    continue
                file.window.mark_slow_cursors()
                self._cancel_abandoned_ranges(file)
                self._start_ranges(tasks, file.window)
                if not (self._running or file.window.wanted()):
                    return

    def _cancel_abandoned_ranges(self, file: BlobFile) -> None:
        """A range whose reader has left must not leap to another reader.

        Its seeder and its parent would first fetch all the bytes in between.
        """
        positions = {}
        for task, run in self._running.items():
            if run is None:
                continue
            former = self._positions.get(task, run.start)
            head = file.window.next_of_range(run)
            positions[task] = former if head is None else head.start
            if file.pieces.end_of(former) < positions[task] and not task.cancelling():
                task.cancel()
        self._positions = positions

    def _start_ranges(self, tasks: Subtasks, window: Window) -> None:
        running = self._running.items()
        heads = {task: window.next_of_range(run) for task, run in running if run is not None}
        for run in window.wanted_ranges():
            if not _needs_fetch(window, run, filter(None, heads.values())):
                continue
            if len(heads) >= _MAX_RANGES:
                if window.is_sliding:
                    _cancel_one_idle(window, heads)
                return
            heads[self._start(tasks, run)] = run

    def _start(self, tasks: Subtasks, run: ByteRange | None) -> asyncio.Task[None]:
        task = tasks.start(self._fetch(run), name="whole blob" if run is None else "range")
        self._running[task] = run
        task.add_done_callback(self._running.pop)
        task.add_done_callback(self._download.changed.notify)
        return task

    async def _fetch(self, run: ByteRange | None) -> None:
        file = self._download.file
        holders = None if run is None or file is None else await self._swarm.holders_of(file, run)
        async with Subtasks() as tasks:
            await _Fetch(self._swarm, tasks, run, holders).run()


def _needs_fetch(window: Window, run: ByteRange, heads: Iterable[ByteRange]) -> bool:
    """``heads`` are the next missing pieces of the ranges that are being fetched."""
    near = (each for each in heads if each.start <= run.start < min(each.stop, each.start + _SOON))
    if any(each.start == run.start or not window.is_paused_at(each.start) for each in near):
        return False
    if run.length > _MAX_URGENT and not window.is_sliding and window.wants_all:
        return False
    return bool(window.needed(ByteRange(run.start, run.start + 1)))


def _cancel_one_idle(window: Window, heads: Mapping[asyncio.Task[None], ByteRange | None]) -> None:
    """End one fetch whose reader has stopped, or is served by another fetch too."""
    starts = set()
    for task, head in heads.items():
        if head is None or head.start in starts or window.is_paused_at(head.start):
            task.cancel()
            return
        starts.add(head.start)


class _Fetch:
    """Gets the whole blob along a plan, or else ``run`` from ``holders`` and others."""

    def __init__(
        self,
        swarm: Swarm,
        tasks: Subtasks,
        run: ByteRange | None,
        holders: Sequence[PeerAddress] | None,
    ) -> None:
        self._swarm = swarm
        self._peers = swarm.peers
        self._download = swarm.download
        self._tasks = tasks
        self._run = run
        self._choice = Choice(swarm.sources, holders)
        self._roots = Roots(swarm, self._choice, run, has_holders=bool(holders))
        self._call: tuple[Call, asyncio.Task[None]] | None = None
        self._lookup: asyncio.Task[None] | None = None
        self._plan: asyncio.Task[None] | None = None
        self._torrent: asyncio.Task[None] | None = None
        self._stripes: dict[Stripe, asyncio.Task[None]] = {}
        self._losses = 0

    async def run(self) -> None:
        """Fetch until nothing of it is wanted and missing.

        Raises `Unavailable` if the origin has to send the rest; also a final `Denied`, and the
        file's errors.
        """
        changed = self._download.changed
        while True:
            seen = changed.version
            if self._lacks_bytes():
                await self._follow_choice()
            elif await self._have_transfers_ended():
                break
            await changed.wait(seen, _POLL_S if self._choice.is_waiting else None)
        await self._take_verdict()

    def _lacks_bytes(self) -> bool:
        lacks_header = self._run is None and self._roots.header is None
        return lacks_header or self._swarm.next_wanted(self._run) is not None

    async def _follow_choice(self) -> None:
        """Let the choice follow the download's state, and the tasks the choice."""
        choice = self._choice
        now = clock.now()
        need = Need(
            received=self._download.received,
            is_at_seeder=self._roots.is_next_at_seeder(),
            is_waited_for=self._download.is_waited_for,
            may_use_holders=self._swarm.may_use_holders,
            has_callers=bool(self._download.callers),
            must_break_deadlock=self._must_break_deadlock(),
        )
        if (error := choice.stall(now, need)) is not None:
            self._call_failed(error)
        if self._roots.has_overtaken() and choice.called_node not in choice.parents(now):
            choice.call_again()
        choice.update(now, need)
        self._follow_call()
        if choice.wait is Wait.HOLDERS and self._lookup is None:
            self._lookup = self._start(self._swarm.look_up_holders(), "holders")
        if (file := self._download.file) is not None and self._may_use_parents(file):
            await self._follow_parents(file, choice.parents(now))

    def _must_break_deadlock(self) -> bool:
        """See `Need.must_break_deadlock`. Of two seeders, it is the one with the lower address."""
        call = self._choice.call
        if call is None or call.source.address not in self._download.callers:
            return False
        is_lower = str(self._peers.own_node.address) < str(call.source.address)
        return is_lower or call.source.kind is Kind.HOLDER

    def _start(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = self._tasks.start(work, name=name)
        task.add_done_callback(self._download.changed.notify)
        return task

    # The call

    def _follow_call(self) -> None:
        call = self._choice.call
        if self._call is not None and self._call[0] is call:
            return
        if self._call is not None:
            self._call[1].cancel()
        self._call = None
        if call is not None:
            self._call = call, self._tasks.start(self._make_call(call), name="call")

    async def _make_call(self, call: Call) -> None:
        """While a node is overloaded, the call for a whole blob keeps its slot (`CallLimit`)."""
        swarm = self._swarm
        node = call.source.address
        credentials = await swarm.credentials_for(node)
        log.debug("%s: asking %s", self._download.digest, call.source)
        try:
            async with self._peers.client.limit.slot(node, is_for_blob=self._run is None) as slot:
                await self._roots.read(call, slot, credentials)
                self._download.changed.notify()
                if not self._choice.is_calling:
                    self._call = None
                    await slot.released.wait()
        except DiskFailure:
            raise
        except EagleError as error:
            if call is not self._choice.call:
                return
            is_seeder = call.source.kind is Kind.SEEDER
            if is_seeder and isinstance(error, Denied) and swarm.hides_credentials(credentials):
                raise NotShared(f"it is private: {error}") from error
            self._call_failed(error)
            self._download.changed.notify()

    def _call_failed(self, error: EagleError) -> None:
        """Raises ``error`` if no other node would help."""
        assert self._choice.call is not None
        source = self._choice.call.source
        if source.kind is Kind.SEEDER:
            refusals = self._peers.client.refusals
            refusals.seeder_failed(self._swarm.request.question, source.address, error)
        reason = self._choice.call_failed(clock.now(), error, self._download.received)
        log.info("%s: %s", self._download.digest, reason)
        self._download.trace.note_change(str(reason))

    async def _take_verdict(self) -> None:
        """The blob has arrived. No other seeder is called only for its verdict."""
        file = self._download.file
        if self._run is not None or file is None or file.missing(file.range):
            return
        await self._wait_for_end_of_call(_END_S + file.size / _DIGEST_RATE)
        if self._roots.verdict is not None and not file.is_verified:
            await file.run(file.accept_verdict, self._roots.verdict)

    async def _wait_for_end_of_call(self, timeout_s: float) -> None:
        if (call := self._choice.call) is None:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._download.changed.until(lambda: self._choice.call is not call)

    # The plan

    def _may_use_parents(self, file: BlobFile) -> bool:
        """For the whole blob, start the plan; and BitTorrent, which comes before transfers."""
        if self._run is not None:
            return True
        if (header := self._roots.header) is None:
            return False
        is_small = len(file.layout.segments) <= 1
        if is_small and self._peers.own_node.is_in_zone(header.node.node_id):  # it needs no plan
            self._choice.note_plan(())
            return True
        if self._plan is None:
            torrents = self._torrents_for(file, header)
            self._download.trace.awaits_whole_blob = bool(torrents and self._choice.is_calling)
            if self._download.trace.awaits_whole_blob:
                return False
            self._choice.plan_requested(clock.now())
            if self._peers.starts_without_plan(file.digest, header.node):
                self._choice.note_plan(())
            self._request_plan(file)
            if torrents is not None:
                self._torrent = self._start(self._fetch_torrent(torrents, file, header), "torrent")
        return self._torrent is None or self._torrent.done()

    def _request_plan(self, file: BlobFile) -> None:
        """A new request carries the complaints, so it replaces the long poll."""
        if self._plan is not None:
            self._plan.cancel()
        sources = self._swarm.sources
        following = follow_plan(self._peers, file, sources, self._choice, self._download.changed)
        self._plan = self._tasks.start(following, name="plan")

    # The parents

    async def _follow_parents(self, file: BlobFile, parents: Sequence[PeerAddress | None]) -> None:
        """Run one task for each stripe. A former parent is left, because it may be a child now."""
        count = len(parents)
        wanted = [Stripe(index, count, parent) for index, parent in enumerate(parents) if parent]
        over = [each for each, task in self._stripes.items() if each not in wanted or task.done()]
        if wanted and any(not self._stripes[each].done() for each in over):
            names = ", ".join(dict.fromkeys(str(each.parent.address) for each in wanted))
            self._download.trace.note_change(f"the plan has changed: from {names} now")
            await self._let_remote_transfers_end(over, wanted)
        if self._losses != file.losses and self._roots.is_streaming:
            over = list(self._stripes)  # the lost pieces may lie behind the streams
        self._losses = file.losses
        if over:
            await self._stop(over)
            self._download.changed.notify()  # the choice may have changed meanwhile
            return
        for stripe in wanted:
            if stripe not in self._stripes:
                self._stripes[stripe] = self._start(self._receive(file, stripe), "stripe")

    async def _let_remote_transfers_end(
        self, former: Sequence[Stripe], wanted: Sequence[Stripe]
    ) -> None:
        """Wait up to `_END_S` if the former parents and the new ones are all in other zones.

        A stopped transfer loses the bytes in its socket, so they would enter this zone twice. On a
        fast line, that can be most of a layer.
        """
        parents = (each.parent.node_id for each in (*former, *wanted))
        if not any(map(self._peers.own_node.is_in_zone, parents)):
            await asyncio.wait([self._stripes[each] for each in former], timeout=_END_S)

    async def _stop(self, stripes: Sequence[Stripe]) -> None:
        tasks = [self._stripes.pop(each) for each in stripes]
        if running := [task for task in tasks if task.cancel()]:
            await asyncio.wait(running)

    async def _have_transfers_ended(self) -> bool:
        """Nothing is missing. A stream may still bring what ranges have fetched, so it is ended."""
        running = [task for task in self._stripes.values() if not task.done()]
        if running and self._roots.is_streaming:
            await asyncio.wait(running, timeout=_END_S)
            await self._stop(list(self._stripes))
            return not self._lacks_bytes()
        return not running and (self._torrent is None or self._torrent.done())

    async def _receive(self, file: BlobFile, stripe: Stripe) -> None:
        began_at = clock.now()
        parent = stripe.parent
        is_alive = partial(self._choice.is_living_seeder, parent, self._peers.client.health)
        transfer = self._peers.receiver.transfer(
            parent.address, file, self._terms(stripe), is_alive=is_alive
        )
        try:
            with self._download.trace.receiving(parent, transfer, stripe.index):
                async with transfer:
                    await receive_stripe(self._swarm, self._roots, file, transfer, stripe)
        except (Unavailable, WrongPiece) as error:
            if isinstance(error, Missing) and self._may_call_explain_refusal(file, parent):
                await self._wait_for_end_of_call(HEARTBEAT_S)
            self._parent_failed(file, began_at, parent, error)

    def _may_call_explain_refusal(self, file: BlobFile, parent: PeerAddress) -> bool:
        """A seeder whose download fails refuses its transfers before its calls get the reason.

        A new call would lose that reason, and make the seeder fetch the blob again. With a range or
        a window, a refusal is usual, and only a new call brings the piece.
        """
        called = self._choice.called_node
        if called is None or called.address != parent.address:
            return False
        return self._run is None and not (file.window.is_sliding or self._roots.has_paused)

    def _terms(self, stripe: Stripe) -> TransferTerms:
        accepts_unverified = not self._swarm.sources.must_verify(clock.now(), stripe.parent)
        if self._plan is None:
            is_holder = self._choice.is_holder(stripe.parent)
            return TransferTerms(accepts_unverified=accepts_unverified, only_cached=is_holder)
        return TransferTerms(
            child=Child(self._peers.own_node.node_id, stripe.index, stripe.count),
            batch_size=self._peers.receiver.traffic.download.step(self._choice.batch_size),
            accepts_unverified=accepts_unverified,
        )

    def _parent_failed(
        self, file: BlobFile, began_at: float, parent: PeerAddress, error: EagleError
    ) -> None:
        peers = self._peers
        is_given_up = self._choice.parent_failed(
            clock.now(), parent, error, file.received, began_at=began_at
        )
        is_wrong = isinstance(error, WrongPiece)
        if is_wrong:
            peers.metrics.piece_hash_failures.inc()
        if is_wrong or is_given_up:
            log.log(logging.WARNING if is_wrong else logging.INFO, "%s: %s", file.digest, error)
            self._download.trace.note_change(str(error))
        if not is_given_up:
            return
        peers.metrics.fallbacks.labels("parent").inc()
        if isinstance(error, Unreachable):  # a request for a plan reaches only one tracker
            peers.tracker.report_unreachable(parent.node_id)
        if self._plan is not None and self._swarm.sources.has_complaint(clock.now(), parent):
            self._request_plan(file)

    # BitTorrent

    def _torrents_for(self, file: BlobFile, header: Header) -> Torrents | None:
        """BitTorrent fills only an empty file, from a seeder that runs it and has all the blob."""
        is_possible = header.grpc_port and not file.pieces.here() and not file.window.is_sliding
        return self._peers.torrents if is_possible and not self._roots.has_paused else None

    async def _fetch_torrent(self, torrents: Torrents, file: BlobFile, header: Header) -> None:
        root = self._swarm.root_at(file, file.range)
        if (source := self._choice.called_source) is None or root is None:
            return
        credentials = await self._swarm.credentials_for(source.address)
        parents = TorrentParents(self._choice, partial(self._parent_failed, file, clock.now()))
        trace = self._download.trace
        trace.parent = header.node
        trace.uses_torrent = True
        began = monotonic()
        try:
            await torrents.download(self._download, file, header, root, credentials, parents)
            log.debug("%s: BitTorrent has sent it", file.digest)
        except Unavailable as error:
            log.info("%s: BitTorrent does not send it: %s", file.digest, error)
            trace.note_change(f"BitTorrent does not send it: {error}")
        finally:
            trace.uses_torrent = False
            trace.torrent = SourceUse(file.received, began, monotonic())
