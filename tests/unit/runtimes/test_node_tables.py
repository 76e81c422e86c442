"""Copying the runtimes' registry settings into the node's configuration."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import pytest

from eagle_node.config.load import parse_toml
from eagle_node.runtimes.mirrors import install, uninstall
from eagle_node.runtimes.node_tables import CONFIG, settings_of, upstream_of
from eagle_node.runtimes.system_files import DEFAULT_PROXY, HostFiles, Mirror, Runtime, read_backup
from tests.unit.runtimes.test_mirrors import installed, tree, uninstalled, write

SOURCE = "/etc/containerd/certs.d/r.example/hosts.toml"
THEIRS = 'role = "auto"\n\n[[registry]]\nname = "old.example"\nurl = "http://old.example"\n'


def node_table(hosts: str, name: str = "r.example") -> dict[str, Any]:
    """The node's table for a registry with this ``hosts.toml``; empty when it needs none."""
    upstream = upstream_of(name, tomllib.loads(hosts), SOURCE, node=DEFAULT_PROXY)
    table = tomllib.loads("\n".join(settings_of(upstream)))
    return {key: value for key, value in table.items() if key != "name"}


@pytest.mark.parametrize(
    ("hosts", "table"),
    [
        ('server = "https://r.example"\n', {}),
        ('server = "http://r.example"\n', {"url": "http://r.example"}),
        (
            'ca = "ca.crt"\nclient = [["/tls/c.cert", "/tls/c.key"]]\n',
            {
                "url": "https://r.example",
                "ca-file": "/etc/containerd/certs.d/r.example/ca.crt",
                "client-cert-file": "/tls/c.cert",
                "client-key-file": "/tls/c.key",
            },
        ),
        (
            f'server = "https://r.example"\n[host."{DEFAULT_PROXY}"]\n'
            '[host."https://r.example"]\nca = ["/tls/ca.pem"]\n',
            {"url": "https://r.example", "ca-file": "/tls/ca.pem"},
        ),
        ('[host."https://cache.example"]\n', {}),
        (
            '[host."https://harbor.example/v2/hub"]\noverride_path = true\n',
            {"url": "https://harbor.example/v2/hub"},
        ),
        (
            'server = "https://nexus.example/repository/hub"\n',
            {"url": "https://nexus.example/repository/hub"},
        ),
    ],
)
def test_the_node_reaches_a_registry_as_containerd_does(hosts: str, table: dict[str, str]) -> None:
    """URL, CA and client certificate are copied; other mirrors are not."""
    assert node_table(hosts) == table


@pytest.mark.parametrize("server", ["https://registry-1.docker.io", "https://docker.io"])
def test_docker_hub_aliases_need_no_table(server: str) -> None:
    assert node_table(f'server = "{server}"\n', "docker.io") == {}


@pytest.mark.parametrize(
    ("hosts", "obstacle"),
    [
        ("skip_verify = true\n", "does not verify the certificate"),
        ('[header]\nx-team = "a"\n', "sends custom headers"),
        ('server = "https://r.example/api"\noverride_path = true\n', "uses a path"),
    ],
)
def test_unsupported_settings_are_reported(hosts: str, obstacle: str) -> None:
    upstream = upstream_of("r.example", tomllib.loads(hosts), SOURCE, node=DEFAULT_PROXY)
    assert obstacle in upstream.unsupported[0]


def test_plain_http_has_no_certificate_to_verify() -> None:
    """Many write ``skip_verify`` for such registries all the same."""
    hosts = {"host": {"http://r.example:5000": {"skip_verify": True}}}
    upstream = upstream_of("r.example:5000", hosts, SOURCE, node=DEFAULT_PROXY)
    assert (upstream.url, upstream.unsupported) == ("http://r.example:5000", [])


def test_missing_tables_are_added_to_the_nodes_file(tmp_path: Path) -> None:
    """Existing tables win, and uninstall restores the file."""
    write(tmp_path, CONFIG[1:], THEIRS)
    for name in ("old.example", "new.example_5000_"):
        write(tmp_path, f"etc/containerd/certs.d/{name}/hosts.toml", 'ca = "/tls/ca.pem"\n')
    write(tmp_path, "etc/docker/certs.d/pod.example/ca.crt", "pem")
    before = tree(tmp_path)
    installed(tmp_path)
    text = (tmp_path / CONFIG[1:]).read_text()
    assert text.startswith(THEIRS)
    tables = {each["name"]: each for each in tomllib.loads(text)["registry"]}
    assert {name: each.get("ca-file") for name, each in tables.items()} == {
        "old.example": None,
        "new.example:5000": "/tls/ca.pem",
        "pod.example": "/etc/docker/certs.d/pod.example/ca.crt",
    }
    parse_toml(text, Path(CONFIG))
    installed(tmp_path, "ghcr.io")
    assert (tmp_path / CONFIG[1:]).read_text() == text
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


def test_several_cas_become_one_file(tmp_path: Path) -> None:
    """The node takes one; uninstall removes it."""
    write(tmp_path, CONFIG[1:], THEIRS)
    for name in "ab":
        write(tmp_path, f"etc/docker/certs.d/r.example:5000/{name}.crt", f"pem {name}\n")
    before = tree(tmp_path)
    for _ in range(2):
        installed(tmp_path)
        tables = tomllib.loads((tmp_path / CONFIG[1:]).read_text())["registry"]
        assert (tmp_path / tables[1]["ca-file"][1:]).read_text() == "pem a\n\npem b\n"
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


def test_tables_stay_until_the_last_runtime_is_uninstalled(tmp_path: Path) -> None:
    write(tmp_path, CONFIG[1:], THEIRS)
    write(tmp_path, "etc/docker/certs.d/r.example/ca.crt", "pem")
    installed(tmp_path, "r.example")
    files = HostFiles(tmp_path)
    record, _ = read_backup(files)
    some = uninstall(files, [Runtime.CONTAINERD], record)
    every = uninstall(files, [Runtime.CONTAINERD, Runtime.DOCKER, Runtime.CRIO], record)
    assert [CONFIG in [change.path for change in plan.needed] for plan in (some, every)] == [
        *(False, True)
    ]


def test_without_a_service_file_the_tables_are_printed(tmp_path: Path) -> None:
    """A node that was started by hand, or in a container, has its configuration elsewhere."""
    write(tmp_path, "etc/docker/certs.d/r.example/ca.crt", "pem")
    (note,) = install(HostFiles(tmp_path), [Runtime.CONTAINERD], Mirror(), {}).notes
    assert f"there is no {CONFIG}" in note
    assert '\n  ca-file = "/etc/docker/certs.d/r.example/ca.crt"' in note
