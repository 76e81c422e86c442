"""Sends a request to a registry, or first to its mirrors, and records the health of each."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from functools import partial
from typing import Literal
from urllib.parse import urlencode

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common import clock
from eagle_node.common.budget import DocumentCache
from eagle_node.common.errors import EagleError, Unavailable
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.net import error_text
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.registry.authenticator import Authenticator
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    Credentials,
    DockerCredentials,
)
from eagle_node.registry.endpoints import (
    LOOP_HEADER,
    RegistryEndpoint,
)
from eagle_node.registry.files import FileVersion
from eagle_node.registry.health import RegistryHealth
from eagle_node.registry.names import READ_METHODS, REFERRERS_TAG, BlobRef, Repository
from eagle_node.registry.responses import (
    RequestedRange,
    check_content_type,
    content_length,
)
from eagle_node.registry.transport import (
    RegistryRequest,
    Reply,
    Transport,
)
from eagle_node.registry.waiting import Ask, Waiter

log = logging.getLogger(__name__)
MAX_BLOBS = 65536
"""Blobs whose size, or whose mirror, is remembered."""
_MAX_REDIRECTS_KEPT = 256
_REDIRECT_TTL_S = 240.0
"""Registries sign the URLs of their storage for five minutes or more."""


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
    version: FileVersion | None = None
    may_be_html: bool = False
    """Whether its name is that of a web page, so that such a response is no login page."""
    quota: str = ""
    """The rate limit that it counts against, if the origin has several.

    In a registry each repository counts as one: a proxy for others may pass on their 429.
    """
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


class Servers:
    """Chooses the server of each request: a mirror, the registry, or the storage of a redirect.

    ``sizes`` has the sizes of blobs that manifests have named. Methods raise `Denied` and
    `Unavailable` if there is no response; its status is the caller's to judge.
    """

    def __init__(
        self,
        transport: Transport,
        logins: DockerCredentials,
        waiter: Waiter,
        health: RegistryHealth,
        *,
        sizes: Mapping[str, int],
        has_key: bool,
        ping_after_s: float,
        clock: Clock,
    ) -> None:
        self._transport = transport
        self._endpoints = transport.endpoints
        self._logins = logins
        self._authenticator = Authenticator(transport, logins, clock)
        self._waiter = waiter
        self._health = health
        self._sizes = sizes
        self._has_key = has_key
        self._ping_after_s = ping_after_s
        self._clock = clock
        self._reads: set[_Read] = set()
        self._mirrored_by = BoundedDict[str, str](MAX_BLOBS)
        """The mirror that has last sent bytes of each blob."""
        self._wrong_copies = BoundedDict[tuple[str, str], None](MAX_BLOBS)
        """Mirror and digest of each copy that has not had its digest."""
        self._redirects = ExpiringDict[Resource, RegistryRequest](
            _MAX_REDIRECTS_KEPT, _REDIRECT_TTL_S, clock=clock, kind=DocumentCache
        )
        """The request to a blob's storage, which is repeated for ranges."""

    def is_slow(self, registry: str) -> bool:
        """Whether a read has been waiting for a response, or for more of it, for some seconds."""
        oldest = monotonic() - self._ping_after_s
        return any(
            each.registry == registry and each.waiting_since < oldest for each in self._reads
        )

    def note_wrong_bytes(self, digest: Digest) -> None:
        """A download has not had its digest. A mirror that has sent it is asked last for it."""
        if (mirror := self._mirrored_by.pop(digest, None)) is not None:
            text = "mirror %s has sent wrong bytes for %s; it is now asked last for that blob"
            log.warning(text, mirror, digest)
            self._wrong_copies[mirror, digest] = None

    async def has_private_mirror(self, registry: str) -> bool:
        """Whether a mirror of ``registry`` gets a login that is only for this node's clients."""
        if self._has_key:
            return False
        for mirror in self._endpoints.mirrors_of(registry):
            if await self._logins.effective(mirror.name, NODE_CREDENTIALS) != ANONYMOUS:
                return True
        return False

    @asynccontextmanager
    async def get(self, resource: Resource, wanted: RequestedRange) -> AsyncIterator[Reply]:
        """`read` for a blob. A range goes straight to the storage of the latest redirect."""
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
        mirrors = self._endpoints.mirrors_of(resource.repository.registry)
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
                self._health.stalled(server.name, reply.stall, is_mirror=server in mirrors)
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

    def refuse_web_page(self, resource: Resource, reply: Reply, size: int | None) -> None:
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
        endpoint = self._endpoints.of(repository.registry)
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
            quota=resource.quota or (repository.name if resource.path.startswith("/v2/") else ""),
        )
        async with AsyncExitStack() as held:

            async def ask_registry() -> Reply:
                return await held.enter_async_context(
                    self.send(request, resource.credentials, protection_space=repository.name)
                )

            servers: list[tuple[str, Ask]] = [
                (each.name, partial(self._ask_mirror, each, request, resource, held))
                for each in self.mirrors_for(resource)
            ]
            if not servers:
                yield await ask_registry()
                return
            servers.append((endpoint.name, ask_registry))
            if is_for_thread:
                servers.sort(key=lambda server: self._health.stalled_at(server[0]))
            servers.sort(key=lambda server: (server[0], resource.digest) in self._wrong_copies)
            yield await self._waiter.first_success(servers, ask_registry)

    def mirrors_for(self, resource: Resource) -> list[RegistryEndpoint]:
        """The mirrors to ask. A silent one is left out until that expires or it answers a ping."""
        if resource.mirrored_as is None:
            return []
        return [
            each
            for each in self._endpoints.mirrors_of(resource.repository.registry)
            if (each.config.resolves_tags or resource.mirrored_as == "digest")
            and not self._health.is_silent(each.name)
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
        headers = {**request.headers, LOOP_HEADER: self._endpoints.loop_token}
        request = replace(request, endpoint=mirror, url=url, headers=headers)
        may_log_in = self._has_key or resource.credentials == NODE_CREDENTIALS
        credentials = NODE_CREDENTIALS if may_log_in else ANONYMOUS
        sending = self.send(
            request, credentials, protection_space=resource.repository.name, origin=registry
        )

        def answers_pings() -> bool:
            return not self._health.is_silent(mirror.name)

        async with AsyncExitStack() as attempt:
            try:
                async with clock.timeout(self._ping_after_s, unless=answers_pings):
                    reply = await attempt.enter_async_context(sending)
                if reply.status == 200:
                    self.refuse_web_page(resource, reply, content_length(reply.headers))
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
    async def send(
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
            self._health.admit(registry, effective, request.quota)
            send = partial(self._waiter.response, request, send)
            self._reads.add(read)
        try:
            try:
                reply = await send()
            except EagleError as error:
                self._health.failed(registry, effective, error, sent_at, request.quota)
                raise
            read.reply = reply
            with closing(reply):
                status = 307 if reply.was_redirected else reply.status
                self._health.answered(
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


def _is_signature_lookup(request: RegistryRequest) -> bool:
    """Whether it asks for signatures as a preheat does. A runtime that needs them sends a GET."""
    return request.method == "HEAD" and REFERRERS_TAG.fullmatch(request.url.name) is not None
