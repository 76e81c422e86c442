"""Maps blobs to image names, and pins and evicts images. Names and byte totals are saved."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from time import time
from typing import Self

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.api import schema
from eagle_node.api.schema import ServedFrom, Totals
from eagle_node.api.server import ApiError
from eagle_node.cache.cache import BlobCache
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.metrics import Metrics, by_label, total
from eagle_node.common.sqlite import OptionalStore, TableStore
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.text import format_size
from eagle_node.common.values import BoundedDict, Digest, looks_like_digest
from eagle_node.registry.images import BlobDescriptor, ManifestContent, parse_image
from eagle_node.registry.names import BadName, BlobRef, Repository
from eagle_node.torrent.metainfo import INLINE_LIMIT

MAX_BLOBS = 16384
"""Blobs and manifests whose names are kept; they take a few MiB."""
MAX_NAMES = 8
"""Per blob."""
MAX_IMAGES = 1024
_MAX_DIGESTS_PER_IMAGE = 256


class KnownImage(Struct, frozen=True, kw_only=True):
    """The parts of an image that clients have requested."""

    name: str
    """``registry/repository:tag``, or ``registry/repository@digest``."""
    manifests: tuple[Digest, ...]
    """The top manifest or index, then the platform manifests."""
    blobs: tuple[BlobDescriptor, ...] = ()
    """Configs and layers of the requested platforms."""
    pulled_at: float = 0.0
    """Unix time of the last pull through this node; 0 if there was none."""


class KnownImages:
    """The known images, and the image names of each blob, latest first.

    A manifest inherits the names of the tag or index that refers to it. A blob inherits those of
    its manifests.
    """

    def __init__(self, wall_clock: Callable[[], float] = time) -> None:
        self.wall_clock = wall_clock
        self._names: BoundedDict[Digest, tuple[str, ...]] = BoundedDict(MAX_BLOBS)
        self._changed: set[Digest] = set()
        self._images: BoundedDict[str, KnownImage] = BoundedDict(MAX_IMAGES)
        self._changed_images: set[str] = set()

    def all(self) -> Sequence[KnownImage]:
        """Every image, the latest first."""
        return list(reversed(self._images.values()))

    def names(self, digest: Digest) -> Sequence[str]:
        """All names that a blob is known by."""
        return self._names.get(digest, ())

    def name(self, digest: Digest) -> str:
        """The latest name of a blob, or ""."""
        return next(iter(self.names(digest)), "")

    def record_blob(self, blob: BlobRef) -> None:
        """Record the repository from which a blob is requested."""
        self._add_names(blob.digest, self._names_in(blob.digest, blob.repository))

    def record_pull(
        self, repository: Repository, reference: str, digest: Digest | None, named: ManifestContent
    ) -> None:
        """Record a manifest that a client has requested with GET or HEAD."""
        self.record_manifest(repository, reference, digest, named, pulled_at=self.wall_clock())

    def record_manifest(
        self,
        repository: Repository,
        reference: str,
        digest: Digest | None,
        named: ManifestContent,
        *,
        pulled_at: float = 0.0,
    ) -> None:
        """Record that ``reference`` resolves to ``digest``, a manifest with this content."""
        if digest is not None:
            for name in self._images_of(repository, reference, digest):
                self._add_manifest(name, digest, named, pulled_at)
        if not looks_like_digest(reference):
            names = [f"{repository}:{reference}"]
        elif digest is not None:
            names = self._names_in(digest, repository)
        else:
            names = [str(repository)]
        children = [*named.manifests, *(blob.digest for blob in named.blobs)]
        for each in [*([digest] if digest else []), *children]:
            self._add_names(each, names)

    def forget(self, name: str) -> None:
        """Record that an image was evicted. Its remaining blobs belong to other images."""
        if (image := self._images.get(name)) is not None:
            self._images[name] = replace(image, blobs=())
            self._changed_images.add(name)

    def restore(self, names: Mapping[Digest, Iterable[str]], images: Iterable[KnownImage]) -> None:
        """Load the saved state, oldest first."""
        for digest, known in names.items():
            self._names[digest] = tuple(known)
        for image in images:
            self._images[image.name] = image

    def take_changed(self) -> Mapping[Digest, Sequence[str]]:
        """Names that are new since the last call."""
        changed, self._changed = self._changed, set()
        return {digest: self._names[digest] for digest in changed if digest in self._names}

    def take_changed_images(self) -> Sequence[KnownImage]:
        """Images that have changed since the last call, the latest last."""
        changed, self._changed_images = self._changed_images, set()
        return [image for name, image in self._images.items() if name in changed]

    def mark_changed(self, changed: Iterable[Digest], images: Iterable[KnownImage]) -> None:
        """Mark entries as changed again after saving failed."""
        self._changed.update(changed)
        self._changed_images.update(image.name for image in images)

    def _images_of(self, repository: Repository, reference: str, digest: Digest) -> Sequence[str]:
        """The images that contain a manifest, by default ``repository@digest``."""
        if not looks_like_digest(reference):
            return [f"{repository}:{reference}"]
        prefixes = (f"{repository}:", f"{repository}@")
        return [
            image.name
            for image in self._images.values()
            if digest in image.manifests and image.name.startswith(prefixes)
        ] or [f"{repository}@{digest}"]

    def _add_manifest(
        self, name: str, digest: Digest, named: ManifestContent, pulled_at: float
    ) -> None:
        """A tag with a new digest replaces its old image."""
        image = self._images.get(name)
        if image is None or digest not in image.manifests:
            image = KnownImage(name=name, manifests=(digest,))
        blobs = {blob.digest: blob for blob in (*image.blobs, *named.blobs)}
        self._images[name] = replace(
            image,
            manifests=tuple(dict.fromkeys([*image.manifests, *named.manifests]))[
                :_MAX_DIGESTS_PER_IMAGE
            ],
            blobs=tuple(blobs.values())[:_MAX_DIGESTS_PER_IMAGE],
            pulled_at=pulled_at or image.pulled_at,
        )
        self._changed_images.add(name)

    def _names_in(self, digest: Digest, repository: Repository) -> list[str]:
        """Names of a blob within a repository: at least the repository's own."""
        name = str(repository)
        return [each for each in self.names(digest) if _is_of(each, name)] or [name]

    def _add_names(self, digest: Digest, names: Sequence[str]) -> None:
        """Put ``names`` first. A tagged name replaces the bare repository name."""
        before = self.names(digest)
        found = dict.fromkeys([*names, *before])
        tagged = {name.rpartition(":")[0] for name in found}
        now = tuple(name for name in found if name not in tagged)[:MAX_NAMES]
        self._names[digest] = now
        if now != before:
            self._changed.add(digest)


def _is_of(name: str, repository: str) -> bool:
    return name == repository or name.startswith(f"{repository}:")


SAVE_S = 5.0
"""Save interval; a crash loses at most this much."""


_CREATE = (
    "CREATE TABLE image (digest TEXT PRIMARY KEY, names TEXT NOT NULL)",
    "CREATE TABLE total (name TEXT PRIMARY KEY, bytes INTEGER NOT NULL)",
    "CREATE TABLE start (since TEXT NOT NULL)",
)


_ADD_IMAGES = (
    "CREATE TABLE known_image (name TEXT PRIMARY KEY, manifests TEXT NOT NULL,"
    " blobs TEXT NOT NULL, pulled_at REAL NOT NULL)",
)


class SavedState(TableStore):
    """Loads image names and byte totals at start-up, and saves them periodically.

    ``metrics`` count from the start of this process.
    """

    MIGRATIONS = (_CREATE, _ADD_IMAGES)

    def __init__(self, path: Path | None, images: KnownImages, metrics: Metrics) -> None:
        super().__init__(path)
        self._images = images
        self._metrics = metrics
        self._optional = OptionalStore("names of images and totals")
        self._since = ""
        self._before: Mapping[str, int] = {}
        """Totals of all former processes."""
        self._saved: Mapping[str, int] = {}

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        now = datetime.now(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
        first = "INSERT INTO start SELECT ? WHERE NOT EXISTS (SELECT * FROM start)"
        await self._optional.attempt(self._execute((first, [(now,)])))
        row = await self._row("SELECT since FROM start")
        self._since = str(row[0]) if row is not None else now
        rows = await self._rows("SELECT name, bytes FROM total")
        self._before = {str(name): int(count) for name, count in rows}
        names = await self._rows("SELECT digest, names FROM image ORDER BY rowid")
        images = await self._rows("SELECT * FROM known_image ORDER BY rowid")
        self._images.restore(
            {Digest(digest): text.split("\n") for digest, text in names},
            [_image(*row) for row in images],
        )
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._save()
        await super().__aexit__(*error)

    async def run(self) -> None:
        """Save changes until cancelled."""
        while True:
            await asyncio.sleep(SAVE_S)
            await self._save()

    def totals(self) -> Totals:
        """Bytes moved since the node was first started."""
        now = self._counted()
        return Totals(
            since=self._since,
            served_from=ServedFrom(
                cache=now["cache"], peers=now["peers"], registry=now["registry"]
            ),
            registry_bytes=now["registry_bytes"],
            peer_download_bytes=now["peer_download_bytes"],
            peer_upload_bytes=now["peer_upload_bytes"],
        )

    def _counted(self) -> Mapping[str, int]:
        """The totals of earlier processes plus this one."""
        metrics = self._metrics
        counted = {
            **dict.fromkeys(("cache", "peers", "registry"), 0),
            **by_label(metrics.served_bytes),
            "registry_bytes": total(metrics.registry_bytes),
            "peer_download_bytes": total(metrics.peer_download_bytes),
            "peer_upload_bytes": total(metrics.peer_upload_bytes),
        }
        return {name: self._before.get(name, 0) + count for name, count in counted.items()}

    async def _save(self) -> None:
        names, totals = self._images.take_changed(), self._counted()
        images = self._images.take_changed_images()
        if not names and not images and totals == self._saved:
            return
        if await self._optional.attempt(self._write(names, images, totals)):
            self._saved = totals
        else:
            self._images.mark_changed(names, images)

    async def _write(
        self,
        names: Mapping[Digest, Sequence[str]],
        images: Sequence[KnownImage],
        totals: Mapping[str, int],
    ) -> bool:
        oldest = "SELECT rowid FROM {} ORDER BY rowid DESC LIMIT 1 OFFSET ?"
        await self._execute(
            (
                "INSERT OR REPLACE INTO image VALUES (?, ?)",
                [(digest, "\n".join(known)) for digest, known in names.items()],
            ),
            (f"DELETE FROM image WHERE rowid <= ({oldest.format('image')})", [(MAX_BLOBS,)]),
            ("INSERT OR REPLACE INTO known_image VALUES (?, ?, ?, ?)", list(map(_row, images))),
            (
                f"DELETE FROM known_image WHERE rowid <= ({oldest.format('known_image')})",
                [(MAX_IMAGES,)],
            ),
            ("INSERT OR REPLACE INTO total VALUES (?, ?)", list(totals.items())),
        )
        return True


def _row(image: KnownImage) -> tuple[object, ...]:
    blobs = [(blob.digest, blob.size, blob.is_config) for blob in image.blobs]
    return image.name, "\n".join(image.manifests), json.dumps(blobs), image.pulled_at


def _image(name: str, manifests: str, blobs: str, pulled_at: float) -> KnownImage:
    """The opposite of `_row`."""
    return KnownImage(
        name=name,
        manifests=tuple(map(Digest, manifests.split("\n"))),
        blobs=tuple(
            BlobDescriptor(digest=Digest(digest), size=size, is_config=is_config)
            for digest, size, is_config in json.loads(blobs)
        ),
        pulled_at=pulled_at,
    )


_MIN_COUNT_TTL_S = 1.0
_COUNT_TTL_FACTOR = 100.0
"""A node count is cached for this many times its query time: a tracker with 1,000 nodes reads
10,000 rows per image.
"""
_COUNT_TIMEOUT_S = 1.0
"""Time for tracker queries per listing. The next listing counts the remaining images."""
CountHolders = Callable[[Iterable[Digest]], Awaitable[int]]
"""Counts the nodes that have all of these blobs. Raises `Unavailable` without a tracker."""


class CachedImages:
    """Lists images, and pins, unpins and evicts them."""

    def __init__(
        self,
        images: KnownImages,
        cache: BlobCache,
        *,
        count_holders: CountHolders,
        default_registry: str,
        clock: Clock = monotonic,
    ) -> None:
        self._images = images
        self._cache = cache
        self._count_holders = count_holders
        self._default_registry = default_registry
        self._clock = clock
        self._holders: BoundedDict[str, tuple[int, float]] = BoundedDict(MAX_IMAGES)
        """The node count of each image, and when it expires."""

    async def rows(self, text: str) -> schema.Images:
        """Images with at least one cached blob, the latest first."""
        words = text.lower()
        found = [each for each in self._present() if words in each.name.lower()]
        await self._count(found)
        return schema.Images(images=tuple(map(self._row, found)))

    async def act(self, name: str, action: str) -> schema.ImageAction:
        """``pin``, ``unpin`` or ``evict`` the cached blobs of an image. Raises `ApiError`."""
        image = self._find(name)
        match action:
            case "pin":
                text = await self._pin(image)
            case "unpin":
                text = await self._unpin(image)
            case _:
                text = await self._evict(image)
        return schema.ImageAction(image=image.name, action=action, text=text)

    def _present(self) -> Sequence[KnownImage]:
        return [
            image
            for image in self._images.all()
            if any(blob.digest in self._cache for blob in image.blobs)
        ]

    def _find(self, name: str) -> KnownImage:
        try:
            wanted = str(parse_image(name, default_registry=self._default_registry))
        except BadName as error:
            raise UsageError(str(error)) from error
        for image in self._present():
            if image.name == wanted:
                return image
        raise ApiError(f"{wanted} is not in the cache of this node", status=404)

    def _row(self, image: KnownImage) -> schema.ImageStatus:
        cached = [blob for blob in image.blobs if blob.digest in self._cache]
        counted = self._holders.get(image.name)
        is_complete = len(cached) == len(image.blobs)
        since = self._images.wall_clock() - image.pulled_at if image.pulled_at else None
        return schema.ImageStatus(
            image=image.name,
            digest=image.manifests[0],
            layers=sum(not blob.is_config for blob in image.blobs),
            have_layers=sum(not blob.is_config for blob in cached),
            size=sum(blob.size for blob in image.blobs),
            have_bytes=sum(blob.size for blob in cached),
            pinned=self._is_pinned(image),
            last_pulled_s=None if since is None else round(max(0.0, since), 3),
            nodes=None if counted is None else max(counted[0], int(is_complete)),
        )

    def _cached_blobs(self, image: KnownImage) -> list[Digest]:
        """The image's blobs in the cache directory, without those only in containerd's store."""
        return [blob.digest for blob in image.blobs if self._cache.has_own_copy(blob.digest)]

    def _is_pinned(self, image: KnownImage) -> bool:
        cached = self._cached_blobs(image)
        return bool(cached) and all(map(self._cache.is_pinned, cached))

    async def _pin(self, image: KnownImage) -> str:
        for digest in self._require_cached_blobs(image):
            await self._cache.pin(digest, pinned=True)
        cached = sum(blob.digest in self._cache for blob in image.blobs)
        if cached < len(image.blobs):
            return (
                f"pinned the {cached} of {len(image.blobs)} blobs that are cached; preheat it for "
                "the rest"
            )
        return "stays until it is unpinned"

    async def _unpin(self, image: KnownImage) -> str:
        """Unpin the blobs that no other pinned image needs. Tags of one image share their pin."""
        cached = self._require_cached_blobs(image)
        others = [
            each
            for each in self._present()
            if self._is_pinned(each) and set(self._cached_blobs(each)) != set(cached)
        ]
        needed = {blob.digest: each.name for each in others for blob in each.blobs}
        if all(digest in needed for digest in cached):
            raise ApiError(
                f"{needed[cached[0]]} has the same blobs and is pinned; unpin it first",
                status=409,
            )
        for digest in cached:
            if digest not in needed:
                await self._cache.pin(digest, pinned=False)
        return "may be evicted"

    async def _evict(self, image: KnownImage) -> str:
        """Drop its blobs, but not those that another image of the cache needs."""
        if self._is_pinned(image):
            raise ApiError(f"{image.name} is pinned; unpin it first", status=409)
        others = [each for each in self._present() if each is not image]
        needed = {blob.digest for each in others for blob in each.blobs}
        freed = busy = shared = 0
        for digest in self._require_cached_blobs(image):
            if digest in needed or self._cache.is_pinned(digest):
                shared += 1
                continue
            size = self._cache.size(digest)
            if await self._cache.drop(digest):
                freed += size
            else:
                busy += 1
        if busy:
            raise ApiError(
                f"{format_size(freed)} freed; the rest is being read: try again later", status=409
            )
        self._images.forget(image.name)
        stay = f"; {shared} blobs stay, as other images need them" if shared else ""
        return f"evicted, {format_size(freed)} freed{stay}"

    def _require_cached_blobs(self, image: KnownImage) -> list[Digest]:
        if cached := self._cached_blobs(image):
            return cached
        raise ApiError(
            f"{image.name} is only in containerd's store, which containerd manages",
            status=409,
        )

    async def _count(self, images: Iterable[KnownImage]) -> None:
        """Refresh expired node counts from the trackers."""
        now = self._clock()
        old = [each for each in images if self._holders.get(each.name, (0, now))[1] <= now]
        try:
            async with asyncio.timeout(_COUNT_TIMEOUT_S):
                for image in old:
                    # Seeders send smaller blobs inline, so trackers do not know them.
                    offered = [each.digest for each in image.blobs if each.size > INLINE_LIMIT]
                    if not offered:
                        continue
                    begun = self._clock()
                    count = await self._count_holders(offered)
                    took_s = self._clock() - begun
                    self._holders[image.name] = (
                        count,
                        begun + max(_MIN_COUNT_TTL_S, _COUNT_TTL_FACTOR * took_s),
                    )
        except (TimeoutError, Unavailable):
            return
