"""Direct and indirect probes (SWIM, section 3.1; Lifeguard).

A ping contains the target's id, so another node at the same address does not answer it.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Callable
from typing import assert_never

from msgspec import Struct

from eagle_node.cluster.swim.members import MemberList
from eagle_node.cluster.swim.messages import Ack, Member, Message, Nack, Ping, PingReq, RawId
from eagle_node.cluster.swim.timing import LocalHealth, SwimTiming
from eagle_node.common.net import Address


class Probe(Struct, kw_only=True):
    """A target that has not answered yet."""

    target: RawId
    helpers: frozenset[RawId] = frozenset()
    """The members that were sent a ping-req."""
    nacks: set[RawId]
    """The helpers that have sent a nack."""

    @property
    def missing_nacks(self) -> int:
        """The number of silent helpers. They suggest a fault of this node."""
        return len(self.helpers) - len(self.nacks)


class Relay(Struct, frozen=True, kw_only=True):
    """A ping on behalf of ``requester``."""

    requester: Address
    nonce: int
    """The requester's nonce, for the reply."""
    target: RawId


_NACK_SHARE = 0.8
"""A helper sends its nack after this fraction of the ack timeout (Lifeguard, section 4.A)."""
_MAX_RELAYS = 10_000
"""Concurrent pings on behalf of other members."""
_MAX_DUPLICATES = 64
"""Remembered addresses that claim this node's id. Any member can report any number of them."""


class Wait(enum.Enum):
    """What a ping waits for."""

    ACK = enum.auto()
    """The direct ack, before the indirect probe starts."""
    INDIRECT_ACK = enum.auto()
    """A direct or indirect ack, before the target is suspected."""
    RELAYED = enum.auto()
    """The ack of a ping for another member, before that member gets a nack."""
    DUPLICATE = enum.auto()
    """The ack of a process that has this node's id."""


Deadline = tuple[Wait, int]
"""The kind of timeout and the nonce of the ping."""
Sender = Callable[[Address, Message, RawId | None], None]
"""Sends a message. The receiver's id, if known, selects the first piggybacked update."""


class FailureDetector:
    """Tracks the unanswered pings.

    ``deadline`` sets a timer in seconds from now, or cancels it with None. Invariant: each
    unanswered ping has a deadline.
    """

    def __init__(
        self,
        member_list: MemberList,
        health: LocalHealth,
        *,
        timing: SwimTiming,
        rng: random.Random,
        send: Sender,
        check_process: Callable[[Member], None],
        deadline: Callable[[Deadline, float | None], None],
    ) -> None:
        self._member_list = member_list
        self._health = health
        self._timing = timing
        self._rng = rng
        self._send = send
        self._check_process = check_process
        self._deadline = deadline
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, Relay] = {}
        self._duplicate_checks: dict[int, Address] = {}
        self._duplicates: set[Address] = set()

    def probe(self, target: Member) -> None:
        """Start a probe of a member."""
        nonce = self._nonce()
        self._probes[nonce] = Probe(target=target.id, nacks=set())
        self._deadline((Wait.ACK, nonce), self._timing.ack_timeout_s * self._health.factor)
        self._send(target.address, Ping(nonce, target.id), target.id)

    def relay(self, request: PingReq, requester: Address) -> None:
        """Ping a target on behalf of another member."""
        if request.target == self._member_list.own.id:
            self._send(requester, Ack(request.nonce), None)
        elif len(self._relays) < _MAX_RELAYS:
            nonce = self._nonce()
            self._relays[nonce] = Relay(
                requester=requester, nonce=request.nonce, target=request.target
            )
            self._deadline((Wait.RELAYED, nonce), _NACK_SHARE * self._timing.ack_timeout_s)
            self._send(request.address, Ping(nonce, request.target), request.target)

    def acked(self, nonce: int, sender: RawId) -> None:
        """Handle an ack. It counts only if it comes from the target or from a helper."""
        if (relay := self._relays.get(nonce)) is not None:
            if sender == relay.target:
                del self._relays[nonce]
                self._deadline((Wait.RELAYED, nonce), None)
                self._send(relay.requester, Ack(relay.nonce), None)
            return
        probe = self._probes.get(nonce)
        if probe is not None and (sender == probe.target or sender in probe.helpers):
            del self._probes[nonce]
            self._deadline((Wait.ACK, nonce), None)
            self._deadline((Wait.INDIRECT_ACK, nonce), None)
            self._health.improve()

    def nacked(self, nonce: int, sender: RawId) -> None:
        """Handle a nack: the helper is alive, but the target has not answered it."""
        probe = self._probes.get(nonce)
        if probe is not None and sender in probe.helpers:
            probe.nacks.add(sender)

    def check_duplicate(self, address: Address) -> None:
        """Check whether a process at ``address`` has this node's id.

        The report may be old or replayed. Only an ack with a fresh nonce proves it.
        """
        known = address in self._duplicates or address in self._duplicate_checks.values()
        if not known and len(self._duplicate_checks) < _MAX_DUPLICATES:
            nonce = self._nonce()
            self._duplicate_checks[nonce] = address
            self._deadline((Wait.DUPLICATE, nonce), self._timing.probe_timeout_s)
            self._send(address, Ping(nonce, self._member_list.own.id), None)

    def handle_own_id(self, message: Message | None, source: Address) -> Address | None:
        """Handle a datagram with this node's id as sender; returns the address of a new duplicate.

        The datagram comes from another process, or is a replay.
        """
        own_id = self._member_list.own.id
        match message:
            case Ping(nonce, target) if target == own_id and nonce not in self._duplicate_checks:
                self._send(source, Ack(nonce), None)
                self.check_duplicate(source)
            case Ack(nonce) if nonce in self._duplicate_checks:
                self._deadline((Wait.DUPLICATE, nonce), None)
                return self.duplicate(self._duplicate_checks.pop(nonce))
            case _:
                pass
        return None

    def duplicate(self, address: Address) -> Address | None:
        """Record that ``address`` uses this node's id; returns None if that was known."""
        if address in self._duplicates or len(self._duplicates) >= _MAX_DUPLICATES:
            return None
        self._duplicates.add(address)
        return address

    def expired(self, deadline: Deadline, now: float) -> None:
        """Handle the timeout of a ping."""
        wait, nonce = deadline
        match wait:
            case Wait.ACK:
                self._probe_indirectly(nonce)
            case Wait.INDIRECT_ACK:
                self._failed(self._probes.pop(nonce), now)
            case Wait.RELAYED:
                relay = self._relays.pop(nonce)
                self._send(relay.requester, Nack(relay.nonce), None)
            case Wait.DUPLICATE:
                del self._duplicate_checks[nonce]
            case _:
                assert_never(wait)

    def waiting(self) -> list[tuple[Deadline, ...]]:
        """The possible deadlines of each unanswered ping. One of them must be set."""
        return [
            *(((Wait.ACK, nonce), (Wait.INDIRECT_ACK, nonce)) for nonce in self._probes),
            *(((Wait.RELAYED, nonce),) for nonce in self._relays),
            *(((Wait.DUPLICATE, nonce),) for nonce in self._duplicate_checks),
        ]

    def _probe_indirectly(self, nonce: int) -> None:
        """Start the indirect probe through k members, because the direct path may be broken.

        A TCP connection also checks whether the process has ended.
        """
        probe, timing = self._probes[nonce], self._timing
        rest_s = (timing.probe_timeout_s - timing.ack_timeout_s) * self._health.factor
        self._deadline((Wait.INDIRECT_ACK, nonce), rest_s)
        target = self._member_list.table.get(probe.target)
        if target is None or not target.state.live:
            return
        helpers = self._member_list.table.sample(timing.helpers, but=probe.target)
        probe.helpers = frozenset(helper.id for helper in helpers)
        for helper in helpers:
            request = PingReq(nonce, target.id, target.address)
            self._send(helper.address, request, helper.id)
        self._check_process(target)

    def _failed(self, probe: Probe, now: float) -> None:
        self._health.worsen(probe.missing_nacks if probe.helpers else 1)
        if not self._member_list.has_left:
            self._member_list.ping_failed(probe.target, now)

    def _nonce(self) -> int:
        """A random nonce, so that old acks match no probe."""
        return self._rng.getrandbits(64)
