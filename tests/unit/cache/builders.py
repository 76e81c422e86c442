"""Caches and blobs for tests: real files, real SQLite."""

from __future__ import annotations

import functools
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.disk import STALL_S
from eagle_node.cache.external import ExternalBlob, FileIdentity
from eagle_node.cache.files import BUFFER_SIZE, DATA
from eagle_node.cache.hashes import hash_pieces
from eagle_node.cache.window import Cursor, Reading
from eagle_node.common.layout import piece_size_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background
from eagle_node.common.values import Digest, Origin, digest_of
from eagle_node.config.config import Config
from tests.support.layers import random_bytes

MIB = 1 << 20
ORIGIN = Origin("registry.test")
"""Where blobs come from unless a test says otherwise."""


@functools.cache
def content(size: int, seed: int = 0) -> bytes:
    """``size`` random bytes, the same for the same ``seed``."""
    return random_bytes(size, seed)


def hashes_of(data: bytes, run: ByteRange | None = None) -> bytes:
    """The piece hashes of a blob, or of ``run``."""
    part = memoryview(data)[run.start : run.stop] if run else memoryview(data)
    return hash_pieces(part, piece_size_of(len(data)))


def make_cache(
    root: Path,
    *,
    limit: int = 0,
    reserve: int = 0,
    scrub_rate: int = 0,
    stall_s: float = STALL_S,
    peer_wait_s: float = 0.0,
    metrics: Metrics | None = None,
) -> BlobCache:
    """A cache that has not been entered yet. Its windows wait for no peer."""
    config = Config(cache_size=limit, cache_reserve=reserve, scrub_rate=scrub_rate)
    return BlobCache(config, root, metrics or Metrics(), stall_s=stall_s, peer_wait_s=peer_wait_s)


async def fill(file: BlobFile, data: bytes, run: ByteRange | None = None) -> None:
    """Write what is missing of ``run`` as an origin does, until a window is full."""
    while missing := file.missing(run or file.range):
        if (writer := await file.claim(missing[0])) is None:
            return
        with writer:
            part = memoryview(data)[writer.run.start : writer.run.stop]
            await file.run(functools.partial(writer.write, is_from_origin=True), part)


@asynccontextmanager
async def creating(
    cache: BlobCache, data: bytes, origin: Origin = ORIGIN
) -> AsyncIterator[BlobFile]:
    """An empty file for ``data``, which is open during the block."""
    file = await cache.create(digest_of(data), len(data), origin)
    try:
        yield file
    finally:
        cache.release(file)


@asynccontextmanager
async def opened(cache: BlobCache, digest: Digest) -> AsyncIterator[BlobFile]:
    """The whole or partial blob from `ORIGIN`, which is open during the block."""
    handle = await cache.open(digest, [ORIGIN]) or await cache.open(digest)
    assert handle is not None
    with handle:
        yield handle.file


async def complete(cache: BlobCache, file: BlobFile, data: bytes) -> None:
    """Write what is missing, verify and commit."""
    await fill(file, data)
    await file.run(file.verify)
    assert file.is_verified
    await cache.commit(file)


async def ingest(cache: BlobCache, data: bytes, origin: Origin = ORIGIN) -> Digest:
    """Write, verify and commit a blob."""
    async with creating(cache, data, origin) as file:
        await complete(cache, file, data)
    return file.digest


async def suspend(cache: BlobCache, data: bytes, run: ByteRange, origin: Origin = ORIGIN) -> None:
    """Leave a partial blob that has ``run``."""
    async with creating(cache, data, origin) as file:
        await fill(file, data, run)


def read_on(file: BlobFile, cursor: Cursor, timeout_s: float = 0.0) -> bytes:
    """What ``cursor`` can read without a longer wait; blocks."""
    buffer = memoryview(bytearray(BUFFER_SIZE))
    found = bytearray()
    while data := file.read(cursor, buffer, timeout_s):
        found += data
        file.window.advance(cursor, len(data))
    return bytes(found)


def read_now(file: BlobFile, wanted: ByteRange | None = None, timeout_s: float = 0.0) -> bytes:
    """What a client gets without a longer wait: of a range, or of the whole blob."""
    with file.window.cursor(
        Reading.CLIENT, wanted or file.range, is_whole=wanted is None
    ) as cursor:
        return read_on(file, cursor, timeout_s)


async def read_back(
    cache: BlobCache, digest: Digest, wanted: ByteRange | None = None
) -> bytes | None:
    """The bytes of a blob up to its first damage, or None if the cache does not have it."""
    if (handle := await cache.open(digest)) is None:
        return None
    with handle:
        return await handle.file.run(read_now, handle.file, wanted)


@asynccontextmanager
async def feeding(file: BlobFile, data: bytes) -> AsyncIterator[None]:
    """During the block, a download writes what is wanted."""

    async def feed() -> None:
        async for _ in file.changed.changes(0.05):
            for run in file.window.needed(file.range):
                await fill(file, data, run)
            await file.run(file.verify)

    with file.window.downloading():
        async with background(feed(), name="feed") as task:
            yield
            if task.done():
                task.result()


def overwrite(path: Path, offset: int, data: bytes) -> None:
    """Change bytes of a file."""
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def flip_bit(path: Path, offset: int) -> None:
    """Change one bit of a file."""
    overwrite(path, offset, bytes([path.read_bytes()[offset] ^ 1]))


def bytes_on_disk(root: Path) -> int:
    """Bytes that the data files take, whole or not."""
    count = 0
    for path in root.glob(f"??/*/{DATA}"):
        with suppress(FileNotFoundError):
            status = path.stat()
            count += min(status.st_size, status.st_blocks * 512)
    return count


def open_files(root: Path | str) -> list[Path]:
    """This process's descriptors of blobs below ``root``, deleted ones too."""
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            target = os.readlink(link)
            if target.startswith(str(root)) and "index.sqlite" not in target:
                found.append(link)
    return found


@contextmanager
def stalling(path: Path) -> Iterator[None]:
    """During the block, opening ``path`` for reading hangs (fifo(7)). Then the file is back."""
    saved = path.rename(path.with_suffix(".saved"))
    os.mkfifo(path)
    try:
        yield
    finally:
        writer = os.open(path, os.O_RDWR)
        saved.rename(path)
        os.close(writer)


class FileStore:
    """An `ExternalStore` of files in ``directory``."""

    def __init__(self, cache: BlobCache, directory: Path) -> None:
        self._cache = cache
        self._directory = directory
        self._hashes: dict[Digest, bytes] = {}
        self.changed: list[Digest] = []
        cache.use_store(self)

    def add(self, data: bytes) -> Path:
        """Write a file, and have the cache serve it."""
        digest = digest_of(data)
        path = self._directory / digest
        path.write_bytes(data)
        self._hashes[digest] = hashes_of(data)
        identity = FileIdentity.of(path.stat())
        self._cache.add_external(ExternalBlob(digest=digest, path=path, identity=identity))
        return path

    async def ready(self, digest: Digest) -> None:
        """All of its blobs are added."""

    async def hashes_of(self, blob: ExternalBlob) -> bytes:
        """Those of the time of `add`."""
        return self._hashes[blob.digest]

    def file_changed(self, digest: Digest) -> None:
        """Note it in ``changed``."""
        self.changed.append(digest)
