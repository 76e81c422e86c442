"""The registry is asked once for all nodes, and layers are fetched before clients ask for them."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from pathlib import Path

import pytest

from tests.support import KIB, MIB, http
from tests.support.images import MANIFEST_TYPE, Image, files_image, many_layers_image, random_image
from tests.support.node import PATIENT, Node, cluster_key
from tests.support.origin import Behaviour
from tests.support.pulls import (
    blob_url,
    manifest_url,
    pull_blob,
    pull_image,
    refusal,
    resolve_and_pull,
    traffic,
)
from tests.support.registry import USER, Credentials
from tests.support.scripted_image import ScriptedImage
from tests.support.site import pair, scripted_site, site
from tests.support.tokens import token_site

OTHER = Credentials(user="other", password="of-the-other")
ACCEPT = {"Accept": MANIFEST_TYPE}
LONG_TTL = ("--tag-ttl", "120")
"""For the seeder, so that pulls on a busy machine still coalesce."""


@pytest.mark.parametrize("transport", ["http", "bittorrent"])
async def test_three_nodes_pull_an_image_at_once(tmp_path: Path, transport: str) -> None:
    """The registry sends each of 15 blobs once; the counters of the three nodes add up.

    A second pull moves nothing: no byte from the registry, none from peers.
    """
    image = many_layers_image(tmp_path / "image", size=6 * MIB)
    async with site(tmp_path, f"--transport={transport}", PATIENT, image=image) as here:
        nodes = await here.nodes("a", "b", "c")
        await asyncio.gather(*(pull_image(node, image) for node in nodes))
        await asyncio.gather(*(node.until_cached(len(image.blobs)) for node in nodes))
        first, *others = counters = [await traffic(node) for node in nodes]
        manifests = 2 * image.manifest.size
        for each in counters:
            assert sum(each["served_from"].values()) == each["served_bytes"]
            assert each["served_bytes"] == image.size + manifests
        assert first["registry_bytes"] >= image.size
        for each in others:
            assert each["peer_download_bytes"] >= image.size
            assert each["served_from"]["peers"] >= image.size * 0.9
            assert each["registry_bytes"] <= manifests
        for name in ("peer_upload_bytes", "peer_download_bytes"):  # a new plan may repeat some
            assert image.size <= sum(each[name] for each in counters) < 3 * image.size

        await pull_image(nodes[0], image)
        again = await traffic(nodes[0])
        assert again["registry_bytes"] - first["registry_bytes"] <= image.manifest.size
        assert again["served_from"]["cache"] - first["served_from"]["cache"] >= image.size
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}
        assert await here.registry.blob_bytes() == {blob.digest: blob.size for blob in image.blobs}


async def test_any_number_of_nodes_costs_the_registry_the_same(tmp_path: Path) -> None:
    """Two nodes or four: the same requests, one of each kind."""
    counts = []
    async with scripted_site(tmp_path) as here:
        origin, seeder = here.registry, await here.node("a", *LONG_TTL)
        nodes = [seeder, *await asyncio.gather(*(here.node(n, *seeder.pins) for n in "bcd"))]
        for node in nodes:  # connects each to the seeder
            await refusal(manifest_url(node, "nothing"), status=404)
        for tag, group in (("two", nodes[2:]), ("four", nodes)):
            image = ScriptedImage(origin, tag, (300 * KIB, 40 * KIB, 2 * KIB))
            origin.always(tag, Behaviour(headers={"Docker-Content-Digest": image.digest}))
            origin.requests.clear()
            pulls = (resolve_and_pull(n, tag, image.digest, image.blobs, ACCEPT) for n in group)
            await asyncio.gather(*pulls)
            asked = [(each.method, each.path.rpartition("/")[2]) for each in origin.requests]
            assert [name for method, name in asked if method != "GET"] == [tag]
            counts.append(Counter((method, image.names.index(name)) for method, name in asked))
    assert counts[0] == counts[1]
    assert set(counts[1].values()) == {1}


async def test_a_private_image_costs_the_registry_the_same_for_any_number(tmp_path: Path) -> None:
    """With a cluster key, one node requests content and tokens with the clients' credentials.

    Every node denies other users and anonymous clients, although the image is cached.
    """
    images = {tag: files_image(tmp_path / tag, [300 * KIB], seed=tag) for tag in ("one", "three")}
    headers, counts = ACCEPT | {"Authorization": USER.header}, []
    async with token_site(tmp_path, images, USER) as (here, service):
        service.passwords[OTHER.user] = OTHER.password
        service.permissions[OTHER.user] = {"team/other": ["pull"]}
        key = cluster_key(tmp_path / "key")
        seeder = await here.node("a", *key, *LONG_TTL)
        nodes = [seeder, *await asyncio.gather(*(here.node(n, *key, *seeder.pins) for n in "bc"))]
        for node in nodes:  # connects each to the seeder
            await refusal(manifest_url(node, "nothing"), status=404, headers=headers)
        for (tag, image), group in zip(images.items(), (nodes[2:], nodes), strict=True):
            since = len(await here.registry.accesses())
            blobs = [blob.digest for blob in image.blobs]
            pulls = (resolve_and_pull(node, tag, image.digest, blobs, headers) for node in group)
            await asyncio.gather(*pulls)
            accesses = (await here.registry.accesses())[since:]
            counts.append(Counter((each.method, each.path) for each in accesses))
        assert len(service.issued) == 1
        for node in nodes:
            for reference in (images["three"].digest, "three"):
                for wrong in ({}, {"Authorization": OTHER.header}):
                    await refusal(manifest_url(node, reference), status=401, headers=wrong)
    assert counts[0].total() == counts[1].total()
    assert set(counts[1].values()) == {1}
    kinds = {f"{method} {path.split('/')[4]}" for method, path in counts[1]}
    assert kinds == {"HEAD manifests", "GET manifests", "GET blobs"}


async def test_the_request_id_reaches_the_registry_through_the_seeder(tmp_path: Path) -> None:
    """An error response has the id of the log. A missing or invalid id is replaced."""
    async with pair(tmp_path, "--log-format", "json") as here:
        digest = here.origin.add_random(MIB)
        await pull_blob(here.child, digest, headers={"X-Request-Id": "pull-7731"})
        assert {each.headers["X-Request-Id"] for each in here.origin.gets(digest)} == {"pull-7731"}
        ids = set()
        for headers in ({}, {"X-Request-Id": "no id"}, {"X-Request-Id": "mine-1"}):
            answer = await http.get(blob_url(here.seeder, f"sha256:{0:064}"), headers=headers)
            assert answer.status == 404
            ids.add(answer.headers["X-Request-Id"])
        assert len(ids) == 3
        assert ids & {"no id", "mine-1"} == {"mine-1"}
        lines = [json.loads(line) for line in here.seeder.log().splitlines() if line[:1] == "{"]
        assert ids <= {line.get("request") for line in lines}


async def _read_manifest(node: Node, image: Image, reference: str, **headers: str) -> None:
    await http.download(
        manifest_url(node, reference), digest=image.digest, headers=ACCEPT | headers
    )


async def test_a_request_for_the_first_layer_prefetches_each_other_one_once(tmp_path: Path) -> None:
    image = many_layers_image(tmp_path / "image", size=3 * MIB)
    async with site(tmp_path, image=image) as here:
        seeder, node = await here.nodes("a", "b")
        references = ("latest", image.digest) * 3
        await asyncio.gather(*(_read_manifest(node, image, each) for each in references))
        await pull_blob(node, image.layers[0].digest)
        await seeder.until_cached(len(image.layers))
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.layers}
        await node.until_cached(1)
        await pull_image(node, image)
        assert await here.registry.blob_bytes() == {blob.digest: blob.size for blob in image.blobs}


async def test_private_layers_are_prefetched_with_the_clients_credentials(tmp_path: Path) -> None:
    image = many_layers_image(tmp_path / "image", count=5, size=2 * MIB)
    async with site(tmp_path, image=image, auth=USER) as here:
        seeder, node = await here.nodes("a", "b")
        await refusal(manifest_url(node, "latest"), status=401)
        await _read_manifest(node, image, "latest", Authorization=USER.header)
        await pull_blob(node, image.layers[0].digest, headers={"Authorization": USER.header})
        await seeder.until_cached(len(image.layers))
        for blob in image.layers[-2:]:
            for each in (node, seeder):
                await refusal(blob_url(each, blob.digest), status=401)
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.layers}
        await pull_blob(node, image.layers[-1].digest, headers={"Authorization": USER.header})


@pytest.mark.parametrize(("prefetch", "gets"), [("1MiB", [1, 1]), ("0", [1, 0])])
async def test_the_seeder_learns_sizes_from_the_manifest_that_its_caller_has(
    tmp_path: Path, prefetch: str, gets: list[int]
) -> None:
    """Only its size tells a blob in text/html from a login page."""
    async with pair(tmp_path, f"--prefetch={prefetch}", *cluster_key(tmp_path / "key")) as nodes:
        image = ScriptedImage(nodes.origin, "latest")
        for blob in image.blobs:
            nodes.origin.always(blob, Behaviour(headers={"Content-Type": "text/html"}))
        await image.manifest(nodes.child, "latest")
        await pull_blob(nodes.child, image.blobs[0])
        await nodes.seeder.until_cached(sum(gets))
        assert [len(nodes.origin.gets(blob)) for blob in image.blobs] == gets


async def test_a_wrong_size_in_one_hosts_manifest_costs_no_pull(tmp_path: Path) -> None:
    async with pair(tmp_path, *cluster_key(tmp_path / "key")) as nodes:
        blob = nodes.origin.add_random(400 * KIB)
        layers = [{"mediaType": "layer", "digest": blob, "size": 7}]
        digest = nodes.origin.add_manifest("wrong", json.dumps({"layers": layers}).encode())
        await http.download(manifest_url(nodes.child, "wrong"), digest=digest)
        for node in (nodes.child, nodes.seeder):
            await pull_blob(node, blob)
        assert len(nodes.origin.gets(blob)) == 1


async def test_nothing_is_prefetched_when_it_is_off(tmp_path: Path) -> None:
    async with scripted_site(tmp_path, "--prefetch", "0") as here:
        image = ScriptedImage(here.registry, "latest")
        node = await here.node("a")
        await image.manifest(node, "latest")
        await pull_blob(node, image.blobs[0])
        await asyncio.sleep(0.3)
        assert here.registry.gets(image.blobs[1]) == []


async def test_small_layers_that_arrive_at_once_are_no_cache_hits(tmp_path: Path) -> None:
    """Such a download may end before its client's response begins."""
    image = random_image(tmp_path / "image", [10 * KIB] * 60)
    async with site(tmp_path, *cluster_key(tmp_path / "key"), image=image) as here:
        for node in await here.nodes("a", "b"):
            await asyncio.gather(*(pull_blob(node, each.digest) for each in image.layers))
            assert (await traffic(node))["served_from"]["cache"] == 0
