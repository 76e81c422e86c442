"""Maps blobs to image names, and pins and evicts images. Names and byte totals are saved."""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import takewhile
from pathlib import Path
from time import time
from typing import Self

from msgspec import Struct, field
from msgspec.structs import asdict, replace

from eagle_node.api import schema
from eagle_node.api.server import ApiError
from eagle_node.cache.cache import BlobCache
from eagle_node.common import ticks
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.metrics import Metrics, by_label, total
from eagle_node.common.sqlite import OptionalStore, TableStore
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.text import format_size
from eagle_node.common.values import BoundedDict, Digest, NodeId, looks_like_digest
from eagle_node.hub.models import MAX_FILES
from eagle_node.hub.names import (
    HubReference,
    full_name,
    is_model,
    model_digest,
    name_by_digest,
    repository_of_file,
    split_image,
)
from eagle_node.registry.images import BlobDescriptor, ManifestContent
from eagle_node.registry.names import BadName, BlobRef, Repository, is_attachment
from eagle_node.tracker.messages import MAX_COUNTED

MAX_BLOBS = 16384
"""Blobs and manifests whose names are kept; they take a few MiB."""
MAX_NAMES = 8
"""Per blob."""
MAX_IMAGES = 1024
_MAX_DIGESTS_PER_IMAGE = 1024
_SAVE_S = 5.0
"""Save interval; a crash loses at most this much."""
_MIN_COUNT_TTL_S = 1.0
_COUNT_TTL_FACTOR = 100.0
"""A node count is cached for this many times its query time: a tracker with 1,000 nodes reads
10,000 rows per image.
"""
_COUNT_TIMEOUT_S = 1.0
"""Time for tracker queries per listing. The next listing counts the remaining images."""
_NAME_IS_LOST = (
    "is not known to this node, but some pinned layers belong to no known image; pull or preheat "
    "it and try again, or unpin them in eagle-node tui (4, L, p)"
)
_IS_KEPT = "keep would download it again; take it from that list (eagle-node config show keep)"
_IS_REPLICA = "this node holds its layers for an import; see eagle-node images --imported"


class KnownImage(Struct, frozen=True, kw_only=True):
    """The parts of an image that clients have requested."""

    name: str
    """``registry/repository:tag``, ``registry/repository@digest``, or a `HubReference`."""
    manifests: tuple[Digest, ...]
    """The top manifest or index, then the platform manifests. A model has its `model_digest`."""
    sizes: Mapping[Digest, int] = {}
    """Bytes of each config and layer of the requested platforms, or of each file of a model."""
    configs: frozenset[Digest] = frozenset()
    pulled_at: float = 0.0
    """Unix time of the last pull through this node; 0 if there was none."""

    def descriptors(self) -> list[BlobDescriptor]:
        """Those of its blobs, in the order in which they were recorded."""
        return [
            BlobDescriptor(digest=digest, size=size, is_config=digest in self.configs)
            for digest, size in self.sizes.items()
        ]

    @property
    def name_by_digest(self) -> str:
        """``registry/repository@digest``, or a model at its commit."""
        return name_by_digest(self.name, self.manifests[0])


class KnownImages:
    """The known images, and the image names of each blob, latest first.

    A manifest inherits the names of the tag or index that refers to it. A blob inherits those of
    its manifests. A referrer's manifest is also named ``repository@subject``, which nothing
    inherits. A blob that ``has_pin`` stays part of some image, so that it can be unpinned.
    """

    def __init__(self, has_pin: Callable[[Digest], bool] = lambda _: False) -> None:
        self._has_pin = has_pin
        self.blob_names: BoundedDict[Digest, tuple[str, ...]] = BoundedDict(MAX_BLOBS)
        self.by_name: BoundedDict[str, KnownImage] = BoundedDict(MAX_IMAGES)
        """The latest last."""
        self.unsaved: set[str] = set()
        """The keys of both mappings that have changed; `SavedState` takes them."""

    def names(self, digest: Digest) -> tuple[str, ...]:
        """The names of the images that contain this blob, latest first; empty if none is known."""
        return self.blob_names.get(digest, ())

    def name(self, digest: Digest) -> str:
        """The latest name of a blob, or ""."""
        return next(iter(self.names(digest)), "")

    def is_referrer(self, image: KnownImage) -> bool:
        """Whether it belongs to another image, as a signature does, and has no tag of its own."""
        repository, _, digest = image.name.partition("@")
        if not digest:
            return is_attachment(image.name)
        return any(name.startswith(f"{repository}@") for name in self.names(image.manifests[0]))

    def record_blob(self, blob: BlobRef) -> None:
        """Record the repository from which a blob is requested."""
        if (model := repository_of_file(blob.url_path)) is None:
            self._add_names(blob.digest, self._names_in(blob.digest, blob.repository))
        elif not any(name.partition("@")[0] == str(model) for name in self.names(blob.digest)):
            self._add_names(blob.digest, [str(model)])

    def record_model(
        self,
        model: HubReference,
        commit: str,
        files: Sequence[BlobDescriptor],
        *,
        is_pull: bool = False,
    ) -> None:
        """Record files of a model. It consists of those that were recorded for its last commit."""
        self._add_manifest(str(model), model_digest(commit), ManifestContent(files), is_pull)
        for each in files:
            self._add_names(each.digest, [str(model)])

    def former_files(self, model: HubReference, commit: str) -> Sequence[BlobDescriptor]:
        """The files that `record_model` would drop for this commit."""
        image = self.by_name.get(str(model))
        if image is None or model_digest(commit) in image.manifests:
            return ()
        return image.descriptors()

    def record_manifest(
        self,
        repository: Repository,
        reference: str,
        digest: Digest | None,
        named: ManifestContent,
        *,
        is_pull: bool = False,
    ) -> None:
        """Record that ``reference`` resolves to ``digest``; ``is_pull``: for a client."""
        names = [f"{repository}:{reference}"]
        images = names
        if looks_like_digest(reference):
            names = self._names_in(digest, repository) if digest else [str(repository)]
            images = [
                name
                for name, image in self.by_name.items()
                if digest in image.manifests
                and name.startswith((f"{repository}:", f"{repository}@"))
            ] or [f"{repository}@{digest}"]
        if digest is not None:
            if named.subject is not None:
                self._add_names(digest, [f"{repository}@{named.subject}"])
            self._add_names(digest, names)
            for name in images:
                self._add_manifest(name, digest, named, is_pull)
        for each in (*named.manifests, *(blob.digest for blob in named.blobs)):
            self._add_names(each, names)

    def forget(self, name: str) -> None:
        """Record that an image was evicted. Its remaining blobs belong to other images."""
        if (image := self.by_name.get(name)) is not None:
            self.by_name[name] = replace(image, sizes={}, configs=frozenset())
            self.unsaved.add(name)

    def _add_manifest(
        self, name: str, digest: Digest, named: ManifestContent, is_pull: bool
    ) -> None:
        """A tag with a new digest replaces its old image. A pinned one is named by its digest."""
        image = self.by_name.get(name)
        if image is None or digest not in image.manifests:
            if image is not None and self._has_sole_pin(image):
                content = ManifestContent(blobs=image.descriptors(), manifests=image.manifests)
                self._add_manifest(image.name_by_digest, image.manifests[0], content, False)
            image = KnownImage(name=name, manifests=(digest,))
        manifests = dict.fromkeys([*image.manifests, *named.manifests])
        max_blobs = MAX_FILES if is_model(name) else _MAX_DIGESTS_PER_IMAGE
        sizes = dict(image.sizes)
        configs = set(image.configs)
        for blob in named.blobs:
            if blob.digest in sizes or len(sizes) < max_blobs:
                sizes[blob.digest] = blob.size
                if blob.is_config:
                    configs.add(blob.digest)
        if name not in self.by_name and len(self.by_name) >= MAX_IMAGES:
            self._renew_pinned()
        self.by_name[name] = KnownImage(
            name=name,
            manifests=tuple(manifests)[:_MAX_DIGESTS_PER_IMAGE],
            sizes=sizes,
            configs=frozenset(configs),
            pulled_at=time() if is_pull else image.pulled_at,
        )
        self.unsaved.add(name)

    def _renew_pinned(self) -> None:
        """Move pinned images from the start of `by_name`, which is evicted next, to its end."""
        for image in list(takewhile(self._has_sole_pin, self.by_name.values())):
            self.by_name.move_to_end(image.name)
            self.unsaved.add(image.name)

    def _has_sole_pin(self, image: KnownImage) -> bool:
        """Whether it has a pinned blob that no other image has."""
        pinned = set(filter(self._has_pin, image.sizes))
        others = (each for each in self.by_name.values() if each is not image)
        return bool(pinned and pinned.difference(*(each.sizes for each in others)))

    def _names_in(self, digest: Digest, repository: Repository) -> list[str]:
        """Names of a blob within a repository: at least the repository's own."""
        tagged = [name for name in self.names(digest) if name.startswith(f"{repository}:")]
        return tagged or [str(repository)]

    def _add_names(self, digest: Digest, names: Sequence[str]) -> None:
        """Put ``names`` first. A tagged name replaces the bare repository name."""
        before = self.names(digest)
        found = dict.fromkeys([*names, *before])
        tagged = {name.rpartition(":")[0] for name in found}
        self.blob_names[digest] = tuple(name for name in found if name not in tagged)[:MAX_NAMES]
        if self.names(digest) != before:
            self.unsaved.add(digest)


def traffic_status(metrics: Metrics) -> schema.TrafficStatus:
    """Bytes moved since the start of this process."""
    served = {"cache": 0, "peers": 0, "registry": 0} | by_label(metrics.served_bytes)
    served_at = metrics.served_at
    return schema.TrafficStatus(
        registry_bytes=total(metrics.registry_bytes),
        peer_download_bytes=total(metrics.peer_download_bytes),
        peer_upload_bytes=total(metrics.peer_upload_bytes),
        served_bytes=sum(served.values()),
        served_from=schema.ServedFrom(**served),
        last_served_s=None if served_at is None else round(monotonic() - served_at, 3),
    )


class SavedState(TableStore):
    """Loads image names and byte totals at start-up, and saves them periodically.

    The totals belong to one node id. Otherwise a cluster would count them again for each clone.
    """

    MIGRATIONS = (
        (
            "CREATE TABLE image (digest TEXT PRIMARY KEY, names TEXT NOT NULL)",
            "CREATE TABLE total (name TEXT PRIMARY KEY, bytes INTEGER NOT NULL)",
            "CREATE TABLE start (since TEXT NOT NULL)",
        ),
        (
            "CREATE TABLE known_image (name TEXT PRIMARY KEY, manifests TEXT NOT NULL,"
            " blobs TEXT NOT NULL, pulled_at REAL NOT NULL)",
        ),
        ("CREATE TABLE node (id TEXT PRIMARY KEY)",),
    )

    def __init__(self, path: Path, images: KnownImages, metrics: Metrics, node_id: NodeId) -> None:
        super().__init__(path)
        self._node_id = node_id
        self._images = images
        self._metrics = metrics
        self._optional = OptionalStore("names of images and totals")
        self._saved: dict[str, int] = {}

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        await self._optional.attempt(self._drop_totals_of_other_id())
        now = datetime.now(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
        first = "INSERT INTO start SELECT ? WHERE NOT EXISTS (SELECT * FROM start)"
        await self._optional.attempt(self._execute((first, [(now,)])))
        (self._since,) = await self._row(tuple[str], "SELECT since FROM start") or (now,)
        self._before = dict(await self._rows(tuple[str, int], "SELECT name, bytes FROM total"))
        """Totals of all former processes."""
        query = "SELECT * FROM image ORDER BY rowid"
        for digest, names in await self._rows(tuple[Digest, str], query):
            self._images.blob_names[digest] = tuple(names.split("\n"))
        query = "SELECT * FROM known_image ORDER BY rowid"
        for image in await self._parsed_rows(tuple[str, str, str, float], query, _image):
            self._images.by_name[image.name] = image
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._optional.attempt(self._save())
        await super().__aexit__(*error)

    async def run(self) -> None:
        """Save changes until cancelled."""
        while True:
            await ticks.sleep(_SAVE_S)
            await self._optional.attempt(self._save())

    def totals(self) -> schema.Totals:
        """Bytes moved since the node was first started."""
        counted = self._counted()
        served = {name: counted.pop(name) for name in schema.ServedFrom.__struct_fields__}
        return schema.Totals(since=self._since, served_from=schema.ServedFrom(**served), **counted)

    async def _drop_totals_of_other_id(self) -> None:
        own = [(self._node_id,)]
        await self._execute(
            ("DELETE FROM total WHERE EXISTS (SELECT * FROM node WHERE id != ?)", own),
            ("DELETE FROM start WHERE EXISTS (SELECT * FROM node WHERE id != ?)", own),
            ("DELETE FROM node WHERE id != ?", own),
            ("INSERT OR IGNORE INTO node VALUES (?)", own),
        )

    def _counted(self) -> dict[str, int]:
        """The totals of earlier processes plus this one, as the table ``total`` has them."""
        now = traffic_status(self._metrics)
        moved = ("registry_bytes", "peer_download_bytes", "peer_upload_bytes")
        counted = asdict(now.served_from) | {name: getattr(now, name) for name in moved}
        return {name: self._before.get(name, 0) + count for name, count in counted.items()}

    async def _save(self) -> None:
        known = self._images
        totals = self._counted()
        if not known.unsaved and totals == self._saved:
            return
        keys = known.unsaved
        known.unsaved = set()
        names = [(key, "\n".join(each)) for key in keys if (each := known.names(Digest(key)))]
        images = [_row(image) for name, image in known.by_name.items() if name in keys]
        oldest = "SELECT rowid FROM {table} ORDER BY rowid DESC LIMIT 1 OFFSET ?"
        trim = "DELETE FROM {table} WHERE rowid <= (" + oldest + ")"
        try:
            await self._execute(
                ("INSERT OR REPLACE INTO image VALUES (?, ?)", names),
                (trim.format(table="image"), [(MAX_BLOBS,)]),
                ("INSERT OR REPLACE INTO known_image VALUES (?, ?, ?, ?)", images),
                (trim.format(table="known_image"), [(MAX_IMAGES,)]),
                ("INSERT OR REPLACE INTO total VALUES (?, ?)", list(totals.items())),
            )
        except Unavailable:
            known.unsaved |= keys
            raise
        self._saved = totals


def _row(image: KnownImage) -> tuple[object, ...]:
    blobs = [(digest, size, digest in image.configs) for digest, size in image.sizes.items()]
    return image.name, "\n".join(image.manifests), json.dumps(blobs), image.pulled_at


def _image(name: str, manifests: str, blobs: str, pulled_at: float) -> KnownImage:
    """The opposite of `_row`."""
    rows = json.loads(blobs)
    return KnownImage(
        name=name,
        manifests=tuple(map(Digest, manifests.split("\n"))),
        sizes={digest: size for digest, size, _ in rows},
        configs=frozenset(digest for digest, _, is_config in rows if is_config),
        pulled_at=pulled_at,
    )


class CachedImages(Struct, frozen=True):
    """Lists images, and pins, unpins and evicts them."""

    images: KnownImages
    cache: BlobCache
    count_holders: Callable[[Iterable[Digest]], Awaitable[int]]
    """Counts the nodes that have all of these blobs. Raises `Unavailable` without a tracker."""
    default_registry: str
    clock: Clock = monotonic
    _holders: BoundedDict[str, tuple[int, float]] = field(
        default_factory=lambda: BoundedDict(MAX_IMAGES)
    )
    """The node count of each image, and when it expires."""

    async def rows(self, text: str) -> schema.Images:
        """Images with at least one cached blob, the latest first.

        Referrers are listed only if pinned, or searched for by tag or digest.
        """
        found = [each for each in self._present() if text.lower() in each.name.lower()]
        if not re.search("sha256|@", text.lower()):
            found = [
                each for each in found if not self.images.is_referrer(each) or self._is_pinned(each)
            ]
        with suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(_COUNT_TIMEOUT_S):
                for image in sorted(found, key=self._count_expires_at):
                    await self._count(image)
        return schema.Images(images=tuple(map(self._row, found)))

    async def act(self, name: str, action: str) -> schema.ImageAction:
        """``pin``, ``unpin`` or ``evict`` the cached blobs of an image.

        Raises `UsageError` for a malformed name, and `ApiError` if the cache has no blob of it.
        """
        name = self.full_name(name)
        if (image := next((each for each in self._present() if each.name == name), None)) is None:
            is_lost = action == "unpin" and self._has_pin_without_image()
            why = _NAME_IS_LOST if is_lost else "is not in the cache of this node"
            raise ApiError(f"{name} {why}", status=404)
        if not (own := self._own_blobs(image)):
            why = "is only in containerd's store or a --model-cache, which its own program manages"
            raise ApiError(f"{name} {why}", status=409)
        act = {"pin": self._pin, "unpin": self._unpin, "evict": self._evict}[action]
        text = await act(image, own)
        if len(image.sizes) >= MAX_FILES:
            text += f"; this covers only its first {MAX_FILES:,} files"
        return schema.ImageAction(image=name, action=action, text=text)

    def full_name(self, text: str) -> str:
        """The normalized name; a digest may be short, as in a listing. Raises `UsageError`."""
        normalize = partial(full_name, default_registry=self.default_registry)
        try:
            if found := re.fullmatch("(.+)(@[0-9a-f]{12})", text):
                repository, _ = split_image(normalize(found[1]))
                for name in self.images.by_name:
                    if split_image(name) == (repository, found[2]):
                        return name
            return normalize(text)
        except BadName as error:
            raise UsageError(str(error)) from error

    def _present(self) -> list[KnownImage]:
        latest_first = reversed(self.images.by_name.values())
        return [each for each in latest_first if any(blob in self.cache for blob in each.sizes)]

    def _has_pin_without_image(self) -> bool:
        pinned = set(filter(self.cache.space.has_pin, self.cache.blobs()))
        return bool(pinned.difference(*(each.sizes for each in self.images.by_name.values())))

    def _row(self, image: KnownImage) -> schema.ImageStatus:
        cached = {digest: size for digest, size in image.sizes.items() if digest in self.cache}
        counted = self._holders.get(image.name)
        is_complete = len(cached) == len(image.sizes)
        return schema.ImageStatus(
            image=image.name,
            digest=image.manifests[0],
            layers=len(image.sizes) - len(image.configs),
            have_layers=len(cached.keys() - image.configs),
            size=sum(image.sizes.values()),
            have_bytes=sum(cached.values()),
            pinned=self._is_pinned(image),
            last_pulled_s=round(max(0.0, time() - image.pulled_at), 3) if image.pulled_at else None,
            nodes=None if counted is None else max(counted[0], int(is_complete)),
        )

    def _own_blobs(self, image: KnownImage) -> list[Digest]:
        """The image's blobs in the cache directory, without those only in external files."""
        return list(filter(self.cache.has_own_copy, image.sizes))

    def _is_pinned(self, image: KnownImage) -> bool:
        own = self._own_blobs(image)
        return bool(own) and all(map(self.cache.space.is_pinned, own))

    async def _pin(self, image: KnownImage, own: list[Digest]) -> str:
        await self.cache.space.pin(*own, pinned=True)
        if not all(digest in self.cache for digest in image.sizes):
            return "pinned the layers that are cached; for the rest, preheat it and pin it again"
        if external := len(image.sizes) - len(own):
            where = "containerd's store or a --model-cache, whose program may delete them"
            return f"pinned, except {external} of its layers: they are only in {where}"
        return "stays until it is unpinned"

    async def _unpin(self, image: KnownImage, own: list[Digest]) -> str:
        """Unpin the blobs that no other pinned image needs. Tags of one image share their pin."""
        pinned = filter(self._is_pinned, self._present())
        others = [each for each in pinned if set(self._own_blobs(each)) != set(own)]
        needed = {digest: each.name for each in others for digest in each.sizes}
        if not (free := [digest for digest in own if digest not in needed]):
            why = f"{needed[own[0]]} has the same layers and is pinned"
            raise ApiError(f"{why}; unpin it first", status=409)
        had_pin = any(map(self.cache.space.has_pin, free))
        await self.cache.space.pin(*image.sizes.keys() - needed, pinned=False)  # also lost ones
        if all(map(self.cache.space.is_pinned, free)):
            return f"unpinned, but it stays: {_IS_REPLICA}"
        if not had_pin:
            return "it had no pin; if its tag has moved, unpin the former image by its digest"
        return "may be evicted"

    async def _evict(self, image: KnownImage, own: list[Digest]) -> str:
        """Drop its blobs, but not those that another image of the cache needs."""
        others = [each for each in self._present() if each is not image]
        needed = {digest for each in others for digest in each.sizes}
        is_pinned = self._is_pinned(image)
        pins = set(filter(self.cache.space.has_pin, own))
        # An evicted image loses its name, so its pins could not be removed.
        if (is_pinned and pins) or pins - needed:
            raise ApiError(f"{image.name} is pinned; unpin it first", status=409)
        if is_pinned:
            raise ApiError(f"{image.name} stays: {_IS_REPLICA}", status=409)
        free = [each for each in own if each not in needed and not self.cache.space.is_pinned(each)]
        if any(map(self.cache.space.is_protected, free)):
            raise ApiError(f"{image.name} stays: {_IS_KEPT}", status=409)
        sizes = {digest: self.cache.size(digest) for digest in free}
        dropped = await self.cache.space.drop_all(free)
        freed = f"{format_size(sum(sizes[digest] for digest in dropped))} freed"
        shared = len(own) - len(free)
        if len(dropped) < len(free):
            raise ApiError(f"{freed}; the rest is being read: try again later", status=409)
        if self.cache.space.undeleted.intersection(dropped):
            why = "its files cannot be deleted"
            remedy = "repair the cache's disk, restart the node, and evict it again"
            raise ApiError(f"{image.name}: {why}; {remedy}", status=409)
        self.images.forget(image.name)
        stay = f"; other images need {shared} of its layers" if shared else ""
        return f"evicted, {freed}{stay}"

    def _count_expires_at(self, image: KnownImage) -> float:
        _, expires_at = self._holders.get(image.name, (0, -math.inf))
        return expires_at

    async def _count(self, image: KnownImage) -> None:
        """Refresh an expired node count. It asks about at most `MAX_COUNTED` of the blobs."""
        step = len(image.sizes) // MAX_COUNTED + 1
        offered = list(image.sizes)[::step]
        now = self.clock()
        if offered and self._count_expires_at(image) <= now:
            count = await self.count_holders(offered)
            ttl_s = max(_MIN_COUNT_TTL_S, _COUNT_TTL_FACTOR * (self.clock() - now))
            self._holders[image.name] = count, now + ttl_s
