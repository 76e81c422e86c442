"""Parsing the notifications of registries and Harbor."""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec import convert
from msgspec.structs import replace

from eagle_node.api.schema import PreheatJob
from eagle_node.api.server import ApiError
from eagle_node.common.errors import UsageError
from eagle_node.preheat.webhooks import (
    MAX_EVENTS,
    PushEvent,
    RateLimiter,
    parse_distribution,
    parse_dragonfly,
    parse_harbor,
    parse_kraken,
    render_dragonfly,
)
from eagle_node.registry.credentials import NODE_CREDENTIALS, ClientCredentials
from tests.support.images import MANIFEST_TYPE

DIGEST = "sha256:" + "0" * 64
PUSHED = PushEvent(("r.example:5000",), "team/app", "1.2", DIGEST)
URL = "https://r.example:5000/v2/team/app/manifests/1.2"
TARGET = {"mediaType": MANIFEST_TYPE, "digest": DIGEST, "repository": "team/app", "url": URL}
TARGET["tag"] = "1.2"


def notification(**changes: object) -> bytes:
    """A notification of distribution, with one event."""
    event = {"action": "push", "target": TARGET, "request": {"host": "r.example:5000"}}
    return json.dumps({"events": [1, event | changes]}).encode()


def test_a_manifest_push_has_its_tag_its_digest_and_both_host_names() -> None:
    assert parse_distribution(notification()) == [PUSHED]
    (found,) = parse_distribution(notification(request={"host": "other"}))
    assert found.hosts == ("other", "r.example:5000")


@pytest.mark.parametrize(
    "changes",
    [
        *[{"action": "pull"}, {"action": "delete"}, {"action": "mount"}, {"target": None}],
        {"target": TARGET | {"mediaType": "application/octet-stream"}},
        {"target": {**TARGET, "digest": None, "tag": None}},
        {"target": {**TARGET, "repository": 5}},
    ],
)
def test_other_and_malformed_events_are_ignored(changes: dict[str, object]) -> None:
    assert parse_distribution(notification(**changes)) == []


def test_a_push_whose_url_lacks_a_host_has_that_of_its_request() -> None:
    assert parse_distribution(notification(target=TARGET | {"url": "//:5000/v2/"})) == [PUSHED]


def test_the_number_of_events_is_bounded() -> None:
    events = [{"action": "push", "target": TARGET}] * (MAX_EVENTS + 1)
    assert len(parse_distribution(json.dumps({"events": events}).encode())) == MAX_EVENTS


def test_kraken_writes_capitals_and_no_media_type() -> None:
    """Harbor says that everything is docker's; an OCI image is preheated all the same."""
    target = {"MediaType": "x", "Digest": DIGEST, "Repository": "team/app", "Url": URL}
    body = json.dumps({"Events": [{"Action": "push", "Target": target}]}).encode()
    assert parse_kraken(body) == [replace(PUSHED, reference=DIGEST)]


def test_deeply_nested_kraken_events_are_ignored() -> None:
    assert parse_kraken(b'{"Events": ' + b"[" * 700 + b"]" * 700 + b"}") == []


def test_harbor_pushes_are_parsed_in_the_default_format_and_as_cloudevents() -> None:
    resource = {"digest": DIGEST, "tag": "1.2", "resource_url": "r.example:5000/team/app:1.2"}
    data = {"resources": [resource], "repository": {"name": "app", "repo_full_name": "team/app"}}
    own = {"type": "PUSH_ARTIFACT", "occur_at": 1, "event_data": data}
    cloud = {"specversion": "1.0", "type": "harbor.artifact.pushed", "data": data}
    for document in (own, cloud):
        assert parse_harbor(json.dumps(document).encode()) == [PUSHED]
    assert parse_harbor(json.dumps(own | {"type": "DELETE_ARTIFACT"}).encode()) == []


@pytest.mark.parametrize("parse", [parse_distribution, parse_kraken, parse_harbor, parse_dragonfly])
@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b'{"events": 1}', b"[" * 9999, b"\xff"])
def test_a_malformed_body_is_a_usage_error(parse: Any, body: bytes) -> None:
    with pytest.raises(UsageError):
        parse(body)


def dragonfly_request(**changes: Any) -> bytes:
    """What Harbor posts to its Dragonfly provider."""
    headers = {"authorization": "Bearer x"}
    args = {"type": "image", "url": URL, "headers": headers, "scope": "all_peers"}
    return json.dumps({"type": "preheat", "args": args | changes}).encode()


def test_a_dragonfly_request_has_image_nodes_and_credentials() -> None:
    image = PushEvent(("r.example:5000",), "team/app", "1.2")
    assert parse_dragonfly(dragonfly_request()) == (image, "all", ClientCredentials("Bearer x"))
    for headers in (None, {"Authorization": "x\r\nHost: a"}):
        request = dragonfly_request(scope="single_seed_peer", headers=headers)
        assert parse_dragonfly(request) == (image, "seeders", NODE_CREDENTIALS)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *[("type", "file"), ("scope", "everybody"), ("scope", []), ("url", "not a url")],
        *[("url", "http://\u048ea/v2/a/b/manifests/c"), ("url", "/v2/a/b/manifests/c")],
        ("url", "https://r.example/v2/team/app/blobs/sha256:0"),
        ("url", "https://xn--a.test/v2/a/b/manifests/c"),
    ],
)
def test_an_invalid_dragonfly_request_names_the_wrong_field(field: str, value: object) -> None:
    with pytest.raises(UsageError, match=f"^args.{field}|only jobs of {field}"):
        parse_dragonfly(dragonfly_request(**{field: value}))


def test_job_states_map_to_the_three_states_of_harbor() -> None:
    texts = dict.fromkeys(["image", "nodes", "platform", "created_at", "updated_at", "digest"], "")
    job = {"id": 7, "blobs": 1, "size_bytes": 1, "targets": [], **texts}
    states = ["pending", "running", "succeeded", "failed", "cancelled"]
    shown = [render_dragonfly(convert(job | {"state": each}, PreheatJob)) for each in states]
    assert [each["state"] for each in shown] == ["PENDING"] * 2 + ["SUCCESS"] + ["FAILURE"] * 2


def test_the_rate_limiter_allows_a_burst_and_then_a_steady_rate() -> None:
    now = 0.0
    limiter = RateLimiter(lambda: now)
    for allowed in (100, 10):
        for _ in range(allowed):
            limiter.take()
        with pytest.raises(ApiError) as caught:
            limiter.take()
        assert caught.value.status == 429
        now += 1
