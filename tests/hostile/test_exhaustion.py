"""Nobody makes a node grow without bound, and an honest pull succeeds meanwhile.

All attackers run as the honest client's user and on its host, so the node cannot tell them from it.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from time import monotonic

import pytest
from yarl import URL

from eagle_node.common.tasks import background
from eagle_node.common.values import digest_of
from tests.bench.usage import peak_rss_mib
from tests.hostile import floods
from tests.support import MIB, ROOT, http
from tests.support.fleet import until_converged
from tests.support.node import ELECTED, Node, cluster_key, problems
from tests.support.origin import Origin
from tests.support.pulls import blob_url, manifest_url, pull_blob, traffic
from tests.support.registry import free_port
from tests.support.site import Site, scripted_site

MAX_MIB = 300
MAX_THREADS = 200


class Usage:
    """The most that a node has had of threads, and of memory with its files in memory."""

    def __init__(self, node: Node) -> None:
        self._pid = node.process.pid
        self.threads = 0
        self.mib = 0.0

    async def follow(self) -> None:
        """Measure until cancelled."""
        while True:
            self.threads = max(self.threads, len(os.listdir(f"/proc/{self._pid}/task")))
            self.mib = max(self.mib, peak_rss_mib(self._pid) + self._memory_files() / MIB)
            await asyncio.sleep(0.2)

    def _memory_files(self) -> int:
        total = 0
        for each in os.scandir(f"/proc/{self._pid}/fd"):
            with suppress(OSError):
                total += each.stat().st_blocks * 512 if "memfd:" in os.readlink(each) else 0
        return total


@asynccontextmanager
async def attacked(here: Site[Origin], kinds: Iterable[str], *flags: str) -> AsyncIterator[Node]:
    """A node with a key, under these floods during the block. It must keep its bounds."""
    port = free_port()
    hostile = f"--registry={floods.REGISTRY}=http://127.0.0.1:{port}"
    node = await here.node("node", *ELECTED, hostile, *flags)
    large = here.registry.add_random(32 * MIB)
    await pull_blob(node, large)
    ports = map(str, (port, node.port("peer"), node.port("proxy")))
    argv = (sys.executable, "-m", floods.__name__, *ports, URL(blob_url(node, large)).raw_path_qs)
    usage = Usage(node)
    async with background(usage.follow(), name="usage"):
        attacker = await asyncio.create_subprocess_exec(
            *argv, *kinds, cwd=ROOT, stdout=asyncio.subprocess.PIPE
        )
        try:
            assert attacker.stdout is not None
            assert floods.STARTED in (await attacker.stdout.readline()).decode()
            yield node
            assert attacker.returncode is None
        finally:
            with suppress(ProcessLookupError):
                attacker.kill()
            await attacker.communicate()
            print(f"at most {usage.mib:.0f} MiB and {usage.threads} threads")
    assert usage.mib < MAX_MIB
    assert usage.threads < MAX_THREADS
    assert "Traceback" not in node.log()


async def pull_new_image(registry: Origin, node: Node, number: int) -> None:
    """Pull a manifest and a layer that no node has, without a retry."""
    layer = registry.add_random(2 * MIB, seed=f"honest {number}")
    manifest = b'{"schemaVersion": 2, "annotations": {"number": "%d"}}' % number
    registry.add_manifest(f"v{number}", manifest)
    await http.download(manifest_url(node, f"v{number}"), digest=digest_of(manifest))
    await pull_blob(node, layer)
    registry.remove(layer)


async def test_a_node_keeps_its_bounds_while_a_stranger_a_client_and_an_origin_do_their_worst(
    tmp_path: Path,
) -> None:
    async with (
        scripted_site(tmp_path, *cluster_key(tmp_path / "key")) as here,
        attacked(here, floods.KINDS) as node,
    ):
        until = monotonic() + 60
        for number in count():
            assert await http.answers(f"{node.api_url}/healthz")
            await pull_new_image(here.registry, node, number)
            if monotonic() > until:
                break
            await asyncio.sleep(1)
        await node.until_status(lambda status: "have used up their" in str(problems(status)))


@pytest.mark.slow
async def test_a_member_joins_and_pulls_beside_a_strangers_handshakes(tmp_path: Path) -> None:
    async with (
        scripted_site(tmp_path, *cluster_key(tmp_path / "key")) as here,
        attacked(here, floods.STRANGER) as node,
    ):
        digest = here.registry.add_random(3 * MIB)
        await pull_blob(node, digest)
        join = f"--join=127.0.0.1:{node.port('peer')}"
        member = await here.node("member", "--role=auto", "--exclude-role=seeder,tracker", join)
        await until_converged(node, member, excluded=1)
        await pull_blob(member, digest)
        assert (await traffic(member))["registry_bytes"] == 0


@pytest.mark.slow
async def test_windows_in_memory_are_bounded_while_the_disk_is_full(tmp_path: Path) -> None:
    kinds = ("terabyte blobs", "large blobs", "unread blob")
    async with (
        scripted_site(tmp_path, *cluster_key(tmp_path / "key")) as here,
        attacked(here, kinds, "--cache-reserve=100TiB") as node,
    ):
        for number in range(3):
            await pull_new_image(here.registry, node, number)
