"""Forwards the requests that the node does not serve itself: tags, referrers, uploads and others.

Clients that put the registry in the path (podman, skopeo, buildah) send ``GET /v2/`` first, without
a registry, and take the challenge from this response alone. If the mirror sent a challenge, they
would use the same credentials for all registries, and one registry's password would reach another.
So it sends none, and its 401 says what to do instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial

from aiohttp import hdrs, web
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.proxy.tls_intercept import InterceptedHost
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials, client_credentials
from eagle_node.registry.endpoints import to_registry, with_mount_source, with_moved_links
from eagle_node.registry.names import (
    READ_METHODS,
    BlobRef,
    PingRoute,
    Route,
    UploadRoute,
    repository_of,
)
from eagle_node.registry.responses import ForwardedResponse


def client_sends_no_credentials(request: web.BaseRequest, route: Route) -> bool:
    """Whether the client cannot answer a 401: it is anonymous, and the registry is in the path."""
    has_credentials = hdrs.AUTHORIZATION in request.headers
    return not has_credentials and "ns" not in request.query and len(request.path) > len(route.path)


def with_login_hint(
    denial: Denied, request: web.BaseRequest, route: Route, registry: str
) -> Denied:
    """``denial``, with a hint for clients that cannot answer its challenge.

    The hint is also in the challenge (RFC 6750 section 3), because a push starts with a HEAD, whose
    response has no body.
    """
    if denial.status != 401 or not client_sends_no_credentials(request, route):
        return denial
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


_UPLOAD_TIMEOUT_S = 300.0
"""Read timeout of an upload. It is long because the client may be compressing a layer."""
_PendingResponse = AbstractAsyncContextManager[ForwardedResponse]
Forward = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
"""Forwards a request to its server."""
HeaderRewrite = Callable[[CIMultiDict[str]], CIMultiDict[str]]


class ReverseProxy:
    """Forwards requests, and streams the bodies in both directions."""

    def __init__(self, registry_client: RegistryClient, metrics: Metrics) -> None:
        self._registry_client = registry_client
        self._metrics = metrics

    async def mirror(
        self, request: web.BaseRequest, registry: str, route: Route
    ) -> web.StreamResponse:
        """Forward a mirror request to its registry."""
        if isinstance(route, PingRoute):
            return web.json_response(
                {}, headers={"Docker-Distribution-Api-Version": "registry/2.0"}
            )
        query = request.rel_url.raw_query_string
        if isinstance(route, UploadRoute):
            query = with_mount_source(query, partial(repository_of, registry))
        return await self._stream(
            request,
            self._registry_client.forward(
                request.method,
                registry,
                f"{route.path}?{query}" if query else route.path,
                request.headers,
                _body(request),
                credentials_of(request),
                named_by=client_location(request),
            ),
            raise_401=client_sends_no_credentials(request, route),
        )

    async def size(self, blob: BlobRef, credentials: Credentials) -> int | None:
        """Ask the registry for the blob's size. Raises `Denied` or `Unavailable`."""
        return (await self._registry_client.check_blob(blob, credentials)).size

    async def absolute(self, request: web.BaseRequest, url: URL) -> web.StreamResponse:
        """Forward a proxy request to the server in ``url``."""
        return await self._stream(request, self._forwarded(request, url))

    async def intercepted(
        self, request: web.BaseRequest, intercepted: InterceptedHost, url: URL
    ) -> web.StreamResponse:
        """Forward a request from an intercepted connection.

        ``url`` is what the client requested. It is rewritten to the registry's configured URL.
        """
        target = URL(to_registry(intercepted.base, url.raw_path_qs), encoded=True)
        return await self._stream(
            request,
            self._forwarded(request, target),
            lambda each: with_moved_links(each, base=intercepted.base, to=intercepted.origin),
        )

    def _forwarded(self, request: web.BaseRequest, url: URL) -> _PendingResponse:
        return self._registry_client.forward_url(
            request.method, url, request.headers, _body(request), named_by=client_location(request)
        )

    async def _stream(
        self,
        request: web.BaseRequest,
        reply: _PendingResponse,
        rewrite: HeaderRewrite = lambda headers: headers,
        *,
        raise_401: bool = False,
    ) -> web.StreamResponse:
        await _send_continue(request)
        async with reply as received:
            if received.status == 401 and raise_401:
                challenge = received.headers.get(hdrs.WWW_AUTHENTICATE)
                raise Denied(
                    "the registry answered 401",
                    status=401,
                    code="UNAUTHORIZED",
                    challenge=challenge,
                )
            response = web.StreamResponse(status=received.status, headers=rewrite(received.headers))
            if hdrs.CONTENT_LENGTH not in received.headers and _has_body(request, received.status):
                response.enable_chunked_encoding()
            await response.prepare(request)
            if _has_body(request, received.status):
                try:
                    async for chunk in received.chunks():
                        await response.write(chunk)
                        self._metrics.served("registry", len(chunk))
                except Unavailable:
                    if request.transport is not None:
                        request.transport.close()
                    return response
            await response.write_eof()
            return response


def client_location(request: web.BaseRequest) -> NamedBy:
    """Whether the client runs on this host or on another one."""
    transport = request.transport
    return NamedBy.peer(None if transport is None else transport.get_extra_info("peername"))


def credentials_of(request: web.BaseRequest) -> Credentials:
    return client_credentials(request.headers.get(hdrs.AUTHORIZATION))


def may_push(request: web.BaseRequest) -> bool:
    """Whether the request may be the existence check of a push, which must not be cached.

    containerd sends ``ns`` to mirrors, and uses mirrors only for pulls.
    """
    return request.method == hdrs.METH_HEAD and "ns" not in request.query


async def _send_continue(request: web.BaseRequest) -> None:
    """Answer ``Expect: 100-continue`` (RFC 9110 section 10.1.1)."""
    if request.headers.get(hdrs.EXPECT, "").lower() == "100-continue" and request.body_exists:
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")


def _has_body(request: web.BaseRequest, status: int) -> bool:
    return request.method != hdrs.METH_HEAD and status >= 200 and status not in (204, 304)


def _body(request: web.BaseRequest) -> AsyncIterator[bytes] | None:
    return _chunks(request) if request.body_exists else None


async def _chunks(request: web.BaseRequest) -> AsyncIterator[bytes]:
    """Stream a request's body. Raises TimeoutError if the client stalls."""
    while True:
        async with asyncio.timeout(_UPLOAD_TIMEOUT_S):
            chunk = await request.content.readany()
        if not chunk:
            return
        yield chunk
