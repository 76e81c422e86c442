"""Resumed downloads, from a server that stands for the node's proxy."""

from __future__ import annotations

from contextlib import aclosing
from pathlib import Path

import pytest

from eagle_node.cli.download_image import Fetcher, blob_source
from eagle_node.registry.names import Repository
from tests.support.origin import Behaviour, scripted_origin

CONTENT = bytes(range(256)) * 1000


@pytest.mark.parametrize(
    ("have", "behaviour"),
    [
        (0, Behaviour(cut=100_000)),
        (1000, Behaviour(status=503)),
        (1000, Behaviour(ranges=False)),
        (len(CONTENT), Behaviour(status=416)),
    ],
)
async def test_a_partial_file_is_completed(tmp_path: Path, have: int, behaviour: Behaviour) -> None:
    out, counts = tmp_path / "blob", list[int]()
    (tmp_path / ".blob.part").write_bytes(CONTENT[:have])
    async with scripted_origin() as origin, aclosing(Fetcher(origin.url)) as fetcher:
        digest = origin.add(CONTENT)
        origin.script(digest, behaviour)
        size = await fetcher.download(blob_source(Repository("a", "b"), digest), out, counts.append)
    assert (out.read_bytes(), size, sum(counts)) == (CONTENT, len(CONTENT), len(CONTENT))
