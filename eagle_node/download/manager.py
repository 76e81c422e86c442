"""Opens blobs for clients whom the registry would serve: from the cache, else by a download.

A blob that does not fit into the cache is passed on from seeders that have it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from itertools import takewhile

from msgspec import Struct

from eagle_node.cache.reader import (
    BlobReader,
    CompareWithOrigin,
    OriginCheck,
    OriginCheckReader,
    UnverifiedOrigin,
)
from eagle_node.common.errors import Denied, DigestMismatch, Unavailable
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Download, Downloads, Source
from eagle_node.download.origin_source import OriginSource
from eagle_node.download.p2p_source import P2PSource, SeederOriginCheck
from eagle_node.download.range_source import read_from_seeders
from eagle_node.download.seeder_failover import MAX_SEEDERS, SeederFailover, SeederOrder
from eagle_node.download.verified_reader import VerifiedReader
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import BlobPermission

log = logging.getLogger(__name__)
_MAX_FAILED = 1024
_OWN_DOWNLOAD_TIMEOUT_S = 15.0
"""How long a client's own download is waited for, before the registry is asked beside it."""


class UncachedBlob(Struct, frozen=True):
    """One blob, as the seeders give it to one client; none of it is verified."""

    context: DownloadContext
    blob: BlobRef
    credentials: Credentials
    seeders: Sequence[Address]
    size: int
    """Bytes of the blob."""

    def chunks(self, run: ByteRange) -> AsyncGenerator[bytes, None]:
        """The bytes of ``run``, as `read_from_seeders` gives them."""
        forwarded = partial(self.context.forwarding.for_node, self.credentials)
        return read_from_seeders(self.context, self.seeders, self.blob, forwarded, run)


class DownloadManager:
    """Opens blobs for clients whom the registry would serve.

    With a ``context`` blobs come from other nodes; without one, as for what other nodes ask of a
    seeder, from the registry.
    """

    def __init__(
        self,
        downloads: Downloads,
        authorizations: AuthorizationCache,
        origin: OriginSource,
        context: DownloadContext | None = None,
    ) -> None:
        self.downloads = downloads
        self._cache = downloads.cache
        self._authorizations = authorizations
        self._origin = origin
        self._context = context
        self._is_untrusted = context is not None and not context.trust.believes_nodes
        self._from_origin = BoundedDict[Digest, None](_MAX_FAILED)
        """Blobs of which untrusted nodes have sent wrong bytes."""

    async def open(self, blob: BlobRef, credentials: Credentials, *, whole: bool) -> BlobReader:
        """A pinned reader of ``blob``; raises `Denied` or `Unavailable` before the first byte.

        ``whole``: download all of it, not only the ranges that are read. A copy from another
        registry is readable as far as its origin check has come. `UnverifiedOrigin` means that the
        caller should ask the registry itself.
        """
        credentials = await self._authorizations.effective_credentials(blob, credentials)
        running, origins = self.downloads.get(blob.digest), self._authorizations.origins(blob)
        is_committed = self._cache.has_own_copy(blob.digest)
        if running is not None and running.origin not in origins and not is_committed:
            await self.authorize(blob, credentials)
            raise UnverifiedOrigin(f"{blob} is being downloaded from another registry")
        if not whole and running is not None and running.is_untrusted and not is_committed:
            raise UnverifiedOrigin(f"no digest proves a range of {blob} yet")
        download = await self._opened(blob, credentials, whole=whole)
        reader = self._cache.open(blob.digest)
        if reader is None:
            if download is None:  # it was evicted meanwhile
                return await self.open(blob, credentials, whole=whole)
            lost = Unavailable(f"{blob.digest} was lost while it was opened")
            raise download.partial_blob.error or lost
        if download is not None and download.is_untrusted:
            first_bytes = partial(self._origin.read, blob, credentials)
            reopen = partial(self._reopen, blob, credentials, whole=whole)
            return VerifiedReader(reader, download, first_bytes, reopen)
        if self.has_same_origin(blob):
            return reader
        return await self._with_origin_check(reader, blob, credentials, whole=whole)

    async def _reopen(self, blob: BlobRef, credentials: Credentials, *, whole: bool) -> BlobReader:
        """`open` from the registry, after other nodes have failed."""
        self._from_origin[blob.digest] = None
        return await self.open(blob, credentials, whole=whole)

    async def fetch(self, blob: BlobRef, credentials: Credentials) -> None:
        """Download a blob into the cache. A cached one needs no permission: nobody reads it."""
        if blob.digest in self._cache:
            return
        credentials = await self._authorizations.effective_credentials(blob, credentials)
        if (download := await self._opened(blob, credentials, whole=True)) is not None:
            try:
                await download.wait_finished()
            except DigestMismatch:
                if not download.is_untrusted:
                    raise
                self._from_origin[blob.digest] = None
                await self.fetch(blob, credentials)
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
        await self.downloads.ready(digest)
        source = self._source(blob, credentials)
        untrusted = None
        if is_checked := self.downloads.has(digest) or self._is_untrusted:
            permission = await self.authorize(blob, credentials)
            authorized_at = monotonic() - permission.age_s
            if digest in self._cache and self.downloads.get(digest) is None:
                return None, authorized_at
            if self._is_untrusted and isinstance(source, P2PSource):
                if whole and permission.size and digest not in self._from_origin:
                    untrusted = partial(_with_size, source, permission.size)
                source = partial(self._origin.fetch, blob, credentials)
        download = await self.downloads.start(
            digest,
            source,
            whole=whole,
            prefetch=prefetch,
            blob=blob,
            credentials=credentials,
            origins=origins,
            untrusted=untrusted,
        )
        if is_checked:
            return download, authorized_at
        if download is None:
            # Another download has cached the blob meanwhile, so this client is still unchecked.
            return None, await self._authorized_at(blob, credentials)

        def remember(_: object) -> None:
            if download.has_begun and (age_s := monotonic() - download.authorized_at) < math.inf:
                self._authorizations.put_allowed(blob, credentials, age_s=age_s)

        download.opened.add_done_callback(remember)
        return download, math.inf

    async def authorize(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """The client's right to read ``blob``; `Denied` is the registry's refusal.

        A download that this client has started tells it soon, so the registry is not asked twice.
        """
        download = self.downloads.get(blob.digest)
        if (
            download is not None
            and (download.blob, download.started_for) == (blob, credentials)
            and self._authorizations.get(blob, credentials) is None
        ):
            download.note_request()
            await asyncio.wait([download.opened], timeout=_OWN_DOWNLOAD_TIMEOUT_S)
        return await self._authorizations.check(blob, credentials)

    async def _authorized_at(self, blob: BlobRef, credentials: Credentials) -> float:
        return monotonic() - (await self.authorize(blob, credentials)).age_s

    def has_same_origin(self, blob: BlobRef) -> bool:
        """Whether the download of ``blob``, else its cached copy, is from its registry."""
        origins, download = self._authorizations.origins(blob), self.downloads.get(blob.digest)
        if download is not None:  # its bytes are unverified, whatever an evicted copy came from
            return download.origin in origins
        return self._cache.came_from(blob.digest, origins)

    def origin_check(self, blob: BlobRef, credentials: Credentials) -> OriginCheck | None:
        """The origin check of a cached blob; None if the blob came from this registry.

        While it has readers, it compares the blob with what a seeder or the registry sends.
        """
        origins = self._authorizations.origins(blob)
        if self._cache.came_from(blob.digest, origins):
            return None
        compare: CompareWithOrigin = partial(self._origin.compare, blob, credentials)
        if self._context is not None:
            seeders, seeding = _seeder_order(self._context, blob).before, self.downloads.seeding
            compare = SeederOriginCheck(self._context, blob, credentials, seeders, seeding, compare)
        return self._cache.check_origin(blob.digest, origins[0], compare)

    async def _with_origin_check(
        self, reader: BlobReader, blob: BlobRef, credentials: Credentials, *, whole: bool
    ) -> BlobReader:
        """A reader of a copy that came from elsewhere; raises before the first byte."""
        try:
            if not whole:
                raise UnverifiedOrigin(f"{blob} was cached from another registry")
            if (origin_check := self.origin_check(blob, credentials)) is not None:
                reader = OriginCheckReader(reader, origin_check)
                if reader.size:
                    await origin_check.wait_beyond(0)
        except BaseException:
            reader.close()
            raise
        return reader

    async def open_uncached(self, blob: BlobRef, credentials: Credentials) -> UncachedBlob | None:
        """A reader that streams from other seeders, without the cache; None if there are none."""
        credentials = await self._authorizations.effective_credentials(blob, credentials)
        permission = await self.authorize(blob, credentials)
        if self._context is None or self._is_untrusted or not permission.size:
            return None
        own_node, forwarding = self._context.own_node, self._context.forwarding
        forwardable = await forwarding.forwardable(blob.repository.registry, credentials)
        others = [
            each
            for each in _owners(self._context, blob)
            if not own_node.is_self(each) and not forwarding.would_hide(forwardable, each)
        ]
        if not others:
            return None
        return UncachedBlob(self._context, blob, forwardable, others[:MAX_SEEDERS], permission.size)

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
        origin, context = partial(self._origin.fetch, blob, credentials), self._context
        if context is None:
            return origin
        order, elected = partial(_seeder_order, context, blob), context.own_node.cluster is not None
        failover = SeederFailover(order, elected=elected, clock=context.clock)
        if not failover.order():
            return origin
        return P2PSource(context, blob, credentials, failover, origin)


async def _with_size(source: Source, size: int, download: Download) -> None:
    """Run ``source`` with the size that the registry has stated. No seeder can change it."""
    await download.begin(size)
    await source(download)


def _owners(context: DownloadContext, blob: BlobRef) -> list[Address]:
    """The seeders that may fetch ``blob`` for this node, in the order to ask them."""
    if not context.own_node.shares(blob.repository.registry):
        return []
    owners = context.own_node.owners(blob.owner_key or blob.digest)
    return [each for each in owners if context.forwarding.may_see_url(each, blob.url_path)]


def _seeder_order(context: DownloadContext, blob: BlobRef) -> SeederOrder:
    owners = _owners(context, blob)
    before = tuple(takewhile(lambda seeder: not context.own_node.is_self(seeder), owners))
    return SeederOrder(before=before, is_seeder=len(before) < len(owners))
