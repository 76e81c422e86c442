"""Hosts that start from copies of one data directory."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from eagle_node.api.client import ApiClient
from tests.support import MIB, http
from tests.support.fleet import until_converged
from tests.support.images import random_image
from tests.support.node import DEFAULT_PORT, UNMEASURED, Node, cluster_key, problems
from tests.support.process import run
from tests.support.pulls import blob_url, pull_blob
from tests.support.site import scripted_site, site
from tests.support.waiting import until_value

NEW_ID = "starts again with a new id"


async def id_of(node: Node) -> str:
    return str((await node.status())["node"]["id"])


@pytest.mark.slow
@pytest.mark.parametrize("join", ["mdns", "address"])
async def test_clones_become_one_cluster(tmp_path: Path, join: str) -> None:
    """The original keeps its id, although it has the highest address. All keep their caches."""
    image = random_image(tmp_path / "image", [MIB, MIB])
    cached, new = (layer.digest for layer in image.layers)
    flags = ("--role=auto", DEFAULT_PORT, UNMEASURED)
    async with site(tmp_path, *flags, image=image, hosts=["a", "b", "c"]) as here:
        target = f"--join={join if join == 'mdns' else here.net['c'].address}"
        original = await here.node("c", target)
        await pull_blob(original, cached)
        await until_converged(original)
        first_id = await id_of(original)
        await original.terminate()
        for name in "ab":
            shutil.copytree(tmp_path / "c" / "data", tmp_path / name / "data")
        await original.start()
        clones = await asyncio.gather(*(here.node(name, target) for name in "ab"))
        for clone in clones:
            await clone.until_logged("advertising", count=2, timeout=60)
        statuses = await until_converged(original, *clones)
        assert len({status["node"]["id"] for status in statuses}) == 3
        assert await id_of(original) == first_id
        nodes = (original, *clones)
        await asyncio.gather(*(pull_blob(node, blob) for node in nodes for blob in (cached, new)))
        assert await here.registry.blob_bytes() == {cached: MIB, new: MIB}
        assert not any("Traceback" in node.log() for node in nodes)


async def test_a_tracker_finds_a_clone_which_says_why_it_keeps_the_id(tmp_path: Path) -> None:
    """Roles are static. When the id can be written, the clone changes it and keeps its ports."""
    async with scripted_site(tmp_path, "--announce-interval=1", UNMEASURED) as here:
        tracker = await here.node("tracker")
        original = await here.node("original", *tracker.pins, host="127.0.0.3")
        first_id = await id_of(original)
        file = tmp_path / "clone" / "data" / "node-id"
        file.parent.mkdir(parents=True)
        shutil.copy(tmp_path / "original" / "data" / "node-id", file)
        await run(["mount", "--bind", str(file), str(file)])  # it cannot be replaced
        try:
            clone = await here.node("clone", *tracker.pins, host="127.0.0.2")
            status = await clone.until_status(lambda s: "repair the disk" in str(s["problems"]))
        finally:
            await run(["umount", str(file)])
        assert f"127.0.0.3:{original.port('peer')}" in problems(status)[0]["text"]
        await clone.until_logged(NEW_ID)
        assert (await http.get(f"{clone.proxy_url}/v2/")).status == 200
        await clone.until_logged("advertising", count=2)
        assert await id_of(clone) not in (first_id, "")
        assert await id_of(original) == first_id
        for node in (original, clone):
            await node.until_status(lambda status: not problems(status))
        assert await clone.terminate() == 0
        assert "Traceback" not in clone.log()


async def test_a_clone_ends_a_pull_from_its_cache_before_it_starts_again(tmp_path: Path) -> None:
    async with scripted_site(tmp_path, "--announce-interval=1", UNMEASURED) as here:
        tracker = await here.node("tracker")
        original = await here.node("original", *tracker.pins, host="127.0.0.3")
        digest = here.registry.add_random(32 * MIB)
        await pull_blob(original, digest)
        await original.until_cached(1)
        await original.terminate()
        shutil.copytree(tmp_path / "original" / "data", tmp_path / "clone" / "data")
        clone = await here.node("clone", *tracker.pins, host="127.0.0.2")
        async with http.client() as session, session.get(blob_url(clone, digest)) as response:
            await original.start()
            await clone.until_status(lambda s: "this node takes a new id" in str(s["problems"]))
            await asyncio.sleep(1)
            assert NEW_ID not in clone.log()
            assert await response.read() == here.registry.content(digest)
        await clone.until_logged("advertising", count=2)
        assert await id_of(clone) != await id_of(original)


async def test_a_clone_does_not_repeat_the_totals_of_its_original(tmp_path: Path) -> None:
    flags = (*cluster_key(tmp_path / "key"), "--announce-interval=1", UNMEASURED)
    async with scripted_site(tmp_path, *flags) as here:
        tracker = await here.node("tracker")
        original = await here.node("original", *tracker.pins, host="127.0.0.3")
        digest = here.registry.add_random(MIB)
        for _ in range(2):
            await pull_blob(original, digest)
        await original.terminate()
        shutil.copytree(tmp_path / "original" / "data", tmp_path / "clone" / "data")
        await original.start()
        await here.node("clone", *tracker.pins, host="127.0.0.2")
        async with ApiClient(tracker.api_url) as api:
            summary = await until_value(api.cluster, lambda found: len(found.nodes) == 3)
        assert (summary.served, summary.saved) == (2 * MIB, MIB)
