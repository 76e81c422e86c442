"""containerd 1.7 and 2.x, built from Go modules: the user's settings keep working."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.integration.runtimes.host import containerd_config, host
from tests.support.certificates import issue
from tests.support.go_program import CONTAINERDS, containerd
from tests.support.images import files_image, push
from tests.support.node import eagle_node
from tests.support.registry import docker_registry

PRIVATE = "priv.example:5443"
TABLE = '[plugins."io.containerd.grpc.v1.cri"'
LAYOUTS: dict[str, tuple[str, list[str]]] = {
    "default": ("docker/certs.d", []),
    "list": (
        "docker/certs.d",
        [f'{TABLE}.registry]\nconfig_path = "/etc/containerd/certs.d:/etc/docker/certs.d"\n'],
    ),
    "merged": (
        "site/certs",
        [
            f'{TABLE}.registry]\nconfig_path = "/etc/site/certs"\n',
            f"{TABLE}]\nmax_concurrent_downloads = 5\n",
        ],
    ),
}
"""Where the registry's directory is, and imported files, in the order in which they are read."""


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("version", CONTAINERDS)
async def test_a_registry_with_a_private_ca_works_with_and_without_the_node(
    tmp_path: Path, version: str, layout: str
) -> None:
    program = containerd(version)
    images = [files_image(tmp_path / seed, [1 << 20], seed=seed) for seed in "ab"]
    certs, imports = LAYOUTS[layout]
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        tls = issue(tmp_path / "tls", "127.0.0.1")
        registry = await enter(docker_registry(tmp_path / "registry", tls=tls))
        for number, image in enumerate(images):
            await push(image, registry, "team/app", str(number))
        machine = await enter(host(tmp_path / "host"))
        machine.env["PATH"] = f"{program}:/usr/sbin:/usr/bin:/sbin:/bin"
        text = containerd_config(machine)
        machine.write("containerd/config.toml", f'imports = ["conf.d/*.toml"]\n{text}\n')
        for number, part in enumerate(imports):
            machine.write(f"containerd/conf.d/{number}.toml", "version = 2\n" + part)
        hosts = f'server = "{registry.url}"\nca = "{tls.authority}"\n'
        machine.write(f"{certs}/{PRIVATE}/hosts.toml", hosts)
        settings = machine.write("eagle-node/config.toml", "")
        before = machine.tree()

        node = await enter(eagle_node(tmp_path / "node", "--config", str(settings)))
        flags = ("--runtime", "containerd", "--proxy")
        await machine.mirror("install", *flags, node.proxy_url)
        assert str(tls.authority) in settings.read_text()
        await node.restart()
        await machine.mirror("install", *flags, node.proxy_url)
        async with machine.containerd():
            reported = await machine.mirror("check", *flags, node.proxy_url)
            assert f"images of {PRIVATE} are pulled through the node (CRI)" in reported
            assert f"the node reaches {PRIVATE}" in reported
            await machine.kubelet_pull(f"{PRIVATE}/team/app:0")
            assert int((await node.status())["traffic"]["served_bytes"]) >= images[0].size
            await node.kill()
            await machine.kubelet_pull(f"{PRIVATE}/team/app:1")
        await machine.mirror("uninstall", "--runtime", "containerd")
        assert machine.tree() == before
