"""The order of the operations on a blob's files: create, load, close and delete.

They run in threads. Without an order, the deletion of an evicted blob could remove the files of its
next download.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from eagle_node.cache.disk import Disk
from eagle_node.common.errors import DiskFailure, Overloaded
from eagle_node.common.tasks import TaskSet, retrieve_error
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Digest, short_digest

_MAX_BACKGROUND = 8
"""Blobs that are deleted at a time. A thread for each of thousands would leave none for pulls."""
_RETRY_S = 0.25
"""Seconds between attempts to start a thread."""


async def in_thread_soon(work: Callable[[], None]) -> None:
    """Run ``work`` as soon as a thread can start. Files must be deleted in any case."""
    while True:
        with suppress(Overloaded):
            return await start_thread(work)
        await asyncio.sleep(_RETRY_S)


class FileWork:
    """Runs the operations on each blob's files one after the other."""

    def __init__(self, disk: Disk, tasks: TaskSet) -> None:
        self._disk = disk
        self._tasks = tasks
        self._last: dict[Digest, asyncio.Future[Any]] = {}
        self._background: set[asyncio.Task[None]] = set()
        self._queued: dict[Digest, Callable[[], None]] = {}
        """Background work that has not started. It is the last work of its blob."""

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._last or digest in self._queued

    @property
    def has_background_work(self) -> bool:
        """Whether files are being closed or deleted."""
        return bool(self._background)

    async def wait_for_all(self) -> None:
        """Wait until no blob has work, without a limit."""
        while self._last:
            await asyncio.wait(self._last.values())

    async def wait_until_idle(self, digest: Digest) -> None:
        """Wait for the work of one blob. Raises `DiskFailure` at a stall."""
        while digest in self:
            self._start_queued(digest)
            last = self._last[digest]
            await self._disk.wait(last)
            self._forget(digest, last)

    def start[T](self, digest: Digest, work: Awaitable[T]) -> asyncio.Future[T]:
        """Start ``work`` on a blob that is idle."""
        done = asyncio.get_running_loop().create_future()
        self._append(digest, done)
        running = asyncio.ensure_future(work)
        running.add_done_callback(retrieve_error)
        running.add_done_callback(lambda _: done.set_result(None))
        return running

    def in_background(self, digest: Digest, work: Callable[[], None]) -> None:
        """Run ``work`` in a thread, after the earlier work."""
        self._start_queued(digest)
        if len(self._background) < _MAX_BACKGROUND:
            self._spawn(digest, work)
        else:
            self._queued[digest] = work

    def _start_queued(self, digest: Digest) -> None:
        if digest in self._queued:
            self._spawn(digest, self._queued.pop(digest))

    def _spawn(self, digest: Digest, work: Callable[[], None]) -> None:
        before = self._last.get(digest)

        async def run() -> None:
            if before is not None:
                await asyncio.wait([before])
            with suppress(DiskFailure):
                await in_thread_soon(work)

        task = self._tasks.spawn(run(), name=f"files-{short_digest(digest)}")
        self._background.add(task)
        task.add_done_callback(self._start_next)
        self._append(digest, task)

    def _start_next(self, ended: asyncio.Task[None]) -> None:
        self._background.remove(ended)
        if self._queued and len(self._background) < _MAX_BACKGROUND and not ended.cancelled():
            self._spawn(*self._queued.popitem())

    def _append(self, digest: Digest, work: asyncio.Future[Any]) -> None:
        self._last[digest] = work
        work.add_done_callback(partial(self._forget, digest))

    def _forget(self, digest: Digest, work: asyncio.Future[Any]) -> None:
        if self._last.get(digest) is work:
            del self._last[digest]
