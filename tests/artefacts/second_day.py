"""A cluster of the former release gets this build, a new host and a setting, and is taken apart.

All runtimes of all hosts pull new images meanwhile, and no pull may fail.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from eagle_node.common.tasks import background
from tests.artefacts.first_cluster import (
    REGISTRY,
    RUNTIME_FILES,
    Site,
    check_one_copy,
    list_files,
    pull_everywhere,
    site,
)
from tests.artefacts.machine import Machine
from tests.artefacts.system import PURGED, Dist
from tests.artefacts.systemd import CONFIG, NAME, status, until_members
from tests.support.registry import USER
from tests.support.waiting import until_value

APT = ("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "--yes")
"""Nobody answers a question: standard input is empty."""
SETTLED_S = 240.0
_tags = (f"tag-{number}" for number in count())


async def second_day(dist: Dist, directory: Path) -> None:
    """Install the former release, upgrade, add a host, set for all, remove a host, purge."""
    async with site(dist, directory, names="nabc") as here:
        new, *old = here.hosts
        files_before = [await list_files(host, *RUNTIME_FILES) for host in here.hosts]
        await _install_former(dist, old)
        async with _pulling(here, old):
            for host in old:
                await _install(host, dist.file("eagle-node_*.deb"))
            await until_members(old)
            await _add_host(dist, new, inviter=old[1])
        await _check_no_problems(here.hosts)
        await check_one_copy(here, next(_tags), bypassing=1)
        await _check_fallback(here, new)
        async with _pulling(here, here.hosts):
            await _set_for_all(here.hosts)
            await _remove_host(here.hosts)
        await _check_no_problems(here.hosts[:-1])
        await _check_refused_removal(old[0])
        await old[-1].run(NAME, "uninstall")
        await asyncio.gather(*(host.run(*APT, "purge", NAME, timeout=600) for host in here.hosts))
        for host, before in zip(here.hosts, files_before, strict=True):
            assert await list_files(host, *RUNTIME_FILES) == before
            left = [path for path in PURGED if (host.root / path).exists()]
            assert not left, await host.run("find", *(f"/{path}" for path in left))
        await pull_everywhere(here, next(_tags))


@asynccontextmanager
async def _pulling(here: Site, hosts: Sequence[Machine]) -> AsyncIterator[None]:
    """The runtimes of ``hosts`` pull one new image after the other during the block."""
    is_done = asyncio.Event()

    async def pull() -> None:
        while not is_done.is_set():
            await pull_everywhere(replace(here, hosts=hosts), next(_tags))

    async with background(pull(), name="pulls") as pulls:
        yield
        is_done.set()
        await pulls


async def _install(host: Machine, deb: Path) -> None:
    shutil.copy(deb, host.root / "root")
    await host.run(*APT, "install", f"/root/{deb.name}", timeout=900)
    version = deb.name.split("_")[1]
    assert await host.run(NAME, "version") == f"{NAME} {version}\n"


async def _install_former(dist: Dist, hosts: Sequence[Machine]) -> None:
    """Its ``init`` and ``join`` edit config.toml, and make the node Docker's HTTPS proxy."""
    former = replace(dist, dist=dist.work / "former").file("eagle-node_*.deb")
    await asyncio.gather(*(_install(host, former) for host in hosts))
    first, *others = hosts
    printed = await first.run(NAME, "init", "--registry", REGISTRY, "--yes", "--json", timeout=300)
    line = json.loads(printed)["command"].split()
    await asyncio.gather(*(host.run(*line, "--yes", timeout=300) for host in others))
    await until_members(hosts)
    assert "\n[[registry]]" in (hosts[-1].root / CONFIG).read_text()


async def _add_host(dist: Dist, host: Machine, *, inviter: Machine) -> None:
    """The line has the registry. Without a terminal, ``join`` says what is left to do."""
    await _install(host, dist.file("eagle-node_*.deb"))
    packaged = (host.root / CONFIG).read_text()
    line = (await inviter.run(NAME, "token", "--ttl", "1h")).splitlines()[-1].split()
    assert line[4:] == ["--registry", REGISTRY], line[4:]
    refusal = await host.refuses(*line, "--registry", "registry.exmaple")
    assert "nothing was changed" in refusal, refusal
    assert not (host.root / "etc/eagle-node/conf.d").exists()
    refusal = await host.refuses(*line)
    assert "status 3" in refusal, refusal
    assert "left to do: systemctl restart containerd" in refusal, refusal
    await host.run(*line, "--yes", timeout=300)
    assert (host.root / CONFIG).read_text() == packaged


async def _check_no_problems(hosts: Sequence[Machine]) -> None:
    """Docker Hub is really out of reach here."""

    def is_healthy(found: Any) -> bool:
        alive = [each for each in found["cluster"]["members"] if each["state"] != "left"]
        problems = [each for each in found["problems"] if each["subject"] != "registry docker.io"]
        is_starved = [each["subject"] == "cpu" for each in problems]  # true on a busy machine
        return len(alive) == len(hosts) and all(is_starved)

    await until_members(hosts)
    for host in hosts:
        await host.run("sh", "-c", f"{NAME} doctor >/dev/null || true", timeout=300)
        await until_value(partial(status, host), is_healthy, timeout=SETTLED_S, interval=1)


async def _check_fallback(here: Site, host: Machine) -> None:
    """No runtime of a host that this build has set up needs its node."""
    await host.run("systemctl", "stop", NAME)
    await host.run("docker", "login", "-u", USER.user, "-p", USER.password, REGISTRY)
    await pull_everywhere(replace(here, hosts=[host]), next(_tags))
    await host.run("systemctl", "start", NAME)
    await until_members(here.hosts)


async def _set_for_all(hosts: Sequence[Machine]) -> None:
    """No process is restarted. The first host's own value wins. Root's login serves a preheat."""
    before = [await host.shows(NAME, "InvocationID") for host in hosts]
    await hosts[0].run(NAME, "config", "set", "cache-size", "2GB")
    await hosts[1].run(NAME, "config", "set", "--cluster", "cache-size", "3GB")
    for host in hosts:
        size = 2e9 if host is hosts[0] else 3e9
        await until_value(
            partial(status, host),
            lambda found, size=size: found["cache"]["limit_bytes"] == size,  # type: ignore[misc]
            timeout=SETTLED_S,
            interval=1,
        )
    await hosts[0].run(NAME, "preheat", f"{REGISTRY}/team/app:tag-0", timeout=300)
    await hosts[2].run(NAME, "config", "set", "--cluster", "tag-ttl", "10s")
    for host in hosts:
        journal = partial(host.run, "journalctl", "--unit", NAME, "--output=cat")
        await until_value(
            journal, lambda text: "again to apply tag-ttl" in text, timeout=SETTLED_S, interval=1
        )
    await until_members(hosts)
    assert [await host.shows(NAME, "InvocationID") for host in hosts] == before


async def _remove_host(hosts: Sequence[Machine]) -> None:
    await hosts[0].run(NAME, "remove", "c")
    await until_value(
        partial(status, hosts[-1]), lambda found: "was removed" in str(found["problems"])
    )


async def _check_refused_removal(host: Machine) -> None:
    """The package stays while the restart that Docker needs would stop a container."""
    files = "/bin/sleep $(ldd /bin/sleep | grep -o '/[^ ]*')"
    await host.run("sh", "-c", f"tar -ch {files} | docker import - sleeper")
    await host.run(
        "docker", "run", "--detach", "--name=work", "--network=none", "sleeper", "/bin/sleep", "1d"
    )
    refusal = await host.refuses(*APT, "purge", NAME)
    assert "run first: eagle-node uninstall" in refusal, refusal
    assert "to keep the node instead" in refusal, refusal
    await host.run("docker", "pull", f"{REGISTRY}/team/app:tag-1")
    assert await host.run("docker", "ps", "--format={{.Names}}") == "work\n"
    await host.run("docker", "rm", "--force", "work")
