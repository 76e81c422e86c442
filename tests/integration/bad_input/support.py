"""Fills a small disk, and starts nodes on it."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

from eagle_node.cli.node_api import read_ports
from tests.support import MIB
from tests.support.node import Node
from tests.support.origin import Origin
from tests.support.pulls import pull_blob
from tests.support.registry import free_port
from tests.support.waiting import until

DISK = 20 * MIB


def has_disk_problem(status: dict[str, Any]) -> bool:
    return any(each["subject"] == "disk" for each in status["problems"])


def fill(disk: Path) -> None:
    """Take every byte that the file system has."""
    with (disk / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(4096)):
            pass


async def start_on_full_disk(node: Node, disk: Path) -> None:
    """Fill the disk and start the stopped node."""
    (node.directory / "data" / "ports.json").unlink(missing_ok=True)  # a killed node leaves it
    fill(disk)
    await start_with_named_ports(node)


async def start_with_named_ports(node: Node) -> None:
    """Flags name the ports of a node that cannot write ``ports.json``."""
    ports = {"api": free_port(), "proxy": free_port()}
    node.argv = [*node.argv, *(f"--{name}-listen=127.0.0.1:{ports[name]}" for name in ports)]
    await node.start(ports=ports)


async def make_room(node: Node, disk: Path, origin: Origin) -> None:
    """The node then leads its cluster, caches blobs, and lists its ports."""
    (disk / "filler").unlink()
    await node.until_status(lambda now: now["cluster"]["leader"] and not has_disk_problem(now))
    digest = origin.add_random(MIB, seed="with room")

    async def is_cached_by_pull() -> bool:
        """A pull passes through until the cache has measured the free space again."""
        await pull_blob(node, digest)
        listed = await node.api("/v1/blobs")
        return any(each["digest"] == digest and each["complete"] for each in listed["blobs"])

    await until(is_cached_by_pull)
    await until(lambda: read_ports(node.directory / "data").get("api") == node.port("api"))
    assert "Traceback" not in node.log()
    assert "damaged" not in node.log()


def put_data_on(disk: Path, name: str) -> None:
    """The node ``name`` will have its data directory on ``disk``, but not its log."""
    (disk.parent / name).mkdir()
    (disk / "data").mkdir(mode=0o700)
    (disk.parent / name / "data").symlink_to(disk / "data")
