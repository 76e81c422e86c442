"""Caches and blobs for tests: real files, real SQLite."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from contextlib import aclosing
from pathlib import Path

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import PartialBlob
from eagle_node.cache.reader import BlobReader
from eagle_node.common.errors import NoSpace
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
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


def make_cache(
    root: Path, *, limit: int = 0, reserve: int = 0, recency_flush_s: float = 5.0
) -> BlobCache:
    """A cache that has not been entered yet."""
    config = Config(cache_size=limit, cache_reserve=reserve)
    return BlobCache(config, root, Metrics(), recency_flush_s=recency_flush_s)


def write_segment(
    partial_blob: PartialBlob, data: bytes, index: int, *, count: int | None = None
) -> None:
    """Write a segment, or its first ``count`` bytes, without notifying the cache."""
    segment = partial_blob.layout.segments[index]
    part = data[segment.start : segment.stop][:count]
    partial_blob.directory.segment(index).write_bytes(part)


async def add_segments(
    cache: BlobCache, partial_blob: PartialBlob, data: bytes, indices: Iterable[int] | None = None
) -> None:
    """Reserve, write and announce segments; all that are missing by default."""
    wanted = range(len(partial_blob.layout.segments)) if indices is None else indices
    for index in wanted:
        if index not in partial_blob.have:
            partial_blob.reserve([index])
            write_segment(partial_blob, data, index)
            cache.segment_done(partial_blob, index)


async def ingest(cache: BlobCache, data: bytes, origin: Origin = ORIGIN) -> Digest:
    """Take a blob in, verify and commit it."""
    digest = digest_of(data)
    partial_blob = await cache.begin(digest, len(data), origin)
    try:
        partial_blob.reserve(range(len(partial_blob.layout.segments)))
    except NoSpace:
        await cache.suspend(partial_blob)
        raise
    await add_segments(cache, partial_blob, data)
    await partial_blob.verify()
    await cache.commit(partial_blob, b"le")
    return digest


async def read_slices(reader: BlobReader, wanted: ByteRange) -> list[bytes]:
    """What a client gets, slice by slice."""
    parts = []
    async with aclosing(reader.slices(wanted)) as slices:
        async for part in slices:
            part.file.seek(part.offset)
            parts.append(part.file.read(part.length))
            assert len(parts[-1]) == part.length
    return parts


async def read_back(cache: BlobCache, digest: Digest) -> bytes | None:
    """All bytes of a blob that the cache holds."""
    reader = cache.open(digest)
    if reader is None:
        return None
    try:
        return await reader.read()
    finally:
        reader.close()


def bytes_on_disk(root: Path) -> int:
    """Bytes of all segment files, whole or not."""
    return sum(path.stat().st_size for path in root.glob("??/*/*.????") if path.suffix != ".part")
