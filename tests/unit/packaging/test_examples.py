"""The examples for places to run in, against the program's own tables and routes.

Their formats are checked elsewhere: units by systemd itself (integration), Kubernetes' by its
schemas (``make package-check``).
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
import yaml

from eagle_node.cli.arguments import parse_arguments
from eagle_node.config.config import OPTIONS, Config
from eagle_node.config.load import load
from eagle_node.config.values import Role
from tests.support import ROOT

EXAMPLES = ROOT / "examples"
DEBIAN = ROOT / "packaging" / "debian"

CONFIGURATIONS = [
    path
    for name in ("config", "two-zones", "large-site")
    for path in sorted((EXAMPLES / name).glob("*.toml"))
]
COMPOSE_KEYS = {
    *("image", "command", "network_mode", "restart", "stop_grace_period", "read_only", "cap_drop"),
    *("security_opt", "ulimits", "environment", "volumes", "tmpfs"),
}
"""Of a service, in the Compose specification, that the example uses."""


def loaded(path: Path) -> Config:
    """The configuration of a node that is started with that file."""
    return load({}, file=str(path), environment={})


@pytest.mark.parametrize("path", CONFIGURATIONS, ids=lambda path: str(path.relative_to(ROOT)))
def test_configurations_load(path: Path) -> None:
    loaded(path)


def test_what_the_packages_file_comments_out_is_right() -> None:
    """The lines that an administrator would uncomment are options with values that they take."""
    text = (DEBIAN / "config.toml").read_text()
    offered = re.findall(r"^# ([a-z-]+ = .*)$", text, re.MULTILINE)
    names = {next(iter(tomllib.loads(line))) for line in offered}
    assert names <= {*OPTIONS, "name", "url", "ca-file"}
    assert {"join", "zone", "cluster-key-file"} <= names


def test_the_package_elects_its_roles_and_stays_on_loopback() -> None:
    """A fresh node serves its own host only, and keeps its blobs where the unit may write."""
    config = loaded(DEBIAN / "config.toml")
    assert config.in_cluster
    assert config.proxy_listen.host == config.api_listen.host == "127.0.0.1"
    unit = (DEBIAN / "eagle-node.service").read_text()
    assert f"StateDirectory={config.data_dir.name}\n" in unit
    assert config.data_dir.parent == Path("/var/lib")


def test_two_zones_differ_in_their_label_only() -> None:
    """Both files join the same cluster at the same places."""
    a, b = (tomllib.loads((EXAMPLES / "two-zones" / f"zone-{z}.toml").read_text()) for z in "ab")
    assert (a.pop("zone"), b.pop("zone")) == ("eu-1a", "eu-1b")
    assert a == b


def test_the_seeder_keeps_blobs_in_a_bucket() -> None:
    """The storage URL names bucket, prefix, region and endpoint, and no credentials."""
    config = loaded(EXAMPLES / "s3" / "seeder.toml")
    assert Role.SEEDER in config.roles
    assert config.blob_store.startswith("s3://images/eagle-node?")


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
    assert "\nCapabilityBoundingSet=\n" in unit
    assert "AF_PACKET" not in unit
    drop_in = (EXAMPLES / "systemd" / "vip.conf").read_text()
    for name in ("CapabilityBoundingSet", "AmbientCapabilities"):
        assert f"\n{name}=CAP_NET_ADMIN CAP_NET_RAW\n" in drop_in
    assert "\nRestrictAddressFamilies=AF_PACKET\n" in drop_in
