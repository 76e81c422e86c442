"""The cache on disk: a directory per blob, a file per segment, and an index in SQLite.

    CACHE/ab/<hex>/<hex>.0000 …       segment files, as BitTorrent names them
    CACHE/ab/<hex>/<hex>.0007.ranges  ranges of an incomplete segment; has holes
    CACHE/ab/<hex>/<hex>.0007.pieces  the first pieces of an incomplete segment
    CACHE/ab/<hex>/torrents           the segments' piece hashes, with a checksum
    CACHE/ab/<hex>/whole              JSON; appears by an atomic rename once the digest is verified

A directory without ``whole`` is a partial blob. Paths never change, so an open torrent survives the
commit. After a start the disk is compared with the index; the disk decides.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import json
import logging
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from functools import lru_cache
from io import FileIO
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import BadDigest, NoSpace, Unavailable
from eagle_node.common.files import write_atomically
from eagle_node.common.layout import LAYOUT_VERSION, MAX_SIZE, Segment, layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.sqlite import Statement, TableStore
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, Origin, digest_hex, parse_digest

log = logging.getLogger(__name__)
MAX_ORIGINS = 65536
"""Pairs of blob and origin that are remembered; the oldest go first."""
_MARKER = "whole"
_HASH_CHUNK = 256 << 10
"""Bytes that are read and hashed at a time: they stay in a core's second-level cache."""


class CachedBlob(Struct, frozen=True):
    """A committed blob."""

    size: int
    used: int
    """Recency: larger is later."""


class SuspendedBlob(Struct, frozen=True):
    """A partial blob that no download writes to."""

    size: int
    origin: Origin
    """Where all of its bytes came from; empty if unknown."""
    segments: frozenset[int] = frozenset()
    """The complete segments."""
    ranges: tuple[ByteRange, ...] = ()
    """Ranges of the other segments. They are not stored in the index."""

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

    def commit(self, size: int, torrents: bytes) -> None:
        """Make the blob visible: all of its segments are here and verified."""
        write_atomically(self.torrents, torrents)
        marker = json.dumps({"size": size, "layout": LAYOUT_VERSION}).encode()
        write_atomically(self.path / _MARKER, marker)

    def sync(self) -> None:
        """Flush the files and the directory to disk, so that they survive a power loss."""
        for entry in (*self.path.iterdir(), self.path):
            descriptor = os.open(entry, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def remove(self) -> None:
        """Delete everything of the blob; the marker goes first."""
        (self.path / _MARKER).unlink(missing_ok=True)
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
        kept = set(map(self.segment, intact))
        for each in blob.ranges:
            kept.update(self.range_file(s.index) for s in layout.covering(each.start, each.stop))
        self.path.mkdir(parents=True, exist_ok=True)
        for entry in set(self.path.iterdir()) - kept:
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        return intact

    def committed_size(self) -> int | None:
        """Bytes of a whole blob of this layout version; None for anything else."""
        size, layout = self._read_marker()
        if size is None or layout != LAYOUT_VERSION:
            return None
        return size if all(map(self._has, layout_of(size).segments)) else None

    def outdated_size(self) -> int | None:
        """Bytes of a blob that was whole in another layout version; None for anything else."""
        size, layout = self._read_marker()
        return None if layout == LAYOUT_VERSION else size

    def hash_segments(self, indices: Iterable[int], hashed: hashlib._Hash) -> None:
        """Add the files of these segments to ``hashed``. Raises `Unavailable`."""
        chunk = memoryview(bytearray(_HASH_CHUNK))
        try:
            for index in indices:
                with self.segment(index).open("rb", buffering=0) as file:
                    while count := file.readinto(chunk):
                        hashed.update(chunk[:count])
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

    def _read_marker(self) -> tuple[int | None, object]:
        """Size and layout version from the marker. The size is None without a valid marker."""
        with suppress(OSError, ValueError, KeyError, TypeError):
            marker = json.loads((self.path / _MARKER).read_bytes())
            if isinstance(size := marker["size"], int) and 0 <= size <= MAX_SIZE:
                return size, marker["layout"]
        return None, None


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


def _boot_id() -> str:
    """The kernel's boot id. Unflushed data of another boot may be lost."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return "unknown"


def boot_and_layout(layout: int = LAYOUT_VERSION) -> str:
    """Unflushed segments are valid only while this value is unchanged.

    In another layout version, the same segment number means other bytes.
    """
    return f"{_boot_id()} layout {layout}"


class CacheIndex(TableStore):
    """What the files of a cache do not tell: recency, pins, origins, complete segments.

    ``committed.boot`` is NULL once the blob is flushed. ``arriving`` has the partial blobs.
    """

    MIGRATIONS = (
        (
            "CREATE TABLE committed (digest TEXT PRIMARY KEY, size INTEGER NOT NULL,"
            " used INTEGER NOT NULL, boot TEXT) WITHOUT ROWID",
            "CREATE TABLE arriving (digest TEXT PRIMARY KEY, size INTEGER NOT NULL,"
            " boot TEXT NOT NULL) WITHOUT ROWID",
            "CREATE TABLE segment (digest TEXT, number INTEGER, PRIMARY KEY (digest, number))"
            " WITHOUT ROWID",
        ),
        ("CREATE TABLE pinned (digest TEXT PRIMARY KEY) WITHOUT ROWID",),
        (
            "ALTER TABLE arriving ADD COLUMN origin TEXT NOT NULL DEFAULT ''",
            "CREATE TABLE came_from (digest TEXT NOT NULL, origin TEXT NOT NULL,"
            " PRIMARY KEY (digest, origin))",
        ),
    )

    def __init__(self, root: Path) -> None:
        super().__init__(root / "index.sqlite")
        self._root = root
        self._boot = _boot_id()
        self._written_by = boot_and_layout()

    async def recover(self) -> tuple[dict[Digest, CachedBlob], dict[Digest, SuspendedBlob]]:
        """Compare the index with the disk, and delete unusable rows and files. Raises `OSError`.

        Returns the committed blobs, most recently used last, and the suspended ones.
        """
        rows = await self._rows("SELECT digest, used, boot FROM committed ORDER BY used")
        durable = {digest for digest, _, boot in rows if boot in (None, self._boot)}
        whole, suspended, outdated = await asyncio.to_thread(
            _recover_files, self._root, durable, await self._suspended()
        )
        blobs = {}
        for digest, used, _ in rows:
            if digest in whole:
                blobs[digest] = CachedBlob(whole.pop(digest), used)
            elif digest not in outdated:
                log.warning("cached blob %s is gone or damaged; removed from the index", digest)
                await self.forget([digest], keep_pins=False)
        for used, (digest, size) in enumerate(whole.items(), rows[-1][1] + 1 if rows else 1):
            blobs[digest] = CachedBlob(size, used)
            await self.commit(digest, blobs[digest])
        if outdated:
            await self.forget(outdated, keep_pins=True)
            log.info(
                "%d blobs of another layout (%s) are dropped, and fetched again when asked for",
                len(outdated),
                format_size(sum(outdated.values())),
            )
        return blobs, suspended

    async def _suspended(self) -> dict[Digest, SuspendedBlob]:
        """The partial blobs of this boot and layout. Other rows are deleted."""
        await self._execute(
            ("DELETE FROM arriving WHERE boot <> ?", [(self._written_by,)]),
            ("DELETE FROM segment WHERE digest NOT IN (SELECT digest FROM arriving)", [()]),
        )
        rows = await self._rows(
            "SELECT digest, size, origin, group_concat(number)"
            " FROM arriving JOIN segment USING (digest) GROUP BY digest"
        )
        return {
            digest: SuspendedBlob(size, origin, frozenset(map(int, numbers.split(","))))
            for digest, size, origin, numbers in rows
        }

    async def begin(self, digest: Digest, size: int, origin: Origin) -> None:
        """Record that a download starts or resumes."""
        row = (digest, size, self._written_by, origin)
        await self._execute(
            (
                "DELETE FROM segment WHERE digest = ? AND digest NOT IN"
                " (SELECT digest FROM arriving WHERE size = ? AND boot = ? AND origin = ?)",
                [row],
            ),
            ("INSERT OR REPLACE INTO arriving VALUES (?, ?, ?, ?)", [row]),
        )

    async def add_segments(self, digest: Digest, numbers: Iterable[int]) -> None:
        rows = [(digest, number) for number in numbers]
        await self._execute(("INSERT OR IGNORE INTO segment VALUES (?, ?)", rows))

    async def remove_segment(self, digest: Digest, number: int) -> None:
        rows = [(digest, number)]
        await self._execute(("DELETE FROM segment WHERE digest = ? AND number = ?", rows))

    async def commit(self, digest: Digest, blob: CachedBlob, origin: Origin | None = None) -> None:
        row = (digest, blob.size, blob.used, self._boot)
        await self._execute(
            *_deletions([digest], "segment", "arriving"),
            ("INSERT OR REPLACE INTO committed VALUES (?, ?, ?, ?)", [row]),
            *(_origin_insertion(digest, origin) if origin else ()),
        )

    async def set_flushed(self, digest: Digest) -> None:
        await self._execute(("UPDATE committed SET boot = NULL WHERE digest = ?", [(digest,)]))

    async def save_recency(self, blobs: Mapping[Digest, CachedBlob]) -> int:
        """Store when blobs were last used. Returns their number."""
        rows = [(blob.used, digest) for digest, blob in blobs.items()]
        await self._execute(("UPDATE committed SET used = ? WHERE digest = ?", rows))
        return len(rows)

    async def origins(self) -> list[tuple[Digest, Origin]]:
        """Which blobs came from where, the oldest first. The rows outlive eviction."""
        return await self._rows("SELECT digest, origin FROM came_from ORDER BY rowid")

    async def add_origin(self, digest: Digest, origin: Origin) -> None:
        await self._execute(*_origin_insertion(digest, origin))

    async def pins(self) -> set[Digest]:
        return {digest for (digest,) in await self._rows("SELECT digest FROM pinned")}

    async def pin(self, digest: Digest, *, pinned: bool) -> None:
        insertion = ("INSERT OR IGNORE INTO pinned VALUES (?)", [(digest,)])
        await self._execute(*([insertion] if pinned else _deletions([digest], "pinned")))

    async def forget(self, digests: Iterable[Digest], *, keep_pins: bool) -> None:
        tables = ("committed", "arriving", "segment", *(() if keep_pins else ("pinned",)))
        await self._execute(*_deletions(digests, *tables))


def _deletions(digests: Iterable[Digest], *tables: str) -> list[Statement]:
    rows = [(digest,) for digest in digests]
    return [(f"DELETE FROM {table} WHERE digest = ?", rows) for table in tables]


def _origin_insertion(digest: Digest, origin: Origin) -> list[Statement]:
    oldest = "DELETE FROM came_from WHERE rowid <= (SELECT max(rowid) FROM came_from) - ?"
    return [
        ("INSERT OR REPLACE INTO came_from VALUES (?, ?)", [(digest, origin)]),
        (oldest, [(MAX_ORIGINS,)]),
    ]


def _recover_files(
    root: Path, durable: Set[Digest], indexed: Mapping[Digest, SuspendedBlob]
) -> tuple[dict[Digest, int], dict[Digest, SuspendedBlob], dict[Digest, int]]:
    """Delete unusable files. Whole blobs are hashed unless they are ``durable``.

    Returns the sizes of the whole blobs, the intact part of the ``indexed`` blobs, and the sizes
    of the deleted blobs of another layout.
    """
    whole, suspended, outdated = {}, {}, {}
    for directory in scan(root):
        digest, size = directory.digest, directory.committed_size()
        if size is not None and (digest in durable or directory.has_digest(size)):
            whole[digest] = size
        elif digest in indexed and (intact := directory.prune(indexed[digest])):
            suspended[digest] = replace(indexed[digest], segments=intact)
        else:
            if (size := directory.outdated_size()) is not None:
                outdated[digest] = size
            directory.remove()
    return whole, suspended, outdated
