"""Packs the program and Python with PyInstaller, as one file and as a directory for packages."""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

from eagle_packaging.place import NAME, PACKAGED_PYTHON, BuildError, Place, run
from eagle_packaging.wheels import fetch_wheels, unpack

HERE = Path(__file__).parent


def build_executable(place: Place, wheel: Path) -> tuple[Path, Path]:
    """Build ``dist/eagle-node`` and the directory for the .deb and the image.

    Raises `BuildError` for a foreign architecture, an unsupported Python, or an imported module
    that the spec excludes.
    """
    place.make_native("the single executable")
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    if python != PACKAGED_PYTHON:
        raise BuildError(
            f"this is Python {python}; build with {PACKAGED_PYTHON}, which has libtorrent"
        )
    site = _site(place, [*fetch_wheels(place, python), wheel])
    out = place.work / "pyinstaller"
    work = place.work / "pyinstaller-work"
    for directory in (out, work):
        shutil.rmtree(directory, ignore_errors=True)
    os.environ["EAGLE_PACKAGING_SITE"] = str(site)
    shim = (
        "import runpy, sys; sys.path.insert(0, sys.argv.pop(1)); "
        "runpy.run_module('PyInstaller', run_name='__main__', alter_sys=True)"
    )
    argv: list[str | Path] = [sys.executable, "-c", shim, site, "--noconfirm"]
    argv += ["--log-level", "WARN", "--distpath", out, "--workpath", work, HERE / "eagle-node.spec"]
    run(argv, epoch=place.epoch, variables=_library_path())
    warnings = (work / NAME / f"warn-{NAME}.txt").read_text()
    if missing := excluded_but_needed(warnings):
        raise BuildError(f"eagle-node.spec excludes imported modules: {'; '.join(missing)}")
    target = place.dist / NAME
    shutil.copy2(out / NAME, target)
    return target, out / "tree"


def _library_path() -> dict[str, str]:
    """Prefer conda-forge's libraries, if this is its Python. They run on an older glibc."""
    prefix = Path(sys.base_prefix)
    return {"LD_LIBRARY_PATH": str(prefix / "lib")} if (prefix / "conda-meta").exists() else {}


def excluded_but_needed(warnings: str) -> list[str]:
    """Modules that the spec file excludes but other modules require, with their importers.

    ``warnings`` is PyInstaller's list of missing modules.
    """
    lines = re.findall(r"^excluded module named (\S+) - imported by (.+)$", warnings, re.MULTILINE)
    return [
        f"{name} by {importer}"
        for name, importers in lines
        for importer in re.findall(r"(\S+) \(top-level\)", importers)
        if not name.startswith("_")  # built in, always present
    ]


def _site(place: Place, wheels: list[Path]) -> Path:
    """Unpack the wheels into a directory, as pip would install them."""
    site = place.work / "site"
    shutil.rmtree(site, ignore_errors=True)
    for wheel in wheels:
        for name, content in unpack(wheel).items():
            target = site / name
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content)
    return site
