"""What a cluster with hundreds of imports sends for them."""

from __future__ import annotations

import asyncio
import io
import math
from collections.abc import AsyncIterator, Iterable
from functools import partial
from pathlib import Path

import aiohttp
import msgspec
import pytest

from eagle_node.api.routes import SOCKET_FILE
from eagle_node.catalog.contents import model_content
from eagle_node.catalog.messages import UPLOAD_PATH, Upload, UploadedName
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import digest_of
from tests.integration.catalog.commands import holders
from tests.support import MIB
from tests.support.fleet import until_converged
from tests.support.node import DEFAULT_PORT, UNMEASURED, Node, cluster_key, problems
from tests.support.registry import Registry
from tests.support.site import Site, site
from tests.support.waiting import until_value


@pytest.fixture
async def here(tmp_path: Path) -> AsyncIterator[Site[Registry]]:
    flags = ("--role=auto", DEFAULT_PORT, UNMEASURED, *cluster_key(tmp_path / "key"))
    async with site(tmp_path, *flags, hosts=[*"abcd"]) as started:
        yield started


async def member(here: Site[Registry], name: str, *flags: str) -> Node:
    return await here.node(name, f"--join={here.net['a'].address}", *flags)


async def upload(node: Node, numbers: Iterable[int], data: bytes = b"x", files: int = 1) -> int:
    """Import a model for each number, whose files have ``data``. Returns the bytes of all JSON."""
    file = digest_of(data), len(data)
    names = tuple(
        UploadedName(f"hf://a/m{n}", model_content({f"{n}-{i}": file for i in range(files)}))
        for n in numbers
    )
    head = msgspec.json.encode(Upload(names=names))
    body = io.BytesIO(b"\n".join([head, file[0].encode(), data]))
    connector = aiohttp.UnixConnector(str(node.directory / "data" / SOCKET_FILE))
    async with aiohttp.ClientSession(connector=connector, raise_for_status=True) as session:
        await session.put(f"http://localhost{UPLOAD_PATH}", data=body)
    return len(head)


async def received(here: Site[Registry], name: str) -> int:
    """The bytes that a host has received, once only gossip arrives."""
    before = -math.inf
    while (now := (await here.net.traffic())[name].received) - before > 20_000:
        before = now
        await asyncio.sleep(2)
    return now


async def test_a_holder_learns_that_a_node_has_no_room_however_many_imports_it_has(
    here: Site[Registry],
) -> None:
    """Only then does it ask the next node. One warning stands for all of them."""
    node = await member(here, "a")
    await upload(node, range(1100), bytes(2 * MIB))
    await member(here, "b", "--cache-size=1M")
    status = await node.until_status(lambda s: "are affected" in str(s["problems"]), timeout=60)
    assert str(problems(status)).count("1 of 3 replicas") == 1


async def test_after_an_import_the_holders_ask_only_about_that_one(here: Site[Registry]) -> None:
    """That would take 1,000 bytes for each. The lists of all names take 250."""
    nodes = await asyncio.gather(member(here, "a"), member(here, "b"))
    await until_converged(*nodes)
    await upload(nodes[0], range(300))
    before = await received(here, "b")
    await upload(nodes[0], [300])
    assert await received(here, "b") - before < 300 * 700


async def test_a_new_member_fetches_the_catalog_once(here: Site[Registry]) -> None:
    """All three members call it at the same time. A few contents may still arrive twice."""
    nodes = await asyncio.gather(*(member(here, name) for name in "abc"))
    await until_converged(*nodes)
    size = await upload(nodes[0], range(120), files=1000)
    new = await member(here, "d")
    await until_value(partial(holders, new), lambda found: len(found) == 120)
    assert await received(here, "d") < 1.5 * size


async def test_a_slow_members_catalog_holds_up_no_other_import(here: Site[Registry]) -> None:
    """Its contents need more than a minute to reach both other nodes."""
    nodes = first, second, slow = await asyncio.gather(*(member(here, name) for name in "abc"))
    await until_converged(*nodes)
    await here.net.shape("c", 1_000_000)
    async with TaskSet() as uploads:
        uploads.spawn(upload(slow, range(60), files=1000), name="slow")
        await until_value(here.net.traffic, lambda links: links["c"].sent > 500_000)
        uploads.spawn(upload(first, [60]), name="fast")
        await second.until_logged("m60: this node is a replica")
        await slow.kill()
