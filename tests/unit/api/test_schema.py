"""Documents of the control API as JSON."""

from __future__ import annotations

import json

import msgspec
import pytest
from msgspec.structs import replace

from eagle_node.api.schema import Blobs, BlobStatus, Event, MemberStatus, Status, decode
from tests.unit.api.documents import STATUS


def test_the_status_has_the_promised_keys() -> None:
    """Scripts rely on these keys of ``status --json``."""
    document = json.loads(msgspec.json.encode(STATUS))
    promised = {
        "node": {"id", "address", "roles", "zone", "version", "uptime_s"},
        "cluster": {"name", "leader", "term", "members"},
        "traffic": {
            "registry_bytes",
            "peer_download_bytes",
            "peer_upload_bytes",
            "served_bytes",
            "served_from",
        },
        "cache": {"used_bytes", "limit_bytes", "blobs"},
    }
    assert {part: keys - set(document[part]) for part, keys in promised.items()} == {
        part: set() for part in promised
    }
    member = document["cluster"]["members"][0]
    assert {"id", "address", "state", "roles", "zone"} <= set(member)
    assert set(document["traffic"]["served_from"]) == {"cache", "peers", "registry"}


def test_fields_that_an_older_node_omits_have_defaults() -> None:
    member = b'{"id": "n1", "address": "192.0.2.1", "state": "alive", "roles": [], "zone": ""}'
    assert decode(member, MemberStatus).name == ""


@pytest.mark.parametrize("leader", [None, "n1"])
def test_documents_round_trip(leader: str | None) -> None:
    status = replace(STATUS, cluster=replace(STATUS.cluster, leader=leader))
    assert decode(msgspec.json.encode(status), Status) == status


def test_keys_of_newer_nodes_are_ignored() -> None:
    """An older client reads a newer node."""
    blobs = b'{"blobs": [{"digest": "sha256:0", "size": 1, "have_bytes": 1, "colour": "red"}]}'
    assert decode(blobs, Blobs).blobs == (BlobStatus(digest="sha256:0", size=1, have_bytes=1),)


@pytest.mark.parametrize("sign", ["\x1b", "\u202e", "\x7f", "\u2028"])
def test_control_characters_are_replaced(sign: str) -> None:
    document = {"id": "1", "kind": "log", "subject": "", "text": f"a\n{sign}ü"}
    for body in (json.dumps(document), json.dumps(document, ensure_ascii=False)):
        text = decode(body, Event).text
        assert text.startswith("a\n")
        assert text.endswith("ü")
        assert sign not in text


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ("", "truncated"),
        ("<html>", "malformed"),
        ('{"blobs": [' + "[" * 100_000, "recursion|truncated|expected"),
        ("[]", "Expected `object`"),
        ("{}", "missing required field `blobs`"),
        ('{"blobs": [{"digest": 1}]}', r"Expected `str`, got `int` - at `\$.blobs\[0\].digest`"),
    ],
)
def test_an_invalid_document_is_refused_with_the_field_path(document: str, expected: str) -> None:
    with pytest.raises(ValueError, match=f"(?i)Blobs: .*{expected}"):
        decode(document, Blobs)
