"""Limits the CPU time of running processes with a control group of version 1 or 2 (cgroups(7)).

It needs root. A cleanup process waits for EOF on a pipe from this process and then removes the
group, even after a crash. No other group is changed.
"""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

PERIOD_US = 100_000
"""The kernel's default, which Kubernetes and systemd use too."""
CLEANUP = """
trap "" INT TERM HUP
read -r _
for _ in $(seq 100); do
    for pid in $(cat "$0/cgroup.procs"); do echo "$pid" >"$1/cgroup.procs"; done
    if rmdir "$0" || [ ! -d "$0" ]; then exit; fi
    sleep 0.1
done
"""
"""Moves the processes of group ``$0`` to group ``$1``. One that is ending may delay the removal."""

_sequence = itertools.count()


class NoCpuController(OSError):
    """This machine does not let this process limit CPU time."""


class CpuGroup:
    """Processes that share one limit. At first there is none."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def add(self, pid: int) -> None:
        """Move a process with all its threads here. Its later children start here."""
        (self._path / "cgroup.procs").write_text(str(pid))

    def limit(self, cores: float | None) -> None:
        """Allow so many cores, at least 0.01; None: no limit."""
        quota_us = None if cores is None else round(cores * PERIOD_US)
        if (self._path / "cpu.max").exists():
            (self._path / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")
        else:
            (self._path / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (self._path / "cpu.cfs_quota_us").write_text(str(quota_us or -1))


@asynccontextmanager
async def cpu_limit(cores: float | None, *pids: int) -> AsyncIterator[CpuGroup]:
    """Hold processes together to ``cores`` during the block. Raises `NoCpuController`.

    Those that outlive the block move to the group of this process.
    """
    parent, own = _hierarchy()
    path = parent / f"eagle-{os.getpid()}-{next(_sequence)}"
    cleaner = await asyncio.create_subprocess_exec(
        *["sh", "-c", CLEANUP, str(path), str(own)],
        stdin=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        try:
            path.mkdir()
        except OSError as error:
            raise NoCpuController(f"cannot create {path}: {error.strerror}; run as root") from error
        group = CpuGroup(path)
        group.limit(cores)
        for pid in pids:
            group.add(pid)
        yield group
    finally:
        await asyncio.shield(cleaner.communicate(b""))


def _hierarchy() -> tuple[Path, Path]:
    """The group whose children can have a CPU limit, and the group of this process.

    In version 2 a group with processes passes no controller on, so the former is an ancestor.
    """
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        _, _, _, root, mount_point, *_, kind, _, options = line.split()
        if kind == "cgroup" and "cpu" in options.split(","):
            own = _own_group(Path(mount_point), root, "cpu")
            return own, own
        if kind == "cgroup2":
            own = _own_group(Path(mount_point), root, "")
            for group in (own, *own.parents):
                enabled = group / "cgroup.subtree_control"
                if enabled.exists() and "cpu" in enabled.read_text().split():
                    return group, own
    raise NoCpuController("no cgroup has the controller cpu: add +cpu to cgroup.subtree_control")


def _own_group(mount_point: Path, root: str, controller: str) -> Path:
    """The directory of this process's group. ``controller`` is empty for version 2."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, name = line.split(":", 2)
        if controller in controllers.split(",") and Path(name).is_relative_to(root):
            return mount_point / Path(name).relative_to(root)
    return mount_point
