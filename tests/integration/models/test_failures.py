"""The clients of a hub check no hash, hardly retry, and wait ten seconds."""

from __future__ import annotations

import asyncio
import hashlib
import math
import signal
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from eagle_node.common.tasks import background, monotonic
from eagle_node.download.resuming_stream import MAX_LIMITED_S
from eagle_node.hub.models import STALE_LISTING_S
from tests.integration.models.builders import FILES, MODEL, OLD, VERSIONS, WEIGHTS, ask, mirrors
from tests.support import MIB, http
from tests.support.hub import running_hub
from tests.support.layers import random_bytes
from tests.support.model_clients import HubError, HuggingFace, files_in
from tests.support.node import PATIENT, UNMEASURED, Node, cluster_key, eagle_node
from tests.support.pulls import traffic
from tests.support.waiting import until, until_value

LARGE = random_bytes(36 * MIB, "large")
"""huggingface_hub writes, and so resumes, in steps of 10 MiB."""
SLOW = pytest.param("newest", marks=pytest.mark.slow)


async def until_served(node: Node, count: int) -> None:
    await node.until_status(lambda status: status["traffic"]["served_bytes"] >= count, timeout=90)


def whole_files(client: HuggingFace) -> list[Path]:
    return [each for each in client.home.glob("hub/*/blobs/*") if each.suffix != ".incomplete"]


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_client_that_has_got_wrong_bytes_is_never_resumed(
    tmp_path: Path, version: str
) -> None:
    """2.8 tries again at once. 0.36 fails, and would resume at its next start."""
    async with mirrors(tmp_path, 2) as here:
        hub, (_, node) = here.hub, here.nodes
        hub.commit(MODEL, {WEIGHTS: LARGE})
        hub.wrong[WEIGHTS] = 1
        if version == "0.36":
            with pytest.raises(HubError, match="IncompleteRead"):
                await here.client(node, version).content(MODEL, WEIGHTS)
            await node.restart()
        assert await here.client(node, version).content(MODEL, WEIGHTS) == LARGE


@pytest.mark.parametrize(
    ("size", "cache"), [(0, "1GiB"), (1000, "1GiB"), (9 * MIB, "1GiB"), (MIB, "2MiB")]
)
async def test_a_wrong_size_in_one_listing_cuts_no_file_short(
    tmp_path: Path, size: int, cache: str
) -> None:
    """Clients check only the size. The first attempts may fail."""
    weights = LARGE[: 3 * MIB]
    async with mirrors(tmp_path, 2, f"--cache-size={cache}") as here:
        hub, (_, node) = here.hub, here.nodes
        commit = hub.commit(MODEL, {"README.md": b"a sample", WEIGHTS: weights})
        hub.listed_sizes[WEIGHTS] = size
        await http.get(f"{node.proxy_url}/hf/api/models/{MODEL}/tree/{commit}?recursive=true")
        await ask(node, f"{commit}/README.md")
        hub.listed_sizes.clear()
        download = partial(ask, node, f"{commit}/{WEIGHTS}")
        assert (await until_value(download, lambda got: got.status == 200)).body == weights


async def test_a_short_response_of_the_storage_is_no_file_and_ends_no_outage_cover(
    tmp_path: Path,
) -> None:
    async with mirrors(tmp_path, 1, "--tag-ttl=0") as here:
        hub, (node,) = here.hub, here.nodes
        hub.commit(MODEL, {"README.md": b"cached", WEIGHTS: LARGE[: 3 * MIB]})
        await ask(node, "main/README.md")
        hub.stored_sizes[WEIGHTS] = 2 * MIB
        assert (await ask(node, f"main/{WEIGHTS}")).status == 502
        hub.status = 503
        assert (await ask(node, "main/README.md")).body == b"cached"


@pytest.mark.slow
async def test_a_hub_that_keeps_sending_wrong_bytes_fails_the_client(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 2) as here:
        here.hub.commit(MODEL, {WEIGHTS: LARGE})
        here.hub.wrong[WEIGHTS] = 100
        client = here.client(here.nodes[1])
        with pytest.raises(HubError, match=f"keeps sending wrong bytes for {WEIGHTS}"):
            await client.content(MODEL, WEIGHTS)
        assert not whole_files(client)


async def test_a_small_file_with_wrong_bytes_is_an_error_status(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 2) as here:
        for path, word in (("config.json", "git's"), ("onnx/small model+é.bin", "sha256")):
            here.hub.wrong[path] = 100
            got = await ask(here.nodes[1], f"main/{path}")
            assert (got.status, word in got.headers["X-Error-Message"]) == (502, True)
        here.hub.wrong.clear()
        assert (await ask(here.nodes[1], "main/config.json")).body == FILES["config.json"]


async def test_a_client_that_would_append_a_200_is_refused_instead(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        (node,) = here.nodes
        here.hub.wrong[WEIGHTS] = 1
        with pytest.raises(aiohttp.ClientPayloadError):
            await ask(node, f"main/{WEIGHTS}")
        for start, status in ((5, 502), (0, 200)):
            headers = {"User-Agent": "unknown/None; hf-hub/0.4.3", "Range": f"bytes={start}-"}
            assert (await ask(node, f"main/{WEIGHTS}", headers=headers)).status == status


async def test_wrong_bytes_of_a_download_that_has_not_ended_are_not_resumed(tmp_path: Path) -> None:
    """The file does not fit the cache, so the node never learns that its first copy was wrong."""
    async with mirrors(tmp_path, 1, "--cache-size=16MiB") as here:
        hub, (node,) = here.hub, here.nodes
        hub.commit(MODEL, {WEIGHTS: LARGE})
        hub.wrong[WEIGHTS] = 1
        hub.pause_at = 30 * MIB
        url = f"{node.proxy_url}/hf/{MODEL}/resolve/main/{WEIGHTS}"
        async with aiohttp.ClientSession() as session, session.get(url) as response:
            assert await response.content.readexactly(24 * MIB) != LARGE[: 24 * MIB]
        await node.until_logged("pull failed")
        hub.pause_at = None  # the node may have got there, and finishes the pieces it has claimed
        await until_value(partial(node.api, "/v1/transfers"), lambda now: not now["transfers"])
        with pytest.raises(aiohttp.ClientPayloadError):
            await ask(node, f"main/{WEIGHTS}", headers={"Range": f"bytes={24 * MIB}-"})


async def test_hashes_and_files_of_a_branch_are_of_one_commit(tmp_path: Path) -> None:
    """The branch moves within ``--tag-ttl``."""
    async with mirrors(tmp_path, 2, "--tag-ttl=60", *cluster_key(tmp_path / "key")) as here:
        seeder, host = here.nodes
        await ask(seeder, "main/README.md")
        here.hub.commit(MODEL, {WEIGHTS: b"new"})
        url = f"{host.proxy_url}/hf/api/models/{MODEL}/paths-info/main"
        (entry,) = (await http.request("POST", url, json={"paths": [WEIGHTS]})).json()
        assert entry["size"] == len((await ask(host, f"main/{WEIGHTS}")).body)


async def test_a_listing_that_hangs_does_not_hold_up_the_hashes_of_a_branch(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        here.hub.refusals["tree"] = 0
        url = f"{here.nodes[0].proxy_url}/hf/api/models/{MODEL}/paths-info/main"
        began = monotonic()
        assert (await http.request("POST", url, json={"paths": [WEIGHTS]})).json()
        assert monotonic() - began < STALE_LISTING_S


@pytest.mark.parametrize("path", [WEIGHTS, "onnx/small model+é.bin"])
async def test_a_download_manager_is_led_to_the_commit(tmp_path: Path, path: str) -> None:
    """node-llama-cpp would join the ranges of two commits."""
    async with mirrors(tmp_path, 1) as here, aiohttp.ClientSession() as session:
        commit = here.hub.commit(MODEL, {})
        files = f"{here.nodes[0].proxy_url}/hf/{MODEL}/resolve"
        async with session.get(f"{files}/main/{path}?download=true") as response:
            assert response.history[0].headers["Location"].startswith("../")
            assert response.url.human_repr() == f"{files}/{commit}/{path}"
            assert await response.read() == FILES[path]


@pytest.mark.parametrize("status", [503, 429, 403])
async def test_a_client_that_ignores_the_status_gets_no_complete_error(
    tmp_path: Path, status: int
) -> None:
    """The status and the message are in the head. `tests.differential` has the real client."""
    async with mirrors(tmp_path, 1) as here, aiohttp.ClientSession() as session:
        (node,) = here.nodes
        assert (await ask(node, "main/README.md")).status == 200
        here.hub.status = status
        url = f"{node.proxy_url}/hf/{MODEL}/resolve/main/{WEIGHTS}"
        async with session.get(url, headers={"User-Agent": "hf-hub/1.0.0"}) as response:
            assert str(status) in response.headers["X-Error-Message"]
            with pytest.raises(aiohttp.ClientPayloadError):
                await response.read()
        assert (await ask(node, f"main/{WEIGHTS}")).status == response.status


@pytest.mark.parametrize("cache", ["1GiB", pytest.param("16MiB", marks=pytest.mark.slow)])
async def test_a_resumed_file_ends_only_after_its_digest(tmp_path: Path, cache: str) -> None:
    """The wrong byte lies before the range."""
    async with mirrors(tmp_path, 1, f"--cache-size={cache}") as here:
        here.hub.commit(MODEL, {WEIGHTS: LARGE, "right.bin": LARGE[1:]})
        here.hub.wrong[WEIGHTS] = 100
        rest = {"Range": f"bytes={30 * MIB}-"}
        right = await ask(here.nodes[0], "main/right.bin", headers=rest)
        assert (right.status, right.body == LARGE[30 * MIB + 1 :]) == (206, True)
        with pytest.raises(aiohttp.ClientPayloadError):
            await ask(here.nodes[0], f"main/{WEIGHTS}", headers=rest)


@pytest.mark.parametrize("cache", ["1GiB", "16MiB"])
@pytest.mark.parametrize("version", [OLD])
async def test_a_client_that_resumes_gets_bytes_while_the_node_lacks_the_start(
    tmp_path: Path, version: str, cache: str
) -> None:
    """The start may take minutes. 0.36 resumes the file of an earlier process."""
    async with mirrors(tmp_path, 2, f"--cache-size={cache}") as here:
        hub, (_, node) = here.hub, here.nodes
        hub.commit(MODEL, {WEIGHTS: LARGE})
        hub.pause_at = MIB
        hub.pause_stop = 20 * MIB
        client = here.client(node, version)
        blobs = client.home / "hub" / f"models--{MODEL.replace('/', '--')}" / "blobs"
        blobs.mkdir(parents=True)
        (blobs / f"{hashlib.sha256(LARGE).hexdigest()}.incomplete").write_bytes(LARGE[: 30 * MIB])
        async with background(client.content(MODEL, WEIGHTS), name="client") as content:
            await until_served(node, 1)
            hub.pause_at = None
            assert await content == LARGE
        moved = await traffic(node)
        assert (moved["served_bytes"], moved["registry_bytes"]) == (6 * MIB, 0)


@pytest.mark.parametrize("version", [SLOW, OLD])
async def test_a_long_pause_of_the_hub_does_not_reach_the_client(
    tmp_path: Path, version: str
) -> None:
    async with mirrors(tmp_path, 2) as here:
        hub, (_, node) = here.hub, here.nodes
        hub.commit(MODEL, {WEIGHTS: LARGE})
        hub.pause_at = 16 * MIB
        async with background(
            here.client(node, version).content(MODEL, WEIGHTS), name="client"
        ) as client:
            await until_served(node, 8 * MIB)
            await asyncio.sleep(25)
            hub.pause_at = None
            assert await client == LARGE
        assert (await traffic(node))["served_bytes"] == len(LARGE), "it has asked once"


@pytest.mark.parametrize("version", [SLOW, OLD])
@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGSTOP], ids=lambda each: each.name)
async def test_the_seeder_and_then_the_parent_die_in_the_middle_of_a_file(
    tmp_path: Path, version: str, ending: signal.Signals
) -> None:
    async with mirrors(tmp_path, 1, "--source-timeout=3") as here:
        hub, seeder = here.hub, here.nodes[0]
        second = await here.add("second", "--role=proxy,peer,seeder")
        flags = ("--seeder", second.seeder_address)
        parent, child = await here.add("parent", *flags), await here.add("child", *flags)
        hub.commit(MODEL, {WEIGHTS: LARGE})
        hub.pause_at = 12 * MIB
        async with background(ask(parent, f"main/{WEIGHTS}"), name="parent's client"):
            await until_served(parent, 4 * MIB)
            async with background(
                here.client(child, version).content(MODEL, WEIGHTS), name="client"
            ) as client:
                await until_served(child, 4 * MIB)
                assert (await traffic(parent))["peer_upload_bytes"]
                fetching = seeder if (await traffic(seeder))["registry_bytes"] > MIB else second
                fetching.process.signal(ending)
                hub.pause_at = 24 * MIB
                await until_served(child, 16 * MIB)
                parent.process.signal(ending)
                hub.pause_at = None
                assert await client == LARGE
        assert (await traffic(child))["served_bytes"] == len(LARGE), "it has asked once"
        await asyncio.gather(fetching.kill(), parent.kill())


@pytest.mark.slow
async def test_nodes_without_a_key_share_large_files_and_keep_the_client_waiting(
    tmp_path: Path,
) -> None:
    """The client gets no byte of another node before the digest, which takes 15 s here."""
    async with running_hub() as hub:
        hub.commit(MODEL, FILES | {WEIGHTS: LARGE})
        flags = (*hub.flags, PATIENT, UNMEASURED, "--role=auto")
        async with eagle_node(tmp_path / "a", *flags, "--join=127.0.0.1:1") as seeder:
            await seeder.until_status(lambda status: "seeder" in status["node"]["roles"])
            more = (f"--join={seeder.seeder_address}", "--exclude-role=seeder")
            async with eagle_node(tmp_path / "b", *flags, *more) as node:
                hub.pause_at = 16 * MIB
                client = HuggingFace(tmp_path / "hf", f"{node.proxy_url}/hf")
                async with background(client.snapshot(MODEL), name="client") as snapshot:
                    await until(lambda: hub.sent >= 16 * MIB)
                    await asyncio.sleep(15)
                    hub.pause_at = None
                    assert files_in(await snapshot) == FILES | {WEIGHTS: LARGE}
                moved = await traffic(node)
                assert moved["peer_download_bytes"] >= len(LARGE)
                assert moved["served_bytes"] < len(LARGE) + MIB
                assert "the connection was closed" not in node.log()


@pytest.mark.parametrize(
    ("method", "path"), [("GET", "config.json"), ("GET", WEIGHTS), ("HEAD", WEIGHTS)]
)
async def test_a_client_learns_when_the_hubs_quota_is_renewed(
    tmp_path: Path, method: str, path: str
) -> None:
    """huggingface_hub waits that long. Without a time it gives up within half a minute."""
    async with mirrors(tmp_path, 2) as here:
        host = here.nodes[1]
        if method == "HEAD":
            here.hub.refusals["tree"] = 403  # else the listing answers
        assert (await ask(host, "main/README.md")).status == 200
        here.hub.quota = 0
        here.hub.quota_reset_s = 240
        response = await ask(host, f"main/{path}", method)
        assert (response.status, response.headers.get("Retry-After")) == (429, "240")
        assert response.headers["RateLimit"] == '"hub";r=0;t=240'


@pytest.mark.parametrize("path", ["config.json", WEIGHTS])
async def test_a_client_waits_for_the_hubs_quota(tmp_path: Path, path: str) -> None:
    """The wait is too long for the node. The client's own back-off would ask after a second."""
    async with mirrors(tmp_path, 1) as here:
        hub = here.hub
        (node,) = here.nodes
        await ask(node, "main/README.md")
        hub.quota = 0
        hub.quota_reset_s = int(MAX_LIMITED_S) + 1
        async with background(here.client(node).content(MODEL, path), name="client") as client:
            await until(lambda: "GET" in hub.limited_at)
            hub.quota = math.inf
            assert await client == FILES[path]
        assert monotonic() - hub.limited_at["GET"] >= hub.quota_reset_s


async def test_the_remedy_for_a_used_up_quota_is_to_wait(tmp_path: Path) -> None:
    """There are two problems: the hub's, and that of the kept model."""
    async with mirrors(tmp_path, 1) as here:
        here.hub.status = 429
        node = await here.add("host", f"--keep=hf://{MODEL}")
        await node.until_status(lambda status: str(status).count("the quota is renewed") == 2)
