"""The cold wave's rig: both kinds of clients, the table of cases, and an end by a signal."""

from __future__ import annotations

import contextlib
import json
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.process import Process, run, running
from tests.support.waiting import until

WAVE = [sys.executable, "-m", "tests.bench.wave"]
SMALL = ["--nodes", "2", "--rate", "100", "--size", "2"]
KEYS = {
    *("last_s", "median_s", "p99_s", "origin_copies", "seeder_copies", "zone_copies"),
    *("failed", "peak_rss_mib", "cpu_s_per_gb"),
}


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["http", "containerd"])
async def test_every_node_has_the_image(runtime: str) -> None:
    """All nodes finish, and the origin sends little more than one copy."""
    argv = [*WAVE, *SMALL, "--layers", "2", "--runtime", runtime]
    *table, last = (await run(argv)).stdout.splitlines()
    report = json.loads(last)
    assert table
    assert report["bench"] == "wave"
    assert report["parameters"]["runtime"] == runtime
    assert report["result"].keys() >= KEYS
    assert report["result"]["failed"] == 0
    assert 1 <= report["result"]["origin_copies"] < 1.1
    assert report["ratio"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_nothing_is_left_after_a_signal(number: signal.Signals, tmp_path: Path) -> None:
    """Namespaces, processes and files of a wave are gone when it ends by a signal."""
    async with _wave_on_the_way(tmp_path) as wave:
        prefix = f"eagle-{wave.pid}-"

        async def nodes_are_up() -> bool:
            return bool(_files(tmp_path, "eagle-wave-*/*/n0/data/ports.json"))

        await until(nodes_are_up, what="the first node's ports", timeout=120)
        assert prefix in (await run(["ip", "netns", "list"])).stdout
        wave.signal(number)
        assert await wave.wait(timeout=30) == 128 + number
        assert f"interrupted by {number.name}" in wave.log()
        assert prefix not in (await run(["ip", "netns", "list"])).stdout
        assert _files(tmp_path, "eagle-*") == []

        async def processes_have_ended() -> bool:
            return _processes_in(tmp_path) == []

        await until(processes_have_ended, what="the wave's processes to end")


@asynccontextmanager
async def _wave_on_the_way(directory: Path) -> AsyncIterator[Process]:
    """A wave that would take minutes, with its files in ``directory``."""
    argv = [*WAVE, "--nodes", "2", "--rate", "1", "--size", "32"]
    log = directory / "wave.log"
    async with running(argv, log=log, env={"TMPDIR": str(directory)}) as wave:
        yield wave


def _files(directory: Path, pattern: str) -> list[Path]:
    return list(directory.glob(pattern))


def _processes_in(directory: Path) -> list[str]:
    """Processes that have a file in ``directory`` open."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended, or is not ours
            if any(file.readlink().is_relative_to(directory) for file in process.glob("fd/*")):
                found.append(process.name)
    return found


@pytest.mark.slow
async def test_preheat_is_told_beside_the_wave() -> None:
    """Every node has both images; the origin sends each once."""
    argv = [sys.executable, "-m", "tests.bench.preheat", "--nodes", "3", "--rate", "200"]
    done = await run([*argv, "--interval", "4", "--json"], timeout=240)
    report = json.loads(done.stdout)
    assert report["result"]["origin_copies"] < 1.1
    assert report["ratio"] > 0
