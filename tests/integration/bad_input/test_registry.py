"""Registries that answer wrongly: an error, a bounded number of requests, nothing cached."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

import aiohttp
import pytest
import pytest_asyncio

from tests.support import MIB, http
from tests.support.node import Node
from tests.support.origin import Behaviour
from tests.support.pulls import blob_url, manifest_url, pull_blob, refusal
from tests.support.site import Pair, pair
from tests.support.waiting import until, until_value

pytestmark = pytest.mark.asyncio(loop_scope="module")

SIZE = 3 * MIB
QUICK = ("--registry-timeout=2", "--registry-retries=1", "--denial-ttl=0.1")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    """Nodes with short timeouts; each test has blobs of its own."""
    async with pair(tmp_path_factory.mktemp("pair"), *QUICK) as made:
        yield made


async def _is_cut_off(node: Node, digest: str) -> None:
    """A pull ends short of its length, or with 502; never with a whole body."""
    with suppress(aiohttp.ClientPayloadError):
        await http.download(blob_url(node, digest), status=502)


async def _repair(here: Pair, digest: str) -> None:
    """The origin answers rightly, and both nodes serve the blob after their pauses."""
    here.origin.always(digest, Behaviour())
    for node in (here.child, here.seeder):
        await until(partial(http.answers, blob_url(node, digest)))
        await pull_blob(node, digest)


async def test_wrong_bytes_reach_no_client_and_no_cache(here: Pair) -> None:
    """So for a blob in the swarm, and for one so small that the seeder's answer holds it."""
    nodes = (here.child, here.seeder)

    async def cached() -> list[object]:
        blobs = [
            blob["digest"] for node in nodes for blob in (await node.api("/v1/blobs"))["blobs"]
        ]
        return [*sorted(blobs), *[(await node.status())["cache"]["used_bytes"] for node in nodes]]

    before = await cached()
    digests = {size: here.origin.add_random(size, seed="wrong") for size in (SIZE, 1000)}
    for size, digest in digests.items():
        here.origin.always(digest, Behaviour(wrong=True))
        for node in nodes:
            await _is_cut_off(node, digest)
        await until_value(cached, lambda now: now == before)
        assert here.origin.sent(digest) <= 3 * size, "one body per fetch: two of the seeder's"
    for digest in digests.values():
        here.origin.always(digest, Behaviour())
        for node in nodes:
            await pull_blob(node, digest)


@pytest.mark.parametrize(
    ("behaviour", "reason"),
    [
        (Behaviour(page=True), "web page"),
        (Behaviour(status=500), "answered 500"),
        (Behaviour(status=503, headers={"Retry-After": "1"}), "answered 503"),
        pytest.param(Behaviour(stall=0), "no data for", marks=pytest.mark.slow),
        (Behaviour(headers={"Content-Encoding": "gzip"}), "damaged gzip coding"),
    ],
    ids=["page", "500", "503", "stall", "encoded"],
)
async def test_a_broken_origin_is_a_502(here: Pair, behaviour: Behaviour, reason: str) -> None:
    """It has the reason. A pull succeeds once the origin works and its ``Retry-After`` is over."""
    digest = here.origin.add_random(SIZE, seed=reason)
    here.origin.always(digest, behaviour)
    for node in (here.child, here.seeder):
        if behaviour.stall is None:
            assert reason in await refusal(blob_url(node, digest), status=502)
        else:
            await _is_cut_off(node, digest)
            assert reason in node.log()
    assert len(here.origin.gets(digest)) <= 12
    await _repair(here, digest)


async def test_a_body_that_never_comes_whole(here: Pair) -> None:
    """An origin that always breaks at the same byte: the client is cut off, not kept waiting."""
    for at in (0, 1, MIB + 7):
        digest = here.origin.add_random(SIZE, seed=f"cut at {at}")
        here.origin.script(digest, Behaviour(cut=at))
        here.origin.always(digest, Behaviour(cut=0))
        await _is_cut_off(here.child, digest)
        assert len(here.origin.gets(digest)) <= 8
        here.origin.always(digest, Behaviour())
        await pull_blob(here.child, digest)
        await pull_blob(here.seeder, digest)


async def test_a_refusal_keeps_the_origins_status_and_headers(here: Pair) -> None:
    """While a node obeys a ``Retry-After``, it sends the remaining time, rounded up."""
    refusals = {401: {"WWW-Authenticate": 'Basic realm="r"'}, 403: {}, 404: {}}
    for status, headers in (refusals | {429: {"Retry-After": "1"}}).items():
        digest, tag = here.origin.add_random(SIZE, seed=status), f"tag-{status}"
        for name in (digest, tag):
            here.origin.always(name, Behaviour(status=status, headers=headers))
        for node in (here.child, here.seeder):
            for url in (blob_url(node, digest), manifest_url(node, tag)):
                answer = await http.get(url)
                assert answer.status == status
                assert {key: answer.headers[key] for key in headers} == headers
        assert len(here.origin.gets(digest)) <= 4
        await _repair(here, digest)
