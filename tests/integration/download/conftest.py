"""Nodes in this process."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.download.builders import LocalNode, Nodes, local_nodes


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    async with local_nodes(tmp_path) as started:
        yield started


@pytest.fixture
async def node(nodes: Nodes) -> LocalNode:
    """It knows no other node."""
    return await nodes.start()
