"""Documents of the control API as JSON."""

from __future__ import annotations

import json

import msgspec
import pytest
from msgspec.structs import replace

from eagle_node.api.schema import Blobs, BlobStatus, ClusterSummary, Event, decode
from tests.support.fake_node import FakeNode


async def test_the_status_has_the_promised_keys() -> None:
    """Scripts rely on these keys of ``status --json``."""
    status = msgspec.to_builtins(await FakeNode().status())
    for part, keys in (
        (status["node"], "id address roles zone version uptime_s"),
        (status["cluster"], "name leader term members"),
        (status["cluster"]["members"][0], "id address state roles zone"),
        (status["traffic"], "registry_bytes peer_download_bytes peer_upload_bytes served_bytes"),
        (status["traffic"]["served_from"], "cache peers registry"),
        (status["cache"], "used_bytes limit_bytes blobs"),
    ):
        assert set(keys.split()) <= set(part)


async def test_bytes_of_a_seeder_that_is_not_listed_are_not_saved() -> None:
    """Without the other nodes' summaries, nothing is known."""
    any_node = (await FakeNode().cluster()).nodes[0]
    served = any_node.served_from.total
    child = replace(any_node, registry_bytes=0, peer_download_bytes=served, peer_upload_bytes=0)
    parent = replace(child, peer_upload_bytes=served)
    assert ClusterSummary(nodes=(child,)).saved == 0
    assert ClusterSummary(nodes=(parent, child)).saved == served
    assert ClusterSummary(nodes=(parent, child), error="no cluster key").saved is None


def test_keys_of_newer_nodes_are_ignored_and_those_that_older_ones_omit_have_defaults() -> None:
    blobs = b'{"blobs": [{"digest": "sha256:0", "size": 1, "have_bytes": 1, "colour": "red"}]}'
    assert decode(blobs, Blobs).blobs == (BlobStatus(digest="sha256:0", size=1, have_bytes=1),)


@pytest.mark.parametrize("sign", ["\x1b", "\u202e", "\x7f", "\u2028"])
def test_control_characters_are_replaced(sign: str) -> None:
    document = {"id": "1", "kind": "log", "subject": "", "text": f"a\n{sign}ü"}
    for body in (json.dumps(document), json.dumps(document, ensure_ascii=False)):
        text = decode(body, Event).text
        assert (text[:2], text[-1], sign in text) == ("a\n", "ü", False)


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
