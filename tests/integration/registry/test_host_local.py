"""Registries whose name means another one on each host."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support import http
from tests.support.images import MANIFEST_TYPE, Image, push, random_image
from tests.support.netns import Host, network
from tests.support.node import Node, eagle_node
from tests.support.pulls import REPOSITORY, blob_url, manifest_url
from tests.support.registry import docker_registry

NAME = "localhost:5000"


@asynccontextmanager
async def host_with_registry(
    directory: Path, host: Host, *flags: str
) -> AsyncIterator[tuple[Node, Image]]:
    """A node beside a registry on loopback, and the image that this registry has."""
    image = random_image(directory / "image", [64 << 10], seed=host.name)
    async with docker_registry(directory / "registry", namespace=host.namespace) as registry:
        await push(image, registry, REPOSITORY)
        async with eagle_node(
            directory,
            *("--registry", f"{NAME}={registry.url}", *flags),
            host=host.address,
            namespace=host.namespace,
        ) as node:
            yield node, image


async def test_localhost_is_the_host_that_asks(tmp_path: Path) -> None:
    """Each host gets the image of its own registry, though a seeder knows one of that name."""
    async with (
        network(["a", "b"]) as net,
        host_with_registry(tmp_path / "a", net["a"]) as (seeder, first),
        host_with_registry(tmp_path / "b", net["b"], *seeder.pins) as (peer, second),
    ):
        for node, image in ((seeder, first), (peer, second)):
            accept = {"Accept": MANIFEST_TYPE}
            for url, digest in (
                (manifest_url(node, "latest", ns=NAME), image.digest),
                (blob_url(node, image.layers[0].digest, ns=NAME), image.layers[0].digest),
            ):
                await http.download(url, digest=digest, headers=accept, namespace=node.namespace)
