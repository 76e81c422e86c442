"""A registry and a few hosts on unshaped links, and downloads on the last of them."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from tests.bench.fast_figures import Figure, Trial, memory_figure
from tests.bench.installed import cluster
from tests.bench.layout_registry import layout_registry
from tests.bench.usage import Fetched, fetch, peak_rss_mib, touch_memory, until_idle
from tests.support.clients.containerd import Containerd, containerd
from tests.support.clients.route import OFFLINE, Route
from tests.support.images import Image
from tests.support.netns import network
from tests.support.node import Node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, blob_url, traffic
from tests.support.registry import Registry
from tests.support.site import Site

PAIR = ("seeder", "reader")


class Hosts:
    """The registry's host and the nodes' hosts, of which the last is ``reader``."""

    def __init__(self, trial: Trial, site: Site[Registry], images: Sequence[Image]) -> None:
        self.registry = site.registry
        self.blob = images[0].layers[0]
        self.nodes: list[Node] = []
        self._trial = trial
        self._site = site
        self._namespace = site.net["reader"].namespace

    @property
    def pids(self) -> list[int]:
        """The process of each node."""
        return [node.process.pid for node in self.nodes]

    async def start(self, *, readers: int = 1) -> list[Node]:
        """Start a node on each host, and wait until they are an idle cluster."""
        trial = self._trial
        names = [host.name for host in self._site.net.hosts if host.name != "origin"]
        self.nodes = await cluster(
            self._site, *names, readers=readers, has_key=trial.has_key, program=trial.program
        )
        await until_idle(self.pids)
        return self.nodes

    def memory_figure(self) -> Figure:
        """The peak of the nodes' resident memory so far."""
        return memory_figure(map(peak_rss_mib, self.pids))

    async def prepare_memory(self, copies: int) -> None:
        """Call this before timing anything that writes ``copies`` of the blob, node or baseline."""
        size = int((copies + 0.25) * self.blob.size)
        await asyncio.to_thread(touch_memory, self._trial.directory / "touched", size)

    async def discard(self, node: Node) -> float:
        """Seconds to get the blob through ``node``, for a client that discards it."""
        fetched = await fetch(blob_url(node, self.blob.digest), {}, namespace=node.namespace)
        return fetched.seconds

    async def verify(self, reader: Node) -> None:
        """Check that ``reader`` has the right bytes, and got them from another node."""
        assert not (await traffic(reader))["registry_bytes"], "the reader fell back to the registry"
        digest = self.blob.digest
        await fetch(blob_url(reader, digest), {}, digest=digest, namespace=reader.namespace)

    async def plain_client(self, url: str = "") -> Fetched:
        """Receive, hash and write the blob on the reader's host; by default from the registry."""
        return await fetch(
            url or f"{self.registry.url}/v2/{REPOSITORY}/blobs/{self.blob.digest}",
            {},
            digest=self.blob.digest,
            write_to=self._trial.directory,
            namespace=self._namespace,
        )

    @asynccontextmanager
    async def containerd(
        self, mirror: str, env: Mapping[str, str] = OFFLINE, settings: str = ""
    ) -> AsyncIterator[Containerd]:
        """An empty containerd on the reader's host. It must have the blob at the end."""
        route = Route(name=NAME, mirror=mirror)
        with tempfile.TemporaryDirectory(dir=self._site.directory) as name:
            async with containerd(
                Path(name), route, namespace=self._namespace, env=env, settings=settings
            ) as client:
                yield client
                assert client.file(self.blob.digest).exists(), "containerd lacks the layer"


def reference(number: int = 0) -> str:
    """The name of one of the images that `hosts` was given."""
    return f"{NAME}/{REPOSITORY}:v{number}"


@asynccontextmanager
async def hosts(
    trial: Trial,
    *images: Image,
    names: Sequence[str] = PAIR,
    flags: Sequence[str] = (),
    connection_rate: int = 0,
    registry_rtt_ms: float = 0.0,
    is_on_disk: bool = False,
) -> AsyncIterator[Hosts]:
    """Hosts without nodes, and a `layout_registry` that has the images. Nodes get ``flags``."""
    by_tag = {f"v{number}": image for number, image in enumerate(images)}
    log = trial.directory / "registry.log"
    async with (
        network(["origin", *names], rtt_ms=registry_rtt_ms, distant=["origin"]) as net,
        layout_registry(
            by_tag, on=net["origin"], log=log, connection_rate=connection_rate
        ) as registry,
        AsyncExitStack() as stack,
    ):
        directory = trial.disk if is_on_disk else trial.directory
        yield Hosts(trial, Site(directory, registry, flags, stack, net), images)
