"""Caches and blobs for tests: real files, real SQLite."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import PartialBlob
from eagle_node.cache.reader import BlobReader
from eagle_node.common.errors import NoSpace
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import UNKNOWN, Digest, Origin, digest_of
from eagle_node.config.config import Config
from tests.support.layers import random_bytes

MIB = 1 << 20
ORIGIN = Origin("registry.test")
"""Where blobs come from unless a test says otherwise."""


@functools.cache
def content(size: int, seed: int = 0) -> bytes:
    """``size`` random bytes, the same for the same ``seed``."""
    return random_bytes(size, seed)


def make_cache(root: Path, *, limit: int = 0, reserve: int = 0) -> BlobCache:
    """A cache that has not been entered yet."""
    return BlobCache(Config(cache_size=limit, cache_reserve=reserve), root, Metrics())


def write_segment(
    partial_blob: PartialBlob, data: bytes, index: int, *, count: int | None = None
) -> None:
    """Write a segment, or its first ``count`` bytes, without marking it."""
    segment = partial_blob.layout.segments[index]
    partial_blob.directory.segment(index).write_bytes(data[segment.start : segment.stop][:count])


def add_segments(
    partial_blob: PartialBlob, data: bytes, indices: Iterable[int] | None = None
) -> None:
    """Reserve, write and complete segments; all that are missing by default."""
    wanted = range(len(partial_blob.layout.segments)) if indices is None else indices
    missing = [index for index in wanted if index not in partial_blob.have]
    partial_blob.reserve(missing)
    for index in missing:
        write_segment(partial_blob, data, index)
        partial_blob.segment_done(index)


async def begin_with(
    cache: BlobCache, data: bytes, indices: Iterable[int] | None = None, origin: Origin = UNKNOWN
) -> PartialBlob:
    """A partial blob with these segments of ``data``; with all by default."""
    partial_blob = await cache.begin(digest_of(data), len(data), origin)
    try:
        add_segments(partial_blob, data, indices)
    except NoSpace:
        await cache.suspend(partial_blob)
        raise
    return partial_blob


async def ingest(cache: BlobCache, data: bytes, origin: Origin = ORIGIN) -> Digest:
    """Write, verify and commit a blob."""
    partial_blob = await begin_with(cache, data, origin=origin)
    await partial_blob.verify()
    await cache.commit(partial_blob, b"le")
    return partial_blob.digest


def reader_of(cache: BlobCache, digest: Digest) -> BlobReader:
    reader = cache.open(digest)
    assert reader is not None
    return reader


async def read_back(
    cache: BlobCache, digest: Digest, wanted: ByteRange | None = None
) -> bytes | None:
    """The bytes of a blob, or None if the cache does not have it."""
    if (reader := cache.open(digest)) is None:
        return None
    with closing(reader):
        return await reader.read(wanted)


def bytes_on_disk(root: Path) -> int:
    """Bytes of all segment files, whole or not."""
    return sum(path.stat().st_size for path in root.glob("??/*/*.????") if path.suffix != ".part")
