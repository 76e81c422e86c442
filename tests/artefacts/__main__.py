"""``python -m tests.artefacts [--dist DIR] [--work DIR] [--arch ARCH] [NAME …]``."""

from __future__ import annotations

import argparse
import asyncio
import os
import platform
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from eagle_node import __version__
from tests.artefacts import engines, first_cluster, fleet, second_day, systemd
from tests.artefacts.end_to_end import check_program
from tests.artefacts.environments import ARTEFACTS, Environment, environments, scratch
from tests.artefacts.system import Dist
from tests.support import ROOT
from tests.support.images import ARCHITECTURES

DEPLOYMENTS = {
    "engines": (
        engines.start,
        "docker-compose and podman: the image starts, is sandboxed, and stops",
    ),
    "systemd": (
        systemd.lifecycle,
        "a booted Debian: installed, killed, sandboxed, upgraded, purged",
    ),
    "hosts": (
        first_cluster.first_cluster,
        "the README on three machines: one copy of a private image; rotated, reloaded, removed",
    ),
    "second-day": (
        second_day.second_day,
        "the former release is upgraded during pulls; a host is added, one removed; purged",
    ),
    "ansible": (fleet.ansible, "three machines from the apt repository: no change in a second run"),
    "dnf": (fleet.dnf, "the repository's index and package are signed"),
    "installer": (systemd.installer, "three machines over ssh: installed twice, one cluster"),
}
"""Further checks by name, and what they prove."""


async def main(argv: Sequence[str]) -> int:
    """Test each named artefact. Return 1 if one fails."""
    names = [*ARTEFACTS, *DEPLOYMENTS]
    parser = argparse.ArgumentParser(prog="python -m tests.artefacts")
    parser.add_argument("--dist", type=Path, default=ROOT / "dist")
    parser.add_argument("--work", type=Path, default=ROOT / "build" / "packaging")
    parser.add_argument("--arch", choices=ARCHITECTURES, default=platform.machine())
    parser.add_argument("names", nargs="*", choices=(*names, []), default=[])
    arguments = parser.parse_args(argv)
    if os.geteuid() != 0:
        print("error: mount and chroot need root; run this as root", file=sys.stderr)
        return 1
    dist, passed = Dist(dist=arguments.dist, work=arguments.work, version=__version__), []
    for name in arguments.names or names:
        if name in DEPLOYMENTS:
            check, success = DEPLOYMENTS[name]
            passed.append(await _passes(name, partial(check, dist), f"{name}, {success}"))
            continue
        for each in environments(name, dist, arguments.arch):
            success = f"{each.label}: pulled a real image through two nodes"
            passed.append(await _passes(each.label, partial(_end_to_end, each), success))
    return int(not all(passed))


async def _end_to_end(environment: Environment, directory: Path) -> None:
    async with environment.start(directory) as program:
        await check_program(program, directory, user=environment.user_in(directory))


async def _passes(label: str, check: Callable[[Path], Awaitable[None]], success: str) -> bool:
    """Run ``check`` in an empty directory, and print the result."""
    try:
        with scratch() as directory:
            await check(directory)
    except AssertionError as error:
        print(f"{label}: FAILED: {error}", flush=True)
        return False
    print(success, flush=True)
    return True


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:])))
