"""The checks of ports, disk, limits and secret files."""

from __future__ import annotations

import datetime
import os
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from eagle_node.app.identity import lock_data_dir
from eagle_node.cli.doctor_host import (
    RunningNode,
    check_advertised,
    check_clock,
    check_content,
    check_data_dir,
    check_file_limit,
    check_ports,
    check_secrets,
    file_system_of,
    listeners,
    running_node,
)
from eagle_node.common.errors import Finding, Level
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.values import ContainerdStoreOption, RegistryConfig, Role
from eagle_node.runtimes.containerd_store import STORE
from eagle_node.security.cluster_key import create_key_file
from tests.support.certificates import issue

ANY = Address("127.0.0.1", 0)


def config(directory: Path) -> Config:
    """A node of all roles whose ports are any free ones of loopback."""
    return Config(
        data_dir=directory,
        proxy_listen=ANY,
        api_listen=ANY,
        torrent_port=0,
        bind="127.0.0.1",
        seeder_port=0,
        tracker_port=0,
        cache_size=1 << 20,
        cache_reserve=0,
    )


def levels(findings: list[Finding], subject: str) -> list[Level]:
    """How bad what was found about something is."""
    return [each.level for each in findings if each.subject == subject]


def test_free_ports_are_one_finding(tmp_path: Path) -> None:
    (finding,) = check_ports(config(tmp_path), None)
    assert finding.level is Level.OK
    assert "(proxy)" in finding.text
    assert "(tracker)" in finding.text


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_port_in_use_names_the_process_and_the_flag(tmp_path: Path, kind: int) -> None:
    """Gossip needs its port for UDP as well."""
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        address = Address(*taken.getsockname())
        clustered = replace(
            config(tmp_path), in_cluster=True, gossip_port=address.port, raft_port=0
        )
        findings = check_ports(clustered, None)
    (wrong,) = [each for each in findings if each.level is Level.ERROR]
    assert f"cannot listen on {address} (gossip)" in wrong.text
    assert wrong.remedy.endswith("--gossip-port")
    assert (f"(process {os.getpid()})" in wrong.text) == (kind == socket.SOCK_STREAM)


def test_the_configuration_decides_which_ports_are_checked(tmp_path: Path) -> None:
    base = config(tmp_path)
    lean = replace(base, roles=frozenset({Role.PROXY, Role.PEER}))
    assert {each.name for each in listeners(lean)} == {"proxy", "api", "torrent"}
    elected = replace(lean, in_cluster=True, elected=frozenset({Role.SEEDER}))
    names = {each.name for each in listeners(elected)}
    assert names == {"proxy", "api", "torrent", "seeder", "gossip", "raft"}
    with_webhooks = replace(lean, webhook_listen=Address("127.0.0.1", 43004))
    assert "webhook" in {each.name for each in listeners(with_webhooks)}


def test_the_ports_of_a_running_node_are_compared_with_the_configuration(tmp_path: Path) -> None:
    with lock_data_dir(tmp_path):
        (tmp_path / "ports.json").write_text('{"proxy": 4711, "api": 4712, "torrent": 0}')
        running = running_node(tmp_path)
        assert running == RunningNode(
            pid=os.getpid(), ports={"proxy": 4711, "api": 4712, "torrent": 0}
        )
        other = replace(config(tmp_path), proxy_listen=Address("127.0.0.1", 43002))
        first, second = check_ports(other, running)
    assert first.text.endswith("listens on 4711 (proxy), 4712 (api)")
    assert "has proxy on 4711, not 43002" in second.text
    assert running_node(tmp_path) is None
    assert running_node(tmp_path / "nowhere") is None


def test_the_data_directory_must_be_a_private_directory(tmp_path: Path) -> None:
    assert levels(check_data_dir(config(tmp_path)), "data") == [Level.OK]
    assert levels(check_data_dir(config(tmp_path / "a" / "b")), "data") == [Level.OK]
    (tmp_path / "file").write_text("")
    assert levels(check_data_dir(config(tmp_path / "file")), "data") == [Level.ERROR]
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    assert levels(check_data_dir(config(tmp_path / "open")), "data") == [Level.ERROR]


def test_free_space_is_compared_with_reserve_and_cache_size(tmp_path: Path) -> None:
    base = config(tmp_path)
    assert levels(check_data_dir(base), "disk")[-1] is Level.OK
    full = replace(base, cache_size=1 << 20, cache_reserve=1 << 60)
    assert Level.ERROR in levels(check_data_dir(full), "disk")
    large = replace(base, cache_size=1 << 60, cache_reserve=0)
    assert Level.WARNING in levels(check_data_dir(large), "disk")


def test_the_file_system_type_is_detected() -> None:
    assert file_system_of(Path("/proc/self")) == "proc"


def test_file_limit_and_clock_give_one_finding_each() -> None:
    for finding in (
        check_file_limit(None),
        check_file_limit(RunningNode(pid=1, ports={})),
        check_clock(),
    ):
        assert (finding.level is Level.OK) == (not finding.remedy)


def test_a_missing_or_world_readable_cluster_key_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "key"
    key = create_key_file(path)
    base = config(tmp_path)
    keyed = replace(base, cluster_key_file=path)
    now = datetime.datetime.now(datetime.UTC)
    (finding,) = check_secrets(keyed, now=now)
    assert key.key_id() in finding.text
    path.chmod(0o644)
    (finding,) = check_secrets(keyed, now=now)
    assert (finding.level, f"chmod o= {path}" in finding.remedy) == (Level.ERROR, True)
    path.unlink()
    assert levels(check_secrets(keyed, now=now), "cluster key") == [Level.ERROR]
    clustered = replace(base, in_cluster=True)
    assert levels(check_secrets(clustered, now=now), "cluster key") == [Level.WARNING]


@pytest.mark.parametrize(
    ("days", "level"), [(-40, Level.OK), (0, Level.WARNING), (40, Level.ERROR)]
)
def test_certificates_expire(tmp_path: Path, days: int, level: Level) -> None:
    """A CA that ends within a month is a warning, one that has ended an error."""
    files = issue(tmp_path / "tls")
    registry = RegistryConfig(name="r.example", url="https://r", ca_file=files.authority)
    base = replace(config(tmp_path), registry=(registry,))
    now = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)
    assert levels(check_secrets(base, now=now), "registry r.example") == [level]


def test_bad_certificate_and_secret_files_are_reported_by_path(tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_text("no PEM")
    (tmp_path / "auth.json").write_text("{}")
    (tmp_path / "auth.json").chmod(0o644)
    registry = RegistryConfig(name="r", url="https://r", ca_file=tmp_path / "ca.pem")
    base = replace(
        config(tmp_path),
        registry=(registry,),
        docker_config=tmp_path / "auth.json",
        api_token_file=tmp_path / "nowhere",
    )
    findings = check_secrets(base, now=datetime.datetime.now(datetime.UTC))
    assert levels(findings, "registry r") == [Level.ERROR]
    assert levels(findings, "credentials") == [Level.WARNING]
    assert levels(findings, "api token") == [Level.ERROR]


@pytest.mark.parametrize(
    ("address", "level"),
    [
        ("", []),
        ("127.0.0.1", [Level.OK]),
        ("192.0.2.77", [Level.WARNING]),
        ("2001:db8::77", [Level.WARNING]),
    ],
)
def test_a_foreign_advertised_address_is_a_warning(
    tmp_path: Path, address: str, level: list[Level]
) -> None:
    given = replace(config(tmp_path), advertise=address)
    assert levels(check_advertised(given), "advertise") == level


def config_for(root: Path) -> Config:
    """A configuration with this containerd root."""
    return Config(containerd_store=ContainerdStoreOption(path=root))


def test_the_blobs_of_a_readable_store_are_counted(tmp_path: Path) -> None:
    blobs = tmp_path / STORE / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    (blobs / ("0" * 64)).write_bytes(bytes(1 << 20))
    config = config_for(tmp_path)
    (finding,) = check_content(config, None)
    assert finding.level is Level.OK
    assert "1 blobs, 1.0 MiB" in finding.text


def test_a_missing_store_is_reported_with_a_remedy(tmp_path: Path) -> None:
    config = config_for(tmp_path / "none")
    (finding,) = check_content(config, None)
    assert finding.level is Level.WARNING
    assert "none does not exist" in finding.text
    assert "--containerd-store" in finding.remedy
    assert check_content(Config(), None) == []
