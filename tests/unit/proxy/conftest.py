"""Proxies that run until the test ends."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.unit.proxy.builders import RunningProxy, Start, proxying


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    async with AsyncExitStack() as stack:
        yield lambda *handler, **options: stack.enter_async_context(
            proxying(tmp_path, *handler, **options)
        )


@pytest.fixture
async def proxy(start: Start) -> RunningProxy:
    """A proxy without a CA, before an origin that echoes paths."""
    return await start()
