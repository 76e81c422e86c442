"""``eagle-node`` as its users start it: real processes, real signals."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import signal
from pathlib import Path

import pytest

from tests.support import HAS_LIBTORRENT, write
from tests.support.node import ANY_PORT, EAGLE_NODE, eagle_node
from tests.support.process import CommandFailed, run, running
from tests.support.waiting import until


async def test_status_signals_and_json_log_of_a_real_node(tmp_path: Path) -> None:
    """SIGINT exits with 130, SIGTERM with 0, and ports.json is removed."""
    flags = ("--zone", "eu-1", "--name", "web-1", "--log-format", "json")
    async with eagle_node(tmp_path, *flags) as node:
        shown = await run([*EAGLE_NODE, "status", "--api", node.api_url])
        printed = await run([*EAGLE_NODE, "status", "--json"], env={"EAGLE_NODE_API": node.api_url})
        status = await node.status()
        node.process.signal(signal.SIGINT)
        assert await node.process.wait() == 130
        await node.start()
        assert await node.terminate() == 0
        assert not (tmp_path / "data" / "ports.json").exists()
        lines = [json.loads(line) for line in node.log().splitlines()]
    document = json.loads(printed.stdout)
    assert document["node"]["id"] == status["node"]["id"]
    assert document["node"]["roles"] == ["peer", "proxy", "seeder", "tracker"]
    assert f"({status['node']['id'][:12]})" in shown.stdout
    assert "web-1 at 127.0.0.1 in eu-1" in shown.stdout
    assert lines
    assert all({"time", "level", "logger", "message"} <= set(line) for line in lines)
    assert not any("Traceback" in line["message"] for line in lines)


@pytest.mark.parametrize("transports", ["http bittorrent" if HAS_LIBTORRENT else "http"])
async def test_the_demo_succeeds(transports: str) -> None:
    """Three nodes pull an image at once, by each transport that this Python has."""
    done = await run([*EAGLE_NODE, "demo", "--size", "8M", "--json"])
    runs = json.loads(done.stdout)["runs"]
    assert [each["transport"] for each in runs] == transports.split()
    assert all([node["digests_right"] for node in each["nodes"]] == [6, 6, 6] for each in runs)
    assert re.search(r"node 3 .* s +6 of 6\W+all .* s +18", done.stderr)
    assert "all digests match, and the registry sent each layer once" in done.stderr


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGHUP, 1)])
async def test_ctrl_c_or_a_hangup_stops_the_demos_nodes_and_removes_their_files(
    tmp_path: Path, number: signal.Signals, status: int
) -> None:
    """The first node prints its process id and hangs, so the demo cannot end before the signal."""
    hang = "import os, time; print(os.getpid(), flush=True); time.sleep(3600)"
    env = {"TMPDIR": str(tmp_path), "PYTHONPATH": str(tmp_path)}
    write(tmp_path / "sitecustomize.py", hang)
    argv = [*EAGLE_NODE, "demo", "--size", "1M"]
    async with running(argv, log=tmp_path / "log", env=env) as process:
        pid = await until(lambda: "".join(map(Path.read_text, tmp_path.glob("*/*/*/node.log"))))
        process.signal(number)
        assert await process.wait() == status
    assert not any(name.startswith("eagle-node") for name in os.listdir(tmp_path))
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid), 0)


async def test_sighup_neither_gets_lost_during_the_start_nor_kills_during_the_stop(
    tmp_path: Path,
) -> None:
    """The configuration is a pipe at first, so the start waits for this test."""
    config = tmp_path / "config.toml"
    os.mkfifo(config)
    argv = [*EAGLE_NODE, "run", f"--config={config}", f"--data-dir={tmp_path}/data", *ANY_PORT]
    argv += ["--advertise=127.0.0.1"]
    async with running(argv, log=tmp_path / "log") as process:
        with await asyncio.to_thread(config.open, "w"):
            write(tmp_path / "new", 'upload-limit = "5MB"').replace(config)
            process.signal(signal.SIGHUP)
        await process.until_logged("applied upload-limit")
        process.signal(signal.SIGTERM)
        while process.status is None:
            process.signal(signal.SIGHUP)
            await asyncio.sleep(0.001)
        assert (process.status, "Traceback" in process.log()) == (0, False)


async def test_a_full_disk_behind_standard_output_is_one_line(tmp_path: Path) -> None:
    async with eagle_node(tmp_path) as node:
        for words in ("version", f"status --json --api {node.api_url}"):
            with pytest.raises(CommandFailed, match="status 1") as caught:
                await run(["sh", "-c", f"{shlex.join(EAGLE_NODE)} {words} > /dev/full"])
            _, line = str(caught.value).splitlines()
            assert line == "eagle-node: cannot write the output: No space left on device"


async def test_watch_with_json_prints_one_line_per_interval(tmp_path: Path) -> None:
    async with eagle_node(tmp_path) as node:
        argv = [*EAGLE_NODE, "status", "--watch", "0.1", "--json", "--api", node.api_url]
        async with running(argv, log=tmp_path / "watch.log") as process:
            await process.until_logged("\n", count=2)
            await node.kill()
            await process.until_logged('{"error": "no node answers')
            process.signal(signal.SIGINT)
            assert await process.wait() == 130
    first, second, *_, last = map(json.loads, process.log().splitlines())
    assert ("node" in first, "node" in second, list(last)) == (True, True, ["error"])


@pytest.mark.parametrize("command", ["run", "doctor"])
async def test_an_address_that_the_host_lacks_is_blamed_on_bind(
    tmp_path: Path, command: str
) -> None:
    flags = [f"--data-dir={tmp_path}/data", "--bind=192.0.2.77", *ANY_PORT]
    async with running([*EAGLE_NODE, command, *flags], log=tmp_path / "log") as process:
        assert await process.wait() == 1
    assert "choose another with --bind" in process.log()


async def test_a_node_runs_without_standard_error(tmp_path: Path) -> None:
    program = ("sh", "-c", 'exec "$@" 2>&-', "sh", *EAGLE_NODE)
    async with eagle_node(tmp_path, program=program) as node:
        assert await node.terminate() == 0


async def test_a_command_takes_closed_streams_for_empty_ones() -> None:
    closed = ("sh", "-c", 'exec "$@" <&- >&-', "sh", *EAGLE_NODE)
    assert not (await run([*closed, "version"])).stderr
    with pytest.raises(CommandFailed, match=r"eagle-node: .*token"):
        await run([*closed, "join", "127.0.0.1", "-"])
