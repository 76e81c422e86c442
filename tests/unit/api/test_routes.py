"""The OpenAPI document against what the API really does."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import aiohttp
import msgspec
import pytest
from aiohttp.test_utils import TestServer

from eagle_node.api.events import EventLog
from eagle_node.api.routes import ROUTES, Route, openapi_document
from eagle_node.api.schema import Event, ImageRequest, PreheatRequest, SettingChange
from eagle_node.common.metrics import Metrics
from tests.unit.api.documents import JOB, FixedNode, build_api

if TYPE_CHECKING:
    from jsonschema import Draft202012Validator

DIGEST = "sha256:" + "0" * 64
BODIES = {
    "act_on_image": msgspec.to_builtins(ImageRequest(image="a/b:c")),
    "change": msgspec.to_builtins(SettingChange(key="upload-limit", value="5")),
    "preheat": msgspec.to_builtins(PreheatRequest(image="a/b:c")),
}
JSON_ROUTES = [route for route in ROUTES if "application/json" in route.media_types]


@asynccontextmanager
async def api() -> AsyncIterator[aiohttp.ClientSession]:
    """A client of a node with every document filled in."""
    app = build_api(FixedNode(), Metrics(), events=EventLog())
    async with TestServer(app) as server, aiohttp.ClientSession(server.make_url("/")) as client:
        yield client


def validator(document: dict[str, Any], schema: dict[str, Any]) -> Draft202012Validator:
    """Checks values against a schema of the document."""
    from jsonschema import Draft202012Validator  # takes half a second

    return Draft202012Validator({**schema, "components": document["components"]})


def path_of(route: Route) -> str:
    """The route's path with its parts filled in."""
    return route.template.format(
        digest=DIGEST, action="pin", job=JOB.id, node="n1", path="v1/status"
    )


def test_the_document_is_valid_openapi() -> None:
    from openapi_spec_validator import validate

    validate(openapi_document())


async def test_the_document_is_served() -> None:
    async with api() as client, client.get("/v1/openapi.json") as answer:
        assert await answer.json() == json.loads(json.dumps(openapi_document()))


def test_every_route_is_described_and_nothing_else() -> None:
    """The document's operations are those that the application answers."""
    app = build_api(FixedNode(), Metrics())
    served = {
        (route.method, resource.canonical)
        for resource in app.router.resources()
        for route in resource
        if route.method != "HEAD"
    }
    described = {
        (method.upper(), path)
        for path, operations in openapi_document()["paths"].items()
        for method in operations
    }
    assert served == described


@pytest.mark.parametrize("route", JSON_ROUTES, ids=lambda route: route.name)
async def test_every_answer_is_as_described(route: Route) -> None:
    """Its status, its media type, and its body down to the last field."""
    document = openapi_document()
    responses = document["paths"][route.template][route.method.lower()]["responses"]
    body = BODIES.get(route.name, {}) if route.method == "POST" else None
    async with api() as client, client.request(route.method, path_of(route), json=body) as answer:
        assert answer.status == route.status
        reported = await answer.json()
    schema = responses[str(route.status)]["content"]["application/json"]["schema"]
    validator(document, schema).validate(reported)


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.name)
async def test_every_route_refuses_cross_site_requests_as_documented(route: Route) -> None:
    document = openapi_document()
    responses = document["paths"][route.template][route.method.lower()]["responses"]
    headers = {"Origin": "https://elsewhere.example"}
    async with (
        api() as client,
        client.request(route.method, path_of(route), json={}, headers=headers) as answer,
    ):
        assert answer.status == 403
        reported = json.loads(await answer.read())
    schema = responses["403"]["content"]["application/problem+json"]["schema"]
    validator(document, schema).validate(reported)


def test_the_event_schema_is_included() -> None:
    document = openapi_document()
    event = Event(kind="log", subject="", text="", job=JOB)
    reported = json.loads(msgspec.json.encode(event))
    validator(document, {"$ref": "#/components/schemas/Event"}).validate(reported)


@pytest.mark.parametrize(
    "wrong", [{}, {"key": 1, "value": "x"}, {"key": "x"}, {"key": "x", "value": None}]
)
def test_the_schema_is_as_strict_as_the_node(wrong: dict[str, object]) -> None:
    document = openapi_document()
    assert not validator(document, {"$ref": "#/components/schemas/SettingChange"}).is_valid(wrong)


def test_fields_have_descriptions() -> None:
    schemas = openapi_document()["components"]["schemas"]
    assert schemas["CacheStatus"]["properties"]["limit_bytes"]["description"] == "0: no limit."
    assert schemas["Lease"]["description"] == "A role that one node holds for a time."
