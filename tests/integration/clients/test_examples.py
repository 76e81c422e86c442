"""The example files for container runtimes, used as they stand by the real clients."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from tests.support.clients import Route, containerd, dockerd
from tests.support.clients.podman import podman, skopeo
from tests.support.images import files_image, push
from tests.support.netns import network
from tests.support.node import eagle_node
from tests.support.registry import docker_registry

EXAMPLES = Path(__file__).parents[3] / "examples"
HUB = "docker.io"
DEFAULT_PORT = "127.0.0.1:43002"
REFERENCE = f"{HUB}/library/app:latest"


async def test_clients_read_the_examples(tmp_path: Path) -> None:
    """On a host where a node listens on its default port, before a registry that is Docker Hub.

    All of them share the node's cache: the registry sends each blob to the first one only.
    """
    image = files_image(tmp_path / "image", [1 << 20])
    async with network(["host"]) as net:
        here = net["host"].namespace
        async with docker_registry(tmp_path / "registry", namespace=here) as registry:
            await push(image, registry, "library/app")
            flags = ("--registry", f"{HUB}={registry.url}", "--proxy-listen", DEFAULT_PORT)
            async with eagle_node(tmp_path / "node", *flags, namespace=here):
                await _containerd_reads_the_example(tmp_path, here, image.digest)
                await _podman_and_skopeo_read_the_example(tmp_path, here, image.digest)
                await _docker_reads_the_example(tmp_path, here, image.digest)
            assert await registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}


async def _containerd_reads_the_example(directory: Path, namespace: str, digest: str) -> None:
    """``_default/hosts.toml`` sends every registry's pulls through the node."""
    hosts = directory / "containerd" / "hosts" / "_default"
    hosts.mkdir(parents=True)
    shutil.copy(EXAMPLES / "containerd" / "hosts.toml", hosts)
    async with containerd(directory / "containerd", namespace=namespace) as client:
        assert await client.pull(REFERENCE) == digest


async def _podman_and_skopeo_read_the_example(directory: Path, namespace: str, digest: str) -> None:
    """The file of ``registries.conf.d`` names the registry in the mirror's path."""
    for factory in (podman, skopeo):
        async with factory(directory / factory.__name__, namespace=namespace) as client:
            own = directory / factory.__name__ / "registries.conf"
            shutil.copy(EXAMPLES / "podman" / "eagle-node.conf", own)
            assert await client.pull(REFERENCE) == digest


async def _docker_reads_the_example(directory: Path, namespace: str, digest: str) -> None:
    """The daemon that pulls through the node runs with the very mirrors of the example."""
    route = Route(name=HUB, mirror=DEFAULT_PORT)
    example = json.loads((EXAMPLES / "docker" / "daemon.json").read_text())
    async with dockerd(directory / "dockerd", route, namespace=namespace) as client:
        used = json.loads((directory / "dockerd" / "daemon.json").read_text())
        assert example.items() <= used.items()
        assert await client.pull(REFERENCE) == digest
