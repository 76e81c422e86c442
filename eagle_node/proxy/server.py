"""The proxy's listener: routes requests, renders errors as OCI JSON, serves the check image."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Self

from aiohttp import hdrs, web
from yarl import URL

from eagle_node.common.check_image import MANIFEST_TYPE, REPOSITORY, check_image, is_check_tag
from eagle_node.common.dial import DialPolicy
from eagle_node.common.errors import Denied, EagleError
from eagle_node.common.http_server import (
    LISTENER_CONNECTIONS,
    Connections,
    HttpServer,
    csrf_error,
    file_limit_share,
)
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import bound_address, is_loopback
from eagle_node.common.tasks import monotonic
from eagle_node.common.tracing import (
    REQUEST_ID_HEADER,
    Tracer,
    note,
    note_failure,
    request_id,
    serving,
    valid_request_id,
)
from eagle_node.common.values import BoundedDict, Digest, digest_of
from eagle_node.config.config import Config
from eagle_node.proxy import files
from eagle_node.proxy.blobs import BlobHandler, head_response
from eagle_node.proxy.connections import ProtocolDetector
from eagle_node.proxy.files import ResolveHandler
from eagle_node.proxy.forward_proxy import ForwardProxy, UrlRules, WriteObserver
from eagle_node.proxy.manifests import ManifestHandler
from eagle_node.proxy.pulls import Pulls
from eagle_node.proxy.reverse_proxy import ReverseProxy, client_location, may_push, with_login_hint
from eagle_node.proxy.tls_intercept import ConnectHandler, InterceptPolicy
from eagle_node.registry.endpoints import OutboundProxy
from eagle_node.registry.names import (
    READ_METHODS,
    BadName,
    BlobRoute,
    CatalogRoute,
    ManifestRoute,
    PingRoute,
    Route,
    TagsRoute,
    oci_error,
    parse_route,
)
from eagle_node.security.local_ca import LocalCaFile

log = logging.getLogger(__name__)
_MAX_REASON_LENGTH = 200
"""Limits the parser's error message, which quotes the request."""


class ProxyServer(HttpServer):
    def __call__(self) -> web.RequestHandler:
        return _Protocol(self, loop=self._loop, **self._kwargs)


class _Protocol(web.RequestHandler):
    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a malformed request or an internal error, and close the connection."""
        if request.writer.output_size > 0:
            raise ConnectionError("the response has already started") from exc
        identifier = valid_request_id("")
        error: EagleError
        if status < 500:
            reason = " ".join((message or "").split())[:_MAX_REASON_LENGTH]
            error = BadName(
                f"malformed HTTP request: {reason}",
                code="UNSUPPORTED",
                status=status,
            )
            log.info("request from %s: %d %s", request.remote, status, error)
        else:
            error = EagleError("internal error; see this node's log")
            log.error("request from %s failed (%s)", request.remote, identifier, exc_info=exc)
        status, headers, body = oci_error(error)
        headers[REQUEST_ID_HEADER] = identifier
        response = web.Response(status=status, headers=headers, body=body)
        response.force_close()
        return response


_MAX_TAGS = 64
"""Tags that are remembered. A check needs its tag only for seconds."""


class CheckImageHandler:
    """Serves the reserved repository of the check image, under every registry name.

    Its tag list contains the tags whose config was pulled.
    """

    def __init__(self) -> None:
        self._blobs: BoundedDict[Digest, tuple[bytes, str]] = BoundedDict(3 * _MAX_TAGS)
        self._pulled: BoundedDict[str, None] = BoundedDict(_MAX_TAGS)

    def handle(self, request: web.BaseRequest, route: Route) -> web.StreamResponse | None:
        """The response, or None if the request is not for the check image."""
        if request.method not in READ_METHODS:
            return None
        match route:
            case TagsRoute(repository) if repository.name == REPOSITORY:
                return web.json_response({"name": REPOSITORY, "tags": list(self._pulled)})
            case ManifestRoute(repository, reference) if repository.name == REPOSITORY:
                return self._manifest(request, str(reference))
            case BlobRoute(blob) if blob.repository.name == REPOSITORY:
                return self._blob(request, blob.digest)
        return None

    def _manifest(self, request: web.BaseRequest, reference: str) -> web.StreamResponse | None:
        content, tag = self._blobs.get(Digest(reference), (b"", reference))
        if not content:
            if not is_check_tag(tag):
                return None
            image = check_image(tag)
            content = image.manifest
            for blob in (image.manifest, image.config, image.layer):
                self._blobs[digest_of(blob)] = (blob, tag)
        headers = {
            hdrs.CONTENT_TYPE: MANIFEST_TYPE,
            "Docker-Content-Digest": digest_of(content),
            "Docker-Distribution-Api-Version": "registry/2.0",
        }
        return _response(request, headers, content)

    def _blob(self, request: web.BaseRequest, digest: Digest) -> web.StreamResponse | None:
        content, tag = self._blobs.get(digest, (b"", ""))
        if not content:
            return None
        if request.method == hdrs.METH_GET and content == check_image(tag).config:
            self._pulled[tag] = None
        headers = {
            hdrs.CONTENT_TYPE: "application/octet-stream",
            "Docker-Content-Digest": digest,
        }
        return _response(request, headers, content)


def _response(
    request: web.BaseRequest, headers: dict[str, str], content: bytes
) -> web.StreamResponse:
    if request.method == hdrs.METH_HEAD:
        return head_response(headers, len(content))
    return web.Response(headers=headers, body=content)


_CLIENT_GONE = 499
"""nginx's status for a request whose client closed the connection."""
_BACKLOG = 1024
_FILE_SHARE = 4
"""Client connections may use the open-file limit divided by this."""
_SHUTDOWN_S = 3.0
"""Grace period for active requests."""


class Proxy:
    """Mirror and forward proxy; an async context manager that listens."""

    def __init__(
        self,
        config: Config,
        listener: socket.socket,
        *,
        blobs: BlobHandler,
        manifests: ManifestHandler,
        reverse_proxy: ReverseProxy,
        rules: UrlRules,
        resolver: ResolveHandler,
        pulls: Pulls,
        metrics: Metrics,
        ca: LocalCaFile,
        targets: DialPolicy | None = None,
        proxy_to: Callable[[URL], OutboundProxy | None] = lambda url: None,
        tracer: Tracer | None = None,
    ) -> None:
        self._config = config
        self._listener = listener
        own = (config.proxy_listen.host.lower(),)
        self._names = own if is_loopback(bound_address(listener).host) else None
        self._blobs = blobs
        self._manifests = manifests
        self._reverse_proxy = reverse_proxy
        self._resolver = resolver
        self._write_observer = WriteObserver(blobs, manifests)
        self._forward = ForwardProxy(blobs, manifests, reverse_proxy, rules, self._write_observer)
        self._pulls = pulls
        self._metrics = metrics
        self._tracer = tracer
        self._check = CheckImageHandler()
        self._connect_handler = ConnectHandler(
            InterceptPolicy(config), ca, metrics, targets=targets, proxy_to=proxy_to
        )
        self._connections = Connections(file_limit_share(_FILE_SHARE, maximum=LISTENER_CONNECTIONS))
        self._resources = AsyncExitStack()

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        http = ProxyServer(
            self._handle, self._connections, streamed=True, handler_cancellation=True
        )
        self._connect_handler.server = http
        self._resources.callback(self._pulls.close)
        await self._connect_handler.check()
        self._resources.push_async_callback(http.shutdown, _SHUTDOWN_S)
        self._resources.push_async_callback(self._connect_handler.aclose)
        listening = await loop.create_server(
            lambda: ProtocolDetector(http, self._connect_handler.begin, self._connections),
            sock=self._listener,
            backlog=_BACKLOG,
        )
        self._resources.push_async_callback(self._stop_listening, listening, http)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._resources.aclose()

    async def _stop_listening(self, listening: asyncio.Server, http: ProxyServer) -> None:
        """Give active requests `_SHUTDOWN_S` to finish, then abort all connections at once.

        containerd 2 reads a layer over many connections. It falls back to the registry if a
        response is aborted, but fails if a new connection is refused first.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_SHUTDOWN_S):
                await self._connections.wait_idle()
        self._pulls.stop()
        listening.close()
        self._connections.close_waiting()
        for connection in http.connections:
            transport = connection.transport
            if transport is not None and not transport.is_closing():
                transport.abort()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        request_id.set(valid_request_id(request.headers.get(REQUEST_ID_HEADER, "")))
        attributes = {"http.request.method": request.method, "eagle.request_id": request_id.get()}
        with serving(self._tracer, "client request", request.headers, attributes):
            return await self._dispatch(request)

    async def _dispatch(self, request: web.BaseRequest) -> web.StreamResponse:
        kind, status, started = "other", 500, monotonic()
        response: web.StreamResponse | None
        try:
            if request.method == hdrs.METH_CONNECT:
                raise BadName(
                    "a CONNECT must come first on a connection; make another one for it",
                    code="UNSUPPORTED",
                    status=501,
                )
            intercepted = self._connect_handler.intercepted_on(request.transport)
            if intercepted is not None:
                kind = "intercepted"
                response = await self._forward.intercepted(request, intercepted)
            elif not request.raw_path.startswith("/"):
                kind = "forward"
                response = await self._forward.plain(request)
            elif why := csrf_error(request.method, request.headers, names=self._names):
                raise Denied(f"{why} (--proxy-listen)", status=403, code="DENIED")
            elif request.rel_url.raw_path == files.PATH and request.method in READ_METHODS:
                kind = "file"
                response = await self._file(request)
            elif (
                request.rel_url.raw_path == files.RESOLVE_PATH and request.method == hdrs.METH_POST
            ):
                kind = "file"
                response = await self._resolve(request)
            else:
                route = parse_route(
                    request.method,
                    request.raw_path.partition("?")[0],
                    request.query,
                    default_registry=self._config.default_registry,
                    named_by=client_location(request),
                )
                kind = type(route).__name__.removesuffix("Route").lower()
                response = self._check.handle(request, route)
                if response is None:
                    response = await self._mirror(request, route)
            status = response.status
            return response
        except EagleError as error:
            status, headers, body = oci_error(error)
            headers[REQUEST_ID_HEADER] = request_id.get()
            log.info("%s %s: %d %s", request.method, request.path, status, error)
            if status >= 500:
                note_failure(error)
            if request.method == hdrs.METH_HEAD:
                return web.Response(status=status, headers=headers)
            return web.Response(status=status, headers=headers, body=body)
        except (ConnectionError, TimeoutError, asyncio.CancelledError):
            status = _CLIENT_GONE
            raise
        finally:
            self._metrics.requests.labels(kind, str(status)).inc()
            seconds = monotonic() - started
            log.debug(
                "%s %s: %d for %s in %.1f s",
                *(request.method, request.path, status, request.remote, seconds),
            )
            note({"eagle.kind": kind, "http.response.status_code": status})

    async def _file(self, request: web.BaseRequest) -> web.StreamResponse:
        registries = self._config.registry
        found = files.parse_file(
            request.query, request.headers, registries, client_location(request)
        )
        if request.method == hdrs.METH_HEAD:
            return await self._blobs.head(request, found.blob)
        return await self._blobs.get(
            request, found.blob, lambda each: self._reverse_proxy.absolute(each, found.url)
        )

    async def _resolve(self, request: web.BaseRequest) -> web.StreamResponse:
        registries = self._config.registry
        file, _ = files.parse_url(
            request.query, request.headers, registries, client_location(request)
        )
        return await self._resolver.handle(request, file)

    async def _mirror(self, request: web.BaseRequest, route: Route) -> web.StreamResponse:
        async def forward(request: web.BaseRequest) -> web.StreamResponse:
            return await self._reverse_proxy.mirror(request, _registry(route), route)

        try:
            match route:
                case BlobRoute(blob) if request.method == hdrs.METH_HEAD:
                    fetch_size = self._reverse_proxy.size if may_push(request) else None
                    return await self._blobs.head(request, blob, fetch_size)
                case BlobRoute(blob) if request.method == hdrs.METH_GET:
                    return await self._blobs.get(request, blob, forward)
                case ManifestRoute() if request.method in READ_METHODS:
                    return await self._manifests.handle(request, route, forward)
            response = await forward(request)
        except Denied as error:
            raise with_login_hint(error, request, route, _registry(route)) from error
        self._write_observer.forget_after_write(request, route, request.query, response.status)
        return response


def _registry(route: Route) -> str:
    match route:
        case PingRoute(registry) | CatalogRoute(registry):
            return registry
        case BlobRoute(blob):
            return blob.repository.registry
        case _:
            return route.repository.registry
