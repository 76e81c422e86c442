"""Handlers and access control of the control API. Errors are problem documents (RFC 9457).

`api.access` says what a caller may do. No cross-origin request of a browser is allowed
(`common.http_server`).
"""

from __future__ import annotations

import asyncio
import gzip
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import ClientError, ClientResponse, ClientSession, ClientTimeout, hdrs, web
from msgspec import Struct
from yarl import URL

from eagle_node.api.access import Access, AccessPolicy, public_problem, without_names
from eagle_node.api.events import EventLog
from eagle_node.api.routes import (
    NODE_PREFIX,
    ROUTES,
    SOCKET_FILE,
    EventQuery,
    Route,
    openapi_document,
)
from eagle_node.api.schema import EVENT_KINDS, Health, Members, Problem, Readiness, decode
from eagle_node.common import errors
from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.http_server import csrf_error, json_response
from eagle_node.common.metrics import Metrics, accepts_gzip, choose_format
from eagle_node.common.net import error_text
from eagle_node.common.text import MASK, register_secret, without_secrets
from eagle_node.common.tracing import REQUEST_ID_HEADER, request_id, valid_request_id

log = logging.getLogger(__name__)
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
RouteHandler = Callable[[Route, web.Request], Awaitable[web.StreamResponse]]
_NEEDS_TOKEN = (
    "this API needs the token in the node's --api-token-file: run the command as root on its host, "
    "give it --api-token-file (EAGLE_NODE_API_TOKEN_FILE), or send the header Authorization: "
    "Bearer TOKEN"
)
_NEEDS_ROOT = (
    "this needs root: run the command with sudo, or as the node's user; programs use the socket "
    f"{SOCKET_FILE} in the node's data directory"
)
_EVENT_STREAM = "text/event-stream"
_PROBLEM = "application/problem+json"
_MAX_BODY_BYTES = 64 * 1024
_KEEPALIVE = b": beat\n\n"
_KEEPALIVE_S = 10.0
"""An idle event stream gets the comment `_KEEPALIVE` at this interval."""
_GZIP_LEVEL = 1
"""A scrape of 20 KB shrinks to a tenth within a millisecond."""


class ApiError(EagleError):
    """An error with the HTTP status to respond with."""

    def __init__(
        self, message: str, *, status: int, headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers


def build_api(
    node: Any, metrics: Metrics, events: EventLog, *, policy: AccessPolicy, ask_node: RouteHandler
) -> web.Application:
    """The aiohttp application of the control API; ``ask_node`` answers ``/v1/nodes/…``.

    ``node`` has ``problems``, and a method for each other JSON route, named like the route. Its
    arguments are the path parameters (``job`` is an int), the query and the body. It may raise
    `ApiError`, `UsageError` (400) and `Unavailable` (503).
    """

    async def openapi(_: web.Request) -> web.Response:
        return json_response(openapi_document())

    async def members(_: web.Request) -> web.Response:
        return json_response(Members(members=(await node.status()).cluster.members))

    async def close_events(_: web.Application) -> None:
        events.close()

    handlers: dict[str, Handler] = {
        "healthz": _healthz,
        "readyz": partial(_readyz, node, policy),
        "metrics": partial(_metrics, node, metrics),
        "openapi": openapi,
        "members": members,
        "events": partial(_stream_events, events),
    }
    app = json_app(partial(_authorize, policy), _MAX_BODY_BYTES)
    for route in ROUTES:
        handler = handlers.get(route.name)
        if handler is None:
            handler = partial(_answer, route, getattr(node, route.name), policy)
        app.router.add_route(route.method, route.path, handler)
        if route.method == "GET" and route.name != "events":
            app.router.add_route("HEAD", route.path, handler)
    add_forwarded_routes(app, NODE_PREFIX, ask_node)
    app.on_shutdown.append(close_events)
    return app


def build_metrics_api(node: Any, metrics: Metrics) -> web.Application:
    """The application of ``--metrics-listen``: metrics and health checks, for everybody."""

    async def authorize(request: web.Request) -> None:
        if why := csrf_error(request, names=None, has_pages=True):
            raise ApiError(why, status=403)

    app = json_app(authorize, _MAX_BODY_BYTES)
    app.router.add_get("/healthz", _healthz)
    app.router.add_get("/readyz", partial(_readyz, node, AccessPolicy(anonymous=Access.HEALTH)))
    app.router.add_get("/metrics", partial(_metrics, node, metrics))
    return app


def add_forwarded_routes(app: web.Application, prefix: str, forward: RouteHandler) -> None:
    """Add each route of the control API below ``prefix``. No other path reaches ``forward``."""
    for route in ROUTES:
        app.router.add_route(route.method, prefix + route.path, partial(forward, route))


async def _answer(
    route: Route, method: Callable[..., Any], policy: AccessPolicy, request: web.Request
) -> web.Response:
    """Answer with the document that a method of the node returns."""
    parts = request.match_info.items()
    arguments: list[Any] = [int(part) if name == "job" else part for name, part in parts]
    if route.query is not None:
        arguments.append(parse_query(request.query, route.query))
    if route.body is not None:
        try:
            arguments.append(decode(await request.read(), route.body))
        except ValueError as error:
            known = ", ".join(route.body.__struct_fields__)
            raise UsageError(f"invalid body: {error}; the fields are {known}") from error
    document = await method(*arguments)
    if policy.access_of(request) < Access.FULL:
        document = without_names(document)
    response = json_response(document, route.status)
    if route.status == HTTPStatus.ACCEPTED:
        response.headers[hdrs.LOCATION] = f"{request.path}/{document.id}"
    return response


def parse_query[Q: Struct](query: Mapping[str, str], kind: type[Q]) -> Q:
    """Parse a query string into ``kind``. Raises `UsageError`."""
    try:
        return msgspec.convert(dict(query), kind, strict=False)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise UsageError(f"invalid query: {error}; see /v1/openapi.json") from error


async def _healthz(_: web.Request) -> web.Response:
    return json_response(Health(healthy=True))


async def _readyz(node: Any, policy: AccessPolicy, request: web.Request) -> web.Response:
    """`Access.HEALTH` gets no warnings, and only `Access.FULL` gets private names."""
    access = policy.access_of(request)
    found = await node.problems()
    if access < Access.FULL:
        found = [public_problem(each) for each in found]
    shown = tuple(each for each in found if each.level == "error" or access > Access.HEALTH)
    reasons = tuple(each.text for each in found if each.level == "error")
    readiness = Readiness(ready=not reasons, reasons=reasons, problems=shown)
    if readiness.ready:
        return json_response(readiness)
    return _problem(request, 503, "; ".join(reasons), **msgspec.to_builtins(readiness))


async def _metrics(node: Any, metrics: Metrics, request: web.Request) -> web.Response:
    """Several lines of a header count as one list (RFC 9110 section 5.3)."""
    form = choose_format(", ".join(request.headers.getall(hdrs.ACCEPT, ())))
    metrics.set_problems(each.subject for each in await node.problems())
    body = metrics.exposition(form)
    headers = {hdrs.CONTENT_TYPE: form.value, hdrs.VARY: "Accept, Accept-Encoding"}
    if accepts_gzip(", ".join(request.headers.getall(hdrs.ACCEPT_ENCODING, ()))):
        body = gzip.compress(body, _GZIP_LEVEL)
        headers[hdrs.CONTENT_ENCODING] = "gzip"
    return web.Response(body=body, headers=headers)


async def _stream_events(events: EventLog, request: web.Request) -> web.StreamResponse:
    """Server-sent events (WHATWG HTML, section 9.2), until the client or the node stops."""
    query = parse_query(request.query, EventQuery)
    kinds = set(filter(None, query.kinds.split(",")))
    if unknown := sorted(kinds - set(EVENT_KINDS)):
        raise UsageError(f"kinds: {unknown[0][:40]!r} is not one of {', '.join(EVENT_KINDS)}")
    after = request.headers.get(hdrs.LAST_EVENT_ID) or query.after
    headers = {hdrs.CONTENT_TYPE: _EVENT_STREAM, hdrs.CACHE_CONTROL: "no-cache"}
    response = web.StreamResponse(headers=headers)
    subscribed = events.subscribed(after=after, replay=query.replay)
    with suppress(ConnectionResetError), subscribed as queue:
        await response.prepare(request)
        await response.write(_KEEPALIVE)
        while True:
            try:
                async with asyncio.timeout(_KEEPALIVE_S):
                    event = await queue.get()
            except TimeoutError:
                await response.write(_KEEPALIVE)
                continue
            if event is None:
                break
            if not kinds or event.kind in kinds or event.kind == "events-missed":
                head = (f"id: {event.id}\n" if event.id else "") + f"event: {event.kind}\ndata: "
                await response.write(head.encode() + msgspec.json.encode(event) + b"\n\n")
    return response


_TOKEN_IN_PATH = re.compile(r"\A(/+t/+)[^/]+")
"""Matches ``/t/TOKEN/v1/notifications``. It is masked because senders log responses."""


def json_app(
    authorize: Callable[[web.Request], Awaitable[None]], max_body_bytes: int
) -> web.Application:
    """An application with request ids and problem documents. ``authorize`` raises `ApiError`."""

    @web.middleware
    async def admit(request: web.Request, handler: Handler) -> web.StreamResponse:
        request_id.set(valid_request_id(request.headers.get(REQUEST_ID_HEADER, "")))
        await authorize(request)
        return await handler(request)

    async def add_request_id(_: web.Request, response: web.StreamResponse) -> None:
        if name := request_id.get():
            response.headers[REQUEST_ID_HEADER] = name

    app = web.Application(middlewares=[_problems, admit], client_max_size=max_body_bytes)
    app.on_response_prepare.append(add_request_id)
    return app


@web.middleware
async def _problems(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn router errors and `EagleError` into problem documents."""
    try:
        return await handler(request)
    except web.HTTPMethodNotAllowed as error:
        allowed = ", ".join(sorted(error.allowed_methods))
        detail = f"{_shown_path(request)} does not take {request.method}, only {allowed}"
        return _problem(request, 405, detail, {hdrs.ALLOW: allowed})
    except web.HTTPNotFound:
        return _problem(request, 404, f"there is no {_shown_path(request)} here")
    except web.HTTPRequestEntityTooLarge:
        return _problem(request, 413, "the body is too large")
    except ApiError as error:
        return _problem(request, error.status, str(error), error.headers)
    except (UsageError, errors.BadDigest) as error:
        return _problem(request, 400, str(error))
    except errors.Denied as error:  # by a registry; 401 would blame the caller's token
        return _problem(request, 403 if error.status == 401 else error.status, str(error))
    except EagleError as error:
        return _problem(request, 503, str(error))


def _problem(
    request: web.Request,
    status: int,
    detail: str,
    headers: Mapping[str, str] | None = None,
    **extensions: object,
) -> web.Response:
    """A problem document; ``extensions`` are additional members (RFC 9457 section 3.2)."""
    problem = Problem(
        type="about:blank",
        title=HTTPStatus(status).phrase,
        status=status,
        detail=without_secrets(detail),
        instance=_shown_path(request),
        request_id=request_id.get(),
    )
    body = msgspec.json.encode(msgspec.to_builtins(problem) | extensions)
    return web.Response(body=body, status=status, content_type=_PROBLEM, headers=headers)


def _shown_path(request: web.Request) -> str:
    return without_secrets(_TOKEN_IN_PATH.sub(rf"\1{MASK}", request.path))


def read_token(path: Path) -> str:
    """The token in a file, kept out of logs from now on; `UsageError` when there is none."""
    try:
        token = path.read_text(errors="replace").strip()
    except OSError as error:
        raise UsageError(f"cannot read the token in {path}: {error.strerror}") from error
    if not (token and token.isascii() and token.isprintable()) or " " in token:
        raise UsageError(f"{path} holds no token: write one word of printable ASCII")
    register_secret(token)
    return token


async def _authorize(policy: AccessPolicy, request: web.Request) -> None:
    """Check origin, rights and content type."""
    is_open = policy.anonymous > Access.HEALTH and not policy.is_socket
    needs_local_name = is_open and not policy.has_token(request)
    names = () if needs_local_name else None
    if why := csrf_error(request, names=names, has_pages=True):
        raise ApiError(f"{why} (--api-token-file)" if needs_local_name else why, status=403)
    if policy.access_of(request) < Access.needed_for(request.method, request.path):
        if policy.token() is None:
            raise ApiError(_NEEDS_ROOT, status=403)
        challenge: dict[str, str] = {hdrs.WWW_AUTHENTICATE: 'Bearer realm="eagle-node"'}
        raise ApiError(_NEEDS_TOKEN, status=401, headers=challenge)
    is_routed = request.match_info.http_exception is None
    if is_routed and request.method == "POST" and request.content_type != "application/json":
        raise ApiError("the body must be application/json", status=415)


MAX_FORWARDED_REQUESTS = 64
"""Concurrent forwarded requests, including event streams."""
MAX_RESPONSE_BYTES = 32 << 20
"""A page of 500 blobs has 300 KB. Event streams have no limit."""
_TIMEOUTS_S = {hdrs.METH_GET: 10.0, hdrs.METH_POST: 600.0}
"""Verifying a large blob takes minutes."""
_CONNECT_S = 5.0
_REQUEST_HEADERS = ("Accept", "Accept-Encoding", "Authorization", "Content-Type", "Last-Event-ID")
_RESPONSE_HEADERS = (
    hdrs.CONTENT_TYPE,
    hdrs.CONTENT_ENCODING,
    hdrs.CACHE_CONTROL,
    hdrs.VARY,
    hdrs.WWW_AUTHENTICATE,
    hdrs.RETRY_AFTER,
)


class Forwarder:
    """Forwards requests with ``session``, which must not decompress responses."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._slots = asyncio.Semaphore(MAX_FORWARDED_REQUESTS)

    async def forward(
        self,
        route: Route,
        request: web.Request,
        base: str,
        *,
        to: str,
        added: Mapping[str, str] | None = None,
    ) -> web.StreamResponse:
        """Forward ``request`` to the same route of the API at the URL ``base``.

        The path is built from ``route``, never copied from the request. ``to`` names the target in
        errors. ``added`` are headers that replace the caller's. Raises `NoAnswer`, or `ApiError` if
        too many requests are running.
        """
        if self._slots.locked():
            raise ApiError("too many requests for other nodes at a time; try again", status=503)
        url = URL(base + route.path_with(request.match_info), encoded=True)
        headers = {n: request.headers[n] for n in _REQUEST_HEADERS if n in request.headers}
        headers[REQUEST_ID_HEADER] = request_id.get()
        headers.update(added or {})
        is_stream = _EVENT_STREAM in route.media_types
        silence_s = 3 * _KEEPALIVE_S if is_stream else None
        deadline = asyncio.get_running_loop().time() + _TIMEOUTS_S[route.method]
        async with self._slots:
            try:
                async with asyncio.timeout_at(deadline):
                    answer = await self._session.request(
                        route.method,
                        url.with_query(request.query),
                        data=await request.read() or None,
                        headers=headers,
                        timeout=ClientTimeout(sock_connect=_CONNECT_S, sock_read=silence_s),
                        allow_redirects=False,
                    )
            except (ClientError, TimeoutError) as error:
                raise errors.NoAnswer(f"{to} does not answer: {error_text(error)}") from error
            async with answer:
                return await _relay(answer, request, to, None if is_stream else deadline)


async def _relay(
    answer: ClientResponse, request: web.Request, to: str, deadline: float | None
) -> web.StreamResponse:
    """Pass on the answer of ``to``. A broken or oversized body closes the caller's connection."""
    passed = {n: answer.headers[n] for n in _RESPONSE_HEADERS if n in answer.headers}
    response = web.StreamResponse(status=answer.status, headers=passed)
    left = MAX_RESPONSE_BYTES
    with suppress(ClientError, TimeoutError):
        async with asyncio.timeout_at(deadline):
            await response.prepare(request)
            async for chunk in answer.content.iter_any():
                left -= 0 if answer.content_type == _EVENT_STREAM else len(chunk)
                if left < 0:
                    log.warning("%s answers more than %d MiB", to, MAX_RESPONSE_BYTES >> 20)
                    break
                await response.write(chunk)
            else:
                return response
    if request.transport is not None:
        request.transport.close()
    return response
