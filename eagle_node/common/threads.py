"""Threads for work that may block for ever, and a signal from threads to the event loop.

There are two ways into a thread, and both are bounded:

- `asyncio.to_thread` is for short work of the node itself, such as reading its data directory. It
  has a few threads (`started_executor`), so work may queue, but it is never refused.
- `start_thread` is for work that waits for a disk, a socket, DNS or a file that the user has named.
  It never queues behind work that hangs, and is refused beyond `MAX_THREADS`.

A database keeps threads of its own, to which its connections belong. A `TlsServer` has its own too.
"""

from __future__ import annotations

import asyncio
import os
import queue
import threading
import traceback
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Self

from eagle_node.common import clock
from eagle_node.common.errors import Overloaded
from eagle_node.common.tasks import retrieve_error

_IDLE_S = 5.0
"""A thread ends after this time without work."""
_NO_THREAD = (
    "this node cannot start a thread; raise its limit of tasks (TasksMax, pids.max, ulimit -u), or "
    "of address space (ulimit -v)"
)
MAX_THREADS = 1024
"""Four times what `common.budget` grants, so only calls that hang can reach it."""
_FILE_SYSTEM_S = 2.0
"""A file system that does not answer for so long counts as hanging."""
_CORES = len(os.sched_getaffinity(0))


class _Pool:
    """Daemon threads, one for each piece of work. So one that hangs holds up nothing."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: list[queue.SimpleQueue[Callable[[], None]]] = []
        self._room = threading.Semaphore(MAX_THREADS)

    def submit(self, work: Callable[[], None]) -> None:
        """Raises `Overloaded` if it needs another thread, and none can start."""
        with self._lock:
            if self._idle:
                self._idle.pop().put(work)
                return
        if not self._room.acquire(blocking=False):
            raise Overloaded(f"{MAX_THREADS} threads of this node wait; check its disk and network")
        inbox: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        inbox.put(work)
        thread = threading.Thread(target=self._serve, args=(inbox,), name="blocking", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            self._room.release()
            raise Overloaded(_NO_THREAD) from error

    def _serve(self, inbox: queue.SimpleQueue[Callable[[], None]]) -> None:
        while True:
            try:
                inbox.get(timeout=_IDLE_S)()
            except queue.Empty:
                with self._lock:
                    if inbox in self._idle:
                        self._idle.remove(inbox)
                        self._room.release()
                        return
            else:
                with self._lock:
                    self._idle.append(inbox)


_pool = _Pool()


def start_thread[T](work: Callable[..., T], /, *arguments: Any) -> asyncio.Future[T]:
    """Run ``work`` in a thread of its own. Cancelling the future does not stop it.

    The process can exit while it runs. The future may be left without a waiter. It has
    `Overloaded` if no thread can start. Who keeps a thread for long takes it from `common.budget`.
    """
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def run() -> None:
        try:
            settle(future, work(*arguments))
        except StopIteration as error:  # no future takes it
            settle(future, RuntimeError(f"{work} has raised {error!r}"))
        except Exception as error:  # noqa: BLE001 - the future's waiter gets it
            traceback.clear_frames(error.__traceback__)  # or they keep files open, and buffers
            settle(future, error)

    try:
        _pool.submit(run)
    except Overloaded as error:
        future.set_exception(error)
        retrieve_error(future)
    return future


class FileAccess[T]:
    """Repeated ``work`` with files that may be on a file system that hangs, such as NFS.

    It runs in one thread at a time, and callers share its outcome. So a hang costs one thread, and
    delays only the callers of its first two seconds.
    """

    def __init__(self, work: Callable[[], T]) -> None:
        self._work = work
        self._running: asyncio.Future[T] | None = None
        self._started_at = 0.0

    async def run(self) -> T:
        """The result of ``work``. Raises its error, `Overloaded`, or `TimeoutError` in a hang."""
        if self._running is None or self._running.done():
            self._running = start_thread(self._work)
            self._started_at = clock.now()
        running = self._running
        with suppress(TimeoutError):
            async with clock.timeout(max(0.0, self._started_at + _FILE_SYSTEM_S - clock.now())):
                await asyncio.wait([running])
        if not running.done():
            raise TimeoutError("its file system does not answer")
        return running.result()


def started_executor(threads: int, name: str) -> ThreadPoolExecutor:
    """An executor whose threads all run already. So no later limit of the system fails its work."""
    executor = ThreadPoolExecutor(threads, thread_name_prefix=name)
    all_run = threading.Event()
    try:
        for _ in range(threads):
            executor.submit(all_run.wait)
    finally:
        all_run.set()
    return executor


@contextmanager
def beside(work: Callable[[], None], *, is_long: bool) -> Iterator[None]:
    """Do ``work`` in another thread during the block, or after it on one core; blocks.

    Work that is not long is not worth a thread. ``work`` must not raise.
    """
    if not is_long or _CORES < 2:
        yield
        work()
        return
    done = threading.Lock()
    done.acquire()

    def run() -> None:
        try:
            work()
        finally:
            done.release()

    try:
        _pool.submit(run)
    except Overloaded:
        run()
    try:
        yield
    finally:
        done.acquire()


def settle[T](future: asyncio.Future[T], outcome: T | Exception) -> None:
    """Give ``future`` its result or error, from any thread. A cancelled one stays so."""

    def deliver() -> None:
        if future.done():
            return
        if isinstance(outcome, Exception):
            future.set_exception(outcome)
            retrieve_error(future)
        else:
            future.set_result(outcome)

    call_in_loop(future.get_loop(), deliver)


def call_in_loop(loop: asyncio.AbstractEventLoop, work: Callable[..., object], *args: Any) -> None:
    """Have ``loop`` call ``work`` soon, from any thread. Nothing happens if it has ended."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(partial(work, *args))


class Signal:
    """Tells tasks that some state has changed. Any thread may `notify`; no change is missed."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._waiters: set[asyncio.Future[None]] = set()
        self._conditions: dict[asyncio.Future[None], Callable[[], bool]] = {}
        """Those of the waiters that have one."""
        self._is_waking = False
        self.version = 0
        self._followers: tuple[Signal, ...] = ()

    @contextmanager
    def following(self, other: Signal) -> Iterator[None]:
        """It also fires with ``other`` during the block."""
        other._followers += (self,)
        try:
            yield
        finally:
            other._followers = tuple(each for each in other._followers if each is not self)

    def notify(self, *_: object) -> None:
        """Wake all who wait. It takes any arguments, so that it serves as a callback."""
        self.version += 1
        for follower in self._followers:
            follower.notify()
        if not self._waiters or self._is_waking:
            return
        is_in_loop = threading.get_ident() == self._loop_thread and self._loop.is_running()
        if is_in_loop and not self._conditions:
            self._wake()
        else:
            self._is_waking = True
            call_in_loop(self._loop, self._wake)

    def changes(self, tick_s: float | None = None) -> AsyncIterator[None]:
        """Yields at once, then after each change, and after ``tick_s`` seconds without one."""
        return _Changes(self, tick_s)

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until ``condition()`` is true. It is called at once, and after each change."""
        async for _ in self.changes():
            if condition():
                return

    async def wait(
        self, seen: int, timeout_s: float | None, condition: Callable[[], bool] | None = None
    ) -> None:
        """Wait until `version` is not ``seen`` any more, or for the timeout.

        It sleeps through changes after which its ``condition`` is false. That costs a tenth of a
        task's wake-up, at most once in a turn of the event loop. The condition must not raise.
        """
        waiter = self._loop.create_future()
        if condition is not None:
            self._conditions[waiter] = condition
        self._waiters.add(waiter)
        timer = None if timeout_s is None else self._loop.call_later(timeout_s, _resolve, waiter)
        try:
            await (waiter if self.version == seen else asyncio.sleep(0))
        finally:
            self._waiters.discard(waiter)
            self._conditions.pop(waiter, None)
            if timer is not None:
                timer.cancel()

    def _wake(self) -> None:
        self._is_waking = False
        for waiter in self._waiters:
            condition = self._conditions.get(waiter)
            if condition is None or condition():
                _resolve(waiter)


def _resolve(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class _Changes:
    """No generator: a loop over it may end anywhere, with nothing left to close."""

    def __init__(self, signal: Signal, tick_s: float | None) -> None:
        self._signal = signal
        self._tick_s = tick_s
        self._seen: int | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> None:
        if self._seen is not None:
            await self._signal.wait(self._seen, self._tick_s)
        self._seen = self._signal.version
