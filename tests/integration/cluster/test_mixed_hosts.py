"""Ten hosts, each with another unusual set-up, pull one cold image together."""

from __future__ import annotations

import asyncio
import json
import signal
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support import MIB, http
from tests.support.certificates import issue
from tests.support.clients.containerd import Containerd, containerd
from tests.support.fleet import until_converged_at
from tests.support.forward_proxy import forward_proxy
from tests.support.images import MANIFEST_TYPE, Image, push, random_image
from tests.support.netns import Network, network
from tests.support.node import DEFAULT_PORT, Node, cluster_key, eagle_node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, manifest_url, pull_blobs
from tests.support.registry import Registry, docker_registry
from tests.support.upload import upload_manifest

RATE = 10_000_000
"""Bits/s of each link but one."""
SLOW_RATE = RATE // 4
SHARED = (14 * MIB, 6 * MIB, 2 * MIB)
"""Bytes of the layers that the image has on both platforms."""
OWN = {"amd64": 2 * MIB, "arm64": MIB}
"""Bytes of the layer that it has on one alone."""
MAX_SLOWDOWN = 1.5
"""How much longer than the others a host may wait."""
FROZEN_S = 60.0
START_S = 300.0
"""Ten nodes start at once, on however busy a machine."""
PROXIED = "registry.corp.test"
"""The registry's name, which only the company's proxy can resolve."""
INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
HOSTS = (
    "plain",
    "late",  # has no address before its node has started
    "moving",  # gets another address
    "two",  # has a second interface, with the default route
    "proxied",  # reaches the registry through the company's proxy alone
    "ipv6",  # has no IPv4 address
    "arm64",  # pulls the image of that platform
    "slow",  # has a quarter of the others' rate
    "k3s",  # containerd reads what k3s writes
    "frozen",  # is paused for a minute before the pull
)


@pytest.mark.slow
@pytest.mark.timeout(1200)
async def test_ten_mixed_hosts_pull_an_image_together(tmp_path: Path) -> None:
    """The registry has a certificate of a private CA, and sends each blob once.

    No host delays another one. The slow host is compared with its own link.
    """
    images = await push_for_two_platforms(tmp_path)
    async with network([*HOSTS, "origin", "office"]) as net, AsyncExitStack() as stack:
        await net.add_ipv6()
        for name in HOSTS:
            await net.shape(name, SLOW_RATE if name == "slow" else RATE)
        registry, nodes = await start_all(tmp_path, net, stack)
        runtime = await stack.enter_async_context(
            containerd(tmp_path / "containerd", namespace=net["k3s"].namespace)
        )
        nodes["frozen"].process.signal(signal.SIGSTOP)
        await asyncio.gather(get_addresses(net), asyncio.sleep(FROZEN_S))
        moved = {"moving": "fd77::9:9"}
        running = {moved.get(n, net[n].ipv6): nodes[n] for n in HOSTS if n != "frozen"}
        await until_converged_at(running, timeout=START_S)
        assert not {"seeder", "tracker"} & {*(await nodes["slow"].status())["node"]["roles"]}
        nodes["frozen"].process.signal(signal.SIGCONT)

        began = time.monotonic()

        async def wait(name: str) -> float:
            if name == "k3s":
                await pull_as_k3s(runtime, nodes[name])
            else:
                await pull(nodes[name], "arm64" if name == "arm64" else "amd64")
            return time.monotonic() - began

        took = dict(zip(HOSTS, await asyncio.gather(*map(wait, HOSTS)), strict=True))
        sizes = {blob.digest: blob.size for image in images.values() for blob in image.blobs}
        assert await registry.blob_bytes() == sizes, took
        own_s = images["amd64"].size * 8 / SLOW_RATE
        assert took.pop("slow") <= MAX_SLOWDOWN * own_s, took
        assert max(took.values()) <= MAX_SLOWDOWN * min(took.values()), took


async def push_for_two_platforms(directory: Path) -> Mapping[str, Image]:
    """Fill a registry's directory; the image of each platform."""
    images = {
        platform: random_image(directory / platform, [*SHARED, own])
        for platform, own in OWN.items()
    }
    async with docker_registry(directory / "registry") as registry:
        for platform, image in images.items():
            await push(image, registry, REPOSITORY, tag=platform)
        entries = [
            {**image.manifest.to_json(), "platform": {"architecture": platform, "os": "linux"}}
            for platform, image in images.items()
        ]
        index = {"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": entries}
        await upload_manifest(
            registry, REPOSITORY, json.dumps(index).encode(), INDEX_TYPE, "latest"
        )
    return images


async def start_all(
    directory: Path, net: Network, stack: AsyncExitStack
) -> tuple[Registry, Mapping[str, Node]]:
    """The registry, the company's proxy, and a node on each host, which find each other."""
    origin, office = net["origin"], net["office"]
    tls = issue(directory / "authority", origin.ipv6, PROXIED)
    registry = await stack.enter_async_context(
        docker_registry(directory / "registry", host="::", namespace=origin.namespace, tls=tls)
    )
    port = registry.address.rpartition(":")[2]
    places = {PROXIED: f"{origin.address}:{port}"}
    proxy = await stack.enter_async_context(
        forward_proxy(places, host=office.address, namespace=office.namespace)
    )
    await net["late"].ip("address flush dev eth0")
    await net["ipv6"].ip("-4 address flush dev eth0")
    await net["proxied"].ip(f"route add blackhole {origin.ipv6}/128")
    await net["two"].ip("link add outside type bridge", "link set outside up")
    for own, gateway in (("10.99.0.1/24", "10.99.0.254"), ("fd99::1/64", "fd99::fe")):
        await net["two"].ip(f"address add {own} dev outside", f"route add default via {gateway}")
    key = cluster_key(directory / "key")  # without one, a waiting client costs a short range

    async def start(name: str) -> Node:
        host = f"[{origin.ipv6}]" if name != "proxied" else PROXIED
        config = directory / f"{name}.toml"
        config.write_text(
            f'[[registry]]\nname = "{NAME}"\nurl = "https://{host}:{port}"\n'
            f'ca-file = "{tls.authority}"\n'
        )
        others = [net[each].ipv6 for each in ("plain", "arm64") if each != name]
        node = eagle_node(
            directory / name,
            *("--config", str(config), "--role", "auto", DEFAULT_PORT, *key),
            *(flag for other in others for flag in ("--join", other)),
            *(("--https-proxy", f"http://{proxy.address}") if name == "proxied" else ()),
            host=net[name].ipv6,
            namespace=net[name].namespace,
            advertise=False,
            timeout=START_S,
        )
        return await stack.enter_async_context(node)

    nodes = dict(zip(HOSTS, await asyncio.gather(*map(start, HOSTS)), strict=True))
    reachable = {net[name].ipv6: nodes[name] for name in HOSTS if name != "late"}
    await until_converged_at(reachable, timeout=START_S)
    return registry, nodes


async def get_addresses(net: Network) -> None:
    """The late host gets its address, the moving one another."""
    late, moving = net["late"], net["moving"]
    await late.ip(f"address add {late.address}/16 dev eth0")
    await late.ip(f"address add {late.ipv6}/64 dev eth0 nodad")
    await moving.ip(f"address del {moving.ipv6}/64 dev eth0")
    await moving.ip("address add fd77::9:9/64 dev eth0 nodad")


async def pull(node: Node, platform: str) -> None:
    """As a runtime does: the index, the manifest of its platform, a few blobs at a time."""
    accept = {"Accept": f"{INDEX_TYPE}, {MANIFEST_TYPE}"}

    async def manifest(reference: str) -> Any:
        url = manifest_url(node, reference)
        answer = await http.request("GET", url, headers=accept, namespace=node.namespace)
        assert answer.status == 200, answer.text
        return answer.json()

    entries = (await manifest("latest"))["manifests"]
    own = next(each for each in entries if each["platform"]["architecture"] == platform)
    found = await manifest(own["digest"])
    await pull_blobs(node, [blob["digest"] for blob in (found["config"], *found["layers"])])


async def pull_as_k3s(runtime: Containerd, node: Node) -> None:
    """With the file that k3s makes of the node's entry in its ``registries.yaml``."""
    runtime.configure(
        "_default",
        f'[host."{node.proxy_url}/v2"]\ncapabilities = ["pull", "resolve"]\noverride_path = true\n',
    )
    await runtime.fetch(f"{NAME}/{REPOSITORY}:latest")
