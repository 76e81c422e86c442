"""The rows of `tests.bench.fast` that show what a blob costs apart from its bytes."""

from __future__ import annotations

import time
from collections.abc import Sequence

from tests.bench.fast_figures import Figure, Trial, memory_figure
from tests.bench.installed import READER, joining, until_elected
from tests.bench.usage import metered, peak_rss_mib
from tests.support import KIB
from tests.support.hub import running_hub
from tests.support.layers import random_bytes
from tests.support.node import ELECTED, cluster_key, eagle_node
from tests.support.process import run

DATA_SET = "datasets/team/data"
FILES = 4000


async def get(trial: Trial) -> list[Figure]:
    """A client behind a remote seeder downloads 4,000 files of 4 KiB, half of them in LFS."""
    return await _command(trial, ["get", f"--output={trial.directory / 'out'}"])


async def preheat(trial: Trial) -> list[Figure]:
    """The files of `get` are preheated on both nodes."""
    return await _command(trial, ["preheat"])


async def _command(trial: Trial, arguments: Sequence[str]) -> list[Figure]:
    count = max(2, int(FILES * trial.scale))
    paths = [f"data/{number}.{'parquet' if number % 2 else 'json'}" for number in range(count)]
    key = cluster_key(trial.directory / "key") if trial.has_key else ()
    async with (
        running_hub() as hub,
        eagle_node(
            trial.directory / "seeder", *hub.flags, *ELECTED, *key, program=trial.program
        ) as seeder,
        eagle_node(
            trial.directory / "reader", *hub.flags, *joining(seeder), READER, program=trial.program
        ) as reader,
    ):
        hub.page_size = 1000
        hub.commit(DATA_SET, {path: random_bytes(4 * KIB, path) for path in paths})
        await until_elected([seeder, reader])
        command = [*trial.program, *arguments, f"hf://{DATA_SET}", f"--api={reader.api_url}"]
        pids = [seeder.process.pid, reader.process.pid]
        async with metered(pids) as meters:
            started = time.monotonic()
            await run(command, env={"EAGLE_NODE_PROXY": reader.proxy_url}, timeout=600)
            seconds = time.monotonic() - started
        return [
            Figure("time, s", seconds),
            Figure("seeder: CPU ms/file", 1000 * meters[0].used.total_s / count),
            Figure("reader: CPU ms/file", 1000 * meters[1].used.total_s / count),
            Figure("requests to the hub", len(hub.requests)),
            memory_figure(map(peak_rss_mib, pids)),
        ]
