"""One machine of the cluster: a node with a small disk of its own, and containerd."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.nemesis.periods import Periods
from tests.support import write
from tests.support.clients.containerd import Containerd, containerd
from tests.support.clients.route import Route
from tests.support.netns import Host
from tests.support.node import DEFAULT_PORT, Node, eagle_node
from tests.support.origin import NAME
from tests.support.process import run

_DISK = "160M"
_PROXY = "127.0.0.1:5000"
_API = "127.0.0.1:5001"
_FLAGS = (
    *("--role=auto", DEFAULT_PORT, "--cache-size=100MiB", "--cache-reserve=8MiB"),
    *(f"--proxy-listen={_PROXY}", f"--api-listen={_API}"),
)


@dataclass(eq=False)
class Machine:
    """A host and what runs on it."""

    host: Host
    node: Node
    containerd: Containerd
    """Its only way to the registry is the node."""
    config: Path
    """For commands: it names the node's files and its API."""
    downtimes: Periods = field(default_factory=Periods)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the one fault that acts on its process or its disk."""

    @property
    def disk(self) -> Path:
        """The mount point, which is the node's data directory."""
        return self.node.directory / "data"


@asynccontextmanager
async def machine(
    directory: Path, host: Host, key: Path, flags: Sequence[str]
) -> AsyncIterator[Machine]:
    """Start a node with a copy of ``key``. Its log is not on its disk."""
    disk = directory / "data"
    own_key = directory / "cluster.key"
    settings = f'data-dir = "{disk}"\ncluster-key-file = "{own_key}"\napi-listen = "{_API}"\n'
    config = write(directory / "config.toml", settings)
    shutil.copy(key, own_key)
    flags = (*_FLAGS, f"--name={host.name}", "--cluster-key-file", str(own_key), *flags)
    route = Route(name=NAME, mirror=_PROXY)
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        await enter(_file_system(disk))
        node = await enter(eagle_node(directory, *flags, on=host, timeout=120))
        client = await enter(containerd(directory / "containerd", route, namespace=host.namespace))
        yield Machine(host, node, client, config)


@asynccontextmanager
async def _file_system(mount_point: Path) -> AsyncIterator[None]:
    """ext4, because it can be frozen."""
    image = mount_point.with_suffix(".img")
    await run(["mkfs.ext4", "-q", "-m0", str(image), _DISK])
    await run(["mount", "--mkdir", "-o", "loop", str(image), str(mount_point)])
    try:
        yield
    finally:
        await asyncio.shield(run(["umount", "--lazy", str(mount_point)]))
        image.unlink()
