"""The directories and the timestamp of a build."""

from __future__ import annotations

import os
import platform
import runpy
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

NAME = "eagle-node"

OLDEST = 315532800
"""1980-01-01, the first date of zip files (APPNOTE 4.4.6), for trees without history."""

PYTHONS = ("3.13", "3.14", "3.15")
"""Versions that eagle-node.pex and eagle-node.pyz run on."""

PACKAGED_PYTHON = "3.13"
"""The version inside the other artefacts: the latest that libtorrent has wheels for."""

DEBIAN_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Maps kernel architecture names to those of Debian, Go and OCI."""


class BuildError(Exception):
    """An artefact cannot be built; the text says why."""


@dataclass(frozen=True, kw_only=True)
class Place:
    """One build's directories and constants."""

    root: Path
    """The project."""
    work: Path
    """For temporary files."""
    dist: Path
    """For artefacts."""
    epoch: int
    """Seconds since 1970 (``SOURCE_DATE_EPOCH``)."""
    arch: str = field(default_factory=platform.machine)
    """The kernel's name of the architecture that artefacts are for."""

    @property
    def release(self) -> str:
        """The latest release's version. The chart and the image's tag have it."""
        return self.version.partition("+")[0]

    @cached_property
    def version(self) -> str:
        """The version of this build, as the program reports it."""
        package = runpy.run_path(str(self.root / "eagle_node" / "__init__.py"))
        return str(package["build_version"](self.root))

    @property
    def debian_arch(self) -> str:
        """Debian's and OCI's name of `arch`."""
        return DEBIAN_ARCHITECTURES[self.arch]

    def remove(self, pattern: str) -> None:
        """Remove artefacts of earlier builds, whose names have other versions."""
        for path in self.dist.glob(pattern):
            path.unlink()

    def note_version(self, copy: Path) -> None:
        """Give a copy of the sources this build's version, as an sdist has it."""
        (copy / "PKG-INFO").write_text(f"Name: {NAME}\nVersion: {self.version}\n")

    def make_native(self, artefact: str) -> None:
        """Raise `BuildError` in a cross-build, because ``artefact`` needs a native one."""
        if self.arch != platform.machine():
            raise BuildError(
                f"{artefact} for {self.arch} is built on {self.arch}: PyInstaller packs the Python "
                f"that it runs on; the wheel, eagle-node.pex and eagle-node.pyz can be built here"
            )


def epoch_of(root: Path, environment: Mapping[str, str]) -> int:
    """``SOURCE_DATE_EPOCH``, or the date of the last commit, or `OLDEST`."""
    if given := environment.get("SOURCE_DATE_EPOCH", ""):
        return int(given)
    asked = subprocess.run(
        ["git", "-C", str(root), "log", "-1", "--format=%ct"], capture_output=True, text=True
    )
    return int(asked.stdout) if asked.returncode == 0 and asked.stdout.strip() else OLDEST


def run(
    argv: Sequence[str | Path],
    *,
    epoch: int,
    cwd: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> str:
    """Run a tool with the build's date and hash seed. Return its output or raise `BuildError`."""
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith("PYTHON")},
        "SOURCE_DATE_EPOCH": str(epoch),
        "PYTHONHASHSEED": "0",
        "TZ": "UTC",
        "LC_ALL": "C.UTF-8",
        **(variables or {}),
    }
    done = subprocess.run(
        [str(word) for word in argv],
        cwd=cwd,
        env=environment,
        umask=0o022,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    if done.returncode:
        tail = "\n".join(done.stdout.splitlines()[-30:])
        raise BuildError(f"{' '.join(map(str, argv))}: status {done.returncode}\n{tail}")
    return done.stdout
