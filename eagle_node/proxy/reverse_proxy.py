"""Forwards the requests that the node does not serve itself: uploads, the catalog and others.

Clients that put the registry in the path (podman, skopeo, buildah) send ``GET /v2/`` first, without
a registry, and take the challenge from this response alone. If the mirror sent a challenge, they
would use the same credentials for all registries, and one registry's password would reach another.
So it sends none, and its 401 says what to do instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Protocol

from aiohttp import hdrs, web
from msgspec import Struct
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.accepted import is_from_owner
from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.response_body import sending
from eagle_node.proxy.blobs import API_VERSION, client_location, credentials_of
from eagle_node.proxy.tls_intercept import InterceptedHost
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.endpoints import RegistryEndpoint, with_mount_source, with_moved_links
from eagle_node.registry.names import READ_METHODS, Route, authority_of, repository_of
from eagle_node.registry.transport import Reply

_UPLOAD_TIMEOUT_S = 300.0
"""Read timeout of an upload. It is long because the client may be compressing a layer."""
_BUFFER_BYTES = 1 << 20
"""What asyncio and aiohttp keep of a forwarded body that is not read."""
Rewrite = Callable[[Mapping[str, str]], CIMultiDict[str]]


class ProxyForward(Protocol):
    """Forwards the current request of the forward proxy."""

    async def __call__(self, *, on_status: Callable[[int], None] = ...) -> web.StreamResponse:
        """See `ReverseProxy.to_url`."""


class ReverseProxy(Struct, frozen=True):
    """Forwards requests, and streams the bodies in both directions."""

    registry_client: RegistryClient
    metrics: Metrics

    async def mirror(self, request: web.BaseRequest, route: Route) -> web.StreamResponse:
        """Forward a mirror request to its registry.

        Raises `Denied` for a 401 that the client cannot answer with a login, for a write that it
        may not make, and the errors of `RegistryClient.forward`.
        """
        if route.kind == "ping":
            return web.json_response({}, headers=API_VERSION)
        registry = route.registry
        _check_write(request, self.registry_client.endpoints.of(registry))
        query = request.rel_url.raw_query_string
        if route.kind == "upload":
            query = with_mount_source(query, partial(repository_of, registry))
        path = f"{route.path}?{query}" if query else route.path
        body = await _body(request)
        credentials = credentials_of(request)
        named_by = client_location(request)
        async with (
            sending(request, registry, _BUFFER_BYTES),
            self.registry_client.forward(
                request.method,
                registry,
                path,
                request.headers,
                body,
                credentials,
                named_by=named_by,
            ) as received,
        ):
            if received.status == 401 and _cannot_log_in(request, route):
                raise Denied("the registry answered 401", status=401, code="UNAUTHORIZED")
            return await self._send(request, received)

    async def to_url(
        self,
        request: web.BaseRequest,
        url: URL,
        rewrite: Rewrite = CIMultiDict,
        *,
        on_status: Callable[[int], None] = lambda _: None,
        read: bytes | None = None,
    ) -> web.StreamResponse:
        """Forward a request to ``url``, and ``rewrite`` the headers of the response.

        ``on_status`` is called before the client has the response, and may raise instead. ``read``
        is the body of a read by POST. Raises `Unavailable`, or `Denied` for a write that the client
        may not make.
        """
        if read is None:
            _check_write(request, self.registry_client.endpoints.at(url))
        body = await _body(request) if read is None else read
        async with (
            sending(request, authority_of(url), _BUFFER_BYTES),
            self.registry_client.forward_url(
                request.method, url, request.headers, body, named_by=client_location(request)
            ) as received,
        ):
            on_status(received.status)
            received.headers = rewrite(received.headers)
            return await self._send(request, received)

    async def to_intercepted(
        self,
        request: web.BaseRequest,
        url: URL,
        host: InterceptedHost,
        *,
        on_status: Callable[[int], None] = lambda _: None,
    ) -> web.StreamResponse:
        """As `to_url`, to the base URL of the intercepted host of ``url``."""
        rewrite = partial(with_moved_links, base=host.base, to=host.origin)
        return await self.to_url(request, host.destination(url), rewrite, on_status=on_status)

    async def _send(self, request: web.BaseRequest, received: Reply) -> web.StreamResponse:
        """Pass a response on. If it breaks off, the client's connection is closed."""
        status = received.status
        headers = received.headers
        has_body = request.method != hdrs.METH_HEAD and status >= 200 and status not in (204, 304)
        response = web.StreamResponse(status=status, headers=headers)
        if has_body and hdrs.CONTENT_LENGTH not in headers:
            if request.version >= (1, 1):
                response.enable_chunked_encoding()
            else:  # the body ends with the connection (RFC 9112 section 6.3)
                response.force_close()
        await response.prepare(request)
        try:
            if has_body:
                async for chunk in received.chunks():
                    await response.write(chunk)
                    self.metrics.served("registry", len(chunk))
            await response.write_eof()
        except Unavailable:
            if request.transport is not None:
                request.transport.close()
        return response


def with_login_hint(denial: Denied, request: web.BaseRequest, route: Route) -> Denied:
    """``denial``, with a hint for clients that cannot answer its challenge.

    The hint is also in the challenge (RFC 6750 section 3), because a push starts with a HEAD, whose
    response has no body.
    """
    if denial.status != 401 or not _cannot_log_in(request, route):
        return denial
    registry = route.registry
    remedy = f"use {registry} itself, with this node as HTTPS_PROXY"
    if request.method in READ_METHODS:
        remedy += ", or give the node credentials to pull with (--docker-config)"
    hint = f"{registry} requires credentials, and clients send none to a mirror: {remedy}"
    return Denied(
        f"{denial}; {hint}",
        status=401,
        code="UNAUTHORIZED",
        challenge=f'Bearer error="invalid_token", error_description="{hint}"',
    )


def _check_write(request: web.BaseRequest, endpoint: RegistryEndpoint) -> None:
    """Only those who can read the key of this node's client certificate may write with it."""
    if request.method in READ_METHODS or endpoint.config.client_cert_file is None:
        return
    connection = request.get_extra_info("socket")
    if connection is None or not is_from_owner(connection):
        raise Denied(
            f"this node has a client certificate for {endpoint.name}, so only root on its host may "
            "write there through it; send the request to the registry itself",
            status=403,
            code="DENIED",
        )


def _cannot_log_in(request: web.BaseRequest, route: Route) -> bool:
    """Whether the client cannot answer a 401: it is anonymous, and the registry is in the path."""
    has_credentials = hdrs.AUTHORIZATION in request.headers
    return not has_credentials and "ns" not in request.query and len(request.path) > len(route.path)


async def _body(request: web.BaseRequest) -> AsyncIterator[bytes] | None:
    """The body, if there is one. Answers ``Expect: 100-continue`` (RFC 9110 section 10.1.1)."""
    if not request.body_exists:
        return None
    if request.headers.get(hdrs.EXPECT, "").lower() == "100-continue":
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    return _chunks(request)


async def _chunks(request: web.BaseRequest) -> AsyncIterator[bytes]:
    """Stream a request's body. Raises TimeoutError if the client stalls."""
    while True:
        async with asyncio.timeout(_UPLOAD_TIMEOUT_S):
            chunk = await request.content.readany()
        if not chunk:
            return
        yield chunk
