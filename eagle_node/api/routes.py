"""The route table. The router and the OpenAPI 3.1 document are generated from it."""

from __future__ import annotations

import json
import re
from typing import Annotated, Any, Literal, cast

import msgspec
from msgspec import Meta, Struct

from eagle_node import __version__
from eagle_node.api.schema import (
    BlobAction,
    Blobs,
    ClusterSummary,
    Event,
    Health,
    History,
    ImageAction,
    ImageRequest,
    Images,
    Members,
    PreheatJob,
    PreheatJobs,
    PreheatRequest,
    Problem,
    Readiness,
    SettingChange,
    Settings,
    Status,
    Transfers,
    about,
)
from eagle_node.common.tracing import REQUEST_ID_HEADER

MAX_BLOBS = 1000
"""Blobs on one page."""
_Sort = Literal["recency", "-recency", "size", "-size", "image", "-image", "digest", "-digest"]


class BlobQuery(Struct, frozen=True, kw_only=True):
    """Filter, order and page of ``/v1/blobs``."""

    q: Annotated[str, about("Substring of digest or image name; ignores case.")] = ""
    sort: Annotated[_Sort, about("Sort key; a leading minus reverses the order.")] = "recency"
    limit: Annotated[int, Meta(ge=1, le=MAX_BLOBS, description="Blobs on the page.")] = MAX_BLOBS
    offset: Annotated[int, Meta(ge=0, le=1 << 31, description="Matching blobs to skip.")] = 0


class ImageQuery(Struct, frozen=True, kw_only=True):
    """Filter of ``/v1/images``."""

    q: Annotated[str, about("Substring of the image name; ignores case.")] = ""


class EventQuery(Struct, frozen=True, kw_only=True):
    """Filter and start of ``/v1/events``."""

    kinds: Annotated[str, about("Kinds, separated by commas; default: all.")] = ""
    replay: Annotated[bool, about("Start with the buffered events.")] = False
    after: Annotated[str, about("Resume after this id, like `Last-Event-ID`.")] = ""


class Route(Struct, frozen=True, kw_only=True):
    """One operation of the API."""

    method: str
    path: str
    """In aiohttp's syntax: a parameter may have a pattern."""
    name: str
    """The handler method, and the ``operationId``."""
    summary: str
    answer: type[Struct] | None
    """The type of a JSON response; None for other content."""
    media_types: tuple[str, ...] = ("application/json",)
    """The default first; ``Accept`` selects the others."""
    status: int = 200
    query: type[Struct] | None = None
    body: type[Struct] | None = None
    """None: an empty object, or none."""
    error_statuses: tuple[int, ...] = ()
    """Statuses of problem documents, beside those of every route."""
    open: bool = False
    """Whether it needs no token."""

    @property
    def template(self) -> str:
        """``path`` without patterns, as OpenAPI has it."""
        return _PATH_PARAMETER.sub(r"{\1}", self.path)


ROUTES = (
    Route(
        method="GET",
        path="/healthz",
        name="healthz",
        summary="Whether the process serves requests at all.",
        answer=Health,
        open=True,
    ),
    Route(
        method="GET",
        path="/readyz",
        name="readyz",
        summary="Whether clients can be served; a 503 lists the reasons why not.",
        answer=Readiness,
        error_statuses=(503,),
        open=True,
    ),
    Route(
        method="GET",
        path="/metrics",
        name="metrics",
        summary="Metrics, as Prometheus text or OpenMetrics.",
        answer=None,
        media_types=("text/plain", "application/openmetrics-text"),
    ),
    Route(
        method="GET",
        path="/v1/openapi.json",
        name="openapi",
        summary="This document.",
        answer=None,
    ),
    Route(
        method="GET",
        path="/v1/status",
        name="status",
        summary="The node, its cluster, traffic and cache.",
        answer=Status,
    ),
    Route(
        method="GET",
        path="/v1/members",
        name="members",
        summary="The nodes of the cluster as this one sees them.",
        answer=Members,
    ),
    Route(
        method="GET",
        path="/v1/cluster",
        name="cluster",
        summary="Traffic, cache and health of each node; those of others need a cluster key.",
        answer=ClusterSummary,
    ),
    Route(
        method="GET",
        path="/v1/transfers",
        name="transfers",
        summary="Running downloads and uploads.",
        answer=Transfers,
    ),
    Route(
        method="GET",
        path="/v1/history",
        name="history",
        summary="Rates of the last minutes.",
        answer=History,
    ),
    Route(
        method="GET",
        path="/v1/blobs",
        name="blobs",
        summary="The blobs in the cache.",
        answer=Blobs,
        query=BlobQuery,
        error_statuses=(400,),
    ),
    Route(
        method="POST",
        path="/v1/blobs/{digest}/{action:pin|unpin|evict|verify}",
        name="act",
        summary="Pin, unpin, evict or verify a blob.",
        answer=BlobAction,
        error_statuses=(400, 404, 409),
    ),
    Route(
        method="GET",
        path="/v1/images",
        name="images",
        summary="The images with cached blobs.",
        answer=Images,
        query=ImageQuery,
    ),
    Route(
        method="POST",
        path="/v1/images/{action:pin|unpin|evict}",
        name="act_on_image",
        summary="Pin, unpin or evict the blobs of an image.",
        answer=ImageAction,
        body=ImageRequest,
        error_statuses=(400, 404, 409),
    ),
    Route(
        method="GET",
        path="/v1/nodes/{node}/{path:.+}",
        name="ask_node",
        summary="Forward a GET request to another node; needs a cluster key.",
        answer=None,
        media_types=("*/*",),
        error_statuses=(404, 409),
    ),
    Route(
        method="POST",
        path="/v1/nodes/{node}/{path:.+}",
        name="post_to_node",
        summary="Forward a POST request to another node; needs a cluster key.",
        answer=None,
        media_types=("*/*",),
        error_statuses=(404, 409),
    ),
    Route(
        method="GET",
        path="/v1/events",
        name="events",
        summary="Server-sent events; the data of each is an Event.",
        answer=Event,
        media_types=("text/event-stream",),
        query=EventQuery,
        error_statuses=(400,),
    ),
    Route(
        method="GET",
        path="/v1/settings",
        name="settings",
        summary="The settings that can be changed at run time.",
        answer=Settings,
    ),
    Route(
        method="POST",
        path="/v1/settings",
        name="change",
        summary="Change one setting.",
        answer=Settings,
        body=SettingChange,
        error_statuses=(400, 404, 409),
    ),
    Route(
        method="GET",
        path="/v1/preheat",
        name="preheat_jobs",
        summary="Preheat jobs of this node, newest first.",
        answer=PreheatJobs,
    ),
    Route(
        method="POST",
        path="/v1/preheat",
        name="preheat",
        summary="Start a preheat job.",
        answer=PreheatJob,
        status=202,
        body=PreheatRequest,
        error_statuses=(400, 429),
    ),
    Route(
        method="GET",
        path="/v1/preheat/{job:[0-9]{1,12}}",
        name="preheat_job",
        summary="One preheat job.",
        answer=PreheatJob,
        error_statuses=(404,),
    ),
    Route(
        method="POST",
        path="/v1/preheat/{job:[0-9]{1,12}}/cancel",
        name="cancel_preheat",
        summary="Cancel a preheat job; downloaded blobs are kept.",
        answer=PreheatJob,
        error_statuses=(404, 409),
    ),
)


_PATH_PARAMETER = re.compile(r"\{(\w+)(?::((?:[^{}]|\{[^{}]*\})+))?\}")
"""A part of a path, with its pattern if there is one."""
_PARAMETER_HELP = {
    "action": "What to do.",
    "digest": "`sha256:` and 64 hex digits.",
    "job": "Number of the job.",
    "node": "Name, IP address or id of the node.",
    "path": "A path of this API, such as `v1/status`.",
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
    403: "The request is cross-origin, or its Host is not allowed.",
    404: "Not found.",
    409: "The request conflicts with the current state.",
    415: "The body is not application/json.",
    429: "Too many requests.",
    503: "Temporarily unavailable.",
}
_COMMON_ERRORS = (403, 503)


def openapi_document() -> dict[str, Any]:
    kinds = {kind for route in ROUTES for kind in (route.answer, route.body) if kind} | {Problem}
    _, schemas = msgspec.json.schema_components(kinds, ref_template=_reference("{name}")["$ref"])
    paths: dict[str, Any] = {}
    for route in ROUTES:
        paths.setdefault(route.template, {})[route.method.lower()] = _operation(route)
    document = {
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
    return cast("dict[str, Any]", json.loads(msgspec.json.encode(document)))  # defaults are tuples


def _reference(name: str) -> dict[str, str]:
    return {"$ref": f"#/components/schemas/{name}"}


def _operation(route: Route) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.summary,
        "security": [{}] if route.open else [{}, {"token": []}],
        "parameters": _parameters(route),
        "responses": _responses(route),
    }
    if route.method == "POST":
        body = _reference(route.body.__name__) if route.body else {"type": "object"}
        operation["requestBody"] = {
            "required": route.body is not None,
            "content": {"application/json": {"schema": body}},
        }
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
        for name, schema in found[route.query.__name__]["properties"].items():
            about_it = schema.pop("description")
            parameters.append(
                {"name": name, "in": "query", "description": about_it, "schema": schema}
            )
    return [*parameters, _LAST_EVENT_ID] if route.query is EventQuery else parameters


def _responses(route: Route) -> dict[str, Any]:
    if route.answer is not None:
        schema: dict[str, Any] = _reference(route.answer.__name__)
    else:
        schema = {"type": "object" if "application/json" in route.media_types else "string"}
    error_statuses = {*_COMMON_ERRORS, *route.error_statuses}
    error_statuses |= set() if route.open else {401}
    error_statuses |= {415} if route.method == "POST" else set()
    problem = {"application/problem+json": {"schema": _reference("Problem")}}
    return {
        str(route.status): {
            "description": route.summary,
            "headers": _REQUEST_ID,
            "content": {each: {"schema": schema} for each in route.media_types},
        }
    } | {
        str(status): {
            "description": _ERRORS[status],
            "headers": _REQUEST_ID,
            "content": problem,
        }
        for status in sorted(error_statuses)
    }
