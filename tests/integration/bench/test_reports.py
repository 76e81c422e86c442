"""The benchmarks run, on small parameters, and end with the JSON object that others rely on."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.process import run, running
from tests.support.waiting import until

SMALL = {
    "crowd": ["--hosts=20", "--rate=1000", "--spread=1"],
    "hit": ["--size", "4", "--rounds", "1"],
    "single": ["--size", "2", "--rounds", "1", "--rate", "200"],
    "idle": ["--seconds", "0.5", "--settle", "0"],
    "pair": ["--size", "4", "--rounds", "1"],
    "lazy": ["--size", "4", "--read", "64"],
    "memory": ["--size", "4", "--settle", "0"],
    "gossip": ["--seconds", "2.5", "--nodes", "2", "--simulated", "10"],
}
WAVE_KEYS = {
    *("last_s", "median_s", "p99_s", "origin_copies", "seeder_copies", "zone_copies"),
    *("failed", "peak_rss_mib", "cpu_s_per_gb"),
}


def _command(name: str, *flags: str) -> list[str]:
    return [sys.executable, "-m", f"tests.bench.{name}", *flags]


async def _report(name: str, *flags: str) -> Any:
    """A benchmark prints one JSON object last, after a table unless ``--json`` is given."""
    *table, last = (await run(_command(name, *flags), timeout=240)).stdout.splitlines()
    report = json.loads(last)
    assert bool(table) != ("--json" in flags)
    assert report["bench"] == name
    assert set(report) == {"bench", "parameters", "limit", "baseline", "result", "ratio"}
    assert report["limit"].keys() == {"what", "value", "unit"}
    assert report["ratio"] > 0
    return report


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name == "single" else pytest.mark.slow) for name in SMALL],
)
@pytest.mark.slow
async def test_a_benchmark_prints_its_report_last(name: str) -> None:
    await _report(name, *SMALL[name])


@pytest.mark.slow
@pytest.mark.parametrize("pull", ["lazy", "shards", "window"])
async def test_the_crowd_completes_each_kind_of_pull(pull: str) -> None:
    report = await _report("crowd", *SMALL["crowd"], f"--pull={pull}")
    assert report["result"]["failed_calls"] == 0


@pytest.mark.slow
async def test_the_fast_benchmark_judges_figures_by_baselines_of_the_same_run() -> None:
    report = await _report("fast", "--rows=limited", "--runs=1", "--scale=0.004")
    medians, limits = report["result"]["medians"], report["result"]["limits"]
    assert not report["result"]["broken"]
    assert medians["limited: direct, s"] > 0.15, "2 MiB at 10 MB/s"
    name = "limited: time to direct"
    assert (name in report["result"]["missed"]) == (medians[name] > limits[name])


@pytest.mark.slow
async def test_the_fast_benchmark_takes_relative_limits_from_another_version() -> None:
    other = Path(sys.executable).with_name("eagle-node")
    flags = ("--rows=pair,image,disk", "--runs=1", "--scale=0.01", f"--baseline={other}")
    report = await _report("fast", *flags)
    limits, baseline = report["result"]["limits"], report["baseline"]
    assert not report["result"]["broken"]
    for name, factor in {"pair: rate, MB/s": 2.5, "image: a node: CPU s/GB": 0.3}.items():
        assert limits[name] == pytest.approx(factor * baseline[name], 0.01)
    assert "pair: rate, MB/s" in report["result"]["missed"], "both are the same program"


@pytest.mark.slow
async def test_a_benchmark_prints_only_json_when_asked() -> None:
    await _report("idle", *SMALL["idle"], "--json")


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["http", "containerd"])
async def test_all_nodes_of_a_wave_share_one_copy(runtime: str) -> None:
    report = await _report(
        "wave", "--nodes=2", "--rate=100", "--size=2", "--layers=2", "--runtime", runtime
    )
    assert report["parameters"]["runtime"] == runtime
    assert report["result"].keys() >= WAVE_KEYS
    assert report["result"]["failed"] == 0
    assert 1 <= report["result"]["origin_copies"] < 1.1


@pytest.mark.slow
async def test_all_nodes_of_a_preheat_share_one_copy() -> None:
    report = await _report("preheat", "--nodes=3", "--rate=200", "--interval=4")
    assert report["result"]["origin_copies"] < 1.1


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_leaves_no_namespace_process_or_file(
    number: signal.Signals, tmp_path: Path
) -> None:
    argv = _command("wave", "--nodes=2", "--rate=1", "--size=32")  # would take minutes
    async with running(argv, log=tmp_path / "wave.log", env={"TMPDIR": str(tmp_path)}) as wave:
        await until(lambda: list(tmp_path.glob("eagle-wave-*/*/n0/data/ports.json")), timeout=120)
        assert f"eagle-{wave.pid}-" in str(os.listdir("/run/netns"))
        wave.signal(number)
        assert await wave.wait(timeout=30) == 128 + number
        assert f"interrupted by {number.name}" in wave.log()
        assert f"eagle-{wave.pid}-" not in str(os.listdir("/run/netns"))
        assert os.listdir(tmp_path) == ["wave.log"]
        await until(lambda: not _is_in_use(tmp_path))


def _is_in_use(directory: Path) -> bool:
    """Whether a process has a file in ``directory`` open."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended, or is not ours
            if any(file.readlink().is_relative_to(directory) for file in process.glob("fd/*")):
                return True
    return False
