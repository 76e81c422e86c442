"""The cache on disk: a directory per blob, a file per segment, and an index in SQLite.

    CACHE/ab/<hex>/<hex>.0000 …      segment files, as BitTorrent names them
    CACHE/ab/<hex>/<hex>.0007.parts  ranges of a segment that is not here whole; has holes
    CACHE/ab/<hex>/torrents          the segments' metainfo, a bencoded list
    CACHE/ab/<hex>/whole             JSON; appears by an atomic rename once the digest is verified

A directory without ``whole`` is a partial blob. Paths never change, so an open torrent survives the
commit. After a start the disk is compared with the index; the disk decides.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO, cast

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import BadDigest
from eagle_node.common.files import write_atomically
from eagle_node.common.layout import LAYOUT_VERSION, layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.sqlite import Statement, TableStore
from eagle_node.common.values import UNKNOWN, Digest, Origin, digest_hex, parse_digest

log = logging.getLogger(__name__)
_MARKER = "whole"


class BlobDirectory(Struct, frozen=True):
    """The directory of a whole or partial blob."""

    path: Path
    digest: Digest

    def segment(self, index: int) -> Path:
        """The file of segment ``index``."""
        return _joined(self.path, segment_name(self.digest, index))

    def range_file(self, index: int) -> Path:
        """The sparse file with the downloaded ranges of segment ``index``."""
        return _joined(self.path, f"{segment_name(self.digest, index)}.ranges")

    def piece_file(self, index: int) -> Path:
        """The file with the first pieces of segment ``index``. They are verified, unlike ranges."""
        return _joined(self.path, f"{segment_name(self.digest, index)}.pieces")

    def remove_partial_files(self, index: int) -> None:
        """Delete the range file and the piece file of a segment, if that is possible."""
        for path in (self.range_file(index), self.piece_file(index)):
            with suppress(OSError):
                path.unlink()

    @property
    def torrents(self) -> Path:
        """The file with the segments' metainfo."""
        return self.path / "torrents"

    def commit(self, size: int, torrents: bytes) -> None:
        """Make the blob visible: all of its segments are here and verified."""
        write_atomically(self.torrents, torrents)
        marker = json.dumps({"size": size, "layout": LAYOUT_VERSION}).encode()
        write_atomically(self.path / _MARKER, marker)

    def remove(self) -> None:
        """Delete everything of the blob; the marker goes first."""
        (self.path / _MARKER).unlink(missing_ok=True)
        shutil.rmtree(self.path, ignore_errors=True)

    def prune(
        self, size: int, segments: Iterable[int], ranges: Iterable[int] = ()
    ) -> frozenset[int]:
        """Delete all files but ``segments`` and the range files of ``ranges``.

        Returns the segments whose files have the right length.
        """
        range_files = {self.range_file(index) for index in ranges}
        wanted = set(segments)
        intact = {
            self.segment(segment.index): segment.index
            for segment in layout_of(size).segments
            if segment.index in wanted and _length(self.segment(segment.index)) == segment.length
        }
        self.path.mkdir(parents=True, exist_ok=True)
        for entry in self.path.iterdir():
            if entry not in intact and entry not in range_files:
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        return frozenset(intact.values())

    def committed_size(self) -> int | None:
        """Bytes of a whole blob of this layout version; None for anything else."""
        size, layout = self._read_marker()
        if size is None or layout != LAYOUT_VERSION:
            return None
        try:
            segments = layout_of(size).segments
        except ValueError:
            return None
        if any(_length(self.segment(each.index)) != each.length for each in segments):
            return None
        return size

    def outdated_size(self) -> int | None:
        """Bytes of a blob that was whole in another layout version; None for anything else."""
        size, layout = self._read_marker()
        return None if layout == LAYOUT_VERSION else size

    def _read_marker(self) -> tuple[int | None, object]:
        """Size and layout version from the marker. The size is None without a valid marker."""
        try:
            marker = json.loads((self.path / _MARKER).read_bytes())
            size, layout = marker["size"], marker["layout"]
        except (OSError, ValueError, KeyError, TypeError):
            return None, None
        return (size, layout) if isinstance(size, int) else (None, None)

    def sync(self) -> None:
        """Flush the files and the directory to disk, so that they survive a power loss."""
        for entry in (*self.path.iterdir(), self.path):
            descriptor = os.open(entry, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def _length(path: Path) -> int:
    """Bytes of a file; -1 when it is not there."""
    try:
        return path.stat().st_size
    except OSError:
        return -1


def segment_name(digest: Digest, index: int) -> str:
    """Name of a segment's file and torrent: it carries the digest and the segment's number."""
    return f"{digest_hex(digest)}.{index:04d}"


@lru_cache(maxsize=256)
def _joined(directory: Path, name: str) -> Path:
    """Cached, because pathlib is slow and every cache hit joins paths."""
    return directory / name


def blob_directory(root: Path, digest: Digest) -> BlobDirectory:
    """The directory of ``digest`` under the cache's ``root``."""
    name = digest_hex(digest)
    return BlobDirectory(_joined(root, f"{name[:2]}/{name}"), digest)


def scan(root: Path) -> Iterator[BlobDirectory]:
    """Every blob directory under ``root``. Other entries are skipped."""
    for prefix in sorted(root.glob("[0-9a-f][0-9a-f]/")):
        for entry in sorted(prefix.iterdir()):
            try:
                yield BlobDirectory(entry, parse_digest(f"sha256:{entry.name}"))
            except BadDigest:
                continue


def allocate(root: Path, size: int) -> BinaryIO:
    """A preallocated temporary file under ``root``. Raises `OSError`."""
    file = cast(BinaryIO, tempfile.TemporaryFile(dir=root))  # noqa: SIM115
    try:
        if size:
            os.posix_fallocate(file.fileno(), 0, size)
    except BaseException:
        file.close()
        raise
    return file


def boot_id() -> str:
    """The kernel's boot id. Unflushed data of another boot may be lost."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return "unknown"


def boot_and_layout(layout: int = LAYOUT_VERSION) -> str:
    """Unflushed segments are valid only while this value is unchanged.

    In another layout version, the same segment number means other bytes.
    """
    return f"{boot_id()} layout {layout}"


_CONTENT_TABLES = ("committed", "arriving", "segment")
"""The tables that describe files on disk."""
MAX_ORIGINS = 65536
"""Pairs of blob and origin that are remembered; the oldest go first."""


class CommittedRow(Struct, frozen=True, kw_only=True):
    """A whole blob."""

    digest: Digest
    size: int
    used: int
    durable: bool
    """Whether no power loss can have damaged it: it is flushed, or from this boot."""


class PartialRow(Struct, frozen=True, kw_only=True):
    """A partial blob, and the segments that were verified since this boot."""

    digest: Digest
    size: int
    segments: frozenset[int]
    ranges: tuple[ByteRange, ...] = ()
    """Ranges of incomplete segments. They are not stored in the index."""
    origin: Origin = UNKNOWN
    """Where all of these bytes came from; empty: unknown."""


_CREATE = (
    "CREATE TABLE committed (digest TEXT PRIMARY KEY, size INTEGER NOT NULL,"
    " used INTEGER NOT NULL, boot TEXT) WITHOUT ROWID",
    "CREATE TABLE arriving (digest TEXT PRIMARY KEY, size INTEGER NOT NULL,"
    " boot TEXT NOT NULL) WITHOUT ROWID",
    "CREATE TABLE segment (digest TEXT, number INTEGER, PRIMARY KEY (digest, number))"
    " WITHOUT ROWID",
)


_ADD_PINS = ("CREATE TABLE pinned (digest TEXT PRIMARY KEY) WITHOUT ROWID",)


_ADD_ORIGINS = (
    "ALTER TABLE arriving ADD COLUMN origin TEXT NOT NULL DEFAULT ''",
    "CREATE TABLE came_from (digest TEXT NOT NULL, origin TEXT NOT NULL,"
    " PRIMARY KEY (digest, origin))",
)


class CacheIndex(TableStore):
    """The tables of one cache."""

    MIGRATIONS = (_CREATE, _ADD_PINS, _ADD_ORIGINS)

    def __init__(self, path: Path | None, *, layout: int = LAYOUT_VERSION) -> None:
        """``layout`` is the layout version of the segment numbers."""
        super().__init__(path)
        self._boot = boot_id()
        self._written_by = boot_and_layout(layout)

    async def committed(self) -> list[CommittedRow]:
        """All whole blobs."""
        rows = await self._rows("SELECT digest, size, used, boot FROM committed")
        return [
            CommittedRow(
                digest=Digest(digest), size=size, used=used, durable=boot in (None, self._boot)
            )
            for digest, size, used, boot in rows
        ]

    async def partial_rows(self) -> list[PartialRow]:
        """The partial blobs of this boot and layout. Other rows are deleted."""
        await self._execute(
            ("DELETE FROM arriving WHERE boot <> ?", [(self._written_by,)]),
            ("DELETE FROM segment WHERE digest NOT IN (SELECT digest FROM arriving)", [()]),
        )
        rows = await self._rows(
            "SELECT a.digest, a.size, a.origin, s.number FROM arriving a LEFT JOIN segment s"
            " ON s.digest = a.digest"
        )
        found: dict[tuple[str, int, str], set[int]] = {}
        for digest, size, origin, number in rows:
            numbers = found.setdefault((digest, size, origin), set())
            if number is not None:
                numbers.add(number)
        return [
            PartialRow(
                digest=Digest(digest),
                size=size,
                segments=frozenset(numbers),
                origin=Origin(origin),
            )
            for (digest, size, origin), numbers in found.items()
        ]

    async def begin(self, digest: Digest, size: int, origin: Origin = UNKNOWN) -> None:
        """Record that a download starts or resumes."""
        await self._execute(
            (
                "DELETE FROM segment WHERE digest = ? AND digest NOT IN"
                " (SELECT digest FROM arriving WHERE size = ? AND boot = ? AND origin = ?)",
                [(digest, size, self._written_by, origin)],
            ),
            (
                "INSERT OR REPLACE INTO arriving VALUES (?, ?, ?, ?)",
                [(digest, size, self._written_by, origin)],
            ),
        )

    async def segments_verified(self, digest: Digest, numbers: Iterable[int]) -> None:
        """These segments of a partial blob are whole and verified."""
        await self._execute(
            ("INSERT OR IGNORE INTO segment VALUES (?, ?)", [(digest, n) for n in numbers])
        )

    async def segments_lost(self, digest: Digest, numbers: Iterable[int]) -> None:
        """These segments of a partial blob are not here any more."""
        await self._execute(
            ("DELETE FROM segment WHERE digest = ? AND number = ?", [(digest, n) for n in numbers])
        )

    async def commit(
        self, digest: Digest, size: int, used: int, origins: Iterable[Origin] = ()
    ) -> None:
        """Record that a blob is complete, and came from ``origins``."""
        await self._execute(
            ("DELETE FROM segment WHERE digest = ?", [(digest,)]),
            ("DELETE FROM arriving WHERE digest = ?", [(digest,)]),
            (
                "INSERT OR REPLACE INTO committed VALUES (?, ?, ?, ?)",
                [(digest, size, used, self._boot)],
            ),
            *_came_from(digest, origins),
        )

    async def origins(self) -> list[tuple[Digest, Origin]]:
        """Which blobs came from where, the oldest first."""
        rows = await self._rows("SELECT digest, origin FROM came_from ORDER BY rowid")
        return [(Digest(digest), Origin(origin)) for digest, origin in rows]

    async def came_from(self, digest: Digest, origin: Origin) -> None:
        """Add an origin of a blob. The row outlives eviction."""
        await self._execute(*_came_from(digest, [origin]))

    async def flushed(self, digest: Digest) -> None:
        """A committed blob has reached the disk."""
        await self._execute(("UPDATE committed SET boot = NULL WHERE digest = ?", [(digest,)]))

    async def used(self, recency: Mapping[Digest, int]) -> int:
        """Store when blobs were last used. Returns their number."""
        await self._execute(
            (
                "UPDATE committed SET used = ? WHERE digest = ?",
                [(used, digest) for digest, used in recency.items()],
            )
        )
        return len(recency)

    async def pinned(self) -> set[Digest]:
        return {Digest(digest) for (digest,) in await self._rows("SELECT digest FROM pinned")}

    async def pin(self, digest: Digest, *, pinned: bool) -> None:
        statement = (
            "INSERT OR IGNORE INTO pinned VALUES (?)"
            if pinned
            else "DELETE FROM pinned WHERE digest = ?"
        )
        await self._execute((statement, [(digest,)]))

    async def forget(self, digest: Digest) -> None:
        """Delete a blob's rows, including its pin."""
        await self._delete([digest], *_CONTENT_TABLES, "pinned")

    async def lost(self, digests: Iterable[Digest]) -> None:
        """Delete the rows of blobs, but not their pins."""
        await self._delete(digests, *_CONTENT_TABLES)

    async def _delete(self, digests: Iterable[Digest], *tables: str) -> None:
        rows = [(digest,) for digest in digests]
        await self._execute(*((f"DELETE FROM {each} WHERE digest = ?", rows) for each in tables))


def _came_from(digest: Digest, origins: Iterable[Origin]) -> tuple[Statement, Statement]:
    return (
        ("INSERT OR REPLACE INTO came_from VALUES (?, ?)", [(digest, each) for each in origins]),
        (
            "DELETE FROM came_from WHERE rowid <= (SELECT max(rowid) FROM came_from) - ?",
            [(MAX_ORIGINS,)],
        ),
    )


_CHUNK = 1 << 20


class RecoveredBlobs(Struct, frozen=True, kw_only=True):
    """The result of `recovery_scan`."""

    whole: Mapping[Digest, int]
    """Sizes of whole blobs."""
    resumable: Mapping[Digest, PartialRow]
    """Partial blobs with complete segments."""
    outdated: Mapping[Digest, int]
    """Sizes of blobs that were whole in another layout, and have been deleted."""


def recovery_scan(
    root: Path,
    committed: Mapping[Digest, CommittedRow],
    partial_rows: Mapping[Digest, PartialRow],
) -> RecoveredBlobs:
    """Compare the disk with the index, and delete unusable files. Blocks; raises `OSError`."""
    whole: dict[Digest, int] = {}
    resumable: dict[Digest, PartialRow] = {}
    outdated: dict[Digest, int] = {}
    for directory in scan(root):
        digest, size = directory.digest, directory.committed_size()
        row, partial_row = committed.get(digest), partial_rows.get(digest)
        known = row is not None and row.durable
        if size is not None and (known or has_digest(directory, size)):
            whole[digest] = size
        elif partial_row is not None and (
            intact := directory.prune(partial_row.size, partial_row.segments)
        ):
            resumable[digest] = replace(partial_row, segments=intact)
        else:
            if (former := directory.outdated_size()) is not None:
                outdated[digest] = former
            directory.remove()
    return RecoveredBlobs(whole=whole, resumable=resumable, outdated=outdated)


def has_digest(directory: BlobDirectory, size: int) -> bool:
    """Whether the blob's files match its digest. Blocks."""
    digest = hashlib.sha256()
    try:
        for segment in layout_of(size).segments:
            with directory.segment(segment.index).open("rb") as file:
                while chunk := file.read(_CHUNK):
                    digest.update(chunk)
    except OSError as error:
        log.warning("cannot read %s: %s", directory.path, error)
        return False
    return f"sha256:{digest.hexdigest()}" == directory.digest
