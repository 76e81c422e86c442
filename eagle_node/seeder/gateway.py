"""Asks registries and web servers once for all nodes.

A file's digest is known only after the download. So the file is downloaded into a temporary file,
hashed, and added to the cache as a blob. It is not downloaded again while its `FileState.validator`
is unchanged.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager
from typing import BinaryIO, Self

from msgspec import Struct

from eagle_node.cache.cache import BlobCache
from eagle_node.common.errors import Denied, EagleError, NoSpace, Unavailable
from eagle_node.common.tasks import Clock, SingleFlight, TaskSet, monotonic, run_in_thread
from eagle_node.common.values import Digest
from eagle_node.config.config import Config
from eagle_node.download.manager import Downloads
from eagle_node.download.origin_scheduler import ByteStream, resumed
from eagle_node.download.origin_source import OriginFetch
from eagle_node.registry.authorization import (
    AuthorizationCache,
    AuthorizationMemory,
    AuthorizationStore,
    BlobPermission,
    RegistryApi,
)
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.files import FileDigest, FileRef, FileState, FileStore
from eagle_node.registry.images import ManifestContent, manifest_content
from eagle_node.registry.manifests import ManifestCache, ManifestQuery, ManifestStore
from eagle_node.registry.names import (
    BlobRef,
    Repository,
)
from eagle_node.registry.responses import Manifest
from eagle_node.rpc.messages import (
    HeartbeatEvent,
    ResolveFileReply,
)

log = logging.getLogger(__name__)


class RegistryGateway(RegistryApi):
    """Sends registry requests for the clients of all nodes, and caches the responses.

    A client without credentials is anonymous here, because this node's login is only for its own
    clients. For the same reason the gateway has its own authorization cache.

    ``on_image`` is called for each public manifest with repository, reference, digest and
    descriptors.
    """

    def __init__(
        self,
        registry_client: RegistryClient,
        store: ManifestStore,
        config: Config,
        authorization_store: AuthorizationStore | None = None,
        *,
        on_image: Callable[[Repository, str, Digest | None, ManifestContent], None] | None = None,
        clock: Clock = monotonic,
    ) -> None:
        memory = AuthorizationMemory(
            config.authorization_ttl,
            config.denial_ttl,
            config.stale_if_error,
            clock,
            store=authorization_store,
        )
        self._registry_client = registry_client
        self._on_image = on_image
        self._authorizations = AuthorizationCache(registry_client, memory)
        self._manifests = ManifestCache(
            registry_client, store, memory, tag_ttl_s=config.tag_ttl, clock=clock
        )

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        self._require_served(blob.repository)
        return await self._authorizations.check(blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        self._require_served(query.repository)
        found = await self._manifests.get(query)
        if self._on_image is not None and query.credentials == ANONYMOUS:
            content = manifest_content(found.body)
            self._on_image(query.repository, query.reference, found.digest, content)
        return found

    def _require_served(self, repository: Repository) -> None:
        """Raise `Unavailable` if this node does not allow the registry. The caller's node may."""
        try:
            self._registry_client.endpoints.of(repository.registry)
        except Denied as error:
            raise Unavailable(str(error)) from error


_HEARTBEAT_S = 1.0
_CHUNK_SIZE = 1 << 20


class FileResolver:
    """Resolves file URLs to digests. Concurrent callers share one download.

    Raises `Denied` if the server refuses the credentials, and `Unavailable`.
    """

    def __init__(
        self,
        *,
        registry_client: RegistryClient,
        cache: BlobCache,
        downloads: Downloads,
        authorizations: AuthorizationCache,
        store: FileStore,
        config: Config,
    ) -> None:
        self._registry_client = registry_client
        self._cache = cache
        self._downloads = downloads
        self._authorizations = authorizations
        self._store = store
        self._config = config
        self._flights: SingleFlight[str, FileDigest] = SingleFlight("resolve-file")
        self._received: dict[str, int] = {}

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Yield a heartbeat each second, then the file's digest."""
        async with TaskSet() as tasks:
            resolving = tasks.spawn(self._digest_or_error(file, credentials), name="resolve-file")
            while not resolving.done():
                await asyncio.wait([resolving], timeout=_HEARTBEAT_S)
                if not resolving.done():
                    yield HeartbeatEvent(received=self._received.get(file.name, 0))
            found = resolving.result()
            if isinstance(found, EagleError):
                raise found
            yield found

    async def _digest_or_error(
        self, file: FileRef, credentials: Credentials
    ) -> FileDigest | EagleError:
        try:
            return await self.digest_of(file, credentials)
        except EagleError as error:
            return error

    async def digest_of(self, file: FileRef, credentials: Credentials) -> FileDigest:
        """The file's digest. While its server is down, the last one, given a stale permission."""
        try:
            state = await self._registry_client.file_state(file, credentials)
        except Unavailable:
            old = await self._store.last_fetch(file.name)
            if old is None:
                raise
            await self._authorizations.check(file.blob(old.digest), credentials)
            return old
        found = await self._store.last_fetch(file.name, state)
        if found is None:
            found = await self._fetch_shared(file, credentials, state)
        self._authorizations.put_allowed(file.blob(found.digest), credentials, size=found.size)
        return found

    async def _fetch_shared(
        self, file: FileRef, credentials: Credentials, state: FileState
    ) -> FileDigest:
        """Start or join the download. Retry if it was denied to another client."""
        while True:
            own = False

            def fetch() -> Awaitable[FileDigest]:
                nonlocal own
                own = True
                return self._fetch(file, credentials, state)

            try:
                return await self._flights.run(file.name, fetch)
            except Denied as error:
                if own:
                    raise
                log.info(
                    "file %s: denied to another client, retrying with this client's credentials: "
                    "%s",
                    file,
                    error,
                )

    async def _fetch(self, file: FileRef, credentials: Credentials, state: FileState) -> FileDigest:
        if state.size is None:
            raise Unavailable(
                f"registry {file.registry} does not report the size of file {file}; name its digest"
            )
        self._received[file.name] = 0
        try:
            async with self._temporary_file(file, state.size) as temporary:
                digest = await self._read(file, credentials, state.size, temporary)
                if await self._registry_client.file_state(file, credentials) != state:
                    raise Unavailable(f"file {file} changed while it was read; ask again")
                blob = file.blob(digest)
                await self._cache.add_origin(digest, self._authorizations.origins(blob)[0])
                if temporary is not None:
                    await self._add_to_cache(blob, temporary, state.size)
        finally:
            del self._received[file.name]
        found = FileDigest(digest=digest, size=state.size)
        await self._store.record_fetch(file.name, found, state.validator)
        log.info("file %s is %s", file, digest)
        return found

    async def _read(
        self, file: FileRef, credentials: Credentials, size: int, temporary: BinaryIO | None
    ) -> Digest:
        """Download and hash the file, and write it to ``temporary`` if there is one."""
        hashed = hashlib.sha256()

        def write(chunk: bytes, offset: int) -> None:
            hashed.update(chunk)
            if temporary is not None:
                os.pwrite(temporary.fileno(), chunk, offset)

        chunks = resumed(
            _WebFile(self._registry_client, file, credentials),
            0,
            size,
            size=size,
            retries=self._config.registry_retries,
            subject=f"file {file}",
        )
        async with aclosing(chunks):
            async for chunk in chunks:
                await run_in_thread(write, chunk, self._received[file.name])
                self._received[file.name] += len(chunk)
        return Digest(f"sha256:{hashed.hexdigest()}")

    @asynccontextmanager
    async def _temporary_file(self, file: FileRef, size: int) -> AsyncIterator[BinaryIO | None]:
        """A temporary file in the cache, or None if there is no space."""
        async with AsyncExitStack() as stack:
            temporary = None
            try:
                self._cache.check_space()
                temporary = await stack.enter_async_context(self._cache.reserve_file(size))
            except NoSpace as error:
                log.warning("file %s: not cached: %s", file, error)
            yield temporary

    async def _add_to_cache(self, blob: BlobRef, temporary: BinaryIO, size: int) -> None:
        digest, origins = blob.digest, self._authorizations.origins(blob)
        with ExitStack() as stack:
            file = stack.enter_context(LocalFile(temporary, size))
            source = OriginFetch(file, self._config)
            download = await self._downloads.start(digest, source, whole=True, origins=origins)
            if download is None:
                return
            # The download continues if the caller is cancelled.
            close = stack.pop_all().close
            download.finished.add_done_callback(lambda _: close())
        try:
            await download.wait_finished()
        except NoSpace as error:
            log.warning("file %s: not cached: %s", digest, error)


class _WebFile(Struct, frozen=True):
    """A file at its server, as a `ByteSource`."""

    registry_client: RegistryClient
    file: FileRef
    credentials: Credentials

    @asynccontextmanager
    async def open(self, start: int, stop: int | None) -> AsyncIterator[ByteStream]:
        opened = self.registry_client.open_file(
            self.file, start=start, credentials=self.credentials
        )
        async with opened as stream:
            yield ByteStream(stream.size, stream.chunks(), stream.ignores_range)


class LocalFile:
    """A local file as a `ByteSource`; a context manager."""

    def __init__(self, file: BinaryIO, size: int) -> None:
        """The descriptor is duplicated, so the caller may close ``file``."""
        self._file = os.dup(file.fileno())
        self._size = size

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._file)
        self._file = -1

    @asynccontextmanager
    async def open(self, start: int, stop: int | None) -> AsyncIterator[ByteStream]:
        yield ByteStream(self._size, self._chunks(start, stop or self._size))

    async def _chunks(self, offset: int, stop: int) -> AsyncIterator[bytes]:
        while offset < min(stop, self._size):
            chunk = await run_in_thread(self.read, min(_CHUNK_SIZE, stop - offset), offset)
            offset += len(chunk)
            yield chunk

    def read(self, count: int, offset: int) -> bytes:
        """Read 1 to ``count`` bytes. Raises `Unavailable` at the end of the file."""
        try:
            data = os.pread(self._file, count, offset)
        except OSError as error:
            raise Unavailable(f"cannot read a temporary file: {error.strerror}") from error
        if not data:
            raise Unavailable("a temporary file was truncated")
        return data
