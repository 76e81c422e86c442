"""The cluster key file and the local CA from the command line."""

from __future__ import annotations

import json
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cryptography import x509

from eagle_node.cli.main import main
from eagle_node.security import local_ca
from eagle_node.security.cluster_key import KeyRing, create_key_file, load_key_file
from tests.support import write
from tests.unit.cli.conftest import Cli

KEY, CA = Path("key"), Path(local_ca.FILE_NAME)


def saved_ca() -> local_ca.LocalCa:
    authority = local_ca.load(CA)
    assert authority is not None
    return authority


def test_a_new_key_file_is_private_and_only_ids_are_printed(cli: Cli) -> None:
    out, document = cli("keys generate key"), json.loads(cli("keys add key --json"))
    one, two = (key.key_id() for key in load_key_file(KEY).ring())
    assert out == f"key: new key {one}; copy the file to every node\n"
    assert stat.S_IMODE(KEY.stat().st_mode) == 0o600
    assert cli("keys list key") == f"{one}  in use\n{two}  accepted\n"
    listed = [{"id": one, "state": "in use"}, {"id": two, "state": "accepted"}]
    assert document == {"file": "key", "keys": listed}


def test_a_rotation_leaves_only_the_new_key(cli: Cli) -> None:
    old, other = create_key_file(KEY), Path("other")
    write(other, KEY.read_text()).chmod(0o640)
    cli("keys add key")
    cli("keys add other --from key")
    new = load_key_file(KEY).ring()[1]
    for path in (KEY, other):
        assert load_key_file(path) == KeyRing(primary=old.primary, others=(new.primary,))
        cli(f"keys use {path} {new.key_id()}")
        assert load_key_file(path) == KeyRing(primary=new.primary, others=(old.primary,))
        cli(f"keys remove {path} {old.key_id()[:6]}")
        assert load_key_file(path) == new
    assert stat.S_IMODE(other.stat().st_mode) == 0o640
    assert sorted(Path().iterdir()) == [KEY, other]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("keys generate key", "key already exists"),
        ("keys generate key", "keys list key; to add a new key: eagle-node keys add key"),
        ("keys remove key {id}", "is in use; use another key first: eagle-node keys use key KEY"),
        ("keys use key nothex", "has no key 'nothex'; see them with: eagle-node keys list key"),
        ("keys remove key nothex", "has no key 'nothex'; see them with: eagle-node keys list key"),
        ("keys add key --from key", "has all keys of"),
        ("keys list missing", "cannot read missing"),
        ("keys add missing", "cannot read missing"),
        ("ca init", "--intercept-host HOST"),
        ("ca init --intercept-host *", "is not a host pattern"),
        ("ca show", "eagle-node ca init"),
        ("ca trust --intercept-host ghcr.io", "eagle-node ca init"),
    ],
)
def test_an_error_has_a_remedy_and_changes_nothing(cli: Cli, line: str, expected: str) -> None:
    key = create_key_file(KEY)
    assert expected in cli.error(line.format(id=key.key_id()))
    assert (list(Path().iterdir()), load_key_file(KEY)) == ([KEY], key)


def test_init_makes_a_ca_for_the_intercepted_hosts(cli: Cli, tmp_path: Path) -> None:
    hosts = ("ghcr.io", "*.example.com:5000", "10.0.0.5:5000")
    out = cli("ca init" + "".join(f" --intercept-host {host}" for host in hosts))
    assert saved_ca().hosts == ["example.com", "ghcr.io", "10.0.0.5"]
    assert saved_ca().fingerprint in out
    assert f"eagle-node ca trust --data-dir {tmp_path}" in out


def test_init_takes_names_and_https_hosts_of_configured_registries(cli: Cli) -> None:
    Path("node.toml").write_text('[[registry]]\nname = "a.test"\nurl = "https://b.test:5000"\n')
    cli("ca init --config node.toml --data-dir .")
    assert saved_ca().hosts == ["a.test", "b.test"]


def test_init_replaces_a_ca_only_with_the_flag(cli: Cli) -> None:
    cli("ca init --intercept-host ghcr.io")
    assert "--replace" in cli.error("ca init --intercept-host quay.io")
    assert saved_ca().hosts == ["ghcr.io"]
    cli("ca init --intercept-host quay.io --replace")
    assert saved_ca().hosts == ["quay.io"]


def test_show_prints_a_pem_certificate_and_no_key(cli: Cli) -> None:
    cli("ca init --unconstrained")
    out, authority = cli("ca show"), saved_ca()
    assert x509.load_pem_x509_certificate(out.encode()) == authority.certificate
    for text in (authority.fingerprint, f"{authority.expires:%Y-%m-%d}", "any host"):
        assert text in out
    assert "PRIVATE" not in out


def test_manual_trust_only_marks_the_ca(cli: Cli) -> None:
    assert cli("ca trust --remove") == "nothing was installed\n"
    cli("ca init --intercept-host ghcr.io")
    assert not local_ca.is_trusted(saved_ca(), CA)
    assert "wrote" not in cli("ca trust --manual")
    assert local_ca.is_trusted(saved_ca(), CA)
    cli("ca trust --remove")
    assert not local_ca.is_trusted(saved_ca(), CA)


def test_keys_that_are_removed_at_once_are_all_gone(cli: Cli) -> None:
    cli("keys generate cluster.key")
    for _ in range(3):
        cli("keys add cluster.key")
    in_use, *others = load_key_file(Path("cluster.key")).ring()
    commands = [["keys", "remove", "cluster.key", each.key_id()] for each in others]
    with ThreadPoolExecutor(len(commands)) as threads:
        assert set(threads.map(main, commands)) == {0}
    assert load_key_file(Path("cluster.key")) == in_use


def test_a_link_to_a_key_file_is_not_replaced(cli: Cli) -> None:
    """The file behind it would keep a removed key, and its later changes would not be seen."""
    cli("keys generate managed.key")
    cli("keys add managed.key")
    keys = load_key_file(Path("managed.key"))
    KEY.symlink_to("managed.key")
    message = cli.error(f"keys remove {KEY} {keys.ring()[1].key_id()}")
    assert f"symbolic link; name {KEY.resolve()} instead" in message
    assert (KEY.is_symlink(), load_key_file(KEY)) == (True, keys)
