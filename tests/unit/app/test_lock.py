"""Rules of the data directory's lock, with real processes."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from eagle_node.app.identity import lock_data_dir
from eagle_node.common.errors import StartError

_HOLDER = """
import sys
from pathlib import Path
from eagle_node.app.identity import lock_data_dir
with lock_data_dir(Path(sys.argv[1])):
    print("held", flush=True)
    sys.stdin.read()
"""


@contextmanager
def holder(directory: Path) -> Iterator[subprocess.Popen[str]]:
    """Another process that holds the lock."""
    with subprocess.Popen(
        [sys.executable, "-c", _HOLDER, str(directory)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "held\n"
        yield process
        process.kill()


def test_the_error_names_the_process_that_holds_the_lock(tmp_path: Path) -> None:
    with holder(tmp_path) as process, pytest.raises(StartError) as caught, lock_data_dir(tmp_path):
        pass
    message = str(caught.value)
    assert str(process.pid) in message
    assert str(tmp_path) in message
    assert "--data-dir" in message


def test_a_killed_holder_leaves_no_lock(tmp_path: Path) -> None:
    with holder(tmp_path) as process:
        process.kill()
        process.wait()
        with lock_data_dir(tmp_path):
            assert (tmp_path / "lock").read_text() == str(os.getpid())


def test_the_lock_is_free_again_after_use(tmp_path: Path) -> None:
    """Also when the holder failed; the directory is made when it is not there."""
    directory = tmp_path / "a" / "b"
    with pytest.raises(RuntimeError), lock_data_dir(directory):
        raise RuntimeError
    with lock_data_dir(directory):
        pass


def test_a_directory_that_cannot_be_used_names_the_flag(tmp_path: Path) -> None:
    """A file in its place is a start error."""
    (tmp_path / "file").touch()
    with pytest.raises(StartError, match="--data-dir"), lock_data_dir(tmp_path / "file"):
        pass


@pytest.mark.parametrize("umask", [0o000, 0o022])
def test_other_users_cannot_read_the_directory(tmp_path: Path, umask: int) -> None:
    """This holds for any umask, and for new files."""
    directory, before = tmp_path / "data", os.umask(umask)
    try:
        with lock_data_dir(directory):
            (directory / "file").touch()
            (directory / "inner").mkdir()
            modes = [
                stat.S_IMODE(each.stat().st_mode) for each in (directory, *directory.iterdir())
            ]
            assert not any(mode & 0o077 for mode in modes)
        assert os.umask(umask) == umask
    finally:
        os.umask(before)


def test_a_world_readable_directory_is_restricted_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Group permissions alone are kept."""
    tmp_path.chmod(0o755)
    with lock_data_dir(tmp_path):
        assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o700
    assert "was open to every user" in caplog.text
    tmp_path.chmod(0o750)
    caplog.clear()
    with lock_data_dir(tmp_path):
        (tmp_path / "file").touch(0o666)
        assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o750
        assert stat.S_IMODE((tmp_path / "file").stat().st_mode) & 0o027 == 0
    assert caplog.text == ""
