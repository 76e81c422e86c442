"""Sends a blob to a client. A thread reads, verifies and writes; the task starts downloads.

Pieces that were verified and written just now go by ``sendfile``, if the caller offers that.

Runtimes do not fall back after a 200. So the response goes on if a piece is damaged, if the disk
fails, or if untrusted nodes have sent wrong bytes.

They also give up on a response that is silent for long (containerd's
``image_pull_progress_timeout``). So a client gets a byte now and then, which comes from the origin,
while it waits for the digest of untrusted bytes, or for a later client of the same window.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from typing import Self

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.window import MAX_SENDFILE, Cursor, Reading
from eagle_node.common.budget import current_budget
from eagle_node.common.buffers import Buffer
from eagle_node.common.errors import DiskFailure, EagleError, Unavailable, Unverifiable
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange
from eagle_node.common.response_body import BodyWriter
from eagle_node.common.tasks import background
from eagle_node.common.threads import start_thread
from eagle_node.download.download import BlobRequest
from eagle_node.download.manager import DownloadManager, OpenBlob
from eagle_node.registry.responses import RequestedRange, chunks_of

log = logging.getLogger(__name__)
KEEPALIVE_S = 20.0
"""A waiting client gets a byte so often. Runtimes give up after a minute or more without one."""
_KEEPALIVE_BYTES = 4096
"""Bytes fetched from the origin for a waiting client, which gets one every `KEEPALIVE_S`."""
FIRST_BYTES = 8 << 10
"""Bytes of a response that do not wait until the download of the whole blob has reached them. A hub
client gets them one by one during that wait."""
_COLLECT_S = 0.5
"""A client that has got all pieces waits up to so long for more, so that one write has many. The
end of a blob does not wait."""
_MAX_FRUITLESS = 8
"""Downloads that may end in a row without a byte for the client."""
Write = Callable[[memoryview, Source], None]
"""Sends bytes that came from this source to the client, and keeps no view of them. It blocks, and
may raise `OSError`."""
SendFile = Callable[[int, ByteRange, Source], int]
"""As `Write`, for bytes of a file descriptor. It returns how many it could read."""


class _Client(Struct, frozen=True):
    write: Write
    send_file: SendFile | None
    body: BodyWriter | None

    @property
    def has_backlog(self) -> bool:
        return self.body is not None and self.body.has_backlog

    @property
    def is_thread_wanted(self) -> bool:
        return self.body is not None and self.body.is_thread_wanted


class BlobReader:
    """One client's blob; a context manager."""

    def __init__(
        self,
        manager: DownloadManager,
        blob: OpenBlob,
        keepalive_s: float,
        *,
        is_strict: bool,
        was_cached: bool,
    ) -> None:
        self._is_strict = is_strict
        self._manager = manager
        self._pool = current_budget().responses
        self._blob = blob
        self.size = blob.file.size
        self.digest = blob.file.digest
        self._keepalive_s = keepalive_s
        self._is_hit = blob.file.is_verified and not blob.file.window.is_sliding
        self._was_cached = was_cached
        """At the time of the request. A small download may end before its file is opened."""
        self._from_origin = (0, b"")
        """An offset, and the origin's bytes from there on, for a client that waits."""
        self._unsent: list[Cursor] = []
        """For the ranges of `fetching` that `send` has not begun."""
        self._writing = threading.Lock()
        """A thread holds it while it writes. So one that hangs at the disk can be replaced."""

    @classmethod
    async def open(
        cls,
        manager: DownloadManager,
        request: BlobRequest,
        *,
        keepalive_s: float = KEEPALIVE_S,
        is_strict: bool = False,
    ) -> Self:
        """Raises `Denied` or `Unavailable`; `Unverifiable` if the origin must answer itself.

        A small blob is verified first, so that a failure can still be an error status.
        ``is_strict`` is for a client that checks no digest. If it resumes a whole blob, the last
        byte waits for the digest even if a window has to fetch the start again.
        """
        was_cached = request.blob.digest in manager.cache
        request = replace(request, is_for_this_host=request.is_whole)
        with ExitStack() as on_failure:
            blob = on_failure.enter_context(await manager.open(request))
            reader = cls(manager, blob, keepalive_s, is_strict=is_strict, was_cached=was_cached)
            if not request.is_whole and not blob.file.pieces.is_trusted:
                raise Unverifiable(f"no digest proves a range of {request.blob} yet")
            if len(blob.file.layout.segments) <= 1 and request.is_whole and not reader._is_hit:
                await blob.wait_whole()
            on_failure.pop_all()
        return reader

    @property
    def is_verified(self) -> bool:
        """Whether the blob had its digest before the first byte was read."""
        return self._is_hit

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._blob.__exit__(*error)

    @asynccontextmanager
    async def fetching(self, ranges: Sequence[ByteRange]) -> AsyncIterator[None]:
        """Fetch all ``ranges`` at the same time during the block, in which they are sent.

        Entering waits a while for the first piece, and raises the download's error. containerd
        resumes a broken response with a range: it turns to the next host after an error status,
        but gives up after a few empty bodies.
        """
        file = self._blob.file
        if self._blob.request.is_whole or not ranges:
            yield
            return
        first = ByteRange(ranges[0].start, ranges[0].start + 1)
        try:
            for each in filter(file.missing, [first] if file.window.is_sliding else ranges):
                kind = Reading.FETCH if each.start == first.start else Reading.PREFETCH
                self._unsent.append(file.window.cursor(kind, each))
                self._blob.download()
            if file.missing(first):
                with suppress(TimeoutError, DiskFailure):
                    async with asyncio.timeout(self._keepalive_s):
                        await self._wait_for(file, first)
            yield
        finally:
            self._close_unsent(file.range)

    def _close_unsent(self, run: ByteRange) -> None:
        """Close the cursors within ``run``. They do not move, so they would hold up a window."""
        for cursor in self._unsent.copy():
            if run.start <= cursor.offset and cursor.stop <= run.stop:
                self._unsent.remove(cursor)
                cursor.close()

    async def _wait_for(self, file: BlobFile, wanted: ByteRange) -> None:
        download = self._blob.download()
        async for _ in file.changed.changes():
            if not file.missing(wanted) or file.error is not None:
                return
            if download.finished.done():
                download.finished.result()
                return

    async def send(
        self,
        wanted: ByteRange,
        write: Write,
        send_file: SendFile | None = None,
        *,
        body: BodyWriter | None = None,
    ) -> None:
        """Send a range. Of the whole blob, the last byte is sent once the blob is verified.

        If the file has to be replaced by a window in the middle, the rest is sent as a range.
        ``body`` is where ``write`` writes, if that is a response. It may pause.
        Raises `EagleError`, or what ``write`` raises.
        """
        client = _Client(write, send_file, body)
        offset = wanted.start
        while offset < wanted.stop:
            file = self._blob.file
            can_verify = (
                self._is_strict or offset < file.layout.piece_size or not file.window.is_sliding
            )
            is_whole = self._blob.request.is_whole and can_verify
            cursor = file.window.cursor(
                Reading.CLIENT, ByteRange(offset, wanted.stop), is_whole=is_whole
            )
            try:
                with cursor:
                    self._close_unsent(wanted)
                    async with self._first_bytes_early(file, cursor):
                        await self._send_from(file, cursor, client)
                return
            except EagleError as error:
                offset = await start_thread(self._final_offset, cursor)
                has_served = offset > (0 if self._is_strict else wanted.start)
                await self._blob.reopen(error, has_served=has_served)
                self._is_hit = False

    def _first_bytes_early(
        self, file: BlobFile, cursor: Cursor
    ) -> AbstractAsyncContextManager[object]:
        """A whole blob arrives in order. A hub client far ahead of that would give up meanwhile."""
        is_xet_term = cursor.is_whole and cursor.stop < self.size  # many of them wait at a time
        if not self._is_strict or not cursor.offset or is_xet_term or self._is_hit:
            return nullcontext()
        first = ByteRange(cursor.offset, min(cursor.stop, cursor.offset + FIRST_BYTES))
        return background(self._fetch_if_overdue(file, cursor, first), name="first bytes")

    async def _fetch_if_overdue(self, file: BlobFile, cursor: Cursor, first: ByteRange) -> None:
        await asyncio.sleep(self._keepalive_s)
        if cursor.offset < first.stop and file.missing(first) and file.pieces.is_trusted:
            with file.window.cursor(Reading.FETCH, first), suppress(EagleError):
                await self._wait_for(file, first)  # the client's own cursor gets any error too

    async def _send_from(self, file: BlobFile, cursor: Cursor, client: _Client) -> None:
        fruitless = 0
        while cursor.unread.length:
            needs_download = file.window.lacks(cursor) or not file.pieces.is_trusted
            download = self._blob.download() if needs_download else None
            before = cursor.offset
            has_waited = await file.run(self._copy, file, cursor, client)
            if not cursor.unread.length:
                return
            if download is not None and download.finished.done():
                download.finished.result()
                fruitless = 0 if cursor.offset > before else fruitless + 1
            elif self._needs_keep_alive(file, cursor, has_waited=has_waited):
                await self._keep_alive(file, cursor, client.write)
            if fruitless > _MAX_FRUITLESS:
                raise Unavailable(
                    f"the piece at {cursor.offset} of {file.digest} cannot be repaired"
                )
            if client.body is not None:
                await client.body.pause()

    def _copy(self, file: BlobFile, cursor: Cursor, client: _Client) -> bool:
        """Send what is here or arrives in time, until the response is to pause; blocks.

        Returns whether it has ended with a wait in vain.
        """
        while (ready := file.wait_readable(cursor, self._keepalive_s)).length:
            if not self._send_fresh(file, cursor, client.send_file):
                with Buffer() as memory:
                    buffer = memory.take(self._pool.buffer_size(file.buffer_size(ready)))
                    data = file.read(cursor, buffer, 0.0)
                    source = "cache" if self._is_hit and self._was_cached else file.source
                    self._write(file, cursor, client.write, data, source)
            has_sent_all = cursor.offset >= ready.stop
            if client.has_backlog or (has_sent_all and client.is_thread_wanted):
                return False
            if has_sent_all and not file.window.is_sliding:
                file.wait_readable(cursor, _COLLECT_S, min(MAX_SENDFILE, cursor.unread.length - 1))
        return True

    def _send_fresh(self, file: BlobFile, cursor: Cursor, send_file: SendFile | None) -> bool:
        """Returns whether it has sent any bytes. A cache hit is always verified."""
        if send_file is None or self._is_hit:
            return False
        with self._writing:
            count = file.send_fresh(cursor, lambda number, run: send_file(number, run, file.source))
            file.window.advance(cursor, count)
        return count > 0

    def _write(
        self, file: BlobFile, cursor: Cursor, write: Write, data: memoryview, source: Source
    ) -> None:
        with self._writing:
            if data and cursor.is_open:
                write(data, source)
                file.window.advance(cursor, len(data))

    def _final_offset(self, cursor: Cursor) -> int:
        """Where a closed cursor stays, once its last write has ended; blocks."""
        with self._writing:
            return cursor.offset

    def _needs_keep_alive(self, file: BlobFile, cursor: Cursor, *, has_waited: bool) -> bool:
        """A strict client of a window gets only hashed bytes. Its caller fills the pauses."""
        if not file.window.is_downloading:
            return False
        if not file.pieces.is_trusted:
            return True
        return has_waited and not self._is_strict and file.window.waits_for_later_reader(cursor)

    async def _keep_alive(self, file: BlobFile, cursor: Cursor, write: Write) -> None:
        start, known = self._from_origin
        if cursor.offset >= start + len(known):
            start = cursor.offset
            stop = min(start + _KEEPALIVE_BYTES, cursor.stop, self.size - 1)
            known = await self._read_origin(RequestedRange(start, stop)) if start < stop else b""
            self._from_origin = start, known
        if cursor.offset >= start and (data := memoryview(known)[cursor.offset - start :][:1]):
            await start_thread(self._write, file, cursor, write, data, "registry")

    async def _read_origin(self, wanted: RequestedRange) -> bytes:
        length = wanted.stop_in(self.size) - wanted.start
        request = self._blob.request
        source = self._manager.upstreams.source(request.blob, request.credentials)
        data = b""
        try:
            async with source(wanted) as stream:
                if stream.ignores_range and wanted.start:
                    return b""
                async for chunk in chunks_of(stream.read_into):
                    if len(data := data + chunk) >= length:
                        break
        except EagleError as error:
            log.debug("%s: no bytes for a waiting client: %s", self.digest, error)
        return data[:length]
