"""Real nodes on shaped links: the dashboard and the explanation name what is really slow."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from eagle_node.common.tasks import background
from tests.support import MIB, http
from tests.support.images import Image, random_image
from tests.support.node import EAGLE_NODE, PATIENT, UNMEASURED, Node, cluster_key
from tests.support.origin import NAME
from tests.support.process import run
from tests.support.pulls import REPOSITORY, pull_image, until_traffic
from tests.support.registry import Registry
from tests.support.site import Site, site
from tests.support.terminal import terminal
from tests.support.waiting import until_value

IMAGE = f"{NAME}/{REPOSITORY}:latest"
RATE = 100_000_000
SLOW_RATE = 4_000_000
"""Bits/s."""


@asynccontextmanager
async def cluster(
    directory: Path, image: Image, *flags: str, of_seeder: Sequence[str] = ()
) -> AsyncIterator[tuple[Site[Registry], list[Node]]]:
    """The seeder ``s``, and the hosts ``a`` and ``b``."""
    flags = (UNMEASURED, PATIENT, *flags)
    async with site(directory, *flags, image=image, hosts="sab", rate=RATE) as here:
        seeder = await here.node("s", "--name=s", *of_seeder)
        others = (here.node(name, f"--name={name}", *seeder.pins) for name in "ab")
        yield here, [seeder, *await asyncio.gather(*others)]


async def output(node: Node, *words: str) -> str:
    """Of a command on the node's host, on one line."""
    done = await run([*EAGLE_NODE, *words, "--api", node.api_url], namespace=node.namespace)
    return " ".join(done.stdout.split())


async def pull_all(nodes: Sequence[Node], image: Image) -> None:
    await asyncio.gather(*(pull_image(node, image) for node in nodes))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slow", "expected"),
    [("b", " to b"), ("origin", "the registry"), ("", "the upload limit of s (488.3 KiB/s)")],
    ids=["slow host", "slow registry", "upload limit"],
)
async def test_the_dashboard_and_the_explanation_name_the_true_cause(
    tmp_path: Path, slow: str, expected: str
) -> None:
    """Links are not measured, so ``a`` may be behind a slow ``b``, and wait for its uplink."""
    causes = [expected, "the link from b to a"] if slow == "b" else [expected]

    def is_cause_after(words: str, shown: str) -> bool:
        line = shown.partition(words)[2].split("\n")[0]
        return any(cause in line for cause in causes)

    image = random_image(tmp_path / "image", [10 * MIB, 4 * MIB, MIB])
    limit = () if slow else (f"--upload-limit={SLOW_RATE // 8}",)
    key = cluster_key(tmp_path / "key")
    async with cluster(tmp_path, image, *key, of_seeder=limit) as (here, (_, a, b)):
        if slow:
            await here.net.shape(slow, SLOW_RATE)
        tui = ["ip", "netns", "exec", str(a.namespace), *EAGLE_NODE, "tui", "--api", a.api_url]
        async with terminal(tmp_path, tui) as screen:
            await screen.shows("Roll-outs")
            await screen.type("2")
            async with background(pull_all([a, b], image), name="pulls") as pulls:
                await until_traffic(b, "peer_download_bytes", 2 * MIB)
                await until_value(
                    partial(screen.shows, "the bottleneck is"),
                    partial(is_cause_after, "bottleneck is"),
                )
                await pulls
            shown = await screen.shows("2 done", "registry sent 15.0 MiB", "the bottleneck was")
            assert is_cause_after("bottleneck was", shown), shown
        (pull,) = json.loads(await output(b, "explain", "--json"))["pulls"]
        assert expected in pull["conclusion"].partition(" % for")[2].partition(" and ")[0]
        assert sum(each["bytes"] for each in pull["sources"]) >= image.size


async def test_without_a_key_a_wave_is_shown_and_only_its_hosts_know_the_name(
    tmp_path: Path,
) -> None:
    """The commands name a download limit as the cause."""
    image = random_image(tmp_path / "image", [3 * MIB])
    async with site(tmp_path, PATIENT, image=image) as here:
        seeder = await here.node("s", "--name=s")
        slow = await here.node("a", "--name=a", "--download-limit=50KiB", *seeder.pins)
        async with background(pull_image(slow, image), name="pull"):
            cause = "the download limit of a (50.0 KiB/s)"
            await until_value(
                partial(slow.api, "/v1/rollouts"), lambda found: "download-limit" in str(found)
            )
            shown = await output(slow, "rollouts")
            assert shown.startswith(IMAGE)
            assert f"the bottleneck is {cause}" in shown
            assert "s seeder" in shown
            assert f"% for {cause}" in await output(slow, "explain", REPOSITORY)
            (public,) = (await http.get_json(f"{seeder.tracker_url}/v1/rollouts"))["rollouts"]
            assert (public["image"], public["digest"]) == ("", image.digest)


@pytest.mark.slow
async def test_a_frozen_host_is_stale_and_a_lost_seeder_is_a_change_of_source(
    tmp_path: Path,
) -> None:
    image = random_image(tmp_path / "image", [12 * MIB])
    async with cluster(tmp_path, image) as (here, (seeder, a, b)):
        await here.net.shape("s", SLOW_RATE // 2)
        rollouts = partial(a.api, "/v1/rollouts")
        async with background(pull_image(a, image), name="pull") as pull:
            await until_traffic(a, "peer_download_bytes", MIB // 2)
            async with background(pull_image(b, image), name="frozen pull"):
                await until_value(rollouts, lambda found: "'running': 2" in str(found))
                b.process.signal(signal.SIGSTOP)
                await until_value(rollouts, lambda found: found["rollouts"][0]["stale"])
                assert "no report for" in await output(a, "rollouts")
                await b.kill()
            await seeder.kill()
            await pull
        (explained,) = (await a.api("/v1/pulls"))["pulls"]
        assert [each["name"] for each in explained["sources"]] == ["s", NAME]
        assert "falling back to the registry" in explained["changes"][-1]["reason"]
