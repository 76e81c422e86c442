"""Test networks have their rates, count bytes as the registry does, and leave nothing."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from tests.support import MIB, http
from tests.support.images import Image, files_image, push
from tests.support.netns import network
from tests.support.process import running
from tests.support.registry import Registry, docker_registry
from tests.support.waiting import until, until_value

OWNER = """
import asyncio
from tests.support.netns import network
async def main():
    async with network(["a"]) as net:
        print(net["a"].namespace, flush=True)
        await asyncio.sleep(600)
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Image:
    """One layer of 4 MiB."""
    return files_image(tmp_path_factory.mktemp("netns") / "image", [4 * MIB], compression=0)


async def _fetch(registry: Registry, image: Image, namespace: str) -> http.Download:
    blob = image.layers[0]
    url = f"{registry.url}/v2/app/blobs/{blob.digest}"
    return await http.download(url, digest=blob.digest, namespace=namespace)


async def test_a_handshake_takes_at_least_the_round_trip() -> None:
    async with network(["a", "b"], rtt_ms=200) as net:
        with http.entered(net["a"].namespace):
            server = socket.create_server((net["a"].address, 80))
        with server, http.entered(net["b"].namespace):
            started = time.monotonic()
            socket.create_connection(server.getsockname(), timeout=30).close()
            assert time.monotonic() - started >= 0.19


@pytest.mark.parametrize("name", ["cubic", "reno"])
async def test_connections_have_their_congestion_control(name: str) -> None:
    """Whatever the machine's own default is."""
    async with network(["a", "b"], congestion_control=name) as net:
        with http.entered(net["a"].namespace):
            server = socket.create_server((net["a"].address, 80))
        with server, http.entered(net["b"].namespace):
            client = socket.create_connection(server.getsockname())
        with client:
            used = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
    assert used.rstrip(b"\0").decode() == name


@pytest.mark.slow
async def test_link_has_its_rate_both_ways(tmp_path: Path, image: Image) -> None:
    """A download takes the time of the link's rate. On a busy machine some take longer."""
    rate = 40_000_000
    ideal_s = image.layers[0].size * 8 / rate
    async with network(["origin", "a"], rate=rate) as net:
        for server, reader in (("origin", "a"), ("a", "origin")):
            async with docker_registry(tmp_path / server, on=net[server]) as registry:
                await push(image, registry, "app")
                fetch = partial(_fetch, registry, image, net[reader].namespace)
                fetched = await until_value(fetch, lambda each: each.seconds < 1.3 * ideal_s)
            assert fetched.seconds > 0.95 * ideal_s


async def test_hosts_and_zone_borders_have_counters(tmp_path: Path, image: Image) -> None:
    """Bytes within a zone are counted at the hosts only; bytes between zones at the borders too."""
    size = image.layers[0].size
    async with network({"east": ["origin", "near"], "west": ["far"]}) as net:
        origin = net["origin"]
        async with docker_registry(tmp_path / "registry", on=origin) as registry:
            await push(image, registry, "app")
            await _fetch(registry, image, net["near"].namespace)
            local = await net.traffic()
            await _fetch(registry, image, net["far"].namespace)
            crossed = await net.traffic()
    assert local["near"].received > size > local["zone:east"].sent
    assert crossed["zone:east"].sent > size < crossed["zone:west"].received
    assert 2 * size < crossed["origin"].sent < 2.2 * size


async def test_the_registry_counts_ranges(tmp_path: Path, image: Image) -> None:
    """They count as requests of the blob, with the bytes that they sent."""
    blob = image.layers[0]
    async with docker_registry(tmp_path / "registry") as registry:
        await push(image, registry, "app")
        url = f"{registry.url}/v2/app/blobs/{blob.digest}"
        part = await http.download(url, headers={"Range": "bytes=0-99"}, status=206)
        assert (part.bytes, (await http.download(url)).bytes) == (100, blob.size)
        assert await registry.blob_requests() == {blob.digest: 2}
        assert await registry.blob_bytes() == {blob.digest: blob.size + 100}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGKILL])
async def test_namespaces_go_when_their_owner_dies(number: signal.Signals, tmp_path: Path) -> None:
    """However the owner of a network ends, the names of its namespaces go too."""
    async with running([sys.executable, "-c", OWNER], log=tmp_path / "owner.log") as owner:
        await owner.until_logged("-a")
        name, sleeper = owner.log().split()[0], ["sh", "-c", "echo inside; exec sleep 600"]
        async with running(sleeper, log=tmp_path / "sleep.log", namespace=name) as inside:
            await inside.until_logged("inside")
            os.kill(owner.pid, number)
            await owner.wait()
            await until(lambda: name not in os.listdir("/run/netns"))
            assert inside.status is None
