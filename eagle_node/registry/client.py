"""The registry client: checks permissions, fetches blobs and manifests, forwards requests."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from functools import partial
from typing import Literal, NoReturn, Self
from urllib.parse import urlencode

from msgspec import Struct
from msgspec.structs import replace
from yarl import URL

from eagle_node.common import clock
from eagle_node.common.budget import DocumentCache
from eagle_node.common.dial import DialPolicy, NamedBy
from eagle_node.common.errors import EagleError, Unavailable, Unverifiable
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import error_text
from eagle_node.common.tasks import Clock, RateLimit, SingleFlight, monotonic
from eagle_node.common.values import BoundedDict, Digest, looks_like_digest
from eagle_node.config.config import Config
from eagle_node.registry.authenticator import Authenticator
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    Credentials,
    DockerCredentials,
    forwarded_credentials,
)
from eagle_node.registry.endpoints import (
    LOOP_HEADER,
    RegistryEndpoint,
    with_mirror_links,
    without_ns,
)
from eagle_node.registry.files import FileState
from eagle_node.registry.health import PullLimits, RegistryHealth
from eagle_node.registry.names import READ_METHODS, REFERRERS_TAG, BlobRef, Repository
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
    validator_of,
    whole_size,
)
from eagle_node.registry.transport import (
    RegistryRequest,
    Reply,
    Transport,
    end_to_end,
    standard_headers,
)
from eagle_node.registry.waiting import PING_AFTER_S, Ask, Waiter, ping_of

log = logging.getLogger(__name__)
_HEAD_NOT_SIGNED = frozenset({400, 403, 405, 501})
"""Statuses of a HEAD on a URL that is signed for GET: S3 and GCS sign the method too."""
_NO_HEAD = frozenset({405, 501})
_NOT_FOUND = frozenset({404, 410})
_MAX_SIZES = 65536
_MAX_REDIRECTS_KEPT = 256
_REDIRECT_TTL_S = 240.0
"""Registries sign the URLs of their storage for five minutes or more."""
_NOT_FORWARDED = ("host", "expect")


class Resource(Struct, frozen=True):
    """A blob, file or manifest on a server, and the credentials to read it with."""

    repository: Repository
    path: str
    subject: str
    """Its name in messages."""
    credentials: Credentials
    digest: str = ""
    is_client_url: bool = False
    """Whether a client supplied the URL, which may be signed for GET only."""
    size: int | None = None
    """Its size, if that is known already."""
    may_be_html: bool = False
    """Whether its name is that of a web page, so that such a response is no login page."""
    quota: str = ""
    """The rate limit that it counts against, if the origin has several."""
    mirrored_as: Literal["digest", "tag"] | None = None
    """How it is named, if the registry's mirrors are asked first."""

    @classmethod
    def of(cls, blob: BlobRef, credentials: Credentials) -> Resource:
        """A blob at its path in its repository."""
        subject = f"blob {blob}"
        return cls(
            blob.repository, blob.path, subject, credentials, blob.digest, mirrored_as="digest"
        )


class _Read:
    """A GET or HEAD, from its start until its reply is closed."""

    def __init__(self, registry: str) -> None:
        self.registry = registry
        self._began_at = monotonic()
        self.reply: Reply | None = None

    @property
    def waiting_since(self) -> float:
        return self._began_at if self.reply is None else self.reply.waiting_since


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
        self._has_key = config.cluster_key_file is not None
        self.health = RegistryHealth(clock)
        self.pull_limits = PullLimits(metrics.pulls_remaining, clock)
        self._logins = DockerCredentials(config.docker_config, clock=clock)
        self._authenticator = Authenticator(self._transport, self._logins, clock)
        self._ping_after_s = ping_after_s
        self._waiter = Waiter(self._transport, self.health, ping_after_s=ping_after_s)
        self.fresh_or_stale = self._waiter.fresh_or_stale
        self._reads: set[_Read] = set()
        self._pings = SingleFlight[str, int]("registry ping")
        self._sizes = BoundedDict[str, int](_MAX_SIZES)
        self._mirrored_by = BoundedDict[str, str](_MAX_SIZES)
        """The mirror that has last sent bytes of each blob."""
        self._wrong_copies = BoundedDict[tuple[str, str], None](_MAX_SIZES)
        """Mirror and digest of each copy that has not had its digest."""
        self._clock = clock
        self._redirects = ExpiringDict[Resource, RegistryRequest](
            _MAX_REDIRECTS_KEPT, _REDIRECT_TTL_S, clock=clock, kind=DocumentCache
        )
        """The request to a blob's storage, which is repeated for ranges."""
        self.own_login = self._logins.get

    async def __aenter__(self) -> Self:
        await self._transport.__aenter__()
        await self._logins.check_config()
        if proxies := self.endpoints.proxies():
            log.info("registries are asked through %s", ", ".join(proxies))
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._waiter.aclose()
        await self._transport.__aexit__(*error)

    def is_slow(self, registry: str) -> bool:
        """Whether a read has been waiting for a response, or for more of it, for some seconds."""
        oldest = monotonic() - self._ping_after_s
        return any(
            each.registry == registry and each.waiting_since < oldest for each in self._reads
        )

    def remember_size(self, digest: Digest, size: int) -> None:
        """Cache a blob's size from a manifest. Some registries send no Content-Length."""
        self._sizes[digest] = size

    def known_size(self, digest: Digest) -> int | None:
        """What `remember_size` has got."""
        return self._sizes.get(digest)

    def forget_sizes(self) -> None:
        """Take back all of `remember_size`."""
        self._sizes.clear()

    def note_wrong_bytes(self, digest: Digest) -> None:
        """A download has not had its digest. A mirror that has sent it is asked last for it."""
        if (mirror := self._mirrored_by.pop(digest, None)) is not None:
            text = "mirror %s has sent wrong bytes for %s; it is now asked last for that blob"
            log.warning(text, mirror, digest)
            self._wrong_copies[mirror, digest] = None

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials for the registry and its mirrors: without a login, anonymous ones."""
        if credentials == NODE_CREDENTIALS and await self.has_private_mirror(registry):
            return credentials
        return await self._logins.effective(registry, credentials)

    async def has_private_mirror(self, registry: str) -> bool:
        """Whether a mirror of ``registry`` gets a login that is only for this node's clients."""
        if self._has_key:
            return False
        for mirror in self.endpoints.mirrors_of(registry):
            if await self._logins.effective(mirror.name, NODE_CREDENTIALS) != ANONYMOUS:
                return True
        return False

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """GET or HEAD a manifest.

        Raises `DigestMismatch` if the digest does not match, and `Unverifiable` for a manifest that
        cannot be verified here, such as one above `MAX_MANIFEST`.
        """
        subject = f"manifest {query}"
        resource = Resource(query.repository, query.path, subject, query.credentials)
        is_digest = looks_like_digest(query.reference)
        mirrored = replace(resource, mirrored_as="digest" if is_digest else "tag")
        if query.no_cache:
            try:
                return await self._manifest(query, resource)
            except Unavailable:
                # A pull by digest may begin like a push, at a site that reaches only its mirrors.
                if not is_digest or not self._mirrors_for(mirrored):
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
        async with self._send(request, credentials, protection_space=path) as reply:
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
            sending = self._send(request, credentials, protection_space=None)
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
                self._refuse_web_page(resource, reply, size)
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
        range, and `RangesNotSupported` if it sends the range encoded.
        """
        subject = resource.subject
        async with self._get(resource, wanted) as reply:
            size = await self._checked_size(resource, wanted, reply)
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

    @asynccontextmanager
    async def _get(self, resource: Resource, wanted: RequestedRange) -> AsyncIterator[Reply]:
        """A range goes straight to the storage that the registry has just redirected to."""
        if wanted.headers() and (reply := await self._get_from_storage(resource, wanted)):
            with closing(reply), self._watching_server(resource, reply):
                yield reply
            return
        async with self.read("GET", resource, wanted.headers(), is_for_thread=True) as reply:
            if reply.was_redirected and reply.status in (200, 206):
                self._redirects[resource] = reply.request
            with self._watching_server(resource, reply):
                yield reply

    @contextmanager
    def _watching_server(self, resource: Resource, reply: Reply) -> Iterator[None]:
        """Note who sends the blob. If its body stalls in the block, another server resumes it."""
        mirrors = self.endpoints.mirrors_of(resource.repository.registry)
        server = reply.request.endpoint
        if server in mirrors:
            self._mirrored_by[resource.digest] = server.name
        else:
            self._mirrored_by.pop(resource.digest, None)
        try:
            yield
        finally:
            if reply.stall and resource.mirrored_as and mirrors:
                log.info(
                    "%s: its server is asked last for a while: %s", resource.subject, reply.stall
                )
                self.health.stalled(server.name, reply.stall, is_mirror=server in mirrors)
                self._redirects.pop(resource, None)

    async def _get_from_storage(self, resource: Resource, wanted: RequestedRange) -> Reply | None:
        """None at any failure: the signature of the URL may have expired."""
        request = self._redirects.get(resource)
        if request is None or (request.endpoint.name, resource.digest) in self._wrong_copies:
            return None
        with suppress(Unavailable, TimeoutError):
            headers = {**request.headers, **wanted.headers()}
            async with clock.timeout(self._transport.timeout_s):
                reply = await self._transport.open(replace(request, headers=headers))
            if reply.status == 206:
                return reply
            reply.close()
        self._redirects.pop(resource, None)
        return None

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
        self._refuse_web_page(resource, reply, size)
        return size

    def _refuse_web_page(self, resource: Resource, reply: Reply, size: int | None) -> None:
        """Refuse an HTML response, unless its size matches a manifest's descriptor.

        Some servers send all blobs as text/html, but a login page must not count as a permission.
        """
        is_known = size is not None and self._sizes.get(resource.digest) == size
        if is_known or resource.may_be_html:
            return
        try:
            check_content_type(reply, resource.subject)
        except Unavailable as error:
            reply.stall = str(error)
            raise

    @asynccontextmanager
    async def read(
        self,
        method: str,
        resource: Resource,
        headers: Mapping[str, str],
        *,
        is_for_thread: bool = False,
        follows: bool = True,
        body: bytes | None = None,
    ) -> AsyncIterator[Reply]:
        """The response to a read, whatever its status. A GET or HEAD ``follows`` redirects.

        A POST with a ``body`` must change nothing, because it may be sent twice. As in containerd,
        the first mirror that succeeds is used; after any other outcome or a timeout the next one is
        asked, and at last the registry. For a blob, the server that has stalled last comes last.
        A mirror that has sent wrong bytes of that blob comes after all others.
        """
        repository = resource.repository
        endpoint = self.endpoints.of(repository.registry)
        url = endpoint.url(resource.path)
        headers = {"Accept": "*/*", **headers, "Accept-Encoding": "identity"}
        request = RegistryRequest(
            endpoint,
            method,
            url,
            headers,
            body,
            named_by=repository.named_by,
            follow=follows,
            is_for_thread=is_for_thread,
            quota=resource.quota,
        )
        async with AsyncExitStack() as held:

            async def ask_registry() -> Reply:
                return await held.enter_async_context(
                    self._send(request, resource.credentials, protection_space=repository.name)
                )

            servers: list[tuple[str, Ask]] = [
                (each.name, partial(self._ask_mirror, each, request, resource, held))
                for each in self._mirrors_for(resource)
            ]
            if not servers:
                yield await ask_registry()
                return
            servers.append((endpoint.name, ask_registry))
            if is_for_thread:
                servers.sort(key=lambda server: self.health.stalled_at(server[0]))
            servers.sort(key=lambda server: (server[0], resource.digest) in self._wrong_copies)
            yield await self._waiter.first_success(servers, ask_registry)

    def _mirrors_for(self, resource: Resource) -> list[RegistryEndpoint]:
        """A silent one is left out, until that is forgotten or it has answered a ping."""
        if resource.mirrored_as is None:
            return []
        return [
            each
            for each in self.endpoints.mirrors_of(resource.repository.registry)
            if (each.config.resolves_tags or resource.mirrored_as == "digest")
            and not self.health.is_silent(each.name)
        ]

    async def _ask_mirror(
        self,
        mirror: RegistryEndpoint,
        request: RegistryRequest,
        resource: Resource,
        held: AsyncExitStack,
    ) -> Reply | None:
        """A successful reply, which ``held`` closes; else None.

        A client's credentials are for the registry alone. A mirror gets this node's login for it,
        but without a cluster key only for this node's own clients.
        """
        registry = resource.repository.registry
        url = mirror.url(resource.path, urlencode({"ns": registry}))
        headers = {**request.headers, LOOP_HEADER: self.endpoints.loop_token}
        request = replace(request, endpoint=mirror, url=url, headers=headers)
        may_log_in = self._has_key or resource.credentials == NODE_CREDENTIALS
        credentials = NODE_CREDENTIALS if may_log_in else ANONYMOUS
        sending = self._send(
            request, credentials, protection_space=resource.repository.name, origin=registry
        )

        def answers_pings() -> bool:
            return not self.health.is_silent(mirror.name)

        async with AsyncExitStack() as attempt:
            try:
                async with clock.timeout(self._ping_after_s, unless=answers_pings):
                    reply = await attempt.enter_async_context(sending)
                if reply.status == 200:
                    self._refuse_web_page(resource, reply, content_length(reply.headers))
            except (EagleError, TimeoutError) as error:
                outcome = error_text(error)
            else:
                if reply.status in (200, 206):
                    held.push_async_exit(attempt.pop_all())
                    return reply
                outcome = f"it answers {reply.status}"
        log.info("%s: not from mirror %s: %s", resource.subject, mirror.name, outcome)
        return None

    @asynccontextmanager
    async def _send(
        self,
        request: RegistryRequest,
        credentials: Credentials,
        *,
        protection_space: str | None,
        origin: str = "",
    ) -> AsyncIterator[Reply]:
        """Send the request if `RegistryHealth` admits it, and record the result there.

        Without ``protection_space`` the request's headers already contain ``credentials``. A write
        is waited for as long as its client waits. A request to a mirror names its ``origin``.
        """
        registry = request.endpoint.name
        effective = await self._logins.effective(registry, credentials)
        send = partial(self._transport.open, request)
        if protection_space is not None:
            send = partial(self._authenticator.open, request, credentials, protection_space)
        read = _Read(origin or registry)
        sent_at = self._clock()
        is_plain_read = request.method in READ_METHODS and request.body is None
        if is_plain_read or isinstance(request.body, bytes):  # the body of a write is streamed
            self.health.admit(registry, effective, request.quota)
            send = partial(self._waiter.response, request, send)
            self._reads.add(read)
        try:
            try:
                reply = await send()
            except EagleError as error:
                self.health.failed(registry, effective, error, sent_at)
                raise
            read.reply = reply
            with closing(reply):
                status = 307 if reply.was_redirected else reply.status
                self.health.answered(
                    registry,
                    effective,
                    status,
                    reply.headers,
                    request.quota,
                    is_optional=_is_signature_lookup(request),
                )
                yield reply
        finally:
            self._reads.discard(read)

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


def _is_signature_lookup(request: RegistryRequest) -> bool:
    """Whether it asks for signatures as a preheat does. A runtime that needs them sends a GET."""
    return request.method == "HEAD" and REFERRERS_TAG.fullmatch(request.url.name) is not None


def _is_same_resource(reply: Reply, resource: Resource) -> bool:
    """Whether a redirect has led to another registry, and not to storage with signed URLs."""
    url = reply.request.url
    path, _, query = resource.path.partition("?")
    _, *last = path.rsplit("/", 2)
    is_alike = url.raw_path.endswith("/".join(["", *last])) and url.raw_query_string == query
    return is_alike and "/v2/" in url.raw_path and not resource.is_client_url
