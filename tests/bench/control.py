"""One tracker under the load of a whole site: announcements, look-ups, a restart.

    python -m tests.bench.control --nodes 100000 --store postgresql

Agents in this process call a real tracker. First every node announces its blobs, and the tracker
restarts. Then each kind of call runs alone, without a pause. Then they run together, at the pace of
a live site. The baseline is the bare database with the tracker's query.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import random
import re
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median, quantiles

from msgspec import Raw

from eagle_node.common.values import Digest, NodeId, digest_of
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile
from eagle_node.tracker.messages import HeldBlob, NodeInfo, encode
from eagle_node.tracker.nodes import location_of
from eagle_node.tracker.postgres import PostgresEngine
from eagle_node.tracker.state import announce_interval_s
from eagle_node.tracker.tables import Engine, SqlConnection, SqliteEngine, blob_keys, find_holders
from tests.bench.report import Limit, Report, bench
from tests.bench.usage import cpu_seconds, peak_rss_mib
from tests.support import http
from tests.support.node import Node, cluster_key, eagle_node
from tests.support.postgres import postgres

LAYERS = 10
IMAGES_PER_NODE = 20
SIZE = 4 << 20
CHURN_PER_S = 0.01 / 60
"""The share of the nodes that is replaced."""
CHANGES_PER_S = 1 / 1000
"""The share of the nodes that gets a blob and evicts one."""
_MAX_BACKLOG = 6_000_000
"""Agents pause above this queue, so the tracker defers none of them."""
Call = Callable[[bytes], Awaitable[bytes]]


class Site:
    """As many images as nodes. All nodes hold image 0, and 19 random ones: 200 blobs."""

    def __init__(self, nodes: int) -> None:
        self.nodes = nodes
        self._images = [
            Raw(encode([_held(_layer(image, n)) for n in range(LAYERS)])[1:-1])
            for image in range(nodes)
        ]
        self._checksums: dict[int, int] = {}

    def node(self, number: int) -> NodeInfo:
        """In one of three zones, 40 to a rack."""
        return NodeInfo(
            node_id=NodeId(digest_of(b"%d" % number)[-32:]),
            host=f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}",
            port=14301,
            zone=f"zone-{number // 40 % 3}",
            rack=f"rack-{number // 40}",
        )

    def any_node(self) -> int:
        return random.randrange(self.nodes)

    def any_blob(self) -> Digest:
        """One in twenty is held by all nodes."""
        image = self.any_node() if random.randrange(IMAGES_PER_NODE) else 0
        return _layer(image, random.randrange(LAYERS))

    def look_up(self, digest: Digest | None = None) -> bytes:
        near = self.node(self.any_node()).node_id
        path = f"/v1/holders/{digest or self.any_blob()}?group=&near={near}"
        return f"GET {path} HTTP/1.1\r\nHost: t\r\n\r\n".encode()

    def full(self, number: int) -> bytes:
        self._checksums[number] = 1
        return self._post(
            number, replaces_all=True, blobs=[self._images[n] for n in self._held(number)]
        )

    def keepalive(self) -> bytes:
        return self._post(self.any_node())

    def change(self) -> bytes:
        previous = self._checksums[number := self.any_node()]
        self._checksums[number] += 1
        evicted = _layer(self._held(number)[1], previous % LAYERS)
        held = [_held(self.any_blob())]
        return self._post(number, previous=previous, blobs=held, removed=[evicted])

    def churn(self) -> Iterator[bytes]:
        """In turns, a node stops and a new one starts."""
        for number in itertools.count():
            self._checksums[number] = 0
            yield self._post(number, replaces_all=True)
            yield self.full(self.nodes + number)

    def _held(self, number: int) -> list[int]:
        return [0, *random.Random(number).sample(range(1, self.nodes), IMAGES_PER_NODE - 1)]

    def _post(self, number: int, **fields: object) -> bytes:
        fields |= {"checksum": self._checksums[number], "summary": "s" * 300}
        body = encode({"node": self.node(number), **fields})
        head = "POST /v1/announce HTTP/1.1\r\nHost: t\r\nContent-Type: application/json\r\n"
        return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


def _layer(image: int, number: int) -> Digest:
    return digest_of(b"%d/%d" % (image, number))


def _held(digest: Digest) -> HeldBlob:
    return HeldBlob(digest=digest, size=SIZE)


class Agents:
    """Minimal HTTP clients of one tracker. Methods return the seconds that each call took."""

    def __init__(self, tracker: Node, connections: int, tls: ssl.SSLContext | None) -> None:
        self.tracker, self._connections, self._tls = tracker, connections, tls

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Call]:
        port = self.tracker.port("tracker")
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=self._tls)

        async def call(request: bytes) -> bytes:
            writer.write(request)
            head = await reader.readuntil(b"\r\n\r\n")
            length = int(head.partition(b"Content-Length:")[2].partition(b"\r\n")[0])
            body = await reader.readexactly(length)
            assert head.startswith(b"HTTP/1.1 200"), body
            return body

        try:
            yield call
        finally:
            writer.close()

    async def call_once(self, request: bytes) -> bytes:
        """On a new connection, as a node does that calls every few minutes."""
        async with self.connect() as call:
            return await call(request)

    async def saturate(self, requests: Iterator[bytes]) -> list[float]:
        """All connections call without a pause."""
        times: list[float] = []

        async def agent() -> None:
            async with self.connect() as call:
                for request in requests:
                    begun = time.perf_counter()
                    await call(request)
                    times.append(time.perf_counter() - begun)

        await asyncio.gather(*(agent() for _ in range(self._connections)))
        return times

    async def pace(self, requests: Iterator[bytes], per_s: float, *, reuse: bool) -> list[float]:
        """Calls are due at random moments, and their time counts from then."""
        times: list[float] = []

        async def agent() -> None:
            async with self.connect() as call:
                due = time.perf_counter()
                while True:
                    due += random.expovariate(per_s / agents)
                    await asyncio.sleep(due - time.perf_counter())
                    if (request := next(requests, None)) is None:
                        return
                    await (call if reuse else self.call_once)(request)
                    times.append(time.perf_counter() - due)

        agents = 1 + int(per_s / 10)
        await asyncio.gather(*(agent() for _ in range(agents)))
        return times

    async def until_queued(self, holdings: int) -> None:
        """Wait until the tracker has at most so many holdings left to write."""
        while True:
            metrics = (await http.get(f"{self.tracker.api_url}/metrics", auto_decompress=True)).body
            if float(re.findall(rb"\neagle_tracker_queued_holdings (\S+)", metrics)[0]) <= holdings:
                return
            await asyncio.sleep(0.2)


def during(seconds: float, requests: Iterator[bytes]) -> Iterator[bytes]:
    end = time.perf_counter() + seconds
    return itertools.takewhile(lambda _: time.perf_counter() < end, requests)


async def fill(agents: Agents, site: Site, look_ups: Iterator[bytes]) -> dict[str, float]:
    """Every node announces its blobs for the first time; ends when all are in the database."""

    async def announce() -> None:
        for first in range(0, site.nodes, 5000):
            await agents.until_queued(_MAX_BACKLOG)
            await agents.saturate(map(site.full, range(first, min(site.nodes, first + 5000))))
        await agents.until_queued(0)

    begun, filling = time.perf_counter(), asyncio.create_task(announce())
    meanwhile = itertools.takewhile(lambda _: not filling.done(), look_ups)
    timing = asyncio.create_task(agents.pace(meanwhile, 100, reuse=True))
    await filling
    return {
        "first_announces_per_s": site.nodes / (time.perf_counter() - begun),
        "look_ups_meanwhile_p99_ms": _p99_ms(await timing),
    }


async def restart(agents: Agents, site: Site) -> float:
    """Seconds from the start of the process to the first right answer."""
    await agents.tracker.kill()
    begun = time.perf_counter()
    await agents.tracker.start()
    assert (await agents.call_once(site.look_up(_layer(0, 0)))).count(b"peer") == 16
    return time.perf_counter() - begun


async def load(
    agents: Agents, site: Site, look_ups: Iterator[bytes], seconds: float, live_per_s: int
) -> dict[str, float]:
    """Each kind of call alone, then all at the pace of the site."""
    result, pid = {}, agents.tracker.process.pid
    keepalives = iter(site.keepalive, b"")
    empty = itertools.repeat(b"GET /healthz HTTP/1.1\r\nHost: t\r\n\r\n")
    repeated = map(site.full, iter(site.any_node, -1))
    await agents.saturate(during(seconds, look_ups))  # warms the caches
    kinds = {"look_ups": look_ups, "repeated_announces": repeated, "empty_requests": empty}
    for name, calls in kinds.items():
        before, times = cpu_seconds(pid), await agents.saturate(during(seconds, calls))
        result[f"{name}_per_s"] = len(times) / seconds
        result[f"{name}_p99_ms"] = _p99_ms(times)
        result[f"{name}_cpu_us"] = (cpu_seconds(pid) - before) / len(times) * 1e6
    await agents.until_queued(0)
    others = [
        (keepalives, site.nodes / announce_interval_s(site.nodes, 15) / 0.8),
        (iter(site.change, b""), site.nodes * CHANGES_PER_S),
        (site.churn(), 2 * site.nodes * CHURN_PER_S),
    ]
    before, seconds = cpu_seconds(pid), 3 * seconds

    async def announce() -> None:
        await asyncio.gather(
            *(agents.pace(during(seconds, calls), per_s, reuse=False) for calls, per_s in others)
        )

    # The announcing agents have their own event loop, or look-ups would wait for their handshakes.
    times, _ = await asyncio.gather(
        agents.pace(during(seconds, look_ups), live_per_s, reuse=True),
        asyncio.to_thread(asyncio.run, announce()),
    )
    cores = (cpu_seconds(pid) - before) / seconds
    return result | {
        "live_look_ups_median_ms": median(times) * 1000,
        "live_look_ups_p99_ms": _p99_ms(times),
        "live_cores": cores,
    }


async def bare(engine: Engine, site: Site) -> float:
    """Look-ups per second of the database alone, one at a time."""
    blobs = blob_keys(site.any_blob() for _ in range(10_000))
    wanted = [(blob, location_of(site.node(site.any_node()))) for blob in blobs]

    def ask(connection: SqlConnection) -> float:
        begun = time.perf_counter()
        found = sum(len(find_holders(connection, [each])[0]) for each in wanted)
        assert found > 18 * len(wanted), "holdings are missing"
        return len(wanted) / (time.perf_counter() - begun)

    async with engine:
        return await engine.read(ask)


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    site, flags, tls = Site(options.nodes), ["--announce-interval", "3600"], None
    look_ups = itertools.cycle([site.look_up() for _ in range(100_000)])
    gc.freeze()
    if options.cluster_key:
        flags += cluster_key(key := directory / "key")
        tls = NodeIdentity(ClusterKeyFile(key).keys).ssl_context(server=False)
    async with AsyncExitStack() as stack:
        engine: Engine = SqliteEngine(directory / "data" / "tracker.sqlite")
        if options.store == "postgresql":
            database = postgres("shared_buffers=4GB", "max_wal_size=8GB")
            url = (await stack.enter_async_context(database)).url()
            engine, flags = PostgresEngine(url), [*flags, "--tracker-store", url]
        tracker = await stack.enter_async_context(eagle_node(directory, *flags))
        agents = Agents(tracker, options.connections, tls)
        result = await fill(agents, site, look_ups)
        peak = peak_rss_mib(tracker.process.pid)
        baseline = await bare(engine, site)
        result["restart_s"] = await restart(agents, site)
        result |= await load(agents, site, look_ups, options.seconds, options.look_ups)
        result["peak_rss_mib"] = max(peak, peak_rss_mib(tracker.process.pid))
    return Report(
        parameters={"nodes": site.nodes, "store": options.store, "cluster_key": tls is not None},
        limit=Limit("look-ups by the bare database", baseline, "1/s"),
        baseline={"look_ups_per_s": baseline},
        result=result,
        ratio=baseline / result["look_ups_per_s"],
    )


def _p99_ms(times: Sequence[float]) -> float:
    return quantiles(times, n=100, method="inclusive")[98] * 1000


if __name__ == "__main__":
    bench(
        measure,
        nodes=(10_000, "with 200 blobs each"),
        connections=(16, "that call without a pause"),
        seconds=(5.0, "for each kind of call"),
        look_ups=(1000, "per second, in the live site"),
        store=("sqlite", "or postgresql"),
        cluster_key=(True, "all calls use TLS"),
    )
