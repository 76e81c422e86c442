"""Reads a blob, whole or partial, as slices of open files that a socket can send directly.

An external blob is a file of containerd's. It counts as verified only while its `FileIdentity` is
unchanged. A reader holds the file open, so it can finish after the file is deleted.

A registry's permission is valid for a cached copy only if this registry has the bytes. Anybody who
knows digest and size can run a registry that answers a HEAD. So a new origin must send the blob
once (`OriginCheck`), and its clients get the cached copy as far as the bytes have matched.
"""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, aclosing, contextmanager, nullcontext
from pathlib import Path
from typing import BinaryIO, Self

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cache.files import BlobDirectory
from eagle_node.cache.partial_blob import PartialBlob, ReadRequest, ranges_to_fetch
from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import run_in_thread
from eagle_node.common.values import Digest

_MAX_PREFETCHED = 16
"""Ranges that are requested in advance: twice as many as are downloaded in parallel.

They are few, because each change of a partial blob scans all requests.
"""
_CHECK_INTERVAL = 16 << 20
"""Bytes between two checks of an external file's identity."""


class FileSlice(Struct, frozen=True):
    """``length`` bytes of an open file from ``offset``; valid until the next slice is asked for."""

    file: BinaryIO
    offset: int
    length: int


class BlobReader(ABC):
    """Reads a blob for one client. The blob is not evicted until the reader is closed."""

    def __init__(self, digest: Digest, size: int, *on_close: Callable[[], None]) -> None:
        self.digest = digest
        self.size = size
        self._on_close = on_close

    @property
    def source(self) -> Source:
        """Where the bytes come from at this moment."""
        return "cache"

    def close(self) -> None:
        """Release the blob. Idempotent."""
        on_close, self._on_close = self._on_close, ()
        for release in on_close:
            release()

    def prefetching(self, ranges: Sequence[ByteRange]) -> AbstractContextManager[None]:
        """Prefetch ``ranges`` while the block reads them in this order."""
        return nullcontext()

    @abstractmethod
    def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """The bytes of ``wanted`` in order, as they become readable; use it with `aclosing`.

        Raises the download's error, or `Unavailable` if a file was deleted or changed.
        """

    async def chunks(self, wanted: ByteRange, max_size: int) -> AsyncGenerator[bytes, None]:
        """The bytes of ``wanted`` in order, at most ``max_size`` at a time; errors as `slices`."""
        async with aclosing(self.slices(wanted)) as slices:
            async for file_slice in slices:
                offset, stop = file_slice.offset, file_slice.offset + file_slice.length
                while offset < stop:
                    count = min(max_size, stop - offset)
                    chunk = await run_in_thread(os.pread, file_slice.file.fileno(), count, offset)
                    if not chunk:
                        raise Unavailable(f"{self.digest} was truncated while it was read")
                    offset += len(chunk)
                    yield chunk

    async def read(self, wanted: ByteRange | None = None) -> bytes:
        """The bytes of ``wanted`` (default: all) in memory; for small blobs."""
        async with aclosing(self.slices(wanted or ByteRange(0, self.size))) as slices:
            return b"".join([os.pread(s.file.fileno(), s.length, s.offset) async for s in slices])


class CommittedReader(BlobReader):
    """Reads a whole blob from the cache's own files."""

    def __init__(self, directory: BlobDirectory, size: int, release: Callable[[], None]) -> None:
        super().__init__(directory.digest, size, release)
        self._directory = directory

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        for segment in layout_of(self.size).covering(wanted.start, wanted.stop):
            start, stop = max(wanted.start, segment.start), min(wanted.stop, segment.stop)
            with _open(self._directory.segment(segment.index)) as file:
                yield FileSlice(file, start - segment.start, stop - start)


class PartialBlobReader(BlobReader):
    """Requests bytes of a partial blob, and reads them as they arrive."""

    def __init__(self, partial_blob: PartialBlob, release: Callable[[], None]) -> None:
        super().__init__(partial_blob.digest, partial_blob.layout.size, release, self._leave)
        self._blob = partial_blob
        self._ahead: deque[ByteRange] = deque()
        """The range to fetch for each unread range of `prefetching`."""
        self._prefetched: list[ByteRange] = []
        partial_blob.readers += 1

    @property
    def source(self) -> Source:
        return self._blob.source

    @contextmanager
    def prefetching(self, ranges: Sequence[ByteRange]) -> Iterator[None]:
        if len(ranges) > 1:
            self._ahead.extend(ranges_to_fetch(self._blob.layout, ranges))
            self._prefetch()
        try:
            yield
        finally:
            self._ahead.clear()
            self._prefetch()

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """Fails if a partly read segment is rewritten: its earlier bytes may have been wrong."""
        blob = self._blob
        if wanted.length == self.size:
            blob.request_all()
        with blob.requesting(wanted) as request:
            while request.offset < wanted.stop:
                segment = blob.layout.at(request.offset)
                path, stop = await blob.wait_readable(request.offset, wanted.stop)
                rewrites, current = blob.rewrites[segment.index], path
                with _open(path) as file:
                    while current == path:
                        yield FileSlice(file, request.offset - segment.start, stop - request.offset)
                        request.offset = stop
                        if stop in (segment.stop, wanted.stop):
                            break
                        current, stop = await blob.wait_readable(stop, wanted.stop)
                        if blob.rewrites[segment.index] != rewrites:
                            raise Unavailable(f"the source of {self.digest} was replaced")
        if self._ahead:
            self._ahead.popleft()
            self._prefetch()

    def _prefetch(self) -> None:
        """Request the next ranges of `_ahead`, and no others."""
        before, self._prefetched = self._prefetched, [*dict.fromkeys(self._ahead)][:_MAX_PREFETCHED]
        if self._prefetched != before:
            for each in set(before).difference(self._prefetched):
                del self._blob.requests[self, each]
            for each in self._prefetched:
                self._blob.requests[self, each] = ReadRequest(each, each.start)
            self._blob.notify()

    def _leave(self) -> None:
        self._blob.readers -= 1
        self._blob.notify()


def _open(path: Path) -> BinaryIO:
    try:
        return path.open("rb", buffering=0)
    except OSError as error:
        raise Unavailable(f"cached segment {path.name} cannot be read: {error}") from error


class ExternalFileChanged(Unavailable):
    """An external file is gone, or is not the one that was verified."""


class ExternalFileForbidden(ExternalFileChanged):
    """An external file cannot be opened, though it may be unchanged."""


class FileIdentity(Struct, frozen=True):
    """The stat(2) fields that change when a file is replaced or modified."""

    device: int
    inode: int
    size: int
    modified_ns: int
    changed_ns: int
    """ctime, which no program can set."""

    @classmethod
    def of(cls, found: os.stat_result) -> Self:
        return cls(found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)


class ExternalBlob(Struct, frozen=True, kw_only=True):
    """A whole blob in a file that was verified while it had this identity."""

    digest: Digest
    path: Path
    identity: FileIdentity

    @property
    def size(self) -> int:
        return self.identity.size

    def open(self) -> BinaryIO:
        """The file, for reading; `ExternalFileChanged` when it is not the one that was verified."""
        file = open_regular(self.path)
        try:
            self.check(file)
        except BaseException:
            file.close()
            raise
        return file

    def check(self, file: BinaryIO) -> None:
        """Raise `ExternalFileChanged` unless the open file still has the identity."""
        status = os.fstat(file.fileno())
        found = FileIdentity.of(status)
        if not status.st_nlink:  # unlinking changes ctime, but not the content
            found = replace(found, changed_ns=self.identity.changed_ns)
        if found != self.identity:
            raise ExternalFileChanged(f"{self.path} has changed since it was verified")


class ExternalReader(BlobReader):
    """Reads a blob from an external file. Raises `ExternalFileChanged` if the file changes."""

    def __init__(self, external: ExternalBlob) -> None:
        self._external = external
        self._file = external.open()
        super().__init__(external.digest, external.size, self._file.close)

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """The last byte follows a check of its own, so a changed file gives an incomplete body."""
        offset = wanted.start
        while offset < wanted.stop:
            self._external.check(self._file)
            length = min(_CHECK_INTERVAL, max(wanted.stop - offset - 1, 1))
            yield FileSlice(self._file, offset, length)
            offset += length


def open_regular(path: Path) -> BinaryIO:
    """A regular file for reading; `ExternalFileChanged` when there is none that can be read."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        if error.errno == errno.ENOENT:
            raise ExternalFileChanged(f"{path} is gone") from error
        if error.errno == errno.ELOOP:
            raise ExternalFileChanged(f"{path} is a link") from error
        raise ExternalFileForbidden(f"{path} cannot be read: {error.strerror}") from error
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise ExternalFileChanged(f"{path} is not a file")
    return os.fdopen(descriptor, "rb")


class UnverifiedOrigin(Unavailable):
    """The cached blob came from another origin than the one that authorizes this client."""


class OriginCheck:
    """Checks that an origin has a cached blob, by comparing bytes. Readers wait for its progress.

    ``reader`` reads the cached copy, and is closed at the end.
    """

    def __init__(self, reader: BlobReader) -> None:
        self._reader = reader
        self.digest = reader.digest
        self.size = reader.size
        self.matched = 0
        """Length of the prefix that the origin has sent, to this node or to a seeder."""
        self.error: EagleError | None = None
        self.has_ended = False
        self._task: asyncio.Task[None] | None = None
        self._readers = 0
        self._changed = asyncio.Event()

    @property
    def is_whole(self) -> bool:
        """Whether the whole blob has matched."""
        return self.matched == self.size

    def start(self, task: asyncio.Task[None]) -> None:
        """Attach the task that calls `compare` or `reached`. All waiting ends when it does."""
        self._task = task
        task.add_done_callback(self._end)

    async def compare(self, data: bytes) -> None:
        """Compare the origin's next bytes. Raises `DigestMismatch` if they differ."""
        wanted = ByteRange(self.matched, min(self.matched + len(data), self.size))
        if b"".join([chunk async for chunk in self._reader.chunks(wanted, len(data))]) != data:
            raise DigestMismatch(f"the origin sent other bytes than those of {self.digest}")
        self.reached(wanted.stop)

    async def is_content(self, data: bytes) -> bool:
        """Whether ``data`` is the whole blob."""
        return len(data) == self.size and await self._reader.read() == data

    def reached(self, offset: int) -> None:
        """The origin has the bytes before ``offset``."""
        self.matched = max(self.matched, offset)
        self._changed.set()
        self._changed.clear()

    async def wait_beyond(self, offset: int) -> int:
        """Wait until more than ``offset`` bytes have matched, and return their number."""
        while self.matched <= offset:
            if self.has_ended:
                raise self.error or Unavailable(f"{self.digest} was not compared to its end")
            await self._changed.wait()
        return self.matched

    def join(self) -> None:
        """Add a reader."""
        self._readers += 1

    def leave(self) -> None:
        """Remove a reader. The last one cancels an unfinished check."""
        self._readers -= 1
        if not self._readers and self._task is not None and not self.is_whole:
            self.has_ended = True
            self._task.cancel()

    def _end(self, _: object) -> None:
        self.has_ended = True
        self._reader.close()
        self._changed.set()


CompareWithOrigin = Callable[[OriginCheck], Awaitable[None]]
"""Feeds a check from the origin or a seeder. Raises an `EagleError` if the blob is not there."""


class OriginCheckReader(BlobReader):
    """Reads a cached blob as far as its origin check has come."""

    def __init__(self, reader: BlobReader, origin_check: OriginCheck) -> None:
        super().__init__(reader.digest, reader.size, reader.close, origin_check.leave)
        self._inner = reader
        self._origin_check = origin_check
        origin_check.join()

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        offset = wanted.start
        while offset < wanted.stop:
            stop = min(await self._origin_check.wait_beyond(offset), wanted.stop)
            async with aclosing(self._inner.slices(ByteRange(offset, stop))) as slices:
                async for file_slice in slices:
                    yield file_slice
            offset = stop
