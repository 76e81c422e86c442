"""Runs a portable artefact for another architecture under qemu.

Debian's Python is unpacked but not configured, because its programs cannot run natively.
Subprocesses must also use qemu, so `sys.executable` is the wrapper ``/usr/local/bin/python3``.
"""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from tests.artefacts.system import CHROOT, bare, debian, mounted, root_over
from tests.support import write
from tests.support.images import ARCHITECTURES
from tests.support.process import run

PYTHON = "/usr/local/bin/python3"
RELEASE, REAL_PYTHON = "trixie", "/usr/bin/python3.13"
"""The first Debian whose Python is supported."""
STARTER = """\
#!{qemu} {real}
import os, sys
os.execv("{qemu}", ["qemu", "-0", "{python}", "{real}", *sys.argv[1:]])
"""
UNPACK = 'dpkg-deb --fsys-tarfile "$0" | tar --extract --keep-directory-symlink --directory "$1"'
AUTHORITIES = "usr/share/ca-certificates/mozilla"
USERS = "root:x:0:0:root:/root:/bin/sh\n"


@asynccontextmanager
async def portable(
    file: Path, arch: str, work: Path, directory: Path
) -> AsyncIterator[Sequence[str]]:
    """A pex or a zipapp on a bare Debian of that architecture."""
    options = (f"--arch={ARCHITECTURES[arch]}", "--foreign", "--include=ca-certificates,python3")
    name = f"debian-{RELEASE}-{arch}"
    base = await debian(work, name, *options, release=RELEASE, finish=partial(_unpack, arch))
    with root_over(base, directory) as root, mounted(root, directory):
        shutil.copy(file, root)
        caches = (f"EAGLE_UNPACK_DIR={directory}/unpacked", f"PEX_ROOT={directory}/unpacked")
        start = [CHROOT, str(root), PYTHON, f"/{file.name}"]
        yield [*bare(directory / "home", *caches), *start]


async def _unpack(arch: str, root: Path) -> None:
    """Do by hand what debootstrap's second stage would."""
    for package in sorted((root / "var/cache/apt/archives").glob("*.deb")):
        await run(["sh", "-c", UNPACK, str(package), str(root)])
    qemu = f"/usr/bin/qemu-{arch}-static"
    shutil.copy(qemu, root / qemu[1:])
    write(root / PYTHON[1:], STARTER.format(qemu=qemu, python=PYTHON, real=REAL_PYTHON)).chmod(
        0o755
    )
    write(root / "etc/passwd", USERS)
    known = [file.read_text() for file in sorted((root / AUTHORITIES).glob("*.crt"))]
    write(root / "etc/ssl/certs/ca-certificates.crt", "".join(known))
    if (root / "proc").is_symlink():  # debootstrap does this in a container
        (root / "proc").unlink()
        (root / "proc").mkdir()
