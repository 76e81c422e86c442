"""Layers: gzipped tar archives with fixed metadata, so that the same files make the same bytes."""

from __future__ import annotations

import hashlib
import itertools
import random
import stat
import tarfile
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

SOURCES = (Path("/usr/share"), Path("/usr/lib"), Path("/usr/bin"))
"""Directories whose regular files fill layers, in this order and repeated as needed."""
MIN_FILE = 64 << 10
"""Bytes; smaller files are left out: some runtimes copy every file once for each layer above it."""
MAX_FILE = 16 << 20
"""Bytes; larger files are left out, so that a layer ends near its wanted size."""

GZIP = 16 + zlib.MAX_WBITS
"""zlib's window bits for a gzip container; its header then carries no time (RFC 1952)."""

END_OF_ARCHIVE = bytes(2 * tarfile.BLOCKSIZE)
"""Two blocks of zeros (POSIX pax, ustar interchange format)."""

SMALLEST_LAYER = 4 * tarfile.BLOCKSIZE
"""Bytes: a header, a block of content, the end."""
_EMPTY_FILE = 100
"""Bytes of an archive of one empty file, compressed."""
AT_ONCE = 64 << 20
"""Bytes of random content that are made at a time."""
ROTATED_BLOCK, ROTATION = 1 << 16, 40_503
"""Sizes in bytes. The two are coprime."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer:
    """A written layer."""

    digest: str
    """Digest of the compressed bytes."""
    size: int
    """Compressed bytes."""
    diff_id: str
    """Digest of the tar archive (OCI image-spec, config.md)."""


def system_files() -> Iterator[Path]:
    """Regular files of `SOURCES` in the order of their names, for ever."""
    return itertools.chain.from_iterable(map(_walk, itertools.cycle(SOURCES)))


def write_layer(
    blobs: Path,
    entries: Iterable[tuple[str, Path]],
    *,
    size: int | None = None,
    compression: int = 1,
    cuts_files: bool = False,
) -> Layer:
    """Pack files under the given names into ``blobs`` until ``size`` compressed bytes (or all).

    With ``cuts_files`` the last files are cut short, so the layer ends close to ``size``.
    """
    compressor, plain = zlib.compressobj(compression, zlib.DEFLATED, GZIP), hashlib.sha256()
    with (blobs / "partial").open("wb") as file:
        for name, path in entries:
            content = path.read_bytes()
            if size is not None and cuts_files:
                content = content[: max(0, size - file.tell() - _EMPTY_FILE)]
            plain.update(entry := _entry(name, content, path.stat().st_mode))
            file.write(compressor.compress(entry))
            if cuts_files:
                file.write(compressor.flush(zlib.Z_SYNC_FLUSH))
            if size is not None and file.tell() >= size:
                break
        plain.update(END_OF_ARCHIVE)
        file.write(compressor.compress(END_OF_ARCHIVE) + compressor.flush())
        written = file.tell()
    return Layer(digest=_commit(blobs), size=written, diff_id=f"sha256:{plain.hexdigest()}")


def write_random_layer(blobs: Path, *, size: int, seed: str) -> Layer:
    """An archive of one file, not compressed, of exactly ``size`` bytes (whole tar blocks)."""
    if size < SMALLEST_LAYER or size % tarfile.BLOCKSIZE:
        raise ValueError(f"a layer of {size} bytes: not whole tar blocks, or under four of them")
    header = tarfile.TarInfo(f"opt/{seed}")
    header.size = missing = size - SMALLEST_LAYER + tarfile.BLOCKSIZE
    with (blobs / "partial").open("wb") as file:
        file.write(header.tobuf(tarfile.PAX_FORMAT))
        for start in range(0, missing, AT_ONCE):
            file.write(random_bytes(min(AT_ONCE, missing - start), f"{seed}-{start}"))
        file.write(END_OF_ARCHIVE)
    digest = _commit(blobs)
    return Layer(digest=digest, size=size, diff_id=digest)


def random_bytes(size: int, seed: int | str = 0) -> bytes:
    """``size`` random bytes, the same for the same ``seed``; each block differs from all others.

    For speed, it rotates one random block by a growing offset.
    """
    block = random.Random(seed).randbytes(ROTATED_BLOCK) * 2
    offsets = (number * ROTATION % ROTATED_BLOCK for number in range(-(-size // ROTATED_BLOCK)))
    return b"".join(block[at : at + ROTATED_BLOCK] for at in offsets)[:size]


def _commit(blobs: Path) -> str:
    """Name the file ``partial`` by its digest."""
    with (blobs / "partial").open("rb") as file:
        name = hashlib.file_digest(file, "sha256").hexdigest()
    (blobs / "partial").rename(blobs / name)
    return f"sha256:{name}"


def _walk(directory: Path) -> Iterator[Path]:
    for path in sorted(directory.iterdir()):
        status = path.lstat()
        if stat.S_ISDIR(status.st_mode):
            yield from _walk(path)
        elif stat.S_ISREG(status.st_mode) and MIN_FILE <= status.st_size <= MAX_FILE:
            yield path


def _entry(name: str, content: bytes, mode: int) -> bytes:
    """Header, content and padding of one regular file."""
    header = tarfile.TarInfo(name.lstrip("/"))
    header.size = len(content)
    header.mode = mode & 0o755
    return header.tobuf(tarfile.PAX_FORMAT) + content + bytes(-len(content) % tarfile.BLOCKSIZE)
