"""Asks registries and web servers once for all nodes.

A file's digest is known only after the download. So the file is downloaded into temporary files,
hashed, and added to the cache as a blob. It is not downloaded again while its `FileState.validator`
is unchanged. A git blob never changes, and must have its id.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import Self

from eagle_node.cache.blob_file import BlobFile, Writer
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.files import BlobFiles
from eagle_node.cache.put import put_blob
from eagle_node.cache.window import Reading
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    DiskFailure,
    EagleError,
    NoSpace,
    Unavailable,
    is_outage,
)
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import SingleFlight, background, run_to_end
from eagle_node.common.values import BoundedDict, Digest, Origin
from eagle_node.download.download import Download
from eagle_node.download.resuming_stream import ResumingStream
from eagle_node.peer.protocol import HEARTBEAT_S, MAX_BODY, Heartbeat
from eagle_node.registry.authorization import AuthorizationCache, ManifestQuery, RegistryApi
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.documents import DocumentQuery
from eagle_node.registry.endpoints import Endpoints
from eagle_node.registry.files import (
    CHANGED_REMEDY,
    FetchedFile,
    FileDigest,
    FileRef,
    FileState,
    FileStore,
    FileVersion,
    SmallFile,
)
from eagle_node.registry.images import ManifestContent, manifest_content
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest, RequestedRange
from eagle_node.upstream.upstreams import Upstreams

log = logging.getLogger(__name__)
_MAX_CONTRADICTED = 256
_TakeIn = Callable[[memoryview], None]
_FIRST_PART = 2 << 20
"""Bytes of a file's first temporary file: whole pieces, whatever their size."""


@dataclass(frozen=True, slots=True)
class RegistryGateway(RegistryApi):
    """Sends registry requests for the clients of all nodes, and caches the responses.

    A client without credentials is anonymous here, because this node's login is only for its own
    clients. For the same reason the gateway has its own authorization cache.
    """

    endpoints: Endpoints
    authorizations: AuthorizationCache
    manifests: ManifestCache
    upstreams: Upstreams
    on_image: Callable[[Repository, str, Digest | None, ManifestContent], None]
    """Called for each public manifest with repository, reference, digest and descriptors."""

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """The permission of another node's client. Raises `Denied` or `Unavailable`."""
        self._require_served(blob.repository)
        return await self.authorizations.check(blob, credentials)

    async def recheck_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """As `check_blob`, but its cache is bypassed."""
        self._require_served(blob.repository)
        return await self.authorizations.check(blob, credentials, no_cache=True)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """A manifest for another node's client. Raises `Denied` or `Unavailable`."""
        self._require_served(query.repository)
        found = await self.manifests.get(query)
        if query.credentials == ANONYMOUS:
            content = manifest_content(found.body)
            self.on_image(query.repository, query.reference, found.digest, content)
        return found

    async def document(self, query: DocumentQuery) -> Manifest:
        """A document for another node's client. Raises as `ManifestCache.get` does."""
        query = self.upstreams.recognize(query)
        self._require_served(query.repository)
        return await self.manifests.get(query)

    def _require_served(self, repository: Repository) -> None:
        """Raise `Unavailable` if this node does not allow the registry. The caller's node may."""
        try:
            self.endpoints.of(repository.registry)
        except Denied as error:
            raise Unavailable(str(error)) from error


@dataclass(frozen=True, slots=True)
class ZoneGateway(RegistryApi):
    """The gateway for the nodes of this node's zone. It raises as a `RegistryGateway` does.

    It is their relay if another zone is nearer to the origin (`download.zones`). Nodes of other
    zones get the ``direct`` gateway, so no request is relayed twice.
    """

    direct: RegistryApi
    relay: RegistryApi
    is_relayed: Callable[[Repository], bool]

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """See `RegistryGateway.check_blob`."""
        return await self._gateway_for(blob.repository).check_blob(blob, credentials)

    async def recheck_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """See `RegistryGateway.recheck_blob`."""
        return await self._gateway_for(blob.repository).recheck_blob(blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """See `RegistryGateway.manifest`."""
        return await self._gateway_for(query.repository).manifest(query)

    async def document(self, query: DocumentQuery) -> Manifest:
        """See `RegistryGateway.document`."""
        return await self._gateway_for(query.repository).document(query)

    def _gateway_for(self, repository: Repository) -> RegistryApi:
        return self.relay if self.is_relayed(repository) else self.direct


class FileResolver:
    """Resolves file URLs to digests. Concurrent callers share one download.

    Raises `Denied` if the server refuses the credentials, and `Unavailable`.
    """

    def __init__(
        self,
        upstreams: Upstreams,
        cache: BlobCache,
        authorizations: AuthorizationCache,
        store: FileStore,
        *,
        retries: int,
    ) -> None:
        self._upstreams = upstreams
        self._cache = cache
        self._authorizations = authorizations
        self._store = store
        self._retries = retries
        self._flights = SingleFlight[object, FileDigest]("file")
        self._received: dict[str, int] = {}
        self._contradicted = BoundedDict[Digest, None](_MAX_CONTRADICTED)

    def watch(self, download: Download) -> None:
        """If a URL's bytes do not have their digest, that is computed again at the next request.

        It may stem from one wrong response, and would else last as long as the validator.
        """

        def note(finished: asyncio.Future[None]) -> None:
            if isinstance(finished.exception(), DigestMismatch):
                self._contradicted[download.digest] = None

        if download.first.blob.url_path:
            download.finished.add_done_callback(note)

    async def resolve(
        self, file: FileRef, credentials: Credentials
    ) -> AsyncGenerator[Heartbeat | FileDigest]:
        """Yield a heartbeat each second, then the file's digest."""
        async with background(self.digest_of(file, credentials), name="resolve") as resolving:
            while not (await asyncio.wait([resolving], timeout=0.9 * HEARTBEAT_S))[0]:
                yield Heartbeat(received=self._received.get(file.name, 0))
            yield resolving.result()

    async def digest_of(self, file: FileRef, credentials: Credentials) -> FileDigest:
        """The file's digest. While its server is down, the last one, given a stale permission.

        That of a git blob needs no permission. Raises `DigestMismatch` if its bytes are wrong.
        """
        if (git_blob := file.git_blob) is not None:
            state = FileState(size=git_blob.size, validator=git_blob.oid)
            return await self._fetch_shared(file, credentials, state)
        try:
            state = await self._upstreams.of(file).resolve(file, credentials)
        except EagleError as error:
            old = await self._store.last_fetch(file.name) if is_outage(error) else None
            if old is None:
                raise
            await self._authorizations.check(file.blob(old.digest), credentials)
            return old
        if state.digest is not None and state.size is not None:
            found = FileDigest(digest=state.digest, size=state.size)
            await self._store.record_fetch(file.name, found, state.validator)
        else:
            found = await self._known_or_fetched(file, credentials, state)
        self._authorizations.put_allowed(file.blob(found.digest), credentials, size=found.size)
        return found

    async def _known_or_fetched(
        self, file: FileRef, credentials: Credentials, state: FileState
    ) -> FileDigest:
        known = await self._store.last_fetch(file.name, state)
        if known is not None and known.digest not in self._contradicted:
            return known
        found = await self._fetch_shared(file, credentials, state)
        self._contradicted.pop(found.digest, None)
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
                found = await self._flights.run(key, fetch)
                if own or not isinstance(found, SmallFile):
                    return found
                # The origin has allowed only the first client to have the bytes.
                return FetchedFile(digest=found.digest, size=found.size, source=found.source)
            except Denied as error:
                if own:
                    raise
                log.info("file %s was denied to the first client that asked: %s", file, error)

    async def _fetch(self, file: FileRef, credentials: Credentials, state: FileState) -> FileDigest:
        if state.size is None:
            raise Unavailable(
                f"registry {file.registry} does not report the size of file {file}; name its digest"
            )
        if file.git_blob and (known := await self._store.git_blob(file)):
            return known
        if file.git_blob and 0 < state.size <= MAX_BODY:
            return await self._fetch_small(file, credentials, state.size)
        if file.git_blob is None:
            file = replace(file, version=FileVersion(state.validator))
        async with _Spool(self._cache, file, state.size) as spool:
            try:
                digest = await self._read(file, credentials, state.size, spool.copy_from)
            except DiskFailure:
                digest = await self._read(file, credentials, state.size, spool.copy_from)
            if file.git_blob is not None:
                self._authorizations.put_allowed(file.blob(digest), credentials, size=state.size)
            elif await self._upstreams.of(file).resolve(file, credentials) != state:
                raise Unavailable(f"file {file} changed while it was read; {CHANGED_REMEDY}")
            found = FetchedFile(digest=digest, size=state.size, source="registry")
            await run_to_end(self._keep(file, state, found, spool), name="keep file")
        log.log(logging.DEBUG if file.git_blob else logging.INFO, "file %s is %s", file, digest)
        return found

    async def _fetch_small(self, file: FileRef, credentials: Credentials, size: int) -> SmallFile:
        """A git blob that needs no temporary file."""
        body = bytearray()

        async def copy_from(stream: ResumingStream, digest: _TakeIn) -> None:
            def write(data: memoryview) -> None:
                digest(data)
                body.extend(data)

            await stream.copy(size - stream.offset, write)

        digest = await self._read(file, credentials, size, copy_from)
        found = SmallFile(digest=digest, size=size, body=bytes(body), source="registry")
        blob = file.blob(digest)
        self._authorizations.put_allowed(blob, credentials, size=size)
        await put_blob(self._cache, digest, found.body, self._upstreams.origins(blob)[0])
        self._store.record_git_blob(file, found)
        return found

    async def _read(
        self,
        file: FileRef,
        credentials: Credentials,
        size: int,
        copy_from: Callable[[ResumingStream, _TakeIn], Awaitable[None]],
    ) -> Digest:
        """Download and hash the file. ``copy_from`` reads the next bytes, and keeps them."""
        hashed = hashlib.sha256()
        git_hashes = file.git_blob.new_hashes() if file.git_blob else ()

        def take_in(data: memoryview) -> None:
            hashed.update(data)
            for each in git_hashes:
                each.update(data)

        source = self._upstreams.source(file, credentials)
        stream = ResumingStream(
            source,
            RequestedRange(),
            size=size,
            retries=self._retries,
            subject=f"file {file}",
            origin=file.registry,
        )
        try:
            async with stream:
                while stream.offset < size:
                    await copy_from(stream, take_in)
                    self._received[file.name] = stream.offset
        finally:
            self._received.pop(file.name, None)
        if file.git_blob and file.git_blob.oid not in [each.hexdigest() for each in git_hashes]:
            raise DigestMismatch(
                f"file {file} should be git's {file.git_blob.oid}, but the bytes are "
                f"{git_hashes[0].hexdigest()}; discarded"
            )
        return Digest(f"sha256:{hashed.hexdigest()}")

    async def _keep(
        self, file: FileRef, state: FileState, found: FileDigest, spool: _Spool
    ) -> None:
        origin = self._upstreams.origins(file.blob(found.digest))[0]
        await self._cache.origins.add(found.digest, origin)
        if found.digest not in self._cache:
            await spool.add_to_cache(found.digest, origin)
        if file.git_blob is not None:
            self._store.record_git_blob(file, found)
        else:
            await self._store.record_fetch(file.name, found, state.validator)


class _Spool:
    """The bytes of a file whose digest is not known yet; an async context manager.

    Each temporary file doubles its space, so a size that is only stated evicts nothing. After a
    failure it keeps nothing: the file is downloaded again when it is asked for.
    """

    def __init__(self, cache: BlobCache, file: FileRef, size: int) -> None:
        self._cache = cache
        self._file = file
        self._size = size
        self._stack = AsyncExitStack()
        self._parts: list[tuple[ByteRange, BlobFiles]] = []
        self._has_failed = False

    async def __aenter__(self) -> Self:
        if 0 < self._cache.limit < 2 * self._size:
            await self._give_up(NoSpace("it takes more than half of --cache-size"))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def copy_from(self, stream: ResumingStream, digest: _TakeIn) -> None:
        """Read the next bytes of ``stream``, pass them to ``digest``, and keep them.

        Raises `DiskFailure` once, if a write fails. The stream is of no use then.
        """
        try:
            last = None if self._has_failed else await self._last_part(stream.offset)
        except DiskFailure as error:
            await self._give_up(error)
            return
        if last is None:
            await stream.copy(self._size - stream.offset, digest)
            return
        run, part = last

        def write(data: memoryview) -> None:
            digest(data)
            part.write(data, stream.offset - len(data) - run.start)

        try:
            await stream.copy(run.stop - stream.offset, write, in_thread=part.disk.run)
        except DiskFailure as error:
            await self._give_up(error)
            raise

    async def add_to_cache(self, digest: Digest, origin: Origin) -> None:
        """Make it the blob ``digest``, if all bytes are here."""
        if self._has_failed:
            return
        blob = await self._cache.create(digest, self._size, origin)
        try:
            with blob.window.downloading():
                await self._fill(blob)
            await self._cache.commit(blob)
        except EagleError as error:
            self._cache.discard(blob, DiskFailure(str(error)))
            await self._give_up(error)
        finally:
            self._cache.release(blob)

    async def _last_part(self, offset: int) -> tuple[ByteRange, BlobFiles]:
        """The one with room for the byte at ``offset``."""
        if not self._parts or self._parts[-1][0].stop == offset:
            run = ByteRange(offset, min(self._size, max(_FIRST_PART, 2 * offset)))
            part = await self._stack.enter_async_context(
                self._cache.space.temporary_file(run.length)
            )
            self._parts.append((run, part))
        return self._parts[-1]

    async def _give_up(self, error: EagleError) -> None:
        log.warning("file %s: not cached: %s", self._file, error)
        self._has_failed = True
        self._parts.clear()
        await self._stack.aclose()

    async def _fill(self, blob: BlobFile) -> None:
        """A client's download may fill parts of the blob meanwhile."""
        with blob.window.cursor(Reading.FETCH, blob.range):  # so each write is a change
            async for _ in blob.changed.changes():
                if blob.window.is_sliding:
                    raise NoSpace("the cache has no room for it")
                if not (missing := blob.missing(blob.range)):
                    break
                start = missing[0].start
                run, part = next(each for each in self._parts if start < each[0].stop)
                if (writer := await blob.claim(ByteRange(start, run.stop))) is not None:
                    with writer:
                        await blob.run(_copy, part, run.start, writer)
        await blob.run(blob.verify)


def _copy(part: BlobFiles, start: int, writer: Writer) -> None:
    """Fill ``writer`` from a file that has the blob from ``start`` on; blocks."""
    buffer = memoryview(bytearray(writer.file.buffer_size(writer.run)))
    while writer.left:
        data = buffer[: writer.left]
        if part.read(data, writer.offset - start) < len(data):
            raise DiskFailure("its temporary file cannot be read")
        writer.write(data, is_from_origin=True)
