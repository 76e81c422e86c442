"""A Debian booted by systemd, in its own PID, mount, UTS, cgroup and network namespaces.

systemd runs as PID 1 on an overlayfs root, in a control group that is removed with its processes.
`boot.sh` prepares the mounts. The kernel is shared, so the system cannot load modules, set the
clock or change kernel settings.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.artefacts.system import CHROOT, MAKE_ROOT_S, RELEASE, debian
from tests.support import write
from tests.support.process import CommandFailed, Process, run, running
from tests.support.waiting import until, until_value

BOOT = Path(__file__).with_name("boot.sh")
BOOT_S = 120.0
POWER_OFF = signal.SIGRTMIN + 4
"""For PID 1 (systemd(1)). Its shutdown would wait for a command that was entered from outside."""
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

PACKAGES = "dbus,iproute2,systemd-sysv"
"""Packages added to a minimal Debian for login and inspection."""
KEPT_DEBS = ("adduser", "ca-certificates")
"""eagle-node's dependencies, downloaded but not installed, because apt is offline there."""
DOCKER_CLIENT = () if RELEASE == "bookworm" else ("docker-cli",)
RUNTIMES = ("ca-certificates", "containerd", "docker.io", *DOCKER_CLIENT, "python3-apt")
"""The last one is for Ansible."""
DOCKER_WITHOUT_NETWORK = {"bridge": "none", "iptables": False, "ip-forward": False}
LAYER_STORES = "tmpfs /var/lib/containerd tmpfs\ntmpfs /var/lib/docker tmpfs\n"
"""For fstab. Runtimes unpack layers with overlayfs, which cannot write to another overlayfs."""

_sequence = itertools.count()


class Machine:
    """A running system."""

    def __init__(self, root: Path, init: int, namespace: str) -> None:
        self.namespace = namespace
        self.root = root
        """Its root directory, without its mounts."""
        self.enter = ["nsenter", f"--target={init}", "--all", "--wd", "env", "-i", PATH]
        """The command prefix that runs a command in it as root."""

    async def run(self, *argv: str, timeout: float = 120.0) -> str:
        """Return a command's output, or raise `CommandFailed`."""
        command = [*self.enter, "LC_ALL=C.UTF-8", "SYSTEMD_PAGER=", *argv]
        return (await run(command, timeout=timeout)).stdout

    async def refuses(self, *argv: str) -> str:
        """Run a command that must fail and return its output."""
        try:
            output = await self.run(*argv)
        except CommandFailed as error:
            return str(error)
        raise AssertionError(f"{' '.join(argv)} succeeds: {output}")

    async def shows(self, unit: str, key: str) -> str:
        """One property of a unit (``systemctl show``)."""
        return (await self.run("systemctl", "show", "--value", f"--property={key}", unit)).strip()


@asynccontextmanager
async def machine(root: Path, *, namespace: str, log: Path) -> AsyncIterator[Machine]:
    """Boot ``root`` in that network namespace, and shut it down on exit. A failure kills it."""
    async with _control_group() as group:
        unshare = ["unshare", "-pmuiC", "--fork", "--kill-child", str(BOOT), str(root)]
        argv = ["sh", "-c", 'echo 0 >"$0/cgroup.procs"; exec "$@"', str(group), *unshare]
        async with running(argv, log=log, namespace=namespace, grace=1.0) as process:
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
            init = await until(children.read_text, what="PID 1 of the new namespace")
            pid = int(init.split()[0])
            booted = Machine(root, pid, namespace)
            await _until_booted(booted, process)
            yield booted
            os.kill(pid, POWER_OFF)
            await process.wait(timeout=BOOT_S)


async def debian_with_systemd(work: Path) -> Path:
    """A minimal Debian with systemd and downloaded dependencies, built once."""

    async def finish(root: Path) -> None:
        apt = ["env", "-i", PATH, CHROOT, str(root), "apt-get"]
        await run([*apt, "update"], timeout=MAKE_ROOT_S)
        fetch = ["install", "--yes", "--no-install-recommends", "--download-only", *KEPT_DEBS]
        await run([*apt, *fetch], timeout=MAKE_ROOT_S)
        (root / "etc" / "machine-id").write_text("")  # each gets its own (machine-id(5))

    return await debian(work, f"machine-{RELEASE}", f"--include={PACKAGES}", finish=finish)


async def debian_with_runtimes(work: Path) -> Path:
    """`debian_with_systemd` with Debian's containerd and Docker, built once."""
    base = await debian_with_systemd(work)
    root = work / f"hosts-{RELEASE}"
    if root.exists():
        return root
    part = root.with_suffix(".part")
    shutil.rmtree(part, ignore_errors=True)
    await run(["cp", "--archive", str(base), str(part)], timeout=MAKE_ROOT_S)
    write(part / "usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n").chmod(0o755)  # starts nothing
    apt = ["env", "-i", PATH, "DEBIAN_FRONTEND=noninteractive", CHROOT, str(part), "apt-get"]
    await run([*apt, "install", "--yes", "--no-install-recommends", *RUNTIMES], timeout=MAKE_ROOT_S)
    (part / "usr/sbin/policy-rc.d").unlink()
    write(part / "etc/docker/daemon.json", json.dumps(DOCKER_WITHOUT_NETWORK))
    write(part / "etc/fstab", LAYER_STORES)
    part.rename(root)
    return root


@asynccontextmanager
async def _control_group() -> AsyncIterator[Path]:
    """A cgroup v2. Its remaining processes are killed on exit."""
    group = _hierarchy() / f"eagle-machine-{os.getpid()}-{next(_sequence)}"
    group.mkdir()
    try:
        yield group
    finally:
        (group / "cgroup.kill").write_text("1")
        events = group / "cgroup.events"
        await asyncio.shield(until(lambda: "populated 0" in events.read_text(), what=str(events)))
        for below in sorted(group.rglob("*/"), reverse=True):
            below.rmdir()
        group.rmdir()


def _hierarchy() -> Path:
    """The cgroup v2 mount point, in the unified or the hybrid layout."""
    mounts = [line.split() for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    found = [Path(words[4]) for words in mounts if words[words.index("-") + 1] == "cgroup2"]
    assert found, "cgroup v2 is not mounted on this machine"
    return found[0]


async def _until_booted(booted: Machine, process: Process) -> None:
    """Wait until systemd has started all units and none has failed."""

    async def state() -> str:
        assert process.status is None, process.log_tail()
        return (await booted.run("sh", "-c", "systemctl is-system-running || true")).strip()

    settled = ("running", "degraded")
    found = await until_value(state, lambda each: each in settled, timeout=BOOT_S, interval=0.2)
    assert found == "running", await booted.run("systemctl", "--failed")
