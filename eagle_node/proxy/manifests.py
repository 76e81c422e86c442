"""Reads of manifests and lists; tells seeders which blobs the client will ask for next."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

from aiohttp import hdrs, web
from msgspec import Struct, field
from multidict import CIMultiDict

from eagle_node.common.errors import (
    EagleError,
    NoResponse,
    Unavailable,
    Unverifiable,
)
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import TaskSet
from eagle_node.common.tracing import note
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.proxy.blobs import (
    API_VERSION,
    Forward,
    credentials_of,
    head_response,
    may_push,
    none_match_fails,
)
from eagle_node.proxy.logins import Client, Logins
from eagle_node.proxy.pulls import Pulls, is_check
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationKey, ManifestQuery
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.documents import DocumentQuery, Page
from eagle_node.registry.endpoints import Endpoints, with_mirror_links, without_ns
from eagle_node.registry.images import BlobDescriptor, ManifestContent, manifest_content
from eagle_node.registry.manifests import ManifestCache, Query
from eagle_node.registry.names import BlobRef, ImageReference, OtherRoute, Repository
from eagle_node.registry.responses import Manifest

log = logging.getLogger(__name__)
_DEDUPE_S = 60.0
"""Within this time, a client starts the prefetch of a layer of an image only once."""
_MAX_IMAGES = 128
"""Served manifests that are remembered."""
_MAX_NOTIFIED = 4096
_MAX_PARALLEL = 64
"""Concurrent prefetch requests. Further ones are dropped, because the seeders are busy."""
_STALE = '110 eagle-node "Response is Stale"'
"""RFC 7234 section 5.5.1; RFC 9111 has dropped the header, and no other says the same."""


class PrefetchNotifier(Struct, frozen=True, kw_only=True):
    """Asks the seeders to prefetch the layers above one that a client requests whole.

    A manifest alone proves no pull: ``cosign verify`` reads nothing else, ``skopeo inspect`` the
    config, and lazy pullers ranges. The client may have the lower layers already, from another
    image with the same base. The seeders use the client's credentials.

    A failed request is not retried. Its blobs are fetched when a client requests them.
    """

    order: Callable[[Digest, str], Sequence[Address]]
    """The seeders for a blob of a registry."""
    pending_order: Callable[[str], asyncio.Task[object] | None] = lambda _: None
    """What to wait for before `order` is right for a registry."""
    notify: Callable[[Address, Repository, Sequence[BlobDescriptor], Credentials], Awaitable[None]]
    has_blob: Callable[[Digest], bool]
    authorizations: AuthorizationCache
    _tasks: TaskSet = field(default_factory=TaskSet)
    _images: BoundedDict[BlobRef, Mapping[Digest, BlobDescriptor]] = field(
        default_factory=lambda: BoundedDict(_MAX_IMAGES)
    )
    """The layers of each served manifest, the latest manifest last."""
    lowest_requested: ExpiringDict[AuthorizationKey, int] = field(
        default_factory=lambda: ExpiringDict(_MAX_NOTIFIED, _DEDUPE_S)
    )
    """For each client and image, the index of the lowest layer that it has requested lately."""

    async def aclose(self) -> None:
        """Cancel the notifications that are still running."""
        await self._tasks.cancel()

    def manifest_served(self, manifest: BlobRef, layers: Sequence[BlobDescriptor]) -> None:
        """Remember a manifest's ``layers``, which are as in `ManifestContent`."""
        self._images[manifest] = {layer.digest: layer for layer in layers}

    def blob_requested(self, blob: BlobRef, credentials: Credentials, is_whole: bool) -> None:
        """Start the prefetch requests that follow from this. Returns at once and never fails.

        Blobs that this node has, or is downloading, are skipped.
        """
        manifest = self._latest_manifest_with(blob)
        if manifest is None:
            return
        if not is_whole:
            del self._images[manifest]  # a lazy puller may read its small layers whole
            return
        layers = self._images[manifest]
        key = self.authorizations.key(manifest, credentials)
        index = list(layers).index(blob.digest)
        lowest = self.lowest_requested.get(key, len(layers))
        if index < lowest:  # the first requests of a pull arrive in any order
            self.lowest_requested[key] = index
            above = list(layers.values())[index + 1 : lowest]
            self._ask_seeders(blob.repository, above, credentials)

    def _latest_manifest_with(self, blob: BlobRef) -> BlobRef | None:
        for manifest, layers in reversed(self._images.items()):
            if blob.digest in layers and manifest.repository == blob.repository:
                return manifest
        return None

    def _ask_seeders(
        self, repository: Repository, blobs: Iterable[BlobDescriptor], credentials: Credentials
    ) -> None:
        if (pending := self.pending_order(repository.registry)) is not None:
            if len(self._tasks) < _MAX_PARALLEL:
                later = self._ask_after(pending, repository, blobs, credentials)
                self._tasks.spawn(later, name="prefetch-notice")
            return
        by_seeder: dict[Address, list[BlobDescriptor]] = {}
        for blob in blobs:
            if self.has_blob(blob.digest):
                continue
            if seeders := self.order(blob.digest, repository.registry):
                by_seeder.setdefault(seeders[0], []).append(blob)

        async def send(seeder: Address) -> None:
            try:
                await self.notify(seeder, repository, by_seeder[seeder], credentials)
            except EagleError as error:
                log.debug("seeder %s: prefetch request failed: %s", seeder, error)

        for seeder in list(by_seeder)[: _MAX_PARALLEL - len(self._tasks)]:
            self._tasks.spawn(send(seeder), name=f"prefetch-notice-{seeder}")

    async def _ask_after(
        self,
        pending: asyncio.Task[object],
        repository: Repository,
        blobs: Iterable[BlobDescriptor],
        credentials: Credentials,
    ) -> None:
        await asyncio.wait([pending])
        self._ask_seeders(repository, blobs, credentials)


class ManifestHandler(Struct, frozen=True):
    """GET and HEAD of manifests, and GET of the lists of tags and referrers.

    A stale response has the headers ``Warning`` and ``Age``. A request with ``Cache-Control:
    no-cache`` always goes to the registry.
    """

    manifests: ManifestCache
    endpoints: Endpoints
    logins: Logins
    metrics: Metrics
    pulls: Pulls
    on_manifest: Callable[[ManifestQuery, Digest | None, ManifestContent], None]
    """Called for each manifest that a client pulls. The content is empty for a HEAD."""
    _stale: set[str] = set()
    """The registries whose last response was stale."""

    async def handle(
        self, request: web.BaseRequest, route: ImageReference, forward: Forward, client: Client
    ) -> web.StreamResponse:
        """Serve the manifest. If it cannot be verified, forward the request."""
        repository = route.repository
        is_get = request.method == hdrs.METH_GET
        query = query_of(request, route)
        note({**repository.attributes, "oci.manifest.reference": str(route.reference)})
        with self.pulls.manifest(request, route) as progress:
            try:
                manifest = await self.manifests.or_absent(query, self._get(request, query, client))
            except Unverifiable as error:
                log.info("%s; forwarding the request to the registry", error)
                return progress.forwarded(await forward())
            self._record_staleness(route, manifest)
            digest = manifest.digest
            headers = _headers(manifest)
            content = manifest_content(manifest.body) if is_get else ManifestContent()
            progress.add_manifest(digest, content)
            if not is_check(request):
                self.on_manifest(query, digest, content)
            if digest is not None and none_match_fails(request, digest):
                return web.Response(status=304, headers=headers)
            if not is_get:
                return head_response(headers, manifest.size)
            progress.served(manifest.source, len(manifest.body))
            return web.Response(body=manifest.body, headers=headers)

    async def handle_list(
        self, request: web.BaseRequest, route: OtherRoute, forward: Forward, client: Client
    ) -> web.StreamResponse:
        """Serve a page of tags or referrers. If the node has none, forward the request."""
        parameters = without_ns(request.rel_url.raw_query_string)
        query = DocumentQuery(
            route.registry,
            "",
            f"{route.path}?{parameters}" if parameters else route.path,
            credentials_of(request),
            client.named_by,
            no_cache=_bypasses_caches(request),
        )
        try:
            found = await self._get(request, query, client)
            page = await Page.unpack(found)
        except NoResponse:
            raise
        except (Unverifiable, Unavailable) as error:
            log.debug("%s; forwarding the request to the registry", error)
            return await forward()
        base = self.endpoints.of(route.registry).base
        headers = with_mirror_links(page.response_headers(), base=base, registry=route.registry)
        headers.update(API_VERSION)
        if found.stale:
            self.metrics.stale_responses.labels("tag").inc()
            headers.update(_stale_headers(found))
        return web.Response(status=page.status, headers=headers, body=page.body)

    async def _get(self, request: web.BaseRequest, query: Query, client: Client) -> Manifest:
        fresh = self.manifests.get(query)
        if hdrs.AUTHORIZATION in request.headers:
            return await fresh
        return await self.logins.or_challenge(
            client, fresh, partial(self.manifests.needs_login, query)
        )

    def _record_staleness(self, route: ImageReference, manifest: Manifest) -> None:
        """Count stale responses, and log when they begin and end for a registry."""
        registry = route.registry
        if manifest.stale:
            self.metrics.stale_responses.labels("digest" if route.is_digest else "tag").inc()
            if registry not in self._stale:
                self._stale.add(registry)
                text = "registry %s is unavailable; serving cached manifest %s, %d s old"
                log.warning(text, registry, route.path, manifest.age_s)
        elif manifest.source != "cache" and registry in self._stale:
            self._stale.discard(registry)
            log.info("registry %s answers again", registry)


def query_of(request: web.BaseRequest, route: ImageReference) -> ManifestQuery:
    """What a GET or HEAD of a manifest asks for."""
    return ManifestQuery(
        repository=route.repository,
        reference=route.reference,
        method=request.method,
        accept=tuple(request.headers.getall(hdrs.ACCEPT, ())),
        credentials=credentials_of(request),
        no_cache=_bypasses_caches(request) or (route.is_digest and may_push(request)),
    )


def _bypasses_caches(request: web.BaseRequest) -> bool:
    return "no-cache" in request.headers.get(hdrs.CACHE_CONTROL, "").lower()


def _stale_headers(found: Manifest) -> dict[str, str]:
    return {hdrs.AGE: str(int(found.age_s)), hdrs.WARNING: _STALE}


def _headers(manifest: Manifest) -> CIMultiDict[str]:
    headers = CIMultiDict(API_VERSION)
    headers[hdrs.CONTENT_TYPE] = manifest.media_type or "application/octet-stream"
    if manifest.digest is not None:
        headers["Docker-Content-Digest"] = manifest.digest
        headers[hdrs.ETAG] = f'"{manifest.digest}"'
    if manifest.stale:
        headers.update(_stale_headers(manifest))
    for warning in manifest.warnings:
        headers.add(hdrs.WARNING, warning)
    return headers
