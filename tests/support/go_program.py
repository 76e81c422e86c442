"""Programs built from Go modules: releases that the distribution does not have.

Tests have no network (`tests.support.isolation`), so ``python -m tests.support.go_program`` builds
containerd, BuildKit, dockerd and nerdctl beforehand into the user's cache directory. It reports
unavailable releases.
"""

from __future__ import annotations

import os
import pwd
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

_TAGS = "no_btrfs no_devmapper no_aufs no_zfs"
"""Snapshotters that need libraries of the system."""
_CACHE = Path(pwd.getpwuid(os.getuid()).pw_dir, ".cache", "eagle-node-tests")
"""Kept from run to run: a build takes minutes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GoProgram:
    """A command of a Go module, at one version."""

    package: str
    version: str
    tags: str = ""
    stamp: str = ""
    """The Go variable that holds the reported version."""
    release: str = ""
    """The reported version, if that is not the module's."""
    module: str = ""
    """The module path, if Go cannot derive it from the package."""

    @property
    def path(self) -> Path:
        """The path of the built program."""
        name = self.package.rpartition("/")[2]
        return _CACHE / f"{name}-{self.release or self.version}" / name

    def directory(self) -> Path:
        """The directory of the built program; `FileNotFoundError` says how to get it."""
        if not self.path.exists():
            raise FileNotFoundError(
                f"there is no {self.path.parent.name}; build it: python -m tests.support.go_program"
            )
        return self.path.parent

    def build(self) -> Path:
        """The program, built if it is not there yet; `OSError` or `CalledProcessError`.

        The build uses a separate module, because ``go install`` refuses modules with exclude
        directives. Go fetches a newer release of itself for a module that needs one, unless
        ``GOTOOLCHAIN`` is set.
        """
        if self.path.exists():
            return self.path
        self.path.parent.mkdir(parents=True, exist_ok=True)
        flags = f"-s -w -X {self.stamp}={self.release or self.version}" if self.stamp else "-s -w"
        environment = {"GOTOOLCHAIN": "auto", **os.environ, "CGO_ENABLED": "0"}
        with tempfile.TemporaryDirectory() as place:
            get = ["get", f"{self.module or self.package}@{self.version}"]
            build = ["build", "-mod", "mod", "-tags", self.tags, "-ldflags", flags]
            build += ["-o", str(self.path), self.package]
            for command in (["mod", "init", "tests"], get, build):
                subprocess.run(["go", "-C", place, *command], env=environment, check=True)
        return self.path


def _containerd(version: str, command: str = "containerd") -> GoProgram:
    module = "github.com/containerd/containerd" + ("/v2" if version.startswith("v2") else "")
    return GoProgram(
        package=f"{module}/cmd/{command}",
        version=version,
        tags=_TAGS,
        stamp=f"{module}/version.Version",
    )


CONTAINERDS = {version: _containerd(version) for version in ("v1.7.32", "v2.2.10", "v2.4.2")}
SHIM = _containerd("v2.4.2", "containerd-shim-runc-v2")
"""Only the tests in Kubernetes run containers with containerd 2."""
CTR = _containerd("v2.4.2", "ctr")
"""A client that pulls through containerd's transfer service. Only benchmarks build it."""
BUILDKIT = {
    name: GoProgram(package=f"github.com/moby/buildkit/cmd/{name}", version="v0.35.1")
    for name in ("buildkitd", "buildctl")
}
DOCKERD = GoProgram(
    package="github.com/moby/moby/v2/cmd/dockerd",
    version="v2.0.0-beta.23",
    tags="exclude_graphdriver_btrfs no_libnftables",
    stamp="github.com/moby/moby/v2/dockerversion.Version",
    release="29.7.2",
)
"""Docker 29, whose Go module has versions of its own."""
NERDCTL = GoProgram(package="github.com/containerd/nerdctl/v2/cmd/nerdctl", version="v2.4.2")


def containerd(version: str) -> Path:
    """The directory of that containerd's program; `FileNotFoundError` says how to get it."""
    return CONTAINERDS[version].directory()


def main() -> None:
    """Build missing programs and report failures. Tests that need a missing program fail."""
    for program in (*CONTAINERDS.values(), *BUILDKIT.values(), DOCKERD, NERDCTL):
        try:
            program.build()
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"{program.path.parent.name} could not be built: {error}", file=sys.stderr)


if __name__ == "__main__":
    main()
