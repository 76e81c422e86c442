"""``python -m tests.artefacts [--dist DIR] [--work DIR] [--arch ARCH] [NAME …]``."""

from __future__ import annotations

import argparse
import asyncio
import os
import platform
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from eagle_node import __version__
from tests.artefacts import engines, hosts, journey, starts, systemd
from tests.artefacts.emulated import ARCHITECTURES
from tests.artefacts.ways import ARTEFACTS, Way, foreign_ways, scratch, ways
from tests.support.process import CommandFailed
from tests.support.waiting import TimedOut

ROOT = Path(__file__).parents[2]

OriginCheck = Callable[[Path], Awaitable[None]]
NAMES = (*ARTEFACTS, "engines", "systemd", "hosts")


async def main(argv: Sequence[str]) -> int:
    """Test each named artefact. Return 1 if one fails."""
    arguments = _parse(argv)
    if os.geteuid() != 0:
        print("error: mount and chroot need root; run this as root", file=sys.stderr)
        return 1
    dist = starts.Dist(dist=arguments.dist, work=arguments.work, version=__version__)
    passed = True
    for label, check, message in _checks(arguments.names, arguments.arch, dist):
        with scratch() as directory:
            passed &= await _run_check(label, check(directory), message)
    return int(not passed)


def _checks(
    names: Sequence[str], arch: str, dist: starts.Dist
) -> Iterator[tuple[str, OriginCheck, str]]:
    """The tests: a label, a function that takes an empty directory, and a success message."""
    for name in names:
        if name == "hosts":
            yield (
                "hosts, three machines",
                partial(hosts.install, dist),
                "installed twice, one cluster",
            )
        elif name == "systemd":
            message = "installed by apt, started, killed, sandboxed, upgraded, booted, purged"
            yield "systemd, a booted Debian", partial(systemd.live, dist), message
        elif name == "engines":
            message = "the image starts, is sandboxed, and stops"
            yield "engines, docker-compose and podman", partial(engines.start, dist), message
        else:
            native = arch == platform.machine()
            for way in ways(name, dist) if native else foreign_ways(name, arch, dist):
                message = "pulled a real image through two nodes"
                yield way.label, partial(_run_end_to_end, way), message


async def _run_end_to_end(way: Way, directory: Path) -> None:
    async with way.start(directory) as program:
        await journey.travel(program, __version__, directory, user=way.user_in(directory))


async def _run_check(label: str, check: Awaitable[None], success: str) -> bool:
    """Run ``check``, print the result, and return whether it passed."""
    try:
        await check
    except (AssertionError, CommandFailed, TimedOut) as error:
        print(f"{label}: FAILED: {error}", flush=True)
        return False
    print(f"{label}: {success}", flush=True)
    return True


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.artefacts")
    parser.add_argument("--dist", type=Path, default=ROOT / "dist")
    parser.add_argument("--work", type=Path, default=ROOT / "build" / "packaging")
    parser.add_argument("--arch", choices=ARCHITECTURES, default=platform.machine())
    parser.add_argument("names", nargs="*", choices=(*NAMES, []), default=list(NAMES))
    return parser.parse_args(argv)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:])))
