"""Adds a small blob whose bytes are in memory. That costs a fraction of a download."""

from __future__ import annotations

import logging
from functools import partial

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.window import Reading
from eagle_node.common.errors import DiskFailure, EagleError, NoSpace
from eagle_node.common.values import Digest, Origin

log = logging.getLogger(__name__)


async def put_blob(cache: BlobCache, digest: Digest, data: bytes, origin: Origin) -> None:
    """Keep ``data``, which has ``digest`` and comes from ``origin``. A failure costs only the copy.

    It leaves a blob that is on its way to its download.
    """
    if digest in cache and not cache.came_from(digest, [origin]):
        await cache.add_origin(digest, origin)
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
