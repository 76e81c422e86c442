"""The built artefacts, and the bare systems that they run on."""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
import tarfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from tests.support import http
from tests.support.bucket import KEYS
from tests.support.process import run
from tests.support.waiting import until

PYTHONS = ("3.13", "3.14", "3.15")
"""Versions that the portable artefacts support. The installed ones are tested."""

RELEASE = platform.freedesktop_os_release().get("VERSION_CODENAME", "stable")
"""This machine's Debian release. Packages are built for its C library and tested on it."""
MAKE_ROOT_S = 1200.0

IMAGE_USER = 65532
READY = "http://127.0.0.1:14303/readyz"
TIMEOUT_S = 90.0
CHROOT = "/usr/sbin/chroot"
PURGED = ("usr/lib/eagle-node", "usr/bin/eagle-node", "etc/eagle-node", "var/lib/eagle-node")


@dataclass(frozen=True, slots=True, kw_only=True)
class Dist:
    """The output directory of ``make package``."""

    dist: Path
    work: Path
    version: str

    def file(self, pattern: str) -> Path:
        """The artefact of that name."""
        found = sorted(self.dist.glob(pattern))
        assert len(found) == 1, f"{self.dist} has {len(found)} files {pattern}; run make package"
        return found[0]


def bare(home: Path, *more: str) -> list[str]:
    """An ``env`` prefix with only an empty home, the system path and the test's variables."""
    home.mkdir(parents=True, exist_ok=True)
    needed = {"HOME": str(home), "PATH": "/usr/bin:/bin", "TERM": "xterm-256color", **KEYS}
    needed["OTEL_BSP_SCHEDULE_DELAY"] = "50"  # ms until spans are exported
    return ["env", "-i", *(f"{name}={value}" for name, value in needed.items()), *more]


async def until_ready(namespace: str) -> None:
    """Wait for a node with the default ports in a network namespace."""
    await until(lambda: http.answers(READY, namespace=namespace), what=READY, timeout=TIMEOUT_S)


def pythons() -> dict[str, str]:
    """The path of each bare Python here that an artefact should run on, by version."""
    paths = {each: next(filter(None, map(_real_python, _candidates(each))), "") for each in PYTHONS}
    assert any(paths.values()), f"none of the Pythons {', '.join(PYTHONS)} is installed"
    return {version: path for version, path in paths.items() if path}


async def debian(
    work: Path,
    name: str,
    *options: str,
    release: str = RELEASE,
    finish: Callable[[Path], Awaitable[None]] | None = None,
) -> Path:
    """A minimal Debian in ``work``, made once with debootstrap's ``options`` and ``finish``."""
    root = work / name
    if not root.exists():
        part = root.with_suffix(".part")
        shutil.rmtree(part, ignore_errors=True)
        command = ["debootstrap", "--variant=minbase", *options, release, str(part)]
        await run(command, timeout=MAKE_ROOT_S)
        if finish:
            await finish(part)
        part.rename(root)
    return root


@contextmanager
def mounted(root: Path, directory: Path) -> Iterator[None]:
    """``/proc``, ``/dev`` and ``directory`` inside ``root``; unmounted at the end."""
    inside = root / str(directory).lstrip("/")
    binds = [(Path("/proc"), root / "proc"), (Path("/dev"), root / "dev"), (directory, inside)]
    made: list[Path] = []
    try:
        for source, target in binds:
            target.mkdir(parents=True, exist_ok=True)
            subprocess.run(["mount", "--bind", str(source), str(target)], check=True)
            made.append(target)
        yield
    finally:
        for target in reversed(made):
            subprocess.run(["umount", "--lazy", str(target)], check=True)


@contextmanager
def root_over(base: Path, directory: Path) -> Iterator[Path]:
    """An overlay of ``base`` that stores its changes in ``directory``."""
    root, changes, scratch = (directory / name for name in ("root", "changes", "scratch"))
    for path in (root, changes, scratch):
        path.mkdir(parents=True)
    layers = f"lowerdir={base},upperdir={changes},workdir={scratch}"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, str(root)], check=True)
    try:
        yield root
    finally:
        subprocess.run(["umount", "--lazy", str(root)], check=True)


def unpack_layers(archive: Path, count: int, root: Path) -> None:
    """Unpack the first ``count`` layers of an OCI archive into ``root``."""
    root.mkdir(parents=True, exist_ok=True)
    with tarfile.open(archive) as layout:

        def member(name: str) -> IO[bytes]:
            file = layout.extractfile(name.replace("sha256:", "blobs/sha256/"))
            assert file is not None, f"{name} is not a file"
            return file

        manifest = json.load(member("index.json"))["manifests"][0]
        for layer in json.load(member(manifest["digest"]))["layers"][:count]:
            with tarfile.open(fileobj=member(layer["digest"]), mode="r:gz") as content:
                content.extractall(root, filter="fully_trusted")


def _candidates(version: str) -> Iterator[str]:
    """Possible paths of that Python version: the system's, pyenv's, or any of that name."""
    yield f"/usr/bin/python{version}"
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    yield from map(str, sorted(pyenv.glob(f"versions/{version}*/bin/python{version}")))
    if named := shutil.which(f"python{version}"):
        yield named


def _real_python(name: str) -> str | None:
    """The interpreter behind a name, which may be a shim; None if it does not run."""
    if not os.path.exists(name):
        return None
    script = "import os, sys; print(os.path.realpath(sys.executable))"
    asked = subprocess.run([name, "-c", script], capture_output=True, text=True)
    return asked.stdout.strip() if asked.returncode == 0 else None
