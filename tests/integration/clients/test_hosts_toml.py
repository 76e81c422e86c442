"""What containerd makes of ``hosts.toml`` files that lead to a node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio

from tests.support import KIB
from tests.support.clients.containerd import Containerd, containerd
from tests.support.clients.route import NOWHERE
from tests.support.images import files_image, push
from tests.support.node import Node
from tests.support.process import CommandFailed
from tests.support.pulls import REPOSITORY, traffic
from tests.support.registry import USER, Registry, docker_registry
from tests.support.site import site

pytestmark = pytest.mark.asyncio(loop_scope="module")

PULLS = 'capabilities = ["pull", "resolve"]\n'
PRIVATE = "private.example"
NAMES = ("colon.example:5000", "underscore.example:5000", "default.example", "path.example")


@dataclass
class Host:
    """A containerd, and a node that knows registries by names that no DNS knows."""

    client: Containerd
    node: Node
    registries: dict[str, Registry]

    @property
    def table(self) -> str:
        """The node as a host in ``hosts.toml``."""
        return f'[host."{self.node.proxy_url}"]\n{PULLS}'

    async def pull(self, name: str) -> None:
        """A new image comes by way of the node: containerd does not fetch again what it has."""
        image = files_image(self.node.directory / name.partition(":")[0], [20 * KIB], seed=name)
        await push(image, self.registries[name], REPOSITORY)
        before = (await traffic(self.node))["served_bytes"]
        assert await self.client.pull(f"{name}/{REPOSITORY}:latest") == image.digest
        assert (await traffic(self.node))["served_bytes"] > before


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def host(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Host]:
    async with site(tmp_path_factory.mktemp("hosts")) as here:
        private = await here.enter(docker_registry(here.directory / "private", auth=USER))
        registries = dict.fromkeys(NAMES, here.registry) | {PRIVATE: private}
        node = await here.node("node", *(f"--registry={n}={r.url}" for n, r in registries.items()))
        yield Host(await here.enter(containerd(here.directory / "containerd")), node, registries)


@pytest.mark.parametrize(
    ("directory", "name"),
    [(NAMES[0], NAMES[0]), ("underscore.example_5000_", NAMES[1]), ("_default", NAMES[2])],
)
async def test_a_file_is_found_by_every_name(host: Host, directory: str, name: str) -> None:
    """It is written while containerd runs."""
    host.client.configure(directory, host.table)
    await host.pull(name)


async def test_hosts_are_tried_in_order(host: Host) -> None:
    """A dead one first; then the node, at a path of its own."""
    node = f'[host."{host.node.proxy_url}/v2"]\n{PULLS}override_path = true\n'
    host.client.configure("path.example", f'[host."{NOWHERE}"]\n{PULLS}{node}')
    await host.pull("path.example")


async def test_a_header_can_carry_credentials(host: Host) -> None:
    """Without it the user reads the registry's 401, not the error of the last host."""
    hosts = f'server = "{NOWHERE}"\n{host.table}'
    host.client.configure(PRIVATE, hosts)
    with pytest.raises(CommandFailed, match=r"authorization failed|401"):
        await host.client.pull(f"{PRIVATE}/{REPOSITORY}:latest")
    header = f'[host."{host.node.proxy_url}".header]\nauthorization = "{USER.header}"\n'
    host.client.configure(PRIVATE, hosts + header)
    await host.pull(PRIVATE)


async def test_the_user_reads_the_first_error(host: Host) -> None:
    """When the node cannot reach the registry, and when there is no such image."""
    host.client.configure("unknown.invalid", f'server = "{NOWHERE}"\n{host.table}')
    with pytest.raises(CommandFailed, match="502 Bad Gateway"):
        await host.client.pull(f"unknown.invalid/{REPOSITORY}:latest")
    host.client.configure(NAMES[0], f'server = "{host.node.proxy_url}"\n{host.table}')
    with pytest.raises(CommandFailed, match="not found"):
        await host.client.pull(f"{NAMES[0]}/{REPOSITORY}:missing")
