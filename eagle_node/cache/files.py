"""The cache on disk. All functions block; those of the event loop are in `CacheIndex`.

    CACHE/ab/<hex>/data     the blob itself; a partial one has holes
    CACHE/ab/<hex>/hashes   a header, then 32 bytes for each piece; its mtime is the last use
    CACHE/index.sqlite      pins and origins

The header is a line: a CRC-32, and JSON. A verified blob has the checksum of its hashes there. In a
partial one a missing piece has zeros for its hash.

Only replicas of imports are flushed. Each piece is verified when it is read, so what a power loss
has taken of other blobs is a miss like any other damage.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import glob
import hashlib
import logging
import os
import re
import resource
import shutil
import sys
import tempfile
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Self

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from eagle_node.cache.disk import PROCESS_LIMITS, Disk
from eagle_node.cache.hashes import PieceHashes, hash_pieces, root_of, slots_of
from eagle_node.common import json
from eagle_node.common.errors import BadDigest, DiskFailure, Overloaded, Unavailable
from eagle_node.common.files import is_directory, memory_file, sync_file
from eagle_node.common.layout import MAX_SIZE, layout_of, piece_size_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.sqlite import OptionalStore, TableStore
from eagle_node.common.text import format_size
from eagle_node.common.threads import call_in_loop, start_thread
from eagle_node.common.values import UNKNOWN, Digest, Origin, digest_hex, parse_digest

log = logging.getLogger(__name__)
FORMAT = 7
"""It changes with the files, the layout or the hash function. A whole blob of another format is
hashed again at its first use, so ``data`` and the header must stay as they are."""
_REVOKED = 0
"""The format of a blob whose verdict no longer counts."""
MAX_ORIGINS = 65536
"""Pairs of blob and origin that are remembered; the oldest go first."""
BUFFER_SIZE = 1 << 20
"""Bytes that are read, hashed and written at a time. They stay in a core's cache meanwhile."""
INDEX = "index.sqlite"
DATA = "data"
_HASHES = "hashes"
_HEADER_SIZE = 512
_PUNCH_HOLE = 3
"""``FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE`` (fallocate(2))."""


class Header(Struct, frozen=True, kw_only=True):
    """The start of ``hashes``."""

    size: Annotated[int, Meta(ge=0, le=MAX_SIZE)]
    origin: Origin = UNKNOWN
    checksum: bytes | None = None
    """None until the blob is verified."""
    is_vouched: bool = False
    """Whether it is verified only by another node's verdict."""
    format: int = FORMAT

    def encode(self) -> bytes:
        """Its line, which has the same length for all blobs."""
        text = msgspec.json.encode(self)
        return (b"%08x %b" % (zlib.crc32(text), text)).ljust(_HEADER_SIZE - 1) + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> Self | None:
        """The header in ``line``; None if that is damaged."""
        crc, _, text = line.rstrip().partition(b" ")
        with suppress(ValueError):
            if int(crc, 16) == zlib.crc32(text):
                return json.decode(text, cls)
        return None


class Descriptor:
    """An open file. It is closed with its last reference, since a thread may hang in a call.

    The event loop leaves that to a thread: closing a deleted file frees its blocks, which is slow.
    """

    def __init__(self, number: int) -> None:
        self.number = number

    def __del__(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            _close(self.number)
        else:
            # Not at once: the garbage collector may have interrupted `start_thread` in its lock.
            call_in_loop(loop, _close_in_thread, self.number)


def _close_in_thread(number: int) -> None:
    closing = start_thread(_close, number)
    if closing.done() and isinstance(closing.exception(), Overloaded):
        _close(number)


def _close(number: int) -> None:
    with suppress(OSError):
        os.close(number)


class BlobFiles(Struct, frozen=True):
    """The open files of one blob. Writes raise `DiskFailure`."""

    disk: Disk
    data: Descriptor
    hashes: Descriptor | None = None
    """None for a blob that does not stay in the cache."""

    def read(self, buffer: memoryview, offset: int) -> int:
        """Fill ``buffer``. Returns fewer bytes if the file is cut, and 0 after an error."""
        with suppress(OSError):
            return self.read_or_raise(buffer, offset)
        return 0

    def read_or_raise(self, buffer: memoryview, offset: int) -> int:
        """As `read`, but an error raises `OSError`."""
        with self.disk.reading():
            return os.preadv(self.data.number, [buffer], offset)

    def length(self) -> int:
        """Bytes of the file; 0 after an error."""
        with suppress(OSError), self.disk.reading():
            return os.fstat(self.data.number).st_size
        return 0

    def write(self, data: memoryview, offset: int) -> None:
        """Write bytes of the blob."""
        with self.disk.writing():
            try:
                _write(self.data, data, offset)
            except OSError as error:
                if error.errno == errno.EFBIG:
                    self.disk.max_file_size = min(self.disk.max_file_size, offset + len(data) - 1)
                raise

    def punch(self, run: ByteRange) -> None:
        """Give the space of ``run`` back to the file system."""
        libc = ctypes.CDLL(None, use_errno=True)
        place = (ctypes.c_int64(run.start), ctypes.c_int64(run.length))
        with self.disk.writing():
            if libc.fallocate(self.data.number, _PUNCH_HOLE, *place):
                number = ctypes.get_errno()
                self.disk.can_punch &= number != errno.EOPNOTSUPP
                raise OSError(number, os.strerror(number))

    def save_hashes(self, hashes: bytes, at: int) -> None:
        """Write ``hashes`` from byte ``at`` of all hashes on."""
        if self.hashes is not None:
            with self.disk.writing():
                _write(self.hashes, memoryview(hashes), _HEADER_SIZE + at)

    def save_verified(
        self, size: int, origin: Origin, hashes: bytes, *, is_vouched: bool = False
    ) -> None:
        """Record that these are the hashes of the blob."""
        self.save_hashes(hashes, 0)
        checksum = root_of(hashes)
        self.save_header(Header(size=size, origin=origin, checksum=checksum, is_vouched=is_vouched))

    def save_header(self, header: Header) -> None:
        """Replace the header."""
        if self.hashes is not None:
            with self.disk.writing():
                _write(self.hashes, memoryview(header.encode()), 0)


def _write(file: Descriptor, data: memoryview, offset: int) -> None:
    while data:
        count = os.pwrite(file.number, data, offset)
        data = data[count:]
        offset += count


def blob_directory(root: Path, digest: Digest) -> Path:
    """The directory of a blob's files."""
    name = digest_hex(digest)
    return root / name[:2] / name


def create(disk: Disk, directory: Path, header: Header) -> BlobFiles:
    """Empty files for a new blob, in place of any old ones. Raises `DiskFailure`."""
    remove(disk, directory)
    with disk.writing():
        directory.mkdir(parents=True, exist_ok=True)
        flags = os.O_RDWR | os.O_CREAT
        files = BlobFiles(disk, _open(directory / DATA, flags), _open(directory / _HASHES, flags))
    files.save_header(header)
    return files


def create_unnamed(disk: Disk, root: Path) -> BlobFiles:
    """A file on disk that goes when it is closed. Raises `DiskFailure`."""
    with disk.writing(), tempfile.TemporaryFile(dir=root) as file:
        return BlobFiles(disk, Descriptor(os.dup(file.fileno())))


def create_in_memory() -> BlobFiles:
    """A file in memory. Raises `DiskFailure`."""
    memory = Disk(None)
    with memory.writing():
        return BlobFiles(memory, Descriptor(memory_file("blob")))


class LoadedBlob(Struct, frozen=True):
    """The open files of a stored blob, and its hashes."""

    files: BlobFiles
    hashes: PieceHashes
    is_vouched: bool = False
    was_damaged: bool = False
    """Whether the hashes were damaged, and are computed again."""


def load(
    disk: Disk, directory: Path, digest: Digest, size: int, *, is_verified: bool
) -> LoadedBlob:
    """Open a stored blob.

    Raises `OSError` if the blob is lost or unreadable (`is_loss`), and `DiskFailure` if this
    process cannot open it now.
    """
    try:
        with disk.reading():
            data = _open_existing(directory / DATA)
            header, hashes = _read_hashes(directory, size)
    except OSError as error:
        if error.errno in PROCESS_LIMITS:
            raise DiskFailure(f"cannot open {directory}: {error.strerror}") from error
        raise
    files = BlobFiles(disk, data)
    with suppress(OSError), disk.reading():
        files = BlobFiles(disk, data, _open(directory / _HASHES, os.O_RDWR | os.O_CREAT))
    is_other_format = header is not None and header.format != FORMAT
    is_intact = header is not None and header.checksum == root_of(hashes)
    if not is_verified or (is_intact and not is_other_format):
        stored = PieceHashes(layout_of(size), hashes, is_complete=is_verified)
        return LoadedBlob(files, stored, is_vouched=header is not None and header.is_vouched)
    hasher = FileHasher(files, size)
    while hasher.step():
        pass
    if hasher.digest != digest:
        raise OSError(0, "its bytes do not have its digest")
    with suppress(DiskFailure):
        files.save_verified(size, header.origin if header else UNKNOWN, hasher.hashes)
    computed = PieceHashes(layout_of(size), hasher.hashes, is_complete=True)
    return LoadedBlob(files, computed, was_damaged=not is_other_format)


def is_loss(error: OSError) -> bool:
    """Whether an error of `load` is final. Others, such as EIO and EACCES, may pass."""
    return error.errno in (0, errno.ENOENT, errno.ENOTDIR, errno.EISDIR)


def revoke_verdicts(disk: Disk, root: Path, digests: Iterable[Digest]) -> None:
    """Have `load` compute the digests of these blobs. Raises `DiskFailure`."""
    for digest in digests:
        directory = blob_directory(root, digest)
        with disk.writing(), suppress(FileNotFoundError):
            header, _ = _read_hashes(directory, 0)
            if header is not None and header.is_vouched:
                line = replace(header, format=_REVOKED).encode()
                _write(_open(directory / _HASHES, os.O_WRONLY), memoryview(line), 0)


class FileHasher:
    """Computes digest and piece hashes of a file, a step at a time."""

    def __init__(self, files: BlobFiles, size: int) -> None:
        self._files = files
        self._size = size
        self._offset = 0
        self._sha256 = hashlib.sha256()
        self._hashes: list[bytes] = []
        self._buffer = memoryview(bytearray(min(size, BUFFER_SIZE)))

    def step(self) -> int:
        """Hash the next bytes; returns their number, 0 at the end. Raises `OSError`."""
        data = self._buffer[: self._size - self._offset]
        filled = 0
        while filled < len(data):  # a read ends early before an error, and the next one has it
            if not (count := self._files.read_or_raise(data[filled:], self._offset + filled)):
                raise OSError(0, "the file is cut")
            filled += count
        self._sha256.update(data)
        self._hashes.append(hash_pieces(data, piece_size_of(self._size)))
        self._offset += len(data)
        return len(data)

    @property
    def digest(self) -> Digest:
        """The digest of the bytes so far."""
        return Digest(f"sha256:{self._sha256.hexdigest()}")

    @property
    def hashes(self) -> bytes:
        """The piece hashes of the bytes so far."""
        return b"".join(self._hashes)


def remove(disk: Disk, directory: Path) -> bool:
    """Delete a blob's files, as far as that is possible. Returns whether its bytes are gone.

    Freeing the blocks of a large file takes seconds. That happens at the close, outside
    `Disk.reading`, so that it does not count as a stall.
    """
    data = None
    with disk.reading():
        with suppress(OSError):
            data = _open(directory / DATA, os.O_PATH)
        shutil.rmtree(directory, ignore_errors=True)
        is_gone = not os.path.lexists(directory / DATA)
    del data
    return is_gone


def check_size(digest: Digest, size: int) -> None:
    """Raise `Unavailable` for an impossible size, and `DiskFailure` above ``RLIMIT_FSIZE``.

    That limit also holds for a window in memory, whose bytes keep their offsets in the blob.
    """
    if size > MAX_SIZE:
        raise Unavailable(f"{digest} cannot have {size} bytes, above the maximum blob size")
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if limit != resource.RLIM_INFINITY and size > limit:
        raise DiskFailure(
            f"{digest} has {format_size(size)}, but files here may have {format_size(limit)}",
            remedy="start the node without that limit: ulimit -f unlimited, or LimitFSIZE=infinity",
        )


def drop_pages(directory: Path) -> None:
    """Remove a blob from the page cache. It is written first: the kernel keeps dirty pages."""
    with suppress(OSError), (directory / DATA).open("rb", buffering=0) as data:
        os.fdatasync(data.fileno())
        os.posix_fadvise(data.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _open(path: Path, flags: int) -> Descriptor:
    return Descriptor(os.open(path, flags | os.O_CLOEXEC, 0o666))


def _open_existing(path: Path) -> Descriptor:
    """Open for writing, or else for reading: a read-only disk can still serve the blob."""
    try:
        return _open(path, os.O_RDWR)
    except OSError:
        return _open(path, os.O_RDONLY)


def _read_hashes(directory: Path | str, size: int) -> tuple[Header | None, bytes]:
    """The header, unless it is damaged, and the hashes of the first ``size`` bytes."""
    count = slots_of(ByteRange(0, size), piece_size_of(size)).stop
    try:
        with open(f"{directory}/{_HASHES}", "rb") as file:
            return Header.decode(file.read(_HEADER_SIZE)), file.read(count)
    except OSError as error:
        if error.errno in PROCESS_LIMITS:
            raise
        return None, b""


class StoredBlob(Struct, frozen=True):
    """A blob on disk that is not open."""

    digest: Digest
    size: int
    origin: Origin
    is_verified: bool
    stored_bytes: int
    is_vouched: bool = False


def recover(root: Path) -> list[StoredBlob]:
    """The blobs below ``root``, the most recently used last. Other directories are removed."""
    found: list[tuple[int, StoredBlob]] = []
    removed = 0
    closed = []
    for directory, digest in _directories(root):
        try:
            found.append(_inspect(directory, digest))
        except PermissionError:
            closed.append(directory)
        except (OSError, ValueError) as error:
            if isinstance(error, OSError) and not is_loss(error):
                log.warning("%s does not count as cached: %s", directory, error.strerror)
                continue
            shutil.rmtree(directory, ignore_errors=True)
            removed += 1
    if closed:
        text = "%d blobs belong to another user, such as %s; give them to this node's (chown -R)"
        log.warning(text, len(closed), closed[0])
    if removed:
        log.warning("removed %d blobs of another format, or without data, from %s", removed, root)
    return [blob for _, blob in sorted(found, key=lambda each: each[0])]


def delete_cache(root: Path) -> None:
    """Delete the blobs and the index of a stopped node, and nothing else. Raises `OSError`."""
    paths = list(root.iterdir()) if is_directory(root) else []  # `glob` hides errors
    named = (each for each in paths if re.fullmatch("[0-9a-f]{2}", each.name))
    prefixes = list(filter(is_directory, named))
    for directory in (each for prefix in prefixes for each in prefix.iterdir()):
        if re.fullmatch("[0-9a-f]{64}", directory.name):
            shutil.rmtree(directory)
    for path in paths:
        if path.name.startswith(INDEX):
            path.unlink()
    for path in (*prefixes, root):
        with suppress(OSError):  # it has other files, or is a mount point
            path.rmdir()


def _directories(root: Path) -> Iterator[tuple[str, Digest]]:
    """The paths are strings: `Path` would cost more than the system calls of `_inspect`."""
    for directory in glob.iglob(f"{glob.escape(str(root))}/[0-9a-f][0-9a-f]/*"):
        with suppress(BadDigest):
            yield directory, parse_digest(f"sha256:{directory.rpartition('/')[2]}")


def _inspect(directory: str, digest: Digest) -> tuple[int, StoredBlob]:
    """A blob and its last use. Without a header it counts as verified: `load` finds out."""
    data = os.stat(f"{directory}/{DATA}")
    header, _ = _read_hashes(directory, 0)
    if header is None:
        if not 0 < data.st_size <= MAX_SIZE:
            raise ValueError("no data")
        return data.st_mtime_ns, StoredBlob(digest, data.st_size, UNKNOWN, True, data.st_size)
    is_verified = header.checksum is not None
    if is_verified and header.size and not data.st_size:
        raise ValueError("no data")
    if header.format != FORMAT and not is_verified:
        raise ValueError("a partial blob of another format")
    stored = header.size if is_verified else min(header.size, data.st_blocks * 512)
    used_ns = os.stat(f"{directory}/{_HASHES}").st_mtime_ns
    origin = Origin(sys.intern(header.origin))
    return used_ns, StoredBlob(digest, header.size, origin, is_verified, stored, header.is_vouched)


def find_deleted(disk: Disk, root: Path, digests: Iterable[Digest]) -> list[Digest]:
    """The blobs whose data files do not exist. Other errors may pass, so they do not count."""
    return [each for each in digests if is_deleted(disk, blob_directory(root, each) / DATA)]


def is_deleted(disk: Disk, path: Path) -> bool:
    """Whether the file system says that there is no such file."""
    with suppress(OSError), disk.reading():
        try:
            path.stat()
        except FileNotFoundError:
            return True
    return False


def sync(directory: Path) -> None:
    """Make the blob in ``directory`` outlast a power loss. Raises `DiskFailure`.

    On ext4, xfs and btrfs the sync of a new file includes the directories that lead to it.
    """
    try:
        for name in (DATA, _HASHES):
            sync_file(directory / name)
    except OSError as error:
        raise DiskFailure(f"cannot sync {directory}: {error.strerror}") from error


def save_uses(disk: Disk, root: Path, used_ns: Mapping[Digest, int]) -> None:
    """Record when blobs were last used, in nanoseconds of the wall clock."""
    for digest, at in used_ns.items():
        with suppress(OSError), disk.reading():
            os.utime(blob_directory(root, digest) / _HASHES, ns=(at, at))


class CacheIndex(TableStore):
    """What outlives the directory of a blob: its pin and its origins."""

    MIGRATIONS = (
        (),  # version 1 had only the tables that version 4 drops
        ("CREATE TABLE pinned (digest TEXT PRIMARY KEY) WITHOUT ROWID",),
        ("CREATE TABLE came_from (digest TEXT, origin TEXT, PRIMARY KEY (digest, origin))",),
        [f"DROP TABLE IF EXISTS {old}" for old in ("committed", "arriving", "segment")],
    )

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.attempt = OptionalStore("the cache index").attempt
        """Awaits a write that the node can do without."""

    async def origins(self) -> list[tuple[Digest, Origin]]:
        """Which blobs came from where, the oldest first."""
        query = "SELECT digest, origin FROM came_from ORDER BY rowid"
        return await self._rows(tuple[Digest, Origin], query)

    async def add_origins(self, rows: Sequence[tuple[Digest, Origin]]) -> None:
        """Record that each origin has sent its blob."""
        oldest = "DELETE FROM came_from WHERE rowid <= (SELECT max(rowid) FROM came_from) - ?"
        await self._execute(
            ("INSERT OR REPLACE INTO came_from VALUES (?, ?)", rows),
            (oldest, [(MAX_ORIGINS,)]),
        )

    async def pins(self) -> set[Digest]:
        """The pinned blobs."""
        rows = await self._rows(tuple[Digest], "SELECT digest FROM pinned")
        return {digest for (digest,) in rows}

    async def pin(self, *digests: Digest, pinned: bool) -> None:
        """Record pins, or remove them, in one transaction. Raises `Unavailable`."""
        add = "INSERT OR IGNORE INTO pinned VALUES (?)"
        remove = "DELETE FROM pinned WHERE digest = ?"
        await self._execute((add if pinned else remove, [(digest,) for digest in digests]))
        await self.sync()
