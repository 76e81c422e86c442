"""The manifests in examples/kubernetes, which are made of the Helm chart, against the program.

`make chart` runs Helm, and `make package-check` the schemas of Kubernetes.
"""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from eagle_node import __version__
from eagle_node.cli.arguments import parse_arguments
from eagle_node.cli.main import main
from eagle_node.config.config import Config
from eagle_node.config.values import DnsTarget
from eagle_node.runtimes.mirrors import show
from eagle_node.runtimes.system_files import ALL_OTHERS, HostFiles, Mirror, Runtime
from tests.chart.manifests import (
    CHART,
    EXAMPLE,
    Document,
    commands,
    complaints,
    configuration,
    digest,
)


@pytest.fixture(scope="module")
def documents() -> dict[str, Document]:
    """By kind."""
    found = list(yaml.safe_load_all(EXAMPLE.read_text()))
    kinds = {document["kind"]: document for document in found}
    assert len(kinds) == len(found)
    return kinds


@pytest.fixture(scope="module")
def pod(documents: dict[str, Document]) -> dict[str, Any]:
    """What runs on each host."""
    spec: dict[str, Any] = documents["DaemonSet"]["spec"]["template"]["spec"]
    return spec


def test_the_manifests_are_made_of_the_present_chart() -> None:
    """After a change of the chart, `make chart` writes them anew."""
    assert digest() in EXAMPLE.read_text().partition("\n")[0], "run: make chart"


def test_the_chart_has_the_programs_version() -> None:
    """The image's default tag is that of the image that is built with the chart."""
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__


def test_the_program_takes_what_the_manifests_say(documents: dict[str, Document]) -> None:
    """Arguments, variables and the configuration file are the program's."""
    assert complaints(documents.values()) == []


def test_wrong_manifests_are_found(documents: dict[str, Document]) -> None:
    """The check names an unknown option, runtime and variable, also in a patch."""
    container = {"args": ["run", "--rolle", "auto"], "env": [{"name": "EAGLE_NODE_ROLLE"}]}
    spec = {"template": {"spec": {"containers": [container]}}}
    patch = '{"args": ["mirror", "uninstall", "--runtime", "contained"]}'
    wrong: list[Document] = [
        {"kind": "DaemonSet", "spec": spec},
        {"kind": "Job", "command": ["kubectl", patch]},
        {"kind": "ConfigMap", "data": {"config.toml": "rolle = 1"}},
    ]
    found = "\n".join(complaints(wrong))
    for text in ("--rolle", "EAGLE_NODE_ROLLE", "contained", "config.toml"):
        assert text in found


def test_nodes_find_each_other(documents: dict[str, Document]) -> None:
    """They join by the headless service, which has pods that are not ready."""
    service, config = documents["Service"], configuration(documents["ConfigMap"])
    (target,) = config.join
    assert isinstance(target, DnsTarget)
    name, namespace = service["metadata"]["name"], service["metadata"]["namespace"]
    assert target.name == f"{name}.{namespace}.svc.cluster.local"
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["publishNotReadyAddresses"] is True
    labels = documents["DaemonSet"]["spec"]["template"]["metadata"]["labels"]
    assert service["spec"]["selector"].items() <= labels.items()
    ports = {port["port"] for port in service["spec"]["ports"]}
    assert ports == {config.listen_address(config.gossip_port).port}


def test_the_nodes_files_are_mounted(documents: dict[str, Document], pod: dict[str, Any]) -> None:
    """Its configuration, the cluster key and its data directory."""
    (container,) = pod["containers"]
    mounts = {mount["mountPath"] for mount in container["volumeMounts"]}
    config = tomllib.loads(documents["ConfigMap"]["data"]["config.toml"])
    assert str(Path(parse_arguments(container["args"]).config).parent) in mounts
    assert str(Path(config["cluster-key-file"]).parent) in mounts
    assert "/var/lib/eagle-node" in mounts


def test_containerd_is_configured_and_gets_its_files_back(
    pod: dict[str, Any], tmp_path: Path
) -> None:
    """The command of the init container writes below its mounts only; uninstall undoes it."""
    (container,) = pod["initContainers"]
    (command,) = commands(container)
    assert container["args"] == command
    for mount in container["volumeMounts"]:
        (tmp_path / mount["mountPath"].lstrip("/")).mkdir(parents=True)
    host = tmp_path / "host"
    config = host / "etc" / "containerd" / "config.toml"
    config.write_text("version = 2\n")
    private = config.parent / "certs.d" / "registry.example" / "hosts.toml"
    private.parent.mkdir(parents=True)
    private.write_text('ca = ["a.pem", "b.pem"]\n')
    for name in ("a.pem", "b.pem"):
        private.with_name(name).write_text(name)
    before = {path: path.is_file() and path.read_text() for path in host.rglob("*")}
    words = [str(host) if word == "/host" else word for word in command]
    assert main(words) == 0
    view = show(HostFiles(host), Runtime.CONTAINERD, Mirror())
    assert ALL_OTHERS in view.registries
    mounted = [tmp_path / mount["mountPath"].lstrip("/") for mount in container["volumeMounts"]]
    files = [path for path in host.rglob("*") if path.is_file()]
    assert host / "etc/eagle-node/ca/registry.example.pem" in files
    assert all(any(path.is_relative_to(each) for each in mounted) for path in files)
    assert main(["uninstall" if word == "install" else word for word in words]) == 0
    assert {path: path.is_file() and path.read_text() for path in host.rglob("*")} == before


def test_probes_ask_the_control_api(pod: dict[str, Any]) -> None:
    """Probes use the API's address and its two health routes; a start has two minutes."""
    (container,) = pod["containers"]
    listen = Config().api_listen
    probes = {name: container[f"{name}Probe"] for name in ("startup", "liveness", "readiness")}
    for name, probe in probes.items():
        asked = probe["httpGet"]
        assert (asked["host"], asked["port"]) == (listen.host, listen.port)
        assert asked["path"] == ("/readyz" if name == "readiness" else "/healthz")
    assert probes["startup"]["periodSeconds"] * probes["startup"]["failureThreshold"] == 120


def test_the_ports_of_a_node_are_open(pod: dict[str, Any]) -> None:
    """Other nodes reach those, and no more."""
    (container,) = pod["containers"]
    config = Config()
    wanted = {
        (config.torrent_tls_port, "TCP"),
        (config.listen_address(config.seeder_port).port, "TCP"),
        (config.listen_address(config.tracker_port).port, "TCP"),
        (config.listen_address(config.gossip_port).port, "TCP"),
        (config.listen_address(config.gossip_port).port, "UDP"),
        (config.listen_address(config.raft_port).port, "TCP"),
    }
    ports = container["ports"]
    assert {(port["containerPort"], port["protocol"]) for port in ports} == wanted
    assert all(port["hostPort"] == port["containerPort"] for port in ports)


def test_pods_have_no_rights(documents: dict[str, Document], pod: dict[str, Any]) -> None:
    """They cannot call the API server, and have no capability on the host."""
    assert pod["serviceAccountName"] == documents["ServiceAccount"]["metadata"]["name"]
    assert pod["automountServiceAccountToken"] is False
    for container in (*pod["initContainers"], *pod["containers"]):
        context = container["securityContext"]
        assert context["capabilities"] == {"drop": ["ALL"]}
        assert context["readOnlyRootFilesystem"] is True
        assert context["allowPrivilegeEscalation"] is False
