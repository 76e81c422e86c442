"""The route table. The router and the OpenAPI 3.1 document are generated from it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal
from urllib.parse import quote

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from eagle_node import __version__
from eagle_node.api import schema
from eagle_node.api.rollouts import PullExplanations, Rollout, Rollouts
from eagle_node.api.schema import about
from eagle_node.common.text import printable
from eagle_node.common.tracing import REQUEST_ID_HEADER

MAX_BLOBS = 1000
"""Blobs on one page."""
_Sort = Literal["recency", "-recency", "size", "-size", "image", "-image", "digest", "-digest"]


class BlobQuery(Struct, frozen=True, kw_only=True):
    """Filter, order and page of ``/v1/blobs``."""

    q: Annotated[
        str, about("An image's full name, or a substring of digest or image name in any case.")
    ] = ""
    sort: Annotated[_Sort, about("Sort key; a leading minus reverses the order.")] = "recency"
    limit: Annotated[int, Meta(ge=1, le=MAX_BLOBS, description="Blobs on the page.")] = MAX_BLOBS
    offset: Annotated[int, Meta(ge=0, le=1 << 31, description="Matching blobs to skip.")] = 0


class ImageQuery(Struct, frozen=True, kw_only=True):
    """Filter of ``/v1/images`` and ``/v1/imports``."""

    q: Annotated[str, about("Substring of the image name; ignores case.")] = ""


class EventQuery(Struct, frozen=True, kw_only=True):
    """Filter and start of ``/v1/events``."""

    kinds: Annotated[str, about("Kinds, separated by commas; default: all.")] = ""
    replay: Annotated[bool, about("Start with the buffered events.")] = False
    after: Annotated[str, about("Resume after this id, like `Last-Event-ID`.")] = ""


class Route(Struct, frozen=True):
    """One operation of the API."""

    method: str
    path: str
    """In aiohttp's syntax: a parameter may have a pattern."""
    name: str
    """The handler, and the ``operationId``."""
    answer: type[Struct] | None
    """The type of the response; None if it is no document of `schema`."""
    summary: str = ""
    """Empty: the docstring of ``answer``."""
    errors: tuple[int, ...] = ()
    """Statuses of problem documents, beside those of every route."""
    query: type[Struct] | None = None
    body: type[Struct] | None = None
    """None: an empty object, or none."""
    media_types: tuple[str, ...] = ("application/json",)
    """The default first; ``Accept`` selects the others."""
    status: int = 200

    @property
    def template(self) -> str:
        """``path`` without patterns, as OpenAPI has it."""
        return _PATH_PARAMETER.sub(r"{\1}", self.path)

    def path_with(self, parameters: Mapping[str, str]) -> str:
        """The percent-encoded path with these parameters. None can leave its path segment."""
        encoded = {name: quote(printable(value), safe=":") for name, value in parameters.items()}
        return self.template.format_map(
            {name: value.replace(".", "%2E") for name, value in encoded.items()}
        )


PUBLIC_PATHS = ("/healthz", "/readyz", "/metrics")
"""They need no token, and ``--metrics-listen`` serves them."""
SUMMARY_PATHS = (
    *("/v1/openapi.json", "/v1/status", "/v1/members", "/v1/cluster"),
    *("/v1/transfers", "/v1/history", "/v1/settings"),
)
"""Every user of the host may read them, without private names."""
SOCKET_FILE = "api.sock"
"""The API's Unix socket in the data directory."""
NODE_PREFIX = "/v1/nodes/{node}"
"""Before the path of any route, it forwards the request to another node."""
ROUTES = (
    Route("GET", "/healthz", "healthz", schema.Health),
    Route("GET", "/readyz", "readyz", schema.Readiness),
    Route(
        "GET",
        "/metrics",
        "metrics",
        None,
        "Metrics, as Prometheus text or OpenMetrics.",
        media_types=("text/plain", "application/openmetrics-text"),
    ),
    Route("GET", "/v1/openapi.json", "openapi", None, "This document."),
    Route("GET", "/v1/status", "status", schema.Status),
    Route("GET", "/v1/members", "members", schema.Members),
    Route("GET", "/v1/cluster", "cluster", schema.ClusterSummary),
    Route("GET", "/v1/transfers", "transfers", schema.Transfers),
    Route("GET", "/v1/rollouts", "rollouts", Rollouts),
    Route("GET", "/v1/rollouts/{rollout:[0-9]{1,12}}", "rollout", Rollout, errors=(404,)),
    Route("GET", "/v1/pulls", "pulls", PullExplanations),
    Route("GET", "/v1/history", "history", schema.History),
    Route("GET", "/v1/blobs", "blobs", schema.Blobs, errors=(400,), query=BlobQuery),
    Route(
        "POST",
        "/v1/blobs/{digest}/{action:pin|unpin|evict|verify}",
        "act",
        schema.BlobAction,
        "Pin, unpin, evict or verify a blob.",
        errors=(400, 404, 409),
    ),
    Route("GET", "/v1/images", "images", schema.Images, query=ImageQuery),
    Route(
        "POST",
        "/v1/images/{action:pin|unpin|evict}",
        "act_on_image",
        schema.ImageAction,
        "Pin, unpin or evict the blobs of an image.",
        errors=(400, 404, 409),
        body=schema.ImageRequest,
    ),
    Route("GET", "/v1/imports", "imports", schema.Imports, errors=(409,), query=ImageQuery),
    Route(
        "POST",
        "/v1/imports/remove",
        "remove_import",
        schema.ImageAction,
        "Remove an imported name from all nodes.",
        errors=(400, 404, 409),
        body=schema.ImageRequest,
    ),
    Route(
        "GET",
        "/v1/events",
        "events",
        schema.Event,
        "Server-sent events; the data of each is an Event.",
        errors=(400,),
        query=EventQuery,
        media_types=("text/event-stream",),
    ),
    Route("GET", "/v1/settings", "settings", schema.Settings),
    Route(
        "POST",
        "/v1/settings",
        "change",
        schema.Settings,
        "Change one setting.",
        errors=(400, 404, 409),
        body=schema.SettingChange,
    ),
    Route("GET", "/v1/preheat", "preheat_jobs", schema.PreheatJobs),
    Route(
        "POST",
        "/v1/preheat",
        "preheat",
        schema.PreheatJob,
        "Start a preheat job.",
        errors=(400, 409, 429),
        body=schema.PreheatRequest,
        status=202,
    ),
    Route("GET", "/v1/preheat/{job:[0-9]{1,12}}", "preheat_job", schema.PreheatJob, errors=(404,)),
    Route(
        "POST",
        "/v1/preheat/{job:[0-9]{1,12}}/cancel",
        "cancel_preheat",
        schema.PreheatJob,
        "Cancel a preheat job; downloaded blobs are kept.",
        errors=(404, 409),
    ),
)


_PATH_PARAMETER = re.compile(r"\{(\w+)(?::((?:[^{}]|\{[^{}]*\})+))?\}")
"""A part of a path, with its pattern if there is one."""
_PARAMETER_HELP = {
    "action": "What to do.",
    "digest": "`sha256:` and 64 hex digits.",
    "job": "Number of the job.",
    "node": "Name, IP address or id of the node.",
    "rollout": "Id of the roll-out.",
}
_LAST_EVENT_ID = {
    "name": "Last-Event-ID",
    "in": "header",
    "description": "Id of the last event received.",
    "schema": {"type": "string"},
}
_REQUEST_ID = {
    REQUEST_ID_HEADER: {
        "description": "The request id in log lines: the caller's, or a generated one.",
        "schema": {"type": "string"},
    }
}
_ERRORS = {
    400: "The request is invalid.",
    401: "The token is missing or wrong.",
    403: "The caller needs the Unix socket or a token, or the request is cross-origin.",
    404: "Not found.",
    409: "The request conflicts with the current state.",
    415: "The body is not application/json.",
    429: "Too many requests.",
    503: "Temporarily unavailable.",
}
_SCHEMAS = "#/components/schemas/"


def openapi_document() -> dict[str, Any]:
    """The OpenAPI 3.1 document of all routes."""
    kinds = {kind for route in ROUTES for kind in (route.answer, route.body) if kind}
    _, schemas = msgspec.json.schema_components(
        [*kinds, schema.Problem], ref_template=_SCHEMAS + "{name}"
    )
    paths: dict[str, Any] = {}
    for route in (*ROUTES, *map(_forwarded, ROUTES)):
        paths.setdefault(route.template, {})[route.method.lower()] = _operation(route)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "eagle-node control API",
            "version": __version__,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "schemas": dict(sorted(schemas.items())),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _forwarded(route: Route) -> Route:
    """``route`` on another node."""
    summary = route.summary or str(route.answer.__doc__)
    return replace(
        route,
        path=NODE_PREFIX + route.path,
        name=f"{route.name}_of_node",
        summary=f"{summary} It is forwarded to another node, which needs a cluster key.",
        errors=tuple({*route.errors, 404, 409}),
    )


def _operation(route: Route) -> dict[str, Any]:
    is_public = route.path in PUBLIC_PATHS
    is_post = route.method == "POST"
    summary = route.summary or str(route.answer.__doc__)
    responses = {str(route.status): _response(summary, route.answer, *route.media_types)}
    errors = [403, 503, *route.errors, *([] if is_public else [401]), *([415] if is_post else [])]
    for status in sorted(errors):
        problem = _response(_ERRORS[status], schema.Problem, "application/problem+json")
        responses[str(status)] = problem
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": summary,
        "security": [{}] if is_public else [{}, {"token": []}],
        "parameters": _parameters(route),
        "responses": responses,
    }
    if is_post:
        content = _content(route.body, "application/json")
        operation["requestBody"] = {"required": route.body is not None, "content": content}
    return operation


def _parameters(route: Route) -> list[dict[str, Any]]:
    parameters: list[dict[str, Any]] = [
        {
            "name": name,
            "in": "path",
            "required": True,
            "description": _PARAMETER_HELP[name],
            "schema": {"type": "string", **({"pattern": f"^({pattern})$"} if pattern else {})},
        }
        for name, pattern in _PATH_PARAMETER.findall(route.path)
    ]
    if route.query:
        _, found = msgspec.json.schema_components([route.query])
        parameters += [
            {"name": name, "in": "query", "description": field.pop("description"), "schema": field}
            for name, field in found[route.query.__name__]["properties"].items()
        ]
    return [*parameters, _LAST_EVENT_ID] if route.query is EventQuery else parameters


def _response(text: str, kind: type[Struct] | None, *media_types: str) -> dict[str, Any]:
    return {"description": text, "headers": _REQUEST_ID, "content": _content(kind, *media_types)}


def _content(kind: type[Struct] | None, *media_types: str) -> dict[str, Any]:
    untyped = {"type": "object" if "application/json" in media_types else "string"}
    found = {"$ref": _SCHEMAS + kind.__name__} if kind else untyped
    return {each: {"schema": found} for each in media_types}
