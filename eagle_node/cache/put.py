"""Adds a blob whose bytes are at hand. That costs a fraction of a download."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.window import Reading
from eagle_node.common.errors import DiskFailure, EagleError, NoSpace, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import IMPORTED, Digest, Origin

log = logging.getLogger(__name__)
_STEP = 4 << 20
"""Bytes that are written at a time, unless a piece is larger."""
Read = Callable[[int], Awaitable[bytes]]
"""Returns exactly so many further bytes."""


async def put_blob(cache: BlobCache, digest: Digest, data: bytes, origin: Origin) -> None:
    """Keep ``data``, which has ``digest`` and comes from ``origin``. A failure costs only the copy.

    It leaves a blob that is on its way to its download.
    """
    if digest in cache and not cache.origins.came_from(digest, [origin]):
        await cache.origins.add(digest, origin)
    if cache.has_any(digest):
        return
    file = None
    try:
        file = await cache.create(digest, len(data), origin)
        with file.window.downloading(), file.window.cursor(Reading.FETCH, file.range):
            if (writer := await file.claim(file.range)) is None:
                return
            with writer:
                if writer.left < len(data):
                    raise NoSpace("the cache has no room for it")
                await file.run(partial(writer.write, memoryview(data), is_from_origin=True))
        if file.is_verified:
            await cache.commit(file)
    except EagleError as error:
        log.debug("blob %s: not cached: %s", digest, error)
        if file is not None:
            cache.discard(file, DiskFailure(str(error)))
    finally:
        if file is not None:
            cache.release(file)


async def put_stream(
    cache: BlobCache, digest: Digest, size: int, origin: Origin, read: Read
) -> None:
    """Keep a blob of any size in the cache's own files, which lack it.

    Raises `DigestMismatch`, `NoSpace`, `DiskFailure`, `Unavailable` or the error of ``read``.
    Nothing is left of the blob then.
    """
    file = await cache.create(digest, size, origin)
    try:
        if not cache.is_kept(file):
            why = f"the cache cannot keep {digest} now: it is full, or a client is pulling the blob"
            raise Unavailable(cache.problem or why)
        with file.window.downloading(), file.window.cursor(Reading.FETCH, file.range):
            await _fill(file, read)
        await file.run(file.verify)
        await cache.commit(file)
    finally:
        if not file.is_verified:
            cache.discard(file, DiskFailure(f"{digest} was not stored"))
        cache.release(file)


async def _fill(file: BlobFile, read: Read) -> None:
    offset = 0
    while offset < file.size:
        wanted = file.layout.aligned(ByteRange(offset, min(file.size, offset + _STEP)))
        if (writer := await file.claim(wanted)) is None or file.window.is_sliding:
            raise NoSpace(f"the cache has no room for {file.digest}")
        with writer:
            data = memoryview(await read(writer.left))
            await file.run(partial(writer.write, data, is_from_origin=True))
        offset += len(data)


async def repair_from_stream(cache: BlobCache, digest: Digest, read: Read) -> None:
    """Read all bytes of a cached blob, and write the damaged pieces. Clients that wait get them.

    Raises `DigestMismatch`, `DiskFailure` or the error of ``read``.
    """
    if (handle := await cache.open(digest)) is None:
        raise DiskFailure(cache.problem or f"{digest} cannot be read")
    with handle:
        file = handle.file
        for start in range(0, file.size, _STEP):
            part = ByteRange(start, min(file.size, start + _STEP))
            await _write_missing(file, part, memoryview(await read(part.length)))
        await cache.commit(file)


async def _write_missing(file: BlobFile, part: ByteRange, data: memoryview) -> None:
    """It waits while a download has claimed a piece: that one's sources may lack it too."""
    while gaps := file.missing(part):
        seen = file.changed.version
        if (writer := await file.claim(gaps[0])) is None:
            await file.changed.wait(seen, None)
            continue
        with writer:
            await file.run(writer.write, data[writer.offset - part.start :][: writer.left])


async def put_replica(cache: BlobCache, digest: Digest, size: int) -> None:
    """Give an imported blob a copy in the cache's own files, if that needs no download.

    It may be in another program's store. Or it is empty, and no pull has asked for it.
    Raises as `put_stream` does.
    """
    if cache.has_own_copy(digest):
        return
    if not size:
        await put_stream(cache, digest, 0, IMPORTED, _read_nothing)
    elif (handle := await cache.open(digest)) is not None:
        with handle:
            await _copy(cache, handle.file)


async def _read_nothing(_count: int) -> bytes:
    return b""


async def _copy(cache: BlobCache, source: BlobFile) -> None:
    digest = source.digest
    offset = 0

    async def read(count: int) -> bytes:
        nonlocal offset
        buffer = memoryview(bytearray(count))
        with source.window.cursor(Reading.UPLOAD, ByteRange(offset, offset + count)) as cursor:
            data = await source.run(source.read, cursor, buffer, 0.0)
        if len(data) < count:
            raise DiskFailure(f"{digest} is damaged in its external file")
        offset += count
        return bytes(data)

    await put_stream(cache, digest, source.size, IMPORTED, read)
