"""Image names, byte totals, pinning and eviction."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from eagle_node.api.schema import ImageStatus, ServedFrom
from eagle_node.api.server import ApiError
from eagle_node.app.images import MAX_IMAGES, MAX_NAMES, CachedImages, KnownImages, SavedState
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import Digest, NodeId, digest_of, short_digest
from eagle_node.hub.models import MAX_FILES
from eagle_node.hub.names import parse_model
from eagle_node.registry.images import BlobDescriptor, ManifestContent
from eagle_node.registry.names import BlobRef, Repository
from tests.support.process import run
from tests.unit.cache.builders import FileStore, ingest, make_cache

NODE = NodeId("a" * 32)
APP, NGINX = Repository("r.example", "team/app"), Repository("docker.io", "library/nginx")
INDEX, MANIFEST, SECOND = map(digest_of, (b"index", b"manifest", b"second"))
CONFIG, BASE, OTHER = b"config", b"base layer", b"other layer"
TOP = b"top layer " * 20_000
"""Large enough to be announced."""
LAYER = digest_of(BASE)


def manifest(*layers: bytes, config: bytes = CONFIG) -> ManifestContent:
    blobs = [
        BlobDescriptor(digest=digest_of(each), size=len(each), is_config=each == config)
        for each in (config, *layers)
    ]
    return ManifestContent(blobs=blobs)


def test_a_shared_blob_has_all_image_names_latest_first() -> None:
    images = KnownImages()
    images.record_manifest(APP, "1.2", MANIFEST, manifest(BASE))
    images.record_manifest(NGINX, "7", MANIFEST, manifest(BASE))
    assert images.names(LAYER) == (f"{NGINX}:7", f"{APP}:1.2")
    images.record_blob(BlobRef(APP, LAYER))
    assert images.name(LAYER) == "r.example/team/app:1.2"


def test_requests_by_digest_inherit_the_tag() -> None:
    """containerd asks for the tag's digest, for the index, for its platform's manifest."""
    images = KnownImages()
    images.record_blob(BlobRef(APP, LAYER))
    assert images.names(LAYER) == ("r.example/team/app",)
    images.record_manifest(APP, "1.2", INDEX, ManifestContent())
    images.record_manifest(APP, INDEX, INDEX, ManifestContent(manifests=[MANIFEST]))
    images.record_manifest(APP, MANIFEST, MANIFEST, manifest(BASE))
    assert images.names(LAYER) == (f"{APP}:1.2",)


def test_names_are_bounded() -> None:
    images = KnownImages()
    for number in range(50):
        images.record_manifest(APP, f"1.{number}", MANIFEST, manifest(BASE))
    assert (len(images.names(LAYER)), images.name(LAYER)) == (MAX_NAMES, f"{APP}:1.49")


async def test_names_and_totals_survive_a_restart(tmp_path: Path) -> None:
    before, after = KnownImages(), KnownImages()
    async with SavedState(tmp_path / "saved.sqlite", before, metrics := Metrics(), NODE) as first:
        before.record_manifest(APP, "1.2", MANIFEST, manifest(BASE), is_pull=True)
        before.record_manifest(NGINX, "7", MANIFEST, manifest(BASE))
        metrics.served("cache", 100)
    async with SavedState(tmp_path / "saved.sqlite", after, metrics := Metrics(), NODE) as second:
        metrics.served("peers", 20)
        metrics.served("cache", 3)
    assert after.names(LAYER) == (f"{NGINX}:7", f"{APP}:1.2")
    assert after.by_name == before.by_name
    served = ServedFrom(cache=103, peers=20, registry=0)
    assert second.totals() == replace(first.totals(), served_from=served)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[CachedImages]:
    """With an empty cache. Three nodes have any image."""

    async def count_holders(_: Iterable[Digest]) -> int:
        return 3

    async with make_cache(tmp_path) as cache:
        yield CachedImages(KnownImages(cache.space.has_pin), cache, count_holders, "docker.io")


async def store(node: CachedImages, *blobs: bytes) -> None:
    for blob in blobs:
        await ingest(node.cache, blob)


async def pins(node: CachedImages, text: str = "") -> dict[str, bool]:
    """The listed images, and whether each is pinned."""
    return {row.image: row.pinned for row in (await node.rows(text)).images}


async def test_an_image_shows_its_cached_layers(node: CachedImages) -> None:
    """The config is not a layer. An image without cached blobs is not listed."""
    node.images.record_manifest(APP, "1.2", MANIFEST, manifest(BASE, TOP), is_pull=True)
    assert await pins(node) == {}
    await store(node, CONFIG, BASE)
    (row,) = (await node.rows("TEAM/app")).images
    assert row.last_pulled_s == pytest.approx(0, abs=30)
    assert replace(row, last_pulled_s=None) == ImageStatus(
        image="r.example/team/app:1.2",
        digest=MANIFEST,
        layers=2,
        have_layers=1,
        size=len(CONFIG + BASE + TOP),
        have_bytes=len(CONFIG + BASE),
        pinned=False,
        nodes=3,
    )
    assert await pins(node, "nginx") == {}


async def test_node_counts_are_cached_and_optional(node: CachedImages) -> None:
    holders: int | None = None
    now = 0

    async def count_holders(digests: Iterable[Digest]) -> int:
        assert list(digests) == [digest_of(CONFIG), digest_of(TOP)]
        if holders is None:
            raise Unavailable("no tracker answers")
        return holders

    node.images.record_manifest(NGINX, "1.27", MANIFEST, manifest(TOP))
    await store(node, CONFIG)
    node = replace(node, count_holders=count_holders, clock=lambda: now)
    for now, holders, shown in ((0, None, None), (0, 7, 7), (0, 8, 7), (60, 8, 8)):
        assert [row.nodes for row in (await node.rows("")).images] == [shown], (now, holders)


async def test_a_pinned_image_cannot_be_evicted(node: CachedImages) -> None:
    node.images.record_manifest(NGINX, "1.27", MANIFEST, manifest(BASE, TOP))
    await store(node, CONFIG, BASE, TOP)
    assert (await node.act("nginx:1.27", "pin")).text == "stays until it is unpinned"
    assert await pins(node) == {f"{NGINX}:1.27": True}
    with pytest.raises(ApiError, match="is pinned; unpin it first"):
        await node.act("nginx:1.27", "evict")
    assert (await node.act("nginx:1.27", "unpin")).text == "may be evicted"
    assert "it had no pin" in (await node.act("nginx:1.27", "unpin")).text
    assert (await node.act("nginx:1.27", "evict")).text == "evicted, 195.3 KiB freed"
    assert (await pins(node), len(node.cache)) == ({}, 0)


async def test_a_pin_names_the_layers_that_another_program_may_delete(
    node: CachedImages, tmp_path: Path
) -> None:
    node.images.record_manifest(NGINX, "1.27", MANIFEST, manifest(BASE, TOP))
    await store(node, CONFIG, BASE)
    FileStore(node.cache, tmp_path).add(TOP)
    assert "except 1 of its layers" in (await node.act("nginx:1.27", "pin")).text


async def test_an_eviction_fails_on_a_read_only_disk(node: CachedImages, tmp_path: Path) -> None:
    node.images.record_manifest(NGINX, "1.27", MANIFEST, manifest(BASE))
    await store(node, CONFIG, BASE)
    await run(["mount", "--bind", "-o", "ro", str(tmp_path), str(tmp_path)])
    try:
        with pytest.raises(ApiError, match="its files cannot be deleted"):
            await node.act("nginx:1.27", "evict")
    finally:
        await run(["umount", "--lazy", str(tmp_path)])


async def test_an_image_keeps_its_name_while_some_of_its_layers_are_pinned(
    node: CachedImages,
) -> None:
    node.images.record_manifest(NGINX, "1.27", MANIFEST, manifest(BASE, TOP))
    await store(node, CONFIG, BASE)
    assert "pin it again" in (await node.act("nginx:1.27", "pin")).text
    await store(node, TOP)
    with pytest.raises(ApiError, match="is pinned; unpin it first"):
        await node.act("nginx:1.27", "evict")
    await node.act("nginx:1.27", "unpin")
    await node.act("nginx:1.27", "evict")
    assert len(node.cache) == 0


async def test_a_lost_layer_is_unpinned_with_its_image(node: CachedImages) -> None:
    node.images.record_manifest(NGINX, "1.27", MANIFEST, manifest(BASE))
    await store(node, CONFIG, BASE)
    await node.act("nginx:1.27", "pin")
    node.cache.space.remove(LAYER)
    await node.act("nginx:1.27", "unpin")
    assert not node.cache.space.has_pin(LAYER)


async def test_shared_layers_survive_unpin_and_evict(node: CachedImages) -> None:
    node.images.record_manifest(APP, "1", MANIFEST, manifest(BASE, TOP))
    node.images.record_manifest(APP, "2", SECOND, manifest(BASE, config=OTHER))
    await store(node, CONFIG, BASE, TOP, OTHER)
    for tag, action in (("1", "pin"), ("2", "pin"), ("1", "unpin")):
        await node.act(f"{APP}:{tag}", action)
    assert list((await pins(node)).items()) == [(f"{APP}:2", True), (f"{APP}:1", False)]
    done = await node.act(f"{APP}:1", "evict")
    assert done.text == "evicted, 195.3 KiB freed; other images need 1 of its layers"
    assert set(node.cache.blobs()) == {LAYER, digest_of(OTHER)}
    assert list(await pins(node)) == [f"{APP}:2"]


async def test_an_image_with_two_tags_can_be_unpinned(node: CachedImages) -> None:
    for tag in ("1.27", "latest"):
        node.images.record_manifest(NGINX, tag, MANIFEST, manifest(BASE))
    await store(node, CONFIG, BASE)
    await node.act("nginx:1.27", "pin")
    await node.act("nginx:1.27", "unpin")
    assert list((await pins(node)).values()) == [False, False]


async def test_an_image_that_an_import_holds_names_that_and_not_a_pin(node: CachedImages) -> None:
    node.images.record_manifest(NGINX, "1.27", MANIFEST, manifest(BASE))
    await store(node, CONFIG, BASE)
    node.cache.space.set_replicas(node.cache.blobs())
    await node.act("nginx:1.27", "pin")
    assert "it stays: this node holds" in (await node.act("nginx:1.27", "unpin")).text
    with pytest.raises(ApiError, match="holds its layers for an import"):
        await node.act("nginx:1.27", "evict")


async def test_a_tag_with_a_new_digest_replaces_its_image(node: CachedImages) -> None:
    """Platforms of one index add up."""
    node.images.record_manifest(APP, "main", digest_of(b"old"), manifest(BASE, TOP))
    node.images.record_manifest(APP, "main", INDEX, ManifestContent())
    node.images.record_manifest(APP, INDEX, INDEX, ManifestContent(manifests=[MANIFEST, SECOND]))
    node.images.record_manifest(APP, MANIFEST, MANIFEST, manifest(BASE))
    node.images.record_manifest(APP, SECOND, SECOND, manifest(OTHER, config=b"another"))
    await store(node, BASE, TOP)
    (row,) = (await node.rows("")).images
    assert (row.digest, row.layers, row.have_layers) == (INDEX, 2, 1)


async def test_an_image_pulled_by_digest_is_named_by_it(node: CachedImages) -> None:
    node.images.record_manifest(APP, MANIFEST, MANIFEST, manifest(BASE))
    await store(node, BASE)
    assert list(await pins(node)) == [f"{APP}@{MANIFEST}"]


@pytest.mark.parametrize("named_by", ["tag", "index", "layer"])
async def test_only_its_own_subject_makes_a_referrer_of_a_manifest(
    node: CachedImages, named_by: str
) -> None:
    """A mirror may tag an image with its digest, and a referrer may contain any manifest."""
    node.images.record_manifest(APP, MANIFEST, MANIFEST, manifest(BASE))
    await store(node, BASE)
    if named_by == "tag":
        node.images.record_manifest(NGINX, MANIFEST.replace(":", "-"), MANIFEST, manifest(BASE))
    else:
        index = ManifestContent(manifests=[MANIFEST])
        content = index if named_by == "index" else manifest(b"manifest")
        node.images.record_manifest(APP, SECOND, SECOND, replace(content, subject=INDEX))
    assert list(await pins(node)) == [f"{APP}@{MANIFEST}"]


def test_the_blobs_of_a_referrer_get_no_tag_that_nobody_has_named() -> None:
    images = KnownImages()
    for _ in range(2):
        images.record_manifest(APP, SECOND, SECOND, replace(manifest(BASE), subject=MANIFEST))
    assert images.names(LAYER) == (str(APP),)


async def test_an_unknown_image_is_refused_by_its_full_name(node: CachedImages) -> None:
    with pytest.raises(ApiError, match=r"docker.io/library/redis:7 is not in the cache"):
        await node.act("redis:7", "pin")
    with pytest.raises(UsageError):
        await node.act("No Image", "pin")


async def test_a_pinned_image_can_be_unpinned_after_its_tag_has_moved(node: CachedImages) -> None:
    """The images that only share its base layer are replaced."""
    node.images.record_manifest(NGINX, "latest", MANIFEST, manifest(BASE, TOP))
    await store(node, CONFIG, BASE, TOP, OTHER)
    await node.act("nginx", "pin")
    for digest in (SECOND, INDEX):
        node.images.record_manifest(NGINX, "latest", digest, manifest(BASE, config=OTHER))
    assert await pins(node) == {f"{NGINX}:latest": False, f"{NGINX}@{MANIFEST}": True}
    await node.act(f"nginx@{short_digest(MANIFEST)}", "unpin")
    assert not any(map(node.cache.space.is_pinned, node.cache.blobs()))


async def test_a_pinned_model_can_be_unpinned_after_a_new_commit(node: CachedImages) -> None:
    model = parse_model("hf://org/model")
    await store(node, CONFIG, TOP, OTHER)
    node.images.record_model(model, "a" * 40, manifest(TOP).blobs)
    await node.act(str(model), "pin")
    node.images.record_model(model, "b" * 40, manifest(OTHER).blobs)
    assert await pins(node) == {str(model): False, f"{model}@{'a' * 40}": True}
    await node.act(f"{model}@{'a' * 12}", "unpin")
    assert not any(map(node.cache.space.is_pinned, node.cache.blobs()))


async def test_many_later_pulls_do_not_displace_the_name_of_a_pinned_image(
    node: CachedImages, tmp_path: Path
) -> None:
    await store(node, CONFIG, TOP)
    saved = partial(SavedState, tmp_path / "saved.sqlite", metrics=Metrics(), node_id=NODE)
    async with saved(node.images):
        node.images.record_manifest(NGINX, "1", MANIFEST, manifest(TOP))
        await node.act("nginx:1", "pin")
    async with saved(node.images):
        for number in range(MAX_IMAGES + 1):
            node.images.record_manifest(APP, str(number), SECOND, manifest(config=OTHER))
    restarted = replace(node, images=KnownImages())
    async with saved(restarted.images):
        assert await pins(restarted) == {f"{NGINX}:1": True}


async def test_the_next_listing_counts_the_images_that_one_has_left(node: CachedImages) -> None:
    """Also if the counts of the others have expired by then."""
    answers: list[int] = []
    now = 0

    async def count_holders(_: Iterable[Digest]) -> int:
        if not answers:
            raise TimeoutError
        return answers.pop()

    for tag in ("1", "2"):
        node.images.record_manifest(APP, tag, MANIFEST, manifest(BASE))
    await store(node, CONFIG)
    node = replace(node, count_holders=count_holders, clock=lambda: now)
    for now, holders, shown in ((0, 7, [7, None]), (60, 8, [7, 8]), (120, 9, [9, 8])):
        answers.append(holders)
        assert [row.nodes for row in (await node.rows("")).images] == shown, now


async def test_unpin_names_the_way_out_for_pins_whose_image_name_is_lost(
    node: CachedImages,
) -> None:
    """The pins are in the cache's index, and the names in ``saved.sqlite``."""
    await store(node, CONFIG, BASE)
    node.images.record_manifest(NGINX, "1", MANIFEST, manifest(BASE))
    await node.act("nginx:1", "pin")
    with pytest.raises(ApiError, match=r"is not in the cache of this node$"):
        await node.act("nginx:2", "unpin")
    node.images.by_name.clear()
    with pytest.raises(ApiError, match="pull or preheat it"):
        await node.act("nginx:1", "unpin")
    node.images.record_manifest(NGINX, "1", MANIFEST, manifest(BASE))
    await node.act("nginx:1", "unpin")
    assert not node.cache.space.pinned_bytes


async def test_an_action_on_a_model_says_that_it_omits_further_files(node: CachedImages) -> None:
    model = parse_model("hf://org/model")
    files = manifest(*(b"%d" % number for number in range(MAX_FILES)), TOP).blobs
    node.images.record_model(model, "a" * 40, files)
    await store(node, CONFIG, TOP)
    for action in ("pin", "unpin", "evict"):
        assert "only its first 4,096 files" in (await node.act(str(model), action)).text
    assert set(node.cache.blobs()) == {digest_of(TOP)}


async def test_a_pin_covers_all_layers_before_any_other_task_runs(node: CachedImages) -> None:
    """Else a download could evict the later ones meanwhile."""
    await store(node, CONFIG, BASE, OTHER)
    node.images.record_manifest(APP, "1", MANIFEST, manifest(BASE, OTHER))
    pinning = asyncio.create_task(node.act(f"{APP}:1", "pin"))
    await asyncio.sleep(0)
    assert all(map(node.cache.space.is_pinned, node.cache.blobs()))
    await pinning


async def test_the_eviction_of_a_data_set_has_one_log_line(
    node: CachedImages, caplog: pytest.LogCaptureFixture
) -> None:
    files = [b"%03d" % number for number in range(101)]
    await store(node, *files)
    blobs = [BlobDescriptor(digest=digest_of(each), size=len(each)) for each in files]
    node.images.record_model(parse_model("hf://team/data"), "a" * 40, blobs)
    with caplog.at_level("INFO"):
        await node.act("hf://team/data", "evict")
    assert caplog.messages == ["evicted 101 blobs (303 B)"]
    assert not any(node.cache.directory(each.digest).exists() for each in blobs)
