"""What a kind of origin does."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Protocol, runtime_checkable

from eagle_node.common.tasks import background
from eagle_node.common.threads import call_in_loop
from eagle_node.common.values import Origin
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.documents import DocumentQuery
from eagle_node.registry.files import FileRef, FileState
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import BlobPermission, Manifest, RequestedRange

_CHUNKS_AHEAD = 2
Name = BlobRef | FileRef
"""A blob, or a URL whose digest is not known yet. Nodes pass both to each other as they are."""


class ByteStream(Protocol):
    """One response with bytes of a blob. They are not verified."""

    @property
    def size(self) -> int:
        """Bytes of the whole blob."""

    @property
    def ignores_range(self) -> bool:
        """Whether the whole blob comes, though a range was asked for."""

    def read_into(self, buffer: memoryview) -> int:
        """Fill the start of ``buffer`` with the next bytes, and return their number; blocks.

        That is 0 at the end. Raises `Unavailable` if they stall or end early, or if the event loop
        closes the stream meanwhile.
        """


ByteSource = Callable[[RequestedRange], AbstractAsyncContextManager[ByteStream]]
"""Opens a range of one blob, as `Upstream.open` does."""


class Upstream(Protocol):
    """A kind of origin.

    It raises `Denied` if the origin refuses, with 404 if it lacks the name; else `Unavailable`.
    """

    def serves(self, name: Name) -> bool:
        """Whether ``name`` is of this kind."""

    async def resolve(self, file: FileRef, credentials: Credentials) -> FileState:
        """What a URL means now. Without a digest and a size, a seeder downloads and hashes it."""

    async def check(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Whether the origin would send ``blob`` to this client. It transfers no content."""

    def open(
        self, name: Name, credentials: Credentials, wanted: RequestedRange
    ) -> AbstractAsyncContextManager[ByteStream]:
        """Request a range. Entering the context waits for the response's head.

        The stream may end before the range does. The reader then asks for the rest.
        """

    def origin(self, blob: BlobRef, server: str) -> Origin:
        """Whose permission opens a cached copy. ``server`` is an alias of the blob's own.

        A copy is served under every name of the same origin. So an origin must not hold content of
        owners who cannot read each other's, unless it checks the digests that they claim.
        """

    def repository_of(self, blob: BlobRef) -> str | None:
        """The repository, if a refusal of the blob's URL covers all of it.

        None if the URL stands alone. It may be signed then, so no seeder is asked to check it.
        """


@runtime_checkable
class DocumentUpstream(Protocol):
    """A kind of origin that has documents beside its blobs. It raises as an `Upstream` does."""

    def recognize(self, query: DocumentQuery) -> DocumentQuery | None:
        """``query`` with the rules of this kind; None if it is none of its reads."""

    async def document(self, query: DocumentQuery) -> Manifest:
        """The answer to a query that it recognizes. Raises `Unverifiable` if it cannot be kept."""


@asynccontextmanager
async def stream_of(
    size: int, chunks: AsyncIterator[bytes], *, ignores_range: bool = False
) -> AsyncIterator[ByteStream]:
    """A `ByteStream` for a library that yields its bytes in the event loop."""
    stream = _ChunkStream(size, ignores_range)
    async with background(stream.feed(chunks), name="chunks") as feeding:
        feeding.add_done_callback(stream.close)
        yield stream


class _ChunkStream:
    """A task hands chunks over to the reading thread."""

    def __init__(self, size: int, ignores_range: bool) -> None:
        self.size = size
        self.ignores_range = ignores_range
        self._loop = asyncio.get_running_loop()
        self._chunks: queue.SimpleQueue[bytes | Exception] = queue.SimpleQueue()
        self._room = asyncio.Semaphore(_CHUNKS_AHEAD)
        self._unread = memoryview(b"")

    async def feed(self, chunks: AsyncIterator[bytes]) -> None:
        """Hand over ``chunks``, and then their end or their error."""
        try:
            async for chunk in chunks:
                if chunk:
                    await self._room.acquire()
                    self._chunks.put(chunk)
        except Exception as error:  # noqa: BLE001 - the reader gets it
            self._chunks.put(error)

    def close(self, *_: object) -> None:
        """No chunk follows."""
        self._chunks.put(b"")

    def read_into(self, buffer: memoryview) -> int:
        """See `ByteStream.read_into`."""
        if not self._unread:
            if isinstance(chunk := self._chunks.get(), Exception):
                raise chunk
            call_in_loop(self._loop, self._room.release)
            self._unread = memoryview(chunk)
        count = min(len(buffer), len(self._unread))
        buffer[:count] = self._unread[:count]
        self._unread = self._unread[count:]
        return count
