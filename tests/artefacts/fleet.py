"""Hosts that tools install: the signed repositories, and the example's Ansible role."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import yaml
from aiohttp import web

from tests.artefacts.first_cluster import REGISTRY, Site, check_one_copy, host_state, site
from tests.artefacts.machine import Machine
from tests.artefacts.system import Dist
from tests.artefacts.systemd import status, until_members
from tests.support import ROOT, http, write
from tests.support.process import CommandFailed, run, running
from tests.support.waiting import until_value

EXAMPLE = ROOT / "examples" / "ansible"
PORT = 8080
SSH = "#!/bin/sh\nwhile [ $# -gt 2 ]; do shift; done\ncase $1 in\n{cases}*) exit 255 ;;\nesac\n"
"""Stands in for ssh, whose last arguments are the host and the command."""


async def ansible(dist: Dist, directory: Path) -> None:
    """The role installs three hosts from the apt repository. Its second run changes nothing."""
    repository = await _repository(dist, directory)
    async with site(dist, directory) as here, _served(here, repository) as url:
        hosts = here.hosts
        for host in hosts:
            write(host.root / "etc/apt/sources.list", "")  # Debian's mirror is out of reach
        play = partial(_play, here, url, repository / "eagle-node.asc")
        assert all(await play()), "the first run changes every host"
        await until_members(hosts)
        await check_one_copy(here, "first", bypassing=3)
        for host in hosts:
            await until_value(partial(status, host), lambda x: x["cache"]["limit_bytes"] == 50e9)
        assert "20MB" in await hosts[-1].run("eagle-node", "config", "show", "upload-limit")
        before = [await host_state(host) for host in hosts]
        assert await play() == [0, 0, 0]
        assert [await host_state(host) for host in hosts] == before
        await _check_faults(play, hosts)
        _tamper(repository / "apt" / "InRelease")
        await hosts[0].run("sh", "-c", "rm -rf /var/lib/apt/lists/*")
        assert "BADSIG" in await hosts[0].refuses("apt-get", "update")


async def _check_faults(
    play: Callable[..., Awaitable[list[int]]], hosts: Sequence[Machine]
) -> None:
    """A dry run, a misspelt option, and a first host that is stopped or down."""
    assert await play("--check") == [0, 0, 0]
    settings = hosts[-1].root / "etc/eagle-node/conf.d/50-ansible.toml"
    before = settings.read_text()
    with pytest.raises(CommandFailed, match="did you mean upload-limit"):
        await play(f"--extra-vars={json.dumps({'eagle_node_host_settings': 'uplaod-limit = 1'})}")
    assert settings.read_text() == before
    await hosts[0].run("systemctl", "stop", "eagle-node")
    assert await play() == [1, 0, 0]
    await hosts[-1].run("eagle-node", "leave", "--yes")
    await play(is_first_down=True)
    await until_members(hosts)


async def dnf(dist: Dist, directory: Path) -> None:
    """dnf and rpm verify the other repository and its package, and refuse a changed index."""
    repository = await _repository(dist, directory)
    key = repository / "eagle-node.asc"
    database = f"--dbpath={directory / 'rpmdb'}"
    await run(["rpmkeys", database, "--import", str(key)])
    (package,) = repository.glob("rpm/*.rpm")
    assert "signatures OK" in (await run(["rpmkeys", database, "--checksig", str(package)])).stdout
    async with http.web_server(web.static("/", repository)) as url:
        lines = [
            "[eagle-node]",
            f"baseurl={url}/rpm",
            f"gpgkey={url}/{key.name}",
            "repo_gpgcheck=1",
        ]
        write(directory / "repos/eagle-node.repo", "\n".join([*lines, "skip_if_unavailable=0"]))

        async def query(root: str) -> str:
            options = [f"--installroot={directory / root}", f"--setopt=reposdir={directory}/repos"]
            command = ["dnf", "--assumeyes", "--releasever=9", *options, "repoquery", "--location"]
            return (await run(["env", "-i", "PATH=/usr/bin:/bin", *command], timeout=300)).stdout

        assert f"{url}/rpm/eagle-node-" in await query("first")
        _tamper(repository / "rpm/repodata/repomd.xml")
        with pytest.raises(CommandFailed, match="GPG signature"):
            await query("second")


async def _repository(dist: Dist, directory: Path) -> Path:
    """As ``make release`` writes it, with a key of the test's own."""
    packages = [str(dist.file(name)) for name in ("eagle-node_*.deb", "eagle-node-*.rpm")]
    target = directory / "repository"
    env = {
        "PYTHONPATH": str(ROOT / "packaging"),
        "XDG_DATA_HOME": str(directory),
        "SIGNING_KEY": "",
    }
    command = [sys.executable, "-m", "eagle_packaging.repository", str(target), *packages]
    await run(command, env=env, timeout=600)
    return target


def _tamper(index: Path) -> None:
    index.write_text(re.sub(r"(Origin: |<revision>)", r"\g<1>1", index.read_text(), count=1))


@asynccontextmanager
async def _served(here: Site, repository: Path) -> AsyncIterator[str]:
    """The URL of a plain web server on the registry's host, below a path."""
    there = here.net["registry"]
    url = f"http://{there.address}:{PORT}/{repository.name}"
    options = [f"--bind={there.address}", f"--directory={repository.parent}", str(PORT)]
    async with running(
        [sys.executable, "-m", "http.server", *options],
        log=here.directory / "web.log",
        namespace=there.namespace,
        ready=partial(http.answers, f"{url}/eagle-node.asc", namespace=there.namespace),
    ):
        yield url


async def _play(
    here: Site, url: str, key: Path, *flags: str, is_first_down: bool = False
) -> list[int]:
    """Run the example with its inventory. Returns the number of changed tasks of each host."""
    directory = here.directory / "ansible"
    shutil.copytree(EXAMPLE, directory, dirs_exist_ok=True)
    shutil.copy(key, directory)
    group = yaml.safe_load((EXAMPLE / "inventory.yml").read_text())["eagle_node"]
    assert group["vars"]["eagle_node_registries"] == [REGISTRY]
    machines = list(zip(group["hosts"], here.hosts, strict=True))
    if is_first_down:
        del machines[0]
        flags += (f"--limit={','.join(name for name, _ in machines)}",)
    cases = "".join(f'{name}) exec {shlex.join(x.enter)} sh -c "$2" ;;\n' for name, x in machines)
    write(directory / "ssh", SSH.format(cases=cases)).chmod(0o755)
    variables = {
        "eagle_node_repository": url,
        "ansible_ssh_executable": str(directory / "ssh"),
        "ansible_ssh_transfer_method": "piped",
        "ansible_pipelining": True,
        "ansible_user": "root",
        "ansible_remote_tmp": "/root/.ansible",
    }
    command = ["env", "-i", "PATH=/usr/bin:/bin", "LC_ALL=C.UTF-8", f"HOME={directory}"]
    command += ["ansible-playbook", f"--inventory={directory}/inventory.yml"]
    command += [f"--extra-vars={json.dumps(variables)}", *flags, f"{directory}/site.yml"]
    output = (await run(command, timeout=1200)).stdout
    assert "eagle1-" not in output, "the output has a token"
    changed = re.findall(r": ok=\d+ +changed=(\d+)", output)
    assert len(changed) == len(machines), output
    return list(map(int, changed))
