"""Gets the roots for one fetch: calls a seeder, and the next one if that fails or stalls.

With a cluster key, a whole blob comes as a stream and needs no roots. The seeder then tells how far
it has come, and ends with its verdict.

The node that answers is also the last parent of the fetch. If it fails as that, it is called
again, which makes a seeder fetch what it has lost.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing
from typing import Any

from msgspec import Struct

from eagle_node.cache.blob_file import WrongPiece
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    DiskFailure,
    EagleError,
    Unavailable,
    Unreachable,
)
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import Subtasks, background, monotonic
from eagle_node.common.tracing import peer_attributes, span
from eagle_node.download.seeders import NotShared, RootSource
from eagle_node.download.swarm import Swarm
from eagle_node.peer.health import MIN_PROGRESS, Missing
from eagle_node.peer.protocol import (
    HEARTBEAT_S,
    BlobName,
    FetchCall,
    Header,
    Heartbeat,
    Referral,
    Roots,
    Verdict,
)
from eagle_node.registry.credentials import Credentials
from eagle_node.tracker.messages import PeerAddress

log = logging.getLogger(__name__)
_STRIKES = 3
"""Timeouts that a seeder is allowed, whose origin may be slow."""
_UNTRUSTED_TIMEOUTS = 5
"""Timeouts for which an untrusted node's heartbeats count without a new root."""
_FORMER_SEEDER_S = 2.0
"""How long a former seeder may send nothing new. It may be waiting for its successor."""
_TICK_S = 0.25
_MIN_VOUCHED = 1 << 20
"""A smaller blob is hashed in less time than the wait for a verdict takes."""
_DIGEST_RATE = 500_000_000
"""Bytes/s at which a node can compute the digest itself. It waits no longer for a verdict."""


class Answer(Struct, frozen=True):
    """A node that has sent its header."""

    source: RootSource
    header: Header


class RootFetch:
    """Adds the roots of ``run``, or of the whole blob, to ``swarm``. The calls run in ``tasks``.

    They fail with `Denied` and other errors for which no other node would help. The file's
    ``changed`` signal follows them.
    """

    def __init__(
        self, swarm: Swarm, tasks: Subtasks, run: ByteRange | None, *, wants_all_roots: bool
    ) -> None:
        self._swarm = swarm
        self._download = swarm.download
        self._tasks = tasks
        self._run = run
        self._wants_all_roots = wants_all_roots
        self.answer: Answer | None = None
        """That of the node that was asked last, unless it has failed since."""
        self._asking: asyncio.Task[None] | None = None
        self._last_error: Unavailable | None = None
        """Why no node is left to ask."""
        self._strikes = 0
        self._received_at_strike = 0
        self._may_stream = run is None and swarm.peers.can_stream
        self.is_streaming = False
        """Whether the bytes come by streams, so that no roots are asked for."""
        self._available = 0
        """While it is streaming: a seeder has had the bytes before this offset."""
        self._verdict: bytes | None = None

    async def first_answer(self) -> Answer:
        """Ask, and wait until a header has opened the file. Raises `Unavailable` if none comes."""
        asking = self._ask()
        events: list[asyncio.Future[Any]] = [self._download.opened, asking]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        if self._download.has_begun:
            async for _ in self._download.file.changed.changes():
                if self.answer is not None or asking.done():
                    break
        if self.answer is None:
            raise self._last_error or Unavailable("no seeder has answered")
        return self.answer

    async def wait_finished(self) -> None:
        """Wait until a node has sent all roots and has all bytes, or none is left to ask."""
        if self._asking is not None:
            await asyncio.wait([self._asking])

    async def finish(self) -> bytes | None:
        """Wait briefly for the end of the call, once the blob has arrived. Returns its verdict.

        A call that ends by itself leaves its connection for the next one.
        """
        if self._asking is not None and not self._asking.done():
            timeout_s = _TICK_S + self._download.file.size / _DIGEST_RATE
            await asyncio.wait([self._asking], timeout=timeout_s)
        return self._verdict

    def is_at_seeder(self, offset: int) -> bool:
        """Whether a seeder has had the byte at ``offset``. Threads may call it."""
        piece = ByteRange(offset, self._download.file.size)
        return offset < self._available or self._swarm.root_at(piece) is not None

    def stop_streaming(self) -> None:
        """Ask for the roots of the rest."""
        self._may_stream = False
        if self.is_streaming:
            self.is_streaming = False
            self._download.file.expect_verdict(False)
            self._ask()

    def ask_if_stuck(self, *, lacks_parent: bool) -> None:
        """Ask if a parent or the next root is missing. Raises `Unavailable` if no node is left."""
        is_asking = self._asking is not None and not self._asking.done()
        if is_asking or not (lacks_parent or self._lacks_root()):
            return
        if self._last_error is not None:
            raise self._last_error
        self._ask()

    def is_living_seeder(self, parent: PeerAddress) -> bool:
        """Whether ``parent`` is the last one, and worth waiting for. Threads may call it."""
        answer = self.answer
        if answer is None or parent.address != answer.header.node.address:
            return False
        return self._swarm.peers.client.health.is_alive(answer.source.address)

    def parent_failed(self, parent: PeerAddress, error: EagleError) -> None:
        """If that is the node that has answered, ask it again, or else the next one."""
        if self.answer is None or parent.address != self.answer.header.node.address:
            return
        received = self._download.file.received
        min_progress = 1 if isinstance(error, Missing) else 4 * MIN_PROGRESS
        if received - self._received_at_strike >= min_progress:
            self._strikes = 0
        self._strikes += 1
        self._received_at_strike = received
        if isinstance(error, Unreachable | WrongPiece) or self._strikes >= _STRIKES:
            self._swarm.seeders.failed(self.answer.source, error)
            self._strikes = 0
        self.answer = None
        self._ask()

    def _lacks_root(self) -> bool:
        wanted = self._swarm.next_wanted(self._run)
        if wanted is None:
            return False
        if self.is_streaming:
            return wanted.start >= self._available
        return self._swarm.root_at(wanted) is None

    def _ask(self) -> asyncio.Task[None]:
        if self._asking is not None:
            self._asking.cancel()
        self._asking = self._tasks.start(self._ask_in_turn(), name="roots")
        self._asking.add_done_callback(self._download.notify)
        return self._asking

    async def _ask_in_turn(self) -> None:
        """Ask one node after the other, until one has sent all roots."""
        swarm = self._swarm
        while not self._has_arrived():
            try:
                source = await swarm.seeders.next(may_use_holders=swarm.may_use_holders)
            except Unavailable as error:
                if swarm.seeders.has_own_turn:  # its parents may be waiting for it
                    raise
                self._last_error = error
                return
            credentials = await swarm.credentials_for(source.address)
            try:
                if await self._read_in_time(source, credentials):
                    return
            except EagleError as error:
                self.answer = None
                self._raise_if_final(source, credentials, error)
                self._give_up(source, error)

    def _has_arrived(self) -> bool:
        """Whether only a verdict is missing. No other seeder should fetch the blob for that."""
        download = self._download
        is_whole = self._run is None and download.has_begun and download.received > 0
        return is_whole and not download.file.missing(download.file.range)

    def _raise_if_final(self, source: RootSource, sent: Credentials, error: EagleError) -> None:
        """Raise if no other node would help."""
        if isinstance(error, DiskFailure):
            raise error
        if source.is_holder:
            return
        if isinstance(error, NotShared):
            raise error
        refusals = self._swarm.peers.client.refusals
        question = self._swarm.request.question
        if isinstance(error, Denied):
            if self._swarm.hides_credentials(sent):
                raise NotShared(f"it is private: {error}")
            if refusals.is_final(question, error):
                raise error
        if isinstance(error, DigestMismatch) and self._download.received:
            raise error  # the pieces so far are wrong, too
        refusals.seeder_failed(question, source.address, error)

    def _give_up(self, source: RootSource, error: EagleError) -> None:
        reason = str(error) if str(source.address) in str(error) else f"{source}: {error}"
        log.info("%s: %s", self._download.digest, reason)
        self._download.trace.note_change(reason)
        kind = Unreachable if isinstance(error, Unreachable) else Unavailable
        self._swarm.seeders.failed(source, kind(reason))

    async def _read_in_time(self, source: RootSource, sent: Credentials) -> bool:
        """As `_read`. Raises `Unavailable` if the node stalls, whatever it sends meanwhile."""
        log.debug("%s: asking %s", self._download.digest, source)
        patience = _Patience(self._swarm, source)
        about = {**self._swarm.request.blob.attributes, **peer_attributes(source.address)}
        with span("seeder stream", "client", about):
            async with background(
                self._read(source, sent, patience), name="seeder stream"
            ) as reading:
                while not (await asyncio.wait([reading], timeout=_TICK_S))[0]:
                    patience.tick()
                return reading.result()

    async def _read(
        self, source: RootSource, credentials: Credentials, patience: _Patience
    ) -> bool:
        """Make one call. False after a referral. Raises the node's error, or `Unavailable`."""
        swarm = self._swarm
        call = self._call(source)
        replies = swarm.peers.client.stream(source.address, call, credentials)
        has_header = False
        async with aclosing(replies):
            async for reply in replies:
                patience.note_reply()
                match reply:
                    case Referral() if call.accepts_referral and not has_header:
                        swarm.seeders.refer(reply.holders)
                        return False
                    case Header() if not has_header:
                        has_header = True
                        await self._begin(source, call, reply)
                        patience.renew()
                    case Roots() if has_header:
                        if swarm.add_roots(reply.roots):
                            patience.renew()
                    case Verdict() if has_header and self.is_streaming:
                        self._verdict = reply.root
                        self._available = self._download.file.size
                    case Heartbeat():
                        self._available = max(self._available, reply.available)
                        patience.note_heartbeat(reply)
        if not has_header or self._lacks_root():
            raise Unavailable("it has not sent all roots")
        return True

    async def _begin(self, source: RootSource, call: FetchCall, header: Header) -> None:
        swarm = self._swarm
        swarm.peers.client.refusals.served(swarm.request.question, header.age_s)
        await swarm.begin(source, header)
        self.is_streaming = header.is_streamed and call.accepts_stream
        if self._run is None:
            checks_digest = not swarm.request.blob.url_path  # as runtimes do, unlike hub clients
            has_verdict = self.is_streaming and call.start == 0
            is_worth_it = header.size >= _MIN_VOUCHED
            self._download.file.expect_verdict(has_verdict and checks_digest and is_worth_it)
        self.answer = Answer(source, header)
        self._download.trace.seeder = header.node
        self._download.notify()
        if not self._may_stream:  # it may have stopped while this call was on its way
            self.stop_streaming()

    def _call(self, source: RootSource) -> FetchCall:
        swarm = self._swarm
        return FetchCall(
            blob=BlobName.of(swarm.request.blob),
            node=swarm.peers.own_node.info(),
            start=self._start(),
            stop=self._run.stop if self._run else None,
            wants_all_roots=self._wants_all_roots,
            accepts_referral=swarm.may_use_holders and swarm.seeders.accepts_referral,
            accepts_untrusted=not swarm.trusts(source),
            only_cached=source.is_holder,
            accepts_stream=self._may_stream,
            accepts_body=self._run is None,
        )

    def _start(self) -> int:
        """Where the roots are to begin. The whole blob has those of whole segments."""
        wanted = self._swarm.next_wanted(self._run) if self._download.has_begun else None
        if self._run is not None:
            return (wanted or self._run).start
        return self._download.file.layout.at(wanted.start).start if wanted else 0


class _Patience:
    """Decides whether a node is worth waiting for. Only time in which this process runs counts."""

    def __init__(self, swarm: Swarm, source: RootSource) -> None:
        self._swarm = swarm
        self._download = swarm.download
        self._source = source
        self._timeout_s = swarm.peers.receiver.timeout_s
        self._quiet_s = 0.0
        self._silent_s = 0.0
        """Seconds since the last reply of any kind."""
        self._has_replied = False
        self._its_bytes = 0
        self._own_bytes = self._download.received
        self.renew()

    def renew(self) -> None:
        """The node has sent something new."""
        self._renewed_at = monotonic()
        self._note_progress()

    def note_reply(self) -> None:
        """The node has sent something. The call may have queued until its first reply."""
        if not self._has_replied:
            self._has_replied = True
            self._quiet_s = 0.0
        self._silent_s = 0.0

    def note_heartbeat(self, heartbeat: Heartbeat) -> None:
        """The node's progress at its origin counts, and so does a wait for its queue or CPU."""
        is_recent = monotonic() - self._renewed_at < _UNTRUSTED_TIMEOUTS * self._timeout_s
        if not (self._swarm.trusts(self._source) or is_recent):
            return
        is_busy = heartbeat.is_queued or heartbeat.is_overloaded
        if is_busy or heartbeat.received not in (0, self._its_bytes):
            self._its_bytes = heartbeat.received
            self._note_progress()

    def tick(self) -> None:
        """Raise `Unavailable` if neither the node nor this download has made progress for long."""
        download = self._download
        self._quiet_s += _TICK_S
        self._silent_s += _TICK_S
        if download.received > self._own_bytes or not download.is_waited_for:
            self._own_bytes = download.received
            self._quiet_s = 0.0
        is_answering = self._silent_s < 2 * HEARTBEAT_S  # the client judges a silent node
        if self._quiet_s >= _STRIKES * self._timeout_s and is_answering:
            raise Unavailable(f"it has made no progress for {self._quiet_s:.0f} s")
        if self._quiet_s >= _FORMER_SEEDER_S and not self._swarm.seeders.has_role(self._source):
            raise Unreachable("it has lost its role, and sends nothing")

    def _note_progress(self) -> None:
        self._quiet_s = 0.0
        self._download.note_progress()
