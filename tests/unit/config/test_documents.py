"""Documents and examples against the table of options."""

from __future__ import annotations

import json
import re
import tomllib
from dataclasses import replace

from eagle_node.common.net import Address
from eagle_node.config.config import OPTIONS, Config
from eagle_node.config.documents import options_page, reference_file
from eagle_node.config.load import load
from eagle_node.config.values import Role
from tests.support import ROOT

EXAMPLES = ROOT / "examples"
REGISTRY_KEYS = ("name", "url", "ca-file", "client-cert-file", "client-key-file")


def loaded(name: str) -> Config:
    return load({}, file=str(EXAMPLES / "config" / name), environment={})


def test_the_documents_are_up_to_date() -> None:
    """Run ``make docs`` if this fails."""
    assert (ROOT / "docs" / "options.md").read_text() == options_page()
    assert (EXAMPLES / "config" / "reference.toml").read_text() == reference_file()


def test_the_reference_file_has_the_defaults() -> None:
    assert replace(loaded("reference.toml"), name="") == Config()


def test_the_commented_examples_of_the_reference_file_are_valid() -> None:
    text = (EXAMPLES / "config" / "reference.toml").read_text()
    for line in re.findall(r"^# ([a-z-]+ = .*)$", text, re.MULTILINE):
        assert set(tomllib.loads(line)) <= {*OPTIONS, *REGISTRY_KEYS}


def test_the_example_nodes_form_a_cluster() -> None:
    """The first node holds every role; the other one finds its seeder and tracker there."""
    first, other = loaded("first-node.toml"), loaded("other-node.toml")
    assert first.roles == frozenset(Role)
    assert other.roles == {Role.PROXY, Role.PEER}
    assert other.seeder == (Address(first.advertise, first.seeder_port),)
    assert other.tracker == (f"http://{first.advertise}:{first.tracker_port}",)
    (registry,) = other.registry
    assert registry.ca_file == EXAMPLES / "config" / "registry-ca.pem"


def test_runtimes_are_pointed_at_the_default_port() -> None:
    """containerd, docker and podman find a node that runs with its defaults."""
    proxy = str(Config().proxy_listen)
    hosts = tomllib.loads((EXAMPLES / "containerd" / "hosts.toml").read_text())
    assert hosts == {"host": {f"http://{proxy}": {"capabilities": ["pull", "resolve"]}}}
    docker = json.loads((EXAMPLES / "docker" / "daemon.json").read_text())
    assert docker == {"registry-mirrors": [f"http://{proxy}"]}
    https = EXAMPLES / "https-proxy"
    proxies = json.loads((https / "daemon.json").read_text())["proxies"]
    assert proxies["https-proxy"] == proxies["http-proxy"] == f"http://{proxy}"
    assert f'"HTTPS_PROXY=http://{proxy}"' in (https / "proxy.conf").read_text()
    podman = tomllib.loads((EXAMPLES / "podman" / "eagle-node.conf").read_text())
    for registry in podman["registry"]:
        assert registry["location"] == registry["prefix"]
        (mirror,) = registry["mirror"]
        assert mirror == {"location": f"{proxy}/{registry['prefix']}", "insecure": True}
