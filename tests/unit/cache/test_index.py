"""Partial blobs in the cache's index."""

from __future__ import annotations

from pathlib import Path

from eagle_node.cache.files import CacheIndex
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.values import digest_of

DIGEST = digest_of(b"a blob")


async def test_segments_of_another_layout_are_forgotten(tmp_path: Path) -> None:
    """After an upgrade in the middle of a pull equal numbers, and sizes, may name other bytes."""
    path = tmp_path / "index.sqlite"
    async with CacheIndex(path, layout=LAYOUT_VERSION - 1) as before:
        await before.begin(DIGEST, 64 << 20)
        await before.segments_verified(DIGEST, [60])
        assert [row.segments for row in await before.partial_rows()] == [{60}]
    async with CacheIndex(path) as after:
        assert await after.partial_rows() == []
