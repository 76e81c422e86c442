"""Reads a blob, whole or partial, as slices of open files that a socket can send directly.

A blob may also lie in a file of containerd's. The file is known by its identity: whoever replaces,
truncates or writes to it changes that, and what was verified of it holds no more. A reader keeps
the file open, so one that is removed meanwhile is read to its end.

A registry's permission opens a cached copy only if the registry has the bytes itself. That it names
the digest, or the size, proves nothing: whoever knows these can run a registry that does. So it
sends the blob once, and its readers get the cached copy as far as it was the same.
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

_MAX_AHEAD = 16
"""Runs that are wanted beside the one that is read: twice as many as are fetched at a time
(`download.range_source.MAX_PARALLEL`)."""


class FileSlice(Struct, frozen=True):
    """``length`` bytes of an open file from ``offset``; valid until the next slice is asked for."""

    file: BinaryIO
    offset: int
    length: int


class BlobReader:
    """One client's view of a blob; close it to let go of the pin."""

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
        self._ahead: _Ahead | None = None
        if partial_blob is not None:
            partial_blob.readers += 1

    @property
    def digest(self) -> Digest:
        """The blob's digest."""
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
        """Let go of the pin; harmless when repeated."""
        if self._release is not None:
            self._release()
            self._release = None
            if self._partial_blob is not None:
                self._partial_blob.readers -= 1
                self._partial_blob.notify()

    @contextmanager
    def expecting(self, ranges: Sequence[ByteRange]) -> Iterator[None]:
        """In the block ``ranges`` are read in their order: the next ones are fetched meanwhile."""
        if self._partial_blob is None or len(ranges) < 2:
            yield
            return
        self._ahead = _Ahead(self._partial_blob, ranges)
        try:
            yield
        finally:
            self._ahead.close()
            self._ahead = None

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """The bytes of ``wanted`` in order, as they become readable; use it with `aclosing`.

        Raises the partial blob's error, or `Unavailable` when a file has been taken away
        underneath, or when a segment of which bytes were given is written anew: they may have been
        other bytes.
        """
        offset = wanted.start
        with self._demand(wanted):
            while offset < wanted.stop:
                segment = self._layout.at(offset)
                if self._partial_blob is not None:
                    await self._partial_blob.wait_readable(offset, wanted.stop)
                rewrites = self._rewrites(segment.index)
                place = self._place(segment, offset)
                with _open(place) as file:
                    last = min(segment.stop, wanted.stop)
                    while offset < last:
                        run = await self._run(offset, last)
                        if self._rewrites(segment.index) != rewrites:
                            raise Unavailable(f"the source of {self.digest} was replaced")
                        if self._partial_blob is not None and self._place(segment, offset) != place:
                            break
                        yield FileSlice(file, run.start - segment.start, run.length)
                        offset = run.stop
                        self._advance(offset)
        if self._ahead is not None:
            self._ahead.advance()

    async def chunks(self, wanted: ByteRange, max_size: int) -> AsyncGenerator[bytes, None]:
        """The bytes of ``wanted`` in order, at most ``max_size`` at a time; errors as `slices`."""
        async with aclosing(self.slices(wanted)) as slices:
            async for part in slices:
                offset, stop = part.offset, part.offset + part.length
                while offset < stop:
                    count = min(max_size, stop - offset)
                    chunk = await run_in_thread(os.pread, part.file.fileno(), count, offset)
                    if not chunk:
                        raise Unavailable(f"{self.digest} became shorter while it was read")
                    offset += len(chunk)
                    yield chunk

    async def read(self, wanted: ByteRange | None = None) -> bytes:
        """The bytes of ``wanted`` (default: all) in memory; for small blobs."""
        parts = []
        async with aclosing(self.slices(wanted or ByteRange(0, self.size))) as slices:
            async for part in slices:
                part.file.seek(part.offset)
                parts.append(part.file.read(part.length))
        return b"".join(parts)

    def _rewrites(self, index: int) -> int:
        return 0 if self._partial_blob is None else self._partial_blob.rewrites(index)

    async def _run(self, offset: int, stop: int) -> ByteRange:
        if self._partial_blob is None:
            return ByteRange(offset, stop)
        return await self._partial_blob.wait_readable(offset, stop)

    @contextmanager
    def _demand(self, wanted: ByteRange) -> Iterator[None]:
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

    def _place(self, segment: Segment, offset: int) -> Path:
        if self._partial_blob is not None:
            return self._partial_blob.place(offset)
        return self._directory.segment(segment.index)


class _Ahead:
    """Makes a partial blob want the next of many ranges, while a client reads one after the other.

    Few at a time: every change of a partial blob looks at all that is wanted.
    """

    def __init__(self, partial_blob: PartialBlob, ranges: Sequence[ByteRange]) -> None:
        self._partial_blob = partial_blob
        self._left = deque(ranges_to_fetch(partial_blob.layout, ranges))
        """One for each range that has not been read."""
        self._next = deque(dict.fromkeys(self._left))
        """Those that are not wanted yet."""
        self._wanted: set[ByteRange] = set()
        self._fill()

    def advance(self) -> None:
        """The next range has been read."""
        run = self._left.popleft()
        if run in self._wanted and not (self._left and self._left[0] == run):
            self._forget(run)
            self._fill()

    def close(self) -> None:
        """Want nothing any more."""
        for run in list(self._wanted):
            self._forget(run)
        self._partial_blob.notify()

    def _fill(self) -> None:
        while self._next and len(self._wanted) < _MAX_AHEAD:
            run = self._next.popleft()
            self._wanted.add(run)
            self._partial_blob.requests[self, run] = read_request(run)
        self._partial_blob.notify()

    def _forget(self, run: ByteRange) -> None:
        self._wanted.discard(run)
        del self._partial_blob.requests[self, run]


@contextmanager
def _open(path: Path) -> Iterator[BinaryIO]:
    try:
        file = path.open("rb")
    except OSError as error:
        raise Unavailable(f"cached segment {path.name} cannot be read: {error}") from error
    with file:
        yield file


_STEP = 16 << 20
"""Bytes between two looks at the file's identity."""
_HELD_BACK = 1
"""Bytes of a range that are sent after the last look: no body of a changed file ends cleanly."""


class ExternalFileChanged(Unavailable):
    """An external file is gone, or is not the one that was verified."""


class ExternalFileForbidden(ExternalFileChanged):
    """An external file may not be read, though it may be the right one."""


class FileIdentity(Struct, frozen=True, kw_only=True):
    """What tells a file from another, and from itself with other content (stat(2))."""

    device: int
    inode: int
    size: int
    modified_ns: int
    changed_ns: int
    """Of the last change of content, name or rights; no program can set it."""

    @classmethod
    def of(cls, status: os.stat_result) -> Self:
        """That of the file that ``status`` was taken of."""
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
        """Bytes of the blob."""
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
            # Its removal is its last change, and leaves the content as it was.
            found = replace(found, changed_ns=self.identity.changed_ns)
        if found != self.identity:
            raise ExternalFileChanged(f"{self.path} has changed since it was verified")


class ExternalReader(BlobReader):
    """A client's view of a blob in an external file."""

    def __init__(self, external: ExternalBlob, directory: BlobDirectory) -> None:
        """`ExternalFileChanged` when the file is not the one that was verified."""
        self._external = external
        self._file = external.open()
        super().__init__(directory, layout_of(external.size), None, self._file.close)

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """The bytes of ``wanted`` in order; `ExternalFileChanged` once the file is another one."""
        offset = wanted.start
        while offset < wanted.stop:
            self._external.check(self._file)
            left = wanted.stop - offset
            length = min(_STEP, left - _HELD_BACK if left > _HELD_BACK else left)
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


class NotProven(Unavailable):
    """A blob is here, but not from where this reader may read it."""


class Proof:
    """How much of a blob an origin has shown to have; readers wait for it to grow."""

    def __init__(self, reader: BlobReader) -> None:
        """``reader`` is of the copy that is here; it is closed at the end."""
        self._reader = reader
        self.proven = 0
        """Bytes from the start that the origin has sent, or that a seeder has had from it."""
        self.error: EagleError | None = None
        self.has_ended = False
        """It proves no more than it has."""
        self._task: asyncio.Task[None] | None = None
        self._readers = 0
        self._changed = asyncio.Event()

    @property
    def digest(self) -> Digest:
        """The blob's digest."""
        return self._reader.digest

    @property
    def size(self) -> int:
        """Bytes of the blob."""
        return self._reader.size

    @property
    def is_whole(self) -> bool:
        """Whether the origin has all of it."""
        return self.proven == self.size

    def start(self, task: asyncio.Task[None]) -> None:
        """``task`` runs it; once that has ended, for whatever reason, nobody waits any longer."""
        self._task = task
        task.add_done_callback(lambda _: self._end())

    async def run(self, prove: Prove) -> None:
        """Have ``prove`` call `compare` or `reached` until the end; its error is the readers'."""
        try:
            await prove(self)
        except EagleError as error:
            self.error = error

    def _end(self) -> None:
        self.has_ended = True
        self._reader.close()
        self._wake()

    async def compare(self, data: bytes) -> None:
        """These are next bytes that the origin has sent; `DigestMismatch` if they are others."""
        offset = 0
        run = ByteRange(self.proven, min(self.proven + len(data), self.size))
        async with aclosing(self._reader.slices(run)) as slices:
            async for part in slices:
                sent = data[offset : offset + part.length]
                if await run_in_thread(_read, part) != sent:
                    break
                offset += part.length
        if offset < len(data):
            raise DigestMismatch(f"other bytes than those of {self.digest} came for it")
        self.reached(run.stop)

    async def is_content(self, data: bytes) -> bool:
        """Whether ``data`` is the whole blob."""
        return len(data) == self.size and await self._reader.read() == data

    def reached(self, offset: int) -> None:
        """The origin has the bytes before ``offset``."""
        self.proven = max(self.proven, offset)
        self._wake()

    async def beyond(self, offset: int) -> int:
        """How much is proven, once that is more than ``offset`` bytes; raises why it is not."""
        while self.proven <= offset:
            if self.has_ended:
                raise self.error or Unavailable(f"{self.digest} was not compared to its end")
            await self._changed.wait()
        return self.proven

    def join(self) -> None:
        """Somebody reads what is proven."""
        self._readers += 1

    def leave(self) -> None:
        """He has finished; the last one ends what nobody waits for."""
        self._readers -= 1
        if not self._readers and self._task is not None and not self.is_whole:
            self.has_ended = True
            self._task.cancel()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


Prove = Callable[[Proof], Awaitable[None]]
"""Asks the origin, or who has asked it; raises an `EagleError` when it does not have the blob."""


class ProvenReader(BlobReader):
    """A client's view of a blob, as far as it is proven."""

    def __init__(self, reader: BlobReader, proof: Proof, directory: BlobDirectory) -> None:
        def release() -> None:
            reader.close()
            proof.leave()

        super().__init__(directory, layout_of(reader.size), None, release)
        self._inner = reader
        self._proof = proof
        proof.join()

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        """The bytes of ``wanted`` in order, as they are proven."""
        offset = wanted.start
        while offset < wanted.stop:
            stop = min(await self._proof.beyond(offset), wanted.stop)
            async with aclosing(self._inner.slices(ByteRange(offset, stop))) as slices:
                async for part in slices:
                    yield part
            offset = stop


def _read(part: FileSlice) -> bytes:
    return os.pread(part.file.fileno(), part.length, part.offset)
