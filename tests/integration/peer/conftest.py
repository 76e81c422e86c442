from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from eagle_node.security.cluster_key import new_key
from tests.integration.peer.builders import Peers
from tests.support.waiting import until
from tests.unit.cache.builders import open_files


@pytest.fixture(params=["plain", "tls"])
async def peers(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Peers]:
    """A cluster without a key, and one with it. They must leave no file and no socket open."""
    sockets = len(open_files("socket:"))
    async with Peers(tmp_path, new_key() if request.param == "tls" else None) as peers:
        yield peers
    await until(lambda: not open_files(tmp_path), what="the files to be closed")
    await until(lambda: len(open_files("socket:")) <= sockets, what="the sockets to be closed")
