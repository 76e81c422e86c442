"""Bytes take the cheapest way between zones, and a zone that is cut off goes on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from eagle_node.common.tasks import background
from tests.bench.installed import READER, first_node, joining, until_elected
from tests.support import KIB, MIB, http
from tests.support.images import Image, push, random_image
from tests.support.netns import network
from tests.support.node import PATIENT, UNMEASURED, Node
from tests.support.pulls import PROBE_SIZE, REPOSITORY, blob_url, pull_blob, pull_image, traffic
from tests.support.registry import Registry, docker_registry
from tests.support.site import Site, site
from tests.support.waiting import until_value

LAYERS = (2 * MIB, *[200 * KIB] * 5)
"""A third of the image is in blobs that are too small for a plan."""
LINE = 8_000_000
"""Bits/s between the zones."""


@asynccontextmanager
async def zones(
    directory: Path, hosts: Mapping[str, Sequence[str]], *flags: str
) -> AsyncIterator[Site[Registry]]:
    """The registry is on the host ``origin``, and zone b is behind a thin line."""
    async with (
        network(hosts) as net,
        docker_registry(directory / "registry", on=net["origin"]) as registry,
        AsyncExitStack() as stack,
    ):
        await net.shape("zone:b", LINE)
        yield Site(directory, registry, (PATIENT, UNMEASURED, *flags), stack, net)


async def start(here: Site[Registry], *batches: Sequence[str], reader: str = "") -> list[Node]:
    """Earlier batches of hosts get the roles. A host's name begins with its zone."""
    (name, *others), *later = batches
    nodes = [await first_node(here, name, f"--zone={name[0]}")]
    for batch in (others, *later):
        starts = [
            here.node(each, *joining(nodes[0]), f"--zone={each[0]}", *[READER] * (each == reader))
            for each in batch
        ]
        nodes += await asyncio.gather(*starts)
        await until_elected(nodes)
    return nodes


async def pushed(here: Site[Registry], name: str, sizes: Sequence[int]) -> Image:
    image = random_image(here.directory / name, sizes, seed=name)
    await push(image, here.registry, REPOSITORY)
    return image


async def until_measured(here: Site[Registry], nodes: Sequence[Node]) -> None:
    """A busy machine may not finish the probes while the first blob waits for them."""
    image = await pushed(here, "first", [300 * KIB] * len(nodes))
    for node, layer in zip(nodes, image.layers, strict=True):
        await pull_blob(node, layer.digest)
    for node in nodes:
        await node.until_logged("the seeders of zone 'a' fetch from it")


async def copies_on_line(here: Site[Registry], nodes: Sequence[Node], image: Image) -> float:
    """Pull on ``nodes``. Both directions count."""
    before = await here.net.traffic()
    await asyncio.gather(*(pull_image(node, image) for node in nodes))
    after = await here.net.traffic()
    ends = ("zone:a", "zone:b")
    return sum(after[z].received_payload - before[z].received_payload for z in ends) / image.size


async def test_an_image_crosses_a_border_once_and_only_if_it_is_asked_for_there(
    tmp_path: Path,
) -> None:
    """Both elected seeders are behind the line."""
    async with zones(tmp_path, {"a": ["origin", "a1", "a2"], "b": ["b1", "b2"]}) as here:
        nodes = await start(here, ["b1", "b2"], ["a1", "a2"])
        far, near = nodes[:2], nodes[2:]
        await until_measured(here, nodes)
        image = await pushed(here, "image", LAYERS)

        assert await copies_on_line(here, near, image) < 0.1, "plans and gossip"
        assert 1 <= await copies_on_line(here, far, image) < 1.2
        sent = await here.registry.blob_bytes()
        assert [sent[each.digest] for each in image.layers] == [each.size for each in image.layers]

        async def borders() -> Any:
            listed = (await near[0].api("/v1/rollouts"))["rollouts"]
            ids = [each["id"] for each in listed if each["digest"] == image.digest]
            return ids and (await near[0].api(f"/v1/rollouts/{ids[0]}"))["borders"]

        size = sum(each.size for each in image.blobs)
        expected = [{"from_zone": "a", "to_zone": "b", "bytes": size}]
        await until_value(borders, lambda found: found == expected)


@pytest.mark.parametrize(("size", "line"), [(MIB, LINE), (240 * KIB, LINE // 4)])
async def test_many_layers_at_once_cross_a_thin_line_once(
    tmp_path: Path, size: int, line: int
) -> None:
    """A large batch, or a blob in a reply, would take so long that the other host stops waiting."""
    as_installed = "--source-timeout=3"
    async with zones(tmp_path, {"a": ["origin", "a1"], "b": ["b1", "b2"]}, as_installed) as here:
        near, *far = await start(here, ["a1"], ["b1", "b2"])
        await until_measured(here, [near, *far])
        image = await pushed(here, "image", [size] * 18)
        await pull_image(near, image)
        await here.net.shape("zone:b", line)

        before = (await here.net.traffic())["zone:b"].received_payload
        await asyncio.gather(*(pull_blob(n, each.digest) for each in image.layers for n in far))
        crossed = (await here.net.traffic())["zone:b"].received_payload - before
        assert crossed / image.size < 1.2


async def test_an_origin_is_measured_again_for_a_new_zone_and_not_for_a_new_host(
    tmp_path: Path,
) -> None:
    """The new host gets no role. A node without ``--zone`` forms the new zone."""
    hosts = {"a": ["origin", "a1", "a2", "a3", "nameless"], "b": ["b1"]}
    async with zones(tmp_path, hosts) as here:
        nodes = await start(here, ["a1", "b1"], ["a2"])
        await until_measured(here, nodes)

        async def probed_for(host: str, *flags: str) -> int:
            """Bytes that the registry sends beyond one copy, for the first pull of a new node."""
            node = await here.node(host, *joining(nodes[0]), *flags)
            nodes.append(node)
            await until_elected(nodes)
            (layer,) = (await pushed(here, host, [4 * MIB])).layers
            await pull_blob(node, layer.digest)
            await node.until_logged("fetch from it")
            return (await here.registry.blob_bytes())[layer.digest] - layer.size

        assert await probed_for("a3", "--zone=a") == 0
        assert 0 < await probed_for("nameless") <= 3 * PROBE_SIZE


async def test_the_nearest_zone_stays_while_its_own_downloads_fill_its_line(tmp_path: Path) -> None:
    """A probe gets little of a full line. A new zone causes the measurement."""
    hosts = {"o": ["origin"], "a": ["a1", "a2"], "b": ["b1", "c1"]}
    async with zones(tmp_path, hosts) as here:
        nodes = await start(here, ["a1", "b1"], ["a2"])
        await until_measured(here, nodes)
        await here.net.shape("zone:a", 3 * LINE // 2)
        new = await here.node("c1", *joining(nodes[0]), "--zone=c")
        await until_elected([*nodes, new])
        (layer,) = (await pushed(here, "other", [300 * KIB])).layers
        image = await pushed(here, "image", [1200 * KIB] * 12)

        async with background(pull_image(nodes[0], image), name="pull") as pull:
            await until_value(here.net.traffic, lambda now: now["zone:a"].received > 3 * MIB)
            await pull_blob(new, layer.digest)
            await new.until_logged("fetch from it")
            assert not pull.done()
        assert "the seeders of zone 'a' fetch from it" in new.log()


async def test_an_origin_is_measured_again_when_the_nearest_zone_has_lost_it(
    tmp_path: Path,
) -> None:
    """The same nodes probe as before. A new node asks at once, and the others within a minute."""
    async with zones(tmp_path, {"a": ["origin", "a1", "a2"], "b": ["b1"]}) as here:
        near, far = await start(here, ["a1", "b1"])
        await until_measured(here, [near, far])
        *layers, last = (await pushed(here, "image", [300 * KIB] * 5)).layers
        await here.net["a1"].ip(f"route add prohibit {here.net['origin'].address}")
        for layer in layers:
            await pull_blob(far, layer.digest)
        await near.until_status(lambda status: "seeder" not in status["node"]["roles"], timeout=90)

        new = await here.node("a2", *joining(near), "--zone=a", READER)
        await new.until_status(lambda status: status["cluster"]["leases"])
        await pull_blob(new, last.digest)
        await new.until_logged("the seeders of zone 'b' fetch from it")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_first", [False, True])
async def test_the_nearest_zone_is_back_within_minutes_after_it_has_missed_a_measurement(
    tmp_path: Path, is_first: bool
) -> None:
    """A new zone causes the measurement. It is behind the thin line too.

    At a tracker's first measurement, as after its election, it knows no former nearest zone.
    """
    async with zones(tmp_path, {"a": ["origin", "a1"], "b": ["b1", "c1"]}) as here:
        nodes = await start(here, ["a1", "b1"])
        if not is_first:
            await until_measured(here, nodes)
        first, *later = (await pushed(here, "image", [300 * KIB] * 16)).layers
        new = await here.node("c1", *joining(nodes[0]), "--zone=c")
        await until_elected([*nodes, new])
        route = f"prohibit {here.net['origin'].address}"
        await here.net["a1"].ip(f"route add {route}")
        await pull_blob(new, first.digest)
        await new.until_logged("fetch from it")
        await here.net["a1"].ip(f"route del {route}")

        line = "the seeders of zone 'a' fetch from it"
        assert line not in new.log()
        while later and line not in new.log():
            await asyncio.sleep(10)  # only pulls cause a measurement
            await pull_blob(new, later.pop().digest)
        assert line in new.log()


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_new_trackers_keep_the_nearest_zone_if_another_is_only_a_little_faster(
    tmp_path: Path,
) -> None:
    """The reader tells them the zone when it asks again, after a minute."""
    async with zones(tmp_path, {"o": ["origin"], "a": ["a1", "a2"], "b": ["b1"]}) as here:
        *trackers, reader = await start(here, ["a1", "b1"], ["a2"], reader="a2")
        await until_measured(here, [*trackers, reader])
        await here.net.shape("zone:a", LINE)  # the reader's own download slows its probe
        for each in trackers:
            await each.restart()
            await until_elected([*trackers, reader])

        def measurements() -> int:
            return sum(each.log().count("a probe took") for each in trackers)

        before = measurements()
        layers = list((await pushed(here, "image", [300 * KIB] * 16)).layers)
        while measurements() == before:
            await asyncio.sleep(10)  # only pulls cause a measurement
            await pull_blob(reader, layers.pop().digest)
        await pull_blob(trackers[0], layers.pop().digest)
        assert not [each for each in (*trackers, reader) if "zone 'b' fetch" in each.log()]


async def test_the_later_readers_of_a_range_share_it_after_the_first_has_gone(
    tmp_path: Path,
) -> None:
    names = ["b1", "b2", "b3"]
    async with site(tmp_path, PATIENT, UNMEASURED, hosts=["a1", *names]) as here:
        seeder = await first_node(here, "a1", "--zone=a")
        starts = (here.node(each, *joining(seeder), "--zone=b", READER) for each in names)
        first, second, third = await asyncio.gather(*starts)
        await until_elected([seeder, first, second, third])
        (layer,) = (await pushed(here, "image", [4 * MIB])).layers

        async def read_range(node: Node) -> None:
            url = blob_url(node, layer.digest)
            answer = await http.get(url, headers={"Range": "bytes=0-999"}, namespace=node.namespace)
            assert answer.status == 206

        await read_range(first)
        await first.process.kill()
        await seeder.until_status(
            lambda status: any(each["state"] == "dead" for each in status["cluster"]["members"])
        )
        await read_range(second)
        await read_range(third)
        await second.until_status(lambda status: status["traffic"]["peer_upload_bytes"] > 0)


async def test_each_zone_can_fetch_its_own_copy(tmp_path: Path) -> None:
    """It takes the blobs of another zone only if the registry is down."""
    hosts = {"a": ["a1"], "b": ["b1", "b2"], "cloud": ["origin"]}
    async with zones(tmp_path, hosts, "--origin-copies=zone") as here:
        first, *others = await start(here, ["a1"], ["b1", "b2"])
        image = await pushed(here, "image", [MIB, 100 * KIB])
        await pull_image(first, image)
        await first.until_holders(image.layers[0].digest, 1)
        await asyncio.gather(*(pull_image(node, image) for node in others))
        assert (await traffic(first))["peer_upload_bytes"] == 0
        sent = await here.registry.blob_bytes()
        assert [sent[each.digest] / each.size for each in image.layers] == [2, 2]

        later = await pushed(here, "later", [100 * KIB])
        await pull_blob(first, later.layers[0].digest)
        await first.until_holders(later.layers[0].digest, 1)
        await here.registry.process.kill()
        for node in others:
            await pull_blob(node, later.layers[0].digest)


async def test_a_zone_that_is_cut_off_serves_what_it_has_and_fetches_what_it_can(
    tmp_path: Path,
) -> None:
    """It loses the registry, the quorum, and all seeders and trackers. It has a second registry."""
    hosts = {"a": ["origin", "a1", "a2", "a3"], "b": ["local", "b1", "b2", "b3"]}
    async with zones(tmp_path, hosts, "--tag-ttl=1", "--authorization-ttl=1") as here:
        local = await here.enter(docker_registry(tmp_path / "local", on=here.net["local"]))
        here.flags = (*here.flags, f"--registry=local.test={local.url}")
        *_, holder, second, third = await start(
            here, hosts["a"][1:], ["b1", "b2", "b3"], reader="b1"
        )
        await until_measured(here, [holder])
        image = await pushed(here, "image", [MIB, 100 * KIB])
        await pull_image(holder, image)
        new = random_image(tmp_path / "new", [MIB], seed="new")
        await push(new, local, REPOSITORY)

        await here.net.cut("zone:b")
        for node in (holder, second, third):
            await node.until_status(is_cut_off, timeout=90)
        (tracker, *_) = [
            node for node in (second, third) if "tracker" in (await node.status())["node"]["roles"]
        ]
        await tracker.until_holders(image.layers[0].digest, 1)
        await asyncio.gather(pull_image(second, image), pull_image(third, image))

        layer = new.layers[0]
        for node in (holder, second, third):
            url = blob_url(node, layer.digest, ns="local.test")
            await http.download(url, digest=layer.digest, namespace=node.namespace)
        assert (await local.blob_bytes())[layer.digest] == layer.size


def is_cut_off(status: dict[str, Any]) -> bool:
    cluster = status["cluster"]
    zones = {each["zone"] for each in cluster["members"] if each["state"] in ("alive", "suspect")}
    return zones == {"b"} and cluster["leader"] is None
