"""Handlers and access control of the control API. Errors are problem documents (RFC 9457).

With a token, callers must send it. Without one, the API listens on loopback and allows every local
process, but no cross-origin request of a browser (`common.http_server`).
"""

from __future__ import annotations

import asyncio
import gzip
import hmac
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from aiohttp import ClientError, ClientSession, ClientTimeout, hdrs, web
from aiohttp.typedefs import Middleware
from msgspec import Struct
from yarl import URL

from eagle_node.api.events import EventLog, encode_event
from eagle_node.api.routes import ROUTES, EventQuery, Route, openapi_document
from eagle_node.api.schema import EVENT_KINDS, Health, Members, Problem, Readiness, decode
from eagle_node.common.errors import (
    BadDigest,
    Denied,
    EagleError,
    NoAnswer,
    Unavailable,
    UsageError,
)
from eagle_node.common.http_server import csrf_error
from eagle_node.common.metrics import Metrics, accepts_gzip, choose_format
from eagle_node.common.net import error_text
from eagle_node.common.text import MASK, register_secret, without_secrets
from eagle_node.common.tracing import REQUEST_ID_HEADER, request_id, valid_request_id

CONTENT_TYPE = "application/problem+json"
EVENT_STREAM = "text/event-stream"
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
AskNode = Callable[[str, str, web.Request], Awaitable[web.StreamResponse]]
"""Forwards a request; takes the node (name, address or id) and the API path."""

_TOKEN_IN_PATH = re.compile(r"\A(/+t/+)[^/]+")
"""Matches ``/t/TOKEN/v1/notifications``. It is masked because senders log responses."""


class ApiError(EagleError):
    """An error with the HTTP status to respond with."""

    def __init__(
        self, message: str, *, status: int, headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers


def shown_path(request: web.Request) -> str:
    """The request path with a webhook token masked."""
    return without_secrets(_TOKEN_IN_PATH.sub(rf"\1{MASK}", request.path))


def problem_response(
    request: web.Request,
    status: int,
    detail: str,
    *,
    headers: Mapping[str, str] | None = None,
    extensions: Mapping[str, object] | None = None,
) -> web.Response:
    """A problem document; ``extensions`` are additional members (RFC 9457 section 3.2)."""
    problem = Problem(
        type="about:blank",
        title=HTTPStatus(status).phrase,
        status=status,
        detail=without_secrets(detail),
        instance=shown_path(request),
        request_id=request_id.get(),
    )
    body = msgspec.json.encode({**msgspec.to_builtins(problem), **(extensions or {})})
    return web.Response(body=body, status=status, content_type=CONTENT_TYPE, headers=headers)


@web.middleware
async def problems(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn router errors and `EagleError` into problem documents."""
    try:
        return await handler(request)
    except web.HTTPMethodNotAllowed as error:
        allowed = ", ".join(sorted(error.allowed_methods))
        detail = f"{shown_path(request)} does not take {request.method}, only {allowed}"
        return problem_response(request, error.status, detail, headers={"Allow": allowed})
    except web.HTTPNotFound as error:
        return problem_response(request, error.status, f"there is no {shown_path(request)} here")
    except web.HTTPRequestEntityTooLarge as error:
        return problem_response(request, error.status, "the body is too large")
    except EagleError as error:
        headers = error.headers if isinstance(error, ApiError) else None
        return problem_response(request, _status_of(error), str(error), headers=headers)


def _status_of(error: EagleError) -> int:
    match error:
        case ApiError():
            return error.status
        case UsageError() | BadDigest():
            return 400
        case Denied() if error.status in (401, 403):
            # A registry refuses the node; 401 would blame the caller's token.
            return 403
        case Denied():
            return error.status
    return 503


def read_token(path: Path) -> str:
    """The token in a file, kept out of logs from now on; `UsageError` when there is none."""
    try:
        token = path.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"cannot read the API token in {path}: {error}") from error
    if not token or not token.isprintable() or " " in token:
        raise UsageError(f"{path} holds no API token: one line of printable characters")
    register_secret(token)
    return token


_PUBLIC_PATHS = frozenset(route.path for route in ROUTES if route.open)
_SAFE = ("GET", "HEAD")
_CHALLENGE = {"WWW-Authenticate": 'Bearer realm="eagle-node"'}


def guard(token: str | None) -> Middleware:
    """Middleware that checks origin, content type and, unless it is None, ``token``."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        names = () if token is None else None
        if why := csrf_error(request.method, request.headers, names=names, has_pages=True):
            raise ApiError(f"{why} (--api-token-file)" if token is None else why, status=403)
        if (
            token is not None
            and request.path not in _PUBLIC_PATHS
            and not _has_token(request, token)
        ):
            raise ApiError(
                "this API needs its token: Authorization: Bearer TOKEN, with the one in the node's "
                "--api-token-file",
                status=401,
                headers=_CHALLENGE,
            )
        routed = request.match_info.http_exception is None
        if routed and request.method not in _SAFE and request.content_type != "application/json":
            raise ApiError("the body must be application/json", status=415)
        return await handler(request)

    return check


def _has_token(request: web.Request, token: str) -> bool:
    scheme, _, shown = request.headers.get(hdrs.AUTHORIZATION, "").partition(" ")
    same = hmac.compare_digest(shown.strip().encode(errors="replace"), token.encode())
    return scheme.lower() == "bearer" and same


_REQUEST_ID = web.RequestKey("eagle_node.request_id", str)


def add_request_ids(app: web.Application) -> None:
    """Set `request_id` for every request of ``app``, and return it in a response header."""
    app.middlewares.insert(0, _set_request_id)
    app.on_response_prepare.append(_add_request_id_header)


@web.middleware
async def _set_request_id(request: web.Request, handler: Handler) -> web.StreamResponse:
    name = valid_request_id(request.headers.get(REQUEST_ID_HEADER, ""))
    request[_REQUEST_ID] = name
    request_id.set(name)
    return await handler(request)


async def _add_request_id_header(request: web.Request, response: web.StreamResponse) -> None:
    if _REQUEST_ID in request:
        response.headers[REQUEST_ID_HEADER] = request[_REQUEST_ID]


VIA = "eagle-node"
"""The ``Via`` name of forwarded requests (RFC 9110 section 7.6.3)."""
MAX_FORWARDED_REQUESTS = 64
"""Concurrent forwarded requests, including event streams."""
MAX_RESPONSE_BYTES = 32 << 20
"""A page of 500 blobs has 300 KB. Event streams have no limit."""
_CONNECT_TIMEOUT_S = 5.0
_GET_TIMEOUT_S = 10.0
_POST_TIMEOUT_S = 600.0
"""Verifying a large blob takes minutes."""
_EVENT_TIMEOUT_S = 30.0
"""Three missed keep-alives."""
_REQUEST_HEADERS = (
    hdrs.ACCEPT,
    hdrs.ACCEPT_ENCODING,
    hdrs.AUTHORIZATION,
    hdrs.CONTENT_TYPE,
    "Last-Event-ID",
)
_RESPONSE_HEADERS = (
    *(hdrs.CONTENT_TYPE, hdrs.CONTENT_ENCODING, hdrs.CACHE_CONTROL, hdrs.VARY),
    *(hdrs.WWW_AUTHENTICATE, hdrs.RETRY_AFTER),
)


class Forwarder:
    """Forwards requests with ``session``, which must not decompress responses."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._slots = asyncio.Semaphore(MAX_FORWARDED_REQUESTS)

    async def forward(
        self, request: web.Request, url: URL, *, to: str, via: bool = False
    ) -> web.StreamResponse:
        """Forward ``request`` to ``url``; ``to`` names the target in errors."""
        if self._slots.locked():
            raise ApiError("too many requests for other nodes at a time; try again", status=503)
        headers = {
            name: request.headers[name] for name in _REQUEST_HEADERS if name in request.headers
        }
        headers[REQUEST_ID_HEADER] = request_id.get()
        if via:
            headers[hdrs.VIA] = f"1.1 {VIA}"
        async with self._slots:
            try:
                async with self._session.request(
                    request.method,
                    url.with_query(request.query),
                    data=await request.read() or None,
                    headers=headers,
                    timeout=_timeout(request),
                    allow_redirects=False,
                ) as answer:
                    passed = {
                        n: answer.headers[n] for n in _RESPONSE_HEADERS if n in answer.headers
                    }
                    response = web.StreamResponse(status=answer.status, headers=passed)
                    await response.prepare(request)
                    left = MAX_RESPONSE_BYTES
                    async for chunk in answer.content.iter_any():
                        left -= 0 if answer.content_type == EVENT_STREAM else len(chunk)
                        if left < 0:
                            raise Unavailable(
                                f"{to} answers more than {MAX_RESPONSE_BYTES >> 20} MiB"
                            )
                        await response.write(chunk)
                    return response
            except (ClientError, TimeoutError) as error:
                raise NoAnswer(f"{to} does not answer: {error_text(error)}") from error


def _timeout(request: web.Request) -> ClientTimeout:
    if request.path.endswith("/v1/events"):
        return ClientTimeout(
            total=None, sock_connect=_CONNECT_TIMEOUT_S, sock_read=_EVENT_TIMEOUT_S
        )
    total = _GET_TIMEOUT_S if request.method == hdrs.METH_GET else _POST_TIMEOUT_S
    return ClientTimeout(total=total, sock_connect=_CONNECT_TIMEOUT_S)


KEEPALIVE_S = 10.0
"""Interval of keep-alives in an idle event stream."""
_KEEPALIVE = b": beat\n\n"
"""A comment (WHATWG HTML, section 9.2)."""
Q = TypeVar("Q", bound=Struct)


async def stream_events(request: web.Request, events: EventLog) -> web.StreamResponse:
    """Events until the listener goes away or the node stops; `UsageError` for an unknown kind."""
    query = parse_query(request.query, EventQuery)
    kinds = frozenset(filter(None, query.kinds.split(",")))
    if unknown := sorted(kinds - set(EVENT_KINDS)):
        raise UsageError(f"kinds: {unknown[0][:40]!r} is not one of {', '.join(EVENT_KINDS)}")
    after = request.headers.get("Last-Event-ID") or query.after
    response = web.StreamResponse(
        headers={hdrs.CONTENT_TYPE: EVENT_STREAM, hdrs.CACHE_CONTROL: "no-cache"}
    )
    subscribed = events.subscribed(after=after, replay=query.replay)
    with suppress(ConnectionResetError), subscribed as subscription:  # the listener went away
        await response.prepare(request)
        await response.write(_KEEPALIVE)
        while not subscription.ended:
            event = await subscription.next(KEEPALIVE_S)
            if event is None:
                await response.write(_KEEPALIVE)
            elif not kinds or event.kind in kinds or event.kind == "events-missed":
                await response.write(encode_event(event))
    return response


_MAX_BODY = 64 * 1024
"""Bytes of a request body."""
_GZIP_LEVEL = 1
"""A scrape of 20 KB shrinks to a tenth within a millisecond."""


def build_api(
    node: Any,
    metrics: Metrics,
    *,
    events: EventLog | None = None,
    token: str | None = None,
    ask_node: AskNode | None = None,
) -> web.Application:
    """The aiohttp application of the control API.

    ``node`` has a method for each JSON route, named like the route. Its arguments are the path
    parameters (``job`` is an int), the query and the body. It may raise `ApiError`, `UsageError`
    (400) and `Unavailable` (503).
    """
    events = events or EventLog()
    handlers = _Handlers(node, metrics, events, ask_node, token)
    app = web.Application(middlewares=[problems, guard(token)], client_max_size=_MAX_BODY)
    add_request_ids(app)
    for route in ROUTES:
        handler = getattr(handlers, route.name, None) or _document(route, getattr(node, route.name))
        app.router.add_route(route.method, route.path, handler)
        if route.method == "GET" and route.name != "events":
            app.router.add_route("HEAD", route.path, handler)

    async def close_events(_: web.Application) -> None:
        events.close()

    app.on_shutdown.append(close_events)
    return app


def _document(route: Route, answer: Callable[..., Awaitable[Any]]) -> Handler:
    """Answers a route with the document that ``answer`` gives."""

    async def handle(request: web.Request) -> web.Response:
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
        document = await answer(*arguments)
        headers = {}
        if route.status == HTTPStatus.ACCEPTED:
            headers["Location"] = f"{request.path}/{document.id}"
        return _json_response(document, status=route.status, headers=headers)

    return handle


def parse_query(query: Mapping[str, str], kind: type[Q]) -> Q:
    """Parse a query string into ``kind``. Raises `UsageError`."""
    try:
        return msgspec.convert(dict(query), kind, strict=False)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise UsageError(f"invalid query: {error}; see /v1/openapi.json") from error


def _json_response(
    document: Struct, *, status: int = 200, headers: Mapping[str, str] | None = None
) -> web.Response:
    body = msgspec.json.encode(document)
    return web.Response(
        body=body, status=status, headers=headers, content_type="application/json", charset="utf-8"
    )


class _Handlers:
    """Handlers of the routes that do not map directly to a method of the node."""

    def __init__(
        self,
        node: Any,
        metrics: Metrics,
        events: EventLog,
        ask_node: AskNode | None,
        token: str | None,
    ) -> None:
        self._node = node
        self._metrics = metrics
        self._events = events
        self._ask_node = ask_node
        self._token = token

    async def healthz(self, _: web.Request) -> web.Response:
        return _json_response(Health(healthy=True))

    async def readyz(self, request: web.Request) -> web.Response:
        """Warnings name registries and images, so they need the token."""
        problems = tuple(await self._node.problems())
        if self._token is not None and not _has_token(request, self._token):
            problems = tuple(each for each in problems if each.level == "error")
        reasons = tuple(each.text for each in problems if each.level == "error")
        readiness = Readiness(ready=not reasons, reasons=reasons, problems=problems)
        if readiness.ready:
            return _json_response(readiness)
        document = msgspec.to_builtins(readiness)
        return problem_response(request, 503, "; ".join(reasons), extensions=document)

    async def metrics(self, request: web.Request) -> web.Response:
        form = choose_format(_values(request, hdrs.ACCEPT))
        body = self._metrics.exposition(form)
        headers = {hdrs.CONTENT_TYPE: form.value, hdrs.VARY: "Accept, Accept-Encoding"}
        if accepts_gzip(_values(request, hdrs.ACCEPT_ENCODING)):
            body = gzip.compress(body, _GZIP_LEVEL)
            headers[hdrs.CONTENT_ENCODING] = "gzip"
        return web.Response(body=body, headers=headers)

    async def openapi(self, _: web.Request) -> web.Response:
        return web.json_response(openapi_document())

    async def members(self, _: web.Request) -> web.Response:
        return _json_response(Members(members=(await self._node.status()).cluster.members))

    async def ask_node(self, request: web.Request) -> web.StreamResponse:
        if self._ask_node is None:
            raise ApiError("this node knows no other nodes", status=404)
        return await self._ask_node(request.match_info["node"], request.match_info["path"], request)

    post_to_node = ask_node

    async def events(self, request: web.Request) -> web.StreamResponse:
        return await stream_events(request, self._events)


def _values(request: web.Request, name: str) -> str:
    """All lines of a list-valued header as one (RFC 9110 section 5.3)."""
    return ", ".join(request.headers.getall(name, ()))
