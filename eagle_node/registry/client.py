"""The registry client: checks permissions, fetches blobs and manifests, forwards requests."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterable, AsyncIterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    closing,
    suppress,
)
from functools import partial
from typing import NoReturn, Self

from msgspec.structs import replace
from yarl import URL

from eagle_node.common.dial import DialPolicy, NamedBy
from eagle_node.common.errors import Unavailable, Unverifiable
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, RateLimit, SingleFlight, monotonic
from eagle_node.common.values import BoundedDict, Digest, looks_like_digest
from eagle_node.config.config import Config
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    Credentials,
    DockerCredentials,
    forwarded_credentials,
)
from eagle_node.registry.endpoints import (
    with_mirror_links,
    without_ns,
)
from eagle_node.registry.files import CHANGED_REMEDY, FileState, validator_of
from eagle_node.registry.health import PullLimits, RegistryHealth
from eagle_node.registry.names import BlobRef
from eagle_node.registry.redirects import check_redirect
from eagle_node.registry.responses import (
    MAX_ERROR_BODY,
    MAX_MANIFEST,
    BlobPermission,
    BlobStream,
    DecodedBody,
    Manifest,
    RangesNotSupported,
    ReadInto,
    RequestedRange,
    WrongSize,
    check_content_type,
    chunks_of,
    content_coding,
    content_length,
    error_for_status,
    is_from_registry,
    manifest_response,
    registry_warnings,
    whole_size,
)
from eagle_node.registry.servers import MAX_BLOBS, Resource, Servers
from eagle_node.registry.transport import (
    RegistryRequest,
    Reply,
    Transport,
    end_to_end,
    standard_headers,
)
from eagle_node.registry.waiting import PING_AFTER_S, Waiter, ping_of

log = logging.getLogger(__name__)
_HEAD_NOT_SIGNED = frozenset({400, 403, 405, 501})
"""Statuses of a HEAD on a URL that is signed for GET: S3 and GCS sign the method too."""
_NO_HEAD = frozenset({405, 501})
_NOT_FOUND = frozenset({404, 410})
_NOT_FORWARDED = ("host", "expect")


class RegistryClient(RegistryApi):
    """Sends requests to registries, with the client's credentials or the node's.

    Every method raises `Denied` if the registry refuses, and `Unavailable` if it fails.
    The constructor raises `UsageError` for a malformed ``--registry``.
    """

    def __init__(
        self,
        config: Config,
        metrics: Metrics,
        download: RateLimit,
        targets: DialPolicy,
        *,
        ping_after_s: float = PING_AFTER_S,
        clock: Clock = monotonic,
    ) -> None:
        self._transport = Transport(config, metrics, download, targets)
        self.endpoints = self._transport.endpoints
        self.health = RegistryHealth(clock)
        self.pull_limits = PullLimits(metrics.pulls_remaining, clock)
        self._logins = DockerCredentials(config.docker_config, clock=clock)
        self._waiter = Waiter(self._transport, self.health, ping_after_s=ping_after_s)
        self.fresh_or_stale = self._waiter.fresh_or_stale
        self._pings = SingleFlight[str, int]("registry ping")
        self._sizes = BoundedDict[str, int](MAX_BLOBS)
        self._clock = clock
        self.own_login = self._logins.get
        self._servers = Servers(
            self._transport,
            self._logins,
            self._waiter,
            self.health,
            sizes=self._sizes,
            has_key=config.cluster_key_file is not None,
            ping_after_s=ping_after_s,
            clock=clock,
        )
        self.read = self._servers.read
        self.is_slow = self._servers.is_slow
        self.note_wrong_bytes = self._servers.note_wrong_bytes
        self.has_private_mirror = self._servers.has_private_mirror

    async def __aenter__(self) -> Self:
        await self._transport.__aenter__()
        await self._logins.check_config()
        if proxies := self.endpoints.proxies():
            log.info("registries are asked through %s", ", ".join(proxies))
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._waiter.aclose()
        await self._transport.__aexit__(*error)

    def remember_size(self, digest: Digest, size: int) -> None:
        """Cache a blob's size from a manifest. Some registries send no Content-Length."""
        self._sizes[digest] = size

    def known_size(self, digest: Digest) -> int | None:
        """What `remember_size` has got."""
        return self._sizes.get(digest)

    def forget_sizes(self) -> None:
        """Take back all of `remember_size`."""
        self._sizes.clear()

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials for the registry and its mirrors: without a login, anonymous ones."""
        if credentials == NODE_CREDENTIALS and await self.has_private_mirror(registry):
            return credentials
        return await self._logins.effective(registry, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """GET or HEAD a manifest.

        Raises `DigestMismatch` if the digest does not match, and `Unverifiable` for a manifest that
        cannot be verified here, such as one above `MAX_MANIFEST`.
        """
        subject = f"manifest {query}"
        resource = Resource(query.repository, query.path, subject, query.credentials)
        is_digest = looks_like_digest(query.reference)
        mirrored = replace(resource, mirrored_as="digest" if is_digest else "tag")
        if query.no_cache and not query.accepts_mirror:
            try:
                return await self._manifest(query, resource)
            except Unavailable:
                # A pull by digest may begin like a push, at a site that reaches only its mirrors.
                if not is_digest or not self._servers.mirrors_for(mirrored):
                    raise
        return await self._manifest(query, mirrored)

    async def _manifest(self, query: ManifestQuery, resource: Resource) -> Manifest:
        subject = resource.subject
        accept = {"Accept": ", ".join(query.accept) or "*/*"}
        async with self.read(query.method, resource, accept) as reply:
            self.pull_limits.record(query.registry, reply.headers)
            if reply.status != 200:
                await self.raise_for_status(reply, resource, "MANIFEST_UNKNOWN")
            try:
                check_content_type(reply, subject)
            except Unavailable as error:
                self._note_outage(reply, resource, error)
                raise
            if coding := content_coding(reply.headers):
                raise Unverifiable(f"{reply.name} sent {subject} in Content-Encoding {coding[:40]}")
            if (size := content_length(reply.headers) or 0) > MAX_MANIFEST:
                raise Unverifiable(
                    f"{reply.name} sent {size} bytes for {subject}; manifests have at most "
                    f"{MAX_MANIFEST}"
                )
            is_head = query.method == "HEAD"
            body = None if is_head else await reply.read(MAX_MANIFEST, too_long=Unverifiable)
        found = manifest_response(reply.headers, body, reference=query.reference, source=reply.name)
        return replace(found, warnings=registry_warnings(reply.headers.getall("Warning", ())))

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Ask the registry whether ``credentials`` may read ``blob``, without downloading it.

        Raises `Denied` if they may not, and `Unavailable` without an answer.
        """
        return BlobPermission(size=(await self.state(Resource.of(blob, credentials))).size)

    async def size_at_registry(self, blob: BlobRef, credentials: Credentials) -> int | None:
        """As `check_blob`, for a push: a mirror may have a blob that the registry lacks."""
        return (await self.state(replace(Resource.of(blob, credentials), mirrored_as=None))).size

    def open_blob(
        self,
        blob: BlobRef,
        *,
        start: int = 0,
        stop: int | None = None,
        credentials: Credentials = NODE_CREDENTIALS,
    ) -> AbstractAsyncContextManager[BlobStream]:
        """The bytes ``[start, stop)`` of ``blob``, as `open` gives them; None is its end."""
        return self.open(Resource.of(blob, credentials), RequestedRange(start, stop))

    @asynccontextmanager
    async def forward(
        self,
        method: str,
        registry: str,
        path_and_query: str,
        headers: Mapping[str, str],
        body: AsyncIterable[bytes] | None,
        credentials: Credentials,
        *,
        named_by: NamedBy = NamedBy.ANOTHER_HOST,
    ) -> AsyncIterator[Reply]:
        """Forward a request to a registry, and yield its response, whatever the status.

        ``path_and_query`` is percent-encoded and has no registry prefix; ``ns`` is dropped. The
        client follows redirects itself. ``Location`` and ``Link`` are rewritten to point to this
        mirror (`with_mirror_links`). Challenges are answered unless the request has a body, which
        can be sent only once.
        """
        endpoint = self.endpoints.of(registry)
        path, _, query = path_and_query.partition("?")
        url = endpoint.url(path, without_ns(query))
        headers = end_to_end(standard_headers(headers), *_NOT_FORWARDED)
        request = RegistryRequest(endpoint, method, url, headers, body, named_by, follow=False)
        async with self._servers.send(request, credentials, protection_space=path) as reply:
            received = end_to_end(reply.headers)
            reply.headers = with_mirror_links(received, base=endpoint.base, registry=registry)
            yield reply

    @asynccontextmanager
    async def forward_url(
        self,
        method: str,
        url: URL,
        headers: Mapping[str, str],
        body: AsyncIterable[bytes] | bytes | None,
        *,
        named_by: NamedBy = NamedBy.ANOTHER_HOST,
    ) -> AsyncIterator[Reply]:
        """Forward a proxy request to any server, with its credentials unchanged.

        Requests to configured registries count for their `RegistryHealth`.
        """
        endpoint = self.endpoints.at(url)
        credentials = forwarded_credentials(headers.get("Authorization", ""))
        headers = end_to_end(headers, *_NOT_FORWARDED)
        request = RegistryRequest(endpoint, method, url, headers, body, named_by, follow=False)
        if endpoint.name in self.endpoints.configured and "/v2/" in url.path:
            sending = self._servers.send(request, credentials, protection_space=None)
        else:
            sending = self._transport.send(request)
        async with sending as reply:
            reply.headers = end_to_end(reply.headers)
            yield reply

    @asynccontextmanager
    async def forward_login(
        self,
        method: str,
        registry: str,
        url: URL,
        headers: Mapping[str, str],
        body: bytes | None,
        *,
        named_by: NamedBy,
    ) -> AsyncIterator[Reply]:
        """Forward a request to ``/v2/`` or a token service, with the settings of ``registry``.

        Raises `Unavailable`, also if ``url`` is plain HTTP and the registry is not.
        """
        endpoint = self.endpoints.of(registry)
        check_redirect(endpoint.base, url)
        is_for_token = url != endpoint.url("/v2/")
        headers = headers if is_for_token else standard_headers(headers)
        headers = end_to_end(headers, *_NOT_FORWARDED, "accept-encoding")
        request = RegistryRequest(
            endpoint, method, url, headers, body, named_by, is_for_token=is_for_token
        )
        sent_at = self._clock()
        try:
            reply = await self._waiter.response(request, partial(self._transport.open, request))
        except Unavailable as error:
            self.health.failed(registry, ANONYMOUS, error, sent_at)
            raise
        with closing(reply):
            reply.headers = end_to_end(reply.headers)
            yield reply

    async def state(self, resource: Resource) -> FileState:
        """Size and validator from a HEAD, or from a one-byte GET if only a GET is allowed."""
        async with self.read("HEAD", resource, {}) as reply:
            if 200 <= reply.status < 300:
                size = None if content_coding(reply.headers) else content_length(reply.headers)
                self._servers.refuse_web_page(resource, reply, size)
                return FileState(size=size, validator=validator_of(reply.headers))
            may_be_signed = reply.was_redirected or resource.is_client_url
            if reply.status not in (_HEAD_NOT_SIGNED if may_be_signed else _NO_HEAD):
                await self.raise_for_status(reply, resource, "BLOB_UNKNOWN")
        first_byte = RequestedRange(0, 1)
        async with self.read("GET", resource, first_byte.headers()) as reply:
            size = await self._checked_size(resource, first_byte, reply)
            return FileState(size=size, validator=validator_of(reply.headers))

    @asynccontextmanager
    async def open(self, resource: Resource, wanted: RequestedRange) -> AsyncIterator[BlobStream]:
        """The unverified range ``wanted``, or the whole blob if the server ignores ``Range``.

        Entering the context raises `Denied` or `Unavailable` if the server refuses or sends another
        range or version, and `RangesNotSupported` if it sends the range encoded.
        """
        subject = resource.subject
        async with self._servers.get(resource, wanted) as reply:
            size = await self._checked_size(resource, wanted, reply)
            version = resource.version
            if version and not version.accept(reply.headers, was_redirected=reply.was_redirected):
                raise Unavailable(f"{subject} changed while it was read; {CHANGED_REMEDY}")
            body: ReadInto = reply.read_into
            known = resource.size or self._sizes.get(resource.digest)
            coding = content_coding(reply.headers)
            if coding and (size is None or size != known):  # else the header is there by mistake
                if reply.status == 206:
                    raise RangesNotSupported(f"{reply.name} sends ranges of {subject} encoded")
                size = known
                body = DecodedBody(reply, coding, subject).read_into
            elif size is None:
                size = known if known is not None else (await self.state(resource)).size
            if size is not None:
                try:
                    yield BlobStream(reply, body, wanted, size, subject)
                except WrongSize:
                    self._sizes.pop(resource.digest, None)
                    raise
                return
            if not resource.digest:
                raise Unavailable(f"{reply.name} does not report the size of {subject}")
            log.info("%s does not report the size of %s: reading it twice", reply.name, subject)
            self._sizes[resource.digest] = sum([len(chunk) async for chunk in chunks_of(body)])
        async with self.open(resource, wanted) as stream:
            yield stream

    async def _checked_size(
        self, resource: Resource, wanted: RequestedRange, reply: Reply
    ) -> int | None:
        """Validate the response to a GET. Returns the size of the whole blob, if it is known."""
        if reply.status == 200:
            size = content_length(reply.headers)
        elif reply.status == 206:
            size = whole_size(wanted, reply.headers, source=reply.name, subject=resource.subject)
        else:
            await self.raise_for_status(reply, resource, "BLOB_UNKNOWN")
        self._servers.refuse_web_page(resource, reply, size)
        return size

    async def raise_for_status(self, reply: Reply, resource: Resource, not_found: str) -> NoReturn:
        """Raise the error in a reply. ``not_found`` is the OCI code of a 404 that has none."""
        body = b""
        with suppress(Unavailable):
            body = await reply.read(MAX_ERROR_BODY)
        subject = resource.subject
        error = error_for_status(
            reply.status, reply.headers, body, reply.name, subject, not_found, reply.challenge
        )
        if reply.was_redirected and _is_same_resource(reply, resource):
            if reply.status in _NOT_FOUND:
                raise error
            if reply.status in (401, 403):  # the client may have a login at the other registry
                raise Unverifiable(str(error))
        if reply.was_redirected:  # the registry has allowed the request, so this is no denial
            raise Unavailable(str(error))
        if not resource.is_client_url and await self._is_front_end(reply, body):
            error = Unavailable(f"{error}, and for /v2/: no registry is behind that address")
        if isinstance(error, Unavailable) and 400 <= reply.status < 500:
            self._note_outage(reply, resource, error)
        raise error

    def _note_outage(self, reply: Reply, resource: Resource, error: Unavailable) -> None:
        """Record the failure of a response whose status alone does not count as one."""
        self.health.failed(reply.request.endpoint.name, resource.credentials, error, math.inf)

    async def _is_front_end(self, reply: Reply, body: bytes) -> bool:
        """Whether a "not found" comes from a front end that has lost its registry.

        A registry must answer ``/v2/`` (OCI distribution-spec, end-1).
        """
        if reply.status not in _NOT_FOUND or is_from_registry(reply.headers, body):
            return False
        ping = ping_of(reply.request)

        async def status() -> int:
            with closing(
                await self._waiter.response(ping, partial(self._transport.open, ping))
            ) as pong:
                return pong.status

        try:
            return await self._pings.run(ping.endpoint.name, status) == reply.status
        except Unavailable:
            return False


def _is_same_resource(reply: Reply, resource: Resource) -> bool:
    """Whether a redirect has led to another registry, and not to storage with signed URLs."""
    url = reply.request.url
    path, _, query = resource.path.partition("?")
    _, *last = path.rsplit("/", 2)
    is_alike = url.raw_path.endswith("/".join(["", *last])) and url.raw_query_string == query
    return is_alike and "/v2/" in url.raw_path and not resource.is_client_url
