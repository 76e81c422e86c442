"""GET and HEAD of manifests; tells seeders which blobs the client will ask for next."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

from aiohttp import hdrs, web
from multidict import CIMultiDict

from eagle_node.common.errors import EagleError, Unverifiable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, TaskSet, monotonic
from eagle_node.common.tracing import note
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.proxy.blobs import head_response, none_match_fails
from eagle_node.proxy.pulls import Pulls, ResponseProgress
from eagle_node.proxy.reverse_proxy import Forward, credentials_of, may_push
from eagle_node.registry.authorization import AuthorizationKey, AuthorizationMemory
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.images import (
    BlobDescriptor,
    ManifestContent,
    image_blobs,
    manifest_content,
)
from eagle_node.registry.manifests import ManifestCache, ManifestQuery
from eagle_node.registry.names import BlobRef, ManifestRoute, Repository
from eagle_node.registry.responses import Manifest

log = logging.getLogger(__name__)
_DEDUPE_S = 60.0
"""A manifest that is served to the same client again within this time starts no prefetch."""
_MAX_NOTIFIED = 4096
_MAX_PARALLEL = 64
"""Concurrent prefetch requests. Further ones are dropped, because the seeders are busy."""
Notify = Callable[[Address, Repository, Sequence[BlobDescriptor], Credentials], Awaitable[None]]


class PrefetchNotifier:
    """Asks the seeder of each blob of an image to prefetch it, with the client's credentials.

    A failed request is not retried. Its blobs are fetched when a client requests them.
    """

    def __init__(
        self,
        *,
        order: Callable[[Digest], Sequence[Address]],
        notify: Notify,
        has_blob: Callable[[Digest], bool],
        memory: AuthorizationMemory,
        clock: Clock = monotonic,
    ) -> None:
        self._order = order
        self._notify = notify
        self._has_blob = has_blob
        self._memory = memory
        self._clock = clock
        self._notified: BoundedDict[AuthorizationKey, float] = BoundedDict(_MAX_NOTIFIED)
        self._active = 0
        self._tasks = TaskSet()

    async def aclose(self) -> None:
        await self._tasks.cancel()

    def manifest_served(
        self, repository: Repository, digest: Digest, body: bytes, credentials: Credentials
    ) -> None:
        """Start the prefetch requests for a manifest. Returns at once and never fails.

        Blobs that this node has, or is downloading, are skipped.
        """
        key = self._memory.key(BlobRef(repository, digest), credentials)
        if self._was_notified(key):
            return
        by_seeder: dict[Address, list[BlobDescriptor]] = {}
        for blob in image_blobs(body):
            seeders = () if self._has_blob(blob.digest) else self._order(blob.digest)
            if seeders:
                by_seeder.setdefault(seeders[0], []).append(blob)
        for seeder, blobs in by_seeder.items():
            if self._active >= _MAX_PARALLEL:
                return
            self._active += 1
            sending = self._send(seeder, repository, blobs, credentials)
            self._tasks.spawn(sending, name=f"prefetch-notice-{seeder}")

    def _was_notified(self, key: AuthorizationKey) -> bool:
        now = self._clock()
        notified_at = self._notified.get(key)
        if notified_at is not None and now - notified_at < _DEDUPE_S:
            return True
        self._notified[key] = now
        return False

    async def _send(
        self,
        seeder: Address,
        repository: Repository,
        blobs: Sequence[BlobDescriptor],
        credentials: Credentials,
    ) -> None:
        try:
            await self._notify(seeder, repository, blobs, credentials)
        except EagleError as error:
            log.debug("seeder %s: prefetch request failed: %s", seeder, error)
        finally:
            self._active -= 1


_STALE = '110 eagle-node "Response is Stale"'
"""RFC 7234 section 5.5.1; RFC 9111 has dropped the header, and no other says the same."""

OnManifest = Callable[[Repository, str, Digest | None, ManifestContent], None]
"""Called for each served manifest with repository, reference, digest and descriptors."""
ManifestServed = Callable[[Repository, Digest, bytes, Credentials], None]
"""Called for each served manifest body with repository, digest, body and credentials."""


class ManifestHandler:
    """GET and HEAD of manifests.

    A stale response has the headers ``Warning`` and ``Age``. A request with ``Cache-Control:
    no-cache`` always goes to the registry.
    """

    def __init__(
        self,
        manifests: ManifestCache,
        metrics: Metrics,
        pulls: Pulls,
        *,
        on_body: ManifestServed | None = None,
        on_manifest: OnManifest | None = None,
    ) -> None:
        self._manifests = manifests
        self._metrics = metrics
        self._pulls = pulls
        self._on_body = on_body
        self._on_manifest = on_manifest
        self._stale: set[str] = set()

    async def handle(
        self, request: web.BaseRequest, route: ManifestRoute, forward: Forward
    ) -> web.StreamResponse:
        """Serve the manifest. If it cannot be verified, forward the request."""
        query = ManifestQuery(
            repository=route.repository,
            reference=route.reference,
            method=request.method,
            accept=tuple(request.headers.getall(hdrs.ACCEPT, ())),
            credentials=credentials_of(request),
            no_cache="no-cache" in request.headers.get(hdrs.CACHE_CONTROL, "").lower()
            or (route.is_digest and may_push(request)),
        )
        note({**route.repository.attributes, "oci.manifest.reference": str(route.reference)})
        with self._pulls.manifest(request, query.repository, query.reference) as progress:
            try:
                manifest = await self._manifests.get(query)
            except Unverifiable as error:
                log.info("%s; forwarding the request to the registry", error)
                response = await forward(request)
                progress.forwarded("registry", response.body_length)
                return response
            if manifest.stale:
                self._metrics.stale_responses.labels("digest" if query.is_digest else "tag").inc()
            self._log_staleness(route, manifest)
            content = (
                manifest_content(manifest.body)
                if request.method == hdrs.METH_GET
                else ManifestContent()
            )
            progress.add_manifest(manifest.digest, content)
            if self._on_manifest is not None:
                self._on_manifest(query.repository, query.reference, manifest.digest, content)
            return self._respond(request, query, manifest, progress)

    def invalidate(self, route: ManifestRoute) -> None:
        self._manifests.invalidate(route.repository, route.reference)

    def _respond(
        self,
        request: web.BaseRequest,
        query: ManifestQuery,
        manifest: Manifest,
        progress: ResponseProgress,
    ) -> web.StreamResponse:
        headers = _headers(manifest)
        if manifest.digest is not None and none_match_fails(request, headers[hdrs.ETAG]):
            return web.Response(status=304, headers=headers)
        if request.method == hdrs.METH_HEAD:
            return head_response(headers, manifest.size)
        progress.served(manifest.source, len(manifest.body))
        if self._on_body is not None and manifest.digest is not None:
            self._on_body(query.repository, manifest.digest, manifest.body, query.credentials)
        return web.Response(body=manifest.body, headers=headers)

    def _log_staleness(self, route: ManifestRoute, manifest: Manifest) -> None:
        """Log when stale responses for a registry begin and end."""
        registry = route.repository.registry
        if manifest.stale and registry not in self._stale:
            self._stale.add(registry)
            log.warning(
                "registry %s is unavailable; serving cached manifest %s, %d s old",
                registry,
                route.path,
                manifest.age_s,
            )
        elif not manifest.stale and manifest.source != "cache" and registry in self._stale:
            self._stale.discard(registry)
            log.info("registry %s answers again", registry)


def _headers(manifest: Manifest) -> CIMultiDict[str]:
    headers = CIMultiDict(
        {
            hdrs.CONTENT_TYPE: manifest.media_type or "application/octet-stream",
            "Docker-Distribution-Api-Version": "registry/2.0",
        }
    )
    if manifest.digest is not None:
        headers["Docker-Content-Digest"] = manifest.digest
        headers[hdrs.ETAG] = f'"{manifest.digest}"'
    if manifest.stale:
        headers[hdrs.AGE] = str(int(manifest.age_s))
    for warning in (*((_STALE,) if manifest.stale else ()), *manifest.warnings):
        headers.add(hdrs.WARNING, warning)
    return headers
