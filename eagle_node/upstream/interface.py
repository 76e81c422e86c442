"""What a kind of origin does."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from eagle_node.common.values import Origin
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.files import FileRef, FileState
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import BlobPermission, RequestedRange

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

    def chunks(self) -> AsyncIterator[bytes]:
        """The bytes in order. Raises `Unavailable` if they stall or end early."""


ByteSource = Callable[[RequestedRange], AbstractAsyncContextManager[ByteStream]]
"""Opens a range of one blob, as `Upstream.open` does."""


class Upstream(Protocol):
    """A kind of origin. It raises `Denied` if the origin refuses, else `Unavailable`."""

    def serves(self, name: Name) -> bool:
        """Whether ``name`` is of this kind."""

    async def resolve(self, file: FileRef, credentials: Credentials) -> FileState:
        """What a URL means now. If that has no digest, a seeder downloads and hashes the file."""

    async def check(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Whether the origin would send ``blob`` to this client. It transfers no content."""

    def open(
        self, name: Name, credentials: Credentials, wanted: RequestedRange
    ) -> AbstractAsyncContextManager[ByteStream]:
        """Request a range. Entering the context waits for the response's head."""

    def origin(self, blob: BlobRef, server: str) -> Origin:
        """Whose permission opens a cached copy. ``server`` is an alias of the blob's own.

        A copy is served under every name of the same origin. So an origin must not hold content of
        owners who cannot read each other's, unless it checks the digests that they claim.
        """
