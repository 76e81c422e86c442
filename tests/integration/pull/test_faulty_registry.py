"""Registries that are down, silent, flapping, slow, limit the rate, or have a bad certificate."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from tests.support import http
from tests.support.certificates import issue
from tests.support.faults import Fault, Link, link
from tests.support.images import MANIFEST_TYPE, push, random_image
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob, pull_image, refusal
from tests.support.registry import docker_registry, free_port
from tests.support.scripted_image import ScriptedImage
from tests.support.site import pair, scripted_site
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

KIB = 1 << 10
ABSENT = "sha256:" + "0" * 64
SHORT = ("--tag-ttl", "0.001", "--authorization-ttl", "0.001", "--registry-timeout", "2")


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """An image that one node has, a seeder, and a node that has never seen it."""

    origin: Origin
    link: Link
    image: ScriptedImage
    had: Node
    seeder: Node
    new: Node

    @property
    def nodes(self) -> Sequence[Node]:
        return (self.new, self.had, self.seeder)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    """Shared by all tests, which must leave the registry healthy."""
    directory = tmp_path_factory.mktemp("site")
    async with AsyncExitStack() as stack:
        origin = await stack.enter_async_context(scripted_origin())
        way = await stack.enter_async_context(link(int(origin.url.rpartition(":")[2])))
        at = ("--registry", f"{NAME}={way.url}", *SHORT)
        seeder = await stack.enter_async_context(eagle_node(directory / "seeder", *at))
        had, new = [
            await stack.enter_async_context(eagle_node(directory / name, *at, *seeder.pins))
            for name in ("had", "new")
        ]
        image = ScriptedImage(origin, "latest")
        assert await image.pull(had) == [None, None]
        yield Site(origin=origin, link=way, image=image, had=had, seeder=seeder, new=new)
        for node in (seeder, had, new):
            assert "Traceback" not in node.log()


async def _failures(node: Node) -> list[dict[str, Any]]:
    document: list[dict[str, Any]] = (await node.status())["registries"]["unavailable"]
    return document


async def _until_healthy(here: Site) -> None:
    """Wait until every node gets current responses and reports no failure."""
    for node in here.nodes:

        async def is_fresh(node: Node = node) -> bool:
            try:
                return await here.image.pull(node) == [None, None]
            except http.BadAnswer:
                return False

        await until(is_fresh, what="a current response", timeout=60, interval=0.5)


BROKEN = {Fault.RESET: "onnection", Fault.DOWN: "cannot connect: Connection refused"}
"""The error messages for closed and refused connections."""


async def test_a_cached_image_is_served_while_registry_connections_fail(here: Site) -> None:
    """This works by tag and digest on every node, and a miss reports the reason.

    If the registry hangs, only the first requests wait.
    """
    for fault, reason in BROKEN.items():
        await _is_served_stale(here, fault, reason)
    await _is_asked_by_one_at_a_time(here)


async def test_pulls_succeed_with_an_unreliable_registry(here: Site) -> None:
    await _flapping(here)
    await _bursts(here)
    await _slow(here)


async def test_a_cached_image_is_served_stale_while_the_registry_is_down(here: Site) -> None:
    """Uncached content fails at once. Responses are current again when the registry is back."""
    reported = ("serving cached manifest", "answers again")
    before = [here.new.log().count(each) for each in reported]
    for name in (*here.image.names, "other"):
        here.origin.always(name, Behaviour(status=500))
    for node in here.nodes:
        for warning in await here.image.pull(node):
            assert (warning or "").startswith("110 ")
        registries = (await node.status())["registries"]
        assert registries["stale_responses"]
        (failure,) = registries["unavailable"]
        assert (failure["registry"], "500" in failure["reason"]) == (NAME, True)
    assert "answered 500" in await refusal(manifest_url(here.new, "other"), status=502)
    for name in here.image.names:
        here.origin.always(name, Behaviour())
    await _until_healthy(here)
    assert [here.new.log().count(each) - n for each, n in zip(reported, before, strict=True)] == [
        1,
        1,
    ]


async def _is_served_stale(here: Site, fault: Fault, reason: str) -> None:
    await here.link.set(fault)
    for node in here.nodes:
        for warning in await here.image.pull(node):
            assert (warning or "").startswith("110 ")
        for url in (manifest_url(node, "missing"), blob_url(node, ABSENT)):
            assert reason in await refusal(url, status=502)
        [failure] = await _failures(node)
        assert (failure["registry"], reason in failure["reason"]) == (NAME, True)
    await here.link.set(Fault.NONE)
    await _until_healthy(here)


async def _is_asked_by_one_at_a_time(here: Site) -> None:
    await here.link.set(Fault.SILENT)
    for warnings in await asyncio.gather(*map(here.image.pull, here.nodes)):
        assert all((each or "").startswith("110 ") for each in warnings)
    before = here.link.connections
    async with asyncio.TaskGroup() as group:
        for number in range(60):
            node = here.nodes[number % 3]
            group.create_task(here.image.pull(node))
            group.create_task(_is_missing(node, manifest_url(node, f"other-{number}")))
            group.create_task(_is_missing(node, blob_url(node, f"sha256:{number:064}")))
    assert here.link.connections - before <= 20, "300 questions were asked"
    [failure] = await _failures(here.seeder)
    assert "no data for" in failure["reason"]
    await here.link.set(Fault.NONE)
    await _until_healthy(here)


async def _is_missing(node: Node, url: str) -> None:
    assert "no data for" in await refusal(url, status=502), node.log()


async def _flapping(here: Site) -> None:
    """Up and down each second."""
    other = ScriptedImage(here.origin, "flapping")
    reasons: list[str] = []
    flapping = asyncio.create_task(here.link.flap(1.0))
    try:

        async def is_pulled() -> bool:
            await here.image.pull(here.had)
            try:
                await other.pull(here.new)
            except http.BadAnswer as error:
                reasons.append(str(error))
                return False
            return True

        await until(is_pulled, what="the other image", timeout=60, interval=0.2)
        await here.image.pull(here.new)
    finally:
        flapping.cancel()
    assert all(": 502, not 200" in each for each in reasons), reasons
    await here.link.set(Fault.NONE)
    await _until_healthy(here)


async def _bursts(here: Site) -> None:
    """The first two responses for each resource are errors."""
    other = ScriptedImage(here.origin, "burst")
    reasons: list[str] = []
    for name in (*here.image.names, *other.names):
        here.origin.script(name, *[Behaviour(status=500), Behaviour(status=503)])
    for node in here.nodes:
        await here.image.pull(node)

    async def is_pulled() -> bool:
        try:
            await other.pull(here.new)
        except http.BadAnswer as error:
            reasons.append(str(error))
            return False
        return True

    await until(is_pulled, what="the other image", timeout=60, interval=0.2)
    assert all(": 502, not 200" in each and "answered 50" in each for each in reasons), reasons
    await _until_healthy(here)


async def _slow(here: Site) -> None:
    """Responses are slow, but neither stale nor reported as failures."""
    await here.link.set(Fault.DOWN)
    here.link.delay_s = 0.3
    await here.link.set(Fault.NONE)
    other = ScriptedImage(here.origin, "slow")
    assert await other.pull(here.new) == [None, None]
    await asyncio.gather(*(pull_blob(here.had, blob) for blob in other.blobs))
    for node in here.nodes:
        assert await _failures(node) == []
    here.link.delay_s = 0.0


@pytest.mark.asyncio(loop_scope="function")
async def test_an_expired_registry_certificate_is_an_outage_until_it_is_renewed(
    tmp_path: Path,
) -> None:
    image = random_image(tmp_path / "image", [40 * KIB])
    good, expired = issue(tmp_path / "good"), issue(tmp_path / "expired", expired=True)
    trusted, config = tmp_path / "ca.pem", tmp_path / "node.toml"
    trusted.write_bytes(good.authority.read_bytes())
    port = free_port()
    url = f"https://127.0.0.1:{port}"
    config.write_text(f'[[registry]]\nname = "{NAME}"\nurl = "{url}"\nca-file = "{trusted}"\n')
    flags = ("--config", str(config), "--tag-ttl", "0.001")
    where, accept = tmp_path / "registry", {"Accept": MANIFEST_TYPE}
    async with eagle_node(tmp_path / "node", *flags) as node:
        tag = manifest_url(node, "latest")
        async with docker_registry(where, port=port, tls=good) as registry:
            await push(image, registry, REPOSITORY)
            await pull_image(node, image)
        trusted.write_bytes(expired.authority.read_bytes())
        async with docker_registry(where, port=port, tls=expired):
            await pull_image(node, image)
            got = await http.download(tag, digest=image.digest, headers=accept)
            assert got.headers["Warning"].startswith("110 ")
            reason = await refusal(manifest_url(node, "other"), status=502)
            assert "certificate has expired" in reason
        trusted.write_bytes(good.authority.read_bytes())
        async with docker_registry(where, port=port, tls=good):
            got = await http.download(tag, digest=image.digest, headers=accept)
            assert "Warning" not in got.headers


@pytest.mark.asyncio(loop_scope="function")
async def test_retry_after_is_obeyed(tmp_path: Path) -> None:
    """Clients get a stale response, or the 429 with the remaining time."""
    async with pair(tmp_path, "--tag-ttl", "0.001", "--authorization-ttl", "0.001") as two:
        origin, image = two.origin, ScriptedImage(two.origin, "latest")
        assert await image.pull(two.child) == [None, None]
        for name in (*image.names, "other"):
            origin.always(name, Behaviour(status=429, headers={"Retry-After": "900"}))
        assert all(await image.pull(two.child))
        asked = len(origin.requests)
        for node in (two.child, two.seeder):
            assert all(await image.pull(node))
            async with (
                http.client() as session,
                session.get(manifest_url(node, "other")) as reported,
            ):
                assert reported.status == 429
                assert 0 < int(reported.headers["Retry-After"]) <= 900
            await refusal(blob_url(node, ABSENT), status=429)
        assert len(origin.requests) == asked


@pytest.mark.asyncio(loop_scope="function")
@pytest.mark.parametrize("known", [False, True])
async def test_an_outage_gives_unknown_credentials_only_public_content(
    tmp_path: Path, known: bool
) -> None:
    shown = {"Authorization": "Bearer somebody"}
    async with scripted_site(tmp_path, "--tag-ttl", "0.001") as own:
        node, image = await own.node("a"), ScriptedImage(own.registry, "latest")
        await image.manifest(node, image.tag, None if known else shown)
        for blob in image.blobs:
            await pull_blob(node, blob, headers=None if known else shown)
        for name in image.names:
            own.registry.always(name, Behaviour(status=503))
        for headers in ({}, shown, {"Authorization": "Bearer other"}):
            for url in (manifest_url(node, image.tag), blob_url(node, image.blobs[0])):
                async with http.client() as session, session.get(url, headers=headers) as got:
                    assert got.status == (200 if known or headers == shown else 502)
