"""The OpenAPI document against what the API really does."""

from __future__ import annotations

import json
from functools import cache
from typing import Any

import pytest

from eagle_node.api.routes import ROUTES, Route, openapi_document
from eagle_node.api.schema import Members
from tests.support.fake_node import IMAGES, FakeNode
from tests.support.http import Response, get, request

BODIES = {
    "act_on_image": {"image": IMAGES[0]},
    "remove_import": {"image": IMAGES[0]},
    "change": {"key": "upload-limit", "value": "5"},
    "preheat": {"image": IMAGES[0]},
}
JSON_ROUTES = [route for route in ROUTES if "application/json" in route.media_types]


@cache
def document() -> Any:
    return json.loads(json.dumps(openapi_document()))


async def as_documented(node: FakeNode, route: Route, **headers: str) -> Response:
    """The answer to a valid request, checked against the document down to the last field."""
    from jsonschema import Draft202012Validator  # takes half a second

    parts = {"digest": min(node.blob_rows), "action": "pin", "job": 8, "node": "n", "path": "p"}
    parts["rollout"] = 2
    url, body = node.url + route.template.format(**parts), BODIES.get(route.name, {})
    answer = await request(route.method, url, json=body, headers=headers)
    responses = document()["paths"][route.template][route.method.lower()]["responses"]
    media_type = answer.headers["Content-Type"].partition(";")[0]
    schema = responses[str(answer.status)]["content"][media_type]["schema"]
    Draft202012Validator({**schema, "components": document()["components"]}).validate(answer.json())
    return answer


async def test_the_served_document_is_valid_and_has_all_routes(node: FakeNode) -> None:
    from openapi_spec_validator import validate

    validate(served := (await get(f"{node.url}/v1/openapi.json")).json())
    assert served == document()
    listed = {(method.upper(), path) for path, each in served["paths"].items() for method in each}
    routes = node.runner.app.router.routes()
    real = {(each.method, each.resource.canonical) for each in routes if each.resource}
    assert listed == {(method, path) for method, path in real if method != "HEAD"}


@pytest.mark.parametrize("route", JSON_ROUTES, ids=lambda route: route.name)
async def test_every_answer_is_as_documented(node: FakeNode, route: Route) -> None:
    assert (await as_documented(node, route)).status == route.status


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.name)
async def test_every_route_refuses_cross_site_requests(node: FakeNode, route: Route) -> None:
    assert (await as_documented(node, route, Origin="https://elsewhere.example")).status == 403


def test_docstrings_and_annotations_are_the_descriptions() -> None:
    schemas, members = document()["components"]["schemas"], document()["paths"]["/v1/members"]
    assert schemas["Event"]["properties"]["time"]["description"] == "RFC 3339, UTC."
    assert schemas["Members"]["description"] == members["get"]["summary"] == Members.__doc__
