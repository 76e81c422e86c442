from collections.abc import AsyncIterator

import pytest

from eagle_node.api.client import ApiClient
from tests.support.fake_node import FakeNode


@pytest.fixture
async def node() -> AsyncIterator[FakeNode]:
    async with FakeNode() as node:
        yield node


@pytest.fixture
async def client(node: FakeNode) -> AsyncIterator[ApiClient]:
    async with ApiClient(f"{node.url}/") as client:
        yield client
