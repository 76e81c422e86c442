"""Reads a blob, whole or partial, as slices of open files that a socket can send directly.

An external blob is a file of containerd's. It counts as verified only while its `FileIdentity` is
unchanged. A reader holds the file open, so it can finish after the file is deleted.

A registry's permission is valid for a cached copy only if this registry has the bytes. Anybody who
knows digest and size can byte_range a registry that answers a HEAD. So a new origin must send the
blob once (`OriginCheck`), and its clients get the cached copy as far as the bytes have matched.
"""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, closing, contextmanager
from pathlib import Path
from typing import BinaryIO, Self

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cache.files import BlobDirectory
from eagle_node.cache.partial_blob import PartialBlob, ranges_to_fetch, read_request
from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable
from eagle_node.common.layout import Layout, Segment, layout_of
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import run_in_thread
from eagle_node.common.values import Digest

_MAX_PREFETCHED = 16
"""Ranges that are requested in advance: twice `download.range_source.MAX_PARALLEL`."""


class FileSlice(Struct, frozen=True):
    """``length`` bytes of an open file from ``offset``; valid until the next slice is asked for."""

    file: BinaryIO
    offset: int
    length: int


class BlobReader:
    """Reads a blob for one client. The blob is not evicted until the reader is closed."""

    def __init__(
        self,
        directory: BlobDirectory,
        layout: Layout,
        partial_blob: PartialBlob | None,
        release: Callable[[], None],
    ) -> None:
        self._directory = directory
        self._layout = layout
        self._partial_blob = partial_blob
        self._release: Callable[[], None] | None = release
        self._prefetch: _RangePrefetch | None = None
        if partial_blob is not None:
            partial_blob.readers += 1

    @property
    def digest(self) -> Digest:
        return self._directory.digest

    @property
    def size(self) -> int:
        """Bytes of the whole blob."""
        return self._layout.size

    @property
    def source(self) -> Source:
        """Where the bytes come from at this moment."""
        return "cache" if self._partial_blob is None else self._partial_blob.source

    def close(self) -> None:
        """Release the blob. Idempotent."""
        if self._release is not None:
            self._release()
            self._release = None
            if self._partial_blob is not None:
                self._partial_blob.readers -= 1
                self._partial_blob.notify()

    @contextmanager
    def prefetching(self, ranges: Sequence[ByteRange]) -> Iterator[None]:
        """Prefetch ``ranges`` while the block reads them in this order."""
        if self._partial_blob is None or len(ranges) < 2:
            yield
            return
        self._prefetch = _RangePrefetch(self._partial_blob, ranges)
        try:
            yield
        finally:
            self._prefetch.close()
            self._prefetch = None

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """The bytes of ``wanted`` in order, as they become readable; use it with `aclosing`.

        Raises the partial blob's error. Raises `Unavailable` if a file was deleted, or if a partly
        read segment is rewritten, because its earlier bytes may have been wrong.
        """
        offset = wanted.start
        with self._requesting(wanted):
            while offset < wanted.stop:
                segment = self._layout.at(offset)
                if self._partial_blob is not None:
                    await self._partial_blob.wait_readable(offset, wanted.stop)
                rewrites = self._rewrites(segment.index)
                path = self._path_of(segment, offset)
                with _open(path) as file:
                    last = min(segment.stop, wanted.stop)
                    while offset < last:
                        byte_range = await self._readable(offset, last)
                        if self._rewrites(segment.index) != rewrites:
                            raise Unavailable(f"the source of {self.digest} was replaced")
                        if (
                            self._partial_blob is not None
                            and self._path_of(segment, offset) != path
                        ):
                            break
                        yield FileSlice(file, byte_range.start - segment.start, byte_range.length)
                        offset = byte_range.stop
                        self._advance(offset)
        if self._prefetch is not None:
            self._prefetch.advance()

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
        chunks = []
        async with aclosing(self.slices(wanted or ByteRange(0, self.size))) as slices:
            async for file_slice in slices:
                file_slice.file.seek(file_slice.offset)
                chunks.append(file_slice.file.read(file_slice.length))
        return b"".join(chunks)

    def _rewrites(self, index: int) -> int:
        return 0 if self._partial_blob is None else self._partial_blob.rewrites(index)

    async def _readable(self, offset: int, stop: int) -> ByteRange:
        if self._partial_blob is None:
            return ByteRange(offset, stop)
        return await self._partial_blob.wait_readable(offset, stop)

    @contextmanager
    def _requesting(self, wanted: ByteRange) -> Iterator[None]:
        if self._partial_blob is not None:
            if wanted.length == self.size:
                self._partial_blob.request_all()
            self._partial_blob.requests[self] = read_request(wanted)
            self._partial_blob.notify()
        try:
            yield
        finally:
            if self._partial_blob is not None:
                self._partial_blob.requests.pop(self, None)
                self._partial_blob.notify()

    def _advance(self, offset: int) -> None:
        if self._partial_blob is not None:
            self._partial_blob.requests[self].offset = offset

    def _path_of(self, segment: Segment, offset: int) -> Path:
        if self._partial_blob is not None:
            return self._partial_blob.path_of(offset)
        return self._directory.segment(segment.index)


class _RangePrefetch:
    """Requests the next ranges of a multi-range read in advance.

    It requests few at a time, because each change of a partial blob scans all requests.
    """

    def __init__(self, partial_blob: PartialBlob, ranges: Sequence[ByteRange]) -> None:
        self._partial_blob = partial_blob
        self._left = deque(ranges_to_fetch(partial_blob.layout, ranges))
        """The range to fetch for each unread range."""
        self._next = deque(dict.fromkeys(self._left))
        """The ranges that are not requested yet."""
        self._wanted: set[ByteRange] = set()
        self._fill()

    def advance(self) -> None:
        """The next range has been read."""
        byte_range = self._left.popleft()
        if byte_range in self._wanted and not (self._left and self._left[0] == byte_range):
            self._forget(byte_range)
            self._fill()

    def close(self) -> None:
        """Cancel all requests."""
        for byte_range in list(self._wanted):
            self._forget(byte_range)
        self._partial_blob.notify()

    def _fill(self) -> None:
        while self._next and len(self._wanted) < _MAX_PREFETCHED:
            byte_range = self._next.popleft()
            self._wanted.add(byte_range)
            self._partial_blob.requests[self, byte_range] = read_request(byte_range)
        self._partial_blob.notify()

    def _forget(self, byte_range: ByteRange) -> None:
        self._wanted.discard(byte_range)
        del self._partial_blob.requests[self, byte_range]


def _open(path: Path) -> BinaryIO:
    try:
        return path.open("rb", buffering=0)
    except OSError as error:
        raise Unavailable(f"cached segment {path.name} cannot be read: {error}") from error


_CHECK_INTERVAL = 16 << 20
"""Bytes between two checks of the file's identity."""
_WITHHELD_BYTES = 1
"""Bytes that are sent after the last check, so that a changed file gives an incomplete body."""


class ExternalFileChanged(Unavailable):
    """An external file is gone, or is not the one that was verified."""


class ExternalFileForbidden(ExternalFileChanged):
    """An external file cannot be opened, though it may be unchanged."""


class FileIdentity(Struct, frozen=True, kw_only=True):
    """The stat(2) fields that change when a file is replaced or modified."""

    device: int
    inode: int
    size: int
    modified_ns: int
    changed_ns: int
    """ctime, which no program can set."""

    @classmethod
    def of(cls, status: os.stat_result) -> Self:
        return cls(
            device=status.st_dev,
            inode=status.st_ino,
            size=status.st_size,
            modified_ns=status.st_mtime_ns,
            changed_ns=status.st_ctime_ns,
        )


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
        if not status.st_nlink:
            # Unlinking changes ctime, but not the content.
            found = replace(found, changed_ns=self.identity.changed_ns)
        if found != self.identity:
            raise ExternalFileChanged(f"{self.path} has changed since it was verified")


class ExternalReader(BlobReader):
    """Reads a blob from an external file."""

    def __init__(self, external: ExternalBlob, directory: BlobDirectory) -> None:
        """`ExternalFileChanged` when the file is not the one that was verified."""
        self._external = external
        self._file = external.open()
        super().__init__(directory, layout_of(external.size), None, self._file.close)

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """The bytes of ``wanted`` in order. Raises `ExternalFileChanged` if the file changes."""
        offset = wanted.start
        while offset < wanted.stop:
            self._external.check(self._file)
            left = wanted.stop - offset
            length = min(
                _CHECK_INTERVAL, left - _WITHHELD_BYTES if left > _WITHHELD_BYTES else left
            )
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
    file = os.fdopen(descriptor, "rb")
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        with closing(file):
            raise ExternalFileChanged(f"{path} is not a file")
    return file


class UnverifiedOrigin(Unavailable):
    """The cached blob came from another origin than the one that authorizes this client."""


class OriginCheck:
    """Checks that an origin has a cached blob, by comparing bytes.

    Readers wait for its progress.
    """

    def __init__(self, reader: BlobReader) -> None:
        """``reader`` reads the cached copy, and is closed at the end."""
        self._reader = reader
        self.matched = 0
        """Length of the prefix that the origin has sent, to this node or to a seeder."""
        self.error: EagleError | None = None
        self.has_ended = False
        self._task: asyncio.Task[None] | None = None
        self._readers = 0
        self._changed = asyncio.Event()

    @property
    def digest(self) -> Digest:
        return self._reader.digest

    @property
    def size(self) -> int:
        return self._reader.size

    @property
    def is_whole(self) -> bool:
        """Whether the whole blob has matched."""
        return self.matched == self.size

    def start(self, task: asyncio.Task[None]) -> None:
        """Attach the task that runs the check. All waiting ends when the task does."""
        self._task = task
        task.add_done_callback(lambda _: self._end())

    async def run(self, compare_all: CompareWithOrigin) -> None:
        """Run ``compare_all``, which calls `compare` or `reached`. Readers get its error."""
        try:
            await compare_all(self)
        except EagleError as error:
            self.error = error

    def _end(self) -> None:
        self.has_ended = True
        self._reader.close()
        self._wake()

    async def compare(self, data: bytes) -> None:
        """Compare the origin's next bytes. Raises `DigestMismatch` if they differ."""
        offset = 0
        byte_range = ByteRange(self.matched, min(self.matched + len(data), self.size))
        async with aclosing(self._reader.slices(byte_range)) as slices:
            async for file_slice in slices:
                sent = data[offset : offset + file_slice.length]
                if await run_in_thread(_read, file_slice) != sent:
                    break
                offset += file_slice.length
        if offset < len(data):
            raise DigestMismatch(f"the origin sent other bytes than those of {self.digest}")
        self.reached(byte_range.stop)

    async def is_content(self, data: bytes) -> bool:
        """Whether ``data`` is the whole blob."""
        return len(data) == self.size and await self._reader.read() == data

    def reached(self, offset: int) -> None:
        """The origin has the bytes before ``offset``."""
        self.matched = max(self.matched, offset)
        self._wake()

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

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


CompareWithOrigin = Callable[[OriginCheck], Awaitable[None]]
"""Feeds a check from the origin or a seeder. Raises an `EagleError` if the blob is not there."""


class OriginCheckReader(BlobReader):
    """Reads a cached blob as far as its origin check has come."""

    def __init__(
        self, reader: BlobReader, origin_check: OriginCheck, directory: BlobDirectory
    ) -> None:
        def release() -> None:
            reader.close()
            origin_check.leave()

        super().__init__(directory, layout_of(reader.size), None, release)
        self._inner = reader
        self._origin_check = origin_check
        origin_check.join()

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """The bytes of ``wanted`` in order, once they have matched."""
        offset = wanted.start
        while offset < wanted.stop:
            stop = min(await self._origin_check.wait_beyond(offset), wanted.stop)
            async with aclosing(self._inner.slices(ByteRange(offset, stop))) as slices:
                async for file_slice in slices:
                    yield file_slice
            offset = stop


def _read(file_slice: FileSlice) -> bytes:
    return os.pread(file_slice.file.fileno(), file_slice.length, file_slice.offset)
