"""The test environments of each artefact: name, start command and user."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.artefacts import emulated, starts

ARTEFACTS = ("wheel", "pex", "pyz", "executable", "deb", "image")

PORTABLE = ("pex", "pyz")
"""Artefacts that any machine can build for any architecture."""

Start = Callable[[Path], AbstractAsyncContextManager[Sequence[str]]]
"""Takes a working directory and yields the command that starts the program."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Way:
    """One artefact in one bare environment."""

    label: str
    start: Start
    user: int | None = 0
    """The uid that runs it. None means the user that the installation created."""

    def user_in(self, directory: Path) -> int:
        """The uid, available after the start in that directory."""
        if self.user is not None:
            return self.user
        return (directory / "root" / "var/lib/eagle-node").stat().st_uid


def ways(name: str, dist: starts.Dist) -> list[Way]:
    """The environments of one of `ARTEFACTS`, oldest Python first."""
    match name:
        case "wheel":
            return [
                Way(
                    label=f"wheel, Python {version}",
                    start=partial(starts.installed_wheel, dist, version, path),
                )
                for version, path in starts.pythons()
            ]
        case "pex" | "pyz":
            file = dist.file(f"eagle-node.{name}")
            return [
                Way(label=f"{name}, Python {version}", start=partial(starts.portable, file, path))
                for version, path in starts.pythons()
            ]
        case "executable":
            label = "executable, no Python on the host"
            return [Way(label=label, start=partial(starts.alone, dist))]
        case "deb":
            start = partial(starts.package, dist)
            return [Way(label="deb, a minimal Debian", start=start, user=None)]
        case _:
            label = "image, its own file system"
            return [Way(label=label, start=partial(starts.image, dist), user=starts.IMAGE_USER)]


def foreign_ways(name: str, arch: str, dist: starts.Dist) -> list[Way]:
    """The environments of an artefact built for another architecture."""
    assert name in PORTABLE, f"{name} for {arch} must be tested on {arch}"
    start = partial(emulated.portable, dist.file(f"eagle-node.{name}"), arch, dist.work)
    return [Way(label=f"{name}, {arch} under qemu", start=start)]


@contextmanager
def scratch() -> Iterator[Path]:
    """A directory that every user can enter; kept if something is still mounted in it."""
    directory = Path(tempfile.mkdtemp(prefix="eagle-artefact-"))
    directory.chmod(0o755)
    try:
        yield directory
    finally:
        mounts = Path("/proc/self/mountinfo").read_text().splitlines()
        if not any(line.split()[4].startswith(str(directory)) for line in mounts):
            shutil.rmtree(directory)
