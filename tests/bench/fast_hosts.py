"""A registry, a seeder's host and a reader's host on unshaped links, and downloads between them."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from ssl import SSLContext

from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile
from tests.bench.fast_figures import Trial
from tests.bench.layout_registry import layout_registry
from tests.bench.usage import (
    Fetched,
    cpu_seconds,
    fetch,
    main_thread_cpu_seconds,
    peak_rss_mib,
    touch_memory,
    until_idle,
)
from tests.support import MIB, http
from tests.support.images import Image, random_image
from tests.support.netns import Network, network
from tests.support.node import Node, eagle_node
from tests.support.pulls import REPOSITORY
from tests.support.registry import Registry


@dataclass(frozen=True, slots=True)
class Cpu:
    """CPU seconds of a node."""

    total_s: float
    loop_s: float
    """Those of the event loop's thread."""


@dataclass(frozen=True, slots=True)
class TlsCost:
    """CPU seconds of a thread's ``sendall`` and of a thread's ``recv_into``, over TLS."""

    send_s: float
    receive_s: float


class Hosts:
    """The hosts ``origin``, ``seeder`` and ``reader``. `blob` is the first image's only layer."""

    def __init__(
        self, trial: Trial, net: Network, registry: Registry, images: Mapping[str, Image]
    ) -> None:
        self.net = net
        self.registry = registry
        self.images = images
        """By tag. The first is ``latest``."""
        self.blob = images["latest"].layers[0]
        self.peaks_mib: list[float] = []
        """Peak resident memory of each node that has stopped."""
        self._trial = trial

    @asynccontextmanager
    async def node(self, host: str, *flags: str) -> AsyncIterator[Node]:
        """Run an idle node with an empty cache. Without ``flags`` it has every role."""
        trial = self._trial
        directory = trial.directory / host
        flags = (*self.registry.flags, *trial.key_flags, *flags)
        async with eagle_node(directory, *flags, on=self.net[host], program=trial.program) as node:
            await until_idle([node.process.pid])
            yield node
            self.peaks_mib.append(peak_rss_mib(node.process.pid))
        await asyncio.to_thread(shutil.rmtree, directory)

    @asynccontextmanager
    async def pair(self) -> AsyncIterator[tuple[Node, Node]]:
        """Run a seeder, and a reader that uses it."""
        async with self.node("seeder") as seeder, self.node("reader", *seeder.pins) as reader:
            yield seeder, reader

    async def prepare_memory(self, copies: int) -> None:
        """Call this before timing anything that writes ``copies`` of the blob, node or baseline."""
        await asyncio.to_thread(os.sync)
        size = (copies + 1) * self.blob.size
        await asyncio.to_thread(touch_memory, self._trial.directory / "touched", size)

    async def plain_client(self, url: str = "", *, clients: int = 1) -> Fetched:
        """Receive, hash and write the blob on the reader's host; by default from the registry."""
        return await fetch(
            url or f"{self.registry.url}/v2/{REPOSITORY}/blobs/{self.blob.digest}",
            {},
            digest=self.blob.digest,
            write_to=self._trial.directory,
            clients=clients,
            namespace=self.net["reader"].namespace,
        )

    async def tls_cost(self) -> TlsCost:
        """Send as many bytes as the blob has from seeder to reader, with the cluster key's TLS."""
        identity = NodeIdentity(ClusterKeyFile(Path(self._trial.key_flags[1])).keys)
        with http.entered(self.net["seeder"].namespace):
            listener = socket.create_server((self.net["seeder"].address, 0))
        with listener:
            with http.entered(self.net["reader"].namespace):
                receiver = socket.create_connection(listener.getsockname())
            sender, _ = listener.accept()
        size = self.blob.size
        send_s, receive_s = await asyncio.gather(
            asyncio.to_thread(_send, sender, identity.current_context(server=True), size),
            asyncio.to_thread(_receive, receiver, identity.current_context(server=False)),
        )
        return TlsCost(send_s, receive_s)


@asynccontextmanager
async def hosts(
    trial: Trial, size: int, *, images: int = 1, connection_rate: int = 0
) -> AsyncIterator[Hosts]:
    """The registry has ``images`` of one layer of ``size`` bytes; see `layout_registry`."""
    tags = ["latest", *(f"v{number}" for number in range(1, images))]
    layout = trial.directory / "images"
    by_tag = {tag: await asyncio.to_thread(random_image, layout, [size], seed=tag) for tag in tags}
    log = trial.directory / "registry.log"
    async with (
        network(["origin", "seeder", "reader"]) as net,
        layout_registry(
            by_tag, on=net["origin"], log=log, connection_rate=connection_rate
        ) as registry,
    ):
        yield Hosts(trial, net, registry, by_tag)


async def cpu_of(nodes: Sequence[Node], work: Awaitable[object]) -> list[Cpu]:
    """The CPU time of each node during ``work``, and afterwards until all are idle."""
    pids = [node.process.pid for node in nodes]
    total_before = {pid: cpu_seconds(pid) for pid in pids}
    loop_before = {pid: main_thread_cpu_seconds(pid) for pid in pids}
    await work
    await until_idle(pids)
    return [
        Cpu(cpu_seconds(pid) - total_before[pid], main_thread_cpu_seconds(pid) - loop_before[pid])
        for pid in pids
    ]


def _send(connection: socket.socket, context: SSLContext, size: int) -> float:
    buffer = memoryview(os.urandom(MIB))
    with context.wrap_socket(connection, server_side=True) as tls:
        before = time.thread_time()
        for offset in range(0, size, MIB):
            tls.sendall(buffer[: size - offset])
        return time.thread_time() - before


def _receive(connection: socket.socket, context: SSLContext) -> float:
    buffer = bytearray(MIB)
    with context.wrap_socket(connection) as tls:
        before = time.thread_time()
        while tls.recv_into(buffer):
            pass
        return time.thread_time() - before
