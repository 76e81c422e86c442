"""A cache whose invariants are checked after each test."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from eagle_node.cache.cache import BlobCache
from tests.unit.cache.builders import make_cache


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "cache"


@pytest.fixture
async def cache(root: Path) -> AsyncIterator[BlobCache]:
    async with make_cache(root) as cache:
        yield cache
        cache.check()
