"""What containerd makes of ``hosts.toml`` files that lead to a node."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support import KIB
from tests.support.clients.containerd import containerd
from tests.support.clients.route import NOWHERE
from tests.support.images import files_image, push
from tests.support.origin import NAME
from tests.support.process import CommandFailed
from tests.support.pulls import REPOSITORY, traffic
from tests.support.registry import USER
from tests.support.site import site

PULLS = 'capabilities = ["pull", "resolve"]\n'
DIRECTORIES = {
    "colon.example:5000": "colon.example:5000",
    "underscore.example:5000": "underscore.example_5000_",
    "default.example": "_default",
}
"""By the name of a registry, which no DNS knows."""


async def test_every_directory_name_leads_to_the_node(tmp_path: Path) -> None:
    """The files are written while containerd runs. A dead host is before the node."""
    async with site(tmp_path) as here:
        node = await here.node(
            "node", *(f"--registry={x}={here.registry.url}" for x in DIRECTORIES)
        )
        client = await here.enter(containerd(tmp_path / "containerd"))
        hosts = f'[host."{NOWHERE}"]\n{PULLS}[host."{node.proxy_url}"]\n{PULLS}'
        for name, directory in DIRECTORIES.items():
            image = files_image(tmp_path / name.partition(":")[0], [20 * KIB], seed=name)
            await push(image, here.registry, REPOSITORY)
            client.configure(directory, hosts)
            before = (await traffic(node))["served_bytes"]
            assert await client.pull(f"{name}/{REPOSITORY}:latest") == image.digest
            assert (await traffic(node))["served_bytes"] > before


async def test_the_user_reads_the_nodes_error_and_may_send_it_credentials(tmp_path: Path) -> None:
    """The error is not that of the last host. A header of the host carries the credentials."""
    image = files_image(tmp_path / "image", [20 * KIB])
    async with site(tmp_path, image=image, auth=USER) as here:
        node, app = await here.node("node"), f"{NAME}/{REPOSITORY}"
        client = await here.enter(containerd(tmp_path / "containerd"))
        table = f'[host."{node.proxy_url}"]\n{PULLS}'
        client.configure("_default", f'server = "{NOWHERE}"\n{table}')
        for name, error in ((app, "authorization failed|401"), ("a.invalid/b", "502 Bad Gateway")):
            with pytest.raises(CommandFailed, match=error):
                await client.pull(f"{name}:latest")
        header = f'[host."{node.proxy_url}".header]\nauthorization = "{USER.header}"\n'
        client.configure(NAME, f'server = "{node.proxy_url}"\n{table}{header}')
        assert await client.pull(f"{app}:latest") == image.digest
        with pytest.raises(CommandFailed, match="not found"):
            await client.pull(f"{app}:missing", user=USER.login)
