"""The cache on disk: a directory per blob, a file per segment; pins and origins in SQLite.

    CACHE/ab/<hex>/<hex>.0000 …       segment files, as BitTorrent names them
    CACHE/ab/<hex>/<hex>.0007.ranges  ranges of an incomplete segment; has holes
    CACHE/ab/<hex>/<hex>.0007.pieces  the first pieces of an incomplete segment
    CACHE/ab/<hex>/partial            the marker of a partial blob
    CACHE/ab/<hex>/have               a byte for each of its segments, 1 if that is complete
    CACHE/ab/<hex>/torrents           the segments' piece hashes, with a checksum
    CACHE/ab/<hex>/whole              the marker of a verified blob; its mtime is the last use
    CACHE/ab/<hex>/flushed            empty; exists once the other files survive a power loss

Markers appear by an atomic rename. Paths never change, so an open torrent survives the commit.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import shutil
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, lru_cache
from io import FileIO
from itertools import compress, count
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Struct

from eagle_node.common.errors import BadDigest, NoSpace, Unavailable
from eagle_node.common.files import write_atomically
from eagle_node.common.layout import LAYOUT_VERSION, MAX_SIZE, Segment, layout_of, segment_count
from eagle_node.common.ranges import ByteRange
from eagle_node.common.sqlite import TableStore, tables
from eagle_node.common.text import format_size
from eagle_node.common.values import UNKNOWN, Digest, Origin, digest_hex, parse_digest

log = logging.getLogger(__name__)
MAX_ORIGINS = 65536
"""Pairs of blob and origin that are remembered; the oldest go first."""
_WHOLE, _PARTIAL, _HAVE, _FLUSHED = "whole", "partial", "have", "flushed"
_HASH_CHUNK = 256 << 10
"""Bytes that are read and hashed at a time: they stay in a core's second-level cache."""


class _Marker(Struct, frozen=True):
    """The JSON of a marker file."""

    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_SIZE)]
    layout: int
    boot: str = ""
    """The boot in which the files were written."""
    origin: Origin = UNKNOWN


class SuspendedBlob(Struct, frozen=True):
    """A partial blob that no download writes to."""

    size: int
    origin: Origin
    """Where all of its bytes came from; empty if unknown."""
    segments: frozenset[int] = frozenset()
    """The complete segments."""
    ranges: tuple[ByteRange, ...] = ()
    """Ranges of the other segments. They do not survive a restart."""

    @property
    def bytes_on_disk(self) -> int:
        segments = layout_of(self.size).segments
        ranges = sum(each.length for each in self.ranges)
        return ranges + sum(segments[index].length for index in self.segments)


class BlobDirectory(Struct, frozen=True):
    """The directory of a whole or partial blob. Methods that use the disk block."""

    path: Path
    digest: Digest

    def segment(self, index: int) -> Path:
        return _joined(self.path, segment_name(self.digest, index))

    def range_file(self, index: int) -> Path:
        """The sparse file with the downloaded ranges of segment ``index``."""
        return _joined(self.path, f"{segment_name(self.digest, index)}.ranges")

    def piece_file(self, index: int) -> Path:
        """The file with the first pieces of segment ``index``. They are verified, unlike ranges."""
        return _joined(self.path, f"{segment_name(self.digest, index)}.pieces")

    @property
    def torrents(self) -> Path:
        """The file with the segments' piece hashes."""
        return self.path / "torrents"

    def begin(self, blob: SuspendedBlob) -> frozenset[int]:
        """Delete all files but those of ``blob``, and mark it as partial. Returns as `prune`."""
        (self.path / _PARTIAL).unlink(missing_ok=True)
        intact = self.prune(blob)
        have = bytes(index in intact for index in range(segment_count(blob.size)))
        (self.path / _HAVE).write_bytes(have)
        self._write_marker(_PARTIAL, blob.size, blob.origin)
        return intact

    def record_segment(self, index: int, *, is_complete: bool) -> None:
        """Tell the next start about a segment, if that is possible."""
        with suppress(OSError), FileIO(_joined(self.path, _HAVE), "r+") as file:
            os.pwrite(file.fileno(), bytes([is_complete]), index)

    def commit(self, size: int, torrents: bytes) -> None:
        """Make the blob visible: all of its segments are here and verified."""
        (self.path / _FLUSHED).unlink(missing_ok=True)
        write_atomically(self.torrents, torrents)
        self._write_marker(_WHOLE, size)
        for name in (_PARTIAL, _HAVE):
            (self.path / name).unlink(missing_ok=True)

    def sync(self) -> None:
        """Flush the files and the directory to disk, so that they survive a power loss."""
        for entry in (*self.path.glob("[!.]*"), self.path):  # without temporary files
            descriptor = os.open(entry, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        (self.path / _FLUSHED).touch()

    def remove(self) -> None:
        """Delete everything of the blob; the marker goes first."""
        (self.path / _WHOLE).unlink(missing_ok=True)
        shutil.rmtree(self.path, ignore_errors=True)

    def remove_partial_files(self, index: int) -> None:
        """Delete the range file and the piece file of a segment, if that is possible."""
        for path in (self.range_file(index), self.piece_file(index)):
            with suppress(OSError):
                path.unlink()

    def prune(self, blob: SuspendedBlob) -> frozenset[int]:
        """Delete all files but those of ``blob``. Returns its segments that are intact."""
        layout = layout_of(blob.size)
        intact = frozenset(
            each.index
            for each in layout.segments
            if each.index in blob.segments and self._has(each)
        )
        kept = {*map(self.segment, intact), self.path / _PARTIAL, self.path / _HAVE}
        for each in blob.ranges:
            kept.update(self.range_file(s.index) for s in layout.covering(each.start, each.stop))
        self.path.mkdir(parents=True, exist_ok=True)
        for entry in set(self.path.iterdir()) - kept:
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        return intact

    def is_whole(self, marker: _Marker) -> bool:
        """Whether all bytes are here. They are hashed if a power loss may have damaged them."""
        if not all(map(self._has, layout_of(marker.size).segments)):
            return False
        if marker.boot == _boot_id() or (self.path / _FLUSHED).exists():
            return True
        if is_intact := self.has_digest(marker.size):
            with suppress(OSError):
                self.sync()
        return is_intact

    def resume(self) -> SuspendedBlob | None:
        """The intact part of a partial blob of this boot and layout. Other files are deleted."""
        marker = self.read_marker(_PARTIAL)
        if marker is not None and (marker.layout, marker.boot) == (LAYOUT_VERSION, _boot_id()):
            with suppress(FileNotFoundError):
                have = frozenset(compress(count(), (self.path / _HAVE).read_bytes()))
                if intact := self.prune(SuspendedBlob(marker.size, marker.origin, have)):
                    return SuspendedBlob(marker.size, marker.origin, intact)
        return None

    def hash_segments(self, indices: Iterable[int], hashed: hashlib._Hash) -> None:
        """Add the files of these segments to ``hashed``. Raises `Unavailable`."""
        chunk = memoryview(bytearray(_HASH_CHUNK))
        try:
            for index in indices:
                with self.segment(index).open("rb", buffering=0) as file:
                    while length := file.readinto(chunk):
                        hashed.update(chunk[:length])
        except OSError as error:
            raise Unavailable(f"cannot read back {self.path}: {error}") from error

    def has_digest(self, size: int) -> bool:
        """Whether the files of a whole blob match its digest."""
        hashed = hashlib.sha256()
        try:
            self.hash_segments(range(len(layout_of(size).segments)), hashed)
        except Unavailable as error:
            log.warning("%s", error)
            return False
        return hashed.hexdigest() == digest_hex(self.digest)

    def _has(self, segment: Segment) -> bool:
        try:
            return self.segment(segment.index).stat().st_size == segment.length
        except OSError:
            return False

    def _write_marker(self, name: str, size: int, origin: Origin = UNKNOWN) -> None:
        marker = _Marker(size, LAYOUT_VERSION, _boot_id(), origin)
        write_atomically(self.path / name, msgspec.json.encode(marker))

    def read_marker(self, name: str) -> _Marker | None:
        """None if it is missing or malformed."""
        try:
            return msgspec.json.decode((self.path / name).read_bytes(), type=_Marker)
        except (OSError, ValueError, msgspec.MsgspecError):
            return None


def segment_name(digest: Digest, index: int) -> str:
    """The name of a segment's file and torrent."""
    return f"{digest_hex(digest)}.{index:04d}"


@lru_cache(maxsize=256)
def _joined(directory: Path, name: str) -> Path:
    """Cached, because pathlib is slow and every cache hit joins paths."""
    return directory / name


def blob_directory(root: Path, digest: Digest) -> BlobDirectory:
    name = digest_hex(digest)
    return BlobDirectory(_joined(root, f"{name[:2]}/{name}"), digest)


def scan(root: Path) -> Iterator[BlobDirectory]:
    """Every blob directory under ``root``. Other entries are skipped."""
    for prefix in sorted(root.glob("[0-9a-f][0-9a-f]/")):
        for entry in sorted(prefix.iterdir()):
            with suppress(BadDigest):
                yield BlobDirectory(entry, parse_digest(f"sha256:{entry.name}"))


def recover(root: Path) -> tuple[dict[Digest, int], dict[Digest, SuspendedBlob]]:
    """The sizes of the whole blobs, most recently used last, and the suspended blobs.

    Unusable files are deleted. Raises `OSError`.
    """
    whole, suspended, outdated = [], {}, []
    for directory in scan(root):
        if (marker := directory.read_marker(_WHOLE)) is None:
            if (blob := directory.resume()) is not None:
                suspended[directory.digest] = blob
                continue
        elif marker.layout != LAYOUT_VERSION:
            outdated.append(marker.size)
        elif directory.is_whole(marker):
            used_ns = (directory.path / _WHOLE).stat().st_mtime_ns
            whole.append((used_ns, directory.digest, marker.size))
            continue
        else:
            log.warning("cached blob %s is damaged on disk; dropped", directory.digest)
        directory.remove()
    if outdated:
        text = "%d blobs of another layout (%s) are dropped, and fetched again when asked for"
        log.info(text, len(outdated), format_size(sum(outdated)))
    return {digest: size for _, digest, size in sorted(whole)}, suspended


def save_uses(root: Path, used_ns: Mapping[Digest, int]) -> None:
    """Record when whole blobs were last used. A failure changes only the order of eviction."""
    for digest, at in used_ns.items():
        with suppress(OSError):
            os.utime(blob_directory(root, digest).path / _WHOLE, ns=(at, at))


def open_for_writing(path: Path) -> FileIO:
    """Open or create a file, and keep its content. Raises `NoSpace` or `Unavailable`."""
    with write_errors(path):
        return FileIO(
            path, "r+", opener=lambda name, flags: os.open(name, flags | os.O_CREAT, 0o644)
        )


def write_at(file: FileIO, data: bytes | memoryview, offset: int) -> None:
    """Write all of ``data``; blocks. Raises `NoSpace` or `Unavailable`."""
    left = memoryview(data)
    with write_errors(file.name):
        while left:
            written = os.pwrite(file.fileno(), left, offset)
            left, offset = left[written:], offset + written


@contextmanager
def write_errors(path: Path) -> Iterator[None]:
    """Translate an `OSError` to `NoSpace` or `Unavailable`."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise NoSpace(f"the disk is full: cannot write {path}") from error
        raise Unavailable(f"cannot write {path}: {error.strerror}") from error


@cache
def _boot_id() -> str:
    """The kernel's boot id. Unflushed data of another boot may be lost."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return "unknown"


def boot_and_layout() -> str:
    """Unflushed segments are valid only while this value is unchanged.

    In another layout version, the same segment number means other bytes.
    """
    return f"{_boot_id()} layout {LAYOUT_VERSION}"


class CacheIndex(TableStore):
    """What outlives the directory of a blob: its pin and its origins."""

    MIGRATIONS = (
        (),  # version 1 had only the tables that version 4 drops
        ("CREATE TABLE pinned (digest TEXT PRIMARY KEY) WITHOUT ROWID",),
        ("CREATE TABLE came_from (digest TEXT, origin TEXT, PRIMARY KEY (digest, origin))",),
        [f"DROP TABLE IF EXISTS {old}" for old in ("committed", "arriving", "segment")],
    )

    async def origins(self) -> list[tuple[Digest, Origin]]:
        """Which blobs came from where, the oldest first."""
        return await self._rows("SELECT digest, origin FROM came_from ORDER BY rowid")

    async def add_origin(self, digest: Digest, origin: Origin) -> None:
        oldest = "DELETE FROM came_from WHERE rowid <= (SELECT max(rowid) FROM came_from) - ?"
        await self._execute(
            ("INSERT OR REPLACE INTO came_from VALUES (?, ?)", [(digest, origin)]),
            (oldest, [(MAX_ORIGINS,)]),
        )

    async def pins(self) -> set[Digest]:
        return {digest for (digest,) in await self._rows("SELECT digest FROM pinned")}

    async def pin(self, digest: Digest, *, pinned: bool) -> None:
        def record(connection: sqlite3.Connection) -> None:
            pins = tables(connection).table("pinned")
            if pinned:
                pins.upsert({"digest": digest}, pk="digest")
            else:
                pins.delete_where("digest = ?", [digest])

        await self.write(record)
