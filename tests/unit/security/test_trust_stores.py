"""Installing the local CA in trust stores, and removing it."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from eagle_node.common.errors import StartError
from eagle_node.security.trust_stores import NAME, RECORD, TrustStores
from tests.support import write

PEM = b"-----BEGIN CERTIFICATE-----\n"
SYSTEM = f"usr/local/share/ca-certificates/{NAME}"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A Debian's file system with Docker, without podman."""
    root = tmp_path / "root"
    for name in ("usr/local/share/ca-certificates", "etc/docker"):
        (root / name).mkdir(parents=True)
    return root


@pytest.fixture
def stores(root: Path, tmp_path: Path) -> TrustStores:
    return TrustStores(tmp_path / RECORD, root=root)


def everything(root: Path) -> set[str]:
    return {str(each.relative_to(root)) for each in root.rglob("*")}


def test_the_ca_is_installed_for_each_present_program(stores: TrustStores, root: Path) -> None:
    """The system's store, and Docker's directories; none is made for podman, which is not here."""
    written = stores.install(PEM, ["ghcr.io", "registry.test:5000"])
    assert {str(each.relative_to(root)) for each in written} == {
        SYSTEM,
        f"etc/docker/certs.d/ghcr.io/{NAME}",
        f"etc/docker/certs.d/registry.test:5000/{NAME}",
    }
    assert {(each.read_bytes(), each.stat().st_mode & 0o777) for each in written} == {(PEM, 0o644)}


def test_removing_restores_the_stores_and_preserves_other_files(
    stores: TrustStores, root: Path, tmp_path: Path
) -> None:
    other = write(root / "etc/docker/certs.d/ghcr.io/ca.crt", "another CA")
    before = everything(root)
    stores.install(PEM, ["ghcr.io", "registry.test:5000"])
    assert len(stores.remove()) == 3
    assert everything(root) == before
    assert other.read_text() == "another CA"
    assert not (tmp_path / RECORD).exists()
    assert stores.remove() == []


def test_a_changed_record_removes_no_other_file(stores: TrustStores, tmp_path: Path) -> None:
    """The node's user can write the record, and root runs the removal."""
    other = write(tmp_path / "passwd", "")
    (tmp_path / RECORD).write_text(f'{{"files": ["{other}"], "directories": []}}')
    assert (stores.remove(), other.exists()) == ([], True)


def test_removing_leaves_no_dead_link(stores: TrustStores, root: Path) -> None:
    """The links are those that update-ca-certificates makes."""
    links = write(root / "etc/ssl/certs/other.pem", "another CA").parent
    (links / "11111111.0").symlink_to("other.pem")
    before = everything(root)
    stores.install(PEM, [])
    (links / "eagle-node-local-ca.pem").symlink_to(root / SYSTEM)
    (links / "22222222.0").symlink_to("eagle-node-local-ca.pem")
    stores.remove()
    assert everything(root) == before


def test_a_created_directory_stays_if_it_has_other_files(stores: TrustStores, root: Path) -> None:
    stores.install(PEM, ["ghcr.io"])
    other = write(root / "etc/docker/certs.d/ghcr.io/ca.crt", "another CA")
    stores.remove()
    assert other.exists()


def test_installing_again_removes_obsolete_files(stores: TrustStores, root: Path) -> None:
    before = everything(root)
    stores.install(PEM, ["ghcr.io", "old.test"])
    stores.install(PEM + b"new", ["ghcr.io", "new.test"])
    assert (root / SYSTEM).read_bytes() == PEM + b"new"
    assert not (root / "etc/docker/certs.d/old.test" / NAME).exists()
    assert (root / "etc/docker/certs.d/new.test" / NAME).exists()
    stores.remove()
    assert everything(root) == before


def test_a_system_without_a_store_is_an_error(tmp_path: Path) -> None:
    """Nothing is written, and the message says what to do by hand."""
    with pytest.raises(StartError, match="eagle-node ca show"):
        TrustStores(tmp_path / RECORD, root=tmp_path).install(PEM, ["ghcr.io"])
    assert list(tmp_path.iterdir()) == []


def test_the_record_cannot_make_root_remove_other_directories(
    stores: TrustStores, root: Path, tmp_path: Path
) -> None:
    other = root / "srv"
    other.mkdir()
    listed = [str(other), f"{root}/etc/docker/../../srv"]
    write(tmp_path / RECORD, json.dumps({"directories": listed}))
    stores.remove()
    assert other.is_dir()


@pytest.mark.parametrize("is_removal", [False, True])
def test_a_change_that_was_interrupted_before_its_update_is_completed(
    stores: TrustStores, root: Path, is_removal: bool
) -> None:
    """Until the update, the bundle and its links have the former CA."""
    stores.install(b"the former CA", [])
    link = root / "etc/ssl/certs" / Path(NAME).with_suffix(".pem")
    link.parent.mkdir(parents=True)
    link.symlink_to(root / SYSTEM)
    paths = [] if is_removal else [root / SYSTEM]

    class Interrupted(TrustStores):
        def _remove_links(self) -> None:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Interrupted(root.parent / RECORD, root=root).write(PEM, paths)
    stores.write(PEM, paths)
    assert not link.is_symlink()


def test_all_users_can_read_the_ca_whatever_the_umask(stores: TrustStores, root: Path) -> None:
    before = os.umask(0o077)
    try:
        stores.install(PEM, ["ghcr.io"])
    finally:
        os.umask(before)
    modes = {each.stat().st_mode & 0o777 for each in (root / "etc/docker").rglob("*")}
    assert modes == {0o755, 0o644}
