"""The manifests in examples/kubernetes, which are made of the Helm chart, against the program.

`make chart` runs Helm, and `make package-check` the schemas of Kubernetes.
"""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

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
    SCHEMA,
    Document,
    commands,
    config_schema,
    configuration,
    digest,
    rejected,
)
from tests.support import write

FOUND = list(yaml.safe_load_all(EXAMPLE.read_text()))
DOCUMENTS = {document["kind"]: document for document in FOUND}
POD = DOCUMENTS["DaemonSet"]["spec"]["template"]["spec"]
CONTAINER, AGENT = POD["containers"]
PREPARE, INIT_CONTAINER = POD["initContainers"]


def test_the_manifests_are_made_of_the_present_chart() -> None:
    """After a change of the chart, `make chart` writes them anew."""
    assert digest() in EXAMPLE.read_text().partition("\n")[0], "run: make chart"


def test_the_schema_has_the_present_options() -> None:
    """After a change of an option, `make chart` writes it anew."""
    assert json.loads(SCHEMA.read_text())["properties"]["config"] == config_schema(), "make chart"


def test_the_chart_has_the_programs_version() -> None:
    """The image's default tag is that of the image that is built with the chart."""
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__


def test_the_program_takes_what_the_manifests_say() -> None:
    """Arguments, variables and the configuration file are the program's."""
    assert rejected(FOUND) == []
    assert len(DOCUMENTS) == len(FOUND)


def test_wrong_manifests_are_found() -> None:
    """The check names an unknown option, runtime and variable."""
    container = {"args": ["run", "--rolle", "auto"], "env": [{"name": "EAGLE_NODE_ROLLE"}]}
    spec = {"template": {"spec": {"containers": [container]}}}
    wrong: list[Document] = [
        {"kind": "DaemonSet", "spec": spec},
        {"kind": "Job", "args": ["mirror", "uninstall", "--runtime", "contained"]},
        {"kind": "ConfigMap", "data": {"config.toml": "rolle = 1"}},
    ]
    found = "\n".join(rejected(wrong))
    for text in ("--rolle", "EAGLE_NODE_ROLLE", "contained", "config.toml"):
        assert text in found


def test_nodes_find_each_other() -> None:
    """They join by the headless service, which has pods that are not ready."""
    service, config = DOCUMENTS["Service"], configuration(DOCUMENTS["ConfigMap"])
    (target,) = config.join
    assert isinstance(target, DnsTarget)
    name, namespace = service["metadata"]["name"], service["metadata"]["namespace"]
    assert target.name == f"{name}.{namespace}.svc.cluster.local"
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["publishNotReadyAddresses"] is True
    labels = DOCUMENTS["DaemonSet"]["spec"]["template"]["metadata"]["labels"]
    assert service["spec"]["selector"].items() <= labels.items()
    ports = {port["port"] for port in service["spec"]["ports"]}
    assert ports == {config.peer_port}


def test_the_nodes_files_are_mounted() -> None:
    """Its configuration, the cluster key and its data directory."""
    mounts = {mount["mountPath"] for mount in CONTAINER["volumeMounts"]}
    config = tomllib.loads(DOCUMENTS["ConfigMap"]["data"]["config.toml"])
    state_dir = parse_arguments(PREPARE["args"]).state_dir
    assert state_dir in mounts
    assert {"name": "EAGLE_NODE_CONFIG", "value": f"{state_dir}/config.toml"} in CONTAINER["env"]
    assert str(Path(config["cluster-key-file"]).parent) in mounts
    assert "/var/lib/eagle-node" in mounts


def test_containerd_is_configured_and_gets_its_files_back(tmp_path: Path) -> None:
    """The command of the init container writes below its mounts only; uninstall undoes it."""
    (command,) = commands(INIT_CONTAINER)
    assert INIT_CONTAINER["args"] == command
    writable = (each for each in INIT_CONTAINER["volumeMounts"] if not each.get("readOnly"))
    mounted = [tmp_path / each["mountPath"].lstrip("/") for each in writable]
    for path in mounted:
        path.mkdir(parents=True)
    host = tmp_path / "host"
    write(host / "etc/containerd/config.toml", "version = 2\n")
    for name, text in (("hosts.toml", 'ca = ["a.pem", "b.pem"]\n'), ("a.pem", "a"), ("b.pem", "b")):
        write(host / "etc/containerd/certs.d/registry.example" / name, text)
    before = {path: path.is_file() and path.read_text() for path in host.rglob("*")}
    words = [str(host) if word == "/host" else word for word in command]
    assert main(words) == 0
    view = show(HostFiles(host), Runtime.CONTAINERD, Mirror())
    assert ALL_OTHERS in view.registries
    files = [path for path in host.rglob("*") if path.is_file()]
    assert host / "etc/eagle-node/ca/registry.example.pem" in files
    assert all(any(path.is_relative_to(each) for each in mounted) for path in files)
    assert main(["uninstall" if word == "install" else word for word in words]) == 0
    assert {path: path.is_file() and path.read_text() for path in host.rglob("*")} == before


def test_probes_ask_the_control_api() -> None:
    """Probes use the API's address and its two health routes; a start has two minutes."""
    listen = Config().api_address
    probes = {name: CONTAINER[f"{name}Probe"] for name in ("startup", "liveness", "readiness")}
    for name, probe in probes.items():
        asked = probe["httpGet"]
        assert (asked["host"], asked["port"]) == (listen.host, listen.port)
        assert asked["path"] == ("/readyz" if name == "readiness" else "/healthz")
    assert probes["startup"]["periodSeconds"] * probes["startup"]["failureThreshold"] == 120


def test_the_ports_of_a_node_are_open() -> None:
    """Other nodes reach those, and no more."""
    wanted = {(Config().peer_port, protocol) for protocol in ("TCP", "UDP")}
    ports = CONTAINER["ports"]
    assert {(port["containerPort"], port["protocol"]) for port in ports} == wanted
    assert all(port["hostPort"] == port["containerPort"] for port in ports)


def test_no_value_of_the_chart_opens_the_control_api() -> None:
    """Prometheus gets the metrics listener, and no token."""
    templates = "".join(path.read_text() for path in (CHART / "templates").iterdir())
    assert "EAGLE_NODE_METRICS_LISTEN" in templates
    assert not re.search(r"api.(listen|token)", templates, re.IGNORECASE)


def test_the_node_has_no_rights() -> None:
    """It has neither a token nor the runtime's socket. Its one capability is for its port."""
    assert {"token", "socket"}.isdisjoint(each["name"] for each in CONTAINER["volumeMounts"])
    assert POD["serviceAccountName"] == DOCUMENTS["ServiceAccount"]["metadata"]["name"]
    assert POD["automountServiceAccountToken"] is False
    added = {"eagle-node": ["NET_BIND_SERVICE"], "mirror": ["CHOWN", "FOWNER"]}
    for container in (PREPARE, INIT_CONTAINER, CONTAINER, AGENT):
        context = container["securityContext"]
        assert context["capabilities"]["drop"] == ["ALL"]
        assert context["capabilities"].get("add") == added.get(container["name"])
        assert context["readOnlyRootFilesystem"] is True
        assert context["allowPrivilegeEscalation"] is False
