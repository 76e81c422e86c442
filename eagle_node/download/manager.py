"""Opens blobs for clients: one download for each digest, whoever asks.

Everybody who wants the same digest shares its download. A source fills it: other nodes, the
registry, or both in turn. What is whole and verified is committed to the cache, and seeded on. A
blob that does not fit into the cache is passed on from seeders that have it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncGenerator, Callable, Hashable, Sequence
from functools import partial
from itertools import takewhile
from typing import Self

from msgspec import Struct

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.partial_blob import PartialBlob, Phase
from eagle_node.cache.reader import (
    BlobReader,
    CompareWithOrigin,
    OriginCheck,
    OriginCheckReader,
    UnverifiedOrigin,
)
from eagle_node.common.errors import Denied, DigestMismatch, EagleError, NoSpace, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import TaskSet, monotonic
from eagle_node.common.text import format_size
from eagle_node.common.values import UNKNOWN, Digest, Origin
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download, Source
from eagle_node.download.p2p_source import P2PSource, SeederOriginCheck
from eagle_node.download.range_source import read_from_seeders
from eagle_node.download.seeder_failover import MAX_SEEDERS, SeederFailover, SeederOrder
from eagle_node.download.seeding import Seeding
from eagle_node.registry.authorization import AuthorizationCache, BlobPermission
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.torrent.metainfo import SegmentTorrent, pack_torrents
from eagle_node.torrent.session import TorrentSession

log = logging.getLogger(__name__)
LINGER_S = 20.0
"""How long a partly filled download waits for another range before it is suspended."""
_COMPLETED_TOGETHER = 16
"""Torrents whose piece hashes are read from libtorrent at a time. The commit waits for all."""


class Downloads:
    """All downloads of this node; an async context. ``seeding`` offers their blobs to peers."""

    def __init__(
        self,
        cache: BlobCache,
        session: TorrentSession,
        metrics: Metrics,
        *,
        max_torrents: int,
        linger_s: float = LINGER_S,
    ) -> None:
        self._cache = cache
        self._session = session
        self._metrics = metrics
        self._linger_s = linger_s
        self._running: dict[Digest, Download] = {}
        self._tasks = TaskSet()
        self.seeding = Seeding(cache, session, max_torrents=max_torrents)
        self.on_start: list[Callable[[Download], None]] = []
        """Called with each download at its start."""
        cache.on_drop.append(self._withdraw)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()

    def running(self) -> dict[Digest, Download]:
        return dict(self._running)

    def get(self, digest: Digest) -> Download | None:
        return self._running.get(digest)

    def has(self, digest: Digest) -> bool:
        return digest in self._cache or digest in self._running

    def torrent_of(self, digest: Digest, index: int) -> SegmentTorrent | None:
        """The torrent of a segment that is here whole or in part, if it is offered to peers."""
        if (download := self._running.get(digest)) is not None:
            partial_segment = download.partial_segments.get(index)
            return partial_segment.torrent if partial_segment else download.seeded.get(index)
        torrents = self.seeding.offered(digest)
        return torrents[index] if index < len(torrents) else None

    async def ready(self, digest: Digest) -> None:
        """Look for the blob in containerd's content store, before permissions are checked."""
        external_seeder = self.seeding.external_seeder
        if external_seeder is not None and not self.has(digest):
            await external_seeder.ready(digest)

    async def start(
        self,
        digest: Digest,
        source: Source,
        *,
        whole: bool,
        prefetch: bool = False,
        credentials: Hashable = None,
        origins: Sequence[Origin] = (UNKNOWN,),
    ) -> Download | None:
        """The download of ``digest``; None if the blob is cached by now.

        A new one uses ``source``. A running one keeps it as a fallback for when its own
        ``credentials`` are refused. ``prefetch``: no client wants the blob yet. ``origins`` name
        the registry of ``source``. A download from another registry must end first, because this
        client may not read its bytes.
        """
        while (download := self._running.get(digest)) is not None and (
            download.closing or download.origin not in origins
        ):
            await asyncio.wait([download.finished])
        if download is None:
            if digest in self._cache:
                return None
            download = Download(digest, self._cache, self._session, origins[0])
            download.started_for = credentials
            download.add_credentials(credentials, source)
            self._running[digest] = download
            for listener in self.on_start:
                listener(download)
            self._tasks.spawn(self._run(download), name=f"download-{digest[7:19]}")
        else:
            download.add_credentials(credentials, source)
        if whole:
            download.request_all()
        elif not download.requested.done():
            download.request_ranges_only()
        if not prefetch:
            download.note_request()
        return download

    async def _run(self, download: Download) -> None:
        started = time.monotonic()
        try:
            await self._fill(download)
            if download.partial_blob.phase is Phase.VERIFIED:
                await self._commit(download)
                seconds = time.monotonic() - started
                self._metrics.blob_seconds.observe(seconds)
                size, source = download.partial_blob.layout.size, download.partial_blob.source
                log.debug(
                    "%s: %s from %s in %.1f s", download.digest, format_size(size), source, seconds
                )
            else:
                await self._close(download, Unavailable(f"{download.digest} was suspended"))
            download.finished.set_result(None)
        except EagleError as error:
            self._metrics.blob_failures.labels(type(error).__name__).inc()
            level = logging.INFO if isinstance(error, Denied | NoSpace) else logging.WARNING
            log.log(level, "fetching %s failed: %s", download.digest, error)
            await self._close(download, error)
            download.finished.set_exception(error)
        finally:
            try:
                if not download.finished.done():
                    await self._abandon(download)
            finally:
                self._running.pop(download.digest, None)

    async def _fill(self, download: Download) -> None:
        """Run a source until the blob is verified, or nobody wants more of it for a while."""
        name = download.digest[7:19]
        resuming = asyncio.create_task(_resume(download), name=f"resume-{name}")
        verifier = asyncio.create_task(_verify(download, resuming), name=f"verify-{name}")
        try:
            while True:
                try:
                    await download.source(download)
                except Denied as error:
                    if not download.use_next_credentials():
                        raise
                    log.info(
                        "%s continues with another client's credentials: %s", download.digest, error
                    )
                    continue
                partial_blob = download.partial_blob
                if partial_blob.complete:
                    await resuming
                if partial_blob.complete:
                    await verifier
                    if partial_blob.error is not None:
                        raise partial_blob.error
                    return
                if not await _more_requested(partial_blob, self._linger_s):
                    download.closing = True
                    return
        finally:
            for task in (resuming, verifier):
                task.cancel()
            await asyncio.gather(resuming, verifier, return_exceptions=True)

    async def _commit(self, download: Download) -> None:
        torrents = [download.seeded[index] for index in sorted(download.seeded)]
        directory = download.partial_blob.directory
        incomplete = [each for each in torrents if not each.layer]
        for first in range(0, len(incomplete), _COMPLETED_TOGETHER):
            some = incomplete[first : first + _COMPLETED_TOGETHER]
            for each in await asyncio.gather(*(self.seeding.complete(t, directory) for t in some)):
                torrents[each.segment.index] = each
        await self._cache.commit(download.partial_blob, pack_torrents(torrents))
        if self._cache.has_own_copy(download.digest):
            self.seeding.add_committed(download.digest, torrents)

    async def _close(self, download: Download, error: EagleError) -> None:
        """Fail all waiting readers, and keep the segments that can be resumed."""
        download.closing = True
        if not download.opened.done():
            download.opened.set_exception(error)
        if download.has_partial_blob:
            download.partial_blob.fail(error)
            download.discard_pieces()
            if isinstance(error, DigestMismatch):
                self._metrics.digest_mismatches.labels(download.partial_blob.source).inc()
            await self._cache.suspend(download.partial_blob)

    async def _abandon(self, download: Download) -> None:
        """Fail the readers of a download that was cancelled, or hit a bug."""
        error = Unavailable(f"the download of {download.digest} was cancelled")
        try:
            await self._close(download, error)
        finally:
            download.finished.set_exception(error)

    def _withdraw(self, digest: Digest) -> None:
        """The cache is about to delete a blob's files."""
        download = self._running.get(digest)
        for torrent in download.seeded.values() if download is not None else ():
            self._session.remove(torrent.info_hash)


async def _resume(download: Download) -> None:
    await asyncio.wait([download.opened])
    if download.has_begun:
        await download.offer_resumed()


async def _verify(download: Download, resuming: asyncio.Task[None]) -> None:
    """Verify the blob, after unreadable resumed segments have been dropped."""
    await asyncio.shield(resuming)
    if download.has_begun:
        await download.partial_blob.verify()


async def _more_requested(partial_blob: PartialBlob, linger_s: float) -> bool:
    """Wait until somebody wants what is missing; False after a while without readers."""
    while not partial_blob.wants_more():
        try:
            async with asyncio.timeout(None if partial_blob.readers else linger_s):
                await partial_blob.wait_changed()
        except TimeoutError:
            if not partial_blob.readers:
                return partial_blob.wants_more()
    return True


class UncachedBlob(Struct, frozen=True, kw_only=True):
    """One blob, as the seeders give it to one client; none of it is verified."""

    context: DownloadContext
    blob: BlobRef
    credentials: Credentials
    seeders: Sequence[Address]
    size: int
    """Bytes of the blob."""

    def chunks(self, run: ByteRange) -> AsyncGenerator[bytes, None]:
        """The bytes of ``run``, as `read_from_seeders` gives them."""
        forwarded = partial(self.context.credential_forwarding.for_node, self.credentials)
        return read_from_seeders(self.context, self.seeders, self.blob, forwarded, run)


_OWN_DOWNLOAD_TIMEOUT_S = 15.0
"""How long a client's own download is waited for, before the registry is asked beside it."""
OriginSources = Callable[[BlobRef, Credentials], Source]
"""Makes the source that fetches a blob from the blob store or the registry, as this client."""
OriginChecks = Callable[[BlobRef, Credentials], CompareWithOrigin]
"""Makes the function that compares a cached blob with the registry's copy, as this client."""


class DownloadManager:
    """Opens blobs for clients whom the registry would serve.

    With a ``context`` blobs come from other nodes; without one, as for what other nodes ask of a
    seeder, from the registry.
    """

    def __init__(
        self,
        *,
        cache: BlobCache,
        downloads: Downloads,
        authorizations: AuthorizationCache,
        origin: OriginSources,
        origin_checks: OriginChecks,
        context: DownloadContext | None = None,
    ) -> None:
        self._cache = cache
        self._downloads = downloads
        self._authorizations = authorizations
        self._context = context
        self._origin = origin
        self._origin_checks = origin_checks

    async def open(self, blob: BlobRef, credentials: Credentials, *, whole: bool) -> BlobReader:
        """A pinned reader of ``blob``; raises `Denied` or `Unavailable` before the first byte.

        ``whole``: download all of it, not only the ranges that are read. A copy from another
        registry is readable as far as its origin check has come. `UnverifiedOrigin` means that the
        caller should ask the registry itself.
        """
        credentials = await self._authorizations.effective_credentials(blob, credentials)
        if self.downloads_from_other_origin(blob) and blob.digest not in self._cache:
            await self.authorize(blob, credentials)
            raise UnverifiedOrigin(f"{blob} is being downloaded from another registry")
        download = await self._opened(blob, credentials, whole=whole)
        reader = self._cache.open(blob.digest)
        if reader is None:
            if download is None:  # it was evicted meanwhile
                return await self.open(blob, credentials, whole=whole)
            raise download.partial_blob.error or Unavailable(
                f"{blob.digest} was lost while it was opened"
            )
        if download is not None or self.has_same_origin(blob):
            return reader
        return await self._with_origin_check(reader, blob, credentials, whole=whole)

    async def fetch(self, blob: BlobRef, credentials: Credentials) -> None:
        """Download a blob into the cache. A cached one needs no permission: nobody reads it."""
        if blob.digest in self._cache:
            return
        credentials = await self._authorizations.effective_credentials(blob, credentials)
        if (download := await self._opened(blob, credentials, whole=True)) is not None:
            await download.wait_finished()
        if blob.digest not in self._cache:
            raise Unavailable(f"{blob} was evicted as soon as it was here: the cache is too small")

    async def _opened(
        self, blob: BlobRef, credentials: Credentials, *, whole: bool
    ) -> Download | None:
        """As `join`, and wait until the size is known."""
        while True:
            download, authorized_at = await self.join(blob, credentials, whole=whole)
            try:
                if download is not None and (await download.wait_opened()).layout.size == 0:
                    # No byte of it can be held back until it is verified.
                    await download.wait_finished()
                return download
            except Denied as error:
                if authorized_at == math.inf:
                    raise
                log.info("%s was denied to the first client that asked: %s", blob, error)

    async def join(
        self, blob: BlobRef, credentials: Credentials, *, whole: bool, prefetch: bool = False
    ) -> tuple[Download | None, float]:
        """The download of ``blob`` for a client who may read it; None: the blob is here.

        It also returns when (`monotonic`) the registry gave the permission. That is infinity for
        a new download, which gets the permission with this client's credentials.
        """
        digest, origins = blob.digest, self._authorizations.origins(blob)
        await self._downloads.ready(digest)
        if is_known := self._downloads.has(digest):
            authorized_at = await self._authorized_at(blob, credentials)
            if digest in self._cache and self._downloads.get(digest) is None:
                return None, authorized_at
        download = await self._downloads.start(
            digest,
            self._source(blob, credentials),
            whole=whole,
            prefetch=prefetch,
            credentials=(blob, credentials),
            origins=origins,
        )
        if is_known:
            return download, authorized_at
        if download is None:
            # Another download has cached the blob meanwhile, so this client is still unchecked.
            return None, await self._authorized_at(blob, credentials)

        def remember(opened: asyncio.Future[PartialBlob]) -> None:
            age_s = download.authorization_age_s
            if not opened.cancelled() and opened.exception() is None and age_s < math.inf:
                self._authorizations.put_allowed(blob, credentials, age_s=age_s)

        download.opened.add_done_callback(remember)
        return download, math.inf

    async def authorize(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """The client's right to read ``blob``; `Denied` is the registry's refusal.

        A download that this client has started tells it soon, so the registry is not asked twice.
        """
        download = self._downloads.get(blob.digest)
        if (
            download is not None
            and download.started_for == (blob, credentials)
            and self._authorizations.get(blob, credentials) is None
        ):
            download.note_request()
            await asyncio.wait([download.opened], timeout=_OWN_DOWNLOAD_TIMEOUT_S)
        return await self._authorizations.check(blob, credentials)

    async def _authorized_at(self, blob: BlobRef, credentials: Credentials) -> float:
        return monotonic() - (await self.authorize(blob, credentials)).age_s

    def has_same_origin(self, blob: BlobRef) -> bool:
        """Whether the local copy of ``blob`` comes from the registry in its name."""
        origins, download = self._authorizations.origins(blob), self._downloads.get(blob.digest)
        is_coming = download is not None and download.origin in origins
        return is_coming or self._cache.came_from(blob.digest, origins)

    def downloads_from_other_origin(self, blob: BlobRef) -> bool:
        """Whether the blob is on its way from another registry."""
        download = self._downloads.get(blob.digest)
        return download is not None and download.origin not in self._authorizations.origins(blob)

    def origin_check(self, blob: BlobRef, credentials: Credentials) -> OriginCheck | None:
        """The origin check of a cached blob; None if the blob came from this registry.

        While it has readers, it compares the blob with what a seeder or the registry sends.
        """
        origins = self._authorizations.origins(blob)
        if self._cache.came_from(blob.digest, origins):
            return None
        compare = self._origin_checks(blob, credentials)
        if self._context is not None:
            compare = SeederOriginCheck(
                context=self._context,
                blob=blob,
                credentials=credentials,
                seeders=_seeder_order(self._context, blob).before,
                seeding=self._downloads.seeding,
                otherwise=compare,
            )
        return self._cache.check_origin(blob.digest, origins[0], compare)

    async def _with_origin_check(
        self, reader: BlobReader, blob: BlobRef, credentials: Credentials, *, whole: bool
    ) -> BlobReader:
        """A reader of a copy that came from elsewhere; raises before the first byte."""
        try:
            if not whole:
                raise UnverifiedOrigin(f"{blob} was cached from another registry")
            origin_check = self.origin_check(blob, credentials)
        except BaseException:
            reader.close()
            raise
        if origin_check is None:
            return reader
        checked = OriginCheckReader(reader, origin_check)
        try:
            if checked.size:
                await origin_check.wait_beyond(0)
        except BaseException:
            checked.close()
            raise
        return checked

    async def open_uncached(self, blob: BlobRef, credentials: Credentials) -> UncachedBlob | None:
        """A reader that streams from other seeders, without the cache; None if there are none."""
        credentials = await self._authorizations.effective_credentials(blob, credentials)
        permission = await self.authorize(blob, credentials)
        if self._context is None or not permission.size:
            return None
        own_node, forwarding = self._context.own_node, self._context.credential_forwarding
        forwardable = await forwarding.forwardable(blob.repository.registry, credentials)
        others = [
            each
            for each in _owners(self._context, blob)
            if not own_node.is_self(each) and not forwarding.would_hide(forwardable, each)
        ]
        if not others:
            return None
        return UncachedBlob(
            context=self._context,
            blob=blob,
            credentials=forwardable,
            seeders=others[:MAX_SEEDERS],
            size=permission.size,
        )

    async def size(self, blob: BlobRef, credentials: Credentials) -> int | None:
        """The blob's size for an authorized client. It starts no download."""
        credentials = await self._authorizations.effective_credentials(blob, credentials)
        permission = await self.authorize(blob, credentials)
        if permission.size is not None or not self.has_same_origin(blob):
            return permission.size
        if (reader := self._cache.open(blob.digest)) is None:
            return None
        reader.close()
        return reader.size

    def _source(self, blob: BlobRef, credentials: Credentials) -> Source:
        """Other nodes, or the registry if this node is the blob's first seeder."""
        origin, context = self._origin(blob, credentials), self._context
        if context is None:
            return origin
        failover = SeederFailover(
            partial(_seeder_order, context, blob),
            elected=context.own_node.cluster is not None,
            clock=context.clock,
        )
        if not failover.order():
            return origin
        return P2PSource(context, blob, credentials, failover, origin)


def _owners(context: DownloadContext, blob: BlobRef) -> list[Address]:
    """The seeders that may fetch ``blob`` for this node, in the order to ask them."""
    if not context.own_node.shares(blob.repository.registry):
        return []
    owners = context.own_node.owners(blob.owner_key or blob.digest)
    trust = context.credential_forwarding.trust
    return [each for each in owners if trust.may_see_url(each, blob.url_path)]


def _seeder_order(context: DownloadContext, blob: BlobRef) -> SeederOrder:
    owners = _owners(context, blob)
    before = tuple(takewhile(lambda seeder: not context.own_node.is_self(seeder), owners))
    return SeederOrder(before=before, is_seeder=len(before) < len(owners))
