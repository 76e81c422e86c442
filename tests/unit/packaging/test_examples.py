"""The examples for places to run in, against the program's own tables and routes.

Their formats are checked elsewhere: units by systemd itself (integration), Kubernetes' by its
schemas (``make package-check``).
"""

from __future__ import annotations

import json
import re
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from eagle_node.cli.arguments import parse_arguments
from eagle_node.common.net import Address
from eagle_node.config.config import OPTIONS, Config
from eagle_node.config.load import load
from eagle_node.config.shared import SHARED_OPTIONS
from eagle_node.config.values import Role
from tests.support import ROOT

EXAMPLES = ROOT / "examples"
DEBIAN = ROOT / "packaging" / "debian"
REFERENCE = EXAMPLES / "config" / "reference.toml"
REGISTRY_KEYS = (
    "name",
    "url",
    "ca-file",
    "client-cert-file",
    "client-key-file",
    "include",
    "exclude",
    "resolves-tags",
)
COMPOSE_KEYS = {
    *("image", "command", "network_mode", "restart", "stop_grace_period", "read_only", "cap_drop"),
    *("security_opt", "ulimits", "environment", "volumes", "tmpfs"),
}
"""Of a service, in the Compose specification, that the example uses."""


def loaded(path: Path) -> Config:
    """The configuration of a node that is started with that file."""
    return load({}, file=str(path), environment={})


@pytest.mark.parametrize("directory", ["config", "two-zones", "large-site", "s3"])
def test_configurations_load(directory: str) -> None:
    assert [loaded(path) for path in (EXAMPLES / directory).glob("*.toml")]


def test_the_reference_file_has_the_defaults() -> None:
    assert replace(loaded(REFERENCE), name="") == Config()


def test_the_packaged_file_overrides_no_setting_of_the_cluster() -> None:
    assert tomllib.loads((DEBIAN / "config.toml").read_text()).keys().isdisjoint(SHARED_OPTIONS)


def test_commented_settings_are_options() -> None:
    offered = re.findall(r"^# ([a-z-]+ = .*)$", REFERENCE.read_text(), re.MULTILINE)
    names = {name for line in offered for name in tomllib.loads(line)}
    assert {"join", "zone", "cluster-key-file"} <= names <= {*OPTIONS, *REGISTRY_KEYS}


def test_the_example_nodes_form_a_cluster() -> None:
    """The first node holds every role; the other one finds its seeder and tracker there."""
    first, other = (loaded(EXAMPLES / f"config/{name}-node.toml") for name in ("first", "other"))
    assert first.roles == frozenset(Role)
    assert other.roles == {Role.PROXY, Role.PEER}
    assert other.seeder == (Address(first.advertise, first.peer_port),)
    assert other.tracker == (f"http://{first.advertise}:{first.peer_port}",)
    (registry,) = other.registry
    assert registry.ca_file == EXAMPLES / "config" / "registry-ca.pem"


def test_runtimes_are_pointed_at_the_default_port() -> None:
    """Real clients read the mirror files of containerd and docker in ``integration/clients``."""
    proxy = str(Config().mirror_address)
    https = EXAMPLES / "https-proxy"
    proxies = json.loads((https / "daemon.json").read_text())["proxies"]
    assert proxies["https-proxy"] == proxies["http-proxy"] == f"http://{proxy}"
    assert f'"HTTPS_PROXY=http://{proxy}"' in (https / "proxy.conf").read_text()
    podman = tomllib.loads((EXAMPLES / "podman" / "eagle-node.conf").read_text())
    for registry in podman["registry"]:
        assert registry["location"] == registry["prefix"]
        (mirror,) = registry["mirror"]
        assert mirror == {"location": f"{proxy}/{registry['prefix']}", "insecure": True}


def test_the_package_elects_its_roles_and_stays_on_loopback() -> None:
    """A fresh node serves its own host only, and keeps its blobs where the unit may write."""
    config = loaded(DEBIAN / "config.toml")
    assert config.in_cluster
    assert config.proxy_listen.host == config.api_address.host == "127.0.0.1"
    assert config.api_listen is None, "it would open the control API to every user"
    unit = (DEBIAN / "eagle-node.service").read_text()
    assert f"StateDirectory={config.data_dir.name}\n" in unit
    assert config.data_dir.parent == Path("/var/lib")


def test_compose_starts_the_program() -> None:
    """One service on the host's network, with options that the program has."""
    document = yaml.safe_load((EXAMPLES / "compose" / "compose.yaml").read_text())
    assert set(document) == {"services", "volumes"}
    (service,) = document["services"].values()
    assert set(service) <= COMPOSE_KEYS
    assert service["network_mode"] == "host"
    assert parse_arguments(service["command"]).role == ["auto"]
    variables = {option.variable: option for option in OPTIONS.values()}
    for name, text in service["environment"].items():
        default = re.sub(r"\$\{[A-Z_]+:-(.*)\}", r"\1", text)
        variables[name].kind.parse(default)
    for volume in service["volumes"]:
        assert volume.partition(":")[0] in document["volumes"]


def test_every_example_is_in_the_list() -> None:
    """The list of examples has each directory, and no other."""
    listed = re.findall(r"\]\(([a-z0-9_-]+)\)", (EXAMPLES / "README.md").read_text())
    assert sorted(listed) == sorted(path.name for path in EXAMPLES.iterdir() if path.is_dir())


def test_the_drop_in_for_the_address_gives_what_the_unit_takes() -> None:
    """Only with it has the service a capability, and packets of its own making."""
    unit = (DEBIAN / "eagle-node.service").read_text()
    assert "\nCapabilityBoundingSet=CAP_NET_BIND_SERVICE\n" in unit
    assert "AF_PACKET" not in unit
    drop_in = (EXAMPLES / "systemd" / "vip.conf").read_text()
    for name in ("CapabilityBoundingSet", "AmbientCapabilities"):
        assert f"\n{name}=CAP_NET_ADMIN CAP_NET_RAW\n" in drop_in
    assert "\nRestrictAddressFamilies=AF_PACKET\n" in drop_in
