"""The proxy's listener: routes requests, renders errors as OCI JSON, serves the check image."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Protocol, Self, cast

from aiohttp import hdrs, web
from yarl import URL

from eagle_node.common.accepted import host_of
from eagle_node.common.check_image import (
    MANIFEST_TYPE,
    REPOSITORY,
    check_image,
    is_check_repository,
    is_check_tag,
)
from eagle_node.common.dial import DialPolicy, NamedBy
from eagle_node.common.errors import Denied, EagleError, Finding, Unavailable, Unverifiable
from eagle_node.common.http_server import (
    ACCEPT_BATCH,
    CONNECTION_BYTES,
    LISTENER_CONNECTIONS,
    Connections,
    HttpProtocol,
    HttpServer,
    csrf_error,
    file_limit_share,
)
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
from eagle_node.common.values import BoundedDict, Digest, digest_of, looks_like_digest, parse_digest
from eagle_node.config.config import Config
from eagle_node.proxy import files
from eagle_node.proxy.blobs import (
    API_VERSION,
    BlobHandler,
    Forward,
    client_location,
    credentials_of,
    downloads_without_proxy,
    head_response,
    may_push,
)
from eagle_node.proxy.files import ResolveHandler
from eagle_node.proxy.forward_proxy import UrlRules, requested_url
from eagle_node.proxy.logins import TOKEN_PATH, Client
from eagle_node.proxy.manifests import ManifestHandler
from eagle_node.proxy.reverse_proxy import ProxyForward, ReverseProxy, with_login_hint
from eagle_node.proxy.tls_intercept import INTERCEPTED_BYTES, ConnectHandler, InterceptedHost
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.connections import MAX_FIELD
from eagle_node.registry.endpoints import LOOP_HEADER
from eagle_node.registry.names import (
    READ_METHODS,
    BadName,
    BlobRef,
    ImageReference,
    OtherRoute,
    Repository,
    Route,
    check_path,
    oci_error,
    parse_route,
)

log = logging.getLogger(__name__)
_CLIENT_GONE = 499
"""nginx's status for a request whose client closed the connection."""
_HUB_PATH = re.compile(r"/api/(models|datasets|spaces|kernels|whoami-v2)\b|(/[^/?]+){1,3}/resolve/")
_BACKLOG = 1024
_CONNECT = b"CONNECT "
_MAX_HEAD_SIZE = 16 << 10
_FILE_SHARE = 4
"""Client connections may use the open-file limit divided by this."""
_SHUTDOWN_S = 3.0
"""Grace period for active requests, and for the first request of a new connection."""
_MAX_REASON_LENGTH = 200
"""Limits the parser's error message, which quotes the request."""
_MAX_TAGS = 64
"""Tags of the check image that are remembered. A check needs its tag only for seconds."""


class Mirror(Protocol):
    """Serves the clients of a kind of origin that has a protocol of its own, below one path."""

    path: str

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a request below `path`. Raises `EagleError`."""

    def serves(self, request: web.BaseRequest, url: URL, destination: URL) -> bool:
        """Whether it answers a proxy request for ``url``, which would go to ``destination``."""

    async def handle_proxied(
        self, request: web.BaseRequest, url: URL, destination: URL
    ) -> web.StreamResponse:
        """As `handle`, for a request that it `serves`."""

    def render(self, error: EagleError) -> tuple[int, dict[str, str], bytes]:
        """Status, headers and body of an error, as these clients expect them."""

    def ignores_status(self, request: web.BaseRequest) -> bool:
        """Whether the client would take the complete body of an error for a file."""

    async def aclose(self) -> None:
        """End its tasks, after the last request."""


class Proxy:
    """Mirror and forward proxy; an async context manager that listens."""

    def __init__(
        self,
        config: Config,
        listener: socket.socket,
        *,
        blobs: BlobHandler,
        manifests: ManifestHandler,
        resolver: ResolveHandler,
        hub: Mirror,
        registry_client: RegistryClient,
        targets: DialPolicy,
        tracer: Tracer | None = None,
        models_listener: socket.socket | None = None,
        mirror_listener: socket.socket | None = None,
    ) -> None:
        """``models_listener`` serves only the Hugging Face mirror, ``mirror_listener`` all."""
        self._models_listener = models_listener
        self._config = config
        self._listeners = [listener, mirror_listener] if mirror_listener else [listener]
        own = (config.proxy_listen.host.lower(),)
        self._names = own if is_loopback(bound_address(listener).host) else None
        self._blobs = blobs
        self._manifests = manifests
        self._resolver = resolver
        self._registry_client = registry_client
        self._tracer = tracer
        self._metrics = blobs.metrics
        self._pulls = blobs.pulls
        self._reverse_proxy = ReverseProxy(registry_client, self._metrics)
        self._hub = hub
        self._logins = manifests.logins
        self._rules = UrlRules(config)
        self._check_image = CheckImageHandler()
        self._connections = Connections(file_limit_share(_FILE_SHARE, maximum=LISTENER_CONNECTIONS))
        self._http = _Server(
            self._handle,
            self._connections,
            streamed=True,
            handler_cancellation=True,
            max_line_size=MAX_FIELD,
            max_field_size=MAX_FIELD,
            auto_decompress=False,  # request bodies are forwarded with their Content-Encoding
        )
        proxy_to = registry_client.endpoints.proxy_to
        self._connect = ConnectHandler(config, self._metrics, self._http, targets, proxy_to)
        self._resources = AsyncExitStack()

    async def __aenter__(self) -> Self:
        await self._connect.check()
        protocol = partial(_ProtocolDetector, self._http, self._connect, self._connections)
        listening = [await _serve(each, protocol) for each in self._listeners]
        self._resources.callback(self._pulls.close)
        self._resources.push_async_callback(self._hub.aclose)
        self._resources.push_async_callback(self._http.shutdown, _SHUTDOWN_S)
        self._resources.push_async_callback(self._connect.aclose)
        self._resources.push_async_callback(self._stop_listening, listening)
        if self._models_listener is not None:
            for_models = await _serve(
                self._models_listener, partial(self._http, is_models_only=True)
            )
            self._resources.callback(for_models.close)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._resources.aclose()

    def problems(self) -> Iterable[Finding]:
        """See `ConnectHandler.problems`."""
        return self._connect.problems()

    def is_idle(self) -> bool:
        """Whether the proxy could stop now without harm to a client."""
        if self._connections.expects_request(within_s=_SHUTDOWN_S):
            return False
        return self._connections.is_idle and self._pulls.is_idle and self._connect.is_idle

    def stop_accepting(self) -> None:
        """Leave new connections in the kernel's queue, for the next proxy on the same listeners."""
        for listener in filter(None, (*self._listeners, self._models_listener)):
            asyncio.get_running_loop().remove_reader(listener)

    async def _stop_listening(self, listening: list[asyncio.Server]) -> None:
        """Give active requests `_SHUTDOWN_S` to finish, then abort all connections at once.

        containerd 2 reads a layer over many connections. It falls back to the registry if a
        response is aborted, but fails if a new connection is refused first.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_SHUTDOWN_S):
                await self._connections.wait_idle()
        self._pulls.stop()
        for server in listening:
            server.close()
        self._connections.close_waiting()
        for connection in self._http.connections:
            transport = connection.transport
            if transport is not None and not transport.is_closing():
                transport.abort()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        request_id.set(valid_request_id(request.headers.get(REQUEST_ID_HEADER, "")))
        attributes = {"http.request.method": request.method, "eagle.request_id": request_id.get()}
        with serving(self._tracer, "client request", request.headers, attributes):
            return await self._respond(request)

    async def _respond(self, request: web.BaseRequest) -> web.StreamResponse:
        """Run the request's handler, render its error, and count the request."""
        kind = "other"
        status = 500
        started = monotonic()
        self._logins.recognize(request)
        try:
            kind, handling = self._dispatch(request)
            response = await handling
            status = response.status
            return response
        except EagleError as error:
            has_hub_path = _is_below(request.path, self._hub.path)
            is_hub_client = kind == "hub" or has_hub_path or _lacks_hub_path(request.raw_path)
            render = self._hub.render if is_hub_client else oci_error
            is_cut = is_hub_client and self._hub.ignores_status(request)
            response = _error_response(request, render(error), request_id.get(), is_cut=is_cut)
            status = response.status
            log.info("%s %s: %d %s", request.method, request.path, status, error)
            if status >= 500:
                note_failure(error)
            return response
        except (ConnectionError, TimeoutError, asyncio.CancelledError):
            status = _CLIENT_GONE
            raise
        finally:
            self._metrics.requests.labels(kind, str(status)).inc()
            seconds = monotonic() - started
            text = "%s %s: %d for %s in %.1f s"
            log.debug(text, request.method, request.path, status, request.remote, seconds)
            note({"eagle.kind": kind, "http.response.status_code": status})

    def _dispatch(self, request: web.BaseRequest) -> tuple[str, Awaitable[web.StreamResponse]]:
        """The kind of a request for the metrics, and the call of its handler."""
        method = request.method
        path = request.raw_path.partition("?")[0]
        is_models_only = cast(_Protocol, request.protocol).is_models_only
        is_for_hub = _is_below(path, self._hub.path)
        intercepted = cast(_Protocol, request.protocol).intercepted
        if intercepted is None and _lacks_hub_path(path):
            right = f"{request.scheme}://{request.host[:200]}{self._hub.path}"
            why = f"the hub's URL lacks {self._hub.path}: write HF_ENDPOINT={right}"
            raise BadName(why, code="UNSUPPORTED", status=400)
        if is_models_only and not is_for_hub:
            raise Denied("this port serves only /hf (--models-listen)", status=403, code="DENIED")
        if method == hdrs.METH_CONNECT:
            why = "a CONNECT must come first on a connection; make another one for it"
            raise BadName(why, code="UNSUPPORTED", status=501)
        if method == hdrs.METH_TRACE:  # RFC 9110 section 9.3.8
            why = "this node forwards no TRACE: its response may have the password of a proxy"
            raise BadName(why, code="UNSUPPORTED", status=405)
        if intercepted is not None or not path.startswith("/"):
            return self._dispatch_proxied(request, intercepted)
        if not path.startswith("/v2/"):  # the grammar of a registry's paths is stricter
            check_path(path)
        names = None if is_models_only else self._names
        if why := csrf_error(request, names=names):
            option = "--models-listen" if is_models_only else "--proxy-listen"
            raise Denied(f"{why} ({option})", status=403, code="DENIED")
        if (path == files.PATH and method in READ_METHODS) or (
            path == files.RESOLVE_PATH and method == hdrs.METH_POST
        ):
            return "file", self._file(request)
        if is_for_hub:
            return "hub", self._hub.handle(request)
        if path.startswith(TOKEN_PATH) and client_location(request) is NamedBy.THIS_HOST:
            return "other", self._logins.token(request, request.rel_url)
        route = parse_route(
            method,
            path,
            request.query,
            default_registry=self._config.default_registry,
            named_by=client_location(request),
        )
        return route.kind, self._mirror(request, route)

    def _dispatch_proxied(
        self, request: web.BaseRequest, intercepted: InterceptedHost | None
    ) -> tuple[str, Awaitable[web.StreamResponse]]:
        """As `_dispatch`, for a client that uses the node as its proxy.

        Requests of this cluster's nodes are only forwarded. The sender may be the very seeder that
        this node would ask.
        """
        url = requested_url(request, intercepted)
        if intercepted is None:
            registry = None if self._is_loop(request) else self._rules.registry_at(url)
            forward = partial(self._reverse_proxy.to_url, request, url)
            return "forward", self._forward_proxy(request, url, registry, forward)
        forward = partial(self._reverse_proxy.to_intercepted, request, url, intercepted)
        if intercepted.is_loop:
            return "intercepted", forward()
        if not url.raw_path.startswith("/v2/"):  # a hub is also a registry, for ollama
            destination = intercepted.destination(url)
            if self._hub.serves(request, url, destination):
                return "hub", self._hub.handle_proxied(request, url, destination)
        return "intercepted", self._forward_proxy(request, url, intercepted.registry, forward)

    def _is_loop(self, request: web.BaseRequest) -> bool:
        """Whether the request is from a node of this cluster."""
        return self._registry_client.endpoints.loop_token in request.headers.get(LOOP_HEADER, "")

    async def _mirror(self, request: web.BaseRequest, route: Route) -> web.StreamResponse:
        if (response := self._check_image.handle(request, route)) is not None:
            return response
        self._require_served(request, route)
        forward = partial(self._reverse_proxy.mirror, request, route)
        client = Client.of_mirror(request, route.registry)
        try:
            match route:
                case BlobRef() as blob if request.method == hdrs.METH_HEAD:
                    registry = self._registry_client if may_push(request) else None
                    with suppress(Unverifiable):
                        return await self._blobs.head(request, blob, registry)
                case BlobRef() as blob if request.method == hdrs.METH_GET:
                    return await self._blobs.get(request, blob, forward)
                case ImageReference() if request.method in READ_METHODS:
                    return await self._manifests.handle(request, route, forward, client)
                case OtherRoute("tags" | "referrers") if request.method == hdrs.METH_GET:
                    return await self._manifests.handle_list(request, route, forward, client)
            response = await forward()
        except Denied as error:
            raise with_login_hint(self._logins.for_client(client, error), request, route) from error
        self._invalidate(request, route, request.query, response)
        return response

    def _require_served(self, request: web.BaseRequest, route: Route) -> None:
        """Raise `Denied` for a request that the client is to send to its next host."""
        if self._is_loop(request):
            why = f"this node is a mirror of its own cluster, {self._config.cluster}"
            way_out = "remove that [[registry.mirror]], or give each cluster its own --cluster"
            raise Denied(f"{why}; {way_out}", status=508, code="UNSUPPORTED")
        if route.repository is not None:
            self._registry_client.endpoints.require_served(route.repository)

    async def _forward_proxy(
        self, request: web.BaseRequest, url: URL, registry: str | None, forward: ProxyForward
    ) -> web.StreamResponse:
        """Serve blobs and manifests like the mirror, and forward all other requests unchanged."""
        if registry is None:
            return await forward()
        if url.path.startswith(f"{TOKEN_PATH}{registry}/"):
            return await self._logins.token(request, url)
        client = Client.of_proxy(request, registry, url)
        if (request.method, url.path_qs) == (hdrs.METH_GET, "/v2/"):
            if hdrs.AUTHORIZATION in request.headers:
                return await self._logins.check(request, client, forward)
            return await self._logins.ping(request, client)
        try:
            return await self._to_registry(request, url, client, forward)
        except Denied as error:
            raise self._logins.for_client(client, error) from error

    async def _to_registry(
        self, request: web.BaseRequest, url: URL, client: Client, forward: Forward
    ) -> web.StreamResponse:
        registry = client.registry
        read = self._rules.route_at(registry, request.method, url, client.named_by)
        if read is not None and (response := self._check_image.handle(request, read)) is not None:
            return response
        repository = None if read is None else read.repository
        if repository is not None and not self._registry_client.endpoints.serves(repository):
            return await forward()
        match read:
            case BlobRef() as blob if request.method == hdrs.METH_HEAD:
                try:
                    # A 404 must not be cached: a push sends HEAD first, then uploads the blob.
                    return await forward()
                except Unavailable:
                    return await self._blobs.head(request, blob)
            case BlobRef() as blob if downloads_without_proxy(request):
                response = await forward()
                if response.status < 400:
                    why = "this version of ollama downloads layers without its proxy"
                    remedy = "name the node as its registry: see ollama in docs/models.md"
                    self._pulls.not_shared(str(blob.repository), why, remedy)
                return response
            case BlobRef() as blob:
                return await self._blobs.get(request, blob, forward)
            case ImageReference() as manifest:
                return await self._manifests.handle(request, manifest, forward, client)
            case OtherRoute("tags" | "referrers") as listed if request.method == hdrs.METH_GET:
                return await self._manifests.handle_list(request, listed, forward, client)
        response = await forward()
        for route in self._rules.writes_at(registry, request.method, url):
            self._invalidate(request, route, url.query, response)
        return response

    async def _file(self, request: web.BaseRequest) -> web.StreamResponse:
        named_by = client_location(request)
        file, url = files.parse_url(request.query, request.headers, self._config.registry, named_by)
        if request.method == hdrs.METH_POST:
            return await self._resolver.handle(request, file)
        blob = file.blob(parse_digest(request.query.get("digest", "")))
        if request.method == hdrs.METH_HEAD:
            return await self._blobs.head(request, blob)
        forward = partial(self._reverse_proxy.to_url, request, url)
        fetched_from = self._resolver.take_source(blob.digest)
        return await self._blobs.get(request, blob, forward, fetched_from)

    def _invalidate(
        self,
        request: web.BaseRequest,
        route: Route,
        query: Mapping[str, str],
        response: web.StreamResponse,
    ) -> None:
        """Forget what a forwarded request has changed, if it was a successful write.

        ``query`` is that of the URL at the registry.
        """
        if request.method in READ_METHODS or not 200 <= response.status < 300:
            return
        forget = self._blobs.authorizations.forget
        credentials = credentials_of(request)
        match route:
            case ImageReference(repository, reference):
                self._manifests.manifests.invalidate(repository, reference)
                if request.method == hdrs.METH_PUT:
                    self._pulls.pushed(route)
                    if digest := response.headers.get("Docker-Content-Digest"):
                        self._pulls.pushed(ImageReference(repository, Digest(digest)))
            case OtherRoute("upload", repository=Repository() as repository):
                for name in ("digest", "mount"):
                    digest = query.get(name, "")
                    if looks_like_digest(digest):
                        forget(BlobRef(repository, parse_digest(digest)), credentials)
            case BlobRef() as blob:
                forget(blob, credentials)


async def _serve(
    listener: socket.socket, protocol: Callable[[], asyncio.Protocol]
) -> asyncio.Server:
    """The ``backlog`` of asyncio is also its batch, so the kernel's queue is set afterwards."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(protocol, sock=listener, backlog=ACCEPT_BATCH)
    listener.listen(_BACKLOG)
    return server


class _ProtocolDetector(asyncio.Protocol):
    """Reads the start of a connection, then hands it to ``http``, or a ``CONNECT`` to ``connect``.

    aiohttp cannot give a connection back once it has read from it.
    """

    def __init__(self, http: _Server, connect: ConnectHandler, connections: Connections) -> None:
        self._http = http
        self._connect = connect
        self._connections = connections
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        host = host_of(transport.get_extra_info("socket"))
        self._connections.opened(self, host, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if not _CONNECT.startswith(self._received[: len(_CONNECT)]):
            self._connections.closed(self)
            http = self._http()
            self._transport.set_protocol(http)
            http.connection_made(self._transport)
            http.data_received(self._received)
        elif b"\r\n\r\n" in self._received or len(self._received) > _MAX_HEAD_SIZE:
            self._connections.closed(self)
            self._connect.begin(self._transport, self._received)
        else:
            self._connections.resize(self, CONNECTION_BYTES + len(self._received))

    def connection_lost(self, _: Exception | None) -> None:
        self._connections.closed(self)


class _Server(HttpServer):
    def __call__(
        self, intercepted: InterceptedHost | None = None, *, is_models_only: bool = False
    ) -> _Protocol:
        protocol = _Protocol(self, self._open, loop=self._loop, **self._kwargs)
        protocol.intercepted = intercepted
        protocol.is_models_only = is_models_only
        if intercepted is not None:
            protocol.idle_bytes = INTERCEPTED_BYTES
        return protocol


class _Protocol(HttpProtocol):
    """One HTTP connection."""

    intercepted: InterceptedHost | None
    is_models_only: bool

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
            error = BadName(f"malformed HTTP request: {reason}", code="UNSUPPORTED", status=status)
            log.info("request from %s: %d %s", request.remote, status, error)
        else:
            error = EagleError("internal error; see this node's log")
            log.error("request from %s failed (%s)", request.remote, identifier, exc_info=exc)
        response = _error_response(request, oci_error(error), identifier)
        response.force_close()
        return response


def _is_below(path: str, top: str) -> bool:
    return path == top or path.startswith(f"{top}/")


def _lacks_hub_path(path: str) -> bool:
    """Whether ``path`` is one of a hub, but begins at the node's root."""
    return bool(_HUB_PATH.match(path)) and not path.startswith(("/v2/", "/hf/", "/eagle/"))


def _error_response(
    request: web.BaseRequest,
    rendered: tuple[int, dict[str, str], bytes],
    identifier: str,
    *,
    is_cut: bool = False,
) -> web.Response:
    """If it ``is_cut``, the connection closes one byte before the announced end of the body."""
    status, headers, body = rendered
    headers[REQUEST_ID_HEADER] = identifier
    is_head = request.method == hdrs.METH_HEAD
    response = web.Response(status=status, headers=headers, body=None if is_head else body)
    if is_cut:
        response.headers[hdrs.CONTENT_LENGTH] = str(len(body) + 1)
        response.force_close()
    return response


def _local_port(request: web.BaseRequest) -> int:
    """The port at which a request has arrived; 0 if its client has gone."""
    name = request.get_extra_info("sockname")
    return int(name[1]) if name else 0


class CheckImageHandler:
    """Serves the reserved repository of the check image, under every registry name.

    Its tag list contains the tags whose config was pulled through the same port. So a check tells
    which of the proxy's ports a runtime uses.
    """

    def __init__(self) -> None:
        self._blobs: BoundedDict[Digest, tuple[bytes, str]] = BoundedDict(3 * _MAX_TAGS)
        """The content and the tag of each manifest, config and layer."""
        self._pulled: BoundedDict[str, int] = BoundedDict(_MAX_TAGS)
        """The local port of each tag."""

    def handle(self, request: web.BaseRequest, route: Route) -> web.StreamResponse | None:
        """The response, or None if the request is not for the check image. Raises `Denied`."""
        if request.method not in READ_METHODS:
            return None
        match route:
            case OtherRoute("tags", repository=Repository(name=name)) if name == REPOSITORY:
                port = _local_port(request)
                tags = [tag for tag, used in self._pulled.items() if used == port]
                return web.json_response({"name": REPOSITORY, "tags": tags})
            case ImageReference(repository, reference) if is_check_repository(repository.name):
                if reference.endswith(".sig"):  # podman may ask, and fails at a registry's 401
                    why = "the check image has no signature"
                    raise Denied(why, status=404, code="MANIFEST_UNKNOWN")
                digest = self._add(reference) if is_check_tag(reference) else Digest(reference)
                return self._respond(request, digest, MANIFEST_TYPE)
            case BlobRef() as blob if is_check_repository(blob.repository.name):
                return self._respond(request, blob.digest, "application/octet-stream")
        return None

    def _add(self, tag: str) -> Digest:
        image = check_image(tag)
        for content in (image.manifest, image.config, image.layer):
            self._blobs[digest_of(content)] = (content, tag)
        return digest_of(image.manifest)

    def _respond(
        self, request: web.BaseRequest, digest: Digest, media_type: str
    ) -> web.StreamResponse | None:
        if digest not in self._blobs:
            return None
        content, tag = self._blobs[digest]
        headers = {hdrs.CONTENT_TYPE: media_type, "Docker-Content-Digest": digest, **API_VERSION}
        if request.method == hdrs.METH_HEAD:
            return head_response(headers, len(content))
        if content == check_image(tag).config:
            self._pulled[tag] = _local_port(request)
        return web.Response(headers=headers, body=content)
