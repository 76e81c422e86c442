"""Asks registries and web servers once for all nodes.

A file's digest is known only after the download. So the file is downloaded into a temporary file,
hashed, and added to the cache as a blob. It is not downloaded again while its `FileState.validator`
is unchanged.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, aclosing
from dataclasses import dataclass
from functools import partial
from io import FileIO
from typing import BinaryIO

from msgspec import Struct, field

from eagle_node.cache.partial_blob import SegmentWriter
from eagle_node.common.errors import Denied, NoSpace, Unavailable
from eagle_node.common.tasks import SingleFlight, run_in_thread
from eagle_node.common.values import Digest
from eagle_node.config.config import Config
from eagle_node.download.download import Download, Downloads
from eagle_node.download.origin_scheduler import registry_stream, resumed
from eagle_node.registry.authorization import AuthorizationCache, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.endpoints import Endpoints
from eagle_node.registry.files import FileDigest, FileRef, FileState, FileStore
from eagle_node.registry.images import ManifestContent, manifest_content
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.rpc.messages import HeartbeatEvent, ResolveFileReply
from eagle_node.seeder.service import Replies

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RegistryGateway(RegistryApi):
    """Sends registry requests for the clients of all nodes, and caches the responses.

    A client without credentials is anonymous here, because this node's login is only for its own
    clients. For the same reason the gateway has its own authorization cache.
    """

    endpoints: Endpoints
    authorizations: AuthorizationCache
    manifests: ManifestCache
    on_image: Callable[[Repository, str, Digest | None, ManifestContent], None]
    """Called for each public manifest with repository, reference, digest and descriptors."""

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        self._require_served(blob.repository)
        return await self.authorizations.check(blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        self._require_served(query.repository)
        found = await self.manifests.get(query)
        if query.credentials == ANONYMOUS:
            content = manifest_content(found.body)
            self.on_image(query.repository, query.reference, found.digest, content)
        return found

    def _require_served(self, repository: Repository) -> None:
        """Raise `Unavailable` if this node does not allow the registry. The caller's node may."""
        try:
            self.endpoints.of(repository.registry)
        except Denied as error:
            raise Unavailable(str(error)) from error


_CHUNK_SIZE = 1 << 20


class FileResolver(Struct, frozen=True):
    """Resolves file URLs to digests. Concurrent callers share one download.

    Raises `Denied` if the server refuses the credentials, and `Unavailable`.
    """

    registry_client: RegistryClient
    downloads: Downloads
    authorizations: AuthorizationCache
    store: FileStore
    config: Config
    _flights: SingleFlight[object, FileDigest] = field(default_factory=lambda: SingleFlight("file"))
    _received: dict[str, int] = {}

    def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[ResolveFileReply, None]:
        """Yield a heartbeat each second, then the file's digest."""
        replies: Replies[FileDigest] = Replies()
        replies.heartbeat = lambda: HeartbeatEvent(received=self._received.get(file.name, 0))

        async def send_digest() -> None:
            replies.send(await self.digest_of(file, credentials))

        return replies.of(send_digest)

    async def digest_of(self, file: FileRef, credentials: Credentials) -> FileDigest:
        """The file's digest. While its server is down, the last one, given a stale permission."""
        try:
            state = await self.registry_client.file_state(file, credentials)
        except Unavailable:
            old = await self.store.last_fetch(file.name)
            if old is None:
                raise
            await self.authorizations.check(file.blob(old.digest), credentials)
            return old
        found = await self.store.last_fetch(file.name, state)
        if found is None:
            found = await self._fetch_shared(file, credentials, state)
        self.authorizations.put_allowed(file.blob(found.digest), credentials, size=found.size)
        return found

    async def _fetch_shared(
        self, file: FileRef, credentials: Credentials, state: FileState
    ) -> FileDigest:
        """Start or join the download. Retry if it was denied to another client.

        A token may select the content, so only an equal validator shows that it is the same file.
        """
        key = (file.name if state.validator else (file, credentials), state)
        while True:
            own = False

            def fetch() -> Awaitable[FileDigest]:
                nonlocal own
                own = True
                return self._fetch(file, credentials, state)

            try:
                return await self._flights.run(key, fetch)
            except Denied as error:
                if own:
                    raise
                log.info("file %s was denied to the first client that asked: %s", file, error)

    async def _fetch(self, file: FileRef, credentials: Credentials, state: FileState) -> FileDigest:
        if state.size is None:
            raise Unavailable(
                f"registry {file.registry} does not report the size of file {file}; name its digest"
            )
        cache, temporary = self.downloads.cache, None
        async with AsyncExitStack() as stack:
            stack.callback(self._received.pop, file.name, None)
            try:
                cache.check_space()
                temporary = await stack.enter_async_context(cache.reserve_file(state.size))
            except NoSpace as error:
                log.warning("file %s: not cached: %s", file, error)
            digest = await self._read(file, credentials, state.size, temporary)
            if await self.registry_client.file_state(file, credentials) != state:
                raise Unavailable(f"file {file} changed while it was read; ask again")
            blob = file.blob(digest)
            await cache.add_origin(digest, self.authorizations.origins(blob)[0])
            if temporary is not None:
                await self._add_to_cache(blob, temporary, state.size)
        found = FileDigest(digest=digest, size=state.size)
        await self.store.record_fetch(file.name, found, state.validator)
        log.info("file %s is %s", file, digest)
        return found

    async def _read(
        self, file: FileRef, credentials: Credentials, size: int, temporary: BinaryIO | None
    ) -> Digest:
        """Download and hash the file, and write it to ``temporary`` if there is one."""
        hashed, received = hashlib.sha256(), 0

        def write(chunk: bytes, offset: int) -> None:
            hashed.update(chunk)
            if temporary is not None:
                os.pwrite(temporary.fileno(), chunk, offset)

        open_file = partial(self.registry_client.open_file, file, credentials=credentials)
        chunks = resumed(
            lambda start, _: registry_stream(open_file(start=start)),
            0,
            size,
            size=size,
            retries=self.config.registry_retries,
            subject=f"file {file}",
        )
        async with aclosing(chunks):
            async for chunk in chunks:
                await run_in_thread(write, chunk, received)
                received = self._received[file.name] = received + len(chunk)
        return Digest(f"sha256:{hashed.hexdigest()}")

    async def _add_to_cache(self, blob: BlobRef, temporary: BinaryIO, size: int) -> None:
        digest, origins = blob.digest, self.authorizations.origins(blob)
        with ExitStack() as stack:
            duplicate = stack.enter_context(FileIO(os.dup(temporary.fileno())))
            source = partial(copy_file, duplicate, size)
            download = await self.downloads.start(digest, source, whole=True, origins=origins)
            if download is None:
                return
            # The download continues if the caller is cancelled.
            close = stack.pop_all().close
            download.finished.add_done_callback(lambda _: close())
        try:
            await download.wait_finished()
        except NoSpace as error:
            log.warning("file %s: not cached: %s", digest, error)


async def copy_file(file: BinaryIO, size: int, download: Download) -> None:
    """Fill ``download`` from a local file of ``size`` bytes, as its `Source`."""
    partial_blob = await download.begin(size)
    for segment in (partial_blob.layout.segments[index] for index in partial_blob.missing()):
        with SegmentWriter(partial_blob, segment.index) as writer:
            for offset in range(segment.start, segment.stop, _CHUNK_SIZE):
                count = min(_CHUNK_SIZE, segment.stop - offset)
                try:
                    data = await run_in_thread(os.pread, file.fileno(), count, offset)
                except OSError as error:
                    raise Unavailable(f"cannot read a temporary file: {error.strerror}") from error
                if len(data) < count:
                    raise Unavailable("a temporary file was truncated")
                await writer.write(data)
        await download.segment_written(segment.index)
