"""A cache that must have no open file after each test."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.common.metrics import Metrics
from tests.support.waiting import until
from tests.unit.cache.builders import make_cache, open_files


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "cache"


@pytest.fixture
def metrics() -> Metrics:
    return Metrics()


@pytest.fixture
async def cache(root: Path, metrics: Metrics) -> AsyncIterator[BlobCache]:
    async with make_cache(root, metrics=metrics) as cache:
        yield cache
        await until(lambda: not open_files(root), what="all files to be closed", timeout=10)
        assert cache.used == sum(cache.blobs().values())
