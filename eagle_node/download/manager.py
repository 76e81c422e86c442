"""Opens blobs for clients whom the origin would serve: from the cache, else by a download."""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import ExitStack, suppress
from typing import Self

from msgspec.structs import replace

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.handle import BlobHandle
from eagle_node.cache.window import Reading
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    DiskFailure,
    EagleError,
    NoProgress,
    NoSpace,
    Unavailable,
)
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import Digest
from eagle_node.download.download import BlobRequest, Download
from eagle_node.download.downloads import Downloads
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import BlobPermission
from eagle_node.security.trust import Trust
from eagle_node.upstream.upstreams import Upstreams

log = logging.getLogger(__name__)
_OWN_DOWNLOAD_S = 15.0
"""How long a client's own download is waited for, before the origin is asked beside it. That leaves
half of containerd's 30 s for the origin's answer."""
_MAX_REOPENED = 3
_NO_HEAD = frozenset({400, 405, 501})
"""Statuses of a server that does not answer a HEAD."""


class DownloadManager:
    """Checks permissions, and opens blobs. It raises `Denied`, `Unavailable` or `DiskFailure`."""

    def __init__(
        self,
        cache: BlobCache,
        downloads: Downloads,
        authorizations: AuthorizationCache,
        upstreams: Upstreams,
        trust: Trust = Trust.CONFIGURED,
    ) -> None:
        self.cache = cache
        self.downloads = downloads
        self.upstreams = upstreams
        self._authorizations = authorizations
        self._trust = trust

    def has(self, digest: Digest) -> bool:
        """Whether the blob is cached or being downloaded, from whatever origin."""
        return digest in self.cache or digest in self.downloads

    def is_imported(self, blob: BlobRef) -> bool:
        """See `Imports.has`."""
        return self._authorizations.imports.has(blob)

    def has_copy_for(self, request: BlobRequest) -> bool:
        """Whether the blob is cached, and the request's origin has sent it."""
        digest = request.blob.digest
        return digest in self.cache and self.cache.origins.came_from(digest, request.origins)

    async def request(
        self,
        blob: BlobRef,
        credentials: Credentials,
        *,
        is_whole: bool = True,
        may_use_peers: bool = True,
    ) -> BlobRequest:
        """A client's request, with the credentials that the origin will see."""
        return BlobRequest(
            blob=blob,
            credentials=await self._authorizations.effective_credentials(blob, credentials),
            origins=self.upstreams.origins(blob),
            is_whole=is_whole,
            may_use_peers=may_use_peers,
        )

    async def open(self, request: BlobRequest) -> OpenBlob:
        """The blob's file, as soon as the permission and the size are known.

        Raises `Denied`, `Unavailable` or `DiskFailure`.
        """
        with self.downloads.client_opening(request.blob.digest):
            return await self._open(request)

    async def _open(self, request: BlobRequest) -> OpenBlob:
        digest = request.blob.digest
        await self.cache.wait_for_external(digest)
        if request.blob.url_path:  # the clients of hubs and web servers check no digest
            await self.cache.prove(digest)
        is_new = not (self.cache.has_any(digest) or digest in self.downloads)
        needs_size = request.may_use_peers and not self._trust.believes_nodes
        if is_new and request.is_whole and not needs_size:
            return await self._open_new(request)
        try:
            permission = await self.authorize(request)
        except Denied as error:
            if error.status not in _NO_HEAD or self.has(digest):
                raise
            return await self._open_new(replace(request, is_whole=True, may_use_peers=False))
        authorized_at = monotonic() - permission.age_s
        size = permission.size if needs_size or not request.is_whole else None
        handle = await self.open_file(request, size or None)
        self.cache.space.note_use(digest)
        return OpenBlob(self, request, handle, authorized_at)

    def prefetch(self, request: BlobRequest) -> Download:
        """Start a download that no client waits for. Its first request gets the permission."""
        download = self.downloads.start(request)

        def remember(_: object) -> None:
            age_s = monotonic() - download.authorized_at
            if download.file is not None and age_s < math.inf and self._is_current(request, age_s):
                size = download.file.size
                self._authorizations.put_allowed(request.blob, request.credentials, size, age_s)

        download.opened.add_done_callback(remember)
        return download

    async def _open_new(self, request: BlobRequest) -> OpenBlob:
        download = self.prefetch(request)
        download.add_client(request)
        file = await download.wait_opened()
        if (handle := self.cache.hold(file)) is None:
            await download.wait_finished()
            handle = await self.open_file(request, file.size)
        with ExitStack() as on_failure:
            on_failure.enter_context(handle)
            authorized_at = await self._confirmed(request, download.authorized_at)
            on_failure.pop_all()
        return OpenBlob(self, request, handle, authorized_at)

    async def _confirmed(self, request: BlobRequest, authorized_at: float) -> float:
        """The time of a download's permission, or of a new one if the client was denied since."""
        if self._is_current(request, monotonic() - authorized_at):
            return authorized_at
        permission = await self._authorizations.check(request.blob, request.credentials)
        return monotonic() - permission.age_s

    def _is_current(self, request: BlobRequest, age_s: float) -> bool:
        """Whether a seeder's permission of that age is surely newer than all denials here."""
        authorizations = self._authorizations
        return not authorizations.may_have_been_denied(request.blob, request.credentials, age_s)

    async def open_file(self, request: BlobRequest, size: int | None) -> BlobHandle:
        """The file for a request that is authorized. The caller closes the handle.

        Without a ``size`` a new download learns it from its source, and fetches the whole blob.
        Raises as `open` does.
        """
        may_retry = True
        while (handle := await self.cache.open(request.blob.digest, request.origins)) is None:
            download = self.downloads.opening(request)
            is_own = download is None
            if download is None:
                first = request if size else replace(request, is_whole=True)
                download = self.downloads.start(first, size=size)
                download.add_client(first)
            download.add_client(request)
            try:
                file = await download.wait_opened()
            except Denied as error:
                if is_own:
                    raise
                log.info("%s was denied to the first client that asked: %s", request.blob, error)
                continue
            except Unavailable as error:
                if download.first.blob == request.blob or not may_retry:
                    raise
                may_retry = False
                log.info("%s has failed in the first client's repository: %s", request.blob, error)
                continue
            if (handle := self.cache.hold(file)) is not None:
                break
            await download.wait_finished()
        if not handle.file.is_verified and (maker := self.downloads.opening(request)) is not None:
            await self._wait_until_begun(maker, handle)
        return handle

    async def _wait_until_begun(self, download: Download, handle: BlobHandle) -> None:
        """The cache has a new file a moment before its download. A second one would start."""
        try:
            await asyncio.wait([download.opened])
        except asyncio.CancelledError:
            handle.close()
            raise

    async def authorize(self, request: BlobRequest) -> BlobPermission:
        """The client's right to read the blob.

        A download that this client has started tells it soon, so the origin is not asked twice.
        """
        download = self.downloads.opening(request)
        if (
            download is not None
            and download.first.is_same_client(request)
            and self._authorizations.get(request.blob, request.credentials) is None
        ):
            download.add_client(request)
            await asyncio.wait([download.opened], timeout=_OWN_DOWNLOAD_S)
        elif request.blob.digest in self.downloads:
            await asyncio.sleep(0)  # one that has just begun records the permission in a callback
        return await self._authorizations.check(request.blob, request.credentials)

    async def size(self, blob: BlobRef, credentials: Credentials) -> int | None:
        """The blob's size for an authorized client; None if it is unknown. It fetches nothing."""
        request = await self.request(blob, credentials)
        with self.downloads.client_opening(blob.digest):
            permission = await self.authorize(request)
        return self.cache.size(blob.digest) if self.has_copy_for(request) else permission.size

    async def fetch(self, blob: BlobRef, credentials: Credentials) -> None:
        """Download a blob into the cache. A cached one needs no permission: nobody reads it.

        Raises `NoSpace` if the cache cannot keep it, and `DigestMismatch`.
        """
        is_usable = not blob.url_path or self.cache.origins.came_from(
            blob.digest, self.upstreams.origins(blob)
        )
        if self.cache.is_whole(blob.digest) and is_usable:
            return
        with suppress(TimeoutError):  # an upload can keep a window open long after it has lingered
            async with asyncio.timeout(2 * self.downloads.linger_s):
                await self.cache.wait_for_unread_windows(blob.digest)
        request = replace(await self.request(blob, credentials), is_for_this_host=True)
        with await self.open(request) as opened:
            try:
                await opened.wait_whole()
            except asyncio.CancelledError:
                if (download := self.downloads.of(opened.file)) is not None:
                    download.trace.is_preheat_cancelled = True
                raise
        if blob.digest not in self.cache:
            raise _no_space(self.cache, blob, opened.file.size)


def _no_space(cache: BlobCache, blob: BlobRef, size: int) -> NoSpace:
    if problem := cache.problem:
        return NoSpace(problem)
    if not cache.space.fits(size):
        return NoSpace(f"the cache is too small for {blob}")
    return NoSpace(
        f"the cache cannot keep {blob} beside the running pulls: try again when they have ended"
    )


class OpenBlob:
    """A blob that a client may read, and its current file; a context manager that releases it."""

    def __init__(
        self,
        manager: DownloadManager,
        request: BlobRequest,
        handle: BlobHandle,
        authorized_at: float,
    ) -> None:
        self._manager = manager
        self._cache = manager.cache
        self.request = request
        self._handle = handle
        self.authorized_at = authorized_at
        """When (`monotonic`) the origin gave the permission."""
        self._reopened = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._handle.close()

    @property
    def file(self) -> BlobFile:
        """The current file. `reopen` replaces it."""
        return self._handle.file

    def download(self) -> Download:
        """The download that fetches what the file's cursors want. It is started if none runs."""
        downloads = self._manager.downloads
        download = downloads.of(self.file) or downloads.start(self.request, file=self.file)
        download.add_client(self.request)
        return download

    async def wait_whole(self) -> None:
        """Fetch and verify all of the blob. Raises the download's error, and `NoSpace`."""
        while not self.is_whole:
            if self.file.window.is_sliding:
                raise _no_space(self._cache, self.request.blob, self.file.size)
            try:
                with self.file.window.cursor(Reading.FETCH, self.file.range, is_whole=True):
                    await self._wait_for(self.download())
            except EagleError as error:
                await self.reopen(error, has_served=False)
        await self._cache.commit(self.file)

    async def _wait_for(self, download: Download) -> None:
        file = self.file
        async for _ in file.changed.changes():
            if download.finished.done():
                download.finished.result()
                return
            if file.window.is_sliding or self.is_whole:
                return

    @property
    def is_whole(self) -> bool:
        """Whether the blob is verified, and no piece is missing."""
        return self.file.is_verified and not self.file.missing(self.file.range)

    async def reopen(self, error: EagleError, *, has_served: bool) -> None:
        """Replace the file after ``error``, or raise that if another file would not help.

        ``has_served``: the client has got bytes of the file.
        """
        file = self.file
        blames_peers = self._blames_peers(error, has_served=has_served)
        blames_copy = self._blames_copy(error, has_served=has_served)
        may_help = blames_peers or blames_copy or isinstance(error, DiskFailure)
        if not may_help or self._reopened >= _MAX_REOPENED:
            raise error
        self._reopened += 1
        if blames_peers:
            log.warning("%s: %s; falling back to the registry", file.digest, error)
            self.request = replace(self.request, may_use_peers=False)
        elif blames_copy:
            log.warning("%s: %s; fetching all of it again", file.digest, error)
        self._cache.discard(file, error)
        with self._manager.downloads.client_opening(file.digest):
            self._handle = await self._manager.open_file(self.request, file.size)
        if self.file.size != file.size:
            raise Unavailable(f"the size of {file.digest} has changed")

    def _blames_copy(self, error: EagleError, *, has_served: bool) -> bool:
        """Whether a download from the origin into an empty file may succeed after ``error``."""
        if has_served or not self.request.is_whole:
            return False
        return isinstance(error, DigestMismatch) and self.file.may_differ_from_origin

    def _blames_peers(self, error: EagleError, *, has_served: bool) -> bool:
        """Whether a download from the origin alone may succeed after ``error``."""
        if not self.file.pieces.is_trusted:
            # No client has its bytes, whoever has started the download.
            return isinstance(error, DigestMismatch | NoProgress | DiskFailure)
        if not self.request.may_use_peers:
            return False
        if isinstance(error, DigestMismatch):
            return self.file.has_used_peers and not has_served
        return isinstance(error, NoProgress)
