"""What the pods of examples/kubernetes run, on hosts with a containerd of their own."""

from __future__ import annotations

import base64
import shutil
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.chart.manifests import EXAMPLE
from tests.integration.runtimes.host import Host, containerd_config, host
from tests.support import http, netns
from tests.support.dns import dns_server
from tests.support.fleet import is_converged
from tests.support.go_program import CONTAINERDS, containerd
from tests.support.images import files_image, push
from tests.support.process import Process, run, running
from tests.support.registry import docker_registry
from tests.support.waiting import until

PROGRAM = (sys.executable, "-m", "eagle_node")
REGISTRY = "registry.example"
DOCUMENTS = {each["kind"]: each for each in yaml.safe_load_all(EXAMPLE.read_text())}
POD: dict[str, Any] = DOCUMENTS["DaemonSet"]["spec"]["template"]["spec"]


class Pod:
    """A pod of the DaemonSet on one host, where containerd has this machine's configuration."""

    def __init__(self, directory: Path, machine: Host, at: netns.Host) -> None:
        self.machine = machine
        self._directory = directory
        self._at = at
        self._etc = directory / "etc"
        self._probe = POD["containers"][0]["readinessProbe"]["httpGet"]

    def mount(self, *, dns: str, registry: str) -> None:
        """The configuration, with the chart's ``config.registry``, the secret, and cluster DNS."""
        shutil.copytree("/etc", self._etc, symlinks=True)
        config, secret = (self._etc / "eagle-node" / name for name in ("config", "secret"))
        config.mkdir(parents=True)
        secret.mkdir()
        own = f'[[registry]]\nname = "{REGISTRY}"\nurl = "{registry}"\n'
        (config / "config.toml").write_text(DOCUMENTS["ConfigMap"]["data"]["config.toml"] + own)
        (secret / "cluster.key").write_bytes(base64.b64encode(bytes(range(32))))
        (secret / "cluster.key").chmod(0o400)
        (self._etc / "resolv.conf").write_text(f"nameserver {dns}\n")

    async def init(self, action: str = "install") -> None:
        """Run the init container; the chart's hook and the README make ``uninstall`` of it."""
        (container,) = POD["initContainers"]
        places = {"/host": str(self.machine.directory), "install": action}
        await run([*PROGRAM, *(places.get(word, word) for word in container["args"])])

    def node(self) -> Any:
        """Run the container, until its readiness probe succeeds."""
        (container,) = POD["containers"]
        fields = {"status.hostIP": self._at.address}
        env = {
            each["name"]: fields.get(each["valueFrom"]["fieldRef"]["fieldPath"], "")
            for each in container["env"]
        }
        return running(
            [*PROGRAM, *container["args"]],
            log=self._directory / "node.log",
            namespace=self._at.namespace,
            env={**env, "EAGLE_NODE_DATA_DIR": str(self._directory / "data")},
            etc=self._etc,
            ready=lambda: http.answers(
                self._url(self._probe["path"]), namespace=self._at.namespace
            ),
        )

    async def status(self) -> Any:
        return await http.get_json(self._url("/v1/status"), namespace=self._at.namespace)

    def _url(self, path: str) -> str:
        return f"http://{self._probe['host']}:{self._probe['port']}{path}"


@pytest.mark.parametrize("version", ["", pytest.param(max(CONTAINERDS), marks=pytest.mark.slow)])
async def test_two_hosts_pull_through_their_pods(tmp_path: Path, version: str) -> None:
    """Nodes find each other by the headless service and share an image. While a pod is replaced its
    host still pulls; at the end containerd has its old configuration."""
    images = [files_image(tmp_path / seed, [1 << 20], seed=seed) for seed in "ab"]
    service = DOCUMENTS["Service"]["metadata"]["name"] + ".eagle-node.svc.cluster.local"
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        net = await enter(netns.network(["a", "b", "origin"]))
        origin = net["origin"]
        registry = await enter(docker_registry(tmp_path / "registry", on=origin))
        for number, image in enumerate(images):
            await push(image, registry, "team/app", str(number))
        records = [
            record
            for name in "ab"
            for record in (
                f"srv-host=_eagle-node._udp.{service},{name}.{service},7946",
                f"host-record={name}.{service},{net[name].address}",
            )
        ]
        await enter(dns_server(tmp_path, origin.address, 53, records, namespace=origin.namespace))
        pods: list[Pod] = []
        nodes: list[Process] = []
        for name in "ab":
            machine = await enter(host(tmp_path / name, namespace=net[name].namespace))
            if version:
                machine.env["PATH"] = f"{containerd(version)}:/usr/sbin:/usr/bin:/sbin:/bin"
            machine.write("containerd/config.toml", containerd_config(machine) + "\n")
            hosts = f'server = "{registry.url}"\n'
            machine.write(f"containerd/certs.d/{REGISTRY}/hosts.toml", hosts)
            pods.append(Pod(tmp_path / f"pod-{name}", machine, net[name]))
            pods[-1].mount(dns=origin.address, registry=registry.url)
        before = pods[0].machine.tree()
        for pod in pods:
            await pod.init()
            nodes.append(await enter(pod.node()))
            await enter(pod.machine.containerd())

        async def have_roles() -> bool:
            return is_converged([await pod.status() for pod in pods])

        await until(have_roles, what="the nodes to find each other", timeout=60)
        for pod in pods:
            await pod.machine.kubelet_pull(f"{REGISTRY}/team/app:0")
        assert await registry.blob_requests() == {blob.digest: 1 for blob in images[0].blobs}
        await nodes[0].kill()
        await pods[0].machine.kubelet_pull(f"{REGISTRY}/team/app:1")
        await pods[0].init("uninstall")
        assert pods[0].machine.tree() == before
