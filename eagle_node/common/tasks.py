"""Background tasks, single flight and rate limits."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections import deque
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Hashable,
    Iterable,
    Iterator,
)
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Self

log = logging.getLogger(__name__)
Clock = Callable[[], float]
"""Returns monotonic seconds."""
monotonic: Clock = time.monotonic
failed_tasks: ContextVar[dict[str, str]] = ContextVar("failed_tasks")
"""The error of each failed essential task of this node, by task name."""


class TaskSet:
    """Background tasks that belong to one owner: named, logged when they fail, cancelled together.

    Unlike `asyncio.TaskGroup`, one failure does not end the others: the owner serves many
    independent jobs.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.cancel()

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn(
        self, work: Coroutine[Any, Any, Any], *, name: str, essential: bool = False
    ) -> asyncio.Task[Any]:
        """Start ``work``; an exception that it raises is logged with its name.

        ``essential``: the owner does not work without it. Its failure is noted in `failed_tasks`,
        and the node is not ready from then on.
        """
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(partial(self._finished, essential=essential))
        return task

    async def cancel(self) -> None:
        """Cancel every task and wait until all have ended."""
        while self._tasks:
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._tasks.difference_update(tasks)

    def _finished(self, task: asyncio.Task[Any], *, essential: bool) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("background task %s failed", task.get_name(), exc_info=error)
            if essential:
                failed_tasks.get({})[task.get_name()] = f"{type(error).__name__}: {error}"


async def shield[T](future: asyncio.Future[T]) -> T:
    """Await ``future``. If the caller is cancelled, the future is not, and its owner has the error.

    `asyncio.shield` of Python 3.14 would log that error with a traceback, even if it is handled.
    """
    if not future.done():
        try:
            await asyncio.wait([future])
        finally:
            if future.done():  # it may have ended together with the cancellation
                retrieve_error(future)
    return future.result()


async def run_to_end[T](work: Coroutine[Any, Any, T], *, name: str) -> T:
    """The result of ``work``; a caller that is cancelled waits until it has ended."""
    task = asyncio.create_task(work, name=name)
    try:
        return await wait_to_end(task)
    except asyncio.CancelledError:
        if not task.cancelled() and (error := task.exception()) is not None:
            log.info("cancelled task %s failed: %s", name, error)
        raise


async def wait_to_end[T](running: asyncio.Future[T]) -> T:
    """Await ``running``. If the caller is cancelled, it still waits for the end."""
    try:
        return await shield(running)
    except asyncio.CancelledError:
        while not running.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([running])
        retrieve_error(running)
        raise


def retrieve_error(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the exception of a done future that may have no waiter."""
    if not future.cancelled():
        future.exception()


@asynccontextmanager
async def background[T](
    work: Coroutine[Any, Any, T], *, name: str
) -> AsyncIterator[asyncio.Task[T]]:
    """Run ``work`` as a task until the block ends. Await the task to get its result or error."""
    task = asyncio.create_task(work, name=name)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class Subtasks:
    """Tasks that end with the block of this async context manager.

    The first failure cancels the block and the other tasks, and is raised as it is. A cancellation
    from outside comes before it. `asyncio.TaskGroup` would wait for its tasks, and raise a group.
    """

    def __init__(self) -> None:
        owner = asyncio.current_task()
        assert owner is not None
        self._owner = owner
        self._earlier_cancellations = owner.cancelling()
        self._tasks: set[asyncio.Task[None]] = set()
        self._failure: BaseException | None = None
        self._is_ending = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._is_ending = True
        if self._failure is not None:
            self._owner.uncancel()
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.wait(self._tasks)
        if self._owner.cancelling() > self._earlier_cancellations:
            raise asyncio.CancelledError
        if self._failure is not None and not isinstance(error, Exception):
            raise self._failure

    def start(self, work: Coroutine[Any, Any, None], *, name: str) -> asyncio.Task[None]:
        """Run ``work`` as a task."""
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        failure = None if task.cancelled() else task.exception()
        if failure is not None and self._failure is None:
            self._failure = failure
            if not self._is_ending:
                self._owner.cancel()


async def map_concurrently[T, R](
    work: Callable[[T], Awaitable[R]], items: Iterable[T], *, limit: int
) -> list[R]:
    """The result of ``work`` for each item, in their order. At most ``limit`` run at a time.

    The first error cancels the rest, and is raised as it is.
    """
    queue = deque(enumerate(items))
    results: dict[int, R] = {}

    async def run_queued() -> None:
        while queue:
            index, item = queue.popleft()
            results[index] = await work(item)

    if workers := min(limit, len(queue)):
        async with Subtasks() as tasks:
            await asyncio.wait([tasks.start(run_queued(), name="worker") for _ in range(workers)])
    return [results[index] for index in range(len(results))]


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Whether ``event`` is set within ``timeout_s``."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


def first_error(error: BaseException) -> BaseException:
    """The first leaf of an exception group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


class _Flight[T]:
    """The executions for one key of a `SingleFlight`: the first, and at most one repeat."""

    def __init__(self, first: asyncio.Task[T], is_stale: Callable[[T], bool]) -> None:
        self.outcome: asyncio.Future[T] = first.get_loop().create_future()
        self.callers = 0
        self.started_at = monotonic()
        """Of the latest execution."""
        self._first = first
        self._is_stale = is_stale
        self._repeat: asyncio.Task[T] | None = None
        first.add_done_callback(self._ended)

    @property
    def is_over(self) -> bool:
        return self._first.done() or self.outcome.done()

    def repeat(self, task: asyncio.Task[T]) -> None:
        if self._repeat is not None:
            self._repeat.cancel()
        self._repeat = task
        self.started_at = monotonic()
        task.add_done_callback(self._ended)

    def cancel(self) -> None:
        for each in (self.outcome, self._first, self._repeat):
            if each is not None:
                each.cancel()

    def _ended(self, task: asyncio.Task[T]) -> None:
        error = None if task.cancelled() else task.exception()
        if self.outcome.done():
            return
        if task is not self._first and (task.cancelled() or error or self._is_stale(task.result())):
            return
        if task.cancelled():
            self.outcome.cancel()
        elif error is not None:
            self.outcome.set_exception(error)
        else:
            self.outcome.set_result(task.result())


class SingleFlight[K: Hashable, T]:
    """Concurrent calls with the same key share one execution, like Go's singleflight.

    The work is cancelled when its last caller is. Results are not cached.

    An execution may be stuck, while a new one would succeed. So a caller that comes
    ``repeat_after_s`` later repeats the work beside it, in place of an earlier repeat. All callers
    get the result of a repeat, but neither its error nor a result that ``is_stale``.
    """

    def __init__(
        self,
        name: str,
        *,
        repeat_after_s: float = math.inf,
        is_stale: Callable[[T], bool] = lambda _: False,
    ) -> None:
        self._name = name
        self._is_stale = is_stale
        self._repeat_after_s = repeat_after_s
        self._flights: dict[K, _Flight[T]] = {}

    async def run(self, key: K, work: Callable[[], Awaitable[T]]) -> T:
        """The result of ``work()``, or of the call that is already running for ``key``."""

        async def execute() -> T:
            return await work()

        flight = self._flights.get(key)
        if flight is None or flight.is_over:
            first = asyncio.create_task(execute(), name=self._name)
            flight = self._flights[key] = _Flight(first, self._is_stale)
        elif monotonic() - flight.started_at >= self._repeat_after_s:
            flight.repeat(asyncio.create_task(execute(), name=self._name))
        flight.callers += 1
        try:
            return await shield(flight.outcome)
        finally:
            flight.callers -= 1
            if not flight.callers:
                flight.cancel()
                if self._flights.get(key) is flight:
                    del self._flights[key]


class RateLimit:
    """A token bucket of ``rate`` bytes/s, for the event loop and for threads; 0 is unlimited.

    Callers wait in the order of their calls. ``charge`` deducts bytes that libtorrent has already
    transferred, which delays later callers.
    """

    BURST_S = 0.1
    """Seconds of unused rate that may be saved up."""
    DEBT_S = 1.0
    """Maximum deficit from ``charge``, in seconds of rate, so that it cannot starve ``take``."""
    _RECHECK_S = 0.25
    """A waiting caller notices a new rate within this time."""

    def __init__(self, rate: int, *, clock: Clock = monotonic) -> None:
        self._rate = rate
        self._clock = clock
        self._allowed = rate * self.BURST_S
        """How far ``taken`` may have come by now."""
        self._updated = clock()
        self._lock = threading.Lock()
        self._waiters = 0
        self.taken = 0
        """Bytes taken so far, limited or not."""

    @property
    def rate(self) -> int:
        """Bytes/s; 0 is no limit."""
        return self._rate

    @rate.setter
    def rate(self, rate: int) -> None:
        with self._lock:
            self._refill()
            self._rate = rate
            self._refill()

    @property
    def has_waiters(self) -> bool:
        """Whether a caller waits for its bytes."""
        return self._waiters > 0

    def step(self, maximum: int) -> int:
        """Bytes to move at a time, so that each caller has a turn at least twice a second."""
        if not self._rate:
            return maximum
        turns_per_s = max(2 / self.BURST_S, 2 * self._waiters)
        return min(maximum, max(1024, int(self._rate / turns_per_s)))

    async def take(self, count: int) -> None:
        """Wait until ``count`` bytes may move; a count may be larger than the burst."""
        with self._turn(count) as turn:
            while (delay_s := self._delay_s(turn)) > 0:  # noqa: ASYNC110 - the rate may change
                await asyncio.sleep(min(self._RECHECK_S, delay_s))

    def take_blocking(self, count: int) -> None:
        """`take` for threads."""
        if not self._rate:
            with self._lock:
                self.taken += count
                self._allowed += count
            return
        with self._turn(count) as turn:
            while (delay_s := self._delay_s(turn)) > 0:
                time.sleep(min(self._RECHECK_S, delay_s))

    def charge(self, count: int) -> None:
        """Deduct ``count`` bytes that were already transferred."""
        with self._lock:
            self._refill()
            bound = min(self._allowed, self.taken - self._rate * self.DEBT_S)
            self._allowed = max(bound, self._allowed - count)

    @contextmanager
    def _turn(self, count: int) -> Iterator[int]:
        with self._lock:
            self._refill()
            self.taken += count
            self._waiters += 1
            turn = self.taken
        try:
            yield turn
        finally:
            with self._lock:
                self._waiters -= 1

    def _delay_s(self, turn: int) -> float:
        with self._lock:
            self._refill()
            return (turn - self._allowed) / self._rate if self._rate > 0 else 0.0

    def _refill(self) -> None:
        now = self._clock()
        most = self.taken + self._rate * self.BURST_S
        earned = (now - self._updated) * self._rate
        self._allowed = min(most, self._allowed + earned) if self._rate > 0 else self.taken
        self._updated = now
