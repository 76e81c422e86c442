"""The node as the HTTPS proxy of a real dockerd, for a registry with TLS and a password."""

from __future__ import annotations

import json
import re
import shlex
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from eagle_node.runtimes.docker import DROP_IN
from tests.integration.runtimes.host import Host, containerd_config, host
from tests.support import MIB, write
from tests.support.certificates import issue
from tests.support.clients.dockerd import Dockerd
from tests.support.images import files_image, push
from tests.support.netns import network
from tests.support.node import EAGLE_NODE, Node, eagle_node
from tests.support.process import Process
from tests.support.pulls import traffic
from tests.support.registry import USER, Registry, docker_registry

SET_UP = """
import sys
from eagle_node.cli.mirror import RuntimeSetUp, set_up
from eagle_node.config.load import load
flags = {"data-dir": [sys.argv[1]], "proxy-listen": ["127.0.0.1:0"]}
config = load(flags, file=None, environment={})
wanted = RuntimeSetUp(registries=tuple(sys.argv[2:]), has_https_proxy=True)
sys.exit(set_up(config, wanted, assume_yes=True))
"""


@dataclass
class Site:
    """A host whose node has no setting for the registry."""

    machine: Host
    node: Node
    registry: Registry
    authority: Path
    """The registry's CA, which the node and dockerd trust."""
    config: Path
    """The node's file, which is empty."""
    another_registry: Callable[[Path], AbstractAsyncContextManager[Registry]]
    """Starts one on the host of the first."""

    @property
    def data(self) -> Path:
        return self.node.directory / "data"

    @property
    def flags(self) -> tuple[str, ...]:
        return "--runtime", "docker", "--proxy", self.node.proxy_url

    def install(self, registry: str = "", data: Path | None = None) -> tuple[str, ...]:
        """The arguments of ``mirror`` that install the HTTPS proxy."""
        more = ("--registry", registry or self.registry.address, f"--data-dir={data or self.data}")
        return "install", "--https-proxy", *self.flags, *more

    def dockerd(self) -> AbstractAsyncContextManager[tuple[Process, Dockerd]]:
        """dockerd with the variables of the drop-in, as systemd would start it."""
        drop_in = self.machine.etc / DROP_IN.removeprefix("/etc/")
        text = drop_in.read_text() if drop_in.exists() else ""
        env = {"HTTP_PROXY": "", "HTTPS_PROXY": "", "NO_PROXY": ""}
        env |= dict(re.findall(r'Environment="(\w+)=(.*)"', text))
        return self.machine.dockerd(env | {"SSL_CERT_FILE": str(self.authority)})

    def tree(self) -> dict[str, bytes | None]:
        """The runtimes' files. Older releases of dockerd make ``key.json`` at their first start."""
        return {path: x for path, x in self.machine.tree().items() if path != "docker/key.json"}


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    """The registry is not on loopback, where dockerd uses no proxy and verifies no certificate."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        net = (await enter(network(["host"])))["host"]
        tls = issue(tmp_path / "tls", net.address)
        registry = await enter(docker_registry(tmp_path / "registry", on=net, tls=tls, auth=USER))
        env = {"SSL_CERT_FILE": str(tls.authority)}
        config = write(tmp_path / "node.toml", "")
        node = await enter(eagle_node(tmp_path / "node", f"--config={config}", on=net, env=env))
        machine = await enter(host(tmp_path / "host", namespace=net.namespace))
        machine.write("docker/daemon.json", '{"log-level": "warn"}')
        another_registry = partial(docker_registry, on=net, tls=tls)
        yield Site(machine, node, registry, tls.authority, config, another_registry)


async def test_one_command_shares_private_images_and_one_takes_it_back(
    site: Site, tmp_path: Path
) -> None:
    machine = site.machine
    name = site.registry.address
    images = [files_image(tmp_path / seed, [MIB], seed=seed) for seed in "abc"]
    references = [await push(x, site.registry, "app", str(n)) for n, x in enumerate(images)]
    before = site.tree()
    assert "local-ca.pem: would be created" in await machine.mirror(*site.install(), "--dry-run")
    assert site.tree() == before

    output = await machine.mirror(*site.install(), "--restart", "--yes")
    assert f"while the node is down, it cannot reach {name}" in output
    assert "to apply this to docker, run: systemctl restart docker" in output
    installed = site.tree()
    for again in (site.install(), ("install", *site.flags)):
        assert "docker: already configured" in await machine.mirror(*again)
    assert site.tree() == installed

    async with site.dockerd() as (_, docker):
        output = await machine.mirror("check", *site.flags)
        assert f"images of {name} are pulled through the node (dockerd, HTTPS proxy)" in output
        assert await docker.pull(references[0], user=USER.login) == images[0].digest
        assert (await traffic(site.node))["served_bytes"] >= images[0].size
        assert "systemctl restart docker" in await machine.mirror("uninstall", "--runtime=docker")
        assert site.tree() == before
        assert not (machine.etc / DROP_IN.removeprefix("/etc/")).exists()
        assert await docker.pull(references[1], user=USER.login) == images[1].digest
    await site.node.kill()
    async with site.dockerd() as (_, docker):
        assert await docker.pull(references[2], user=USER.login) == images[2].digest
        write(machine.directory / "home/.docker/config.json", '{"auths": {"https://r.test/": {}}}')
        output = await machine.failing("check", *site.flags)
    for registry in (name, "r.test"):
        remedy = f"eagle-node mirror install --runtime docker --https-proxy --registry {registry}"
        price = "if you accept that Docker cannot pull while the node is down"
        assert f"! docker images of {registry} bypass the node → {price}: {remedy}" in output


async def test_an_install_that_would_break_pulls_changes_nothing(
    site: Site, tmp_path: Path
) -> None:
    machine = site.machine
    before = site.tree()
    (other := tmp_path / "other").mkdir()
    assert "does not intercept" in await machine.failing(*site.install(data=other))
    closed = f"{site.registry.address.partition(':')[0]}:9"
    assert f"the node cannot pull from {closed}" in await machine.failing(*site.install(closed))
    await site.node.kill()
    assert "no node answers" in await machine.failing(*site.install())
    assert site.tree() == before
    assert [*other.iterdir(), *site.data.glob("local-ca*")] == []


async def test_a_company_proxy_is_replaced_only_if_the_node_uses_it(site: Site) -> None:
    machine = site.machine
    proxy = "http://proxy.test:3128"
    text = f'[Service]\nEnvironment="HTTPS_PROXY={proxy}" "NO_PROXY=10.0.0.0/8"\n'
    drop_in = machine.write("systemd/system/docker.service.d/proxy.conf", text)
    assert "proxy.conf covers 10." in await machine.failing(*site.install())
    drop_in.write_text(text.replace("10.0.0.0/8", ".other.test"))
    assert f'set https-proxy = "{proxy}"' in await machine.failing(*site.install())
    machine.write("eagle-node/config.toml", f'https-proxy = "{proxy}"\n')
    assert "including docker.io" in await machine.mirror(*site.install())


async def test_a_ca_that_root_has_not_installed_is_replaced(site: Site) -> None:
    """The node's user can write the CA's file, and must not choose what dockerd trusts."""
    create = ("-m", "eagle_node", "ca", "init", "--unconstrained", f"--data-dir={site.data}")
    await site.machine.run(sys.executable, *create)
    document = json.loads(await site.machine.mirror(*site.install(), "--json"))
    changes = {each["path"]: each["change"] for each in document["changes"]}
    assert changes[str(site.data / "local-ca.pem")] == "changed"


@pytest.mark.parametrize("answer", ["", "--yes"])
async def test_init_gives_docker_no_proxy_unless_that_is_chosen_first(
    site: Site, tmp_path: Path, answer: str
) -> None:
    """On a terminal it asks before it writes. Neither Enter nor ``--yes`` says yes to that."""
    config = write(tmp_path / "own" / "config.toml", 'data-dir = "data"\n')
    init = [*EAGLE_NODE, "init", f"--config={config}", f"--registry={site.registry.address}"]
    on_terminal = ["script", "-qec", f"{shlex.join(init)} {answer}", "/dev/null"]
    output = await site.machine.run("sh", "-c", f"echo | {shlex.join(on_terminal)}")
    before_writing = " ".join(output.partition(": created")[0].split())
    assert ("while the node is down, Docker cannot pull" in before_writing) == (not answer)
    assert "left to do: " in output
    assert "--https-proxy" not in output.strip().splitlines()[-1]
    assert "prox" not in (site.machine.etc / "docker/daemon.json").read_text()
    assert not (site.machine.etc / DROP_IN.removeprefix("/etc/")).exists()


@pytest.mark.slow
async def test_set_up_adds_a_registry_to_the_defaults_of_all_runtimes(site: Site) -> None:
    """Without systemd it prints the restarts. The second run has nothing to restart, and checks."""
    machine = site.machine
    name = site.registry.address
    machine.write("containerd/config.toml", containerd_config(machine))
    set_up = (sys.executable, "-c", SET_UP, str(site.data))
    output = await machine.run(*set_up, name)
    assert "systemctl restart docker" in output
    assert "✓" not in output
    async with machine.containerd(), site.dockerd():
        output = " ".join((await machine.run(*set_up, name)).split())
    assert "systemctl" not in output
    defaults = {"containerd": "any registry", "docker": "docker.io", "podman": "ghcr.io"}
    for runtime, default in defaults.items():
        for registry in (default, name):
            assert f"✓ {runtime} images of {registry} are pulled through the node" in output
    assert f"! podman images of {name} that need a login bypass the node" in output


async def test_a_later_table_for_another_port_of_the_host_fails_no_pull(
    site: Site, tmp_path: Path
) -> None:
    """The CA signs all ports of a host, but Docker trusts it for each port separately."""
    image = files_image(tmp_path / "image", [MIB])
    await site.machine.mirror(*site.install())
    async with site.another_registry(tmp_path / "second") as second, site.dockerd() as (_, docker):
        reference = await push(image, second, "app")
        table = f'[[registry]]\nname = "{second.address}"\nurl = "{second.url}"\n'
        write(site.config, table)
        site.node.process.signal(signal.SIGHUP)
        await site.node.until_logged("starts again to apply registry")
        assert await docker.pull(reference) == image.digest
        assert f"--https-proxy --registry {second.address}" in site.node.log()
        await site.machine.mirror(*site.install(second.address))
        output = await site.machine.mirror("check", *site.flags)
    assert f"images of {second.address} are pulled through the node" in output


async def test_docker_pulls_after_an_uninstall_that_follows_a_move_of_the_data(
    site: Site, tmp_path: Path
) -> None:
    """The data directory had another path at the install."""
    image = files_image(tmp_path / "image", [MIB])
    reference = await push(image, site.registry, "app")
    former = tmp_path / "former"
    former.symlink_to(site.data)
    before = site.tree()
    await site.machine.mirror(*site.install(data=former))
    former.unlink()
    site.machine.env["EAGLE_NODE_DATA_DIR"] = str(site.data)
    async with site.dockerd() as (_, docker):
        await site.machine.mirror("uninstall", "--runtime=docker")
        assert await docker.pull(reference, user=USER.login) == image.digest
    assert site.tree() == before
