"""Three nodes before a registry that is down, silent, flapping or slow."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import web

from eagle_node.common.tasks import background, run_to_end
from tests.support import http
from tests.support.faults import Fault, Link, link
from tests.support.node import Node, cluster_key, eagle_node
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.pulls import blob_url, manifest_url, pull_blob, refusal
from tests.support.registry import free_port
from tests.support.scripted_image import ScriptedImage
from tests.support.site import scripted_site
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

SHORT = ("--tag-ttl", "0.001", "--authorization-ttl", "0.001", "--registry-timeout", "4")


@dataclass
class Mirrors:
    """An image that one node has pulled, a node that has not, and their seeder."""

    origin: Origin
    link: Link
    image: ScriptedImage
    seeder: Node
    warm: Node
    cold: Node

    @property
    def nodes(self) -> list[Node]:
        return [self.cold, self.warm, self.seeder]

    async def assert_stale(self, node: Node) -> None:
        """The image is served, and its manifests are marked as stale."""
        assert [str(each)[:4] for each in await self.image.pull(node)] == ["110 ", "110 "]

    async def until_pulled(self, image: ScriptedImage, node: Node, *, fresh: bool) -> list[str]:
        """Pull until it works, without stale responses if ``fresh``; the errors before that."""
        errors = []

        async def is_pulled() -> bool:
            await self.image.pull(self.warm)  # a cached image is served all the while
            try:
                return await image.pull(node) == [None, None] or not fresh
            except http.BadAnswer as error:
                errors.append(str(error))
                return False

        await until(is_pulled, timeout=60, interval=0.2)
        return errors

    async def heal(self) -> None:
        """End the link's fault, and wait until every node gets current responses."""
        await self.link.set(Fault.NONE)
        for node in self.nodes:
            await self.until_pulled(self.image, node, fresh=True)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Mirrors]:
    """Shared by all tests, which must leave the registry healthy."""
    async with scripted_site(tmp_path_factory.mktemp("site")) as site:
        relay = await site.enter(link(site.registry.port))
        site.flags = ("--registry", f"{NAME}={relay.url}", *SHORT)
        nodes = await site.nodes("seeder", "warm", "cold")
        made = Mirrors(site.registry, relay, ScriptedImage(site.registry, "latest"), *nodes)
        assert await made.image.pull(made.warm) == [None, None]
        yield made
        assert not any("Traceback" in node.log() for node in nodes)


async def _failures(node: Node) -> list[dict[str, Any]]:
    return list((await node.status())["registries"]["unavailable"])


@pytest.mark.parametrize(
    ("fault", "reason"),
    [(Fault.RESET, "onnection"), (Fault.DOWN, "cannot connect: Connection refused")],
)
async def test_a_cached_image_is_served_while_connections_fail(
    here: Mirrors, fault: Fault, reason: str
) -> None:
    """This works by tag and digest on every node, and a miss reports the reason."""
    await here.link.set(fault)
    for node in here.nodes:
        await here.assert_stale(node)
        for url in (manifest_url(node, "missing"), blob_url(node, f"sha256:{0:064}")):
            assert reason in await refusal(url, status=502)
        [failure] = await _failures(node)
        assert (failure["registry"], reason in failure["reason"]) == (NAME, True)
    await here.heal()


@pytest.mark.slow
async def test_only_the_first_requests_wait_for_a_silent_registry(here: Mirrors) -> None:
    await here.link.set(Fault.SILENT)
    await asyncio.gather(*map(here.assert_stale, here.nodes))
    await asyncio.gather(*(refusal(blob_url(n, f"sha256:{0:064}"), status=502) for n in here.nodes))
    before, misses = here.link.connections, []
    async with asyncio.TaskGroup() as group:
        for number, node in enumerate(here.nodes * 20):
            group.create_task(here.image.pull(node))
            urls = manifest_url(node, f"other-{number}"), blob_url(node, f"sha256:{number:064}")
            misses += [group.create_task(refusal(url, status=502)) for url in urls]
    assert all("no data for" in miss.result() for miss in misses)
    assert here.link.connections - before <= 20, "for 300 requests"
    [failure] = await _failures(here.seeder)
    assert "no data for" in failure["reason"]
    await here.heal()


async def test_pulls_succeed_while_the_registry_goes_up_and_down(here: Mirrors) -> None:
    async def flap() -> None:
        for fault in cycle((Fault.DOWN, Fault.NONE)):
            await run_to_end(here.link.set(fault), name="link")
            await asyncio.sleep(1.0)

    async with background(flap(), name="flap"):
        other = ScriptedImage(here.origin, "flapping")
        errors = await here.until_pulled(other, here.cold, fresh=False)
        await here.image.pull(here.cold)
    assert all(": 502, not 200" in each for each in errors), errors
    await here.heal()


async def test_pulls_succeed_after_two_errors_for_each_resource(here: Mirrors) -> None:
    other = ScriptedImage(here.origin, "burst")
    for name in (*here.image.names, *other.names):
        here.origin.script(name, Behaviour(status=500), Behaviour(status=503))
    for node in here.nodes:
        await here.image.pull(node)
    errors = await here.until_pulled(other, here.cold, fresh=False)
    assert all(": 502, not 200" in each and "answered 50" in each for each in errors), errors
    await here.heal()


async def test_slow_responses_are_neither_stale_nor_failures(here: Mirrors) -> None:
    await here.link.set(Fault.DOWN)
    here.link.delay_s = 0.3
    await here.link.set(Fault.NONE)
    other = ScriptedImage(here.origin, "slow")
    assert await other.pull(here.cold) == [None, None]
    await asyncio.gather(*(pull_blob(here.warm, blob) for blob in other.blobs))
    assert [await _failures(node) for node in here.nodes] == [[], [], []]
    here.link.delay_s = 0.0


async def test_a_cached_image_is_served_stale_while_the_registry_answers_500(here: Mirrors) -> None:
    """Uncached content fails at once. The outage and its end are logged once."""
    before = len(here.cold.log())
    for name in (*here.image.names, "other"):
        here.origin.always(name, Behaviour(status=500))
    for node in here.nodes:
        await here.assert_stale(node)
        assert (await node.status())["registries"]["stale_responses"]
        [failure] = await _failures(node)
        assert (failure["registry"], "500" in failure["reason"]) == (NAME, True)
    assert "answered 500" in await refusal(manifest_url(here.cold, "other"), status=502)
    for name in here.image.names:
        here.origin.always(name, Behaviour())
    await here.heal()
    log = here.cold.log()[before:]
    assert (log.count("serving cached manifest"), log.count("answers again")) == (1, 1)


@pytest.mark.parametrize("status", [403, 404])
async def test_a_seeder_that_has_missed_a_refusal_does_not_undo_it(
    tmp_path: Path, status: int
) -> None:
    async with scripted_site(tmp_path, *SHORT, *cluster_key(tmp_path / "key")) as site:
        seeder = await site.node("seeder", f"--peer-port={free_port()}")
        node = await site.node("node", *seeder.pins)
        image = ScriptedImage(site.registry, "latest")
        await image.pull(node)
        await seeder.terminate()
        site.registry.always(image.tag, Behaviour(status=status))
        await refusal(manifest_url(node, image.tag), status=status)
        for name in image.names:
            site.registry.always(name, Behaviour(status=500))
        await seeder.start()
        await node.restart()
        await image.pull(seeder)
        await refusal(manifest_url(node, image.tag), status=502)
        if status == 403:
            await refusal(blob_url(node, image.blobs[0]), status=502)


async def test_a_refusal_for_another_node_ends_what_a_seeder_serves_itself(tmp_path: Path) -> None:
    async with scripted_site(tmp_path, *cluster_key(tmp_path / "key")) as site:
        seeder = await site.node("seeder")
        node = await site.node("node", *seeder.pins)
        image = ScriptedImage(site.registry, "latest")
        await image.pull(seeder)
        for name in (*image.names, "other"):
            site.registry.always(name, Behaviour(status=401))
        await refusal(manifest_url(node, "other"), status=401)
        await refusal(blob_url(seeder, image.blobs[0]), status=401)


async def test_a_seeders_older_permission_opens_no_new_download(tmp_path: Path) -> None:
    flags = ("--tag-ttl=0", *cluster_key(tmp_path / "key"))  # so the seeder misses the refusal
    async with scripted_site(tmp_path, *flags) as site:
        seeder = await site.node("seeder")
        node = await site.node("node", *seeder.pins)
        image = ScriptedImage(site.registry, "latest")
        await image.pull(seeder)
        for name in image.names:
            site.registry.always(name, Behaviour(status=403))
        await refusal(manifest_url(node, image.tag), status=403)
        for blob in image.blobs:
            await refusal(blob_url(node, blob), status=403)


async def test_a_seeder_that_excludes_a_registry_is_passed_over(tmp_path: Path) -> None:
    key = cluster_key(tmp_path / "key")
    async with scripted_site(tmp_path, *key) as site:
        only = ("--only-configured-registries", *key)
        seeder = await site.enter(eagle_node(tmp_path / "seeder", *only))
        await ScriptedImage(site.registry, "latest").pull(await site.node("node", *seeder.pins))


async def test_a_400_for_the_seeders_own_settings_is_not_final(tmp_path: Path) -> None:
    """That is how servers answer without a client certificate, and to plain HTTP at a TLS port."""

    async def refuse(_: web.Request) -> web.Response:
        return web.Response(status=400)

    key = cluster_key(tmp_path / "key")
    async with scripted_site(tmp_path, *key) as site, scripted_origin(refuse) as refusing:
        seeder = await site.enter(eagle_node(tmp_path / "seeder", *key, *refusing.flags))
        await ScriptedImage(site.registry, "latest").pull(await site.node("node", *seeder.pins))
