"""What the pods of examples/kubernetes run, on hosts with a containerd of their own."""

from __future__ import annotations

import asyncio
import base64
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.chart.manifests import EXAMPLE
from tests.integration.runtimes.host import Host, containerd_config, host
from tests.support import MIB, http, netns, write
from tests.support.dns import dns_server
from tests.support.fleet import is_converged
from tests.support.go_program import CONTAINERDS, containerd
from tests.support.images import files_image, push
from tests.support.node import EAGLE_NODE
from tests.support.process import run, running
from tests.support.registry import Registry
from tests.support.site import site
from tests.support.waiting import until_value

REGISTRY = "registry.example"
DOCUMENTS = {each["kind"]: each for each in yaml.safe_load_all(EXAMPLE.read_text())}
POD: dict[str, Any] = DOCUMENTS["DaemonSet"]["spec"]["template"]["spec"]
PROBE = POD["containers"][0]["readinessProbe"]["httpGet"]


@dataclass
class Pod:
    """A pod of the DaemonSet on one host."""

    directory: Path
    machine: Host
    at: netns.Host

    def mount(self, *, dns: str, registry: Registry) -> None:
        """The configuration, with the chart's ``config.registry``, the secret, and cluster DNS."""
        etc = shutil.copytree("/etc", self.directory / "etc", symlinks=True)
        config = DOCUMENTS["ConfigMap"]["data"]["config.toml"] + registry.table(REGISTRY)
        write(etc / "eagle-node/config/config.toml", config)
        key = base64.b64encode(bytes(range(32))).decode()
        write(etc / "eagle-node/secret/cluster.key", key).chmod(0o400)
        write(etc / "resolv.conf", f"nameserver {dns}\n")

    async def init(self, action: str = "install") -> None:
        """Run the init container; the chart's hook and the README make ``uninstall`` of it."""
        _, container = POD["initContainers"]
        places = {"/host": str(self.machine.directory), "install": action}
        await run([*EAGLE_NODE, *(places.get(word, word) for word in container["args"])])

    def node(self) -> Any:
        """Run the container, until its readiness probe succeeds."""
        container, _ = POD["containers"]
        fields = {"status.hostIP": self.at.address}
        env = {
            each["name"]: fields.get(each["valueFrom"]["fieldRef"]["fieldPath"], "")
            for each in container["env"]
            if "valueFrom" in each
        }
        env["EAGLE_NODE_CONFIG"] = "/etc/eagle-node/config/config.toml"
        env["EAGLE_NODE_CACHE_RESERVE"] = "0"  # this machine's disk may be 75 % full
        return running(
            [*EAGLE_NODE, *container["args"]],
            log=self.directory / "node.log",
            namespace=self.at.namespace,
            env={**env, "EAGLE_NODE_DATA_DIR": str(self.directory / "data")},
            etc=self.directory / "etc",
            ready=lambda: http.answers(self._url(PROBE["path"]), namespace=self.at.namespace),
        )

    async def status(self) -> Any:
        return await http.get_json(self._url("/v1/status"), namespace=self.at.namespace)

    def _url(self, path: str) -> str:
        return f"http://{PROBE['host']}:{PROBE['port']}{path}"


@pytest.mark.parametrize("version", ["", pytest.param(max(CONTAINERDS), marks=pytest.mark.slow)])
async def test_two_hosts_pull_through_their_pods(tmp_path: Path, version: str) -> None:
    """Nodes find each other by the headless service and share an image. While a pod is replaced its
    host still pulls; at the end containerd has its old configuration."""
    images = [files_image(tmp_path / seed, [MIB], seed=seed) for seed in "ab"]
    service = DOCUMENTS["Service"]["metadata"]["name"] + ".eagle-node.svc.cluster.local"
    async with site(tmp_path, hosts=("a", "b")) as here:
        enter, net, registry, origin = here.enter, here.net, here.registry, here.net["origin"]
        for number, image in enumerate(images):
            await push(image, registry, "team/app", str(number))
        records = [
            record
            for name in "ab"
            for record in (
                f"srv-host=_eagle-node._udp.{service},{name}.{service},14301",
                f"host-record={name}.{service},{net[name].address}",
            )
        ]
        await enter(dns_server(tmp_path, origin.address, 53, records, namespace=origin.namespace))
        pods, nodes = [], []
        for name in "ab":
            machine = await enter(host(tmp_path / name, namespace=net[name].namespace))
            if version:
                machine.env["PATH"] = f"{containerd(version)}:/usr/sbin:/usr/bin:/sbin:/bin"
            machine.write("containerd/config.toml", containerd_config(machine) + "\n")
            hosts = f'server = "{registry.url}"\n'
            machine.write(f"containerd/certs.d/{REGISTRY}/hosts.toml", hosts)
            pods.append(Pod(tmp_path / f"pod-{name}", machine, net[name]))
            pods[-1].mount(dns=origin.address, registry=registry)
        before = pods[0].machine.tree()
        for pod in pods:
            await pod.init()
            nodes.append(await enter(pod.node()))
            await enter(pod.machine.containerd())
        await until_value(lambda: asyncio.gather(*map(Pod.status, pods)), is_converged, timeout=60)
        for pod in pods:
            await pod.machine.kubelet_pull(f"{REGISTRY}/team/app:0")
        assert await registry.blob_requests() == {blob.digest: 1 for blob in images[0].blobs}
        await nodes[0].kill()
        await pods[0].machine.kubelet_pull(f"{REGISTRY}/team/app:1")
        await pods[0].init("uninstall")
        assert pods[0].machine.tree() == before
