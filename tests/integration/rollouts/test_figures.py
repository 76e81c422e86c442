"""What a roll-out says at its end, against what the nodes have got."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from eagle_node.api.client import ApiClient
from eagle_node.common.values import digest_of
from eagle_node.rollouts.messages import MAX_ROWS
from tests.support import MIB, http
from tests.support.images import MANIFEST_TYPE, random_image
from tests.support.node import PATIENT, cluster_key
from tests.support.origin import NAME, Behaviour
from tests.support.pulls import (
    REPOSITORY,
    blob_url,
    manifest_url,
    pull_blob,
    pull_image,
    until_traffic,
)
from tests.support.site import scripted_site, site
from tests.support.waiting import until_value


async def test_a_host_whose_preheat_job_was_cancelled_is_not_done(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [MIB] * 16)
    async with site(tmp_path, PATIENT, *cluster_key(tmp_path / "key"), image=image) as here:
        seeder = await here.node("s")
        slow = await here.node("a", "--download-limit=1MiB", *seeder.pins)
        async with ApiClient(slow.api_url) as api:
            await until_value(api.cluster, lambda summary: len(summary.nodes) == 2)
            nodes = f"node={(await api.status()).node.id}"
            job = await api.preheat(f"{NAME}/{REPOSITORY}:latest", nodes=nodes)
            await until_traffic(slow, "peer_download_bytes", MIB)
            await api.cancel_preheat(job.id)
            await until_value(api.rollouts, lambda found: any(r.ended_s for r in found.rollouts))
            host = (await api.rollout("1")).hosts[0]
            (cached,) = (await api.images()).images
    assert (host.state, host.error) == ("failed", "its preheat was cancelled, or has failed")
    assert host.have_bytes == cached.have_bytes < image.size


async def test_the_registrys_bytes_count_for_more_blobs_than_a_report_holds(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [4096] * (3 * MAX_ROWS))
    async with site(tmp_path, PATIENT, *cluster_key(tmp_path / "key"), image=image) as here:
        node = await here.node("s")
        async with ApiClient(node.api_url) as api:
            await api.preheat(f"{NAME}/{REPOSITORY}:latest")
            await until_value(
                api.rollouts, lambda found: [r.origin_copies for r in found.rollouts] == [1.0]
            )


async def test_a_host_whose_client_has_aborted_its_pull_is_not_done(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [MIB] * 16)
    async with site(tmp_path, PATIENT, *cluster_key(tmp_path / "key"), image=image) as here:
        seeder = await here.node("s")
        slow = await here.node("a", "--download-limit=1MiB", *seeder.pins)
        pull = asyncio.create_task(pull_image(slow, image))
        await until_traffic(slow, "peer_download_bytes", MIB)
        pull.cancel()
        async with ApiClient(slow.api_url) as api:
            await until_value(api.rollouts, lambda found: any(r.ended_s for r in found.rollouts))
            host = (await api.rollout("1")).hosts[0]
    assert (host.state, host.error) == ("failed", "its client has aborted the pull")
    assert host.have_bytes < image.size


async def test_a_host_that_reads_the_config_and_ranges_is_in_no_rollout(tmp_path: Path) -> None:
    """A lazy pull does that. It used to count as a host that has the whole image."""
    image = random_image(tmp_path / "image", [8 * MIB])
    async with site(tmp_path, PATIENT, *cluster_key(tmp_path / "key"), image=image) as here:
        seeder = await here.node("s")
        lazy = await here.node("a", *seeder.pins)
        await http.get(manifest_url(lazy, "latest"), headers={"Accept": MANIFEST_TYPE})
        await pull_blob(lazy, image.config.digest)
        layer = blob_url(lazy, image.layers[0].digest)
        assert (await http.get(layer, headers={"Range": "bytes=0-9"})).status == 206
        await pull_image(seeder, image)
        async with ApiClient(seeder.api_url) as api:
            await until_value(api.rollouts, lambda found: any(r.ended_s for r in found.rollouts))
            assert len((await api.rollouts()).rollouts) == 1
            hosts = (await api.rollout("1")).hosts
            assert [each.id for each in hosts] == [(await api.status()).node.id]


@pytest.mark.parametrize("is_config", [False, True])
async def test_a_host_whose_first_blob_does_not_begin_has_failed(
    tmp_path: Path, is_config: bool
) -> None:
    """A later success with the config alone is no pull. An unknown digest begins no roll-out."""
    image = random_image(tmp_path / "image", [MIB])
    first = image.config if is_config else image.layers[0]
    async with scripted_site(tmp_path, PATIENT, *cluster_key(tmp_path / "key")) as here:
        here.registry.add_manifest("latest", image.content(image.manifest).read_bytes())
        node = await here.node("s")
        await http.get(manifest_url(node, "latest"), headers={"Accept": MANIFEST_TYPE})
        for digest in (digest_of(b"unknown"), first.digest):
            here.registry.always(digest, Behaviour(status=500))
            assert (await http.get(blob_url(node, digest))).status >= 500
        if is_config:
            here.registry.always(first.digest, Behaviour())
            await pull_blob(node, here.registry.add(image.content(first).read_bytes()))
        async with ApiClient(node.api_url) as api:
            await until_value(api.rollouts, lambda found: any(r.ended_s for r in found.rollouts))
            assert len((await api.rollouts()).rollouts) == 1
            (host,) = (await api.rollout("1")).hosts
    assert host.state == "failed"
    assert host.have_bytes <= image.config.size
    assert "500" in host.error
