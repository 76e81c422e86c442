"""Which answers of a hub are stored."""

from __future__ import annotations

import pytest

from eagle_node.hub.documents import HubQuery
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.documents import Page

COMMIT = "1" * 40
HIDDEN = b'[{"lfs": {"oid": "****"}}]'


@pytest.mark.parametrize("route", [f"revision/{COMMIT}?blobs=true", f"treesize/{COMMIT}"])
@pytest.mark.parametrize(
    ("body", "is_stored"),
    [(b'{"id": 1}', True), (b'{"id"', False), (b"", False), (b"busy", False), (HIDDEN, False)],
)
async def test_an_answer_about_a_commit_is_stored_only_if_it_is_json_with_all_hashes(
    route: str, body: bytes, is_stored: bool
) -> None:
    query = HubQuery("hub.test", "", f"/api/models/org/model/{route}", ANONYMOUS)
    assert bool(await query.references(await Page(body).pack())) == is_stored
