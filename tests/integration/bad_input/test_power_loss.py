"""What a node has reported as done outlasts a power loss, which takes all unsynced data."""

from __future__ import annotations

import fcntl
import os
import signal
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.catalog.commands import holders, imported
from tests.support import MIB, http
from tests.support.images import random_image
from tests.support.node import ELECTED, Node, cluster_key, eagle_node
from tests.support.origin import NAME, Behaviour
from tests.support.process import run
from tests.support.pulls import REPOSITORY, blob_url, pull_blob, pull_image, refusal
from tests.support.site import scripted_site
from tests.support.waiting import until

SHUTDOWN = 0x8004587D
"""``EXT4_IOC_SHUTDOWN``."""
NO_LOG_FLUSH = struct.pack("I", 2)


class Disk:
    """An ext4 as the data directory of the node in ``directory``."""

    def __init__(self, directory: Path) -> None:
        self.image = directory.with_suffix(".img")
        self.path = directory / "data"

    async def mount(self) -> None:
        await run(["mount", "--mkdir", "-o", "loop", str(self.image), str(self.path)])

    async def sync(self) -> None:
        await run(["sync", "--file-system", str(self.path)])

    def has_written(self, file: Path) -> bool:
        """Whether the device has the file's first block. Linux itself writes it after 30 s."""
        return file.read_bytes()[:1024] in self.image.read_bytes()

    async def cut_power(self, node: Node) -> None:
        """The node starts again afterwards."""
        node.process.signal(signal.SIGSTOP)
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, SHUTDOWN, NO_LOG_FLUSH)
        finally:
            os.close(descriptor)
        await node.kill()
        await run(["umount", str(self.path)])
        await self.mount()
        await node.start()


@pytest.fixture
async def disk(tmp_path: Path) -> AsyncIterator[Disk]:
    made = Disk(tmp_path / "node")
    await run(["mkfs.ext4", "-q", "-m0", str(made.image), "64M"])
    await made.mount()
    yield made
    await run(["umount", "--lazy", str(made.path)])


async def test_the_only_replica_of_an_import_stays(tmp_path: Path, disk: Disk) -> None:
    image = random_image(tmp_path / "image", [2 * MIB, 10240])
    name = f"{NAME}/{REPOSITORY}:latest"
    flags = (*ELECTED, "--cache-reserve=0", *cluster_key(tmp_path / "key"))
    async with eagle_node(tmp_path / "node", *flags) as node:
        await imported(node, image.layout, name)
        await disk.cut_power(node)
        assert len((await holders(node))[name]) == 1
        await pull_image(node, image)


async def test_a_pin_stays(tmp_path: Path, disk: Disk) -> None:
    async with scripted_site(tmp_path, "--cache-reserve=0") as here:
        node = await here.node("node")
        digest = here.registry.add_random(MIB)
        await pull_blob(node, digest)
        await node.until_cached(1)
        await disk.sync()
        await http.request("POST", f"{node.api_url}/v1/blobs/{digest}/pin", json={})
        await disk.cut_power(node)
        assert (await node.status())["cache"]["pinned_bytes"] == MIB


async def test_a_refusal_stays(tmp_path: Path, disk: Disk) -> None:
    async with scripted_site(tmp_path, "--cache-reserve=0", "--authorization-ttl=0.001") as here:
        node = await here.node("node")
        digest = here.registry.add_random(MIB)
        await pull_blob(node, digest)
        await node.restart()
        await disk.sync()
        log = disk.path / "permissions.sqlite-wal"
        before = log.stat().st_size
        here.registry.always(digest, Behaviour(status=403))
        await refusal(blob_url(node, digest), status=403)
        await until(lambda: log.stat().st_size > before and disk.has_written(log), timeout=15)
        await run(["sync", str(disk.path)])  # its journal, and no file's data
        await disk.cut_power(node)
        here.registry.always(digest, Behaviour(status=500))
        await refusal(blob_url(node, digest), status=502)


async def test_a_blob_whose_data_is_lost_is_not_counted(tmp_path: Path) -> None:
    """Its hashes may have reached the disk before."""
    async with scripted_site(tmp_path) as here:
        node = await here.node("node")
        await pull_blob(node, here.registry.add_random(MIB))
        await node.terminate()
        (data,) = node.directory.glob("data/cache/*/*/data")
        data.write_bytes(b"")
        await node.start()
        assert (await node.status())["cache"]["used_bytes"] == 0
