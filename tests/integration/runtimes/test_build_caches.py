"""BuildKit's caches through a node. It needs ``python -m tests.support.go_program``."""

from __future__ import annotations

import tarfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.integration.catalog.commands import command, imported
from tests.support import KIB, MIB, http, write
from tests.support.clients.route import short_directory
from tests.support.go_program import BUILDKIT
from tests.support.images import MANIFEST_TYPE, files_image, push
from tests.support.layers import random_bytes
from tests.support.node import ELECTED, UNMEASURED, Node, cluster_key, eagle_node
from tests.support.process import run, running
from tests.support.pulls import REPOSITORY, manifest_url, pull_blob
from tests.support.registry import Registry, docker_registry
from tests.support.waiting import until_value

pytestmark = pytest.mark.slow

DOCKERFILE = """\
FROM scratch AS builder
COPY toolchain program /
FROM scratch
COPY --from=builder /program /
"""
CONFIG = """\
[worker.oci]
snapshotter = "native"
[worker.containerd]
enabled = false
[registry."{node}"]
http = true
[registry."{registry}"]
http = true
mirrors = ["{node}"]
"""


@dataclass(frozen=True, slots=True)
class Builder:
    """A buildkitd with a node as its mirror, and a context whose first stage is large."""

    directory: Path
    socket: Path
    registry: Registry
    node: Node

    @property
    def cache(self) -> str:
        """The name of the cache at the registry."""
        return f"{self.registry.address}/{REPOSITORY}:cache"

    async def build(self, cache_flag: str) -> bool:
        """Build without a local cache. Returns whether the first stage was cached."""
        context, out = self.directory / "context", self.directory / "out.tar"
        buildctl = [str(BUILDKIT["buildctl"].path), f"--addr=unix://{self.socket}"]
        sources = (f"--local=context={context}", f"--local=dockerfile={context}")
        await run([*buildctl, "prune", "--all"])
        argv = [*buildctl, "build", "--frontend=dockerfile.v0", "--progress=plain", *sources]
        done = await run([*argv, f"--output=type=tar,dest={out}", cache_flag])
        with tarfile.open(out) as tar:
            assert tar.getnames() == ["program"]
        return "CACHED" in done.stderr


@pytest.fixture(params=["image-manifest=true", "image-manifest=false"])
async def builder(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Builder]:
    """The registry has its cache, with all stages."""
    write(tmp_path / "context/Dockerfile", DOCKERFILE)
    write(tmp_path / "context/program", "program")
    (tmp_path / "context/toolchain").write_bytes(random_bytes(8 * MIB, "toolchain"))
    async with AsyncExitStack() as stack:
        registry = await stack.enter_async_context(docker_registry(tmp_path / "registry"))
        flags = [*registry.flags, f"--registry={registry.address}={registry.url}"]
        flags += [*ELECTED, UNMEASURED, *cluster_key(tmp_path / "key")]
        node = await stack.enter_async_context(eagle_node(tmp_path / "node", *flags))
        tables = CONFIG.format(registry=registry.address, node=node.proxy_address)
        config = write(tmp_path / "buildkitd.toml", tables)
        socket = stack.enter_context(short_directory()) / "buildkitd.sock"
        argv = [str(BUILDKIT["buildkitd"].path), f"--config={config}", f"--addr=unix://{socket}"]
        argv += [f"--root={tmp_path}/root", f"--otel-socket-path={socket}.otel"]
        log = tmp_path / "buildkitd.log"
        await stack.enter_async_context(running(argv, log=log, ready=socket.exists))
        made = Builder(tmp_path, socket, registry, node)
        export = f"type=registry,ref={made.cache},mode=max,{request.param}"
        assert not await made.build(f"--export-cache={export}")
        yield made


async def test_the_registry_sends_only_the_layers_that_a_build_needs(
    tmp_path: Path, builder: Builder
) -> None:
    """Prefetches run in order, so those of a later image come after any of the cache."""
    later = files_image(tmp_path / "later", [MIB, MIB])
    await push(later, builder.registry, REPOSITORY)
    assert await builder.build(f"--import-cache=type=registry,ref={builder.cache}")
    await http.get(manifest_url(builder.node, later.digest), headers={"Accept": MANIFEST_TYPE})
    await pull_blob(builder.node, later.layers[0].digest)
    await until_value(builder.registry.blob_bytes, lambda sent: later.layers[1].digest in sent)
    assert sum((await builder.registry.blob_bytes()).values()) < later.size + 10 * KIB


async def test_a_build_uses_a_cache_that_was_preheated_downloaded_or_imported(
    tmp_path: Path, builder: Builder
) -> None:
    node, layout = builder.node, tmp_path / "layout"
    await command(node, "preheat", builder.cache)
    sent = await builder.registry.blob_bytes()
    assert sum(sent.values()) > MIB
    await command(node, "get", builder.cache, "-o", layout)
    assert await builder.build(f"--import-cache=type=local,src={layout},tag=cache")
    renamed = f"{builder.registry.address}/only/imported:cache"
    await imported(node, layout, renamed)
    assert await builder.build(f"--import-cache=type=registry,ref={renamed}")
    assert await builder.registry.blob_bytes() == sent
