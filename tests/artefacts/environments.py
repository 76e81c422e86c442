"""Starts each artefact in a bare environment.

Each async context manager yields the command that starts the program. ``directory`` holds the
test's files and has the same path inside.
"""

from __future__ import annotations

import os
import platform
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.artefacts import emulated
from tests.artefacts.system import (
    CHROOT,
    IMAGE_USER,
    PURGED,
    RELEASE,
    Dist,
    bare,
    debian,
    mounted,
    pythons,
    unpack_layers,
)
from tests.support.clients.dockerd import mounts_below
from tests.support.process import run

ARTEFACTS = ("wheel", "pex", "pyz", "executable", "deb", "rpm", "image")

PORTABLE = ("pex", "pyz")
"""Artefacts that any machine can build for any architecture."""

OLD_GLIBC = "glibc-2.28"
"""``make release-test`` puts conda-forge's copy of that C library, and zlib, there."""

Start = Callable[[Path], AbstractAsyncContextManager[Sequence[str]]]
"""Takes a working directory and yields the command that starts the program."""


@dataclass(frozen=True, slots=True)
class Environment:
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


def environments(name: str, dist: Dist, arch: str = platform.machine()) -> list[Environment]:
    """The environments of one of `ARTEFACTS`, oldest Python first."""
    if arch != platform.machine():
        assert name in PORTABLE, f"{name} for {arch} must be tested on {arch}"
        start = partial(emulated.portable, dist.file(f"eagle-node.{name}"), arch, dist.work)
        return [Environment(f"{name}, {arch} under qemu", start)]
    match name:
        case "executable":
            found = [Environment("executable, no Python on the host", partial(_alone, dist))]
            if (dist.work / OLD_GLIBC).exists():
                found.append(Environment("executable, glibc 2.28", partial(_on_old_glibc, dist)))
            return found
        case "rpm":
            return [Environment("rpm, a minimal Debian with rpm", partial(_rpm, dist), None)]
        case "deb":
            return [Environment("deb, a minimal Debian", partial(_package, dist), None)]
        case "image":
            return [Environment("image, its own file system", partial(_image, dist), IMAGE_USER)]
    return [
        Environment(
            f"{name}, Python {version}",
            partial(_wheel, dist, version, path)
            if name == "wheel"
            else partial(_portable, dist, name, path),
        )
        for version, path in pythons().items()
    ]


@contextmanager
def scratch() -> Iterator[Path]:
    """A directory that every user can enter; kept if something is still mounted in it."""
    directory = Path(tempfile.mkdtemp(prefix="eagle-artefact-"))
    directory.chmod(0o755)
    try:
        yield directory
    finally:
        if not mounts_below(directory):
            shutil.rmtree(directory)


@asynccontextmanager
async def _portable(
    dist: Dist, name: str, python: str, directory: Path
) -> AsyncIterator[Sequence[str]]:
    """A pex or a zipapp, run by a bare Python; it unpacks itself below ``directory``."""
    caches = (f"EAGLE_UNPACK_DIR={directory / 'unpacked'}", f"PEX_ROOT={directory / 'unpacked'}")
    yield [*bare(directory / "home", *caches), python, str(dist.file(f"eagle-node.{name}"))]


@asynccontextmanager
async def _wheel(
    dist: Dist, version: str, python: str, directory: Path
) -> AsyncIterator[Sequence[str]]:
    """The wheel and its extra in a virtual environment, with the lock's wheels and no index."""
    venv = directory / "venv"
    await run([*bare(directory / "home"), python, "-m", "venv", str(venv)], timeout=120)
    wheels = dist.work / "wheels" / f"{version}-{os.uname().machine}"
    install = ["-m", "pip", "install", "--quiet", "--no-index", "--find-links", str(wheels)]
    wheel = f"{dist.file('eagle_node-*.whl')}[otel]"
    command = [str(venv / "bin" / "python"), *install, wheel]
    await run([*bare(directory / "home"), *command], timeout=300)
    yield [*bare(directory / "home"), str(venv / "bin" / "eagle-node")]


@asynccontextmanager
async def _alone(dist: Dist, directory: Path) -> AsyncIterator[Sequence[str]]:
    """The single executable in a root with only the C library: no Python, no shell."""
    root = directory / "root"
    unpack_layers(dist.file("eagle-node.oci.tar"), 1, root)
    (root / "usr" / "bin").mkdir(parents=True, exist_ok=True)
    shutil.copy(dist.file("eagle-node"), root / "usr" / "bin")
    with mounted(root, directory):
        yield [*bare(directory / "home"), CHROOT, str(root), "/usr/bin/eagle-node"]


@asynccontextmanager
async def _on_old_glibc(dist: Dist, directory: Path) -> AsyncIterator[Sequence[str]]:
    """As `_alone`, with the C library of RHEL 8."""
    root = directory / "root"
    unpack_layers(dist.file("eagle-node.oci.tar"), 1, root)
    for name in ("lib", "lib64", "usr/lib"):
        shutil.rmtree(root / name, ignore_errors=True)
    (old,) = (dist.work / OLD_GLIBC).glob("*-conda-linux-gnu/sysroot/lib64")
    shutil.copytree(old, root / "lib64", symlinks=True)
    (root / "lib").symlink_to("lib64")
    shutil.copy(dist.work / OLD_GLIBC / "lib" / "libz.so.1", root / "lib64")
    assert (root / "lib64" / "libc.so.6").resolve().name == "libc-2.28.so"
    (root / "usr" / "bin").mkdir(parents=True, exist_ok=True)
    shutil.copy(dist.file("eagle-node"), root / "usr" / "bin")
    with mounted(root, directory):
        yield [*bare(directory / "home"), CHROOT, str(root), "/usr/bin/eagle-node"]


@asynccontextmanager
async def _image(dist: Dist, directory: Path) -> AsyncIterator[Sequence[str]]:
    """Run with the image's file system and user, after skopeo has checked the image."""
    archive = f"oci-archive:{dist.file('eagle-node.oci.tar')}"
    copied = f"oci:{directory / 'copied'}:image"
    await run(["skopeo", "--insecure-policy", "copy", "--quiet", archive, copied], timeout=300)
    root = directory / "root"
    unpack_layers(dist.file("eagle-node.oci.tar"), 2, root)
    with mounted(root, directory):
        user = f"--userspec={IMAGE_USER}:{IMAGE_USER}"
        yield [*bare(directory / "home"), CHROOT, user, str(root), "/usr/bin/eagle-node"]


@asynccontextmanager
async def _package(dist: Dist, directory: Path) -> AsyncIterator[Sequence[str]]:
    """The Debian package, installed by dpkg into a fresh minimal system, and purged at the end.

    The program runs as the package's user. `systemd` tests the unit's restrictions.
    """
    root = directory / "root"
    base = await debian(dist.work, f"debian-{RELEASE}", "--include=adduser,ca-certificates")
    await run(["cp", "-a", str(base), str(root)], timeout=300)
    deb = dist.file("eagle-node_*.deb")
    shutil.copy(deb, root / "tmp")
    inside = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", CHROOT, str(root)]
    with mounted(root, directory):
        await run([*inside, "dpkg", "--install", f"/tmp/{deb.name}"], timeout=300)
        owner = (root / "var/lib/eagle-node").stat()
        user = f"--userspec={owner.st_uid}:{owner.st_gid}"
        yield [*bare(directory / "home"), CHROOT, user, str(root), "/usr/bin/eagle-node"]
        await _remove(root, inside, f"/tmp/{deb.name}")


@asynccontextmanager
async def _rpm(dist: Dist, directory: Path) -> AsyncIterator[Sequence[str]]:
    """The .rpm, installed, replaced and erased by rpm. Debian's rpm knows no dependencies."""
    root = directory / "root"
    base = await debian(dist.work, f"rpm-{RELEASE}", "--include=rpm,ca-certificates")
    await run(["cp", "-a", str(base), str(root)], timeout=300)
    shutil.copy(dist.file("eagle-node-*.rpm"), root / "tmp" / "new.rpm")
    rpm = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", CHROOT, str(root), "rpm"]
    install = [*rpm, "--upgrade", "--replacepkgs", "--nodeps", "--force-debian", "/tmp/new.rpm"]
    config, data = root / "etc/eagle-node/config.toml", root / "var/lib/eagle-node"
    with mounted(root, directory):
        await run(install, timeout=300)
        assert (root / "usr/lib/systemd/system/eagle-node.service").exists()
        user = f"--userspec={data.stat().st_uid}:{data.stat().st_gid}"
        yield [*bare(directory / "home"), CHROOT, user, str(root), "/usr/bin/eagle-node"]
        config.write_text("zone = 'edited'\n")
        await run(install, timeout=300)
        assert config.read_text() == "zone = 'edited'\n", (
            "a new package overwrites the configuration"
        )
        await run([*rpm, "--erase", "--force-debian", "eagle-node"], timeout=300)
        assert data.exists(), "a removal deletes the cache"
        assert not (root / "usr/lib/eagle-node").exists()


async def _remove(root: Path, inside: Sequence[str], deb: str) -> None:
    """Reinstall, remove and purge. Only the purge deletes the host's data."""
    config, data = root / "etc/eagle-node/config.toml", root / "var/lib/eagle-node"
    edited = config.read_text() + "\nzone = 'edited'\n"
    config.write_text(edited)
    await run([*inside, "dpkg", "--install", deb], timeout=300)
    await run([*inside, "dpkg", "--remove", "eagle-node"], timeout=300)
    assert config.read_text() == edited, "a new package overwrites the configuration"
    assert data.exists(), "a removal deletes the cache"
    assert not (root / "usr/bin/eagle-node").is_symlink()
    await run([*inside, "dpkg", "--purge", "eagle-node"], timeout=300)
    left = [path for path in PURGED if (root / path).exists()]
    assert not left, f"a purge leaves {left}"
    assert "eagle-node" not in (root / "etc/passwd").read_text()
