"""hf_xet downloads plain files from a node. That rests on it checking no names."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.common.tasks import background
from tests.integration.models.builders import (
    FILES,
    MODEL,
    OLD,
    WEIGHTS,
    mirrors,
    with_tree_of_the_hub,
)
from tests.support import MIB, http
from tests.support.hub import TOKEN, Hub, Repeated
from tests.support.layers import random_bytes
from tests.support.model_clients import HubError, files_in
from tests.support.node import Node
from tests.support.pulls import traffic
from tests.support.waiting import until

LARGE = random_bytes(44 * MIB + 12_345, "large")
WHOLE = FILES | {WEIGHTS: LARGE}
SMALL_BUFFER = {
    f"HF_XET_RECONSTRUCTION_DOWNLOAD_BUFFER_{name}": "128mb" for name in ("SIZE", "LIMIT")
}


async def reconstruction_request(hub: Hub, node: Node) -> tuple[str, dict[str, str]]:
    """The URL of the reconstruction of the weights, and the header with a token for it."""
    token = await http.get_json(f"{node.proxy_url}/hf/api/models/{MODEL}/xet-read-token/main")
    file = hub.repositories[MODEL].commits[hub.repositories[MODEL].branches["main"]][WEIGHTS]
    url = f"{token['casUrl']}/v1/reconstructions/{file.xet_hash}"
    return url, {"Authorization": f"Bearer {token['accessToken']}"}


async def term_urls(url: str, login: dict[str, str]) -> list[str]:
    found = await http.get_json(url, headers=login)
    return [found["fetch_info"][term["hash"]][0]["url"] for term in found["terms"]]


def without_heads(term: bytes) -> bytes:
    """The bytes of a term's chunks. Each but the last has 128 KiB, after a head of 8 bytes."""
    step = 8 + (128 << 10)
    return b"".join(term[start + 8 : start + step] for start in range(0, len(term), step))


@pytest.mark.parametrize("cache", ["1GiB", pytest.param("16MiB", marks=pytest.mark.slow)])
async def test_a_host_that_has_used_the_hub_directly_shares_too(tmp_path: Path, cache: str) -> None:
    """The model is gated, and hf_xet asks for its terms without a token."""
    async with mirrors(tmp_path, 1, "--log-level=debug") as here:
        hub, node = here.hub, await here.add("host", f"--cache-size={cache}")
        hub.commit(MODEL, {WEIGHTS: LARGE}, access="gated")
        client = await with_tree_of_the_hub(here.client(node, HF_TOKEN=TOKEN), hub.url)
        assert files_in(await client.snapshot(MODEL)) == WHOLE
        assert "/xet/terms/" in node.log()
        assert hub.sent < 1.5 * len(LARGE)

        token = await http.get_json(f"{node.proxy_url}/hf/api/models/{MODEL}/xet-read-token/main")
        file = hub.repositories[MODEL].commits[hub.repositories[MODEL].branches["main"]][WEIGHTS]
        url = f"{token['casUrl']}/v2/reconstructions/{file.xet_hash}"
        for secret in (token["accessToken"], "guessed"):
            assert (
                await http.get(url, headers={"Authorization": f"Bearer {secret}"})
            ).status == 401


async def test_a_range_beyond_the_file_gets_its_size_and_a_term_beyond_it_is_absent(
    tmp_path: Path,
) -> None:
    """A 416 needs ``Content-Range`` (RFC 9110 section 15.5.17)."""
    async with mirrors(tmp_path, 1) as here:
        url, login = await reconstruction_request(here.hub, here.nodes[0])
        size = len(FILES[WEIGHTS])
        beyond = await http.get(url, headers=login | {"Range": f"bytes={size}-"})
        assert beyond.status == 416
        assert beyond.headers.get("Content-Range") == f"bytes */{size}"
        first, *_ = await term_urls(url, login)
        assert (await http.get(first.rpartition("/")[0] + "/999")).status == 404


async def test_a_download_outlasts_a_listing_that_fails_meanwhile(tmp_path: Path) -> None:
    """hf_xet asks for the reconstruction of a large file in parts, as it goes on."""
    async with mirrors(tmp_path, 1, "--tag-ttl=0", "--authorization-ttl=1ms") as here:
        url, login = await reconstruction_request(here.hub, here.nodes[0])
        terms = await term_urls(url, login)
        here.hub.status = 404
        assert (await http.get(url, headers=login)).status == 404
        here.hub.status = 0
        assert await term_urls(url, login) == terms


async def test_terms_may_come_in_any_order_and_further_apart_than_a_window(tmp_path: Path) -> None:
    """What a window has dropped before its digest came there is fetched once more."""
    async with mirrors(tmp_path, 2, "--cache-size=24MiB") as here:
        here.hub.commit(MODEL, {WEIGHTS: LARGE})
        urls = await term_urls(*await reconstruction_request(here.hub, here.nodes[1]))
        bodies = {index: (await http.get(urls[index])).body for index in (0, 3, 4, 1, 2, 5)}
        assert b"".join(without_heads(bodies[index]) for index in range(len(urls))) == LARGE
        assert here.hub.sent < 3 * len(LARGE)


async def test_status_names_a_model_whose_xet_download_goes_past_the_node(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        (node,) = here.nodes
        client = await with_tree_of_the_hub(here.client(node), here.hub.url)
        absent = await http.get(f"{node.proxy_url}/hf/api/models/No/Such/xet-read-token/main")
        assert absent.status == 401
        here.hub.refusals["tree"] = 403
        assert files_in(await client.snapshot(MODEL)) == FILES
        status = await node.until_status(lambda now: "is not shared" in str(now["problems"]))
        assert "by Xet needs a listing" in str(status["problems"])
        assert "answered 403" in str(status["problems"])
        assert "No/Such" not in str(status["problems"])


@pytest.mark.slow
async def test_wrong_bytes_in_an_early_term_leave_no_file(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 2) as here:
        here.hub.commit(MODEL, {WEIGHTS: LARGE})
        client = await with_tree_of_the_hub(here.client(here.nodes[1]), here.hub.url)
        here.hub.wrong[WEIGHTS] = 1
        with pytest.raises(HubError):
            await client.snapshot(MODEL)
        assert files_in(await client.snapshot(MODEL)) == WHOLE


@pytest.mark.parametrize("version", [pytest.param("newest", marks=pytest.mark.slow), OLD])
@pytest.mark.parametrize("has_xet", [True, False], ids=["hub with Xet", "hub without"])
async def test_a_file_above_50_gb_begins(tmp_path: Path, version: str, has_xet: bool) -> None:
    """Storage refuses one GET of all of it. The first 600 MiB pass through windows of half that.

    hf_xet requests the terms of its buffer in any order. So that is as much smaller than usual as
    the caches are, and fits into their read-ahead.
    """
    huge = Repeated(60 * 10**9, stated_sha256="5" * 64)
    async with mirrors(tmp_path, 2, "--cache-size=600MiB") as here:
        here.hub.has_xet = has_xet
        here.hub.commit(MODEL, {WEIGHTS: huge})
        client = here.client(here.nodes[1], version, **SMALL_BUFFER)
        last = slice(599 * MIB, 600 * MIB)

        def has_arrived() -> bool:
            for path in client.home.rglob(f"{huge.stated_sha256}*.incomplete"):
                with path.open("rb") as file:
                    file.seek(last.start)
                    if file.read(MIB) == huge[last]:
                        return True
            return False

        async with background(client.snapshot(MODEL), name="client") as snapshot:
            await until(lambda: snapshot.done() or has_arrived(), timeout=150)
            assert not snapshot.done(), snapshot.result()
        moved = await traffic(here.nodes[1])
        assert moved["registry_bytes"] < MIB
        assert here.hub.sent < moved["served_bytes"] + 512 * MIB
