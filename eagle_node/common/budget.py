"""The node's memory and threads. Whoever keeps some for another host **claims** them here.

`Budget` has a `Pool` of bytes for each kind of work; a thread counts as `THREAD_BYTES`. Work of one
kind waits for work of another, so one pool for all could deadlock. One host gets at most its
**share** of a pool.

    async with current_budget().uploads.use(host_of(sock), THREAD_BYTES, TcpPace(sock)):
        await start_thread(send)

Work that has not begun **waits** for room (`Pool.use`). Bytes that are here already are **charged**
(`Claim.resize`), and other claims are ended for them.

Programs of one user or address share a share, so that alone does not protect them from each other.
While work waits, a pool therefore ends claims that do not move: those that their own host stalls,
and slow ones of a host that has more than the one that waits. Without such pressure it ends none,
and costs no timer.

All of it belongs to the event loop.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import logging
import math
import mmap
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import asynccontextmanager, suppress
from dataclasses import fields, is_dataclass
from typing import Self
from weakref import WeakKeyDictionary

from msgspec import Struct
from msgspec.structs import astuple
from yarl import URL

from eagle_node.common.buffers import MAX_BATCH
from eagle_node.common.errors import Overloaded
from eagle_node.common.layout import MAX_PIECE_SIZE
from eagle_node.common.tasks import monotonic
from eagle_node.common.text import format_size

log = logging.getLogger(__name__)
THREAD_BYTES = 2 << 20
"""What a thread costs, with its buffer."""
MAX_WAITERS = 768
"""By default, so many claims wait for a pool. Each has a request in memory."""
_SHARE = 0.75
"""The part of a pool that one host may have."""
_SHED = 8
"""An overdrawn pool ends stalled claims for 1/N of its size more: choosing takes a sort."""
_TICK_S = 0.1
"""Claims are measured at this interval while others wait. A late tick counts as one."""
_GRACE_S = 2.0
"""A claim that is so far behind its minimum rate may be ended."""
_MIN_GRACE_S = 0.2
"""The grace of a stalled claim falls to this while the queue grows."""
_CREDIT_S = 1.0
"""A claim can be at most so far ahead of its minimum rate. A new one has not stalled yet."""
_MIN_RATE = 32 << 10
"""Bytes/s below which a claim is slow."""
_MIN_STALLING_RATE = 1 << 20
"""Bytes/s that a host must take if it is the bottleneck."""
_LONG_QUEUE = 32
"""From this length on, grace is shorter, and every second turn goes to the newest waiter."""
_REPORT_S = 60.0
"""A pool reports a shortage for so long, and logs it once in that time."""
_OBJECT_BYTES = 64
_GARBAGE_BYTES = 16 << 20
"""Garbage is collected when the process has grown by so much, or by a sixteenth."""
_GARBAGE_STEP = 4 << 20
"""The size of the process is read each time that claims of so many bytes have ended."""


class Pace:
    """How the work of a claim moves.

    ``moved`` returns its bytes so far. ``is_stalled`` tells whether it waits for its own host now,
    so that ending it hurts nobody else.
    """

    def __init__(
        self, moved: Callable[[], int] = int, is_stalled: Callable[[], bool] = bool
    ) -> None:
        self.moved = moved
        self.is_stalled = is_stalled


UNKNOWN_PACE = Pace()
"""Of work that should end soon, and that its host does not delay."""
STALLED = Pace(is_stalled=lambda: True)
"""Of work that only waits for its host."""


class Claim:
    """Bytes of a pool that are kept for ``host``; a context manager that releases them."""

    def __init__(self, pool: Pool, host: str, size: int, pace: Pace) -> None:
        self._pool = pool
        self.host = host
        self.size = size
        self.end: Callable[[], object] = _do_nothing
        """Makes its work let go of the bytes. The pool calls it after it has taken them back."""
        self.pace = pace
        self.excused_s = 0.0
        """Seconds for which others may still wait before its pace counts."""
        self.renew()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        """Give the bytes back. It may be called again."""
        self.end = _do_nothing  # both refer to its work, which would wait for the collector
        self.pace = UNKNOWN_PACE
        self._pool.release(self)

    def resize(self, size: int) -> None:
        """It keeps ``size`` bytes from now on. That may end claims, also this one."""
        self._pool.resize(self, size)

    async def retake(self, size: int) -> None:
        """Give the bytes back, and wait for ``size`` bytes as `Pool.take` does."""
        self._pool.release(self)
        self.size = size
        self.renew()
        await self._pool.grant(self)

    @asynccontextmanager
    async def cancelling(self) -> AsyncIterator[None]:
        """If the claim is ended during the block, that is cancelled, and raises `Overloaded`."""
        deadline = asyncio.timeout(None)
        try:
            async with deadline:
                self.end = lambda: deadline.reschedule(0)
                yield
        except TimeoutError:
            if not deadline.expired():
                raise
            raise self._pool.error() from None
        finally:
            self.end = _do_nothing

    def renew(self) -> None:
        """Its age and its pace count from now on."""
        self.since = monotonic()
        self.slow_s = 0.0
        """Seconds that it is behind `_MIN_RATE`."""
        self.stalled_s = 0.0
        """Seconds that its host has held it behind `_MIN_STALLING_RATE`."""
        self._moved: int | None = None

    def measure(self) -> None:
        """One tick has passed."""
        if self.excused_s > 0:
            self.excused_s -= _TICK_S
            return
        moved = self.pace.moved()
        step = 0 if self._moved is None else max(0, moved - self._moved)
        self._moved = moved
        self.slow_s = max(-_CREDIT_S, self.slow_s + _TICK_S - step / _MIN_RATE)
        self.stalled_s = max(-_CREDIT_S, self.stalled_s + _TICK_S - step / _MIN_STALLING_RATE)
        if not self.pace.is_stalled():
            self.stalled_s = min(0.0, self.stalled_s)


def _do_nothing() -> None:
    pass


class Pool:
    """``limit`` bytes for one kind of work. ``name`` is that of the work, in the plural.

    A claim that waits is granted to a host that has no other, even if it is larger than a share.
    """

    def __init__(
        self,
        name: str,
        limit: int,
        *,
        share: float = _SHARE,
        max_waiters: float = MAX_WAITERS,
        min_grace_s: float = _MIN_GRACE_S,
    ) -> None:
        self.name = name
        self.limit = limit
        self.share = int(limit * share)
        """Bytes that one host may have."""
        self.used = 0
        self._max_waiters = max_waiters
        self._min_grace_s = min_grace_s
        self._claims: dict[Claim, None] = {}
        self._held: Counter[str] = Counter()
        self._queues: dict[str, dict[Claim, asyncio.Future[bool]]] = {}
        """The waiters of each host, oldest first. The host that was served last comes last."""
        self._waiters = 0
        self._is_turn_of_newest = False
        self._timer: asyncio.TimerHandle | None = None
        self._shortage = (-math.inf, "")

    @property
    def shortage(self) -> str:
        """What it has lately ended or refused, and for whom; empty if nothing."""
        at, text = self._shortage
        return text if monotonic() - at < _REPORT_S else ""

    @property
    def is_crowded(self) -> bool:
        """Whether more than half of it is in use. Any thread may ask."""
        return 2 * self.used > self.limit

    @property
    def has_waiters(self) -> bool:
        """Whether work waits for it. Any thread may ask."""
        return self._waiters > 0

    def buffer_size(self, wanted: int) -> int:
        """Bytes of a thread's buffer, which holds a piece. Any thread may call it.

        A large one pays only while few threads share the CPU. So it is halved with each eighth of
        the pool that is in use.
        """
        halvings = 8 * max(0, self.used - THREAD_BYTES) // self.limit
        return min(wanted, max(MAX_PIECE_SIZE, MAX_BATCH >> halvings))

    @asynccontextmanager
    async def use(self, host: str, size: int, pace: Pace = UNKNOWN_PACE) -> AsyncIterator[Claim]:
        """Wait for ``size`` bytes, and keep them during the block.

        Raises `Overloaded` if too many wait, or after it has cancelled the block to end the claim.
        """
        with await self.take(host, size, pace) as claim:
            async with claim.cancelling():
                yield claim

    @asynccontextmanager
    async def charged(
        self, host: str, size: int, pace: Pace = UNKNOWN_PACE
    ) -> AsyncIterator[Claim]:
        """As `use`, for bytes that cannot wait. It may end claims for them, also the new one."""
        with self.empty_claim(host, pace) as claim:
            async with claim.cancelling():
                claim.resize(size)
                yield claim

    async def take(self, host: str, size: int, pace: Pace = UNKNOWN_PACE) -> Claim:
        """Wait for ``size`` bytes, or raise `Overloaded`. The caller sets `Claim.end` at once."""
        claim = Claim(self, host, size, pace)
        await self.grant(claim)
        return claim

    async def grant(self, claim: Claim) -> None:
        """For `take` and `Claim.retake`."""
        if claim.host not in self._queues and self._has_room(claim) and not self._is_owed:
            self._add(claim)
            return
        try:
            is_granted = await self._enqueue(claim)
        except asyncio.CancelledError:
            self._dequeue(claim)
            claim.release()
            raise
        if not is_granted or claim not in self._claims:
            raise self.error()

    def try_take(self, host: str, size: int) -> Claim | None:
        """A claim if there is room now. For a pool in which nothing waits, and nothing is ended."""
        claim = Claim(self, host, size, UNKNOWN_PACE)
        if not self._has_room(claim):
            return None
        self._add(claim)
        return claim

    def empty_claim(self, host: str, pace: Pace = UNKNOWN_PACE) -> Claim:
        """A claim for bytes that cannot wait. The caller sets `Claim.end`, then resizes it."""
        claim = Claim(self, host, 0, pace)
        self._add(claim)
        return claim

    def resize(self, claim: Claim, size: int) -> None:
        """For `Claim.resize`."""
        if claim not in self._claims:
            return
        growth = size - claim.size
        claim.size = size
        self._count(claim.host, growth)
        if growth > 0:
            self._shed(claim.host)
        self._admit()

    def release(self, claim: Claim) -> None:
        """For `Claim.release`."""
        if claim in self._claims:
            self._remove(claim)
            self._admit()

    def error(self) -> Overloaded:
        """The error of work that it has refused or ended."""
        return Overloaded(f"this node has no memory for more {self.name}; try again")

    # Counting

    def _has_room(self, claim: Claim) -> bool:
        fits = self.used + claim.size <= self.limit or not self.used
        return fits and self._is_within_share(claim)

    def _is_within_share(self, claim: Claim) -> bool:
        held = self._held[claim.host]
        return held + claim.size <= self.share or not held

    def _add(self, claim: Claim) -> None:
        self._claims[claim] = None
        self._count(claim.host, claim.size)

    def _remove(self, claim: Claim) -> None:
        del self._claims[claim]
        self._count(claim.host, -claim.size)
        _garbage.add(claim.size)

    def _count(self, host: str, size: int) -> None:
        self.used += size
        self._held[host] += size
        if not self._held[host]:
            del self._held[host]

    def _end(self, claim: Claim) -> None:
        if claim in self._claims:
            self._remove(claim)
            claim.end()

    def _note_shortage(self, host: str) -> None:
        if not self.shortage:
            text = f"{self.name} have used up their {format_size(self.limit)}, or a host's share"
            text += f"; some of {host} were ended or refused"
            self._shortage = monotonic(), text
            log.info("%s", text)

    # Overdrafts

    def _shed(self, host: str) -> None:
        """End claims if ``host`` is above its share, or the pool above its limit."""
        if self._held[host] > self.share:
            own = (each for each in self._claims if each.host == host)
            self._end_some(own, self._held[host] - self.share)
        if self.used > self.limit:
            self._end_some(self._claims, self.used - self.limit)

    def _end_some(self, claims: Iterable[Claim], excess: int) -> None:
        """Stalled claims go first: the large and old. Of the others, the large and new go."""
        now = monotonic()

        def rank(claim: Claim) -> tuple[bool, int, float, float]:
            age_s = now - claim.since
            is_stalled = age_s > _CREDIT_S and claim.pace.is_stalled()
            cost = claim.size * age_s if is_stalled else claim.size
            return is_stalled, self._held[claim.host], cost, claim.since

        enough = self.used - excess
        target = enough - self.limit // _SHED
        ranks = {each: rank(each) for each in claims if each.size}
        for claim in sorted(ranks, key=ranks.__getitem__, reverse=True):
            is_stalled = ranks[claim][0]
            if self.used <= (target if is_stalled else enough):
                return
            if not claim.pace.is_stalled():
                self._note_shortage(claim.host)
            self._end(claim)

    # The queue

    @property
    def _is_owed(self) -> bool:
        """Whether a waiter lacks only room in the pool. Smaller claims must not pass it."""
        return any(self._is_within_share(self._first_of(host)) for host in self._queues)

    def _enqueue(self, claim: Claim) -> asyncio.Future[bool]:
        loop = asyncio.get_running_loop()
        is_granted: asyncio.Future[bool] = loop.create_future()
        self._queues.setdefault(claim.host, {})[claim] = is_granted
        self._waiters += 1
        if self._waiters > self._max_waiters:
            longest = max(self._queues.values(), key=len)
            oldest = next(iter(longest))
            self._note_shortage(oldest.host)
            self._answer(oldest, is_granted=False)
        self._admit()
        self._timer = self._timer or loop.call_later(_TICK_S, self._tick)
        return is_granted

    def _dequeue(self, claim: Claim) -> asyncio.Future[bool] | None:
        queue = self._queues.get(claim.host, {})
        if claim not in queue:
            return None
        self._waiters -= 1
        if len(queue) == 1:
            del self._queues[claim.host]
        return queue.pop(claim)

    def _answer(self, claim: Claim, *, is_granted: bool) -> None:
        waiting = self._dequeue(claim)
        if waiting is None or waiting.done():
            return
        waiting.set_result(is_granted)
        if is_granted:
            claim.renew()
            self._add(claim)
            self._is_turn_of_newest = not self._is_turn_of_newest
            if claim.host in self._queues:
                self._queues[claim.host] = self._queues.pop(claim.host)

    def _first_of(self, host: str) -> Claim:
        """The host's next waiter. So a new request need not wait until a flood has drained."""
        queue = self._queues[host]
        if self._is_turn_of_newest and len(queue) >= _LONG_QUEUE:
            return next(reversed(queue))
        return next(iter(queue))

    def _next_waiter(self) -> Claim | None:
        """That of the host that has least."""
        if not self._queues:
            return None
        hosts = (host for host in self._queues if host not in self._held)
        return self._first_of(next(hosts, None) or min(self._queues, key=self._held.__getitem__))

    def _admit(self) -> None:
        while (waiter := self._next_waiter()) is not None and self._has_room(waiter):
            self._answer(waiter, is_granted=True)

    def _tick(self) -> None:
        self._timer = None
        if not self._waiters:
            return
        self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._tick)
        for claim in self._claims:
            claim.measure()
        self._admit()
        while (waiter := self._next_waiter()) and (victim := self._victim_for(waiter)):
            self._note_shortage(victim.host)
            self._end(victim)
            self._admit()

    def _victim_for(self, waiter: Claim) -> Claim | None:
        """The claim that is furthest behind, of those whose end helps ``waiter``."""
        claims = [each for each in self._claims if each.size]
        if not self._is_within_share(waiter):
            claims = [each for each in claims if each.host == waiter.host]
        grace_s = max(self._min_grace_s, _GRACE_S * min(1.0, _LONG_QUEUE / self._waiters))
        if stalled := [each for each in claims if each.stalled_s >= grace_s]:
            return max(stalled, key=lambda each: each.stalled_s)
        held = self._held[waiter.host]
        fair = held + waiter.size if held else 0
        slow = (each for each in claims if each.slow_s >= _GRACE_S and self._held[each.host] > fair)
        return max(slow, key=lambda each: (self._held[each.host], each.slow_s), default=None)


class _Garbage:
    """Frees what ended work has left behind, when the process has grown.

    An exception keeps the buffers of its frames in a cycle. Python's collector counts objects, not
    bytes, so it would let a flood of failures pile up gigabytes.
    """

    def __init__(self) -> None:
        self._released = 0
        self._resident = _resident_bytes()
        """After the last collection, or less if it has been less since."""

    def add(self, size: int) -> None:
        self._released += size
        if self._released < _GARBAGE_STEP:
            return
        self._released = 0
        resident = _resident_bytes()
        self._resident = min(self._resident, resident)
        if resident > self._resident + max(_GARBAGE_BYTES, self._resident // 16):
            self._resident = resident
            asyncio.get_running_loop().call_soon(self.collect)

    def collect(self) -> None:
        gc.collect()
        with suppress(AttributeError):  # only glibc has it
            ctypes.CDLL(None).malloc_trim(0)
        self._resident = _resident_bytes()


def free_garbage() -> None:
    """Collect cycles, and give free memory back to the system. Growth counts from here on."""
    _garbage.collect()


def _resident_bytes() -> int:
    """0 if no file can be opened now."""
    with suppress(OSError), open("/proc/self/statm", "rb", buffering=0) as sizes:
        return int(sizes.read().split()[1]) * mmap.PAGESIZE
    return 0


_garbage = _Garbage()


class Budget:
    """The pools of one node. ``docs/threat-model.md`` lists them for operators."""

    def __init__(self) -> None:
        self.connections = Pool("connections", 48 << 20)
        """Accepted connections, with the requests and responses in their buffers."""
        self.handshakes = Pool("handshakes", 24 << 20, max_waiters=math.inf, min_grace_s=_GRACE_S)
        """Connections that have not proved the key. Their waiters count as `connections`."""
        self.responses = Pool("responses", 64 * THREAD_BYTES)
        """Blobs and forwarded bodies on their way to clients."""
        self.paused_responses = Pool("paused responses", 64 << 20)
        """Those that have given up their thread for a while. Without room here they keep it."""
        self.uploads = Pool("uploads", 64 * THREAD_BYTES)
        """Transfers to other nodes."""
        self.small_blobs = Pool("small blobs for members", 48 << 20, max_waiters=math.inf)
        """Those in replies to calls. All hosts of a wave may wait for one."""
        self.transfers = Pool("transfers from nodes", 64 * THREAD_BYTES)
        self.downloads = Pool("downloads from registries", 32 * THREAD_BYTES)
        self.blobs = Pool("blobs on their way", 64 << 20)
        """The tasks and the state of downloads, also of those that wait."""
        self.requests = Pool("requests to registries", 64 << 20)
        self.windows = Pool("windows", 96 << 20, share=1.0)
        """Blobs that pass through memory."""
        self.documents = Pool("documents", 24 << 20)
        """Manifests, lists of files and tokens: those that arrive, and those that are cached."""
        self.tickets = Pool("tickets", 8 << 20)
        self.reports = Pool("reports", 128 << 20)
        """What a tracker keeps for the page of roll-outs: enough for 10,000 nodes."""

    @property
    def pools(self) -> list[Pool]:
        """All of them."""
        return list(vars(self).values())


_budgets: WeakKeyDictionary[asyncio.AbstractEventLoop, Budget] = WeakKeyDictionary()


def current_budget() -> Budget:
    """The budget of the running event loop, of which a node has one."""
    loop = asyncio.get_running_loop()
    if loop not in _budgets:
        _budgets[loop] = Budget()
    return _budgets[loop]


def renew_budget() -> None:
    """Give the running loop a new budget. The old one refers to the caches of a former node."""
    _budgets.pop(asyncio.get_running_loop(), None)


class DocumentCache[K, V](MutableMapping[K, V]):
    """A `BoundedDict` for what other hosts have sent. Its texts are charged to `Budget.documents`.

    That pool drops entries when it needs their bytes. All caches together have one share of it.
    """

    def __init__(self, max_size: int) -> None:
        self._max_size = max_size
        self._entries: dict[K, tuple[V, Claim]] = {}

    def __getitem__(self, key: K) -> V:
        return self._entries[key][0]

    def __setitem__(self, key: K, value: V) -> None:
        self.pop(key, None)
        if len(self) >= self._max_size:
            del self[next(iter(self))]
        claim = current_budget().documents.empty_claim("the caches", STALLED)
        claim.end = lambda: self.pop(key)
        self._entries[key] = value, claim
        claim.resize(bytes_of((key, value)))

    def __delitem__(self, key: K) -> None:
        _, claim = self._entries.pop(key)
        claim.release()

    def __iter__(self) -> Iterator[K]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


def bytes_of(value: object) -> int:
    """About the memory of a value that consists of texts, collections, structs and errors."""
    match value:
        case str() | bytes():
            return _OBJECT_BYTES + len(value)
        case URL():
            return bytes_of(str(value))
        case Struct():
            return bytes_of(astuple(value))
        case Mapping():
            return bytes_of([*value.keys(), *value.values()])
        case tuple() | list() | set() | frozenset():
            return _OBJECT_BYTES + sum(map(bytes_of, value))
        case Exception():
            return bytes_of((value.args, vars(value)))
    if is_dataclass(value):
        return bytes_of([getattr(value, each.name) for each in fields(value)])
    return _OBJECT_BYTES
