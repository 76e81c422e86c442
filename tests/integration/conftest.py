"""Fixtures that several packages' tests use."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.download.builders import Parts, parts


@pytest.fixture
async def local(tmp_path: Path) -> AsyncIterator[Parts]:
    """A cache, a BitTorrent session and downloads in this process."""
    async with parts(tmp_path / "cache") as running:
        yield running
