"""One wave: real nodes, clients and an origin on shaped links; pulls, faults and counters."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from eagle_node.common.tasks import background
from tests.bench import sink
from tests.bench.installed import until_elected
from tests.bench.usage import MachineMeter, metered, peak_rss_mib, touch_memory
from tests.bench.wave_faults import NO_ANSWER, Fault, faults
from tests.bench.wave_scenario import MBIT, SLOWNESS, Outcome, Pull, Scenario
from tests.support import http
from tests.support.cgroups import cpu_limit
from tests.support.clients.containerd import Containerd, containerd
from tests.support.clients.route import Route
from tests.support.images import MANIFEST_TYPE, Image, push, random_image
from tests.support.netns import Host, network
from tests.support.node import DEFAULT_PORT, Node, cluster_key
from tests.support.origin import NAME
from tests.support.process import CommandFailed
from tests.support.pulls import REPOSITORY
from tests.support.registry import Registry, docker_registry
from tests.support.site import Site

AT_ONCE = 4
"""Processes started at a time. More is no faster on two cores."""
ANNOUNCED_S = 2.5
"""Seconds after which a holder is known to the tracker."""
MAX_DIRECT_TIMES = 5
"""A pull times out after this multiple of the direct download plus 30 seconds."""
SETTLE_S = 2.0
"""Seconds after a wave for which the CPU time of nodes that are not yet idle counts."""
CORE_S_PER_IMAGE = 0.5
"""With a CPU limit it also gets the time in which its node has so much CPU time for each image."""


class PullFailed(Exception):
    """A client did not get the image, or not the right bytes."""


@dataclass(frozen=True, slots=True)
class Client:
    """Pulls the images once: with containerd, or else all layers at once by plain HTTP."""

    images: Mapping[str, Image]
    """By repository."""
    address: str
    """``host:port`` of a node's proxy, or of the origin."""
    namespace: str
    containerd: Containerd | None
    is_discarding: bool
    """Plain HTTP discards the bytes in the kernel, so the client costs little CPU time."""

    async def pull(self, pull: Pull, started: float) -> None:
        """Record the times in ``pull`` or raise `PullFailed`. ``started`` is the wave's start."""
        begun = time.monotonic()
        pull.started = begun - started
        try:
            async with asyncio.TaskGroup() as group:
                images = [group.create_task(self._pull_image(each)) for each in self.images]
        except ExceptionGroup as errors:
            raise PullFailed(first_line(errors)) from None
        if first_bytes := [at for image in images for at in image.result()]:
            pull.first_byte = min(first_bytes) - begun
        pull.finished = time.monotonic() - started

    async def _pull_image(self, repository: str) -> list[float]:
        """The time of each layer's first byte, if the client reports it."""
        if self.containerd:
            try:
                await self.containerd.fetch(f"{NAME}/{repository}:latest", timeout=3600)
            except CommandFailed as error:
                raise PullFailed(f"containerd: {str(error).splitlines()[-1]}") from None
            return []
        image = self.images[repository]
        base = f"http://{self.address}/v2/{repository}"
        if len(self.images) > 1 or (self.is_discarding and len(image.layers) > 1):
            await self._get(f"{base}/manifests/latest", image.digest, Accept=MANIFEST_TYPE)
        urls = {blob.digest: f"{base}/blobs/{blob.digest}" for blob in image.layers}
        if self.is_discarding:
            await self._discard_all(list(urls.values()))
            return []
        async with asyncio.TaskGroup() as group:
            layers = [group.create_task(self._get(url, digest)) for digest, url in urls.items()]
        return [layer.result() for layer in layers]

    async def verify(self) -> None:
        """Hash containerd's files, or the discarded layers once more, outside the timing."""
        if self.is_discarding:
            await replace(self, is_discarding=False).pull(Pull(node=""), time.monotonic())
        if self.containerd:
            images = self.images.values()
            wanted = {each.digest for image in images for each in (image.manifest, *image.blobs)}
            if missing := wanted - await asyncio.to_thread(self.containerd.stored):
                raise PullFailed(f"not in containerd's content store: {', '.join(sorted(missing))}")

    async def _get(self, url: str, digest: str, **headers: str) -> float:
        """The time of the first byte. Only the wave's deadline limits the wait."""
        begun = time.monotonic()
        got = await http.download(
            url, headers=headers, digest=digest, namespace=self.namespace, silence_s=None
        )
        return begun + got.first_byte_s

    async def _discard_all(self, urls: Sequence[str]) -> None:
        """Each gets a thread, because asyncio's own pool has too few for all hosts."""
        loop = asyncio.get_running_loop()
        threads = ThreadPoolExecutor(len(urls))
        downloads = [loop.run_in_executor(threads, self._discard, url) for url in urls]
        threads.shutdown(wait=False)
        await asyncio.gather(*downloads)

    def _discard(self, url: str) -> None:
        with http.entered(self.namespace):
            sink.get(url)


@dataclass(frozen=True, slots=True)
class _Counters:
    """Counters before or after a wave."""

    received: dict[str, int]
    """Bytes of TCP's payload into each zone."""
    origin_bytes: int
    origin_requests: int
    uploaded: dict[str, int]
    """Bytes that each live seeder has sent to peers, by its address."""
    term: int
    """The highest term of raft that a node knows."""
    epoch: int
    """The highest epoch of a lease. It counts the grants."""


class Wave:
    """The nodes of one wave, and their clients."""

    def __init__(
        self, scenario: Scenario, site: Site[Registry], images: Mapping[str, Image]
    ) -> None:
        self.scenario = scenario
        self._site = site
        self._images = images
        self.registry, self._net = site.registry, site.net
        self.nodes: list[Node] = []
        self._clients: list[Client] = []

    async def start(self) -> None:
        """Shape the links, and then start the nodes, as in production."""
        scenario = self.scenario
        await self._shape_origin()
        for index in range(scenario.nodes):
            rate = scenario.rate if scenario.sudden else scenario.rate_of(index)
            await self._net.shape(f"n{index}", int(rate * MBIT))
        for zone in range(scenario.zones) if scenario.border else ():
            await self._net.shape(f"zone:z{zone}", int(scenario.border * MBIT))
        await self._start_nodes()

        async def start_client(index: int) -> Client:
            name, address = f"n{index}", self.nodes[index].proxy_address
            return await self._client(f"{name}/client", self._net[name], address, self._site.stack)

        self._clients = await _in_batches(start_client, range(scenario.nodes))

    async def run(self, direct: Pull | None = None) -> Outcome:
        """The direct download, unless an earlier one is given, and then the wave."""
        scenario = self.scenario
        size = sum(layer.size for image in self._images.values() for layer in image.layers)
        direct = direct or await self.pull_directly()
        assert direct.took is not None
        if scenario.warm:
            await self._warm_up()
        for index in range(scenario.slow_from, scenario.nodes) if scenario.sudden else ():
            await self._net.shape(f"n{index}", int(scenario.rate_of(index) * MBIT))
        before = await self._counters()
        touched = self._site.directory / "touched"
        copies = scenario.nodes * (2 if scenario.runtime == "containerd" else 1)
        # One more copy is for sockets, and for the nodes' own memory.
        await asyncio.to_thread(touch_memory, touched, (copies + 1) * size)
        async with AsyncExitStack() as limits:
            if scenario.cores:
                for pid in self._live_pids():
                    await limits.enter_async_context(cpu_limit(scenario.cores, pid))
            meters = await limits.enter_async_context(metered(self._live_pids(), settle_s=SETTLE_S))
            if scenario.watched:
                await limits.enter_async_context(background(self._watch(), name="watch"))
            machine = MachineMeter()
            pulls = await self._pull_all(direct.took)
            busy_share = machine.busy_share()
        after = await self._counters()
        for pull, client in zip(pulls, self._clients, strict=True):
            try:
                if not pull.excluded and pull.finished is not None:
                    await client.verify()
            except PullFailed as error:
                pull.finished, pull.error = None, str(error)
        uploads = [count - before.uploaded.get(host, 0) for host, count in after.uploaded.items()]
        return Outcome(
            direct_s=direct.took,
            direct_first_byte_s=direct.first_byte,
            pulls=pulls,
            origin_copies=(after.origin_bytes - before.origin_bytes) / size,
            origin_requests=after.origin_requests - before.origin_requests,
            seeder_copies=max(uploads) / size if uploads else None,
            zone_copies={
                zone: (n - before.received[zone]) / size for zone, n in after.received.items()
            },
            cpu=[meter.used for meter in meters],
            busy_share=busy_share,
            peak_rss_mib=max(map(peak_rss_mib, self._live_pids()), default=0.0),
            elections=after.term - before.term if scenario.counts_elections else None,
            moved_leases=after.epoch - before.epoch if scenario.counts_elections else None,
        )

    async def _watch(self) -> None:
        node = self.nodes[-1]
        while True:
            with suppress(AssertionError, *NO_ANSWER):
                await node.status()
                for rollout in (await node.api("/v1/rollouts"))["rollouts"][:1]:
                    await node.api(f"/v1/rollouts/{rollout['id']}")
            await asyncio.sleep(1)

    async def _start_nodes(self) -> None:
        """Without elections the first node is seeder, and tracker unless that is killed."""
        scenario, first = self.scenario, self._net["n0"].address

        async def start(index: int, *flags: str) -> Node:
            zone = [f"--zone=z{scenario.zone_of(index)}"] if scenario.zones > 1 else []
            return await self._site.node(f"n{index}", *zone, *flags, program=scenario.program)

        others: Sequence[str]
        if scenario.elected:
            others = ("--role=auto", f"--join={first}", DEFAULT_PORT)
            self.nodes.append(await start(0, *others))
        elif scenario.kill_tracker:
            second = f"http://{self._net['n1'].address}"
            pins = (f"--seeder={first}", f"--tracker={second}")
            self.nodes.append(await start(0, "--role=proxy,peer,seeder", DEFAULT_PORT, *pins))
            self.nodes.append(await start(1, "--role=proxy,peer,tracker", DEFAULT_PORT, *pins))
            others = ("--role=proxy,peer", *pins)
        else:
            self.nodes.append(await start(0))
            others = self.nodes[0].pins
        rest = range(len(self.nodes), scenario.nodes)
        self.nodes += await _in_batches(lambda index: start(index, *others), rest)
        if scenario.elected:
            await until_elected(self.nodes)

    async def _client(self, name: str, host: Host, address: str, stack: AsyncExitStack) -> Client:
        daemon = None
        if self.scenario.runtime == "containerd":
            route, directory = Route(name=NAME, mirror=address), self._site.directory / name
            started = containerd(directory, route, namespace=host.namespace)
            daemon = await stack.enter_async_context(started)
        is_discarding = self.scenario.runtime == "discard"
        return Client(self._images, address, host.namespace, daemon, is_discarding)

    async def pull_directly(self) -> Pull:
        """Download directly from the origin with the same client. A failure is a setup error."""
        pull = Pull(node="n1" if self.scenario.nodes > 1 else "n0")
        async with AsyncExitStack() as stack:
            client = await self._client(
                "direct", self._net[pull.node], self.registry.address, stack
            )
            await client.pull(pull, time.monotonic())
            await client.verify()
        return pull

    async def _shape_origin(self) -> None:
        await self._net.shape(
            "origin", int((self.scenario.origin_rate or self.scenario.rate) * MBIT)
        )

    async def _warm_up(self) -> None:
        """Pull the image to the first node, with its link and the origin's unshaped."""
        await self._net.shape("n0", None)
        await self._net.shape("origin", None)
        await self._clients[0].pull(Pull(node="n0"), time.monotonic())
        await asyncio.sleep(ANNOUNCED_S)
        await self._net.shape("n0", int(self.scenario.rate_of(0) * MBIT))
        await self._shape_origin()

    async def _pull_all(self, direct_s: float) -> list[Pull]:
        """Pull on all nodes, and kill or freeze some meanwhile."""
        scenario, started = self.scenario, time.monotonic()
        pulls = [Pull(node=f"n{index}") for index in range(scenario.nodes)]
        pulls[0].excluded = "warm" if scenario.warm else ""
        timeout_s = 30 + MAX_DIRECT_TIMES * direct_s * (SLOWNESS if scenario.slow else 1)
        if scenario.cores:
            timeout_s += scenario.images * CORE_S_PER_IMAGE / scenario.cores

        async def pull(index: int) -> None:
            if pulls[index].excluded:
                return
            await asyncio.sleep(started + scenario.delay_s(index, direct_s) - time.monotonic())
            try:
                async with asyncio.timeout(timeout_s):
                    await self._clients[index].pull(pulls[index], started)
            except TimeoutError:
                pulls[index].error = f"not done after {timeout_s:.0f} s"
            except PullFailed as error:
                pulls[index].error = str(error)

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(pull(index)) for index in range(scenario.nodes)]
            digest = self._images[REPOSITORY].layers[0].digest
            async for fault, index in faults(scenario, self.nodes, digest, direct_s):
                pulls[index].excluded, process = fault.value, self.nodes[index].process
                tasks[index].cancel()
                if fault is Fault.FREEZE:
                    process.signal(signal.SIGSTOP)
                else:
                    await process.kill()
        return pulls

    async def _counters(self) -> _Counters:
        links = await self._net.traffic()
        sent = await self.registry.blob_bytes()
        requests = len(await self.registry.accesses())
        zones = {n: link.received_payload for n, link in links.items() if n.startswith("zone:z")}
        uploaded = await self._uploads_of_seeders()
        term, epoch = await self._term_and_epoch() if self.scenario.counts_elections else (0, 0)
        return _Counters(zones, sum(sent.values()), requests, uploaded, term, epoch)

    async def _uploads_of_seeders(self) -> dict[str, int]:
        uploaded = {}
        for node in self.nodes:
            with suppress(*NO_ANSWER):
                status = await asyncio.wait_for(node.status(), 5)
                if "seeder" in status["node"]["roles"]:
                    uploaded[node.host] = status["traffic"]["peer_upload_bytes"]
        return uploaded

    async def _term_and_epoch(self) -> tuple[int, int]:
        clusters = [(await node.status())["cluster"] for node in self.nodes]
        epochs = [lease["epoch"] for each in clusters for lease in each["leases"]]
        return max(each["term"] for each in clusters), max(epochs)

    def _live_pids(self) -> list[int]:
        return [node.process.pid for node in self.nodes if node.process.status is None]


@asynccontextmanager
async def prepared_wave(
    scenario: Scenario, directory: Path, given: Image | None = None
) -> AsyncIterator[Wave]:
    """The network, the origin with the image, nodes and clients, all ready.

    A ``given`` image takes the place of one with the scenario's sizes.
    """
    zones = {"origin": ["origin"]}
    for index in range(scenario.nodes):
        zones.setdefault(f"z{scenario.zone_of(index)}", []).append(f"n{index}")
    async with (
        network(zones, rtt_ms=scenario.rtt, congestion_control=scenario.congestion_control) as net,
        docker_registry(directory / "origin", on=net["origin"]) as registry,
        AsyncExitStack() as stack,
    ):
        images = {}
        for number in range(scenario.images):
            repository = f"{REPOSITORY}{number or ''}"
            layout = directory / f"image{number}"
            seed = f"a{number or ''}"
            if given is None:
                image = await asyncio.to_thread(random_image, layout, scenario.sizes, seed=seed)
            else:
                image = given
            await push(image, registry, repository)
            images[repository] = image
        key = cluster_key(directory / "cluster.key") if scenario.key else ()
        flags = ("--default-registry", NAME, *key, *scenario.flags)
        wave = Wave(scenario, Site(directory, registry, flags, stack, net), images)
        await wave.start()
        try:
            yield wave
        finally:  # their data is discarded, and frozen nodes need SIGKILL
            await asyncio.gather(*map(Node.kill, wave.nodes))


def first_line(error: BaseException) -> str:
    """The first line of an error, or of the first one in a group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {error}".splitlines()[0]


async def _in_batches[T](start: Callable[[int], Coroutine[Any, Any, T]], indices: range) -> list[T]:
    tasks = []
    for first in range(0, len(indices), AT_ONCE):
        async with asyncio.TaskGroup() as group:
            tasks += [group.create_task(start(index)) for index in indices[first:][:AT_ONCE]]
    return [task.result() for task in tasks]
