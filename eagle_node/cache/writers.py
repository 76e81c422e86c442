"""Writes downloaded segments and ranges to disk."""

from __future__ import annotations

import errno
import os
from io import FileIO
from pathlib import Path
from typing import Self

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import BLOCK, PartialBlob
from eagle_node.common.errors import NoSpace, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import run_in_thread

_RESERVE = 1 << 20
"""Space for a range is reserved in steps of this size, because its reader may leave early."""


class SegmentWriter:
    """Writes one segment from its start; a context manager.

    Bytes are readable as soon as they are written. Once the segment `is_whole`, and the file
    closed, the next call is `BlobCache.segment_done`.
    """

    def __init__(self, cache: BlobCache, partial_blob: PartialBlob, index: int) -> None:
        """An existing file is unlinked, because another writer may still have it open."""
        cache.reserve(partial_blob, [index])
        self._partial_blob = partial_blob
        self._segment = partial_blob.layout.segments[index]
        self._path = partial_blob.directory.segment(index)
        self._written = 0
        try:
            self._path.unlink(missing_ok=True)
        except OSError as error:
            raise _disk_error(error, self._path) from error
        self._file = open_for_writing(self._path)
        partial_blob.writing.add(index)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file. An incomplete segment is discarded."""
        self._file.close()
        if not self.is_whole:
            self._partial_blob.write_aborted(self._segment.index)

    @property
    def is_whole(self) -> bool:
        """Whether all of the segment has been written."""
        return self._written == self._segment.length

    async def write(self, data: bytes) -> bytes:
        """Append; returns what is beyond the segment's end."""
        count = min(len(data), self._segment.length - self._written)
        await run_in_thread(write_at, self._file, memoryview(data)[:count], self._written)
        self._written += count
        if not self.is_whole:
            self._partial_blob.bytes_written(self._segment.index, self._written)
        return data[count:]


class RangeWriter:
    """Writes one range into a segment's range file; a context manager."""

    def __init__(self, cache: BlobCache, partial_blob: PartialBlob, byte_range: ByteRange) -> None:
        self._cache = cache
        self._partial_blob = partial_blob
        self._range = byte_range
        self._segment = partial_blob.layout.at(byte_range.start)
        self._reserved = byte_range.start
        self._file = open_for_writing(partial_blob.directory.range_file(self._segment.index))
        self.offset = byte_range.start
        """Where the next byte goes."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    @property
    def wanted(self) -> bool:
        """Whether a reader still waits for the next byte of the range.

        The last block is always read, so that the connection can be reused.
        """
        left = self._range.stop - self.offset
        return 0 < left <= BLOCK or (left > 0 and self._partial_blob.wants_byte(self.offset))

    async def write(self, data: bytes) -> None:
        """Append, ignoring bytes beyond the range. Raises `NoSpace` or `Unavailable`."""
        data = data[: self._range.stop - self.offset]
        stop = self.offset + len(data)
        if stop > self._reserved:
            reserve_to = min(self._range.stop, max(stop, self.offset + _RESERVE))
            self._cache.reserve_range(self._partial_blob, ByteRange(self.offset, reserve_to))
            self._reserved = reserve_to
        await run_in_thread(write_at, self._file, data, self.offset - self._segment.start)
        self._partial_blob.range_written(ByteRange(self.offset, stop))
        self.offset = stop


def open_for_writing(path: Path) -> FileIO:
    """Open or create a file, and keep its content. Raises `NoSpace` or `Unavailable`."""
    try:
        return FileIO(
            path, "r+", opener=lambda name, flags: os.open(name, flags | os.O_CREAT, 0o644)
        )
    except OSError as error:
        raise _disk_error(error, path) from error


def write_at(file: FileIO, data: bytes | memoryview, offset: int) -> None:
    """Write all of ``data``; blocks. Raises `NoSpace` or `Unavailable`."""
    left = memoryview(data)
    try:
        while left:
            written = os.pwrite(file.fileno(), left, offset)
            left, offset = left[written:], offset + written
    except OSError as error:
        raise _disk_error(error, file.name) from error


def _disk_error(error: OSError, path: Path) -> Unavailable:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return NoSpace(f"the disk is full: cannot write {path}")
    return Unavailable(f"cannot write {path}: {error.strerror}")
