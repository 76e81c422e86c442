"""Finding and listing containerd's content store."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from eagle_node.common.values import Digest, digest_of
from eagle_node.config.config import Config
from eagle_node.runtimes.containerd import CONFIG
from eagle_node.runtimes.containerd_store import (
    ROOT,
    STORE,
    ContainerdStore,
    blobs_directory,
    configured_root,
)
from eagle_node.runtimes.external_files import Listing, StoreUnreadable
from tests.unit.runtimes.files import MemoryFiles, as_nobody


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """containerd's root, with an empty store."""
    (tmp_path / STORE / "blobs" / "sha256").mkdir(parents=True)
    return tmp_path


def list_store(root: Path, before: Listing | None, *, full_scan: bool) -> Listing:
    return ContainerdStore(Config(containerd_store=root)).scan(before, full_scan=full_scan)


def put(root: Path, data: bytes) -> Digest:
    """Add a blob. The directory gets a new time, which the kernel's coarse clock may not give."""
    digest, directory = digest_of(data), blobs_directory(root)
    (directory / digest.removeprefix("sha256:")).write_bytes(data)
    os.utime(directory, (0, len(os.listdir(directory))))
    return digest


def test_root_and_store_lead_to_the_same_blobs(root: Path) -> None:
    assert blobs_directory(root) == blobs_directory(root / STORE)


def test_a_missing_store_is_reported_with_a_remedy(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for name, text in (("missing", "does not exist"), ("file", "is not a directory")):
        with pytest.raises(StoreUnreadable, match=f"{name} {text}.*--containerd-store"):
            blobs_directory(tmp_path / name)
    with pytest.raises(StoreUnreadable, match=r"holds no content store.*--containerd-store"):
        blobs_directory(tmp_path)


def test_a_forbidden_store_is_reported_with_a_remedy(root: Path) -> None:
    root.chmod(0o700)
    with as_nobody(), pytest.raises(StoreUnreadable, match=r"65534 may not read.*CAP_DAC_READ"):
        list_store(root, None, full_scan=True)


def test_only_regular_files_with_digest_names_are_listed(root: Path) -> None:
    digest, directory = put(root, b"blob"), blobs_directory(root)
    (directory / "README").write_text("no blob")
    (directory / ("0" * 64)).symlink_to(directory / digest.removeprefix("sha256:"))
    (directory / ("1" * 64)).mkdir()
    os.mkfifo(directory / ("2" * 64))
    found = list_store(root, None, full_scan=True)
    assert [*found.files] == [digest]
    assert found.files[digest].size == 4


def test_a_directory_that_has_not_changed_is_not_listed_again(root: Path) -> None:
    """It is listed twice first: a second change may have the same timestamp."""
    put(root, b"one")
    first = list_store(root, None, full_scan=False)
    second = list_store(root, first, full_scan=False)
    assert (first.is_settled, second.is_settled) == (False, True)
    assert list_store(root, second, full_scan=False) is second
    put(root, b"two")
    third = list_store(root, second, full_scan=False)
    assert len(third.files) == 2


def test_only_a_full_scan_stats_known_files(root: Path) -> None:
    """A replaced file has a new inode and is found at once."""
    digest = put(root, b"one")
    first = list_store(root, None, full_scan=False)
    path = first.files[digest].path
    path.write_bytes(b"other")
    assert list_store(root, first, full_scan=False).files[digest] == first.files[digest]
    full_scan = list_store(root, first, full_scan=True)
    assert full_scan.files[digest].size == 5
    path.rename(path.with_name("aside"))
    path.write_bytes(b"new one")
    assert list_store(root, full_scan, full_scan=False).files[digest].size == 7


@pytest.mark.parametrize(
    ("contents", "expected"),
    [
        *[({}, ROOT), ({CONFIG: "version = 2"}, ROOT), ({CONFIG: "no toml ["}, ROOT)],
        ({CONFIG: 'root = "/data"\nimports = ["/*.toml"]'}, Path("/data")),
        ({CONFIG: 'root = "/data"\nimports = ["/*.toml"]', "/a.toml": 'root = "/a"'}, Path("/a")),
    ],
)
def test_the_root_comes_from_the_configuration(contents: dict[str, str], expected: Path) -> None:
    assert configured_root(MemoryFiles(contents)) == expected
