"""The chart in a cluster, and pods that pull."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from aiohttp import UnixConnector

from eagle_node.api.routes import SOCKET_FILE
from eagle_node.common.net import new_session
from eagle_node.download.nearest_zones import SAMPLE_SIZE
from tests.chart.manifests import CHART
from tests.kubernetes.cluster import PUBLIC, SLEEP, WAIT_S, Cluster, Document, conditions
from tests.support import MIB, write
from tests.support.images import Image, push, runnable_image
from tests.support.process import run
from tests.support.pulls import PROBE_SIZE
from tests.support.waiting import until_value

NAME = "eagle-node"
"""Of the release and its namespace."""
REPOSITORY = f"{PUBLIC}/eagle-node"


@dataclass(frozen=True)
class App:
    """An image in a registry. No other image has its last layer."""

    cluster: Cluster
    registry: str
    name: str
    image: Image

    @property
    def reference(self) -> str:
        return f"{self.registry}/{self.name}:latest"

    @property
    def layer(self) -> str:
        return self.image.layers[-1].digest

    async def copies(self, *, probes: int = 0) -> float:
        """How often the registry has sent the last layer, beside at most so many ``probes``."""
        sent = await self.cluster.registries[self.registry].response_sizes(self.layer)
        probed = min(sent.count(SAMPLE_SIZE) * SAMPLE_SIZE, probes * PROBE_SIZE)
        return (sum(sent) - probed) / self.image.layers[-1].size

    async def deploy(self, replicas: int, **spec: object) -> None:
        """Apply a Deployment with at most one pod on each host."""
        labels = {"app": self.name}
        apart = {"labelSelector": {"matchLabels": labels}, "topologyKey": "kubernetes.io/hostname"}
        pod = {
            "containers": [{"name": "app", "image": self.reference}],
            "affinity": {
                "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}
            },
            "terminationGracePeriodSeconds": 0,
            **spec,
        }
        template = {"metadata": {"labels": labels}, "spec": pod}
        wanted = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
        head = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": self.name}}
        await self.cluster.apply({**head, "spec": wanted})

    async def pods(self) -> list[Document]:
        path = f"/api/v1/namespaces/default/pods?labelSelector=app={self.name}"
        return list((await self.cluster.get(path))["items"])

    async def until_running(self, count: int) -> None:
        async def phases() -> list[str]:
            return [pod["status"]["phase"] for pod in await self.pods()]

        await eventually(phases, lambda found: found.count("Running") == count)

    async def run(self, replicas: int, **spec: object) -> None:
        """Deploy, and wait until all pods run."""
        await self.deploy(replicas, **spec)
        await self.until_running(replicas)


@dataclass(frozen=True)
class Release:
    """Installs, changes and asks eagle-node."""

    cluster: Cluster

    async def app(
        self,
        name: str,
        size: int = 8 * MIB,
        *,
        registry: str = PUBLIC,
        command: Sequence[str] = SLEEP,
    ) -> App:
        """Push a new image."""
        layout = self.cluster.directory / "images" / name
        image = runnable_image(layout, command, padding=size, seed=name)
        await push(image, self.cluster.registries[registry], name)
        return App(self.cluster, registry, name, image)

    async def helm(self, *words: str, values: Mapping[str, object] | None = None) -> str:
        """``helm WORDS RELEASE``. With ``values``, also the chart."""
        argv = ["helm", *words, "--namespace", NAME, NAME]
        if values is not None:
            path = write(self.cluster.directory / "values.json", json.dumps(values))
            argv += [str(CHART), f"--set=image.repository={REPOSITORY}", f"--values={path}"]
        return await self.cluster.tool(*argv)

    async def kubectl(self, *words: str) -> str:
        return await self.cluster.tool("kubectl", "--namespace", NAME, *words)

    async def install(self, values: Mapping[str, object]) -> None:
        """Install or upgrade, and wait for the cluster of nodes."""
        await self.helm("upgrade", "--install", "--timeout=10m", values=values)
        await self.until_ready()

    async def until_ready(self) -> None:
        """Wait until the pods are replaced, and all nodes agree on their members and seeders."""
        await self.kubectl("rollout", "status", f"daemonset/{NAME}")

        async def views() -> list[Any]:
            found = [(await self.status(host))["cluster"] for host in self.cluster.hosts]
            alive = [[e for e in each["members"] if e["state"] == "alive"] for each in found]
            return [sorted((e["name"], sorted(e["roles"])) for e in each) for each in alive]

        def agree(found: list[Any]) -> bool:
            roles = {role for _, held in found[0] for role in held}
            is_whole = len(found[0]) == len(found) and {"seeder", "tracker"} <= roles
            return is_whole and all(each == found[0] for each in found)

        await eventually(views, agree)

    async def pods(self) -> dict[str, Document]:
        """The DaemonSet's pods by host."""
        path = f"/api/v1/namespaces/{NAME}/pods?labelSelector=app.kubernetes.io/name={NAME}"
        found = (await self.cluster.get(path))["items"]
        return {pod["spec"].get("nodeName", ""): pod for pod in found}

    async def until_condition(self, kind: str, wanted: Mapping[str, str]) -> None:
        """Wait until the condition has this status on each of these hosts."""

        async def read() -> dict[str, str]:
            pods = await self.pods()
            return {host: conditions(pod).get(kind, "") for host, pod in pods.items()}

        await eventually(read, lambda found: wanted.items() <= found.items())

    async def execute(self, host: str, *words: str) -> str:
        """A command of eagle-node in the pod on a host."""
        name = (await self.pods())[host]["metadata"]["name"]
        return await self.kubectl("exec", name, "--", "eagle-node", *words)

    async def status(self, host: str) -> Any:
        return await self.ask(host, "/v1/status")

    async def blobs(self, host: str) -> set[str]:
        """The digests in a node's cache."""
        found = await self.ask(host, "/v1/blobs")
        return {each["digest"] for each in found["blobs"] if each["complete"]}

    async def ask(self, host: str, path: str) -> Any:
        """A document of the control API, from its socket, as root on the host gets it."""
        namespace = self.cluster.net[host].namespace
        in_use = await run(["ss", "-Hlxp", "src", f"*/{SOCKET_FILE}"], namespace=namespace)
        if not (found := re.search(r"(/\S+) .*pid=(\d+)", in_use.stdout)):
            raise ConnectionRefusedError(f"no node runs on {host}")
        connector = UnixConnector(f"/proc/{found[2]}/root{found[1]}")
        async with new_session(connector) as session, session.get(f"http://node{path}") as answer:
            answer.raise_for_status()
            return await answer.json()


async def eventually(read: Callable[[], Any], fact: Callable[[Any], object]) -> Any:
    """`until_value` at the pace of a cluster."""
    return await until_value(read, fact, timeout=WAIT_S, interval=1.0)
