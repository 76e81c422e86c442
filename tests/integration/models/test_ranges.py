"""A file that is read in ranges never completes with a wrong byte."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import pytest

from tests.integration.models.builders import MODEL, WEIGHTS, ask, mirrors
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.node import Node, cluster_key

CONTENT = random_bytes(24 * MIB + 5, "ranges")
BOUNDED = [f"{start}-{start + 5 * MIB - 1}" for start in range(0, len(CONTENT), 5 * MIB)]


async def read(node: Node, part: str) -> bytes | None:
    """None if the response is an error, or is cut."""
    try:
        got = await ask(node, f"main/{WEIGHTS}", headers={"Range": f"bytes={part}"})
    except aiohttp.ClientPayloadError:
        return None
    return got.body if got.status == 206 else None


@pytest.mark.parametrize("cache", ["1GiB", "16MiB"])
async def test_parallel_ranges_give_the_file(tmp_path: Path, cache: str) -> None:
    """A file that fits the cache leaves the hub once."""
    async with mirrors(
        tmp_path, 2, *cluster_key(tmp_path / "key"), f"--cache-size={cache}"
    ) as here:
        here.hub.commit(MODEL, {WEIGHTS: CONTENT})
        for node in reversed(here.nodes):
            parts = await asyncio.gather(*(read(node, each) for each in BOUNDED))
            assert b"".join(filter(None, parts)) == CONTENT
        assert cache == "16MiB" or here.hub.sent < 1.05 * len(CONTENT)


@pytest.mark.parametrize(
    ("parts", "cache"),
    [
        (BOUNDED, "16MiB"),
        (BOUNDED[::-1], "1GiB"),
        ([f"0-{MIB}", f"9-{20 * MIB}", f"-{5 * MIB}"], "1GiB"),
    ],
    ids=["larger than the cache", "backwards", "overlapping"],
)
async def test_the_last_range_fails_until_the_wrong_one_is_read_again(
    tmp_path: Path, parts: list[str], cache: str
) -> None:
    """The hub sends one wrong byte, once. Clients repeat only the range that has failed."""
    async with mirrors(
        tmp_path, 2, *cluster_key(tmp_path / "key"), f"--cache-size={cache}"
    ) as here:
        node = here.nodes[1]
        here.hub.commit(MODEL, {WEIGHTS: CONTENT})
        here.hub.wrong[WEIGHTS] = 1
        *earlier, last = parts
        received = {each: await read(node, each) for each in earlier}
        assert await read(node, last) is None
        if cache == "1GiB":  # the seeder sends the same pieces again until it has their digest too
            await here.nodes[0].until_logged("but the bytes are")
        (wrong,) = [each for each in parts if each.startswith("0-")]
        if wrong != last:
            assert received[wrong] != CONTENT[: len(received[wrong] or b"")]
            assert await read(node, last) is None
        start = await read(node, wrong)
        assert start is not None
        assert CONTENT.startswith(start)
        assert await read(node, last) is not None


async def test_the_range_of_an_empty_file_tells_its_size(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        got = await ask(here.nodes[0], "main/empty", headers={"Range": "bytes=0-0"})
        assert (got.status, got.headers["Content-Range"]) == (200, "bytes */0")


async def test_resuming_a_complete_file_tells_its_size_and_is_no_failed_pull(
    tmp_path: Path,
) -> None:
    """``curl -C -`` and ``wget -c`` ask for that range when they are run again."""
    async with mirrors(tmp_path, 1) as here:
        here.hub.commit(MODEL, {WEIGHTS: CONTENT})
        node = here.nodes[0]
        got = await ask(node, f"main/{WEIGHTS}", headers={"Range": f"bytes={len(CONTENT)}-"})
        assert (got.status, got.headers["Content-Range"]) == (416, f"bytes */{len(CONTENT)}")
        assert here.hub.sent == 0
    assert f"pulled hf://{MODEL}" in node.log()


@pytest.mark.parametrize("path", ["data.csv", WEIGHTS])
async def test_conditions_keep_a_client_from_mixing_two_commits(tmp_path: Path, path: str) -> None:
    old = random_bytes(2 * MIB, "old")
    new = random_bytes(2 * MIB, "new")
    async with mirrors(tmp_path, 1, "--tag-ttl=0") as here:

        async def rest_if(condition: str, etag: str) -> tuple[int, bytes]:
            headers = {"Range": "bytes=10-", condition: etag}
            got = await ask(here.nodes[0], f"main/{path}", headers=headers)
            return got.status, got.body

        here.hub.commit(MODEL, {path: old})
        etag = (await ask(here.nodes[0], f"main/{path}")).headers["ETag"]
        assert await rest_if("If-Range", etag) == (206, old[10:])
        assert await rest_if("If-Match", f'"other", {etag}') == (206, old[10:])
        assert await rest_if("If-None-Match", f"W/{etag}") == (304, b"")
        here.hub.commit(MODEL, {path: new})
        assert await rest_if("If-Range", etag) == (200, new)
        assert await rest_if("If-Match", etag) == (412, b"")
        assert await rest_if("If-None-Match", etag) == (206, new[10:])
