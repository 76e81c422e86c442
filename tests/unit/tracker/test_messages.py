"""Encoding and validation of tracker messages."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import Malformed
from eagle_node.common.text import printable
from eagle_node.tracker import messages
from eagle_node.tracker.messages import (
    MAX_BODY,
    Announcement,
    NodeInfo,
    PlanRequest,
    PreheatTask,
    contains,
    decode,
    encode,
    fits,
    pack,
)
from tests.fuzz.examples import examples, messages_of
from tests.unit.tracker.builders import BLOB

NODE: dict[str, Any] = {"node_id": "0" * 32, "host": "10.0.0.1", "port": 61007}
HELD = {"digest": BLOB, "size": 1, "segments": "gA=="}
TASK = {"id": "x", "registry": "r", "repository": "a", "blobs": [], "targets": []}
VALID: dict[type, dict[str, Any]] = {
    NodeInfo: NODE,
    PlanRequest: {"node": NODE, "digest": BLOB, "size": 10},
    Announcement: {"node": NODE, "blobs": [HELD]},
    PreheatTask: TASK,
}


@pytest.mark.parametrize("kind", list(messages_of(messages)))
def test_messages_with_all_fields_round_trip(kind: type) -> None:
    for example in examples(kind):
        message: object = decode(encode(example), kind)
        assert decode(encode(message), kind) == message


@pytest.mark.parametrize(
    ("kind", "change", "path"),
    [
        (PlanRequest, {"digest": "latest"}, "digest"),
        (PlanRequest, {"size": -1}, "size"),
        (PlanRequest, {"size": True}, "size"),
        (PlanRequest, {"size": 1 << 50}, "size"),
        (PlanRequest, {"stalled": ["x"]}, "stalled[0]"),
        (PlanRequest, {"node": NODE | {"host": "example.org"}}, "node"),
        (PlanRequest, {"node": NODE | {"host": "fe80::1%" + "x" * 100}}, "node"),
        (NodeInfo, {"port": 0}, "port"),
        (NodeInfo, {"node_id": "A" * 32}, "node_id"),
        (NodeInfo, {"zone": "z" * 256}, "zone"),
        (Announcement, {"blobs": [HELD | {"segments": "!"}]}, "blobs[0].segments"),
        (Announcement, {"blobs": [HELD | {"segments": "AAA="}]}, "blobs[0]"),
        (Announcement, {"blobs": [HELD | {"segments": "fw=="}]}, "blobs[0]"),
        (Announcement, {"blobs": [HELD | {"size": None}]}, "blobs[0].size"),
        (PreheatTask, {"blobs": [{"digest": "x"}]}, "blobs[0].digest"),
        (PreheatTask, {"targets": ["x"]}, "targets[0]"),
    ],
)
def test_a_wrong_field_is_named(kind: type, change: dict[str, Any], path: str) -> None:
    """Bitmaps must cover the segments of the size, with spare bits zero."""
    decode(encode(VALID[kind] | {"field of a newer node": 1}), kind)
    with pytest.raises(Malformed) as caught:
        decode(encode(VALID[kind] | change), kind)
    assert str(caught.value).endswith(f"`$.{path}`")


@pytest.mark.parametrize("digest", [BLOB.upper(), "sha256:" + "A" * 64, "sha512:" + "0" * 64])
def test_an_announcement_with_an_invalid_digest_is_refused(digest: str) -> None:
    with pytest.raises(Malformed, match="invalid digest"):
        decode(encode({"node": NODE, "blobs": [HELD | {"digest": digest}]}), Announcement)


@pytest.mark.parametrize(
    "body", [b"", b"[]", b"{", b"[" * 100_000, b"\xff", b" " * (MAX_BODY + 1)], ids=len
)
def test_only_a_json_object_of_bounded_size_is_accepted(body: bytes) -> None:
    with pytest.raises(Malformed):
        decode(body, NodeInfo)


@pytest.mark.parametrize(
    ("host", "canonical"),
    [("::ffff:10.0.0.1", "10.0.0.1"), ("0::A", "::a"), ("fe80::1%eth0", "fe80::1%eth0")],
)
def test_addresses_are_normalized(host: str, canonical: str) -> None:
    assert decode(encode(NODE | {"host": host}), NodeInfo).host == canonical


@given(st.text(st.characters(codec="utf-8"), max_size=60))
def test_texts_of_other_nodes_are_made_printable(zone: str) -> None:
    assert decode(encode(NODE | {"zone": zone}), NodeInfo).zone == printable(zone)


def test_credentials_of_a_preheat_task_may_be_any_text_and_are_never_displayed() -> None:
    authorization = "Bearer " + "ü" * 300
    task = decode(encode(TASK | {"authorization": authorization}), PreheatTask)
    assert task.authorization == authorization
    assert "Bearer" not in repr(task)


@given(st.sets(st.integers(0, 300), min_size=1), st.integers(1, 20))
def test_a_bitmap_has_its_numbers_and_fits_no_smaller_count(numbers: set[int], spare: int) -> None:
    count = max(numbers) + spare
    bits = pack(numbers, count)
    assert {number for number in range(count + 20) if contains(bits, number)} == numbers
    assert fits(bits, count)
    assert not fits(bits + b"\0", count)
    assert not fits(bits, max(numbers))
