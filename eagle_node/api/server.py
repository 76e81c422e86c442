"""The control API's answers, and who may ask. Errors are problem documents (RFC 9457).

With a token whoever shows it. Without one (on loopback only) every process of the host, but no web
page of another site (`common.http_server`); what changes something has a JSON body, which such a
page may not send unasked.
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
"""What a node (name, address or id) answers to a request, asked for a path of its control API."""

_TOKEN_IN_PATH = re.compile(r"\A(/+t/+)[^/]+")
"""As in ``/t/TOKEN/v1/notifications``; senders log what they are answered."""


class ApiError(EagleError):
    """What a client asks for cannot be done; ``status`` is the HTTP status to answer with."""

    def __init__(
        self, message: str, *, status: int, headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers


def shown_path(request: web.Request) -> str:
    """The path that was asked for, without the token that webhooks may have before it."""
    return without_secrets(_TOKEN_IN_PATH.sub(rf"\1{MASK}", request.path))


def problem_response(
    request: web.Request,
    status: int,
    detail: str,
    *,
    headers: Mapping[str, str] | None = None,
    extensions: Mapping[str, object] | None = None,
) -> web.Response:
    """The answer to ``request`` that tells ``detail``; ``extensions`` are further members (3.2)."""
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
    """Turn refusals of the router, and errors of ours, into problem documents."""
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
            # Not of this API's caller: a registry refuses the node.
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


_OPEN = frozenset(route.path for route in ROUTES if route.open)
_SAFE = ("GET", "HEAD")
_CHALLENGE = {"WWW-Authenticate": 'Bearer realm="eagle-node"'}


def guard(token: str | None) -> Middleware:
    """Lets requests pass or refuses them; ``token`` None: none is asked for.

    For an application whose errors are problem documents.
    """

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        names = () if token is None else None
        if why := csrf_error(request.method, request.headers, names=names, has_pages=True):
            raise ApiError(f"{why} (--api-token-file)" if token is None else why, status=403)
        if token is not None and request.path not in _OPEN and not _shows(request, token):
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


def _shows(request: web.Request, token: str) -> bool:
    scheme, _, shown = request.headers.get(hdrs.AUTHORIZATION, "").partition(" ")
    same = hmac.compare_digest(shown.strip().encode(errors="replace"), token.encode())
    return scheme.lower() == "bearer" and same


_NAME = web.RequestKey("eagle_node.request_id", str)


def add_request_ids(app: web.Application) -> None:
    """Have every answer of ``app`` bear its request's name, event streams and errors included.

    Log lines and problem documents, and what a request sets going, find it in `request_id`.
    """
    app.middlewares.insert(0, _named)
    app.on_response_prepare.append(_tell)


@web.middleware
async def _named(request: web.Request, handler: Handler) -> web.StreamResponse:
    name = valid_request_id(request.headers.get(REQUEST_ID_HEADER, ""))
    request[_NAME] = name
    request_id.set(name)
    return await handler(request)


async def _tell(request: web.Request, response: web.StreamResponse) -> None:
    if _NAME in request:
        response.headers[REQUEST_ID_HEADER] = request[_NAME]


VIA = "eagle-node"
"""What a request says (RFC 9110 section 7.6.3) that another node has passed on."""
MOST_AT_ONCE = 64
"""Requests that are passed on at a time; each stream of events is one."""
MOST_BYTES = 32 << 20
"""Of an answer; a page of 500 blobs has 300 KB. Streams of events have no end."""
_CONNECT_S = 5.0
_ANSWER_S = 10.0
_CHANGE_S = 600.0
"""For what changes something: a large blob is read to be verified."""
_SILENCE_S = 30.0
"""Between two parts of an event stream, which beats every ten seconds."""
_ASKED = (hdrs.ACCEPT, hdrs.ACCEPT_ENCODING, hdrs.AUTHORIZATION, hdrs.CONTENT_TYPE, "Last-Event-ID")
_ANSWERED = (
    *(hdrs.CONTENT_TYPE, hdrs.CONTENT_ENCODING, hdrs.CACHE_CONTROL, hdrs.VARY),
    *(hdrs.WWW_AUTHENTICATE, hdrs.RETRY_AFTER),
)


class Forwarder:
    """Sends requests by ``session``, which must not decompress answers."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._places = asyncio.Semaphore(MOST_AT_ONCE)

    async def forward(
        self, request: web.Request, url: URL, *, to: str, via: bool = False
    ) -> web.StreamResponse:
        """The answer of ``url`` to ``request``; `Unavailable` names ``to`` when there is none."""
        if self._places.locked():
            raise ApiError("too many requests for other nodes at a time; try again", status=503)
        headers = {name: request.headers[name] for name in _ASKED if name in request.headers}
        headers[REQUEST_ID_HEADER] = request_id.get()
        if via:
            headers[hdrs.VIA] = f"1.1 {VIA}"
        async with self._places:
            try:
                async with self._session.request(
                    request.method,
                    url.with_query(request.query),
                    data=await request.read() or None,
                    headers=headers,
                    timeout=_timeout(request),
                    allow_redirects=False,
                ) as answer:
                    passed = {n: answer.headers[n] for n in _ANSWERED if n in answer.headers}
                    response = web.StreamResponse(status=answer.status, headers=passed)
                    await response.prepare(request)
                    left = MOST_BYTES
                    async for chunk in answer.content.iter_any():
                        left -= 0 if answer.content_type == EVENT_STREAM else len(chunk)
                        if left < 0:
                            raise Unavailable(f"{to} answers more than {MOST_BYTES >> 20} MiB")
                        await response.write(chunk)
                    return response
            except (ClientError, TimeoutError) as error:
                raise NoAnswer(f"{to} does not answer: {error_text(error)}") from error


def _timeout(request: web.Request) -> ClientTimeout:
    if request.path.endswith("/v1/events"):
        return ClientTimeout(total=None, sock_connect=_CONNECT_S, sock_read=_SILENCE_S)
    total = _ANSWER_S if request.method == hdrs.METH_GET else _CHANGE_S
    return ClientTimeout(total=total, sock_connect=_CONNECT_S)


BEAT_S = 10.0
"""Silence after which a listener hears that the connection lives."""
_BEAT = b": beat\n\n"
"""A comment (WHATWG HTML, section 9.2)."""
Q = TypeVar("Q", bound=Struct)


async def stream_events(request: web.Request, events: EventLog) -> web.StreamResponse:
    """Events until the listener goes away or the node stops; `UsageError` for an unknown kind."""
    query = parse_query(request.query, EventQuery)
    kinds = frozenset(filter(None, query.kinds.split(",")))
    if unknown := sorted(kinds - set(EVENT_KINDS)):
        raise UsageError(f"kinds: {unknown[0][:40]!r} is none of {', '.join(EVENT_KINDS)}")
    after = request.headers.get("Last-Event-ID") or query.after
    response = web.StreamResponse(
        headers={hdrs.CONTENT_TYPE: EVENT_STREAM, hdrs.CACHE_CONTROL: "no-cache"}
    )
    subscribed = events.subscribed(after=after, replay=query.replay)
    with suppress(ConnectionResetError), subscribed as subscription:  # the listener went away
        await response.prepare(request)
        await response.write(_BEAT)
        while not subscription.ended:
            event = await subscription.next(BEAT_S)
            if event is None:
                await response.write(_BEAT)
            elif not kinds or event.kind in kinds or event.kind == "events-missed":
                await response.write(encode_event(event))
    return response


_MAX_BODY = 64 * 1024
"""Bytes of a request body."""
_GZIP_LEVEL = 1
"""Of zlib: a scrape of some 20 KB shrinks to a tenth within a millisecond."""


def build_api(
    node: Any,
    metrics: Metrics,
    *,
    events: EventLog | None = None,
    token: str | None = None,
    ask_node: AskNode | None = None,
) -> web.Application:
    """An application that serves what ``node``, ``metrics`` and ``events`` tell.

    ``node`` has a method for each route of documents, under the route's name. It is given the parts
    of the path (``job`` is a number), then the query and the body as the route types them. It
    raises `ApiError` with the status that is meant, `UsageError` for what makes no sense, and
    `Unavailable`.
    ``token``: what callers must show; None: nothing, but only those on this host may call.

    ``/healthz`` answers while the process serves requests at all; ``/readyz`` is 503 with the
    reasons while clients cannot be served. Errors are RFC 9457 problem documents. Every answer
    names its request (`add_request_ids`).
    """
    events = events or EventLog()
    others = _Handlers(node, metrics, events, ask_node, token)
    app = web.Application(middlewares=[problems, guard(token)], client_max_size=_MAX_BODY)
    add_request_ids(app)
    for route in ROUTES:
        handler = getattr(others, route.name, None) or _document(route, getattr(node, route.name))
        app.router.add_route(route.method, route.path, handler)
        if route.method == "GET" and route.name != "events":
            app.router.add_route("HEAD", route.path, handler)

    async def let_go(_: web.Application) -> None:
        events.close()

    app.on_shutdown.append(let_go)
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
                raise UsageError(f"the body is wrong: {error}; it may have {known}") from error
        document = await answer(*arguments)
        headers = {}
        if route.status == HTTPStatus.ACCEPTED:
            headers["Location"] = f"{request.path}/{document.id}"
        return _answer(document, status=route.status, headers=headers)

    return handle


def parse_query(query: Mapping[str, str], kind: type[Q]) -> Q:
    """What a URL asks for; `UsageError` names what is wrong with it."""
    try:
        return msgspec.convert(dict(query), kind, strict=False)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise UsageError(f"the query is wrong: {error}; see /v1/openapi.json") from error


def _answer(
    document: Struct, *, status: int = 200, headers: Mapping[str, str] | None = None
) -> web.Response:
    body = msgspec.json.encode(document)
    return web.Response(
        body=body, status=status, headers=headers, content_type="application/json", charset="utf-8"
    )


class _Handlers:
    """Answers the routes that need more than a document of the node, each under its name."""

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
        return _answer(Health(healthy=True))

    async def readyz(self, request: web.Request) -> web.Response:
        """Warnings name registries and images: they are for those who show the token."""
        problems = tuple(await self._node.problems())
        if self._token is not None and not _shows(request, self._token):
            problems = tuple(each for each in problems if each.level == "error")
        reasons = tuple(each.text for each in problems if each.level == "error")
        readiness = Readiness(ready=not reasons, reasons=reasons, problems=problems)
        if readiness.ready:
            return _answer(readiness)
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
        return _answer(Members(members=(await self._node.status()).cluster.members))

    async def ask_node(self, request: web.Request) -> web.StreamResponse:
        if self._ask_node is None:
            raise ApiError("this node knows no other nodes", status=404)
        return await self._ask_node(request.match_info["node"], request.match_info["path"], request)

    steer_node = ask_node

    async def events(self, request: web.Request) -> web.StreamResponse:
        return await stream_events(request, self._events)


def _values(request: web.Request, name: str) -> str:
    """All lines of a list-valued header as one (RFC 9110 section 5.3)."""
    return ", ".join(request.headers.getall(name, ()))
