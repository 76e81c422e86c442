"""``python -m eagle_packaging.twice ARTEFACT …``: check that the build is reproducible.

The first build runs here, like ``make package``. The second uses a copy of the project at another
path and depth, with another umask, time zone, language, hash seed and home, and no earlier
downloads or bytecode. Both use the same date. A table shows which artefacts are identical and where
the others differ.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from eagle_packaging.__main__ import ARTEFACTS
from eagle_packaging.difference import difference
from eagle_packaging.place import DEBIAN_ARCHITECTURES, Place, epoch_of

ROOT = Path(__file__).resolve().parents[2]

NOT_SOURCE = shutil.ignore_patterns(
    *(".git", ".venv", "build", "dist", "*.egg-info", "__pycache__", ".*_cache", ".hypothesis")
)

ELSEWHERE = Path("another of", "some", "depth")
"""Contains a space, to test the build's shell quoting."""

UMASK = 0o077

VARIABLES = {"TZ": "Pacific/Chatham", "LC_ALL": "C", "PYTHONHASHSEED": "2"}


def main(argv: Sequence[str]) -> int:
    """Build twice and compare. Return 1 on a difference, or the status of a failed build."""
    parser = argparse.ArgumentParser(prog="python -m eagle_packaging.twice")
    parser.add_argument("--dist", type=Path, default=ROOT / "dist", help="first build's output")
    parser.add_argument("--arch", choices=DEBIAN_ARCHITECTURES, default=platform.machine())
    parser.add_argument("artefacts", nargs="+", choices=ARTEFACTS)
    arguments = parser.parse_args(argv)
    wanted = ["--arch", arguments.arch, *arguments.artefacts]
    here = arguments.dist.resolve()
    for path in here.glob("eagle*"):
        path.unlink()
    if status := _build(ROOT, here, wanted, os.environ):
        return status
    with tempfile.TemporaryDirectory(prefix="eagle-twice-") as name:
        root = Path(name) / ELSEWHERE
        shutil.copytree(ROOT, root, ignore=NOT_SOURCE, symlinks=True)
        Place(root=ROOT, work=here, dist=here, epoch=0).note_version(root)
        there = root / "dist"
        _remove_bytecode_of_pyinstaller()
        if status := _build(root, there, wanted, _other_environment(root)):
            return status
        files = sorted(here.glob("eagle*"))
        differences = {path: difference(path, there / path.name) for path in files}
    print(table(differences))
    return int(any(differences.values()))


def table(differences: Mapping[Path, str]) -> str:
    """One line per file (verdict, size, hash, name), followed by its differences."""
    lines = []
    for path, details in differences.items():
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
        word = "different" if details else "identical"
        lines.append(f"{word}  {path.stat().st_size:>11,}  {digest[:16]}  {path.name}")
        lines += [f"           {line}" for line in details.splitlines()]
    return "\n".join(lines)


def _build(root: Path, dist: Path, wanted: Sequence[str], environment: Mapping[str, str]) -> int:
    """Build the ``wanted`` artefacts of ``root`` in a subprocess. Return its exit status."""
    around = {
        **environment,
        "PYTHONPATH": str(root / "packaging"),
        "SOURCE_DATE_EPOCH": str(epoch_of(ROOT, os.environ)),
    }
    options = ["--root", str(root), "--work", str(root / "build/packaging"), "--dist", str(dist)]
    argv = [sys.executable, "-m", "eagle_packaging", *options, *wanted]
    umask = 0o022 if root == ROOT else UMASK
    return subprocess.run(argv, env=around, cwd=root, umask=umask).returncode


def _remove_bytecode_of_pyinstaller() -> None:
    """The next build is then like the first one in a fresh clone."""
    for cache in list(Path(sysconfig.get_path("purelib"), "PyInstaller").rglob("__pycache__")):
        shutil.rmtree(cache)


def _other_environment(root: Path) -> dict[str, str]:
    """A different environment that keeps only the path and pip's settings."""
    home = root.parent / "home"
    home.mkdir()
    kept = {name: value for name, value in os.environ.items() if name.startswith("PIP_")}
    return {**kept, **VARIABLES, "PATH": os.environ["PATH"], "HOME": str(home)}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
