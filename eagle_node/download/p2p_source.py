"""Downloads a blob from other nodes, then from the registry."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
from collections.abc import Coroutine, Sequence
from contextlib import aclosing
from typing import Any

from msgspec import Struct

from eagle_node.cache.partial_blob import PartialBlob, SegmentWriter
from eagle_node.cache.reader import CompareWithOrigin, OriginCheck
from eagle_node.common.errors import Denied, DigestMismatch, EagleError, NoSpace, Unavailable
from eagle_node.common.layout import LAYOUT_VERSION, layout_of
from eagle_node.common.net import Address
from eagle_node.common.tasks import TaskSet, background
from eagle_node.common.tracing import peer_attributes, span
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download, Source
from eagle_node.download.plan_follower import UNKNOWN_NODE, PlanFollower
from eagle_node.download.range_source import RangeSource
from eagle_node.download.seeder_failover import (
    MAX_SEEDERS,
    FallBackToOrigin,
    OpenStream,
    SeederFailover,
)
from eagle_node.download.seeding import Seeding
from eagle_node.download.segment_scheduler import (
    Action,
    ConnectToAllPeers,
    Ending,
    Fail,
    Finish,
    ParentState,
    PrepareSegment,
    ProbeParent,
    RequestPlan,
    SegmentScheduler,
    StartSegment,
)
from eagle_node.download.transports import QUIET_S, SegmentTransfers
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.rpc.messages import (
    FetchReply,
    FetchRequest,
    HeartbeatEvent,
    InlineEvent,
    LayoutEvent,
    SegmentEvent,
)
from eagle_node.torrent.metainfo import torrent_from_root
from eagle_node.torrent.session import (
    PeerDisconnected,
    PieceRejected,
    TorrentFailed,
    TorrentFinished,
    TorrentProgressed,
)
from eagle_node.tracker.messages import PeerAddress

log = logging.getLogger(__name__)
_TICK_S = 0.25
_RATE_EACH = 1_000_000
"""Bytes/s of a download limit for each segment that downloads at the same time."""
_FIRST_PLAN_S = 1.0
"""How long the first plan may take: then the seeder itself is the parent."""
_UNTRUSTED_WAIT_S = 15.0
"""How long an untrusted seeder's heartbeats count without a new segment."""
_URGENT_SEGMENTS = 16
"""Segments that a seeder is asked to announce first."""


def window_within(limit: int, maximum: int) -> int:
    """How many torrents may download at a time under ``limit`` in bytes/s (0: none).

    libtorrent reads nothing from a connection until it may read all that it has asked for there. At
    300 kB/s six segments at a time are silent for up to 7.9 s, as a dead parent is; one at a time
    is silent for 3.0 s.
    """
    return max(1, min(maximum, limit // _RATE_EACH)) if limit else maximum


class P2PSource:
    """A download's `Source` for one client. Each call fetches what is requested and missing."""

    def __init__(
        self,
        context: DownloadContext,
        blob: BlobRef,
        credentials: Credentials,
        failover: SeederFailover,
        origin: Source,
    ) -> None:
        self.context = context
        self.blob = blob
        self._credentials = credentials
        self.failover = failover
        self._origin = origin
        self._forwardable: Credentials = ANONYMOUS
        self._is_private = False
        """The registry denied the blob to seeders, which did not get this client's credentials."""
        self.plan = PlanFollower(context)
        self.ranges = RangeSource(context, blob, failover, self.forwarded)

    async def __call__(self, download: Download) -> None:
        forwarding, registry = self.context.forwarding, self.blob.repository.registry
        self._forwardable = await forwarding.forwardable(registry, self._credentials)
        if not self._is_private:
            match await self._fetch_only_ranges(download) or await P2PRun(self, download).run():
                case Finish():
                    return
                case Fail(Denied() as denial) if self._would_hide_credentials():
                    self._is_private = True
                    log.info("%s comes from its registry, as a private blob: %s", self.blob, denial)
                case Fail(error):
                    raise error
                case FallBackToOrigin(reason):
                    log.warning("%s: %s; falling back to the registry", download.digest, reason)
                    self.context.metrics.fallbacks.labels("registry").inc()
                    download.announced.clear()  # it may be wrong, so a later run gets it again
        async with TaskSet() as tasks:
            if download.has_begun:
                download.partial_blob.source = "registry"
                tasks.spawn(self.context.announcer.report_soon(), name="download-report")
            await self._origin(download)

    def forwarded(self, seeder: Address) -> Credentials:
        """The credentials that ``seeder`` may get."""
        return self.context.forwarding.for_node(self._forwardable, seeder)

    def _would_hide_credentials(self) -> bool:
        """Whether some seeder does not get this client's credentials."""
        forwarding = self.context.forwarding
        return any(forwarding.would_hide(self._forwardable, each) for each in self.failover.order())

    async def _fetch_only_ranges(self, download: Download) -> Ending | None:
        """Fetch the requested ranges. None as soon as the size or a whole segment is needed."""
        if not download.has_begun or download.partial_blob.missing():
            return None
        partial_blob = download.partial_blob
        partial_blob.source = "peers"
        try:
            is_done = await _ends_first(self.ranges.fetch(download), _wait_missing(partial_blob))
        except EagleError as error:
            return _ranges_failed(error)
        return Finish() if is_done and not partial_blob.missing() else None


class P2PRun:
    """One attempt to download the requested parts of a blob from other nodes.

    Its tasks report events to the scheduler, and perform the actions that it returns.
    """

    def __init__(self, source: P2PSource, download: Download) -> None:
        self._source = source
        self._context = context = source.context
        self._download = download
        self._digest = download.digest
        self._failover = source.failover
        self._plan = source.plan
        window = context.config.parallel_segments
        if context.config.transport == "bittorrent":
            window = window_within(context.segments.limit.rate, window)
        timeout_s = context.config.source_timeout
        self._scheduler = SegmentScheduler(
            self._failover, window=window, source_timeout_s=timeout_s, clock=context.clock
        )
        self._transfers = SegmentTransfers(context, download, self._plan)
        self._tasks = TaskSet()
        self._reading: asyncio.Task[None] | None = None
        """Reads metainfo from a seeder."""
        self._requests: tuple[tuple[int, ...], bool] | None = None
        """Missing segments that are wanted, and whether ranges of others are."""
        self._wrong_pieces = 0
        self._announced_at = context.clock()
        """When a seeder last announced a new segment."""
        self._ending: asyncio.Future[Ending] = asyncio.get_running_loop().create_future()

    async def run(self) -> Ending:
        """Run until the scheduler returns an `Ending`."""
        try:
            async with self._transfers, self._tasks:
                self._perform([self._failover.start()])
                self._spawn(self._tick(), name="download-tick")
                self._spawn(self._follow_requests(), name="download-requests")
                self._spawn(self._fetch_ranges(), name="download-ranges")
                self._spawn(self._follow_plan(), name="download-plan-changes")
                self._spawn(self._follow_transfers(), name="download-transfers")
                return await self._ending
        finally:
            if self._wrong_pieces > 1:
                log.warning("%s: peers sent %d wrong pieces", self._digest, self._wrong_pieces)
            self._context.receiving.discard(self._download)
            if self._download.has_begun:
                self._download.partial_blob.notify()

    def _spawn(self, work: Coroutine[Any, Any, None], *, name: str) -> asyncio.Task[None]:
        """Start a task. Its failure ends the run."""
        task = self._tasks.spawn(work, name=name)
        task.add_done_callback(self._pass_on_failure)
        return task

    def _pass_on_failure(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None and not self._ending.done():
            self._ending.set_exception(error)

    def _perform(self, actions: Sequence[Action]) -> None:
        """Perform actions in order, until one ends the run."""
        for action in actions:
            if self._ending.done():
                return
            match action:
                case PrepareSegment(index):
                    try:
                        self._transfers.prepare(index)
                    except NoSpace as error:
                        self._ending.set_result(Fail(error))
                case StartSegment(index):
                    self._transfers.start(index)
                case OpenStream(seeder):
                    if self._reading is not None:
                        self._reading.cancel()
                    self._reading = self._spawn(self._read_seeder(seeder), name="download-metainfo")
                case RequestPlan():
                    self._spawn(self._request_plan(action), name="download-plan")
                case ProbeParent(stripe, pause_s):
                    self._spawn(self._probe_parent(stripe, pause_s), name="download-probe")
                case ConnectToAllPeers(stripe):
                    self._context.metrics.fallbacks.labels("all_peers").inc()
                    self._transfers.dial_all(stripe)
                case Finish() | Fail() | FallBackToOrigin():
                    self._ending.set_result(action)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(_TICK_S)
            if (step := self._failover.refresh()) is not None:
                self._perform([step])
            parents = [
                self._transfers.parent_state(stripe) if quiet_s >= QUIET_S else ParentState.STALLED
                for stripe, quiet_s in enumerate(self._scheduler.quiet_s())
            ]
            if self._transfers.events.empty():  # else there is progress that does not count yet
                self._perform(self._scheduler.tick(parents))
            self._transfers.tick()

    async def _follow_requests(self) -> None:
        await asyncio.wait([self._download.opened])
        while True:
            self._tell_requests()
            await self._download.partial_blob.wait_changed()

    def _tell_requests(self) -> None:
        """Tell the scheduler which requested segments are missing."""
        partial_blob = self._download.partial_blob
        requests = tuple(partial_blob.missing()), bool(partial_blob.missing_ranges())
        if requests != self._requests:
            self._requests = missing, has_ranges = requests
            self._perform(self._scheduler.requests_changed(missing, has_ranges=has_ranges))

    async def _fetch_ranges(self) -> None:
        """Fetch requested ranges while the segments download."""
        await asyncio.wait([self._download.opened])
        while self._download.has_begun:
            try:
                if self._download.partial_blob.missing_ranges():
                    await self._source.ranges.fetch(self._download)
            except EagleError as error:
                self._perform([_ranges_failed(error)])
                return
            await self._download.partial_blob.wait_changed()

    async def _follow_plan(self) -> None:
        """Apply the tracker's changes of the plan."""
        await self._plan.known.wait()
        async for _ in self._plan.changes(self._download.partial_blob):
            self._transfers.follow_plan()
            self._perform(self._scheduler.planned(self._plan.stripes))

    async def _request_plan(self, action: RequestPlan) -> None:
        """Get a plan, and request the active segments from the new parent."""
        stripe = action.stripe
        self._context.receiving.add(self._download)
        if action.parent_failed and (parent := self._transfers.parent_of(stripe)) is not None:
            self._context.metrics.fallbacks.labels("parent").inc()
            what = "no answer from" if action.is_unreachable else "no progress from"
            log.info("%s: %s %s:%d", self._digest, what, parent.host, parent.port)
            self._plan.mark_failed(parent, is_unreachable=action.is_unreachable)
            if action.is_unreachable:
                self._transfers.parent_unreachable(parent)
        stalled = action.parent_failed and not action.is_unreachable
        await self._plan.request(self._download.partial_blob, parent_failed=stalled)
        if action.parent_failed and (planned := self._plan.planned(stripe)):
            self._transfers.dial(stripe, planned[0])
        self._perform(self._scheduler.planned(self._plan.stripes))

    async def _probe_parent(self, stripe: int, pause_s: float) -> None:
        """Redial a parent that is alive. Report one that is dead or frozen."""
        await asyncio.sleep(pause_s)
        parent = self._transfers.parent_of(stripe)
        if parent is None:
            return
        if await self._transfers.is_alive(parent):
            self._transfers.dial(stripe, parent)
        elif parent == self._transfers.parent_of(stripe):
            self._perform(self._scheduler.parent_unreachable(stripe))

    async def _follow_transfers(self) -> None:
        while True:
            event = await self._transfers.events.get()
            index = self._download.downloading.get(event.info_hash)
            match event:
                case TorrentFinished() if index is not None:
                    await self._segment_finished(index)
                case TorrentProgressed() if index is not None:
                    if more := self._transfers.progressed(index, event):
                        self._bytes_arrived(index, more)
                case TorrentFailed(error=error):
                    self._perform([Fail(error)])
                case PeerDisconnected(host=host, port=port):
                    self._peer_disconnected(host, port)
                case PieceRejected(piece=piece):
                    self._reject(piece)

    def _peer_disconnected(self, host: str, port: int) -> None:
        for stripe in range(self._plan.stripes):
            parent = self._transfers.parent_of(stripe)
            if parent is not None and (parent.host, parent.port) == (host, port):
                self._perform(self._scheduler.parent_lost(stripe))

    def _bytes_arrived(self, index: int, count: int) -> None:
        """Report progress, multiplied by the number of downloads that share the link.

        So a slow link does not count against a parent. Under a low limit any byte is progress.
        """
        if 0 < self._context.segments.limit.rate < _RATE_EACH:
            self._scheduler.bytes_arrived(index)
        else:
            share = max(1, len(self._context.receiving))
            self._scheduler.bytes_arrived(index, count * share)

    async def _segment_finished(self, index: int) -> None:
        try:
            await self._transfers.finish(index)
        except EagleError as error:
            self._perform([Fail(error)])
        else:
            self._perform(self._scheduler.segment_arrived(index))

    def _reject(self, piece: int) -> None:
        """Count a wrong piece. Only a blob's first one is logged at once."""
        self._context.metrics.piece_hash_failures.inc()
        self._wrong_pieces += 1
        if self._wrong_pieces == 1:
            log.warning("%s: a peer sent a wrong piece %d", self._digest, piece)

    async def _read_seeder(self, seeder: Address) -> None:
        """Read metainfo, and tell the scheduler how the stream has ended."""
        log.debug("%s: asking seeder %s", self._digest, seeder)
        error: EagleError | None = None
        try:
            await self._read_metainfo(seeder)
        except EagleError as failure:
            error = failure
            if not isinstance(error, NoSpace):  # this host's disk; the download logs it
                reason = str(error)
                if str(seeder) not in reason:
                    reason = f"seeder {seeder}: {reason}"
                log.info("%s: %s", self._digest, reason)
        self._perform(self._scheduler.stream_ended(error))

    async def _read_metainfo(self, seeder: Address) -> None:
        """Stream the metainfo of the requested segments; again when more are requested."""
        download = self._download
        while True:
            whole, wanted = not download.needs_only_some_segments, list[int]()
            if download.has_begun:
                whole, wanted = download.partial_blob.all_requested, download.partial_blob.missing()
            fetching = self._fetch_metainfo(seeder, wanted, whole=whole)
            if whole:
                return await fetching
            if await _ends_first(fetching, self._more_is_wanted(wanted)):
                await self._more_is_wanted(wanted)

    async def _more_is_wanted(self, wanted: Sequence[int]) -> None:
        """Wait until the whole is wanted, or a segment that is not among ``wanted``."""
        await asyncio.wait([self._download.opened])
        partial_blob = self._download.partial_blob
        while not partial_blob.all_requested and set(wanted).issuperset(partial_blob.missing()):
            await partial_blob.wait_changed()

    async def _fetch_metainfo(self, seeder: Address, wanted: Sequence[int], *, whole: bool) -> None:
        blob = self._source.blob
        request = FetchRequest(
            blob=blob,
            credentials=self._source.forwarded(seeder),
            urgent_segments=tuple(wanted[:_URGENT_SEGMENTS] if whole else wanted),
            only_urgent=not whole,
        )
        with span("seeder stream", "client", {**blob.attributes, **peer_attributes(seeder)}):
            async for reply in self._context.seeder_client.fetch(seeder, request):
                await self._handle(reply, seeder)

    async def _handle(self, reply: FetchReply, seeder: Address) -> None:
        match reply:
            case LayoutEvent(size=size, version=version, age_ms=age_ms):
                if version != LAYOUT_VERSION:
                    raise Unavailable(f"seeder {seeder} speaks layout version {version}")
                self._plan.seeder = reply.node_id
                await self._begin(seeder, size, age_ms, has_torrents=True)
                self._spawn(self._use_seeder(seeder, reply), name="download-first-parent")
            case SegmentEvent(index=index, root=root):
                if index not in self._download.announced:
                    self._announced_at = self._context.clock()
                self._add_torrent(index, root)
                self._perform(self._scheduler.metainfo_arrived(index))
            case InlineEvent(data=data, age_ms=age_ms):
                await self._begin(seeder, len(data), age_ms, has_torrents=False)
                await self._write_inline(data)
            case HeartbeatEvent(received=received, queued=queued):
                waited_s = self._context.clock() - self._announced_at
                if self._context.trust.believes_nodes or waited_s < _UNTRUSTED_WAIT_S:
                    self._failover.heartbeat(received, queued=queued)

    async def _begin(self, seeder: Address, size: int, age_ms: int, *, has_torrents: bool) -> None:
        """The client's permission is ``age_ms`` old."""
        self._download.set_authorized(age_ms / 1000)
        partial_blob = await self._download.begin(size)
        partial_blob.source = "peers"
        segments = len(partial_blob.layout.segments)
        self._perform(
            self._scheduler.layout_arrived(segments, partial_blob.have, has_torrents=has_torrents)
        )
        self._tell_requests()

    async def _use_seeder(self, seeder: Address, layout: LayoutEvent) -> None:
        """Use the seeder as the parent if no plan arrives, and its IP address is known."""
        await asyncio.sleep(_FIRST_PLAN_S)
        if self._plan.known.is_set() or not layout.bittorrent_port:
            return
        try:
            host = str(ipaddress.ip_address(seeder.host))
        except ValueError:
            return
        peer = PeerAddress(
            node_id=UNKNOWN_NODE,
            host=host,
            port=layout.bittorrent_port,
            http_port=layout.http_port,
            is_http_only=layout.is_http_only,
        )
        self._plan.use_seeder(peer)
        self._transfers.dial(0, peer)
        self._perform(self._scheduler.planned(self._plan.stripes))

    def _add_torrent(self, index: int, root: bytes) -> None:
        segments = self._download.partial_blob.layout.segments
        if index >= len(segments):
            raise Unavailable(f"a seeder named segment {index} of {len(segments)}")
        try:
            torrent = torrent_from_root(root, self._digest, segments[index])
        except DigestMismatch as error:
            raise Unavailable(f"a seeder sent broken metainfo: {error}") from error
        self._download.add_announced(torrent)

    async def _write_inline(self, data: bytes) -> None:
        partial_blob = self._download.partial_blob
        for segment in partial_blob.layout.segments:
            if segment.index in partial_blob.have:
                continue
            with SegmentWriter(partial_blob, segment.index) as writer:
                await writer.write(data[segment.start : segment.stop])
            self._context.metrics.peer_download_bytes.inc(segment.length)
            await self._download.segment_written(segment.index)
            self._perform(self._scheduler.segment_arrived(segment.index))


def _ranges_failed(error: EagleError) -> Ending:
    """No seeder can give the requested ranges."""
    return Fail(error) if isinstance(error, Denied | NoSpace) else FallBackToOrigin(str(error))


async def _ends_first(work: Coroutine[Any, Any, None], other: Coroutine[Any, Any, None]) -> bool:
    """Run both until one ends; whether ``work`` has ended. Raises its error."""
    async with (
        background(work, name="fetch") as first,
        background(other, name="requests") as second,
    ):
        await asyncio.wait([first, second], return_when=asyncio.FIRST_COMPLETED)
        if first.done():
            first.result()
        return first.done()


async def _wait_missing(partial_blob: PartialBlob) -> None:
    """Wait until a whole segment is wanted that is not here."""
    while not partial_blob.missing():
        await partial_blob.wait_changed()


_FIRST_REPLY_S = 15.0
"""For a seeder's first reply; afterwards it sends a heartbeat each second."""


class SeederOriginCheck(Struct, frozen=True):
    """Runs an origin check against the seeders, else against the registry (`CompareWithOrigin`).

    A seeder sends the Merkle roots of the segments that came from this registry. Matching roots
    are enough, because a host that knows them could download the bytes from the swarm anyway.
    """

    context: DownloadContext
    blob: BlobRef
    credentials: Credentials
    seeders: Sequence[Address]
    seeding: Seeding
    otherwise: CompareWithOrigin

    async def __call__(self, check: OriginCheck) -> None:
        roots = [torrent.root for torrent in await self.seeding.torrents_of(check.digest)]
        for seeder in self.context.seeder_client.live_first(self.seeders)[:MAX_SEEDERS]:
            try:
                await self._ask(seeder, check, roots)
            except NoSpace:
                raise
            except EagleError as error:
                log.info("%s: origin check with seeder %s failed: %s", self.blob, seeder, error)
            if check.is_whole:
                return
        await self.otherwise(check)

    async def _ask(self, seeder: Address, check: OriginCheck, roots: Sequence[bytes]) -> None:
        forwarding = self.context.forwarding
        forwardable = await forwarding.forwardable(self.blob.repository.registry, self.credentials)
        request = FetchRequest(blob=self.blob, credentials=forwarding.for_node(forwardable, seeder))
        unmatched = {each.index: each.start for each in layout_of(check.size).segments}
        async with aclosing(self.context.seeder_client.fetch(seeder, request)) as replies:
            try:
                async with asyncio.timeout(_FIRST_REPLY_S):
                    reply: FetchReply | None = await anext(replies, None)
            except TimeoutError:
                raise Unavailable("it does not answer") from None
            while reply is not None and not check.is_whole:
                match reply:
                    case InlineEvent(data=data):
                        if not await check.is_content(data):
                            raise DigestMismatch("it sent other bytes")
                        check.reached(check.size)
                    case LayoutEvent(size=size) if size != check.size:
                        raise DigestMismatch(f"there it has {size} bytes")
                    case SegmentEvent(index=index, root=root):
                        if index >= len(roots) or roots[index] != root:
                            raise DigestMismatch(f"there segment {index} has another hash")
                        unmatched.pop(index, None)
                        check.reached(next(iter(unmatched.values()), check.size))
                reply = await anext(replies, None)
