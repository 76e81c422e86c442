"""Nodes in this process."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.download.builders import KEY, LocalNode, Nodes, local_nodes


@pytest.fixture
def transfers() -> str:
    """How whole blobs move between nodes: by ``spans``, or by ``streams``."""
    return "spans"


@pytest.fixture
async def nodes(transfers: str, tmp_path: Path) -> AsyncIterator[Nodes]:
    async with local_nodes(tmp_path) as started:
        started.key = KEY if transfers == "streams" else None
        yield started


@pytest.fixture
async def node(nodes: Nodes) -> LocalNode:
    """It knows no other node."""
    return await nodes.start()
