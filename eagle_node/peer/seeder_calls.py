"""Decides about calls to seeders: who is asked in turn, which refusal is final, how many at a time.

**Order.** `SeederCalls.ask` asks the seeders of a document one after the other. Blobs have more
kinds of sources, and `download.sources` orders those.

**Refusals.** A 401 or 404 is about the client or the content, so it is final. A 400, 403 or 429 may
be about the seeder's settings, address or quota. So the next seeder is asked, and at last the
origin itself. If that refuses this node too, the seeders' refusals are final for a while, which
doubles each time. A seeder that has failed where the origin then served another node is told so,
with the next call. It cannot find that out by itself, and its role should move
(`RegistryHealth.unusable`).

**Limit.** `CallLimit` is the only limit of the work that this node gives to another one.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager

from msgspec import Struct

from eagle_node.common import clock
from eagle_node.common.errors import Denied, EagleError, NoResponse, Unreachable, Unverifiable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict
from eagle_node.peer.health import SILENCE_S, PeerHealth
from eagle_node.peer.protocol import HEARTBEAT_S, MAX_REPORTED
from eagle_node.registry.credentials import (
    NODE_CREDENTIALS,
    CredentialForwarding,
    Credentials,
    salted_hash,
)
from eagle_node.registry.files import FileRef
from eagle_node.registry.health import RECENT_S
from eagle_node.registry.names import Repository

log = logging.getLogger(__name__)
MAX_CALLS = 8
"""Calls to one node that wait for its first reply at a time: as many layers as runtimes pull."""
DENIAL_TTL_S = 10.0
"""Seconds for which the seeders' refusals are final after the origin has first refused this node.
That is the kubelet's first back-off."""
MAX_DENIAL_TTL_S = 600.0
"""Twice the kubelet's longest back-off."""
_MAX_QUESTIONS = 1024


class Question(Struct, frozen=True):
    """What an origin is asked for, and by whom."""

    registry: str
    subject: str
    """The name of a manifest, blob or file."""
    credentials: Credentials


class Inquiry(Struct):
    """The state of one question while its seeders are asked in turn."""

    question: Question
    name: Repository | FileRef
    """What the seeders learn."""
    seeders: Iterator[Address]
    """Those that have not been asked yet."""
    refusal: Denied | None = None
    """The latest one that was not final."""
    answered_by: Address | None = None
    """The seeder that has given the latest answer."""
    own_timeout: NoResponse | None = None
    """That of this node, if it was asked as a seeder."""


class SeederCalls:
    """Asks seeders for documents, and counts the outcomes."""

    def __init__(
        self, forwarding: CredentialForwarding, refusals: Refusals, metrics: Metrics
    ) -> None:
        self.forwarding = forwarding
        self.refusals = refusals
        self._metrics = metrics
        self._logged = BoundedDict[tuple[Address, str], None](_MAX_QUESTIONS)
        """The seeders whose failures at a registry are in the log."""

    async def ask[T](
        self,
        inquiry: Inquiry,
        call: Callable[[Address, Credentials], Awaitable[T]],
        is_stale: Callable[[T], bool] = lambda _: False,
    ) -> T | None:
        """The first answer of the seeders that are left; None if none of them has one.

        A seeder that may not see the credentials is skipped. Raises a final `Denied`, and
        `Unverifiable`.
        """
        question = inquiry.question
        for seeder in inquiry.seeders:
            sent = await self.forwarding.credentials_for(seeder, inquiry.name, question.credentials)
            if sent is None:
                continue
            try:
                answer = await call(seeder, sent)
            except Unverifiable:
                self._record(seeder, question, "answered")
                raise
            except EagleError as error:
                self._note_failure(inquiry, seeder, error)
                continue
            self._record(seeder, question, "stale" if is_stale(answer) else "answered")
            inquiry.answered_by = seeder
            if is_stale(answer):
                self.refusals.seeder_failed(question, seeder, None)
            return answer
        return None

    def _note_failure(self, inquiry: Inquiry, seeder: Address, error: EagleError) -> None:
        question = inquiry.question
        if isinstance(error, Denied):
            self._record(seeder, question, "refused")
            inquiry.refusal = error
        elif isinstance(error, NoResponse):
            self._record(seeder, question, "silent", error)
            if self.forwarding.is_own(seeder):
                inquiry.own_timeout = error
        else:
            outcome = "unreachable" if isinstance(error, Unreachable) else "failed"
            self._record(seeder, question, outcome, error)
        self.refusals.seeder_failed(question, seeder, error)

    def _record(
        self, seeder: Address, question: Question, outcome: str, error: EagleError | None = None
    ) -> None:
        """Count the outcome of a call, and log when failures begin and end."""
        self._metrics.relays.labels(outcome).inc()
        registry = question.registry
        key = (seeder, registry)
        if error is None and key in self._logged:
            del self._logged[key]
            log.info("registry %s: requests through seeder %s succeed again", registry, seeder)
        elif error is not None and key not in self._logged:
            self._logged[key] = None
            text = "registry %s: request through seeder %s failed: %s"
            log.warning(text, registry, seeder, error)


class _Confirmed(Struct, frozen=True):
    status: int
    at: float
    ttl_s: float


class Refusals:
    """What seeders and origins have refused this node lately."""

    def __init__(self, clock: Clock = monotonic) -> None:
        self._clock = clock
        self._confirmed = BoundedDict[bytes, _Confirmed](_MAX_QUESTIONS)
        self._failed = BoundedDict[bytes, dict[Address, float]](_MAX_QUESTIONS)
        """When each seeder has failed at a question."""
        self._reports = BoundedDict[Address, dict[str, float]](_MAX_QUESTIONS)
        """For each seeder: when each registry has served what had failed there."""

    def is_final(self, question: Question, refusal: Denied) -> bool:
        """Whether a seeder's ``refusal`` goes to the client.

        A refusal of this node's own login does not: its credential helper may have a new password.
        """
        is_own_login = refusal.status == 401 and question.credentials == NODE_CREDENTIALS
        if not (refusal.may_concern_sender or is_own_login):
            return True
        known = self._confirmed.get(_key(question))
        if known is None or known.status != refusal.status:
            return False
        return self._clock() < known.at + known.ttl_s

    def seeder_failed(self, question: Question, seeder: Address, error: EagleError | None) -> None:
        """``seeder`` has no current answer. ``error`` is None if it has a stale one.

        Raises ``error`` if it is a final `Denied`.
        """
        if isinstance(error, Denied) and self.is_final(question, error):
            raise error
        if not isinstance(error, Unreachable):
            key = _key(question)
            self._failed[key] = {**self._failed.get(key, {}), seeder: self._clock()}

    def origin_refused(self, question: Question, refusal: Denied) -> None:
        """The origin has refused this node itself."""
        key = _key(question)
        now = self._clock()
        self._failed.pop(key, None)
        ttl_s = DENIAL_TTL_S
        if (known := self._confirmed.get(key)) is not None and known.status == refusal.status:
            if now < known.at + known.ttl_s:
                return
            ttl_s = min(MAX_DENIAL_TTL_S, 2 * known.ttl_s)
        self._confirmed[key] = _Confirmed(refusal.status, now, ttl_s)

    def served(self, question: Question, node: Address | None = None, age_s: float = 0.0) -> None:
        """The origin has served another ``node``, or else this one, ``age_s`` ago.

        Seeders that have failed before that, or at about the same time, are told so. If ``node``
        is one of them, the origin has recovered, and none of them is at fault.
        """
        if not (self._failed or self._confirmed):
            return
        key = _key(question)
        served_at = self._clock() - age_s
        self._confirmed.pop(key, None)
        failed = self._failed.pop(key, {})
        if node in failed:
            return
        for seeder, failed_at in failed.items():
            if -HEARTBEAT_S <= served_at - failed_at < RECENT_S:
                reports = self._reports.get(seeder) or BoundedDict(MAX_REPORTED)
                reports[question.registry] = served_at
                self._reports[seeder] = reports

    def forget(self) -> None:
        """No 400, 403 or 429 of a seeder is final until the origin has confirmed it again."""
        self._confirmed.clear()

    def take_reports(self, seeder: Address) -> tuple[str, ...]:
        """The registries that have just served others what they did not serve ``seeder``."""
        oldest = self._clock() - RECENT_S
        return tuple(name for name, at in self._reports.pop(seeder, {}).items() if at > oldest)


def _key(question: Question) -> bytes:
    return salted_hash(question.registry, question.subject, credentials=question.credentials)


class Slot:
    """One of the `MAX_CALLS` of ``node``. `CallLimit.slot` makes it."""

    def __init__(self, node: Address, *, is_for_blob: bool) -> None:
        self.node = node
        self.is_for_blob = is_for_blob
        self.granted = asyncio.Event()
        self.released = asyncio.Event()
        self.timer: asyncio.TimerHandle | None = None
        """It releases a slot that is kept after the first reply."""


class _Queue:
    """The slots of one node."""

    def __init__(self) -> None:
        self.used: set[Slot] = set()
        self.others: deque[Slot] = deque()
        self.for_blobs: deque[Slot] = deque()


class CallLimit:
    """Lets `MAX_CALLS` calls wait for the first reply of each node. Further ones queue here.

    A busy node that gets hundreds of calls at once answers none in time. A call that queues has no
    timeout yet. A node that only waits for its origin sends a heartbeat soon, so it gets all calls.

    While either node is short of CPU, the call for a whole blob keeps its slot for its transfers,
    for up to `SILENCE_S`. That holds up only other whole blobs.
    """

    def __init__(self, health: PeerHealth) -> None:
        self._health = health
        self._queues: dict[Address, _Queue] = {}

    @asynccontextmanager
    async def slot(self, node: Address, *, is_for_blob: bool = False) -> AsyncIterator[Slot]:
        """Wait for a slot. It is released by `answered`, or at the end of the block.

        Raises `Unreachable` if another call has done so meanwhile, and `Unavailable` if the path to
        ``node`` is broken.
        """
        queued_at = self._health.now()
        slot = Slot(node, is_for_blob=is_for_blob)
        queue = self._queues.setdefault(node, _Queue())
        (queue.for_blobs if is_for_blob else queue.others).append(slot)
        try:
            self._grant(node)
            await slot.granted.wait()
            self._health.require_reachable(node, since=queued_at)
            yield slot
        finally:
            self._release(slot)

    def answered(self, slot: Slot) -> None:
        """The call has got a reply."""
        if slot.released.is_set() or slot.timer is not None:
            return
        if slot.is_for_blob and (clock.is_overloaded() or self._health.is_overloaded(slot.node)):
            slot.timer = asyncio.get_running_loop().call_later(SILENCE_S, self._release, slot)
            self._grant(slot.node)
        else:
            self._release(slot)

    def _release(self, slot: Slot) -> None:
        slot.released.set()
        if slot.timer is not None:
            slot.timer.cancel()
        if (queue := self._queues.get(slot.node)) is not None:
            queue.used.discard(slot)
            self._grant(slot.node)

    def _grant(self, node: Address) -> None:
        queue = self._queues[node]
        while waiting := queue.others or queue.for_blobs:
            taken = sum(waiting is queue.for_blobs or each.timer is None for each in queue.used)
            if taken >= MAX_CALLS:
                return
            if not (slot := waiting.popleft()).released.is_set():
                queue.used.add(slot)
                slot.granted.set()
        if not queue.used:
            del self._queues[node]
