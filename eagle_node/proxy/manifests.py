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
from eagle_node.proxy.pulls import PullResponse, Pulls
from eagle_node.proxy.reverse_proxy import PassOn, credentials_of, may_push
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
_ONCE_S = 60.0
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
        tell: Notify,
        holds: Callable[[Digest], bool],
        memory: AuthorizationMemory,
        clock: Clock = monotonic,
    ) -> None:
        self._order = order
        self._tell = tell
        self._holds = holds
        self._memory = memory
        self._clock = clock
        self._notified: BoundedDict[AuthorizationKey, float] = BoundedDict(_MAX_NOTIFIED)
        self._telling = 0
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
        shares: dict[Address, list[BlobDescriptor]] = {}
        for blob in image_blobs(body):
            seeders = () if self._holds(blob.digest) else self._order(blob.digest)
            if seeders:
                shares.setdefault(seeders[0], []).append(blob)
        for seeder, blobs in shares.items():
            if self._telling >= _MAX_PARALLEL:
                return
            self._telling += 1
            notice = self._send(seeder, repository, blobs, credentials)
            self._tasks.spawn(notice, name=f"prefetch-notice-{seeder}")

    def _was_notified(self, key: AuthorizationKey) -> bool:
        now = self._clock()
        notified_at = self._notified.get(key)
        if notified_at is not None and now - notified_at < _ONCE_S:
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
            await self._tell(seeder, repository, blobs, credentials)
        except EagleError as error:
            log.debug("seeder %s: prefetch request failed: %s", seeder, error)
        finally:
            self._telling -= 1


_STALE = '110 eagle-node "Response is Stale"'
"""RFC 7234 section 5.5.1; RFC 9111 has dropped the header, and no other says the same."""

NoteNames = Callable[[Repository, str, Digest | None, ManifestContent], None]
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
        given: ManifestServed | None = None,
        named: NoteNames | None = None,
    ) -> None:
        self._manifests = manifests
        self._metrics = metrics
        self._pulls = pulls
        self._given = given
        self._named = named
        self._stale: set[str] = set()

    async def handle(
        self, request: web.BaseRequest, route: ManifestRoute, pass_on: PassOn
    ) -> web.StreamResponse:
        """Serve the manifest. If it cannot be verified, forward the request."""
        asked = ManifestQuery(
            repository=route.repository,
            reference=route.reference,
            method=request.method,
            accept=tuple(request.headers.getall(hdrs.ACCEPT, ())),
            credentials=credentials_of(request),
            no_cache="no-cache" in request.headers.get(hdrs.CACHE_CONTROL, "").lower()
            or (route.is_digest and may_push(request)),
        )
        note({**route.repository.attributes, "oci.manifest.reference": str(route.reference)})
        with self._pulls.manifest(request, asked.repository, asked.reference) as sent:
            try:
                answer = await self._manifests.get(asked)
            except Unverifiable as error:
                log.info("%s; forwarding the request to the registry", error)
                passed = await pass_on(request)
                sent.passed_on("registry", passed.body_length)
                return passed
            if answer.stale:
                self._metrics.stale_responses.labels("digest" if asked.is_digest else "tag").inc()
            self._note(route, answer)
            named = (
                manifest_content(answer.body)
                if request.method == hdrs.METH_GET
                else ManifestContent()
            )
            sent.has_manifest(answer.digest, named)
            if self._named is not None:
                self._named(asked.repository, asked.reference, answer.digest, named)
            return self._respond(request, asked, answer, sent)

    def changed(self, route: ManifestRoute) -> None:
        self._manifests.changed(route.repository, route.reference)

    def _respond(
        self,
        request: web.BaseRequest,
        asked: ManifestQuery,
        answer: Manifest,
        sent: PullResponse,
    ) -> web.StreamResponse:
        headers = _headers(answer)
        if answer.digest is not None and none_match_fails(request, headers[hdrs.ETAG]):
            return web.Response(status=304, headers=headers)
        if request.method == hdrs.METH_HEAD:
            return head_response(headers, answer.size)
        sent.served(answer.source, len(answer.body))
        if self._given is not None and answer.digest is not None:
            self._given(asked.repository, answer.digest, answer.body, asked.credentials)
        return web.Response(body=answer.body, headers=headers)

    def _note(self, route: ManifestRoute, answer: Manifest) -> None:
        """Log when stale responses for a registry begin and end."""
        registry = route.repository.registry
        if answer.stale and registry not in self._stale:
            self._stale.add(registry)
            log.warning(
                "registry %s is unavailable; serving cached manifest %s, %d s old",
                registry,
                route.path,
                answer.age_s,
            )
        elif not answer.stale and answer.source != "cache" and registry in self._stale:
            self._stale.discard(registry)
            log.info("registry %s answers again", registry)


def _headers(answer: Manifest) -> CIMultiDict[str]:
    headers = CIMultiDict(
        {
            hdrs.CONTENT_TYPE: answer.media_type or "application/octet-stream",
            "Docker-Distribution-Api-Version": "registry/2.0",
        }
    )
    if answer.digest is not None:
        headers["Docker-Content-Digest"] = answer.digest
        headers[hdrs.ETAG] = f'"{answer.digest}"'
    if answer.stale:
        headers[hdrs.AGE] = str(int(answer.age_s))
    for warning in (*((_STALE,) if answer.stale else ()), *answer.warnings):
        headers.add(hdrs.WARNING, warning)
    return headers
