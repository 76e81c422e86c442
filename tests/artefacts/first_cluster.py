"""The README's commands on three booted hosts with containerd and Docker, then a cluster's life.

The commands come from README.md and docs/install.md. Only the join line's address and token, and
``--yes``, are filled in.
"""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from eagle_node.runtimes.docker import DROP_IN
from tests.artefacts.machine import Machine, debian_with_runtimes, machine
from tests.artefacts.system import PURGED, Dist, root_over
from tests.artefacts.systemd import (
    CONFIG,
    NAME,
    configure,
    reload,
    run_until_killed,
    status,
    until_members,
)
from tests.support import MIB, ROOT, write
from tests.support.certificates import issue
from tests.support.images import files_image, push
from tests.support.netns import Network, network
from tests.support.registry import USER, Registry, docker_registry

REGISTRY = "registry.example"
"""The README's name for a private registry. It resolves to another host of the test's network."""
UNITS = (NAME, "containerd", "docker")
CTR_PULL = ("ctr", "images", "pull", "--hosts-dir=/etc/containerd/certs.d", f"--user={USER.login}")
RUNTIME_FILES = ("/etc/containerd", "/etc/docker", "/etc/systemd/system/docker.service.d")


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """Booted hosts that are logged in to a private registry, with the package in /root."""

    hosts: Sequence[Machine]
    net: Network
    registry: Registry
    directory: Path


async def first_cluster(dist: Dist, directory: Path) -> None:
    """Install and join, pull, do it again, rotate the key, reload, restart, remove."""
    async with site(dist, directory) as here:
        await pull_everywhere(here, "without")
        before = [await list_files(host, *RUNTIME_FILES) for host in here.hosts]
        await _follow_readme(here.hosts)
        await check_one_copy(here, "first", bypassing=3)
        await _check_second_run(here.hosts)
        await _choose_https_proxy(here.hosts)
        await check_one_copy(here, "proxied", bypassing=0)
        await _check_rotation(here.hosts)
        await _check_reload(here.hosts[1])
        await _check_api_token(here.hosts[2])
        await _check_restart_without_multicast(here.hosts)
        await check_one_copy(here, "second", bypassing=0)
        await _interrupt_removal(here.hosts[0])
        await asyncio.gather(*map(_remove, here.hosts))
        assert [await list_files(host, *RUNTIME_FILES) for host in here.hosts] == before
        await pull_everywhere(here, "third")


@asynccontextmanager
async def site(dist: Dist, directory: Path, names: Sequence[str] = "abc") -> AsyncIterator[Site]:
    """The last host has the registry's CA in the runtimes' files, the others in the system's."""
    base = await debian_with_runtimes(dist.work)
    async with network([*names, "registry"]) as net, AsyncExitStack() as stack:
        enter = stack.enter_async_context
        *places, there = net.hosts
        tls = issue(directory / "tls", there.address, REGISTRY)
        serving = docker_registry(directory / "registry", on=there, port=443, tls=tls, auth=USER)
        registry = await enter(serving)
        hosts = []
        for place in places:
            root = stack.enter_context(root_over(base, directory / place.name))
            write(root / "etc/hostname", f"{place.name}\n")
            write(root / "etc/hosts", f"127.0.0.1 localhost\n{there.address} {REGISTRY}\n")
            shutil.copy(dist.file("eagle-node_*.deb"), root / "root")
            log = directory / f"{place.name}.log"
            hosts.append(await enter(machine(root, namespace=place.namespace, log=log)))
        authority = tls.authority.read_text()
        await asyncio.gather(*(_trust_in_system(host, authority) for host in hosts[:-1]))
        _trust_in_runtimes(hosts[-1], authority)
        for host in hosts:
            await host.run("docker", "login", "-u", USER.user, "-p", USER.password, REGISTRY)
        yield Site(hosts=hosts, net=net, registry=registry, directory=directory)


async def _trust_in_system(host: Machine, authority: str) -> None:
    write(host.root / "usr/local/share/ca-certificates/registry.crt", authority)
    await host.run("update-ca-certificates")
    await host.run("systemctl", "restart", "containerd", "docker")


def _trust_in_runtimes(host: Machine, authority: str) -> None:
    path = f"etc/docker/certs.d/{REGISTRY}/ca.crt"
    write(host.root / path, authority)
    settings = f'[host."https://{REGISTRY}"]\nca = "/{path}"\n'
    write(host.root / f"etc/containerd/certs.d/{REGISTRY}/hosts.toml", settings)


def documented(document: str, heading: str) -> list[str]:
    """The commands in one section of a document, without their comments."""
    section = (ROOT / document).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("    ")]
    return [line.partition(" #")[0].strip() for line in lines]


async def _type(host: Machine, command: str) -> str:
    """Run a documented command in root's home, and answer its question with yes."""
    asks = ("apt ", "eagle-node init", "eagle-node join", "eagle-node uninstall")
    if command.startswith(asks):
        command += " --yes"
    return await host.run("sh", "-c", f"cd /root && {command} 2>&1", timeout=300)


async def _follow_readme(hosts: Sequence[Machine]) -> None:
    """Each command ends with the proof of a pull by each runtime."""
    install, init, join = documented("README.md", "Use it")
    first, *others = hosts
    await _type(first, install)
    outputs = [await _type(first, init)]
    printed = outputs[0].splitlines()[-1].split()
    join = join.replace("ADDRESS TOKEN", shlex.join(printed[2:4]))
    assert join.split() == printed, "init prints another line than the README shows"
    for host in others:
        await _type(host, install)
        outputs.append(await _type(host, join))
    for output in outputs:
        for runtime, registry in (("containerd", REGISTRY), ("docker", "docker.io")):
            proof = f"✓ {runtime} images of {registry} are pulled through the node"
            assert proof in " ".join(output.split()), output
    await until_members(hosts)


async def _choose_https_proxy(hosts: Sequence[Machine]) -> None:
    """The choice of the first host is in the line for the others."""
    first, *others = hosts
    outputs = [await _type(first, "eagle-node init --https-proxy")]
    line = outputs[0].splitlines()[-1].strip()
    outputs += [await _type(host, line) for host in others]
    for output in outputs:
        proof = f"✓ docker images of {REGISTRY} are pulled through the node"
        assert proof in " ".join(output.split()), output


async def pull_everywhere(here: Site, tag: str) -> dict[str, int]:
    """All runtimes of all hosts pull a new image at once. Returns its layers' sizes by digest."""
    image = files_image(here.directory / tag, (8 * MIB, MIB), seed=tag)
    await push(image, here.registry, "team/app", tag)
    commands = (CTR_PULL, ("docker", "pull"))
    reference = f"{REGISTRY}/team/app:{tag}"
    await asyncio.gather(*(host.run(*pull, reference) for host in here.hosts for pull in commands))
    return {layer.digest: layer.size for layer in image.layers}


async def check_one_copy(here: Site, tag: str, *, bypassing: int) -> None:
    """The registry sends each layer of a new image once, and to ``bypassing`` Dockers too."""
    sizes = await pull_everywhere(here, tag)
    sent = await here.registry.blob_bytes()
    copies = {sent[digest] / size for digest, size in sizes.items()}
    assert copies == {1 + bypassing}, f"{sent} for {sizes}"


async def _check_second_run(hosts: Sequence[Machine]) -> None:
    """The same commands change no file and restart no service."""
    before = [await host_state(host) for host in hosts]
    await _follow_readme(hosts)
    for host, old in zip(hosts, before, strict=True):
        changed = set(await host_state(host)) ^ set(old)
        assert not changed, sorted(changed)


async def _check_rotation(hosts: Sequence[Machine]) -> None:
    """The nodes replace their key files from within the unit's sandbox."""
    before = [await _invocations(host) for host in hosts]
    old = (await status(hosts[0]))["node"]["key_id"]
    result = json.loads(await hosts[1].run("eagle-node", "keys", "rotate", "--json"))
    assert result["followed"] == ["a", "b", "c"], result
    assert {(await status(host))["node"]["key_id"] for host in hosts} == {result["key"]} != {old}
    assert [await _invocations(host) for host in hosts] == before


async def _check_reload(host: Machine) -> None:
    """``systemctl status`` shows the result of a reload. An invalid file changes nothing."""
    before = await _invocations(host)
    old = configure(host, "cache-sise = 1\n", first=True)
    await host.refuses("systemctl", "reload", NAME)
    shown = await host.run("systemctl", "status", "--full", NAME)
    assert f"/{CONFIG}:1: cache-sise" in shown, shown
    (host.root / CONFIG).write_text(old)
    configure(host, 'upload-limit = "1GB"\nrack = "r1"\n')
    await reload(host, "upload-limit; a restart is needed for rack")
    (host.root / CONFIG).write_text(old)
    await reload(host, 'applied upload-limit"')
    assert await _invocations(host) == before


async def _check_api_token(host: Machine) -> None:
    """Root's commands find the token. Other users are told what they need."""
    path = "/etc/eagle-node/api-token"
    write(host.root / path.lstrip("/"), "a-token-of-the-test\n").chmod(0o600)
    await host.run("chown", NAME, path)
    configure(host, f'api-token-file = "{path}"\n', first=True)
    await host.run("systemctl", "restart", NAME)
    await host.run("eagle-node", "status")
    await host.run("eagle-node", "status", "--node", "a")
    refusal = await host.refuses("runuser", "-u", "nobody", "eagle-node", "images")
    assert "run the command as root" in refusal, refusal


async def _check_restart_without_multicast(hosts: Sequence[Machine]) -> None:
    """The first host has no address of another in its configuration."""
    for host in hosts:
        await host.run("ip", "link", "set", "eth0", "multicast", "off")
        await host.run("ip", "route", "add", "blackhole", "224.0.0.0/4")
    await hosts[0].run("systemctl", "restart", NAME)
    await until_members(hosts)


async def _interrupt_removal(host: Machine) -> None:
    """Docker's proxy is gone from its files, and Docker still needs its restart."""
    if (host.root / DROP_IN.lstrip("/")).exists():
        await run_until_killed(host, "eagle-node mirror uninstall", at="daemon-reload")
    else:
        await run_until_killed(host, "eagle-node mirror uninstall --restart --yes", at="restart")


async def _remove(host: Machine) -> None:
    for command in documented("docs/install.md", "Remove"):
        await _type(host, command)
    left = [path for path in PURGED if (host.root / path).exists()]
    assert left in ([], ["etc/eagle-node"]), f"a purge leaves {left}"


async def host_state(host: Machine) -> list[str]:
    """Values that change whenever a file of the configuration is written, or a service starts."""
    files = await list_files(host, "/etc", "/usr/local", details="%i %T@")
    return [*files, *await _invocations(host)]


async def _invocations(host: Machine) -> list[str]:
    """Values that change whenever a service starts."""
    return [f"{unit} {await host.shows(unit, 'InvocationID')}" for unit in UNITS]


async def list_files(host: Machine, *directories: str, details: str = "%s") -> list[str]:
    """A line for each file, with owner, mode, and these directives of find(1)."""
    find = shlex.join(["find", *directories, "-type", "f", "-printf", f"%p %u %m {details}\\n"])
    return sorted((await host.run("sh", "-c", f"{find} 2>/dev/null || true")).splitlines())
