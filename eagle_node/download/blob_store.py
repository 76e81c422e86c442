"""The blob store behind a seeder: a source of blobs, and a place to keep them."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.window import Reading
from eagle_node.common import clock
from eagle_node.common.errors import DigestMismatch, EagleError, Finding, Unavailable, warning
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import RateLimit, TaskSet
from eagle_node.common.values import Digest, Origin, digest_hex, short_digest
from eagle_node.registry.responses import RequestedRange
from eagle_node.registry.waiting import MIN_WAIT_S, PING_AFTER_S
from eagle_node.storage.interface import BlobNotFound, Storage
from eagle_node.upstream.interface import ByteSource, stream_of

log = logging.getLogger(__name__)
Lookup = asyncio.Task[int | None]
"""It gives the blob's size in the store; None if it is missing, or the store cannot be reached."""
_CHUNK_S = 2 * PING_AFTER_S
"""The first chunk needs two requests. Other nodes leave a seeder that sends nothing for 9 s."""


class StoreIsLate(EagleError):
    """The store sends nothing. Unlike `Unavailable`, this is not retried."""


class BlobStore:
    """Keeps verified blobs in a store, one at a time, in the background.

    What moves is drawn from ``upload`` and ``download``, the node's own limits.
    """

    def __init__(
        self,
        storage: Storage,
        cache: BlobCache,
        metrics: Metrics,
        *,
        upload: RateLimit,
        download: RateLimit,
    ) -> None:
        self._storage = storage
        self._upload_limit = upload
        self._download_limit = download
        self._cache = cache
        self._metrics = metrics
        self._tasks = TaskSet()
        self._turn = asyncio.Semaphore(1)
        self._chunk_at = -math.inf
        """When any read has last got a chunk."""
        self._is_silent = False
        """Whether an answer was late, and no lookup has been answered since."""
        self._upload_error = ""
        """Why the last upload has failed; empty if it has succeeded."""
        self._failed: set[Digest] = set()
        """Cached blobs whose upload has failed."""
        self._retried: set[Digest] = set()
        """Those that have had their one automatic retry. A store may never take a blob."""
        self._wrong: set[Digest] = set()
        """See `has_sent_wrong_bytes`."""
        cache.space.on_drop.append(self._forget_failure)

    async def aclose(self) -> None:
        """Stop lookups and uploads; what was not uploaded whole is not in the store."""
        await self._tasks.cancel()

    def problems(self) -> Iterator[Finding]:
        """Warnings of a late answer, a failed upload and wrong bytes, for as long as they last."""
        if self._is_silent:
            text = "the blob store has not answered in time"
            remedy = "check --blob-store and this host's route to it; blobs come from the registry"
            yield warning("blob-store", text, remedy)
        if self._upload_error:
            remedy = (
                "check --blob-store, its credentials and its free space, then reload the node; "
                "blobs that it lacks come from the registry"
            )
            yield warning("blob-store", f"the last upload failed: {self._upload_error}", remedy)
        if self._wrong:
            text = f"the blob store has sent wrong bytes in {object_name(min(self._wrong))}"
            remedy = "if the next pull does not replace it, delete it, and restart the node"
            yield warning("blob-store", text, remedy)

    async def look_up(self, digest: Digest, origins: Sequence[Origin]) -> Lookup:
        """Look for a blob that came from one of ``origins``, whose permission opens it.

        The store gets as much time as a registry before its ping, and more while its own bytes fill
        the link. It gets less once it is silent. A lookup that is not done by then goes on.
        """
        lookup = self._tasks.spawn(self._find(digest, origins), name="blob-store-lookup")
        with suppress(TimeoutError):
            wait_s, max_s = (MIN_WAIT_S, 0.0) if self._is_silent else (PING_AFTER_S, 2 * _CHUNK_S)
            async with clock.timeout(wait_s, unless=self._is_sending, max_s=max_s):
                await asyncio.wait([lookup])
        if not lookup.done():
            self._is_silent = True
        return lookup

    async def _find(self, digest: Digest, origins: Sequence[Origin]) -> int | None:
        try:
            info = await self._storage.stat(object_name(digest))
            is_permitted = await self._came_from(digest, origins)
        except BlobNotFound:
            self._is_silent = False
            return None
        except EagleError as error:
            log.warning("the blob store cannot be asked for %s: %s", digest, error)
            return None
        self._is_silent = False
        return info.size if is_permitted else None

    def source(self, digest: Digest, size: int, *, is_last_resort: bool) -> ByteSource:
        """A blob that a lookup found. Unless it ``is_last_resort``, it raises `StoreIsLate`."""
        chunk_s = None if is_last_resort else _CHUNK_S
        return lambda wanted: stream_of(size, self._read(digest, wanted, chunk_s))

    async def _read(
        self, digest: Digest, wanted: RequestedRange, chunk_s: float | None
    ) -> AsyncIterator[bytes]:
        chunks = self._storage.download(object_name(digest), start=wanted.start, stop=wanted.stop)
        while (chunk := await self._next(chunks, chunk_s)) is not None:
            await self._download_limit.take(len(chunk))
            self._metrics.blob_store_bytes.inc(len(chunk))
            yield chunk

    async def _next(self, chunks: AsyncIterator[bytes], timeout_s: float | None) -> bytes | None:
        """The time does not run out while other reads get chunks, because these share the link."""
        try:
            async with clock.timeout(timeout_s, unless=self._is_sending):
                chunk = await anext(chunks, None)
        except TimeoutError:
            self._is_silent = True
            raise StoreIsLate(f"it has sent nothing for {_CHUNK_S:g} s") from None
        self._chunk_at = clock.now()
        return chunk

    def _is_sending(self) -> bool:
        return clock.now() - self._chunk_at < _CHUNK_S

    def note_if_wrong(self, digest: Digest, finished: asyncio.Future[None]) -> None:
        """Note a blob whose download from the store has ended with a wrong digest.

        The object is not deleted. One response may have been wrong, and it may be the last copy.
        """
        if not finished.cancelled() and isinstance(finished.exception(), DigestMismatch):
            log.error(
                "the blob store has sent wrong bytes for %s; the registry is asked first", digest
            )
            self._wrong.add(digest)

    def has_sent_wrong_bytes(self, digest: Digest) -> bool:
        """Whether a blob was wrong, and no verified copy has replaced it since."""
        return digest in self._wrong

    async def _came_from(self, digest: Digest, origins: Sequence[Origin]) -> bool:
        if self._cache.origins.came_from(digest, origins):
            return True
        for origin in origins:
            with suppress(BlobNotFound):
                await self._storage.stat(origin_name(digest, origin))
                return True
        return False

    def upload(self, digest: Digest) -> None:
        """Upload a committed blob, when its turn comes. If that works, failed uploads follow."""
        self._tasks.spawn(self._upload_and_retry(digest), name=f"blob-store-{short_digest(digest)}")

    def retry(self) -> None:
        """Repeat all failed uploads. An operator may have repaired the store."""
        self._upload_error = ""
        self._tasks.spawn(self._upload_each(list(self._failed)), name="blob-store-retry")

    async def _upload_and_retry(self, digest: Digest) -> None:
        await self._upload(digest)
        if not self._upload_error:
            due = self._failed - self._retried
            self._retried |= due
            await self._upload_each(due)

    async def _upload_each(self, digests: Iterable[Digest]) -> None:
        for digest in digests:
            await self._upload(digest)

    def _forget_failure(self, digest: Digest) -> None:
        self._failed.discard(digest)
        self._retried.discard(digest)

    async def _has(self, name: str, size: int) -> bool:
        """Whether the store has the object already: the blob may have come from there."""
        try:
            return (await self._storage.stat(name)).size == size
        except BlobNotFound:
            return False

    async def _upload(self, digest: Digest) -> None:
        async with self._turn:
            handle = await self._cache.open(digest)
            if handle is None:
                return
            file = handle.file
            name = object_name(digest)
            try:
                for origin in self._cache.origins.of(digest):
                    if not await self._has(marker := origin_name(digest, origin), 0):
                        await self._storage.upload(marker, _nothing(), size=0)
                if digest in self._wrong or not await self._has(name, file.size):
                    chunks = _chunks(file, self._upload_limit)
                    await self._storage.upload(name, chunks, size=file.size)
                    self._upload_error = ""
                    self._wrong.discard(digest)
                self._forget_failure(digest)
            except (EagleError, OSError) as error:
                log.warning("cannot keep %s in the blob store: %s", digest, error)
                if self._cache.is_whole(digest):  # else the fault is that of the cache
                    self._upload_error = str(error)
                    self._failed.add(digest)
            finally:
                handle.close()


async def _nothing() -> AsyncIterator[bytes]:
    yield b""


async def _chunks(file: BlobFile, limit: RateLimit) -> AsyncIterator[bytes]:
    buffer = memoryview(bytearray(file.buffer_size(file.range)))
    with file.window.cursor(Reading.UPLOAD, file.range) as cursor:
        while cursor.unread.length:
            if not (data := await file.run(file.read, cursor, buffer, 0.0)):
                raise Unavailable(f"its piece at {cursor.offset} is damaged")
            file.window.advance(cursor, len(data))
            while step := data[: limit.step(len(data))]:
                await limit.take(len(step))
                yield bytes(step)
                data = data[len(step) :]


def object_name(digest: Digest) -> str:
    """Name of a blob in the store: two levels, so that file systems and listings stay quick."""
    name = digest_hex(digest)
    return f"sha256/{name[:2]}/{name}"


def origin_name(digest: Digest, origin: Origin) -> str:
    """Name of an empty object that says that ``origin`` has sent the blob. It is written first.

    One for each origin, so that seeders that share a store never overwrite each other's.
    """
    hashed = hashlib.sha256(origin.encode()).hexdigest()[:32]
    return f"origin/{hashed}/{digest_hex(digest)}"
