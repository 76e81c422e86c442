from collections.abc import AsyncIterator

import pytest

from tests.integration.registry.builders import Servers


@pytest.fixture
async def servers() -> AsyncIterator[Servers]:
    async with Servers() as servers:
        yield servers
