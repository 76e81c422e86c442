"""Image names, byte totals, pinning and eviction."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from eagle_node.api.schema import ImageStatus
from eagle_node.api.server import ApiError
from eagle_node.app.images import MAX_NAMES, CachedImages, KnownImages, SavedState
from eagle_node.cache.cache import BlobCache
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import Digest, digest_of
from eagle_node.registry.images import BlobDescriptor, ManifestContent
from eagle_node.registry.names import BlobRef, Repository
from tests.unit.cache.builders import ingest, make_cache

APP, CHECKOUT = (Repository("r.example", name) for name in ("team/app", "team/checkout"))
INDEX, MANIFEST, LAYER = (digest_of(each) for each in (b"index", b"manifest", b"layer"))
LAYERS = ManifestContent(blobs=[BlobDescriptor(digest=LAYER, size=5)])


def test_a_shared_blob_has_all_image_names_latest_first() -> None:
    images = KnownImages()
    images.record_manifest(APP, "1.2", MANIFEST, LAYERS, is_pull=True)
    images.record_manifest(CHECKOUT, "7", MANIFEST, LAYERS, is_pull=True)
    assert images.names(LAYER) == ("r.example/team/checkout:7", "r.example/team/app:1.2")
    images.record_blob(BlobRef(APP, LAYER))
    assert images.name(LAYER) == "r.example/team/app:1.2"


def test_requests_by_digest_inherit_the_tag() -> None:
    """containerd asks for the tag's digest, for the index, for its platform's manifest."""
    images = KnownImages()
    images.record_blob(BlobRef(APP, LAYER))
    assert images.names(LAYER) == ("r.example/team/app",)
    images.record_manifest(APP, "1.2", INDEX, ManifestContent(), is_pull=True)
    images.record_manifest(APP, INDEX, INDEX, ManifestContent(manifests=[MANIFEST]), is_pull=True)
    images.record_manifest(APP, MANIFEST, MANIFEST, LAYERS, is_pull=True)
    assert images.names(LAYER) == ("r.example/team/app:1.2",)


def test_names_are_bounded() -> None:
    images = KnownImages()
    for number in range(50):
        images.record_manifest(APP, f"1.{number}", MANIFEST, LAYERS, is_pull=True)
    assert len(images.names(LAYER)) == MAX_NAMES
    assert images.name(LAYER).endswith(":1.49")


async def test_names_and_totals_survive_a_restart(tmp_path: Path) -> None:
    images, metrics = KnownImages(), Metrics()
    async with SavedState(tmp_path / "saved.sqlite", images, metrics) as saved:
        images.record_manifest(APP, "1.2", MANIFEST, LAYERS, is_pull=True)
        images.record_manifest(CHECKOUT, "7", MANIFEST, LAYERS, is_pull=True)
        before = list(reversed(images.by_name.values()))
        assert [image.name[-3:] for image in before] == ["t:7", "1.2"]
        metrics.served("cache", 100)
        since = saved.totals().since
    images, metrics = KnownImages(), Metrics()
    async with SavedState(tmp_path / "saved.sqlite", images, metrics) as saved:
        assert images.names(LAYER) == ("r.example/team/checkout:7", "r.example/team/app:1.2")
        assert list(reversed(images.by_name.values())) == before
        metrics.served("peers", 20)
        metrics.served("cache", 3)
        totals = saved.totals()
    assert (totals.served_from.cache, totals.served_from.peers) == (103, 20)
    assert totals.since == since


HUB, IMAGE = Repository("docker.io", "library/nginx"), Repository("r.example", "team/app")
CONFIG, BASE, OTHER = b"config", b"base layer", b"other layer"
TOP = b"top layer " * 20_000
"""Large enough to be announced."""


def named(*layers: bytes, config: bytes = CONFIG) -> ManifestContent:
    """The content of a manifest."""
    blobs = [BlobDescriptor(digest=digest_of(each), size=len(each)) for each in layers]
    own = BlobDescriptor(digest=digest_of(config), size=len(config), is_config=True)
    return ManifestContent(blobs=[own, *blobs])


class Rig:
    """A node's images and its cache."""

    def __init__(self, cache: BlobCache) -> None:
        self.cache = cache
        self.images = KnownImages()
        self.holders: int | None = 3
        self.seconds = 0.0
        self.cached = CachedImages(
            self.images,
            cache,
            count_holders=self._count,
            default_registry="docker.io",
            clock=lambda: self.seconds,
        )

    async def _count(self, digests: Iterable[Digest]) -> int:
        assert list(digests)
        if self.holders is None:
            raise Unavailable("no tracker answers")
        return self.holders

    async def rows(self, text: str = "") -> dict[str, ImageStatus]:
        """The list, by name."""
        return {row.image: row for row in (await self.cached.rows(text)).images}

    async def holds(self, *blobs: bytes) -> None:
        """Put blobs into the cache."""
        for blob in blobs:
            await ingest(self.cache, blob)

    def has(self, blob: bytes) -> bool:
        """Whether a blob is in the cache."""
        return digest_of(blob) in self.cache


@asynccontextmanager
async def rig(root: Path) -> AsyncIterator[Rig]:
    """With an empty cache."""
    async with make_cache(root) as cache:
        yield Rig(cache)


async def test_an_image_shows_its_cached_layers(tmp_path: Path) -> None:
    """The config is not a layer. An image without cached blobs is not listed."""
    async with rig(tmp_path) as node:
        node.images.record_manifest(IMAGE, "1.2", digest_of(b"m"), named(BASE, TOP), is_pull=True)
        assert await node.rows() == {}
        await node.holds(CONFIG, BASE)
        rows = await node.rows()
        assert rows == {
            "r.example/team/app:1.2": ImageStatus(
                image="r.example/team/app:1.2",
                digest=digest_of(b"m"),
                layers=2,
                have_layers=1,
                size=len(CONFIG + BASE + TOP),
                have_bytes=len(CONFIG + BASE),
                pinned=False,
                last_pulled_s=rows["r.example/team/app:1.2"].last_pulled_s,
                nodes=3,
            )
        }
        assert await node.rows("TEAM/app")
        assert not await node.rows("nginx")


async def test_node_counts_are_cached_and_optional(tmp_path: Path) -> None:
    async with rig(tmp_path) as node:
        node.images.record_manifest(HUB, "1.27", digest_of(b"m"), named(TOP), is_pull=True)
        await node.holds(CONFIG)
        node.holders = None
        assert [row.nodes for row in (await node.rows()).values()] == [None]
        node.holders = 7
        assert [row.nodes for row in (await node.rows()).values()] == [7]
        node.holders = 8
        assert [row.nodes for row in (await node.rows()).values()] == [7]
        node.seconds = 60.0
        assert [row.nodes for row in (await node.rows()).values()] == [8]


async def test_a_pinned_image_cannot_be_evicted(tmp_path: Path) -> None:
    async with rig(tmp_path) as node:
        node.images.record_manifest(HUB, "1.27", digest_of(b"m"), named(BASE, TOP), is_pull=True)
        await node.holds(CONFIG, BASE, TOP)
        assert (await node.cached.act("nginx:1.27", "pin")).text == "stays until it is unpinned"
        assert [row.pinned for row in (await node.rows()).values()] == [True]
        with pytest.raises(ApiError, match="is pinned; unpin it first"):
            await node.cached.act("nginx:1.27", "evict")
        await node.cached.act("nginx:1.27", "unpin")
        done = await node.cached.act("nginx:1.27", "evict")
        assert done.text == "evicted, 195.3 KiB freed"
        assert await node.rows() == {}
        assert not any(map(node.has, (CONFIG, BASE, TOP)))


async def test_shared_layers_survive_unpin_and_evict(tmp_path: Path) -> None:
    async with rig(tmp_path) as node:
        node.images.record_manifest(IMAGE, "1", digest_of(b"1"), named(BASE, TOP), is_pull=True)
        node.images.record_manifest(
            IMAGE, "2", digest_of(b"2"), named(BASE, OTHER, config=b"another"), is_pull=True
        )
        await node.holds(CONFIG, b"another", BASE, TOP, OTHER)
        for tag in "12":
            await node.cached.act(f"r.example/team/app:{tag}", "pin")
        await node.cached.act("r.example/team/app:1", "unpin")
        assert {name[-1]: row.pinned for name, row in (await node.rows()).items()} == {
            "1": False,
            "2": True,
        }
        done = await node.cached.act("r.example/team/app:1", "evict")
        assert done.text == "evicted, 195.3 KiB freed; 1 blobs stay, as other images need them"
        assert [node.has(each) for each in (TOP, BASE, OTHER)] == [False, True, True]
        assert list(await node.rows()) == ["r.example/team/app:2"]


async def test_a_tag_with_a_new_digest_replaces_its_image(tmp_path: Path) -> None:
    """Platforms of one index add up."""
    async with rig(tmp_path) as node:
        node.images.record_manifest(
            IMAGE, "main", digest_of(b"old"), named(BASE, TOP), is_pull=True
        )
        index, amd, arm = (digest_of(each) for each in (b"index", b"amd", b"arm"))
        node.images.record_manifest(IMAGE, "main", index, ManifestContent(), is_pull=True)
        node.images.record_manifest(
            IMAGE, index, index, ManifestContent(manifests=[amd, arm]), is_pull=True
        )
        node.images.record_manifest(IMAGE, amd, amd, named(BASE), is_pull=True)
        node.images.record_manifest(IMAGE, arm, arm, named(OTHER, config=b"another"), is_pull=True)
        await node.holds(BASE, TOP)
        (row,) = (await node.rows()).values()
        assert (row.digest, row.layers, row.have_layers) == (index, 2, 1)


async def test_an_image_pulled_by_digest_is_named_by_it(tmp_path: Path) -> None:
    async with rig(tmp_path) as node:
        digest = digest_of(b"m")
        node.images.record_manifest(IMAGE, digest, digest, named(BASE), is_pull=True)
        await node.holds(BASE)
        assert list(await node.rows()) == [f"r.example/team/app@{digest}"]


async def test_an_unknown_image_is_refused_by_its_full_name(tmp_path: Path) -> None:
    async with rig(tmp_path) as node:
        with pytest.raises(ApiError, match=r"docker.io/library/redis:7 is not in the cache"):
            await node.cached.act("redis:7", "pin")
        with pytest.raises(UsageError):
            await node.cached.act("No Image", "pin")


async def test_an_image_with_two_tags_can_be_unpinned(tmp_path: Path) -> None:
    async with rig(tmp_path) as node:
        for tag in ("1.27", "latest"):
            node.images.record_manifest(HUB, tag, digest_of(b"m"), named(BASE, TOP), is_pull=True)
        await node.holds(CONFIG, BASE, TOP)
        await node.cached.act("nginx:1.27", "pin")
        await node.cached.act("nginx:1.27", "unpin")
        assert [row.pinned for row in (await node.rows()).values()] == [False, False]
