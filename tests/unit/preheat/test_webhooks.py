"""Parsing the notifications of registries and Harbor."""

from __future__ import annotations

import json
from typing import Any

import pytest

from eagle_node.api.schema import PreheatJob, PreheatTarget
from eagle_node.api.server import ApiError
from eagle_node.common.errors import UsageError
from eagle_node.preheat.webhooks import (
    PushEvent,
    RateLimiter,
    parse_distribution,
    parse_dragonfly,
    parse_harbor,
    parse_kraken,
    render_dragonfly,
)
from eagle_node.registry.credentials import NODE_CREDENTIALS, ClientCredentials

DIGEST = "sha256:" + "0" * 64
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
PUSHED = PushEvent(hosts=("r.example:5000",), repository="team/app", reference=DIGEST)


def event(**changes: Any) -> dict[str, Any]:
    """An event of distribution; ``target__x`` changes a part of its target."""
    target = {
        "mediaType": MANIFEST,
        "digest": DIGEST,
        "repository": "team/app",
        "url": f"http://r.example:5000/v2/team/app/manifests/{DIGEST}",
        "tag": "1.2",
    }
    target |= {key[8:]: value for key, value in changes.items() if key.startswith("target__")}
    found: dict[str, Any] = {
        "id": "1",
        "action": "push",
        "target": target,
        "request": {"host": "r.example:5000", "method": "PUT"},
    }
    return found | {key: value for key, value in changes.items() if "__" not in key}


def notification(*events: object) -> bytes:
    """A notification."""
    return json.dumps({"events": events}).encode()


def test_a_manifest_push_has_its_digest_and_both_host_names() -> None:
    assert parse_distribution(notification(event())) == [PUSHED]
    (found,) = parse_distribution(notification(event(request={"host": "other"})))
    assert found.hosts == ("other", "r.example:5000")


def test_other_and_malformed_events_are_ignored() -> None:
    others = [
        event(action="pull"),
        event(action="delete"),
        event(action="mount"),
        event(target__mediaType="application/octet-stream"),
        event(target__digest=None, target__tag=None),
        event(target=None),
        event(target__repository=5),
        1,
    ]
    assert parse_distribution(notification(*others)) == []


def test_kraken_writes_capitals_and_no_media_type() -> None:
    """Harbor says that everything is docker's; an OCI image is preheated all the same."""
    target = {"MediaType": "x", "Digest": DIGEST, "Repository": "team/app", "Tag": "1.2"}
    target["Url"] = "https://r.example:5000/v2/team/app/manifests/1.2"
    body = json.dumps({"Events": [{"Action": "push", "Target": target}]}).encode()
    assert parse_kraken(body) == [PUSHED]


def test_harbor_pushes_are_parsed_in_the_default_format_and_as_cloudevents() -> None:
    data = {
        "resources": [
            {"digest": DIGEST, "tag": "1.2", "resource_url": "r.example:5000/team/app:1.2"}
        ],
        "repository": {"name": "app", "namespace": "team", "repo_full_name": "team/app"},
    }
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
    args = {
        "type": "image",
        "url": "https://r.example:5000/v2/team/app/manifests/1.2",
        "headers": {"authorization": "Bearer x"},
        "scope": "all_peers",
    }
    return json.dumps({"type": "preheat", "args": args | changes}).encode()


def test_a_dragonfly_request_has_image_nodes_and_credentials() -> None:
    image = PushEvent(("r.example:5000",), "team/app", "1.2")
    assert parse_dragonfly(dragonfly_request()) == (image, "all", ClientCredentials("Bearer x"))
    request = dragonfly_request(scope="single_seed_peer", headers=None)
    assert parse_dragonfly(request) == (image, "seeders", NODE_CREDENTIALS)


@pytest.mark.parametrize(
    "changes",
    [
        {"type": "file"},
        {"url": "https://r.example/v2/team/app/blobs/sha256:0"},
        {"url": "not a url"},
        {"url": "http://\u048ea/v2/a/b/manifests/c"},
        {"url": "/v2/a/b/manifests/c"},
        {"scope": "everybody"},
    ],
)
def test_an_invalid_dragonfly_request_names_the_wrong_field(changes: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match=r"args|only jobs"):
        parse_dragonfly(dragonfly_request(**changes))


@pytest.mark.parametrize(
    ("state", "shown"),
    [
        ("pending", "PENDING"),
        ("running", "PENDING"),
        ("succeeded", "SUCCESS"),
        ("failed", "FAILURE"),
        ("cancelled", "FAILURE"),
    ],
)
def test_job_states_map_to_the_three_states_of_harbor(state: str, shown: str) -> None:
    target = PreheatTarget(node="n1", address="192.0.2.1", state="succeeded", blobs=1, have_bytes=1)
    job = PreheatJob(
        id=7,
        image="a/b:c",
        nodes="all",
        platform="linux/amd64",
        state=state,
        created_at="2026-01-02T03:04:05.678Z",
        updated_at="2026-01-02T03:04:05.678Z",
        digest=DIGEST,
        blobs=1,
        size_bytes=1,
        targets=(target,),
    )
    notification = render_dragonfly(job)
    assert (notification["id"], notification["state"]) == (7, shown)
    (task,) = notification["result"]["job_states"][0]["results"][0]["success_tasks"]
    assert (task["hostname"], task["ip"]) == ("n1", "192.0.2.1")


class Clock:
    """Seconds that a test moves."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def __call__(self) -> float:
        return self.seconds


def test_the_rate_limiter_allows_a_burst_and_then_a_steady_rate() -> None:
    clock = Clock()
    limiter = RateLimiter(clock)
    for _ in range(100):
        limiter.take()
    with pytest.raises(ApiError) as caught:
        limiter.take()
    assert caught.value.status == 429
    clock.seconds = 1.0
    for _ in range(10):
        limiter.take()
    with pytest.raises(ApiError):
        limiter.take()


def test_a_scope_that_is_not_a_string_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match=r"args\.scope"):
        parse_dragonfly(dragonfly_request(scope=[]))


def test_deeply_nested_kraken_events_are_ignored() -> None:
    assert parse_kraken(b'{"Events": ' + b"[" * 700 + b"]" * 700 + b"}") == []
