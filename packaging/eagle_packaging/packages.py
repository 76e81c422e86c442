"""The .deb and the .rpm: the program with Python, the systemd units and the documentation.

nFPM builds both from ``packaging/nfpm.yaml``.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Literal

from eagle_packaging.archive import gzipped, tree
from eagle_packaging.elf import needed_glibc
from eagle_packaging.place import NAME, BuildError, Place, run

MAINTAINER = "eagle-node developers <eagle-node@localhost>"
"""The default of the environment variable ``MAINTAINER``."""


def build_package(place: Place, program: Path, kind: Literal["deb", "rpm"]) -> Path:
    """Write a package around the directory ``program``. Raises `BuildError` without nFPM."""
    if shutil.which("nfpm") is None:
        raise BuildError(f"nfpm is not on the PATH; `make package-{kind}` builds it")
    stage = place.work / "package"
    shutil.rmtree(stage, ignore_errors=True)
    for name, content in _sources(place, program).items():
        target = stage / name
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(content)
    shutil.copytree(program, stage / "program", symlinks=True)
    for path in stage.rglob("*"):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() or path.parent == stage / "program" else 0o644)
        os.utime(path, (place.epoch, place.epoch), follow_symlinks=False)
    place.remove(f"{NAME}*.{kind}")
    variables = {
        "VERSION": place.version,
        "ARCH": place.debian_arch,
        "GLIBC": needed_glibc(program),
        "MAINTAINER": os.environ.get("MAINTAINER") or MAINTAINER,
    }
    argv: list[str | Path] = ["nfpm", "package", "--packager", kind]
    argv += ["--config", place.root.resolve() / "packaging" / "nfpm.yaml"]
    argv += ["--target", place.dist.resolve()]
    run(argv, epoch=place.epoch, cwd=stage, variables=variables)
    (package,) = place.dist.glob(f"{NAME}*.{kind}")
    return package


def _sources(place: Place, program: Path) -> dict[str, bytes]:
    """The files that ``nfpm.yaml`` names, without the program."""
    root = place.root
    files = {
        "doc/copyright": (root / "LICENSE").read_bytes(),
        "doc/README.md": (root / "README.md").read_bytes(),
        "doc/changelog.gz": gzipped((root / "CHANGELOG.md").read_bytes()),
        "helpers/man": gzipped(_printed(program / NAME, "man")),
    }
    for shell in ("bash", "fish", "zsh"):
        files[f"helpers/{shell}"] = _printed(program / NAME, "completion", shell)
    for part in ("docs", "examples"):
        files |= examples(root / part, f"doc/{part}/")
    for part in ("debian", "rpm"):
        files |= examples(root / "packaging" / part, f"{part}/")
    return files


def examples(directory: Path, prefix: str) -> dict[str, bytes]:
    """The files below ``directory``, without caches and plug-in builds."""
    return {
        name: path.read_bytes()
        for name, path in tree(directory, prefix)
        if not any(
            part in ("__pycache__", "build") or part.endswith(".egg-info")
            for part in path.relative_to(directory).parts
        )
    }


def _printed(program: Path, *arguments: str) -> bytes:
    done = subprocess.run([program, *arguments], capture_output=True)
    if done.returncode or not done.stdout:
        command = " ".join((str(program), *arguments))
        raise BuildError(f"{command}: status {done.returncode}: {done.stderr.decode()}")
    return done.stdout
