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

    ``note_image`` is called for each public manifest with repository, reference, digest and
    descriptors.
    """

    def __init__(
        self,
        upstream: RegistryClient,
        store: ManifestStore,
        config: Config,
        rights: AuthorizationStore | None = None,
        *,
        note_image: Callable[[Repository, str, Digest | None, ManifestContent], None] | None = None,
        clock: Clock = monotonic,
    ) -> None:
        memory = AuthorizationMemory(
            config.authorization_ttl,
            config.denial_ttl,
            config.stale_if_error,
            clock,
            store=rights,
        )
        self._upstream = upstream
        self._note_image = note_image
        self._access = AuthorizationCache(upstream, memory)
        self._manifests = ManifestCache(
            upstream, store, memory, tag_ttl_s=config.tag_ttl, clock=clock
        )

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        self._require_served(blob.repository)
        return await self._access.check(blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        self._require_served(query.repository)
        found = await self._manifests.get(query)
        if self._note_image is not None and query.credentials == ANONYMOUS:
            content = manifest_content(found.body)
            self._note_image(query.repository, query.reference, found.digest, content)
        return found

    def _require_served(self, repository: Repository) -> None:
        """Raise `Unavailable` if this node does not allow the registry. The caller's node may."""
        try:
            self._upstream.base_url(repository.registry)
        except Denied as error:
            raise Unavailable(str(error)) from error


_BEAT_S = 1.0
_READ = 1 << 20


class FileResolver:
    """Resolves file URLs to digests. Concurrent callers share one download.

    Raises `Denied` if the server refuses the credentials, and `Unavailable`.
    """

    def __init__(
        self,
        *,
        upstream: RegistryClient,
        cache: BlobCache,
        downloads: Downloads,
        access: AuthorizationCache,
        store: FileStore,
        config: Config,
    ) -> None:
        self._upstream = upstream
        self._cache = cache
        self._downloads = downloads
        self._access = access
        self._store = store
        self._config = config
        self._flights: SingleFlight[str, FileDigest] = SingleFlight("file-look")
        self._received: dict[str, int] = {}

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Yield a heartbeat each second, then the file's digest."""
        async with TaskSet() as tasks:
            finding = tasks.spawn(self._found(file, credentials), name="file-look")
            while not finding.done():
                await asyncio.wait([finding], timeout=_BEAT_S)
                if not finding.done():
                    yield HeartbeatEvent(received=self._received.get(file.name, 0))
            found = finding.result()
            if isinstance(found, EagleError):
                raise found
            yield found

    async def _found(self, file: FileRef, credentials: Credentials) -> FileDigest | EagleError:
        try:
            return await self.find(file, credentials)
        except EagleError as error:
            return error

    async def find(self, file: FileRef, credentials: Credentials) -> FileDigest:
        """The file's digest. While its server is down, the last one, given a stale permission."""
        try:
            state = await self._upstream.file_state(file, credentials)
        except Unavailable:
            old = await self._store.last_fetch(file.name)
            if old is None:
                raise
            await self._access.check(file.blob(old.digest), credentials)
            return old
        found = await self._store.last_fetch(file.name, state)
        if found is None:
            found = await self._fetched(file, credentials, state)
        self._access.remember_allowed(file.blob(found.digest), credentials, size=found.size)
        return found

    async def _fetched(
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
            async with self._room(file, state.size) as held:
                digest = await self._read(file, credentials, state.size, held)
                if await self._upstream.file_state(file, credentials) != state:
                    raise Unavailable(f"file {file} changed while it was read; ask again")
                blob = file.blob(digest)
                await self._cache.note_origin(digest, self._access.origins(blob)[0])
                if held is not None:
                    await self._take_in(blob, held, state.size)
        finally:
            del self._received[file.name]
        found = FileDigest(digest=digest, size=state.size)
        await self._store.record_fetch(file.name, found, state.validator)
        log.info("file %s is %s", file, digest)
        return found

    async def _read(
        self, file: FileRef, credentials: Credentials, size: int, held: BinaryIO | None
    ) -> Digest:
        """Download and hash the file, and write it to ``held`` if there is one."""
        hashed = hashlib.sha256()

        def take(chunk: bytes, offset: int) -> None:
            hashed.update(chunk)
            if held is not None:
                os.pwrite(held.fileno(), chunk, offset)

        chunks = resumed(
            _WebFile(self._upstream, file, credentials),
            0,
            size,
            size=size,
            retries=self._config.registry_retries,
            subject=f"file {file}",
        )
        async with aclosing(chunks):
            async for chunk in chunks:
                await run_in_thread(take, chunk, self._received[file.name])
                self._received[file.name] += len(chunk)
        return Digest(f"sha256:{hashed.hexdigest()}")

    @asynccontextmanager
    async def _room(self, file: FileRef, size: int) -> AsyncIterator[BinaryIO | None]:
        """A temporary file in the cache, or None if there is no space."""
        async with AsyncExitStack() as stack:
            held = None
            try:
                self._cache.check_room()
                held = await stack.enter_async_context(self._cache.reserve_file(size))
            except NoSpace as error:
                log.warning("file %s: not cached: %s", file, error)
            yield held

    async def _take_in(self, blob: BlobRef, held: BinaryIO, size: int) -> None:
        digest, origins = blob.digest, self._access.origins(blob)
        with ExitStack() as stack:
            file = stack.enter_context(LocalFile(held, size))
            source = OriginFetch(file, self._config)
            download = await self._downloads.start(digest, source, whole=True, origins=origins)
            if download is None:
                return
            # The download continues if the caller is cancelled.
            unneeded = stack.pop_all().close
            download.finished.add_done_callback(lambda _: unneeded())
        try:
            await download.wait_finished()
        except NoSpace as error:
            log.warning("file %s: not cached: %s", digest, error)


class _WebFile(Struct, frozen=True):
    """A file at its server, as a `ByteSource`."""

    upstream: RegistryClient
    file: FileRef
    credentials: Credentials

    @asynccontextmanager
    async def open(self, start: int, stop: int | None) -> AsyncIterator[ByteStream]:
        opened = self.upstream.open_file(self.file, start=start, credentials=self.credentials)
        async with opened as stream:
            yield ByteStream(stream.size, stream.chunks(), stream.sends_all)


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
            chunk = await run_in_thread(self.read, min(_READ, stop - offset), offset)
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
