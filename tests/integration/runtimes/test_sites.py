"""Real runtimes and builders behind a company's cache, and with rules by repository."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from tests.integration.runtimes.host import Host, containerd_config, host
from tests.support import write
from tests.support.go_program import BUILDKIT, NERDCTL
from tests.support.images import Image, files_image, push
from tests.support.node import EAGLE_NODE, Node, eagle_node
from tests.support.origin import NAME
from tests.support.process import CommandFailed, Process, running
from tests.support.pulls import REPOSITORY, blob_url, pull_image, refusal, traffic
from tests.support.registry import Credentials, Registry, docker_registry, free_port

APP = f"{NAME}/{REPOSITORY}"


@pytest.fixture
def images(tmp_path: Path) -> list[Image]:
    return [files_image(tmp_path / seed, [1 << 20], seed=seed) for seed in "ab"]


@pytest.fixture
async def registry(tmp_path: Path, images: list[Image]) -> AsyncIterator[Registry]:
    """It has the images, with the tags 0 and 1."""
    async with docker_registry(tmp_path / "registry") as made:
        for number, image in enumerate(images):
            await push(image, made, REPOSITORY, str(number))
        yield made


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Host]:
    async with host(tmp_path / "host") as made:
        made.write("containerd/config.toml", containerd_config(made))
        yield made


def _once(image: Image) -> dict[str, int]:
    return {blob.digest: 1 for blob in image.blobs}


async def _served(node: Node) -> int:
    return int((await traffic(node))["served_bytes"])


async def test_the_companys_cache_stays_in_the_path_and_the_registry_behind_it(
    tmp_path: Path, machine: Host, registry: Registry, images: list[Image]
) -> None:
    async with docker_registry(tmp_path / "cache") as cache:
        await push(images[0], cache, REPOSITORY, "0")
        hosts = f'server = "{registry.url}"\n[host."{cache.url}"]\n'
        machine.write(f"containerd/certs.d/{NAME}/hosts.toml", hosts)
        config = machine.write("eagle-node/config.toml", "")
        listen = f"127.0.0.1:{free_port()}"
        output = await machine.mirror("install", "--runtime=containerd", f"--proxy=http://{listen}")
        assert f"for {NAME} the node will ask {cache.url} first" in output
        flags = (f"--config={config}", f"--proxy-listen={listen}")
        async with eagle_node(tmp_path / "node", *flags) as node, machine.containerd():
            await machine.kubelet_pull(f"{APP}:0")
            assert await cache.blob_requests() == _once(images[0])
            await machine.kubelet_pull(f"{APP}:1")
            assert await registry.blob_requests() == _once(images[1])
            assert await _served(node) >= images[0].size + images[1].size


async def test_a_node_that_is_its_own_mirror_still_serves(
    tmp_path: Path, registry: Registry, images: list[Image]
) -> None:
    listen = f"127.0.0.1:{free_port()}"
    table = f'[[registry]]\nname = "{NAME}"\nurl = "{registry.url}"\n'
    config = write(tmp_path / "node.toml", f'{table}[[registry.mirror]]\nurl = "http://{listen}"\n')
    async with eagle_node(tmp_path / "n", f"--config={config}", f"--proxy-listen={listen}") as node:
        await pull_image(node, images[0], tag="0")
        assert "this node is a mirror of its own cluster" in node.process.log_tail(100)


async def test_an_excluded_repository_is_left_to_the_runtime(
    tmp_path: Path, machine: Host, registry: Registry, images: list[Image]
) -> None:
    await push(images[1], registry, "team/secret/app", "1")
    rules = 'include = "team/*"\nexclude = ["team/secret/*"]\n'
    table = f'[[registry]]\nname = "{NAME}"\nurl = "{registry.url}"\n{rules}'
    config = write(tmp_path / "node.toml", table)
    machine.write(f"containerd/certs.d/{NAME}/hosts.toml", f'server = "{registry.url}"\n')
    async with eagle_node(tmp_path / "node", f"--config={config}") as node:
        await machine.mirror("install", "--runtime=containerd", f"--proxy={node.proxy_url}")
        async with machine.containerd():
            await machine.kubelet_pull(f"{NAME}/team/secret/app:1")
            assert await _served(node) == 0
            await machine.kubelet_pull(f"{APP}:0")
            assert await _served(node) >= images[0].size
        url = blob_url(node, images[0].blobs[0].digest, repository="other/app")
        assert f"leaves {NAME}/other/app to the runtime" in await refusal(url, status=404)


def _buildkitd(machine: Host) -> AbstractAsyncContextManager[Process]:
    """It needs ``python -m tests.support.go_program``. The host has its programs at once."""
    socket = machine.short / "buildkitd.sock"
    directories = [str(each.path.parent) for each in BUILDKIT.values()]
    machine.env["PATH"] = os.pathsep.join([*directories, os.environ["PATH"]])
    machine.env["BUILDKIT_HOST"] = f"unix://{socket}"
    daemon = [str(BUILDKIT["buildkitd"].path), f"--addr=unix://{socket}"]
    daemon += [f"--root={machine.directory}/buildkit", "--oci-worker-snapshotter=native"]
    daemon += ["--containerd-worker=false"]

    async def is_ready() -> bool:
        return socket.exists()

    log = machine.directory / "buildkitd.log"
    return running(daemon, etc=machine.etc, log=log, env=machine.env, ready=is_ready)


async def _build_from(machine: Host, base: str) -> None:
    context = write(machine.directory / "context/Dockerfile", f"FROM {base}\n").parent
    sources = (f"--local=context={context}", f"--local=dockerfile={context}")
    output = f"--output=type=tar,dest={context}.tar"
    await machine.run("buildctl", "build", "--frontend=dockerfile.v0", *sources, output)


@pytest.mark.slow
async def test_check_warns_that_buildkitd_sends_the_node_no_login(
    tmp_path: Path, machine: Host, images: list[Image]
) -> None:
    login = Credentials(user="ann", password="secret")
    async with (
        docker_registry(tmp_path / "private", auth=login) as registry,
        eagle_node(tmp_path / "node") as node,
    ):
        base = await push(images[0], registry, REPOSITORY)
        entry = {"auth": base64.b64encode(login.login.encode()).decode()}
        logins = json.dumps({"auths": {registry.address: entry}})
        write(Path(machine.env["HOME"], ".docker/config.json"), logins)
        flags = (f"--registry={registry.address}", f"--proxy={node.proxy_url}")
        await machine.mirror("install", "--runtime=buildkit", *flags)
        async with _buildkitd(machine):
            output = await machine.mirror("check", "--runtime=buildkit", *flags)
            await _build_from(machine, base)
        assert f"images of {registry.address} that need a login bypass the node" in output
        assert await _served(node) == 0


@pytest.mark.slow
async def test_buildkitd_uses_the_node_and_falls_back(
    tmp_path: Path, machine: Host, registry: Registry, images: list[Image]
) -> None:
    buildkitd = _buildkitd(machine)
    name = registry.url.partition("://")[2]
    machine.write("buildkit/buildkitd.toml", f'[registry."{name}"]\n  http = true\n')
    before = machine.tree()
    async with eagle_node(tmp_path / "node") as node:
        flags = ("--runtime=buildkit", f"--registry={name}", f"--proxy={node.proxy_url}")
        assert "it does not pull through the node" in await machine.failing("check", *flags)
        assert "systemctl restart buildkit" in await machine.mirror("install", *flags)
        async with buildkitd:
            assert "pulled through the node (buildctl)" in await machine.mirror("check", *flags)
            await _build_from(machine, f"{name}/{REPOSITORY}:0")
            assert await _served(node) >= images[0].size
            await node.kill()
            await _build_from(machine, f"{name}/{REPOSITORY}:1")
    assert await registry.blob_requests() == _once(images[0]) | _once(images[1])
    await machine.mirror("uninstall", "--runtime=buildkit")
    assert machine.tree() == before


@pytest.mark.slow
async def test_nerdctl_uses_the_node_and_keeps_the_server_of_a_registry(
    tmp_path: Path, machine: Host, registry: Registry, images: list[Image]
) -> None:
    """It needs ``python -m tests.support.go_program``. Only its ``server`` leads to `NAME`."""
    machine.env["PATH"] = os.pathsep.join([str(NERDCTL.directory()), os.environ["PATH"]])
    machine.write(f"containerd/certs.d/{NAME}/hosts.toml", f'server = "{registry.url}"\n')
    before = machine.tree()
    nerdctl = ("nerdctl", f"--data-root={tmp_path}/nerdctl", "--snapshotter=native")
    async with eagle_node(tmp_path / "node", f"--registry={NAME}={registry.url}") as node:
        await machine.mirror("install", "--runtime=containerd", f"--proxy={node.proxy_url}")
        async with machine.containerd():
            await machine.run(*nerdctl, "pull", "--unpack=false", f"{APP}:0")
            assert await _served(node) >= images[0].size
            await node.kill()
            await machine.run(*nerdctl, "pull", "--unpack=false", f"{APP}:1")
    assert await registry.blob_requests() == _once(images[0]) | _once(images[1])
    await machine.mirror("uninstall", "--runtime=containerd")
    assert machine.tree() == before


async def test_a_named_registry_keeps_the_cache_that_containerd_has_for_all(
    machine: Host, registry: Registry
) -> None:
    """Only the cache is reachable, and the node is down."""
    machine.write("containerd/certs.d/_default/hosts.toml", f'[host."{registry.url}"]\n')
    machine.write("eagle-node/config.toml", "")
    before = machine.tree()
    flags = ("--runtime=containerd", f"--registry={NAME}", "--proxy=http://127.0.0.1:9")
    output = await machine.mirror("install", *flags)
    assert "already configured" in await machine.mirror("install", *flags)
    async with machine.containerd():
        await machine.kubelet_pull(f"{APP}:0")
    assert f"for {NAME} the node will ask {registry.url} first" in output
    await machine.mirror("uninstall", "--runtime=containerd")
    assert machine.tree() == before


@pytest.mark.parametrize("prefix", [NAME, f"*.{NAME.partition('.')[2]}"])
async def test_a_registry_that_podman_blocks_stays_blocked(
    tmp_path: Path, machine: Host, registry: Registry, prefix: str
) -> None:
    key = "prefix" if "*" in prefix else "location"
    table = f'[[registry]]\n{key} = "{prefix}"\nblocked = true\n'
    machine.write("containers/registries.conf", table)
    async with eagle_node(tmp_path / "node", f"--registry={NAME}={registry.url}") as node:
        flags = ("--runtime=podman", f"--registry={NAME}", f"--proxy={node.proxy_url}")
        output = await machine.mirror("install", *flags)
        with pytest.raises(CommandFailed, match="is blocked"):
            await machine.skopeo_digest(f"{APP}:0")
    assert f"pulls from {NAME} do not use the node" in output


async def test_a_new_port_of_the_proxy_names_the_command_for_the_runtimes(machine: Host) -> None:
    machine.write("eagle-node/config.toml", f'data-dir = "{machine.directory}/data"\n')
    config_set = (*EAGLE_NODE, "config", "set", "proxy-listen")
    assert "mirror install" not in await machine.run(*config_set, "127.0.0.1:9")
    await machine.mirror("install", "--runtime=podman", "--proxy=http://127.0.0.1:9")
    assert "mirror install" not in await machine.run(*config_set, "0.0.0.0:9")
    output = await machine.run(*config_set, "127.0.0.1:900")
    assert "eagle-node mirror install --proxy http://127.0.0.1:900 --restart" in output


async def test_the_node_serves_the_companys_mirror_of_a_blocked_registry(
    tmp_path: Path, machine: Host, registry: Registry, images: list[Image]
) -> None:
    async with docker_registry(tmp_path / "cache") as cache:
        await push(images[0], cache, f"hub/{REPOSITORY}", "0")
        mirror = f'location = "{cache.url.removeprefix("http://")}/hub"\ninsecure = true\n'
        table = f'[[registry]]\nlocation = "{NAME}"\nblocked = true\n[[registry.mirror]]\n{mirror}'
        machine.write("containers/registries.conf", table)
        async with eagle_node(tmp_path / "node", f"--registry={NAME}={registry.url}") as node:
            flags = ("--runtime=podman", f"--registry={NAME}", f"--proxy={node.proxy_url}")
            await machine.mirror("install", *flags)
            assert "already configured" in await machine.mirror("install", *flags)
            copy = ("skopeo", "--insecure-policy", "copy")
            await machine.run(*copy, f"docker://{APP}:0", f"dir:{tmp_path}/copy")
            assert await _served(node) >= images[0].size
            with pytest.raises(CommandFailed, match="is blocked"):
                await machine.skopeo_digest(f"{APP}:1")
            await registry.process.kill()
            await machine.mirror("check", *flags)
