"""Disks that are full or return wrong bytes: clients are served all the same."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import ClientPayloadError

from eagle_node.cache.files import blob_directory
from eagle_node.common.errors import StartError
from eagle_node.common.sqlite import Database
from eagle_node.tracker.client import TrackerClient
from tests.integration.tracker.support import tracker
from tests.support import MIB, http
from tests.support.images import files_image
from tests.support.origin import Behaviour, Origin
from tests.support.process import run
from tests.support.pulls import blob_url, pull_blob, pull_image, traffic
from tests.support.site import Site, scripted_site, site
from tests.support.waiting import until
from tests.unit.tracker.builders import blob, holds, node

DISK = 20 * MIB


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


def fill(disk: Path) -> None:
    """Take every byte that the file system has."""
    with (disk / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(4096)):
            pass


async def test_a_blob_larger_than_the_disk_passes_through(here: Site[Origin]) -> None:
    large, small = here.registry.add_random(DISK + MIB), here.registry.add_random(MIB)
    node = await here.node("disk/a", "--cache-reserve", "2MiB")
    for digest in (large, small, small):
        await pull_blob(node, digest)
    assert "no space for" in node.log()
    assert "--cache-reserve" in node.log()
    assert len(here.registry.gets(small)) == 1


async def test_an_image_is_served_on_a_full_disk_and_cached_later(disk: Path) -> None:
    image = files_image(disk.parent / "image", [2 * MIB])
    async with site(disk.parent, "--cache-reserve", "0", image=image) as here:
        node = await here.node("disk/a")
        fill(disk)
        for cached in (0, len(image.blobs)):
            await pull_image(node, image)
            await pull_image(node, image)
            assert "disk" in node.log()
            await node.until_cached(cached)
            (disk / "filler").write_bytes(b"")


async def test_a_start_on_a_full_disk_asks_for_room(disk: Path) -> None:
    """SQLite reports an I/O error, which sounds like a broken disk."""
    fill(disk)
    with pytest.raises(StartError, match="its disk is full: make room there"):
        async with Database(disk / "x.sqlite", ()):
            pass


async def test_a_tracker_writes_once_there_is_room(
    disk: Path, caplog: pytest.LogCaptureFixture
) -> None:
    announcement = holds(node(1), *(blob(str(number)) for number in range(3000)), full=True)
    async with (
        tracker(disk / "tracker.sqlite") as server,
        TrackerClient([server.url], timeout_s=60) as client,
    ):
        fill(disk)
        await client.announce(announcement)
        await until(lambda: "the disk is full: cannot write" in caplog.text)
        (disk / "filler").unlink()
        await until(lambda: client.holders(blob("7"), node(2)))


async def test_a_child_with_a_full_disk_serves_without_caching(
    here: Site[Origin], disk: Path
) -> None:
    digest = here.registry.add_random(3 * MIB)
    parent, child = await here.nodes("a", "disk/b")
    fill(disk)
    await pull_blob(child, digest)
    await pull_blob(parent, digest)


async def test_a_disk_that_fills_up_fails_one_request(here: Site[Origin], disk: Path) -> None:
    digest = here.registry.add_random(4 * MIB)
    here.registry.script(digest, Behaviour(stall=MIB, resume=(resume := asyncio.Event())))
    _, child = await here.nodes("a", "disk/b")
    async with http.client() as session, session.get(blob_url(child, digest)) as answer:
        await answer.content.readexactly(MIB // 4)
        fill(disk)
        resume.set()
        with pytest.raises(ClientPayloadError):
            await answer.read()
    await pull_blob(child, digest)


@pytest.mark.parametrize("restarted", [False, True])
async def test_a_child_replaces_a_parent_with_altered_files(
    tmp_path: Path, restarted: bool
) -> None:
    async with scripted_site(tmp_path) as here:
        digest, parent = here.registry.add_random(6 * MIB), await here.node("a")
        await pull_blob(parent, digest)
        await parent.until_cached(1)
        directory = blob_directory(tmp_path / "a/data/cache", digest)
        for index in (0, 2):
            with directory.segment(index).open("r+b") as file:
                file.seek(100_000)
                file.write(bytes(1000))
        if restarted:
            await parent.restart()
        child = await here.node("b", *parent.pins, "--source-timeout", "1")
        await pull_blob(child, digest)
        assert 0 < (await traffic(child))["registry_bytes"] <= 6 * MIB
        await child.until_cached(1)
