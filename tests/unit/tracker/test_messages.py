"""Validation of tracker messages."""

from __future__ import annotations

import json
from typing import Any

import pytest

from eagle_node.common.errors import Malformed
from eagle_node.tracker.messages import (
    MAX_BODY,
    Announcement,
    Plan,
    PlanRequest,
    decode,
)

NODE: dict[str, Any] = {"node_id": "0" * 32, "host": "10.0.0.1", "port": 61007}
DIGEST = "sha256:" + "0" * 64


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"digest": "latest"}, "digest"),
        ({"size": -1}, "size"),
        ({"size": True}, "size"),
        ({"size": 1 << 50}, "size"),
        ({"stalled": "x"}, "stalled"),
        ({"stalled": ["x"]}, "stalled[0]"),
        ({"stalled": [3]}, "stalled[0]"),
        ({"node": None}, "node"),
        ({"node": NODE | {"port": 0}}, "node.port"),
        ({"node": NODE | {"host": "example.org"}}, "node"),
        ({"node": NODE | {"node_id": "A" * 32}}, "node.node_id"),
        ({"node": NODE | {"zone": 3}}, "node.zone"),
        ({"node": NODE | {"zone": "z" * 256}}, "node.zone"),
        ({"node": NODE | {"seeder": 1}}, "node.seeder"),
        ({"node": NODE | {"upload_rate": 1.5}}, "node.upload_rate"),
    ],
)
def test_a_wrong_field_is_named(change: dict[str, Any], complaint: str) -> None:
    """The error starts with the path of the field."""
    good = {"node": NODE, "digest": DIGEST, "size": 10}
    decode(json.dumps(good).encode(), PlanRequest)
    with pytest.raises(Malformed) as caught:
        decode(json.dumps(good | change).encode(), PlanRequest)
    assert str(caught.value).endswith(f"`$.{complaint}`")


@pytest.mark.parametrize(
    ("held", "complaint"),
    [
        ({"segments": "!"}, "blobs[0].segments"),
        ({"segments": 5}, "blobs[0].segments"),
        ({"segments": "AAA="}, "blobs[0]"),
        ({"segments": "fw=="}, "blobs[0]"),
        ({"size": None}, "blobs[0].size"),
    ],
)
def test_a_wrong_holding_is_named(held: dict[str, Any], complaint: str) -> None:
    """Bitmaps must cover the segments of the size, with spare bits zero."""
    row = {"digest": DIGEST, "size": 1, "segments": "gA=="} | held
    with pytest.raises(Malformed) as caught:
        decode(json.dumps({"node": NODE, "blobs": [row]}).encode(), Announcement)
    assert str(caught.value).endswith(f"`$.{complaint}`")


@pytest.mark.parametrize("body", [b"", b"[]", b"{", b"[" * 100_000, b"\xff", b" " * (MAX_BODY + 1)])
def test_only_a_json_object_of_bounded_size_is_accepted(body: bytes) -> None:
    with pytest.raises(Malformed):
        decode(body, Plan)


def test_unknown_fields_are_ignored() -> None:
    """A newer node may say more."""
    body = json.dumps({"node": NODE | {"colour": "red"}, "mood": 1}).encode()
    announcement = decode(body, Announcement)
    assert announcement.node.host == "10.0.0.1"


def test_addresses_are_normalized() -> None:
    """A v4 address mapped into v6 is the v4 address."""
    node = NODE | {"host": "::ffff:10.0.0.1"}
    assert decode(json.dumps({"node": node}).encode(), Announcement).node.host == "10.0.0.1"
