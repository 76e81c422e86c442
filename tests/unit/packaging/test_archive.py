"""Archives depend only on their content, and a difference of two builds is explained."""

from __future__ import annotations

import io
import os
import tarfile
import zipfile
from pathlib import Path

import pytest
from eagle_packaging.archive import gzipped, tree, write_tar, write_zip
from eagle_packaging.difference import MOST_LINES, difference
from eagle_packaging.twice import table

from tests.support import write

EPOCH = 1_700_000_000


def made(directory: Path, *, mtime: int, order: list[str]) -> Path:
    """A directory with the same content, made at another time in another order."""
    for name in order:
        path = write(directory / name, name)
        path.chmod(0o775 if name == "b/run" else 0o600)
        os.utime(path, (mtime, mtime))
    (directory / "link").symlink_to("b/run")
    return directory


def test_tar_files_of_the_same_content_are_the_same(tmp_path: Path) -> None:
    """Dates, order of creation and modes of the building user leave no trace."""
    one = made(tmp_path / "one", mtime=1, order=["a", "b/run", "c/d/e"])
    two = made(tmp_path / "two", mtime=2, order=["c/d/e", "b/run", "a"])
    first = write_tar(tree(one), epoch=EPOCH)
    assert first == write_tar(tree(two), epoch=EPOCH)
    assert gzipped(first) == gzipped(first)


def test_tar_files_have_root_own_what_nobody_else_does(tmp_path: Path) -> None:
    """Owner, mode, date and kind of each member; directories come before what they hold."""
    source = made(tmp_path, mtime=1, order=["a", "b/run"])
    made_empty: list[tuple[str, Path | bytes | str]] = [("home/me/", b""), ("tmp/", b"")]
    files = [*tree(source, "usr/"), *made_empty]
    content = write_tar(files, epoch=EPOCH, owned={"home/me": 7})
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        members = {member.name: member for member in archive}
    assert " ".join(members) == "home home/me tmp usr usr/a usr/b usr/b/run usr/link"
    assert {member.mtime for member in members.values()} == {EPOCH}
    assert {name for name, member in members.items() if member.uid} == {"home/me"}
    assert [members[name].mode for name in ("usr/a", "usr/b/run", "tmp")] == [0o644, 0o755, 0o1777]
    assert members["usr/link"].linkname == "b/run"


def test_zip_files_of_the_same_content_are_the_same(tmp_path: Path) -> None:
    """The order of the mapping does not matter, and the head stays in front."""
    files: dict[str, Path | bytes] = {"a": b"1", "b/c": b"2"}
    write_zip(tmp_path / "one", files, epoch=EPOCH, head=b"#!x\n")
    write_zip(tmp_path / "two", dict(reversed(files.items())), epoch=EPOCH, head=b"#!x\n")
    content = (tmp_path / "one").read_bytes()
    assert content == (tmp_path / "two").read_bytes()
    assert content.startswith(b"#!x\n")
    assert os.access(tmp_path / "one", os.X_OK)
    with zipfile.ZipFile(tmp_path / "one") as archive:
        assert archive.read("b/c") == b"2"


@pytest.mark.parametrize("epoch", [0, 315532800])
def test_zip_files_know_no_date_before_1980(tmp_path: Path, epoch: int) -> None:
    """An older date becomes the oldest that the format has."""
    write_zip(tmp_path / "zip", {"a": b""}, epoch=epoch)
    with zipfile.ZipFile(tmp_path / "zip") as archive:
        assert archive.getinfo("a").date_time == (1980, 1, 1, 0, 0, 0)


def test_members_are_named(tmp_path: Path) -> None:
    """Those that differ, and those that only one archive has."""
    one, another = tmp_path / "one.zip", tmp_path / "another.zip"
    write_zip(one, {"a": b"1", "b": b"2", "c": b"3"}, epoch=0)
    write_zip(another, {"a": b"1", "b": b"x", "d": b"4"}, epoch=0)
    assert difference(one, another) == "b\nc (in one build only)\nd (in one build only)"
    first, second = tmp_path / "one.tar", tmp_path / "another.tar"
    first.write_bytes(write_tar([("x/a", b"1")], epoch=1))
    second.write_bytes(write_tar([("x/a", b"1")], epoch=2))
    assert difference(first, second).splitlines() == ["x", "x/a"]


def test_many_members_are_cut_off(tmp_path: Path) -> None:
    """One cause that shows in every file does not fill the screen."""
    for name, content in (("one", b"1"), ("another", b"2")):
        write_zip(tmp_path / name, {str(number): content for number in range(99)}, epoch=0)
    assert len(difference(tmp_path / "one", tmp_path / "another").splitlines()) == MOST_LINES


@pytest.mark.parametrize(
    ("other", "text"),
    [
        ("abc", ""),
        ("abx", "from byte 2 on"),
        ("abcde", "2 bytes at the end"),
        ("", "was built once only"),
    ],
)
def test_other_files_are_compared_by_their_bytes(tmp_path: Path, other: str, text: str) -> None:
    if other:
        write(tmp_path / "other", other)
    assert difference(write(tmp_path / "one", "abc"), tmp_path / "other") == text


def test_the_table_has_a_line_for_each_file(tmp_path: Path) -> None:
    """Word, size, hash and name; what differs stands below."""
    one, other = (write(tmp_path / name, "abc") for name in ("one", "other"))
    assert table({one: "", other: "from byte 2 on"}).splitlines() == [
        "identical            3  ba7816bf8f01cfea  one",
        "different            3  ba7816bf8f01cfea  other",
        "           from byte 2 on",
    ]
