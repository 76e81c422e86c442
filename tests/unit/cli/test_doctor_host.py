"""The checks of ports, disk, limits and secret files."""

from __future__ import annotations

import os
import re
import socket
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from eagle_node.app.identity import lock_data_dir
from eagle_node.cli.doctor_host import check_host, check_secrets, file_system_of
from eagle_node.cli.node_api import running_node
from eagle_node.common.errors import Finding
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.shared import certificate_name
from eagle_node.config.values import VIP, RegistryConfig, Role
from eagle_node.runtimes.containerd_store import STORE
from eagle_node.security.cluster_key import create_key_file
from tests.support import write
from tests.support.certificates import issue

ANY = Address("127.0.0.1", 0)
PORTS: Any = {f"{name}_port": 0 for name in ("torrent", "seeder", "peer")}
NODE = Config(data_dir=Path(), proxy_listen=ANY, api_listen=ANY, bind=ANY.host, **PORTS)
REGISTRY = RegistryConfig(name="r", url="https://r")
LEAN: dict[str, Any] = {"roles": {Role.PROXY, Role.PEER}}
CLUSTERED: dict[str, Any] = {"in_cluster": True, "elected": {Role.SEEDER}}


@pytest.fixture(autouse=True)
def open_to_every_user(in_tmp_path: None) -> None:
    write(Path("file"), "no PEM").chmod(0o644)
    Path("open").mkdir()
    Path("open").chmod(0o777)


def about(subject: str, **options: Any) -> list[Finding]:
    """The findings about one subject, for a node with these options."""
    config = replace(NODE, **options)
    found = check_host(config, running_node(config.data_dir))
    assert all((each.level == "ok") == (not each.remedy) for each in found)
    return [each for each in found if each.subject == subject]


@pytest.mark.parametrize(
    ("options", "names"),
    [
        ({}, "api peer proxy"),
        ({**LEAN, "webhook_listen": ANY}, "api peer proxy webhook"),
        ({**LEAN, "transport": "bittorrent"}, "api peer torrent proxy"),
        ({**LEAN, **CLUSTERED, "transport": "bittorrent"}, "api peer torrent proxy grpc"),
    ],
)
def test_the_free_ports_of_the_roles_are_one_finding(options: dict[str, Any], names: str) -> None:
    (finding,) = about("ports", **options)
    assert (finding.level, re.findall(r"\((\w+)\)", finding.text)) == ("ok", names.split())


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_port_in_use_names_the_process_and_the_flag(kind: int) -> None:
    """The peer port is needed for UDP as well."""
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        address = Address(*taken.getsockname())
        _, wrong = about("ports", peer_port=address.port)
    assert (wrong.level, wrong.remedy.split()[-1]) == ("error", "--peer-port")
    assert f"cannot listen on {address} (peer)" in wrong.text
    assert (f"(process {os.getpid()})" in wrong.text) == (kind == socket.SOCK_STREAM)


def test_the_ports_of_a_running_node_are_compared_with_the_configuration(tmp_path: Path) -> None:
    with lock_data_dir(tmp_path):
        Path("ports.json").write_text('{"proxy": 4711, "api": 4712, "torrent": 0}')
        first, second = about("ports", proxy_listen=Address("127.0.0.1", 14302))
    assert first.text == f"the node (process {os.getpid()}) listens on 4711 (proxy), 4712 (api)"
    assert "has proxy on 4711, not 14302" in second.text
    assert running_node(tmp_path) is None


@pytest.mark.parametrize(
    ("subject", "options", "level", "text"),
    [
        ("data", {}, "ok", "is writable"),
        ("data", {"data_dir": Path("a/b")}, "ok", "it can be created"),
        ("data", {"data_dir": Path("file")}, "error", "is not a directory"),
        ("data", {"data_dir": Path("open")}, "error", "every user may write"),
        ("disk", {"cache_reserve": 0, "cache_size": 1 << 20}, "ok", "free for the cache"),
        ("disk", {"cache_reserve": 0, "cache_size": 1 << 60}, "warning", "--cache-size is"),
        ("disk", {"cache_reserve": 1 << 60}, "error", "only 0 B free"),
        ("advertise", {"advertise": "127.0.0.1"}, "ok", "is an address of this host"),
        ("advertise", {"advertise": "192.0.2.77"}, "warning", "is not an address"),
        ("advertise", {"advertise": "2001:db8::77"}, "warning", "is not an address"),
        ("virtual IP", {"vip": VIP.parse("10.0.0.100/24@eht0")}, "error", "interface eht0"),
        ("cluster key", {"in_cluster": True}, "warning", "no cluster key"),
        ("cluster key", {"cluster_key_file": Path("missing")}, "error", "cannot read missing"),
        ("cluster key", {"cluster_key_file": Path("file")}, "error", "chmod o= file"),
        ("credentials", {"docker_config": Path("file")}, "warning", "file is open to every user"),
        ("registry r", {"registry": (replace(REGISTRY, ca_file=Path("file")),)}, "error", "file"),
        ("api token", {"api_token_file": Path("missing")}, "error", "cannot read missing"),
    ],
)
def test_an_option_has_a_finding(subject: str, options: Any, level: str, text: str) -> None:
    finding = about(subject, **options)[-1]
    assert finding.level == level
    assert text in finding.text


def test_with_only_ports_given_the_host_the_key_and_the_open_api_are_checked() -> None:
    subjects = {each.subject for each in check_host(NODE, None)}
    assert subjects == {"ports", "data", "disk", "files", "clock", "cluster key", "control API"}


def test_the_file_system_type_is_detected() -> None:
    assert file_system_of(Path("/proc/self")) == "proc"


def test_the_cluster_key_is_named_by_its_id() -> None:
    key = create_key_file(Path("key"))
    (finding,) = about("cluster key", cluster_key_file=Path("key"))
    assert (finding.level, finding.text) == ("ok", f"key: key {key.key_id()} is in use")


def test_an_unfinished_change_of_keys_is_a_warning() -> None:
    create_key_file(Path("key"))
    Path("key").write_text(f"{'01' * 32}\n{'02' * 32}\n")
    (finding,) = about("cluster key", cluster_key_file=Path("key"))
    assert finding.level == "warning"
    assert "keys rotate" in finding.remedy


@pytest.mark.parametrize(("days", "level"), [(-40, "ok"), (0, "warning"), (40, "error")])
def test_a_certificate_is_a_warning_in_its_last_month(days: int, level: str) -> None:
    registry = replace(REGISTRY, ca_file=issue(Path("tls")).authority)
    now = datetime.now(UTC) + timedelta(days=days)
    (finding,) = check_secrets(replace(NODE, registry=(registry,)), now=now, is_running=True)
    assert (finding.subject, finding.level) == ("registry r", level)


def test_a_certificate_of_the_cluster_is_renewed_by_its_setting() -> None:
    """The node would write the former one into its file again."""
    pem = issue(Path("tls"), expired=True).certificate.read_text()
    registry = replace(REGISTRY, ca_file=write(Path(certificate_name(pem)), pem))
    (finding,) = about("registry r", registry=(registry,))
    assert "config set --cluster registry" in finding.remedy


def test_the_content_store_is_counted_or_reported_with_a_remedy(tmp_path: Path) -> None:
    store = tmp_path / "root"
    (missing,) = about("content store", containerd_store=store)
    assert (missing.level, "root does not exist" in missing.text) == ("warning", True)
    assert "--containerd-store" in missing.remedy
    write(tmp_path / "root" / STORE / "blobs" / "sha256" / ("0" * 64), "x" * (1 << 20))
    (found,) = about("content store", containerd_store=store)
    assert (found.level, "1 files, 1.0 MiB" in found.text) == ("ok", True)


def test_an_expired_certificate_beside_a_valid_one_is_no_error_in_a_ca_file() -> None:
    """A bundle keeps the former CA. In a client's chain each certificate is needed."""
    former = issue(Path("former"), expired=True).certificate
    both = write(Path("both"), former.read_text() + issue(Path("new")).authority.read_text())
    registry = replace(REGISTRY, ca_file=both, client_cert_file=both)
    assert [x.level == "error" for x in about("registry r", registry=(registry,))] == [False, True]
