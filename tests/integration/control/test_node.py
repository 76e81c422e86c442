"""Actions and events of a real node's control API."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from pathlib import Path

import pytest

from eagle_node.api.client import ApiClient, ApiRefused
from eagle_node.api.schema import Event
from tests.support import MIB
from tests.support.images import many_layers_image, push, random_image
from tests.support.node import eagle_node
from tests.support.origin import NAME
from tests.support.process import CommandFailed
from tests.support.pulls import REPOSITORY, pull_blob, pull_image
from tests.support.site import scripted_site, site
from tests.support.waiting import until_value


def refused(status: int, text: str = "") -> pytest.RaisesExc[ApiRefused]:
    return pytest.raises(ApiRefused, match=f"answered {status}: .*{text}")


async def received(api: ApiClient, kind: str, count: int) -> list[Event]:
    """The first events of this kind."""
    async with aclosing(api.events(kinds=[kind], replay=True)) as events:
        return [await anext(events) for _ in range(count)]


async def test_blobs_can_be_found_pinned_evicted_and_verified(tmp_path: Path) -> None:
    image = many_layers_image(tmp_path / "image", count=3, size=3 * MIB)
    digests, name = {blob.digest for blob in image.blobs}, f"{NAME}/{REPOSITORY}"
    async with site(tmp_path, image=image) as here:
        node = await here.node("a")
        api = await here.enter(ApiClient(node.api_url))
        await pull_image(node, image)
        assert {each.subject for each in await received(api, "blob-added", 4)} == digests
        for each in await received(api, "download-finished", 4):
            assert each.transfer
            assert each.transfer.image in (name, f"{name}:latest")
        (pulled,) = await received(api, "image-pulled", 1)
        assert pulled.pull
        assert pulled.pull.image == f"{name}:latest"
        found = await api.blobs(text="TEAM/app:latest", sort="-size", limit=2)
        sizes = sorted((blob.size for blob in image.blobs), reverse=True)
        assert [blob.size for blob in found.blobs] == sizes[:2]
        assert (found.total, found.total_bytes) == (4, image.size)

        kept, other = (blob.digest for blob in found.blobs)
        await api.act(kept, "pin")
        with refused(409, "pinned"):
            await api.act(kept, "evict")
        with refused(409, "pinned"):
            await api.change("cache-size", str(sizes[0] - 1))
        await api.change("cache-size", str(sizes[0]))
        await until_value(api.blobs, lambda page: [blob.digest for blob in page.blobs] == [kept])
        with refused(404):
            await api.act(other, "verify")
        assert (await api.act(kept, "verify")).text == "the digest matches"
        (file,) = node.directory.rglob(f"{kept.removeprefix('sha256:')}/data")
        file.write_bytes(file.read_bytes()[::-1])
        with refused(409, "damaged"):
            await api.act(kept, "verify")
        await api.act(kept, "unpin")  # it is above the limit
        assert {each.subject for each in await received(api, "blob-evicted", 4)} == digests

        await api.change("cache-size", "1GiB")
        await pull_image(node, image)
        await received(api, "blob-added", 8)
        await api.act(kept, "pin")
        await node.restart()
        api = await here.enter(ApiClient(node.api_url))
        blobs = (await api.blobs(text="team/app:latest")).blobs
        assert {blob.digest: blob.pinned for blob in blobs} == {d: d == kept for d in digests}
        totals = (await api.status()).totals
        assert totals
        assert totals.served_from.total >= 2 * image.size


async def test_an_images_full_name_finds_no_blob_of_a_longer_tag(tmp_path: Path) -> None:
    images = {tag: random_image(tmp_path / tag, [4096], seed=tag) for tag in ("1", "10")}
    async with site(tmp_path) as here:
        node = await here.node("a")
        api = await here.enter(ApiClient(node.api_url))
        for tag, image in images.items():
            await push(image, here.registry, REPOSITORY, tag)
            await pull_image(node, image, tag=tag)
        found = await api.blobs(text=f"{NAME}/{REPOSITORY}:1")
        assert {each.digest for each in found.blobs} == {each.digest for each in images["1"].blobs}
        assert (await api.blobs(text=f"{REPOSITORY}:1")).total == 4


async def test_both_ends_list_a_running_transfer(tmp_path: Path) -> None:
    image = many_layers_image(tmp_path / "image", count=1, size=20 * MIB)
    async with site(tmp_path, image=image) as here:
        seeder, child = await here.nodes("seeder", "child", flags=["--download-limit", "500kB"])
        up, down = [await here.enter(ApiClient(node.api_url)) for node in (seeder, child)]
        await up.change("download-limit", "0")
        pulling = asyncio.create_task(pull_image(child, image))
        await until_value(down.transfers, lambda page: any(t.sources for t in page.transfers))
        await until_value(up.transfers, lambda page: any(t.receivers for t in page.transfers))
        assert not all(blob.complete for blob in (await down.blobs()).blobs)
        await until_value(down.history, lambda history: any(history.from_peers))
        await down.change("download-limit", "0")
        await pulling


async def test_settings_change_at_once_unless_they_are_invalid(tmp_path: Path) -> None:
    async with eagle_node(tmp_path) as node, ApiClient(node.api_url) as api:
        await api.change("upload-limit", "50MB")
        changed = await api.change("log-level", "debug")
        values = {each.key: each.value for each in changed.settings}
        assert (values["upload-limit"], values["log-level"]) == ("50MB", "debug")
        for key, value, status in (
            ("upload-limit", "fast", 400),
            ("log-level", "loud", 400),
            ("uplod-limit", "1", 404),
            ("seeders", "3", 409),
        ):
            with refused(status):
                await api.change(key, value)
        assert await api.settings() == changed
        events = await received(api, "setting-changed", 2)
        assert [event.subject for event in events] == ["upload-limit", "log-level"]


async def test_a_non_loopback_api_needs_a_token(tmp_path: Path) -> None:
    with pytest.raises(CommandFailed, match="--api-token-file"):
        async with eagle_node(tmp_path, "--api-listen", "0.0.0.0:0"):
            pass


async def test_verify_does_not_blame_the_disk_for_an_eviction(tmp_path: Path) -> None:
    """The eviction may also come too early or too late. The blob is checked in several steps."""
    async with scripted_site(tmp_path) as here:
        digest = here.registry.add_random(129 * MIB)
        node = await here.node("a")
        api = await here.enter(ApiClient(node.api_url))
        await pull_blob(node, digest)
        await received(api, "download-finished", 1)
        verified, _ = await asyncio.gather(
            api.act(digest, "verify"), api.act(digest, "evict"), return_exceptions=True
        )
        assert "damaged on disk" not in str(verified)
