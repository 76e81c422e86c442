"""What survives the end of a node's process, orderly or not: the cache and the blob store."""

from __future__ import annotations

import asyncio
import signal
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

from eagle_node.common.values import Digest, rendezvous
from eagle_node.download.blob_store import object_name
from tests.support import MIB, http, write
from tests.support.fleet import until_converged
from tests.support.images import MANIFEST_TYPE, push, random_image
from tests.support.node import ELECTED, PATIENT, Node, cluster_key, eagle_node, problems
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.process import run
from tests.support.pulls import (
    REPOSITORY,
    blob_url,
    manifest_url,
    pull_blob,
    pull_image,
    refusal,
    traffic,
)
from tests.support.registry import free_port
from tests.support.site import scripted_site, site
from tests.support.waiting import until, until_value

SIZE = 12 * MIB
HAD = STORED = 5 * MIB


async def _crash_during_pull(node: Node, origin: Origin, digest: str) -> None:
    """Kill a node that has `HAD` bytes of whole segments, and start it."""

    async def have_bytes() -> int:
        return sum(row["have_bytes"] for row in (await node.api("/v1/blobs"))["blobs"])

    origin.script(digest, Behaviour(stall=HAD, resume=(resume := asyncio.Event())))
    pull = asyncio.create_task(pull_blob(node, digest))
    await until_value(have_bytes, lambda count: count >= HAD)
    await node.kill()
    with pytest.raises(aiohttp.ClientError):
        await pull
    resume.set()
    await node.start()


async def test_the_cache_survives_the_process(tmp_path: Path) -> None:
    """After a stop and after a crash pulls are local, and a new node gets all of it from there."""
    async with scripted_site(tmp_path) as here:
        digests = [here.registry.add_random(size, seed=size) for size in (5 * MIB, 100_000, 1)]

        async def pull_all(node: Node) -> None:
            for digest in digests:
                await pull_blob(node, digest)

        await pull_all(first := await here.node("a"))
        await first.until_cached(len(digests))
        for end in (first.terminate, first.kill):
            await end()
            await first.start()
            await pull_all(first)
        await pull_all(second := await here.node("b", *first.pins))
        counters = await traffic(first)
        assert counters["registry_bytes"] == (await traffic(second))["registry_bytes"] == 0
        assert counters["served_from"]["cache"] == counters["served_bytes"]
        assert all(len(here.registry.gets(digest)) == 1 for digest in digests)


async def test_a_killed_seeder_resumes_at_the_origin(tmp_path: Path) -> None:
    """Segments that were whole are not fetched again."""
    async with scripted_site(tmp_path) as here:
        node, digest = await here.node("a"), here.registry.add_random(SIZE)
        await _crash_during_pull(node, here.registry, digest)
        await pull_blob(node, digest)
        assert (await traffic(node))["registry_bytes"] <= SIZE - HAD + MIB
        assert here.registry.gets(digest)[-1].first >= HAD - MIB


async def test_a_killed_peer_resumes_in_the_swarm(tmp_path: Path) -> None:
    """Peers send a restarted node what it had not; the origin sends nothing again."""
    async with scripted_site(tmp_path, PATIENT) as here:
        (_, node), digest = await here.nodes("a", "b"), here.registry.add_random(SIZE)
        await _crash_during_pull(node, here.registry, digest)
        await pull_blob(node, digest)
        assert (await traffic(node))["registry_bytes"] == 0
        assert (await traffic(node))["peer_download_bytes"] <= SIZE - HAD + MIB
        assert len(here.registry.gets(digest)) == 1


async def test_a_stopping_node_refuses_no_connection_while_it_answers(tmp_path: Path) -> None:
    """A client that reads a layer in parallel ranges goes on, or sees all of them break at once."""
    async with scripted_origin() as origin, eagle_node(tmp_path, *origin.flags) as node:
        digest = origin.add_random(32 * MIB)  # more than sockets keep for clients that do not read
        await pull_blob(node, digest)
        url, answered, part = blob_url(node, digest), 0, {"Range": "bytes=0-1023"}
        async with http.client() as client, client.get(url) as first, client.get(url) as second:
            node.process.signal(signal.SIGTERM)
            with suppress(aiohttp.ClientError):
                while await http.download(url, headers=part, status=206):
                    answered += 1
            for answer in (first, second):
                with pytest.raises(aiohttp.ClientPayloadError):
                    await answer.read()
        assert answered > 0
        assert await node.process.wait() == 0
        assert "pull failed" in node.log()
        assert "this node was stopped" in node.log()
        assert "Traceback" not in node.log()


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """The directory of an empty blob store."""
    (tmp_path / "store").mkdir()
    return tmp_path / "store"


async def _until_stored(store: Path, digest: str) -> None:
    name = digest.removeprefix("sha256:")
    path = store / "sha256" / name[:2] / name
    await until(lambda: path.exists() and path.stat().st_size == STORED)


async def test_a_reload_repeats_a_failed_upload(tmp_path: Path, store: Path) -> None:
    async with scripted_site(tmp_path, f"--blob-store=file://{store}") as here:
        node = await here.node("a")
        in_the_way = write(store / "origin", "")
        digest = here.registry.add_random(STORED)
        await pull_blob(node, digest)
        await node.until_status(lambda status: "then reload the node" in str(status["problems"]))
        for count in (2, 3):
            node.process.signal(signal.SIGHUP)
            await node.until_logged("in the blob store", count=count)
        assert problems(await node.status())
        in_the_way.unlink()
        node.process.signal(signal.SIGHUP)
        await _until_stored(store, digest)
        assert not problems(await node.status())


async def test_a_fresh_seeder_finds_blobs_in_the_store(tmp_path: Path, store: Path) -> None:
    """A blob that the registry has deleted is a 404 all the same."""
    async with scripted_site(tmp_path, f"--blob-store=file://{store}") as here:
        origin, first = here.registry, await here.node("a")
        kept, deleted = (origin.add_random(STORED, seed=seed) for seed in range(2))
        for digest in (kept, deleted):
            await pull_blob(first, digest)
            await _until_stored(store, digest)
        await first.terminate()

        fresh, child = await here.nodes("b", "c", flags=["--source-timeout=3600"])
        await pull_blob(child, kept)
        assert (await traffic(fresh))["registry_bytes"] == 0
        await pull_blob(fresh, kept)
        assert len(origin.gets(kept)) == 1
        origin.remove(deleted)
        assert "404" in await refusal(blob_url(fresh, deleted), status=404)


async def test_the_store_bypasses_no_permission_in_an_outage(tmp_path: Path, store: Path) -> None:
    """Only clients with a stale permission are served. Others get 502."""
    known, unknown = ({"Authorization": f"Basic {each}"} for each in ("cmVhZGVyOnB3", "eDp5"))
    flags = ("--authorization-ttl=0.001", f"--blob-store=file://{store}")
    async with scripted_site(tmp_path) as here:
        async with scripted_origin(port=free_port()) as origin:
            here.flags = (*origin.flags, *flags)
            node, digest = await here.node("a"), origin.add_random(STORED)
            await pull_blob(node, digest, headers=known)
            await _until_stored(store, digest)
        await pull_blob(node, digest, headers=known)
        for headers in (unknown, None):
            await refusal(blob_url(node, digest), status=502, headers=headers)
        url = blob_url(await here.node("fresh"), digest)
        assert "cannot connect" in await refusal(url, status=502, headers=known)


async def test_a_corrupt_object_on_a_read_only_mount_fails_no_second_pull(
    tmp_path: Path, store: Path
) -> None:
    flags = (*ELECTED, *cluster_key(tmp_path / "key"), f"--blob-store=file://{store}")
    async with scripted_site(tmp_path, *flags) as here:
        first, digest = await here.node("a"), here.registry.add_random(STORED)
        await until_converged(first)
        await pull_blob(first, digest)
        await _until_stored(store, digest)
        await first.terminate()
        name = object_name(Digest(digest))
        (store / name).write_bytes(bytes(STORED))
        await run(["mount", "--bind", "--read-only", str(store), str(store)])
        try:
            node = await here.node("b")
            await until_converged(node)
            with pytest.raises(aiohttp.ClientPayloadError):
                await pull_blob(node, digest)
            await pull_blob(node, digest)
            assert any(name in each["text"] for each in problems(await node.status()))
        finally:
            await run(["umount", "--lazy", str(store)])


async def test_the_status_names_a_store_that_fails_until_it_works(
    tmp_path: Path, store: Path
) -> None:
    (store / "sha256").write_text("a file in the place of the directory")
    async with scripted_site(tmp_path, f"--blob-store=file://{store}") as here:
        node = await here.node("a")
        await pull_blob(node, here.registry.add_random(STORED))
        await node.until_logged("cannot keep")
        assert [each["subject"] for each in problems(await node.status())] == ["blob-store"]
        (store / "sha256").unlink()
        await pull_blob(node, here.registry.add_random(STORED, seed=1))
        await node.until_status(lambda status: not problems(status))


@pytest.mark.parametrize("count", [1, 2])
async def test_a_seeder_that_has_missed_a_push_moves_no_tag_back_in_an_outage(
    tmp_path: Path, count: int
) -> None:
    """The host knows the newer manifest. A second seeder knows it too, and tells a new host."""
    old, new = (random_image(tmp_path / seed, [MIB], seed=seed) for seed in ("old", "new"))
    async with site(tmp_path, "--tag-ttl=0.001", image=old) as here:
        seeders = [await here.node(f"s{n}", f"--peer-port={free_port()}") for n in range(count)]
        pins = [flag for each in seeders for flag in each.pins]
        host = await here.node("a", *pins)
        await pull_image(host, old)
        owner, *_ = rendezvous(f"{NAME}/{REPOSITORY}", seeders, name=lambda s: s.seeder_address)
        await owner.terminate()
        await push(new, here.registry, REPOSITORY)
        await pull_image(host, new)
        await here.registry.process.kill()
        await owner.start()
        await host.restart()
        await pull_image(host, new)
        if count > 1:
            await pull_image(await here.node("b", *pins), new)


@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_a_404_for_the_accept_header_of_curl_ends_no_tag(tmp_path: Path, method: str) -> None:
    """distribution sends an OCI manifest only to a client that names its type."""
    image = random_image(tmp_path / "image", [MIB])
    async with site(tmp_path, "--tag-ttl=0.001", image=image) as here:
        seeder, host = await here.nodes("seeder", "host")
        await pull_image(host, image)
        url = manifest_url(host, "latest")
        assert (await http.request(method, url, headers={"Accept": "*/*"})).status == 404
        await here.registry.process.kill()
        for node in (host, seeder):
            await pull_image(node, image)


async def test_a_failed_upload_is_repeated_when_the_store_works_again(
    tmp_path: Path, store: Path
) -> None:
    (store / "sha256").write_text("a file in the place of the directory")
    async with scripted_site(tmp_path, f"--blob-store=file://{store}") as here:
        node = await here.node("a")
        missed = here.registry.add_random(STORED)
        await pull_blob(node, missed)
        await node.until_logged("cannot keep")
        (store / "sha256").unlink()
        await pull_blob(node, here.registry.add_random(STORED, seed=1))
        await _until_stored(store, missed)


@pytest.mark.parametrize("is_seeder", [False, True], ids=["host", "second seeder"])
async def test_a_pull_of_the_former_image_moves_no_tag_back_in_an_outage(
    tmp_path: Path, is_seeder: bool
) -> None:
    """Its node has missed the push, and has the newest permission of all."""
    old, new = (random_image(tmp_path / seed, [MIB], seed=seed) for seed in ("old", "new"))
    async with site(tmp_path, "--tag-ttl=0.001", image=old) as here:
        await push(old, here.registry, REPOSITORY, "v1")
        seeders = [await here.node(name) for name in ("s0", "s1")]
        pins = [flag for each in seeders for flag in each.pins]
        owner, second = rendezvous(f"{NAME}/{REPOSITORY}", seeders, name=lambda s: s.seeder_address)
        host = await here.node("a", *pins)
        behind = await here.node("b", *second.pins) if is_seeder else host
        await pull_image(behind, old)
        await push(new, here.registry, REPOSITORY)
        await pull_image(host if is_seeder else owner, new)
        await pull_image(behind, old, tag="v1")
        await here.registry.process.kill()
        url = manifest_url(host, "latest")
        await http.download(url, digest=new.digest, headers={"Accept": MANIFEST_TYPE})


async def test_a_blob_that_the_store_keeps_refusing_is_sent_twice(
    tmp_path: Path, store: Path
) -> None:
    async with scripted_site(tmp_path, f"--blob-store=file://{store}") as here:
        node = await here.node("a")
        refused, *others = (here.registry.add_random(STORED, seed=seed) for seed in range(4))
        write((store / object_name(Digest(refused))).parent, "a file in the place of the directory")
        await pull_blob(node, refused)
        await node.until_logged("cannot keep")
        for digest in others:
            await pull_blob(node, digest)
            await _until_stored(store, digest)
        assert node.log().count("cannot keep") == 2


async def test_a_tag_of_unknown_age_ends_no_permission_in_an_outage(tmp_path: Path) -> None:
    """Only another client has asked for the tag."""
    image = random_image(tmp_path / "image", [MIB])
    async with site(tmp_path, image=image) as here:
        node = await here.node("a")
        headers = {"Accept": MANIFEST_TYPE, "Authorization": "Bearer other"}
        await http.download(manifest_url(node, "latest"), headers=headers)
        await pull_image(node, image, tag=image.digest)
        await here.registry.process.kill()
        await node.restart()
        for reference in ("latest", "latest", image.digest):
            await http.download(manifest_url(node, reference), headers={"Accept": MANIFEST_TYPE})
