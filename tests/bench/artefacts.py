"""The size, start-up time and idle memory of each artefact in dist/.

    python -m tests.bench.artefacts --rounds 5
    python -m tests.bench.artefacts --names pex pyz

Each runs as one idle node with every role, in the bare environment of ``tests.artefacts``, with a
warm page cache. The first start unpacks the artefact, and the second reuses the files. The baseline
is the unpackaged program in the project's virtual environment.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from eagle_node import __version__
from tests.artefacts.environments import ARTEFACTS, PORTABLE, environments, scratch
from tests.artefacts.system import Dist, bare
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import resident_mib
from tests.support import ROOT
from tests.support.node import EAGLE_NODE, eagle_node

FILES = {
    "wheel": "eagle_node-*.whl",
    "pex": "eagle-node.pex",
    "pyz": "eagle-node.pyz",
    "executable": "eagle-node",
    "deb": "eagle-node_*.deb",
    "rpm": "eagle-node-*.rpm",
    "image": "eagle-node.oci.tar",
}
REST_S = 2.0
"""Idle time before a node's memory is read."""


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Measure the unpackaged program, then each artefact."""
    if os.geteuid() != 0:
        sys.exit("error: mount and chroot need root; run this as root")
    dist, rounds = Dist(dist=options.dist, work=options.work, version=__version__), options.rounds
    kept = [f"PYTHONPATH={path}" for path in [os.environ.get("PYTHONPATH", "")] if path]
    program = [*bare(directory / "home", *kept), *EAGLE_NODE]
    plain = [await _round(program, directory / str(number), 0) for number in range(rounds)]
    baseline = _figures(0, plain)
    result = {name: await _artefact(name, dist, rounds) for name in options.names}
    unpackaged_s = baseline["second_ready_s"]
    return Report(
        parameters={"rounds": rounds, "rest_s": REST_S, "python": sys.version.split()[0]},
        limit=Limit("start to readiness from the project's virtual environment", unpackaged_s, "s"),
        baseline=baseline,
        result=result,
        ratio=max(each["second_ready_s"] for each in result.values()) / unpackaged_s,
    )


async def _artefact(name: str, dist: Dist, rounds: int) -> dict[str, float]:
    """Measure one artefact, with the oldest Python if there are several."""
    environment, done = environments(name, dist)[0], []
    installs = rounds if name in PORTABLE else 1  # a portable artefact unpacks anew in each round
    for _ in range(installs):
        with scratch() as directory:
            async with environment.start(directory) as program:
                user = environment.user_in(directory)
                places = [directory / f"round-{number}" for number in range(rounds // installs)]
                done += [await _round(program, place, user) for place in places]
    return _figures(dist.file(FILES[name]).stat().st_size, done)


async def _round(program: Sequence[str], directory: Path, user: int) -> tuple[float, ...]:
    """Seconds to readiness of two starts, and the MiB of all processes of the second at rest."""
    seconds = []
    for data, rest_s in ((directory / "first", 0.0), (directory / "second", REST_S)):
        os.makedirs(data)
        os.chown(data, user, user)
        started = time.monotonic()
        async with eagle_node(data, "--role", "proxy,peer,seeder,tracker", program=program) as node:
            seconds.append(time.monotonic() - started)
            await asyncio.sleep(rest_s)
            rss_mib = sum(map(resident_mib, _with_children(node.process.pid)))
    return *seconds, rss_mib


def _figures(size: int, rounds: Sequence[tuple[float, ...]]) -> dict[str, float]:
    first, second, rss_mib = zip(*rounds, strict=True)
    return {
        "size_mb": size / 1e6,
        "first_ready_s": statistics.median(first),
        "second_ready_s": statistics.median(second),
        "worst_ready_s": max(*first, *second),
        "rss_mib": statistics.median(rss_mib),
    }


def _with_children(pid: int) -> Iterator[int]:
    yield pid
    for task in Path(f"/proc/{pid}/task").iterdir():
        for child in (task / "children").read_text().split():
            yield from _with_children(int(child))


if __name__ == "__main__":
    bench(
        measure,
        dist=(ROOT / "dist", ""),
        work=(ROOT / "build" / "packaging", ""),
        rounds=(5, "rounds of two starts each"),
        names=(list(ARTEFACTS), ""),
    )
