"""Notices a disk that stalls or refuses writes. Such a disk is out of use until it works again.

The event loop never touches the cache's disk. Threads do, and nobody waits for one that hangs.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import os
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from eagle_node.common import clock, ticks
from eagle_node.common.errors import DiskFailure
from eagle_node.common.threads import settle, start_thread

log = logging.getLogger(__name__)
STALL_S = 5.0
"""A disk has stalled if one system call takes so long. A busy disk throttles writes for a second or
two; a runtime waits 30 s or more for its next byte."""
_POLLS = 10
"""While tasks wait, one timer looks for a stall so many times in `STALL_S`."""
_PROBE_BYTES = 1 << 20
PROCESS_LIMITS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""Errors that say nothing about a file or its disk."""
_FILE_SYSTEM_LIMITS = (errno.EOPNOTSUPP, errno.EFBIG)
"""Errors of a healthy disk, which cannot do this for this file."""


class _Operation:
    """Records its start in ``running`` during the block. It is cheaper than a generator."""

    __slots__ = ("_running", "_translate")

    def __init__(
        self, running: dict[object, float], translate: Callable[[OSError], Exception] | None
    ) -> None:
        self._running = running
        self._translate = translate

    def __enter__(self) -> None:
        self._running[self] = clock.now()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        del self._running[self]
        if isinstance(error, OSError) and self._translate is not None:
            raise self._translate(error) from error


class Disk:
    """The file system of ``path``; None for files in memory."""

    def __init__(self, path: Path | None, *, stall_s: float = STALL_S) -> None:
        self._path = path
        self._name = "this host's memory" if path is None else f"the disk of {path}"
        self._stall_s = stall_s
        self._running: dict[object, float] = {}
        """When each running operation began."""
        self._waiters: set[asyncio.Future[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._write_error = ""
        self.can_punch = True
        """Whether files can have windows. False once the file system has refused a hole."""
        self.max_file_size = math.inf
        """Bytes; known once the file system has refused more."""

    @property
    def problem(self) -> str:
        """Why the disk takes no new blobs; empty if it does."""
        return self._stall() or self._write_error

    @property
    def waited_s(self) -> float:
        """How long the oldest running operation has taken so far; 0 if none runs."""
        now = clock.now()
        return now - min(self._running.copy().values(), default=now)

    def check(self) -> None:
        """Raise `DiskFailure` while the disk stalls."""
        if stall := self._stall():
            raise DiskFailure(stall)

    def reading(self) -> AbstractContextManager[None]:
        """The block, in a thread, is a system call or a few."""
        return _Operation(self._running, None)

    def writing(self) -> AbstractContextManager[None]:
        """As `reading`. An `OSError` becomes a `DiskFailure`. A faulty disk goes out of use."""
        return _Operation(self._running, self._failure)

    def _failure(self, error: OSError) -> DiskFailure:
        if error.errno in (*PROCESS_LIMITS, *_FILE_SYSTEM_LIMITS):
            return DiskFailure(f"cannot write to {self._name}: {error.strerror}")
        return self.take_out_of_use(str(error.strerror))

    def take_out_of_use(self, reason: str) -> DiskFailure:
        """The disk takes no new blobs until a `probe` succeeds. Returns the error to raise."""
        text = f"cannot write to {self._name}: {reason}"
        if not self._write_error:
            log.warning("%s; pulls pass through until it works again", text)
        self._write_error = text
        return DiskFailure(text)

    async def run[T](self, work: Callable[..., T], /, *arguments: Any) -> T:
        """The result of ``work``, which runs in a thread. Raises `DiskFailure` at a stall.

        It raises `Overloaded` if no thread can start.
        """
        self.check()
        return await self._unless_stalled(start_thread(work, *arguments))

    async def wait(self, running: asyncio.Future[Any]) -> None:
        """Wait until ``running`` is done, whatever its outcome. Raises `DiskFailure` at a stall."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        running.add_done_callback(lambda _: settle(done, None))
        await self._unless_stalled(done)

    async def probe(self) -> None:
        """Take the disk into use again if a write succeeds. Raises `DiskFailure`."""
        if self._write_error:
            await self.run(self._write_probe)
            self._write_error = ""
            log.info("%s can be written again", self._name)

    async def usage(self) -> os.statvfs_result:
        """Free space and inodes. Raises `DiskFailure`."""
        return await self.run(self._usage)

    async def _unless_stalled[T](self, waiter: asyncio.Future[T]) -> T:
        self._waiters.add(waiter)
        if self._timer is None:
            self._schedule_check()
        try:
            return await waiter
        finally:
            self._waiters.remove(waiter)
            if self._timer is not None and not self._waiters:
                self._timer.cancel()
                self._timer = None

    def _schedule_check(self) -> None:
        pause_s = ticks.until_tick(self._stall_s / _POLLS)
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._fail_waiters_at_stall)

    def _fail_waiters_at_stall(self) -> None:
        self._schedule_check()
        if stall := self._stall():
            for waiter in self._waiters:
                settle(waiter, DiskFailure(stall))

    def _usage(self) -> os.statvfs_result:
        assert self._path is not None
        with self.writing():
            self._path.mkdir(parents=True, exist_ok=True)  # somebody may have deleted it
            return os.statvfs(self._path)

    def _write_probe(self) -> None:
        self._usage()
        with self.writing(), tempfile.TemporaryFile(dir=self._path) as file:
            file.write(bytes(_PROBE_BYTES))

    def _stall(self) -> str:
        if (waited_s := self.waited_s) < self._stall_s:
            return ""
        return f"{self._name} has not answered for {waited_s:.0f} s"
