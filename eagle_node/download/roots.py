"""Reads the replies to the calls of one fetch: the header, then roots or progress, and the verdict.

With a cluster key, a whole blob comes by streams and needs no roots. The called node then tells in
its heartbeats how far it has come, and ends with its verdict.
"""

from __future__ import annotations

from contextlib import aclosing

from msgspec import Struct

from eagle_node.common import clock
from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic
from eagle_node.common.tracing import peer_attributes, span
from eagle_node.download.sources import Call, Choice, Kind, Source
from eagle_node.download.swarm import Swarm
from eagle_node.peer import protocol
from eagle_node.peer.protocol import BlobName, FetchCall, Header, Heartbeat, Referral, Verdict
from eagle_node.peer.seeder_calls import Slot
from eagle_node.registry.credentials import Credentials

_MIN_VOUCHED = 1 << 20
"""A smaller blob is hashed in less time than the wait for a verdict takes."""


class _Pause(Struct, frozen=True):
    """The called node's window waits for requests of the bytes before ``offset``."""

    call: Call
    offset: int


class Roots:
    """What the called nodes have said about ``run``, or about the whole blob.

    A range that ``has_holders`` asks for all roots, so that later ranges need no call.
    """

    def __init__(
        self, swarm: Swarm, choice: Choice, run: ByteRange | None, *, has_holders: bool
    ) -> None:
        self.run = run
        self.header: Header | None = None
        """The latest one."""
        self.answered_at = 0.0
        """When the first header came, or 0. The seeder has seen the ranges in this order."""
        self.verdict: bytes | None = None
        self.is_streaming = False
        """Whether the bytes come by streams, so that no roots are asked for."""
        self.has_paused = False
        """Whether a called node's window has waited for readers. It will not have all bytes."""
        self._swarm = swarm
        self._download = swarm.download
        self._choice = choice
        self._has_holders = has_holders
        self._may_stream = run is None and swarm.peers.can_stream
        self._expected_holders: set[Address] = set()
        """The nodes to which the blob may still be on its way, by a referral. They may wait."""
        self._available = 0
        """For a stream or a range: a called node has had the bytes before this offset."""
        self._pause: _Pause | None = None
        """That of the latest reply."""

    def is_at_seeder(self, offset: int) -> bool:
        """Whether a called node has had the byte at ``offset``. Threads may call it."""
        if self.is_streaming and offset < self._available:
            return True
        file = self._download.file
        return bool(file and self._swarm.root_at(file, ByteRange(offset, file.size)))

    def is_next_at_seeder(self) -> bool:
        """Whether parents can send the next missing piece, if one is missing."""
        if self.run is None and self.header is None:
            return False
        wanted = self._swarm.next_wanted(self.run)
        return wanted is None or self.is_at_seeder(wanted.start)

    def awaits_root(self, offset: int) -> bool:
        """Whether the running call for a range has yet to send the root at ``offset``.

        Adjacent ranges share a piece, and may have their readers in opposite orders. If either
        could claim it under the other's root, two hosts could ask each other for that piece.
        """
        return self.run is not None and self._choice.call is not None and offset >= self._available

    def has_overtaken(self) -> bool:
        """Whether the called node's window waits for requests of bytes that this fetch has passed.

        If they have come from another source, only a call from the new position moves that window.
        """
        if self._pause is None or self._pause.call is not self._choice.call:
            return False
        return self._pause.offset <= self._start()

    def stop_streaming(self) -> None:
        """Ask for the roots of the rest."""
        self._may_stream = False
        if self.is_streaming and self._download.file is not None:
            self.is_streaming = False
            self._download.file.expect_verdict(False)
            self._choice.call_again()
            self._download.changed.notify()

    async def read(self, call: Call, slot: Slot, credentials: Credentials) -> None:
        """Make ``call``, and report its replies to the choice for as long as that wants it.

        Raises the node's error, `Unavailable` for a wrong reply, and `DiskFailure`.
        """
        swarm = self._swarm
        request = self._request(call.source)
        about = {**swarm.request.blob.attributes, **peer_attributes(call.source.address)}
        has_header = False
        with span("seeder stream", "client", about):
            async with aclosing(swarm.peers.client.replies(slot, request, credentials)) as replies:
                async for reply in replies:
                    if call is not self._choice.call:
                        return
                    call.note_reply(clock.now())
                    self._note_pause(call, request, reply)
                    if isinstance(reply, Referral) and request.accepts_referral and not has_header:
                        self._follow_referral(call.source, reply)
                    elif isinstance(reply, Header) and not has_header:
                        has_header = True
                        await self._begin(call, request, reply)
                    elif isinstance(reply, Heartbeat) and self._needs_new_call(request):
                        self._choice.call_again()
                        return
                    else:
                        self._note(call, reply, has_header=has_header)
        if call is not self._choice.call:
            return
        if has_header and self._lacks_earlier_root(request):
            self._choice.call_again()
        elif has_header and self.is_next_at_seeder():
            self._choice.call_ended()
        else:
            raise Unavailable("it has not sent all roots")

    def _follow_referral(self, source: Source, referral: Referral) -> None:
        self._swarm.follow_referral(source, referral.holders)
        if referral.may_wait:
            self._expected_holders.update(each.address for each in referral.holders)
        self._choice.call_again()

    def _needs_new_call(self, request: FetchCall) -> bool:
        return self._lacks_earlier_root(request) or self.has_overtaken()

    def _lacks_earlier_root(self, request: FetchCall) -> bool:
        """Whether a piece before the call's start was lost meanwhile, and has no root."""
        return self._start() < request.start and not self.is_next_at_seeder()

    def _note_pause(self, call: Call, request: FetchCall, reply: protocol.Reply) -> None:
        """A pause at the call's start does not count: a new call would begin there too."""
        self._pause = None
        if isinstance(reply, Heartbeat) and reply.is_paused and request.start < reply.available:
            self._pause = _Pause(call, reply.available)

    def _note(self, call: Call, reply: protocol.Reply, *, has_header: bool) -> None:
        file = self._download.file if has_header else None
        match reply:
            case protocol.Roots() if file is not None:
                if self._swarm.add_roots(file, reply.roots):
                    call.note_news(clock.now())
                    self._download.note_progress()
                if self.run is not None and reply.roots:
                    self._available = max(self._available, reply.roots[-1].stop)
            case Verdict() if file is not None and self.is_streaming:
                self.verdict = reply.root
                self._available = file.size
            case Heartbeat():
                self._available = max(self._available, reply.available)
                self.has_paused |= reply.is_paused
                is_trusted = self._swarm.trusts(call.source)
                if call.note_heartbeat(clock.now(), reply, is_trusted=is_trusted):
                    self._download.note_progress()

    async def _begin(self, call: Call, request: FetchCall, header: Header) -> None:
        swarm = self._swarm
        call.note_news(clock.now())  # a header with a body may have taken long to arrive
        self.answered_at = self.answered_at or monotonic()
        refusals = swarm.peers.client.refusals
        refusals.served(swarm.request.question, call.source.address, header.age_s)
        file = await swarm.begin(call.source, header)
        if call is not self._choice.call:
            return
        self.header = header
        self.is_streaming = header.is_streamed and request.accepts_stream
        if self.run is None:
            checks_digest = not swarm.request.blob.url_path  # as runtimes do, unlike hub clients
            has_verdict = self.is_streaming and request.start == 0
            file.expect_verdict(has_verdict and checks_digest and header.size >= _MIN_VOUCHED)
        self._choice.note_header(clock.now(), header.node, swarm.peers.dialable(header.peers))
        self._download.trace.seeder = header.node
        self._download.note_progress()
        self._download.changed.notify()
        if not self._may_stream:  # it may have stopped while this call was on its way
            self.stop_streaming()

    def _request(self, source: Source) -> FetchCall:
        swarm = self._swarm
        file = self._download.file
        return FetchCall(
            blob=BlobName.of(swarm.request.blob),
            node=swarm.peers.own_node.info(),
            start=self._start(),
            stop=self.run.stop if self.run else None,
            wants_all_roots=self._has_holders and not (file and file.is_verified),
            accepts_referral=swarm.may_use_holders and swarm.sources.accepts_referral(source.kind),
            accepts_untrusted=not swarm.trusts(source),
            only_cached=source.kind is Kind.HOLDER,
            may_wait=source.address in self._expected_holders,
            accepts_stream=self._may_stream,
            accepts_body=self.run is None,
            size=swarm.peers.known_size(self._download.digest),
        )

    def _start(self) -> int:
        """Where the roots are to begin. The whole blob has those of whole segments."""
        wanted = self._swarm.next_wanted(self.run)
        if self.run is not None:
            return (wanted or self.run).start
        file = self._download.file
        return file.layout.at(wanted.start).start if file and wanted else 0
