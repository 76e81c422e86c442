"""Registries that answer wrongly: an honest error, a bounded number of questions, no poison."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping

import aiohttp
import pytest
import pytest_asyncio

from tests.support import http
from tests.support.node import Node
from tests.support.origin import Behaviour, scripted_origin
from tests.support.pulls import blob_url, manifest_url, pull_blob, refusal, traffic
from tests.support.site import Pair, pair
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

MIB = 1 << 20
SIZE = 3 * MIB
QUICK = (
    *("--registry-timeout", "2", "--registry-retries", "1"),
    *("--denial-ttl", "0.1", "--source-timeout", "1"),
)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    """Nodes with short timeouts; each test has blobs of its own, and leaves them well."""
    async with pair(tmp_path_factory.mktemp("pair"), *QUICK) as made:
        yield made


async def _is_cut_off(node: Node, digest: str) -> None:
    """A pull ends short of its length, or with 502; never with a whole body."""
    try:
        await http.download(blob_url(node, digest), status=502)
    except aiohttp.ClientPayloadError:
        pass


async def _kept(node: Node) -> tuple[int, list[str]]:
    """Bytes of the cache that are in use, and whose."""
    listed = await http.get_json(f"{node.api_url}/v1/blobs")
    used: int = (await node.status())["cache"]["used_bytes"]
    return used, sorted(blob["digest"] for blob in listed["blobs"])


async def test_wrong_bytes_reach_no_cache(here: Pair) -> None:
    """No client gets a whole body, no cache holds it; once right, the blob comes everywhere.

    So for a blob in the swarm, and for one so small that the seeder's answer holds it.
    """
    nodes = (here.child, here.seeder)
    kept = [await _kept(node) for node in nodes]

    async def is_discarded() -> bool:
        return [await _kept(node) for node in nodes] == kept

    digests = {size: here.origin.add_random(size, seed="wrong") for size in (SIZE, 1000)}
    for size, digest in digests.items():
        here.origin.always(digest, Behaviour(wrong=True))
        for node in nodes:
            await _is_cut_off(node, digest)
        await until(is_discarded, what="nodes to let go of what they discard")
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
        (Behaviour(stall=0), "no data for 2 s"),
        (Behaviour(headers={"Content-Encoding": "gzip"}), "damaged gzip coding"),
    ],
    ids=["page", "500", "503", "stall", "encoded"],
)
async def test_a_broken_origin_is_a_502(here: Pair, behaviour: Behaviour, reason: str) -> None:
    """The reason is told, the origin is asked a few times only, and a good pull follows.

    It follows once the origin's ``Retry-After`` is over.
    """
    digest = here.origin.add_random(SIZE, seed=reason)
    here.origin.always(digest, behaviour)
    for node in (here.child, here.seeder):
        if behaviour.stall is None:
            assert reason in await refusal(blob_url(node, digest), status=502)
        else:
            await _is_cut_off(node, digest)
            assert reason in node.log()
    assert len(here.origin.gets(digest)) <= 12
    here.origin.always(digest, Behaviour())

    async def is_asked_again() -> bool:
        return await http.answers(blob_url(here.child, digest))

    await until(is_asked_again, what="the origin to be asked again")
    await pull_blob(here.child, digest)


async def test_a_body_that_never_comes_whole(here: Pair) -> None:
    """An origin that always breaks at the same byte: the client is cut off, not kept waiting."""
    for at in (0, 1, MIB + 7):
        digest = here.origin.add_random(SIZE, seed=f"cut at {at}")
        here.origin.script(digest, *[Behaviour(cut=at)] + [Behaviour(cut=0)] * 20)
        await _is_cut_off(here.child, digest)
        assert len(here.origin.gets(digest)) <= 8
        here.origin.forget_script(digest)
        await pull_blob(here.child, digest)
        await pull_blob(here.seeder, digest)


REFUSALS: Mapping[int, Mapping[str, str]] = {
    401: {"WWW-Authenticate": 'Basic realm="r"'},
    403: {},
    404: {},
    429: {"Retry-After": "7"},  # the last: it holds for the whole registry
}


async def test_a_refusal_is_the_origins_own(here: Pair) -> None:
    """Status and header come through, from a child as from the seeder, for blobs and manifests."""
    for status, headers in REFUSALS.items():
        await _refuses(here, status, headers)


async def _refuses(here: Pair, status: int, headers: Mapping[str, str]) -> None:
    digest, tag = here.origin.add_random(SIZE, seed=status), f"tag-{status}"
    for name in (digest, tag):
        here.origin.always(name, Behaviour(status=status, headers=headers))
    for node in (here.child, here.seeder):
        for url in (blob_url(node, digest), manifest_url(node, tag)):
            async with http.client() as session, session.get(url) as answer:
                assert answer.status == status
                for key, value in headers.items():
                    assert answer.headers[key] == value
    assert len(here.origin.gets(digest)) <= 4
    here.origin.always(digest, Behaviour())

    async def allowed() -> bool:
        return await http.answers(blob_url(here.child, digest))

    await until(allowed, what="the refusal to be forgotten")


async def test_credentials_do_not_follow_a_redirect(here: Pair) -> None:
    """The other host sends the bytes without having seen who asks."""
    before = (await traffic(here.child))["registry_bytes"]
    async with scripted_origin() as elsewhere:
        digest = here.origin.add_random(SIZE, seed="redirected")
        elsewhere.add(here.origin.content(digest))
        here.origin.always(digest, Behaviour(redirect=elsewhere.url))
        secret = {"Authorization": "Basic cmVhZGVyOnB3"}
        await pull_blob(here.child, digest, headers=secret)
        assert here.origin.gets(digest)[0].headers["Authorization"] == secret["Authorization"]
        assert len(elsewhere.gets(digest)) == 1
        assert not any("Authorization" in seen.headers for seen in elsewhere.requests)
        assert (await traffic(here.child))["registry_bytes"] == before


async def test_a_manifest_of_another_digest_is_refused(here: Pair) -> None:
    """Asked for by digest it must have that digest: 502, and not remembered."""
    right = b'{"schemaVersion": 2}'
    digest = here.origin.add_manifest("latest", right)
    here.origin.add_manifest(digest, b'{"schemaVersion": 1}')
    url = manifest_url(here.child, digest)
    assert digest in await refusal(url, status=502)
    here.origin.add_manifest(digest, right)
    await http.download(url, digest=digest)
