"""The node id, the advertised address, and the lock on the data directory."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from stat import S_IMODE
from subprocess import PIPE, Popen
from tempfile import TemporaryDirectory

import pytest

from eagle_node.app.identity import (
    advertised_host,
    keeps_id,
    lock_data_dir,
    missing_family,
    node_id,
)
from eagle_node.common.errors import StartError
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from tests.unit.runtimes.files import as_nobody

HOLDER = """
import pathlib, sys
from eagle_node.app.identity import lock_data_dir
with lock_data_dir(pathlib.Path(sys.argv[1])):
    input("held\\n")
"""


def test_the_bind_address_is_advertised_by_default() -> None:
    assert advertised_host(Config(bind="192.0.2.7")) == "192.0.2.7"
    assert advertised_host(Config(bind="192.0.2.7", advertise="198.51.100.1")) == "198.51.100.1"


@pytest.mark.parametrize(
    ("own", "others", "missing"),
    [
        ("2001:db8::7", "2001:db8::7 192.0.2.1", "IPv4"),
        ("192.0.2.7", "192.0.2.1 2001:db8::1", "IPv6"),
        ("192.0.2.7 2001:db8::7", "192.0.2.1 2001:db8::1", ""),
        ("2001:db8::7", "127.0.0.1 2001:db8::1", ""),
        ("192.0.2.7", "", ""),
    ],
)
def test_a_missing_address_family_is_detected(own: str, others: str, missing: str) -> None:
    assert missing_family(own.split(), others.split()) == missing


def test_a_node_id_that_cannot_be_written_is_a_start_error(tmp_path: Path) -> None:
    with pytest.raises(StartError, match=r"cannot write .*node-id"):
        node_id(tmp_path / "missing", "192.0.2.1")


def test_an_id_outlasts_a_new_address_and_stays_on_the_host_that_made_it(tmp_path: Path) -> None:
    """Of two nodes with one id, exactly one keeps it."""
    low, home, high = (Address(f"192.0.2.{number}", 14301) for number in (1, 2, 3))
    shared = node_id(tmp_path, home.host)
    assert node_id(tmp_path, high.host) == shared
    for keeper, other in ((home, low), (home, high), (low, high)):
        assert keeps_id(shared, keeper, other)
        assert not keeps_id(shared, other, keeper)


def test_a_process_holds_the_lock_until_it_is_killed(tmp_path: Path) -> None:
    with Popen([sys.executable, "-c", HOLDER, tmp_path], stdin=PIPE, stdout=PIPE) as holder:
        assert holder.stdout
        assert holder.stdout.readline() == b"held\n"
        message = f"{tmp_path} is in use by process {holder.pid}.*--data-dir"
        with pytest.raises(StartError, match=message), lock_data_dir(tmp_path):
            pass
        holder.kill()
    with lock_data_dir(tmp_path):
        assert (tmp_path / "lock").read_text() == str(os.getpid())


def test_files_that_root_has_left_name_the_way_out() -> None:
    with TemporaryDirectory() as name:
        with lock_data_dir(directory := Path(name)):
            pass
        with as_nobody(), pytest.raises(StartError, match="denied; choose"):
            lock_data_dir(directory).__enter__()
        os.chown(directory, 65534, -1)
        with as_nobody(), pytest.raises(StartError, match=f"chown -R 65534:0 {name}"):
            lock_data_dir(directory).__enter__()


def test_the_lock_is_free_again_after_a_failure(tmp_path: Path) -> None:
    for _ in range(2):
        with pytest.raises(RuntimeError), lock_data_dir(tmp_path / "a" / "b"):
            raise RuntimeError


@pytest.mark.parametrize("name", ["file", "file/data"])
def test_a_file_in_place_of_a_directory_names_the_flag(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StartError, match="--data-dir"), lock_data_dir(tmp_path / name):
        pass


@pytest.mark.parametrize("umask", [0o000, 0o022])
def test_other_users_cannot_read_the_directory(tmp_path: Path, umask: int) -> None:
    """This holds for any umask, and for new files."""
    directory, before = tmp_path / "data", os.umask(umask)
    try:
        with lock_data_dir(directory):
            (directory / "file").touch()
            (directory / "inner").mkdir()
    finally:
        assert os.umask(before) == umask
    assert not any(each.stat().st_mode & 0o077 for each in (directory, *directory.iterdir()))


@pytest.mark.parametrize(("before", "after"), [(0o755, 0o700), (0o750, 0o750)])
def test_a_world_readable_directory_is_restricted_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, before: int, after: int
) -> None:
    """Group permissions alone are kept."""
    tmp_path.chmod(before)
    with lock_data_dir(tmp_path):
        (tmp_path / "file").touch(0o666)
    assert S_IMODE(tmp_path.stat().st_mode) == after
    assert S_IMODE((tmp_path / "file").stat().st_mode) & ~after == 0
    assert ("was open to every user" in caplog.text) == (before != after)
