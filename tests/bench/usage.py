"""CPU time and memory of other processes (proc(5)), and downloads that cost this one nothing."""

from __future__ import annotations

import asyncio
import mmap
import os
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from subprocess import PIPE

from eagle_node.common.tasks import background
from tests.support import KIB, MIB
from tests.support.http import BadAnswer
from tests.support.process import command_in

TMPFS = "/dev/shm"
IDLE_CORES = 0.03
"""Processes that use less CPU than this are idle."""
_IDLE_WINDOW_S = 0.25
_SAMPLE_S = 0.25
"""Seconds between samples of threads. A thread that ends loses its time since the last one."""
_KEPT_PAGE_DISTANCE = 256 * KIB
"""Bytes between the pages that `touch_memory` keeps. Their order in memory is only roughly that in
the file, so it is well below 2 MiB."""


def cpu_seconds(pid: int) -> float:
    """User and system time of a process and all its threads so far."""
    clock = ~pid << 3 | 2  # Linux's clock_getcpuclockid(3), which `time` lacks
    return time.clock_gettime(clock)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cpu:
    """CPU seconds that a process has used."""

    total_s: float
    user_s: float
    """The part in user mode, which the kernel samples."""
    loop_s: float
    """The first thread's part. In a node it runs the event loop."""
    busiest_thread_s: float


class CpuMeter:
    """Counts the CPU time of a process and of its threads from now on."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._total_before_s = cpu_seconds(pid)
        self._user_before_s = _user_seconds(pid)
        self._threads_before_s = _thread_seconds(pid)
        self._threads_s = dict(self._threads_before_s)
        self.used = Cpu(total_s=0.0, user_s=0.0, loop_s=0.0, busiest_thread_s=0.0)
        """The time until the last sample."""

    def sample(self) -> None:
        """Update `used`, unless the process has ended."""
        with suppress(OSError):
            self._threads_s |= _thread_seconds(self._pid)
            before = self._threads_before_s
            threads = {tid: now - before.get(tid, 0.0) for tid, now in self._threads_s.items()}
            self.used = Cpu(
                total_s=cpu_seconds(self._pid) - self._total_before_s,
                user_s=_user_seconds(self._pid) - self._user_before_s,
                loop_s=threads[self._pid],
                busiest_thread_s=max(threads.values()),
            )


@asynccontextmanager
async def metered(pids: Sequence[int], *, settle_s: float = 20.0) -> AsyncIterator[list[CpuMeter]]:
    """A meter for each process. They run during the block, and afterwards until all are idle.

    So work that a node puts off counts too, for at most ``settle_s``.
    """
    meters = [CpuMeter(pid) for pid in pids]

    async def keep_sampling() -> None:
        while True:
            await asyncio.sleep(_SAMPLE_S)
            for meter in meters:
                meter.sample()

    async with background(keep_sampling(), name="CPU meters"):
        yield meters
        await until_idle(list(filter(_is_running, pids)), timeout_s=settle_s)
    for meter in meters:
        meter.sample()


def _is_running(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def _user_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return int(fields[11]) / os.sysconf("SC_CLK_TCK")


def _thread_seconds(pid: int) -> dict[int, float]:
    """The CPU time of each thread so far, by its id."""
    seconds = {}
    for tid in os.listdir(f"/proc/{pid}/task"):
        with suppress(OSError), open(f"/proc/{pid}/task/{tid}/schedstat", "rb", 0) as file:
            seconds[int(tid)] = int(file.read().split()[0]) / 1e9
    return seconds


async def until_idle(pids: Sequence[int], *, timeout_s: float = 20.0) -> None:
    """Wait until each process is idle, or for ``timeout_s``."""
    for _ in range(int(timeout_s / _IDLE_WINDOW_S)):
        before = {pid: cpu_seconds(pid) for pid in pids}
        await asyncio.sleep(_IDLE_WINDOW_S)
        if all(cpu_seconds(pid) - before[pid] < IDLE_CORES * _IDLE_WINDOW_S for pid in pids):
            return


def group_cpu_seconds(leader: int) -> float:
    """CPU time of all processes in a process group, including reaped children."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            fields = stat.read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15])) if int(fields[2]) == leader else 0
    return ticks / os.sysconf("SC_CLK_TCK")


class MachineMeter:
    """Measures from now on how busy the cores are that this process may use."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._idle_before_s = _idle_seconds()

    def busy_share(self) -> float:
        """From 0 to 1. Near 1, hosts on this machine wait for CPU time and not for their links."""
        idle_s = _idle_seconds() - self._idle_before_s
        return max(0.0, 1 - idle_s / (time.monotonic() - self._began))


def _idle_seconds() -> float:
    """The mean of the cores' ``idle`` and ``iowait`` so far (proc_stat(5))."""
    cores = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    lines = map(str.split, Path("/proc/stat").read_text().splitlines())
    ticks = sum(int(fields[4]) + int(fields[5]) for fields in lines if fields[0] in cores)
    return ticks / len(cores) / os.sysconf("SC_CLK_TCK")


def written_bytes(pid: int) -> int:
    """Bytes that a process has written to disks, less those deleted before their write-back."""
    lines = (line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    counters = {name: int(count) for name, count in lines}
    return counters["write_bytes"] - counters["cancelled_write_bytes"]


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


def touch_memory(path: Path, size: int) -> None:
    """Fill ``size`` bytes of the page cache through the file ``path``, then free them.

    After two seconds, Linux gives free blocks of 2 MiB to its hypervisor (free page reporting).
    Faulting them back in costs up to five times the write. So below `TMPFS` the file keeps single
    pages, between which no such block is free. Other file systems need large blocks themselves.
    """
    with path.open("w+b", buffering=0) as file:
        for _ in range(max(1, size // MIB)):
            file.write(bytes(MIB))
        if not path.is_relative_to(TMPFS):
            path.unlink()
            return
        with mmap.mmap(file.fileno(), 0) as pages:
            for start in range(0, len(pages), _KEPT_PAGE_DISTANCE):
                pages.madvise(mmap.MADV_REMOVE, start, _KEPT_PAGE_DISTANCE - mmap.PAGESIZE)


@dataclass(frozen=True, slots=True)
class Fetched:
    """A body that all clients have read to its end."""

    seconds: float
    """From the first request to the last byte, without the clients' start-up."""
    cpu_s: Mapping[str, float]
    """CPU time meanwhile: of ``client``, and of each server by its name."""
    hashing_s: float
    """The part of the clients' CPU time that SHA-256 took."""


async def fetch(
    url: str,
    servers: Mapping[str, int],
    *,
    digest: str | None = None,
    write_to: Path | None = None,
    clients: int = 1,
    namespace: str | None = None,
    own_session: bool = True,
) -> Fetched:
    """GET ``url`` with several `tests.bench.sink` at once; `BadAnswer` when one fails.

    ``servers`` are process groups by name. The clients hash the body only to check a ``digest``.
    They write it to temporary files in the directory ``write_to``, if that is given.
    A client in its ``own_session`` may get a share of the CPU of its own (sched(7), autogroup).
    """
    sink = [sys.executable, "-m", "tests.bench.sink", *(["--sha256"] if digest else []), url]
    if write_to:
        sink.append(f"--write={write_to}")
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
    if not all(line and (not digest or digest == f"sha256:{line[4]}") for line in lines):
        raise BadAnswer(f"GET {url}: a client has failed, or has other bytes: {lines}")
    started, finished, used, hashing = zip(*(map(float, line[:4]) for line in lines), strict=True)
    return Fetched(max(finished) - min(started), cpu_s | {"client": sum(used)}, sum(hashing))
