"""eagle-node.pyz with a program of two lines, run by this Python."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from eagle_packaging import bootstrap, zipapp
from eagle_packaging.archive import write_zip

PROGRAM = b"import sys\ndef main():\n    print(__file__, *sys.argv[1:])\n    return 3\n"
TAG = f"cp{sys.version_info.major}{sys.version_info.minor}"
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"


def started(
    directory: Path, unpack: Path, *arguments: str, **build: object
) -> subprocess.CompletedProcess[str]:
    """Build a zipapp, by default for this Python and machine, and run it with no other variable."""
    build = {"id": "abc", "pythons": [PYTHON], "arch": os.uname().machine} | build
    files: dict[str, Path | bytes] = {
        "common/eagle_node/__init__.py": b"",
        "common/eagle_node/cli/__init__.py": b"",
        f"{TAG}/eagle_node/cli/main.py": PROGRAM,
        "cp27/eagle_node/cli/main.py": b"wrong",
        "build.json": json.dumps(build).encode(),
        "__main__.py": Path(bootstrap.__file__).read_bytes(),
    }
    write_zip(archive := directory / "eagle-node.pyz", files, epoch=0, head=zipapp.SHEBANG)
    argv = [sys.executable, "-I", str(archive), *arguments]
    env = {bootstrap.UNPACK_VARIABLE: str(unpack)}
    return subprocess.run(argv, env=env, capture_output=True, text=True)


def test_it_unpacks_what_this_python_needs_and_runs(tmp_path: Path) -> None:
    """Arguments and exit status pass; the second start finds the first one's files."""
    where = tmp_path / "cache" / f"abc-{TAG}"
    for _ in range(2):
        done = started(tmp_path, where.parent, "run", "--x")
        assert (done.returncode, done.stdout) == (3, f"{where}/eagle_node/cli/main.py run --x\n")
    assert list(where.parent.iterdir()) == [where]
    assert where.parent.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    ("unpack", "build", "message"),
    [
        ("open", {}, "not private to this user"),
        ("file/below", {}, "file/below"),
        ("file/below", {}, bootstrap.UNPACK_VARIABLE),
        ("cache", {"pythons": ["2.7"]}, "CPython 2.7"),
        ("cache", {"arch": "pdp11"}, "Linux on pdp11"),
    ],
)
def test_a_refusal_names_its_cause(
    tmp_path: Path, unpack: str, build: dict[str, object], message: str
) -> None:
    """Others could put code into a directory that they can write, so none is unpacked there."""
    (tmp_path / "file").touch()
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    done = started(tmp_path, tmp_path / unpack, **build)
    assert done.returncode == 1
    assert message in done.stderr
    assert "Traceback" not in done.stderr
    assert list((tmp_path / "open").iterdir()) == []


def test_wheels_that_all_pythons_share_go_in_once(tmp_path: Path) -> None:
    """Pure wheels are common; a native one is in its version's part."""
    paths = {}
    for name in ("pure-1-py3-none-any", "native-1-cp313-cp313-x", "native-1-cp314-cp314-x"):
        paths[name] = tmp_path / f"{name}.whl"
        with zipfile.ZipFile(paths[name], "w") as wheel:
            wheel.writestr(f"{name.split('-')[0]}/__init__.py", name)
            wheel.writestr(f"{name.split('-')[0]}-1.data/scripts/tool", "")
    pure, old, new = paths.values()
    assert zipapp.contents({"3.13": [pure, old], "3.14": [pure, new]}) == {
        "common/pure/__init__.py": b"pure-1-py3-none-any",
        "cp313/native/__init__.py": b"native-1-cp313-cp313-x",
        "cp314/native/__init__.py": b"native-1-cp314-cp314-x",
    }
