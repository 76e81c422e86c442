"""CPU time and memory of other processes (proc(5)), and downloads that cost this one nothing."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from subprocess import PIPE

from tests.support.http import BadAnswer
from tests.support.process import command_in


def cpu_seconds(pid: int) -> float:
    """User and system time of a process and all its threads so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def group_cpu_seconds(leader: int) -> float:
    """CPU time of all processes in a process group, including reaped children."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            fields = stat.read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15])) if int(fields[2]) == leader else 0
    return ticks / os.sysconf("SC_CLK_TCK")


def memory_mib(pid: int) -> Mapping[str, float]:
    """Every size of ``/proc/PID/status``, MiB: ``VmRSS``, ``VmHWM``, ``RssAnon``, ``RssFile`` …"""
    lines = (line.partition(":") for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return {name: int(size.split()[0]) / 1024 for name, _, size in lines if size.endswith(" kB")}


def peak_rss_mib(pid: int) -> float:
    """Peak resident memory since the start or `reset_peak_rss`."""
    return memory_mib(pid)["VmHWM"]


def reset_peak_rss(pid: int) -> None:
    """Reset the peak to the current resident memory."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def resident_mib(pid: int) -> float:
    """Resident memory."""
    return memory_mib(pid)["VmRSS"]


@dataclass(frozen=True, slots=True)
class Fetched:
    """A body that all clients have read to its end."""

    seconds: float
    """From the first request to the last byte, without the clients' start-up."""
    cpu_s: Mapping[str, float]
    """CPU time meanwhile: of ``client``, and of each server by its name."""


async def fetch(
    url: str,
    servers: Mapping[str, int],
    *,
    digest: str | None = None,
    clients: int = 1,
    namespace: str | None = None,
    own_session: bool = True,
) -> Fetched:
    """GET ``url`` with several `tests.bench.sink` at once; `BadAnswer` when one fails.

    ``servers`` are process groups by name. The clients hash the body only to check a ``digest``.
    A client in its ``own_session`` may get a share of the CPU of its own (sched(7), autogroup).
    """
    sink = [sys.executable, "-m", "tests.bench.sink", *(["--sha256"] if digest else []), url]
    argv = command_in(namespace, sink)
    sinks: list[asyncio.subprocess.Process] = []
    start = partial(asyncio.create_subprocess_exec, *argv, start_new_session=own_session)
    try:
        while len(sinks) < clients:
            sinks.append(await start(stdin=PIPE, stdout=PIPE))
        for each in sinks:
            assert each.stdout is not None
            await each.stdout.readline()
        before = {name: group_cpu_seconds(pid) for name, pid in servers.items()}
        outputs = await asyncio.gather(*(each.communicate(b"go\n") for each in sinks))
    finally:
        for each in sinks:
            with suppress(ProcessLookupError):
                each.kill()
            await each.wait()
    cpu_s = {name: group_cpu_seconds(pid) - before[name] for name, pid in servers.items()}
    lines = [output.decode().split() for output, _ in outputs]
    if not all(line and (not digest or digest == f"sha256:{line[3]}") for line in lines):
        raise BadAnswer(f"GET {url}: a client has failed, or has other bytes: {lines}")
    started, finished, used = zip(*(map(float, line[:3]) for line in lines), strict=True)
    return Fetched(max(finished) - min(started), cpu_s | {"client": sum(used)})
