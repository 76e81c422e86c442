"""``config`` on the files of one host."""

from __future__ import annotations

import json
import os
import stat
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from eagle_node.cli.main import main
from eagle_node.config.load import FILE_VARIABLE, load
from eagle_node.config.shared import SharedSettings, write_settings
from tests.support import write
from tests.unit.cli.conftest import Cli

OWN = "data-dir = 'data'\nzone = 'a'\n[[registry]]\nname = 'r.example'\ninclude = ['team/*']\n"


@pytest.fixture(autouse=True)
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "config.toml"))
    return write(tmp_path / "config.toml", OWN)


def test_set_writes_a_drop_in_and_show_names_each_source(cli: Cli, file: Path) -> None:
    cli("config set zone b")
    cli("config set registry r.example=http://r.example:5000 exclude=a exclude=b")
    cli("config set keep nginx")
    cli("config set keep redis")
    cli("config set measure-bandwidth false")
    assert file.read_text() == OWN
    shown = cli("config show")
    assert cli("config") == shown
    table = {"name": "r.example", "include": ["team/*"], "exclude": ["a", "b"]}
    assert tomllib.loads(shown) == {
        "data-dir": str(file.parent / "data"),
        "zone": "b",
        "registry": [table | {"url": "http://r.example:5000"}],
        "keep": ["nginx", "redis"],
        "measure-bandwidth": False,
    }
    drop_in = file.parent / "conf.d" / "90-config-set.toml"
    assert f"# {drop_in}:2; overrides {file}:2" in cli("config show zone")
    assert "# default" in cli("config show tag-ttl")
    assert cli("config set keep nginx") == "nothing has changed\n"
    assert f"on this host, zone is set by {file}:2" in cli("config unset zone")
    cli("config unset keep nginx")
    assert json.loads(cli("config show --json"))["keep"]["value"] == ["redis"]
    assert tomllib.loads(cli("config show --all"))["cache-size"] == "20GiB"


@pytest.mark.parametrize("directory", [".", "new"])
def test_all_of_several_changes_at_once_take_effect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, directory: str
) -> None:
    file = tmp_path / directory / "config.toml"
    monkeypatch.setenv(FILE_VARIABLE, str(file))
    images = [f"image-{number}" for number in range(8)]
    with ThreadPoolExecutor(len(images)) as threads:
        codes = set(threads.map(main, (["config", "set", "keep", each] for each in images)))
    written = tomllib.loads((file.parent / "conf.d" / "90-config-set.toml").read_text())
    assert (codes, sorted(written["keep"])) == ({0}, images)
    assert not list(file.parent.glob(".*"))


def test_a_change_that_waits_for_a_pipe_holds_up_no_other(file: Path) -> None:
    os.mkfifo("pipe")
    with ThreadPoolExecutor(2) as threads:
        waiting = threads.submit(main, ["config", "set", "--from", "pipe"])
        with Path("pipe").open("w") as pipe:
            assert threads.submit(main, ["config", "set", "keep", "nginx"]).result(30) == 0
            pipe.write("zone = 'b'")
    written = tomllib.loads((file.parent / "conf.d" / "90-config-set.toml").read_text())
    assert (waiting.result(), written) == (0, {"zone": "b"})


def test_a_refused_change_creates_no_directory(cli: Cli) -> None:
    assert "cache-size" in cli.error("config set cache-size much --config new/config.toml")
    assert not Path("new").exists()


def test_a_file_replaces_all_that_was_set(cli: Cli, tmp_path: Path) -> None:
    cli("config set rack 7")
    write(tmp_path / "new.toml", "cache-size = '5GB'")
    cli("config set --from new.toml")
    assert {"rack", "cache-size"} & set(tomllib.loads(cli("config show"))) == {"cache-size"}
    assert cli("config set --from new.toml") == "nothing has changed\n"


def test_the_hosts_own_value_is_shown_above_the_clusters(cli: Cli, file: Path) -> None:
    write(file, f"cluster-key-file = 'key'\ncache-size = '1GB'\n{OWN}")
    options = {"cache-size": "5GB", "upload-limit": "5MB"}
    write_settings(file.parent / "data", SharedSettings().changed(options=options))
    assert f"# {file}:2; overrides the cluster" in cli("config show cache-size")
    assert tomllib.loads(cli("config show --cluster")) == options


def test_the_shown_text_means_the_same_in_another_directory(cli: Cli, file: Path) -> None:
    """The way back to 0.2.0 makes one file of it."""
    write(file, f"api-token-file = 'token'\n{OWN}")
    tables = "[[registry]]\nname = 'r.test'\nca-file = 'ca.pem'\n[[registry.mirror]]\n"
    tables += "url = 'https://m.test'\nca-file = '/m.pem'\n"
    tables += "[[keep]]\nname = 'nginx'\ndocker-config = ['a.json']\nselector = {}\n"
    write(file.parent / "conf.d/a.toml", tables)
    flat = write(file.parent / "other/flat.toml", cli("config show"))
    assert load({}, file=str(flat), environment={}) == load({}, file=str(file), environment={})


@pytest.mark.parametrize(
    "setting",
    [
        "https-proxy http://me:s3cret@proxy",
        "https-proxy http://me:s3cret's@proxy",
        "http-proxy s3cret@proxy:3128",
        "registry r.example proxy=s3cret@proxy",
        "lease-store etcd://me:<s3cret>@etcd:2379",
    ],
)
def test_a_password_is_neither_shown_nor_open_to_other_users(
    cli: Cli, file: Path, setting: str
) -> None:
    printed = cli(f"config set {setting}") + cli("config show --json")
    assert "s3cret" not in printed + cli("config show")
    (drop_in,) = file.parent.glob("conf.d/*")
    assert not drop_in.stat().st_mode & stat.S_IRWXO


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("set cache-size 50", "cache-size: 50 what?"),
        ("set cache-sise 5GB", "did you mean cache-size?"),
        ("set zone a b", "takes one value"),
        ("set zone", "KEY and VALUE are missing"),
        ("set keep nginx@sha256:1", "keep: 'nginx@sha256:1': 'sha256:1' is not a digest"),
        ("set keep UPPER/CASE", "is not a repository name"),
        ("set registry r.example ca-fil=x", "did you mean ca-file?"),
        ("set registry r.example ca-file=/missing.pem", "/missing.pem, which does not exist"),
        ("set containerd-dedupe true", "needs containerd's content store"),
        ("set blob-store flie:///blobs", "did you mean file?"),
        ("set blob-store file://var/blobs", "names no directory"),
        ("set blob-store s3://minio:9000/bucket", "name a server as"),
        ("set blob-store s3://bucket?endpoint=http://minio:9000", "add allow_http=true"),
        ("set vip 10.0.0.100/24@eht0", "no Ethernet interface eht0; it has "),
        ("set vip 10.0.0.100/24@lo", "no Ethernet interface lo"),
        ("set blob-store s3://bucket?allow_http=perhaps", "write true or false"),
        ("set --cluster cache-size 5GB", "need a cluster key"),
        ("check --config missing.toml", "there is no configuration file"),
    ],
)
def test_a_wrong_change_writes_nothing(cli: Cli, file: Path, line: str, expected: str) -> None:
    assert expected in cli.error(f"config {line}")
    assert not (file.parent / "conf.d").exists()


def test_check_names_a_missing_interface_of_the_virtual_ip(cli: Cli, file: Path) -> None:
    write(file, 'vip = "10.0.0.100/24@eht0"\n')
    assert "no Ethernet interface eht0" in cli.error("config check")
    cli("config set zone a")


def test_a_blob_store_is_checked_but_not_created(cli: Cli, tmp_path: Path) -> None:
    """The directory would belong to root, not to the service."""
    cli(f"config set blob-store file://{tmp_path}/blobs")
    assert "is valid" in cli("config check")
    assert not (tmp_path / "blobs").exists()


def test_check_refuses_a_key_file_that_a_start_would_refuse(cli: Cli, file: Path) -> None:
    cli("keys generate cluster.key")
    write(file, f"cluster-key-file = '{Path('cluster.key').absolute()}'\n{OWN}")
    assert "is valid" in cli("config check")
    Path("cluster.key").write_text("")
    assert "holds no key; copy it from another host" in cli.error("config check")


def test_check_names_the_line(cli: Cli, file: Path) -> None:
    assert "is valid" in cli("config check")
    write(file, f"{OWN}models-listen = '172.17.0.1'\n")
    assert f"{file}:6: [[registry]] models-listen: this option is not" in cli.error("config check")


def test_relative_paths_of_logins_keep_their_meaning(cli: Cli, file: Path, tmp_path: Path) -> None:
    text = "preheat-docker-config = ['a.json']\n[[keep]]\nname = 'x'\ndocker-config = 'b.json'\n"
    write(tmp_path / "git/new.toml", text)
    cli("config set --from git/new.toml")
    loaded = load({}, file=str(file), environment={})
    assert loaded.preheat_docker_config == (tmp_path / "git/a.json",)
    assert loaded.keep[0].docker_config == (tmp_path / "git/b.json",)


def test_a_kept_name_that_is_given_again_keeps_its_table(cli: Cli, tmp_path: Path) -> None:
    write(tmp_path / "new.toml", "[[keep]]\nname = 'hf://a/b'\ninclude = ['*.json']\n")
    cli("config set --from new.toml")
    cli("config set keep hf://a/b nginx")
    model = {"name": "hf://a/b", "include": ["*.json"]}
    assert tomllib.loads(cli("config show keep"))["keep"] == [model, "nginx"]
