"""Fills a download from other nodes.

A seeder checks the permission, and sends **roots** as it gets the blob. The **bytes** come from
parents: those of the tracker's plan for a whole blob, and holders or earlier readers for a range.
The seeder is the last parent of all.

A parent that fails is skipped. If the seeder fails, the next one is asked for the rest. If none is
left, what has roots is fetched first; then the caller turns to the origin.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import aclosing
from typing import Any

from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile, WrongPiece
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    DiskFailure,
    EagleError,
    Unavailable,
    Unreachable,
)
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import Subtasks, monotonic
from eagle_node.common.tracing import peer_attributes, span
from eagle_node.download.download import Download
from eagle_node.download.plan import PlanFollower
from eagle_node.download.seeders import (
    MAX_HOLDERS,
    NotShared,
    Peers,
    RootSource,
    Seeders,
    find_holders,
)
from eagle_node.peer.protocol import BlobName, FetchCall, Header, Heartbeat, Referral, Root, Roots
from eagle_node.peer.receiver import MIN_PROGRESS, Disconnected, Missing, Transfer
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.security.trust import Trust
from eagle_node.tracker.messages import Holder, PeerAddress, contains
from eagle_node.tracker.nodes import COMPLAINT_TTL_S

log = logging.getLogger(__name__)
_MAX_RANGES = 8
"""Ranges of one blob that are fetched at a time: as many as a client requests in parallel."""
_MAX_URGENT = 4 << 20
"""While the whole blob is fetched, a longer range waits for it."""
_SOON = 512 << 10
"""A range is left to another one that is within so many bytes of it."""
_FRESH_S = 5.0
"""How long a list of holders is used."""
_SEEDER_STRIKES = 3
"""Timeouts that a seeder is allowed, whose origin may be slow."""
_FORMER_SEEDER_S = 2.0
"""How long a former seeder may send nothing new. It may be waiting for its successor."""
_UNTRUSTED_WAIT_S = 15.0
"""How long an untrusted node's heartbeats count without a new root."""
_MAX_ROOTS_OF_SEGMENT = 16
_WINDOW_TICK_S = 0.25


class PeerSource:
    """Fetches one download from other nodes, with one client's credentials."""

    def __init__(self, peers: Peers, download: Download) -> None:
        self._peers = peers
        self._download = download
        self._swarm = _Swarm(peers, download)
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
            whole = None
            if not download.has_begun:
                whole = tasks.start(_Fetch(self._swarm).run(), name="whole blob")
                await asyncio.wait([download.opened])
                whole.add_done_callback(download.file.changed.notify)
            file = download.file
            async for _ in file.changed.changes():
                if (whole is None or whole.done()) and file.wanted_of_whole():
                    whole = tasks.start(_Fetch(self._swarm).run(), name="whole blob")
                    whole.add_done_callback(file.changed.notify)
                for run in file.wanted_ranges():
                    if self._needs_fetch(file, run):
                        self._start_range(tasks, run)
                if (whole is None or whole.done()) and not self._ranges and not file.wanted():
                    return

    def _needs_fetch(self, file: BlobFile, run: ByteRange) -> bool:
        if len(self._ranges) >= _MAX_RANGES or not file.is_needed(run.start):
            return False
        if run.length > _MAX_URGENT and file.wants_all and not file.is_windowed:
            return False
        heads = filter(None, map(file.next_wanted, self._ranges.values()))
        return not any(
            each.start <= run.start < min(each.stop, each.start + _SOON) for each in heads
        )

    def _start_range(self, tasks: Subtasks, run: ByteRange) -> None:
        task = tasks.start(self._fetch_range(run), name="range")
        self._ranges[task] = run
        task.add_done_callback(self._ranges.pop)
        task.add_done_callback(self._download.file.changed.notify)

    async def _fetch_range(self, run: ByteRange) -> None:
        async with self._looking_up:
            if monotonic() - self._holders_at > _FRESH_S:
                near = self._peers.own_node.info()
                self._holders = await find_holders(self._peers.tracker, self._download.digest, near)
                self._holders_at = monotonic()
        segments = self._download.file.layout.covering(run.start, run.stop)
        holders = [
            each.peer
            for each in self._holders
            if each.segments is None or all(contains(each.segments, s.index) for s in segments)
        ]
        await _Fetch(self._swarm, run, holders).run()


class _Swarm:
    """What the fetches of one download know: roots, seeders, and the peers that have failed."""

    def __init__(self, peers: Peers, download: Download) -> None:
        self.peers = peers
        self.download = download
        self._request = download.request
        self.seeders = Seeders(peers, self._request.blob)
        self._forwardable: Credentials = ANONYMOUS
        self._roots: dict[int, list[Root]] = {}
        """By segment, the latest last."""
        self._skipped: dict[Address, tuple[float, bool]] = {}
        """Until when each peer is skipped, and whether it has only lacked pieces."""

    async def prepare(self) -> None:
        """Raises `NotShared` if no other node may be asked."""
        peers, request = self.peers, self._request
        if not peers.own_node.shares(request.blob.registry):
            raise NotShared("its registry is another one on each host")
        if peers.client.trust is Trust.NONE and not self.can_use_untrusted:
            raise NotShared("without a cluster key, only whole blobs of a known size are shared")
        registry = request.blob.registry
        self._forwardable = await peers.forwarding.forwardable(registry, request.credentials)

    def credentials_for(self, node: Address) -> Credentials:
        return self.peers.forwarding.for_node(self._forwardable, node)

    def hides_credentials(self, node: Address) -> bool:
        return self.peers.forwarding.would_hide(self._forwardable, node)

    # Trust

    def trusts(self, source: RootSource) -> bool:
        """Without a cluster key, ``--seeder`` names all nodes whose roots are true."""
        trust = self.peers.client.trust
        return trust is Trust.KEY or (trust is Trust.CONFIGURED and not source.is_holder)

    @property
    def can_use_untrusted(self) -> bool:
        """Whether known hashes, or the digest, can prove each byte before a client needs it."""
        if not self.download.has_begun:
            return self.peers.client.trust is not Trust.NONE
        file = self.download.file
        can_wait = self._request.is_whole and not file.is_windowed and not file.wanted_ranges()
        return file.is_verified or not file.is_trusted or can_wait

    @property
    def may_use_holders(self) -> bool:
        return self.peers.client.trust is Trust.KEY or self.can_use_untrusted

    async def begin(self, source: RootSource, header: Header) -> None:
        """Open the file. Size and permission count only if they come from a trusted node."""
        download, request = self.download, self._request
        size, age_s = header.size, header.age_s
        if not self.trusts(source) and not download.has_begun:
            permission = await self.peers.authorizations.check(request.blob, request.credentials)
            if permission.size != size:
                raise Unavailable(f"{source} has {size} bytes, and the origin does not confirm it")
            age_s = permission.age_s
        file = await download.begin(size, age_s)
        if not self.trusts(source) and not file.is_verified:
            if not self.can_use_untrusted:
                raise Unavailable(f"no digest would prove the bytes of {source} in time")
            file.distrust()
        file.source = "peers"
        self.seeders.answered()
        self._skipped = {peer: each for peer, each in self._skipped.items() if not each[1]}

    # Roots

    def add_roots(self, roots: Sequence[Root]) -> bool:
        """Returns whether a segment has got its first one. `Unavailable` for a malformed one."""
        file = self.download.file
        before = len(self._roots)
        for root in roots:
            if not file.layout.is_span(root.span):
                raise Unavailable(f"it sent a root for bytes {root.start} to {root.stop}")
            known = self._roots.setdefault(file.layout.at(root.start).index, [])
            known.append(root)
            del known[:-_MAX_ROOTS_OF_SEGMENT]
        file.changed.notify()
        return len(self._roots) > before

    def root_at(self, run: ByteRange) -> Root | None:
        """A root whose span has the start of ``run``."""
        file = self.download.file
        segment = file.layout.at(run.start)
        if file.is_verified:
            stop = min(run.stop, segment.stop)
            known = file.root(ByteRange(run.start, stop))
            return None if known is None else Root(run.start, stop, known)
        found = reversed(self._roots.get(segment.index, ()))
        return next((each for each in found if each.start <= run.start < each.stop), None)

    # Peers

    def skip(self, peer: PeerAddress, error: EagleError) -> None:
        self._skipped[peer.address] = monotonic() + COMPLAINT_TTL_S, isinstance(error, Missing)

    def is_skipped(self, peer: PeerAddress) -> bool:
        return peer.address in self._skipped and self._skipped[peer.address][0] > monotonic()


class _Stripe(Struct, frozen=True):
    """Every ``count``-th segment from ``index`` on, and the peer that sends them."""

    index: int
    count: int
    parent: PeerAddress


class _Fetch:
    """Fetches one range from ``holders`` and others; or the whole blob along its plan."""

    def __init__(
        self, swarm: _Swarm, run: ByteRange | None = None, holders: Sequence[PeerAddress] = ()
    ) -> None:
        self._swarm = swarm
        self._peers = swarm.peers
        self._download = swarm.download
        self._run = run
        self._holders = holders
        self._plan: PlanFollower | None = None
        self._asking: asyncio.Task[None] | None = None
        self._seeder: tuple[RootSource, Header] | None = None
        """The node that has answered last, unless it has failed since."""
        self._must_ask = run is None
        self._no_seeder: EagleError | None = None
        self._strikes = 0
        self._received_at_strike = 0
        self._reconnected: set[PeerAddress] = set()

    @property
    def _file(self) -> BlobFile:
        return self._download.file

    def _next_wanted(self) -> ByteRange | None:
        if self._run is not None:
            return self._file.next_wanted(self._run)
        return next(iter(self._file.wanted_of_whole()), None)

    async def run(self) -> None:
        """Fetch until nothing of it is wanted and missing. Raises as `PeerSource.fetch` does."""
        async with Subtasks() as tasks:
            if self._run is None:
                await self._begin_whole(tasks)
            stripes: dict[_Stripe, asyncio.Task[None]] = {}
            async for _ in self._file.changed.changes():
                if self._next_wanted() is None:
                    if all(task.done() for task in stripes.values()):
                        return
                    continue
                parents = self._parents()
                if self._needs_seeder(parents):
                    self._ask(tasks)
                await self._assign(tasks, stripes, parents)

    async def _begin_whole(self, tasks: Subtasks) -> None:
        """Wait for the first header, then join the plan. A small blob needs none."""
        download = self._download
        asking = self._ask(tasks)
        events: list[asyncio.Future[Any]] = [download.opened, asking]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        if download.has_begun:
            async for _ in self._file.changed.changes():
                if self._seeder is not None or asking.done():
                    break
        if self._seeder is None:
            raise self._no_seeder or Unavailable("no seeder has answered")
        if len(self._file.layout.segments) <= 1:
            return
        uses_torrent = self._peers.torrents is not None and self._seeder[1].grpc_port
        if uses_torrent and not self._file.have() and not self._file.is_windowed:
            await asyncio.wait([asking])  # a torrent needs the whole blob at the seeder
        self._plan = PlanFollower(self._peers.tracker, self._peers.own_node, self._file)
        self._plan.seeder = self._seeder[1].node.node_id if self._seeder else ""
        tasks.start(self._plan.run(), name="plan")
        if uses_torrent and asking.done():
            await self._fetch_torrent(self._plan)

    async def _fetch_torrent(self, plan: PlanFollower) -> None:
        if self._peers.torrents is None or self._seeder is None:
            return
        source, header = self._seeder
        credentials = self._swarm.credentials_for(source.address)
        if (root := self._swarm.root_at(self._file.range)) is None:
            return
        try:
            await self._peers.torrents.download(self._download, header, root, credentials, plan)
            log.debug("%s: BitTorrent has sent it", self._file.digest)
        except DiskFailure:
            raise
        except Unavailable as error:
            log.info("%s: BitTorrent does not send it: %s", self._file.digest, error)

    # The parents

    def _parents(self) -> list[PeerAddress | None]:
        """The parent of each stripe; none at all while the first plan is waited for."""
        header = self._seeder[1] if self._seeder else None
        if self._plan is not None:
            stripes = self._plan.stripes
        else:
            others = [
                each for each in self._holders if not header or each.node_id != header.node.node_id
            ]
            stripes = [
                [*others[:MAX_HOLDERS], *self._peers.dialable(header.peers if header else ())]
            ]
        usable = ((p for p in peers if not self._swarm.is_skipped(p)) for peers in stripes)
        return [next(peers, header.node if header else None) for peers in usable]

    async def _assign(
        self,
        tasks: Subtasks,
        stripes: dict[_Stripe, asyncio.Task[None]],
        parents: Sequence[PeerAddress | None],
    ) -> None:
        """Run one task for each stripe. A former parent is left at once: it may be a child now."""
        wanted = [_Stripe(i, len(parents), parent) for i, parent in enumerate(parents) if parent]
        ended = [
            stripes.pop(each)
            for each in list(stripes)
            if each not in wanted or stripes[each].done()
        ]
        for task in ended:
            task.cancel()
        if ended:
            await asyncio.wait(ended)
        for stripe in wanted:
            if stripe not in stripes:
                stripes[stripe] = tasks.start(self._receive(stripe), name="stripe")
                stripes[stripe].add_done_callback(self._file.changed.notify)

    async def _receive(self, stripe: _Stripe) -> None:
        file = self._file
        try:
            async with self._peers.receiver.transfer(stripe.parent.address, file) as transfer:
                async for _ in file.changed.changes(_WINDOW_TICK_S):
                    await self._request_more(transfer, stripe)
                    if not transfer.pending() and self._next_wanted() is None:
                        return
        except DiskFailure:
            raise
        except (Unavailable, WrongPiece) as error:
            self._parent_failed(stripe.parent, error)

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
        if (first := self._next_wanted()) is None:
            return
        for run in file.needed(self._run or ByteRange(first.start, file.size)):
            for segment in file.layout.covering(run.start, run.stop):
                if segment.index % stripe.count == stripe.index:
                    yield ByteRange(max(run.start, segment.start), min(run.stop, segment.stop))

    def _parent_failed(self, parent: PeerAddress, error: EagleError) -> None:
        peers, digest = self._peers, self._file.digest
        if isinstance(error, Disconnected) and parent not in self._reconnected:
            self._reconnected.add(parent)
            return
        if isinstance(error, WrongPiece):
            peers.metrics.piece_hash_failures.inc()
        log.log(
            logging.WARNING if isinstance(error, WrongPiece) else logging.INFO,
            "%s: %s",
            digest,
            error,
        )
        peers.metrics.fallbacks.labels("parent").inc()
        self._swarm.skip(parent, error)
        if isinstance(error, Unreachable):
            peers.tracker.report_unreachable(parent.node_id)
        if self._plan is not None and not isinstance(error, Missing):
            self._plan.report(parent, is_unreachable=isinstance(error, Unreachable))
        if self._seeder is not None and parent.address == self._seeder[1].node.address:
            self._seeder_failed(self._seeder[0], error)

    def _seeder_failed(self, source: RootSource, error: EagleError) -> None:
        """Ask again: that makes a seeder fetch what it has lost. Or ask the next one."""
        progress = self._file.received - self._received_at_strike
        has_progressed = progress >= (1 if isinstance(error, Missing) else 4 * MIN_PROGRESS)
        self._strikes = 1 if has_progressed else self._strikes + 1
        self._received_at_strike = self._file.received
        if isinstance(error, Unreachable | WrongPiece) or self._strikes >= _SEEDER_STRIKES:
            self._swarm.seeders.failed(source, error)
            self._strikes = 0
        self._seeder = None
        self._must_ask = True
        if self._asking is not None:
            self._asking.cancel()

    # The roots

    def _lacks_root(self) -> bool:
        run = self._next_wanted()
        return run is not None and self._swarm.root_at(run) is None

    def _needs_seeder(self, parents: Sequence[PeerAddress | None]) -> bool:
        """Raises if one is needed, and none is left."""
        if self._asking is not None and not self._asking.done():
            return False
        is_stuck = self._lacks_root() or None in parents
        if self._no_seeder is None:
            return self._must_ask or is_stuck
        if is_stuck:
            raise self._no_seeder
        return False

    def _ask(self, tasks: Subtasks) -> asyncio.Task[None]:
        self._must_ask = False
        self._asking = tasks.start(self._ask_seeders(), name="roots")
        self._asking.add_done_callback(self._notify)
        return self._asking

    def _notify(self, *_: object) -> None:
        if self._download.has_begun:
            self._file.changed.notify()

    async def _ask_seeders(self) -> None:
        """Ask one node after the other, until one has sent all roots."""
        swarm = self._swarm
        while True:
            try:
                source = await swarm.seeders.next(may_use_holders=swarm.may_use_holders)
            except Unavailable as error:
                self._no_seeder = error
                return
            self._download.note_progress()
            try:
                if await self._read_roots(source):
                    return
            except EagleError as error:
                self._seeder = None
                self._check_final(source, error)
                reason = str(error) if str(source.address) in str(error) else f"{source}: {error}"
                log.info("%s: %s", self._download.digest, reason)
                kind = Unreachable if isinstance(error, Unreachable) else Unavailable
                swarm.seeders.failed(source, kind(reason))

    def _check_final(self, source: RootSource, error: EagleError) -> None:
        """Raise if no other node would help."""
        if isinstance(error, DiskFailure):
            raise error
        if source.is_holder:
            return
        if isinstance(error, Denied) and self._swarm.hides_credentials(source.address):
            raise NotShared(f"it is private: {error}")
        has_pieces = self._download.has_begun and self._file.received
        if isinstance(error, Denied) or (isinstance(error, DigestMismatch) and has_pieces):
            raise error

    async def _read_roots(self, source: RootSource) -> bool:
        """False after a referral. Raises the node's error, or `Unavailable` if it stalls."""
        swarm, download = self._swarm, self._download
        log.debug("%s: asking %s", download.digest, source)
        credentials = swarm.credentials_for(source.address)
        call = self._call(source)
        replies = self._peers.client.stream(source.address, call, credentials)
        patience = _Patience(swarm, source)
        has_header = False
        about = {**download.request.blob.attributes, **peer_attributes(source.address)}
        with span("seeder stream", "client", about):
            async with aclosing(replies):
                async for reply in replies:
                    if isinstance(reply, Referral) and call.accepts_referral:
                        swarm.seeders.refer(reply.holders)
                        return False
                    if isinstance(reply, Header) and not has_header:
                        has_header = True
                        await self._use_seeder(source, reply)
                        patience.renew()
                    elif isinstance(reply, Roots) and has_header and swarm.add_roots(reply.roots):
                        patience.renew()
                    patience.check(reply if isinstance(reply, Heartbeat) else None)
        if not has_header or self._lacks_root():
            raise Unavailable("it has not sent all roots")
        return True

    async def _use_seeder(self, source: RootSource, header: Header) -> None:
        await self._swarm.begin(source, header)
        self._seeder = source, header
        if self._plan is not None:
            self._plan.seeder = header.node.node_id
        self._file.changed.notify()

    def _call(self, source: RootSource) -> FetchCall:
        swarm, download = self._swarm, self._download
        first = self._next_wanted() if download.has_begun else None
        start = 0
        if self._run is not None:
            start = first.start if first else self._run.start
        elif first is not None:
            start = self._file.layout.at(first.start).start
        return FetchCall(
            blob=BlobName.of(download.request.blob),
            node=self._peers.own_node.info(),
            start=start,
            stop=self._run.stop if self._run else None,
            wants_all_roots=bool(self._holders) and not self._file.is_verified,
            accepts_referral=swarm.may_use_holders and swarm.seeders.accepts_referral,
            accepts_untrusted=not swarm.trusts(source),
            only_cached=source.is_holder,
        )


class _Patience:
    """Decides whether a node that sends only heartbeats is still worth waiting for."""

    def __init__(self, swarm: _Swarm, source: RootSource) -> None:
        self._swarm = swarm
        self._source = source
        self._root_at = monotonic()
        self._progress_at = monotonic()
        self._its_bytes = 0
        self._own_bytes = 0

    def renew(self) -> None:
        """The node has sent something new."""
        self._root_at = self._progress_at = monotonic()
        self._swarm.download.note_progress()

    def check(self, heartbeat: Heartbeat | None) -> None:
        """Raise `Unavailable` if neither the node nor this download has made progress for long."""
        swarm, download, now = self._swarm, self._swarm.download, monotonic()
        is_believed = swarm.trusts(self._source) or now - self._root_at < _UNTRUSTED_WAIT_S
        if (
            heartbeat
            and is_believed
            and (heartbeat.is_queued or heartbeat.received not in (0, self._its_bytes))
        ):
            self._its_bytes = heartbeat.received
            self._progress_at = now
            download.note_progress()
        if download.has_begun and (
            download.file.received > self._own_bytes or not download.file.is_waited_for
        ):
            self._own_bytes = download.file.received
            self._progress_at = now
        quiet_s = now - self._progress_at
        if quiet_s >= _SEEDER_STRIKES * swarm.peers.receiver.timeout_s:
            raise Unavailable(f"it has made no progress for {quiet_s:.0f} s")
        if quiet_s >= _FORMER_SEEDER_S and not swarm.seeders.has_role(self._source):
            raise Unreachable("it has lost its role, and sends nothing")
