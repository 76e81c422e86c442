"""The node's helpers on each host: `prepare` before it starts, and `report` while it runs.

They have what the node must not have, because it listens to the network: the service account's
token and the runtime's socket. They tell the node what it needs through files in one directory.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from lightkube.resources.core_v1 import Node, Pod
from msgspec import Struct, json

from eagle_node.api.client import ApiClient
from eagle_node.api.schema import Status
from eagle_node.common.errors import EagleError, Finding, Level, Unavailable
from eagle_node.common.files import write_atomically
from eagle_node.common.tasks import monotonic
from eagle_node.config.edit import with_options
from eagle_node.config.load import parse_toml, read_file
from eagle_node.kubernetes.client import JOINED, KEPT, MIRROR, connect
from eagle_node.runtimes import ports
from eagle_node.runtimes.check import check_cri_pull
from eagle_node.runtimes.system_files import HostFiles, MirrorError, Runtime

CONFIG_FILE = "config.toml"
CA_FILE = "ca.pem"
LABELS_FILE = "labels.json"
CHECK_FILE = "mirror-check.json"
"""The files of the shared directory."""
_ZONE_LABEL = "topology.kubernetes.io/zone"
_API_WAIT_S = 20.0
"""On a new host, the route to the API server may come a moment later than this pod."""
_NODE_WAIT_S = 60.0
_MAX_MESSAGE = 2000
_CA_DIRECTORIES = ("/etc/ssl/certs", "/etc/pki/tls/certs", "/etc/pki/ca-trust/extracted/pem")
"""Where containerd finds the system's CA certificates (Go's crypto/x509)."""
_NOT_FOR_TLS = ("email-ca-bundle.pem", "objsign-ca-bundle.pem")
"""Red Hat keeps these beside the bundle for TLS (update-ca-trust(8))."""
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[\w\s+/=]+-----END CERTIFICATE-----")


async def prepare(
    source: Path, directory: Path, *, host: str, root: Path | None, uses_cluster_dns: bool
) -> None:
    """Write the configuration at ``source`` to ``directory``, with what only the host knows.

    Keys that ``source`` has stay. A failure of the API server costs the zone, not the start.
    Raises `UsageError` if the configuration is invalid.
    """
    text = read_file(source)
    given = parse_toml(text, source)
    options = {}
    if host:
        labels = await _labels_in_time(host, directory)
        options["zone"] = labels.get(_ZONE_LABEL, "")
    if uses_cluster_dns:
        options["dns-server"] = _first_dns_server()
    if root is not None:
        certificates = system_certificates([HostFiles(), HostFiles(root)])
        write_atomically(directory / CA_FILE, b"\n".join([*certificates, b""]))
        print(f"{len(certificates)} CA certificates are trusted")
        if next(_certificates_of(HostFiles(root)), None) is None:
            print("the host has none in /etc: give a private registry its ca-file in config")
    added = {name: value for name, value in options.items() if value and name not in given}
    for name, value in added.items():
        print(f"{name} = {value}")
    write_atomically(directory / CONFIG_FILE, with_options(text, added).encode())


def system_certificates(systems: Sequence[HostFiles]) -> list[bytes]:
    """The CA certificates of these systems as PEM, each once.

    Damaged ones are left out, because OpenSSL would refuse the whole file.
    """
    found = dict.fromkeys(each for system in systems for each in _certificates_of(system))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    valid = []
    for each in found:
        with suppress(ssl.SSLError):
            context.load_verify_locations(cadata=each.decode())
            valid.append(each)
    return valid


def _certificates_of(system: HostFiles) -> Iterator[bytes]:
    for directory in _CA_DIRECTORIES:
        try:
            names = sorted(each.name for each in system.resolve(directory).iterdir())
        except (OSError, MirrorError):
            continue
        for name in names:
            if name not in _NOT_FOR_TLS:
                with suppress(MirrorError):
                    yield from _CERTIFICATE.findall(system.read(f"{directory}/{name}") or b"")


def _first_dns_server() -> str:
    found = re.search(r"^nameserver\s+(\S+)", Path("/etc/resolv.conf").read_text(), re.MULTILINE)
    return found[1] if found else ""


async def _labels_in_time(host: str, directory: Path) -> Mapping[str, str]:
    deadline = monotonic() + _API_WAIT_S
    while True:
        try:
            return await _save_labels(host, directory)
        except Unavailable as error:
            if monotonic() >= deadline:
                print(f"the node starts without the labels of {host}: {error}")
                return {}
        await asyncio.sleep(1)


async def _save_labels(host: str, directory: Path) -> Mapping[str, str]:
    async with connect() as client:
        found = await client.get(Node, host)
    labels: Mapping[str, str] = (found.metadata.labels if found.metadata else None) or {}
    write_atomically(directory / LABELS_FILE, json.encode(labels))
    return labels


class Agent(Struct, frozen=True, kw_only=True):
    """What `report` does. Each part is left out if its name is empty."""

    directory: Path
    host: str
    """The Node object whose labels are saved."""
    pod: str
    """The pod whose conditions are set."""
    socket: str
    """The runtime's CRI socket, for a test pull."""
    runtime: Runtime
    registries: Sequence[str]
    proxy_url: str


class Condition(Struct, frozen=True):
    """A condition of the pod."""

    type: str
    is_true: bool
    message: str


async def report(agent: Agent, node: ApiClient) -> bool:
    """Test the mirror, save the host's labels, and set the pod's conditions.

    Returns whether all conditions are true. Raises `EagleError` if the node or the API server
    fails; the node gets the result of the test even without the latter.
    """
    await _until_ready(node)
    conditions = []
    if agent.socket:
        conditions.append(await _test_mirror(agent))
    try:
        if agent.host:
            await _save_labels(agent.host, agent.directory)
        conditions += node_conditions(await node.status())
    finally:  # the test of the mirror has a result without the node
        if agent.pod:
            await _set_conditions(agent.pod, conditions)
    return all(each.is_true for each in conditions)


def node_conditions(status: Status) -> list[Condition]:
    """What the node's status says about its cluster and its kept images."""
    alive = status.cluster.count_alive()
    problems = [each.text for each in status.problems if each.subject == "cluster"]
    has_joined = alive > 1 or not problems
    joined = Condition(JOINED, has_joined, f"{alive} nodes" if has_joined else problems[0])
    if status.restricted:  # it does not list what is kept
        return [joined]
    missing = [each for each in status.kept if each.state != "kept"]
    lines = [f"{len(status.kept) - len(missing)} of {len(status.kept)}"]
    lines += [f"{each.name}: {each.error or each.state}" for each in missing]
    return [joined, Condition(KEPT, not missing, "; ".join(lines))]


async def _until_ready(node: ApiClient) -> None:
    """A node that stays unready is tested as it is."""
    deadline = monotonic() + _NODE_WAIT_S
    while monotonic() < deadline:
        with suppress(EagleError):
            if (await node.ready()).ready:
                return
        await asyncio.sleep(0.5)


async def _test_mirror(agent: Agent) -> Condition:
    """A port that users could take is a warning of the node. The condition is about pulls only."""
    findings: list[Finding] = []
    for registry in agent.registries:
        found = await check_cri_pull(agent.runtime, Path(agent.socket), agent.proxy_url, registry)
        findings += [each for each in found if each not in findings]
    pulls = [each for each in findings if each.subject != ports.SUBJECT]
    failed = [each for each in pulls if each.level is not Level.OK]
    document = {"ok": not failed, "findings": findings}
    write_atomically(agent.directory / CHECK_FILE, json.encode(document))
    if failed:
        return Condition(MIRROR, False, f"{failed[0].text}; {failed[0].remedy}")
    return Condition(MIRROR, True, "; ".join(each.text for each in pulls))


async def _set_conditions(name: str, conditions: Sequence[Condition]) -> None:
    """Write the conditions that have changed, and print them."""
    async with connect() as client:
        pod = await client.get(Pod.Status, name)
        present = {each.type: each for each in (pod.status and pod.status.conditions) or ()}
        changed = []
        for each in conditions:
            new = {"type": each.type, "status": str(each.is_true)}
            new["message"] = each.message[:_MAX_MESSAGE]
            old = present.get(each.type)
            if old is None or old.status != new["status"]:
                new["lastTransitionTime"] = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            elif old.message == new["message"]:
                continue
            print(f"{each.type} is {new['status']}: {each.message}")
            changed.append(new)
        if changed:
            await client.patch(Pod.Status, name, {"status": {"conditions": changed}})
