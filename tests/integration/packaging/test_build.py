"""The lock gives the same packages, whatever has been released since it was written."""

from __future__ import annotations

import hashlib
import json
import re
import sys
import zipfile
from importlib.metadata import distribution
from pathlib import Path

import pytest
from eagle_packaging.lock import Pin, normalized, runtime_pins
from uv import find_uv_bin

from tests.support import ROOT
from tests.support.process import run

pytestmark = pytest.mark.slow


@pytest.mark.libtorrent  # it reads the metadata of each installed dependency
async def test_newer_releases_of_every_dependency_change_nothing(tmp_path: Path) -> None:
    """Neither for uv, which `make` uses, nor for a plain ``pip install``, which also resolves.

    The index has the locked and a newer release of each package, with real metadata and no code.
    """
    index, venv = tmp_path / "index", tmp_path / "venv"
    index.mkdir()
    pins = [pin for pin in runtime_pins(ROOT) if pin.name != "pip"]  # which does the work here
    lock = tmp_path / "requirements.lock"
    lock.write_text("".join(_locked_release(index, pin) for pin in pins))
    for pin in pins:
        _release(index, pin.name, "9999")
    expected = {pin.name: pin.version for pin in pins}
    await run([sys.executable, "-m", "venv", str(venv)])
    offline = ["install", "--quiet", "--no-index", f"--find-links={index}", f"--requirement={lock}"]

    pip = [str(venv / "bin" / "python"), "-m", "pip", "--disable-pip-version-check"]
    report = json.loads((await run([*pip, *offline, "--dry-run", "--report=-"])).stdout)
    chosen = [each["metadata"] for each in report["install"]]
    assert {normalized(each["name"]): each["version"] for each in chosen} == expected

    uv = [find_uv_bin(), "pip"]
    await run([*uv, *offline, "--no-deps", "--require-hashes", f"--python={venv}"])
    listed = json.loads((await run([*uv, "list", "--format=json", f"--python={venv}"])).stdout)
    assert expected.items() <= {each["name"]: each["version"] for each in listed}.items()


def _locked_release(index: Path, pin: Pin) -> str:
    """Release what is locked; its line in the lock, extras and all."""
    text = (ROOT / "requirements.lock").read_text()
    line = re.search(rf"^{re.escape(pin.name)}(\[.*?\])?==\S+", text, re.MULTILINE)
    assert line is not None
    return f"{line[0]} --hash=sha256:{_release(index, pin.name, pin.version)}\n"


def _release(index: Path, name: str, version: str) -> str:
    """Write a wheel; the SHA-256 of its bytes."""
    headers = str(distribution(name).read_text("METADATA")).partition("\n\n")[0]
    headers = re.sub(r"^Version: .*", f"Version: {version}", headers, count=1, flags=re.MULTILINE)
    headers = re.sub(r"^Requires-Dist: pip\b.*\n?", "", headers, flags=re.MULTILINE)
    stem = f"{name.replace('-', '_')}-{version}"
    path = index / f"{stem}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{stem}.dist-info/METADATA", headers + "\n")
        tags = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        wheel.writestr(f"{stem}.dist-info/WHEEL", tags)
        wheel.writestr(f"{stem}.dist-info/RECORD", "")
    return hashlib.sha256(path.read_bytes()).hexdigest()
