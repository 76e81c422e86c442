"""A small disk, and a site whose nodes can use it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.bad_input.support import DISK
from tests.support.origin import Origin
from tests.support.process import run
from tests.support.site import Site, scripted_site


@pytest.fixture
async def disk(tmp_path: Path) -> AsyncIterator[Path]:
    """A file system of 20 MiB; needs CAP_SYS_ADMIN. No node on it may log a traceback."""
    directory = tmp_path / "disk"
    await run(["mount", "--mkdir", "-t", "tmpfs", "-o", f"size={DISK}", "tmpfs", str(directory)])
    yield directory
    logs = [path.read_text() for path in directory.glob("*/node.log")]
    await run(["umount", str(directory)])
    assert "Traceback" not in "".join(logs)


@pytest.fixture
async def here(disk: Path) -> AsyncIterator[Site[Origin]]:
    """A node called ``disk/NAME`` has its files on the small disk."""
    async with scripted_site(disk.parent, "--cache-reserve", "0") as made:
        yield made
