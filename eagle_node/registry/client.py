"""The registry client: checks permissions, fetches blobs and manifests, forwards requests."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterable, AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Self

from msgspec import Struct
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.dial import DialPolicy, NamedBy
from eagle_node.common.errors import Unavailable, Unverifiable
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, RateLimit, monotonic
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.config.config import Config
from eagle_node.registry.authenticator import PING_AFTER_S, Authenticator, TokenService
from eagle_node.registry.authorization import BlobPermission, RegistryApi
from eagle_node.registry.credentials import (
    NODE_CREDENTIALS,
    Credentials,
    DockerCredentials,
    RegistryLogin,
    forwarded_credentials,
)
from eagle_node.registry.endpoints import (
    Endpoints,
    OutboundProxies,
    OutboundProxy,
    RegistryEndpoint,
)
from eagle_node.registry.files import FileRef, FileState, validator_of
from eagle_node.registry.forwarding import (
    Headers,
    end_to_end,
    forwarded_headers,
    parse_length,
    with_mirror_links,
    without_ns,
)
from eagle_node.registry.health import PullLimit, PullLimits, RegistryFailure, RegistryHealth
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import (
    MAX_ERROR_BODY,
    MAX_MANIFEST,
    BlobStream,
    ForwardedResponse,
    Manifest,
    RangesNotSupported,
    RequestedRange,
    WrongSize,
    check_content_type,
    check_size,
    content_coding,
    decoded,
    error_for_status,
    manifest_response,
    registry_warnings,
    whole_size,
)
from eagle_node.registry.transport import RegistryRequest, Reply, Transport

log = logging.getLogger(__name__)

_HEAD_NOT_SIGNED = frozenset({400, 403, 405, 501})
"""Statuses of a HEAD on a URL that is signed for GET: S3 and GCS sign the method too."""


_MAX_SIZES = 65536
"""Number of blob sizes that are cached from manifests."""


class RegistryClient(RegistryApi):
    """Sends requests to registries, with the client's credentials or the node's.

    Every method raises `Denied` if the registry refuses, and `Unavailable` if it fails.
    ``timeout_s`` limits each wait for data, not the whole request. The constructor raises
    `UsageError` for a malformed ``--registry``.
    """

    def __init__(
        self,
        config: Config,
        *,
        metrics: Metrics,
        download: RateLimit,
        timeout_s: float,
        user_agent: str,
        targets: DialPolicy | None = None,
        ping_after_s: float = PING_AFTER_S,
        clock: Clock = monotonic,
    ) -> None:
        self._endpoints = Endpoints(config)
        self._proxies = OutboundProxies(config)
        self._transport = Transport(
            metrics=metrics,
            download=download,
            timeout_s=timeout_s,
            user_agent=user_agent,
            targets=targets or DialPolicy(),
            proxies=self._proxies,
        )
        self._health = RegistryHealth(clock)
        self._quotas = PullLimits(metrics.pulls_remaining, clock)
        credentials = DockerCredentials(config.docker_config, clock=clock)
        self._authenticator = Authenticator(
            self._transport,
            tokens=TokenService(self._transport, clock=clock),
            credentials=credentials,
            health=self._health,
            ping_after_s=ping_after_s,
        )
        self._credentials = credentials
        self._sizes: BoundedDict[str, int] = BoundedDict(_MAX_SIZES)
        self._resources = AsyncExitStack()

    async def __aenter__(self) -> Self:
        await self._resources.enter_async_context(self._transport)
        self._credentials.check_config()
        if proxies := self.proxies():
            log.info("registries are asked through %s", ", ".join(proxies))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._resources.aclose()

    def base_url(self, registry: str) -> URL:
        """The base URL of ``registry``. Raises `Denied` with 404 if it is not allowed."""
        return self._endpoints.of(registry).base

    def proxies(self) -> tuple[str, ...]:
        return self._proxies.in_use(self._endpoints.configured())

    def proxy_to(self, url: URL) -> OutboundProxy | None:
        """The HTTP proxy for ``url``, or None for a direct connection."""
        return self._proxies.of(self._endpoints.at(url), url)

    def aliases(self, registry: str) -> tuple[str, ...]:
        """All registry names with the same base URL, starting with ``registry``."""
        return self._endpoints.aliases(registry)

    def remember_size(self, digest: Digest, size: int) -> None:
        """Cache a blob's size from a manifest. Some registries send no Content-Length."""
        self._sizes[digest] = size

    def failures(self) -> list[RegistryFailure]:
        return self._health.failures()

    def quotas(self) -> list[PullLimit]:
        return self._quotas.now()

    def reported_silent(self, registry: str) -> None:
        self._health.reported_silent(registry)

    def reported_alive(self, registry: str, age_s: float) -> None:
        self._health.reported_alive(registry, age_s)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        return await self._authenticator.effective_credentials(registry, credentials)

    async def own_login(self, registry: str) -> RegistryLogin | None:
        """This node's login for ``registry``, used for clients without credentials."""
        return await self._credentials.get(registry)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """GET or HEAD a manifest. Raises `DigestMismatch` if the digest does not match."""
        path = f"/v2/{query.repository.name}/manifests/{query.reference}"
        accept = {"Accept": ", ".join(query.accept) or "*/*"}
        request = self._request(query.repository, query.method, path, accept)
        async with self._send(request, query.repository, query.credentials) as reply:
            self._quotas.record(query.repository.registry, reply.headers)
            if reply.status != 200:
                await _raise_for_status(reply, f"manifest {query}", "MANIFEST_UNKNOWN")
            check_content_type(reply.headers, source=reply.name, subject=f"manifest {query}")
            size = check_size(reply.headers, source=reply.name, subject=str(query))
            is_head = query.method == "HEAD"
            return manifest_response(
                reply.headers,
                None if is_head else await reply.read(MAX_MANIFEST, too_long=Unverifiable),
                reference=query.reference,
                size=size,
                source=reply.name,
                warnings=registry_warnings(reply.headers.getall("Warning", ())),
            )

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Check with a HEAD that ``credentials`` may read ``blob``."""
        state = await self._state(_Resource.of_blob(blob), credentials)
        return BlobPermission(size=state.size)

    async def file_state(self, file: FileRef, credentials: Credentials) -> FileState:
        return await self._state(_Resource.of_file(file), credentials)

    def open_blob(
        self,
        blob: BlobRef,
        *,
        start: int = 0,
        stop: int | None = None,
        credentials: Credentials = NODE_CREDENTIALS,
    ) -> AbstractAsyncContextManager[BlobStream]:
        """The bytes ``[start, stop)`` of ``blob``, unverified; ``stop`` None is its end.

        Entering the context raises if the registry refuses, or sends another range.
        """
        return self._open(
            _Resource.of_blob(blob), RequestedRange(start=start, stop=stop), credentials
        )

    def open_file(
        self, file: FileRef, *, start: int, credentials: Credentials
    ) -> AbstractAsyncContextManager[BlobStream]:
        """The bytes of a file from ``start`` on; as for `open_blob`."""
        return self._open(
            _Resource.of_file(file), RequestedRange(start=start, stop=None), credentials
        )

    @asynccontextmanager
    async def forward(
        self,
        method: str,
        registry: str,
        path_and_query: str,
        headers: Headers,
        body: AsyncIterable[bytes] | None,
        credentials: Credentials,
        *,
        named_by: NamedBy = NamedBy.ANOTHER_HOST,
    ) -> AsyncIterator[ForwardedResponse]:
        """Forward a request to a registry, and yield its response, whatever the status.

        ``path_and_query`` is percent-encoded and has no registry prefix; ``ns`` is dropped. The
        client follows redirects itself. ``Location`` and ``Link`` are rewritten to point to this
        mirror (`with_mirror_links`). Challenges are answered unless the request has a body, which
        can be sent only once.
        """
        endpoint = self._endpoints.of(registry)
        path, _, query = path_and_query.partition("?")
        request = RegistryRequest(
            endpoint=endpoint,
            method=method,
            url=endpoint.url(path, without_ns(query)),
            headers=forwarded_headers(headers),
            body=body,
            follow=False,
            named_by=named_by,
        )
        async with self._authenticator.send(
            request, protection_space=path, credentials=credentials
        ) as reply:
            rewritten = with_mirror_links(reply.headers, base=endpoint.base, registry=registry)
            yield ForwardedResponse(reply, rewritten)

    @asynccontextmanager
    async def forward_url(
        self,
        method: str,
        url: URL,
        headers: Headers,
        body: AsyncIterable[bytes] | None,
        *,
        named_by: NamedBy = NamedBy.ANOTHER_HOST,
    ) -> AsyncIterator[ForwardedResponse]:
        """Forward a proxy request to any server, with its credentials unchanged.

        Requests to configured registries go through the circuit breaker.
        """
        endpoint = self._endpoints.at(url)
        credentials = forwarded_credentials(headers.get("Authorization", ""))
        request = RegistryRequest(
            endpoint=endpoint,
            method=method,
            url=url,
            headers=forwarded_headers(headers),
            body=body,
            follow=False,
            named_by=named_by,
        )
        if not self._endpoints.is_configured(endpoint.name) or "/v2/" not in url.path:
            async with self._transport.send(request) as reply:
                yield ForwardedResponse(reply, end_to_end(reply.headers))
            return
        async with self._authenticator.send_as_is(request, credentials=credentials) as reply:
            yield ForwardedResponse(reply, end_to_end(reply.headers))

    async def _state(self, resource: _Resource, credentials: Credentials) -> FileState:
        """Size and validator from a HEAD, or from a one-byte GET if the URL is signed for GET."""
        request = self._request(resource.repository, "HEAD", resource.path, {"Accept": "*/*"})
        async with self._send(request, resource.repository, credentials) as reply:
            if 200 <= reply.status < 300:
                encoded = content_coding(reply.headers)
                size = None if encoded else parse_length(reply.headers.get("Content-Length"))
                self._refuse_web_page(resource, reply, size)
                return FileState(size=size, validator=validator_of(reply.headers))
            storage = reply.was_redirected or resource.is_client_url
            if not storage or reply.status not in _HEAD_NOT_SIGNED:
                await _raise_for_status(reply, resource.subject, "BLOB_UNKNOWN")
        async with self._get(resource, RequestedRange(start=0, stop=1), credentials) as (
            reply,
            size,
        ):
            return FileState(size=size, validator=validator_of(reply.headers))

    @asynccontextmanager
    async def _open(
        self, resource: _Resource, query: RequestedRange, credentials: Credentials
    ) -> AsyncIterator[BlobStream]:
        """Open the requested range, or the whole blob if the server ignores ``Range``."""
        async with self._get(resource, query, credentials) as (reply, size):
            chunks, size = await self._body(resource, reply, size, credentials)
            if size is not None:
                about = {"source": reply.name, "subject": resource.subject}
                validator = validator_of(reply.headers)
                try:
                    yield BlobStream(chunks, query, reply.status, size, validator, **about)
                except WrongSize:
                    self._sizes.pop(resource.digest, None)
                    raise
                return
            if not resource.digest:
                raise Unavailable(f"{reply.name} does not report the size of {resource.subject}")
            log.info(
                "%s does not report the size of %s: reading it twice", reply.name, resource.subject
            )
            self._sizes[resource.digest] = sum([len(chunk) async for chunk in chunks])
        async with self._open(resource, query, credentials) as stream:
            yield stream

    async def _body(
        self, resource: _Resource, reply: Reply, size: int | None, credentials: Credentials
    ) -> tuple[AsyncIterator[bytes], int | None]:
        """The decoded body of ``reply``, and the size of the whole blob, if known."""
        known = self._sizes.get(resource.digest)
        coding = content_coding(reply.headers)
        if coding and (size is None or size != known):  # else the header is there by mistake
            if reply.status == 206:
                raise RangesNotSupported(f"{reply.name} sends ranges of {resource.subject} encoded")
            return decoded(reply, coding, resource.subject), known
        if size is None:
            size = known if known is not None else (await self._state(resource, credentials)).size
        return reply.chunks(), size

    @asynccontextmanager
    async def _get(
        self, resource: _Resource, query: RequestedRange, credentials: Credentials
    ) -> AsyncIterator[tuple[Reply, int | None]]:
        """GET a range. Yields the response and the size of the whole blob, if known."""
        headers = {"Accept": "*/*"}
        if (wanted := query.header()) is not None:
            headers["Range"] = wanted
        request = self._request(resource.repository, "GET", resource.path, headers)
        async with self._send(request, resource.repository, credentials) as reply:
            about = {"source": reply.name, "subject": resource.subject}
            if reply.status not in (200, 206):
                await _raise_for_status(reply, resource.subject, "BLOB_UNKNOWN")
            size = whole_size(query, reply.status, reply.headers, **about)
            self._refuse_web_page(resource, reply, size)
            yield reply, size

    def _refuse_web_page(self, resource: _Resource, reply: Reply, size: int | None) -> None:
        """Refuse an HTML response, unless its size matches a manifest's descriptor.

        Some servers send all blobs as text/html, but a login page must not count as a permission.
        """
        if size is None or self._sizes.get(resource.digest) != size:
            check_content_type(reply.headers, source=reply.name, subject=resource.subject)

    def _request(
        self, repository: Repository, method: str, path: str, headers: Mapping[str, str]
    ) -> RegistryRequest:
        endpoint: RegistryEndpoint = self._endpoints.of(repository.registry)
        return RegistryRequest(
            endpoint=endpoint,
            method=method,
            url=endpoint.url(path),
            headers=CIMultiDict({**headers, "Accept-Encoding": "identity"}),
            named_by=repository.named_by,
        )

    def _send(
        self, request: RegistryRequest, repository: Repository, credentials: Credentials
    ) -> AbstractAsyncContextManager[Reply]:
        return self._authenticator.send(
            request, protection_space=repository.name, credentials=credentials
        )


class _Resource(Struct, frozen=True):
    """A blob or file on a server. ``subject`` is its name in messages."""

    repository: Repository
    path: str
    subject: str
    digest: str
    """Empty if unknown."""
    is_client_url: bool
    """Whether a client supplied the URL, which may be signed for GET only."""

    @classmethod
    def of_blob(cls, blob: BlobRef) -> _Resource:
        return cls(blob.repository, blob.path, f"blob {blob}", blob.digest, bool(blob.url_path))

    @classmethod
    def of_file(cls, file: FileRef) -> _Resource:
        return cls(file.repository, file.url_path, f"file {file}", "", True)


async def _raise_for_status(reply: Reply, subject: str, not_found: str) -> None:
    """Raise the error for an unsuccessful ``reply``."""
    try:
        body = await reply.read(MAX_ERROR_BODY)
    except Unavailable:
        body = b""
    error = error_for_status(
        reply.status,
        reply.headers,
        body,
        source=reply.name,
        subject=subject,
        challenge=reply.challenge,
        not_found=not_found,
    )
    # A redirect means that the registry allowed the request. So this is not a denial.
    raise Unavailable(str(error)) if reply.was_redirected else error
