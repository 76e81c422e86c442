"""Reads a blob from untrusted nodes: the client gets its bytes after the digest has proved them.

Runtimes do not fall back after a 200 with wrong bytes. They also give up on a response that is
silent for long (containerd's ``image_pull_progress_timeout``). So a client that waits gets a byte
now and then, which comes from the registry.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from eagle_node.cache.reader import BlobReader, FileSlice
from eagle_node.common.errors import DigestMismatch, EagleError
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange
from eagle_node.download.download import Download

log = logging.getLogger(__name__)
KEEPALIVE_S = 20.0
_FIRST_BYTES = 4096
"""They last for 22 hours."""


class VerifiedReader(BlobReader):
    """Reads with ``reader`` once ``download`` has ended.

    ``first_bytes`` reads so many bytes from the registry. ``reopen`` opens the blob from the
    registry, if the download's bytes are wrong.
    """

    def __init__(
        self,
        reader: BlobReader,
        download: Download,
        first_bytes: Callable[[int], Awaitable[bytes]],
        reopen: Callable[[], Awaitable[BlobReader]],
        keepalive_s: float = KEEPALIVE_S,
    ) -> None:
        super().__init__(reader.digest, reader.size, lambda: self._reader.close())
        self._reader = reader
        self._finished: asyncio.Future[None] | None = download.finished
        self._first_bytes = first_bytes
        self._reopen = reopen
        self._keepalive_s = keepalive_s

    @property
    def source(self) -> Source:
        return self._reader.source

    async def slices(self, wanted: ByteRange) -> AsyncGenerator[FileSlice, None]:
        offset = wanted.start
        if (finished := self._finished) is not None:
            async with aclosing(self._keepalives(finished, wanted)) as keepalives:
                async for each in keepalives:
                    yield each
                    offset += each.length
            await self._check(finished)
        async with aclosing(self._reader.slices(ByteRange(offset, wanted.stop))) as slices:
            async for each in slices:
                yield each

    async def _keepalives(
        self, finished: asyncio.Future[None], wanted: ByteRange
    ) -> AsyncGenerator[FileSlice, None]:
        """Single bytes from the start of ``wanted``, until the download has ended."""
        offset = wanted.start
        stop = min(_FIRST_BYTES, wanted.stop - 1)
        with os.fdopen(os.memfd_create("first-bytes", os.MFD_CLOEXEC), "w+b", 0) as file:
            while not (await asyncio.wait([finished], timeout=self._keepalive_s))[0]:
                if not file.tell() and offset < stop:
                    try:
                        file.write(await self._first_bytes(stop))
                    except EagleError as error:
                        log.debug("%s: no first bytes for a waiting client: %s", self.digest, error)
                if offset < file.tell():
                    yield FileSlice(file, offset, 1)
                    offset += 1

    async def _check(self, finished: asyncio.Future[None]) -> None:
        """Raise the download's error, or replace wrong bytes."""
        try:
            finished.result()
        except DigestMismatch as error:
            log.warning("%s: falling back to the registry: %s", self.digest, error)
            self._reader.close()
            self._reader = await self._reopen()
        self._finished = None
