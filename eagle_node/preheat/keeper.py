"""Downloads the images and models of ``--keep``, and keeps them from eviction.

Each node follows its own list, so a host that joins later needs no job. Manifests and blobs take
the path of a pull: the cluster fetches one copy.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from eagle_node.api.schema import KeptImage
from eagle_node.common import ticks
from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import (
    Denied,
    DiskFailure,
    EagleError,
    Finding,
    NoSpace,
    Unavailable,
    UsageError,
    warning,
)
from eagle_node.common.net import error_text
from eagle_node.common.tasks import TaskSet, monotonic
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Digest
from eagle_node.config.config import Config
from eagle_node.config.values import KeepEntry
from eagle_node.download.manager import DownloadManager
from eagle_node.hub.models import HubClient, Models, Selected
from eagle_node.hub.names import HubReference, full_name, is_model, parse_model
from eagle_node.preheat.signatures import cache_signatures
from eagle_node.registry.credentials import (
    ANONYMOUS,
    ClientCredentials,
    Credentials,
    credentials_in,
)
from eagle_node.registry.endpoints import Endpoints
from eagle_node.registry.health import PullFailure, pull_remedy
from eagle_node.registry.images import (
    BlobDescriptor,
    ManifestContent,
    NotRunnable,
    parse_image,
    resolve_as_runtime,
)
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import BadName, BlobRef, ImageReference, Repository

log = logging.getLogger(__name__)
_TICK_S = 2.0
"""Labels and lost blobs are noticed at this interval."""
_REFRESH_S = 600.0
"""A name is resolved again after about this time, because a tag may have moved."""
_MAX_RETRY_S = 300.0
_MAX_ERROR = 250


class _Item(Struct):
    """An entry of the list, and how far it is."""

    entry: KeepEntry
    name: str
    blobs: Sequence[BlobDescriptor]
    is_selected: bool = True
    """It is true until the labels are known, so that no blob is evicted meanwhile."""
    former: Sequence[BlobDescriptor] = ()
    """The blobs that the name had before. They are kept until `blobs` are here."""
    signatures: frozenset[Digest] = frozenset()
    """The blobs of an image's signatures. They are kept too, but the image counts without them."""
    has_room: bool = True
    """Without room for all blobs none is protected, or they would leave none for pulls."""
    is_downloading: bool = False
    """While it is true, the space for its missing blobs is reserved."""
    files: Selected = {}
    """Those of a model that attempts have resolved before the hub's quota ended them."""
    commit: HubReference | None = None
    """That of a model's `blobs`."""
    manifests: Sequence[Digest] = ()
    """Those of an image's `blobs`. Its tag leads to one of them, by the client's ``Accept``."""
    tagged: Digest | None = None
    """That to which this node has last resolved the name, if it has since the last refresh."""
    imported: set[Digest] = set()
    """The contents that are imported under the name, in any spelling."""
    failure: PullFailure | None = None
    """That of the last attempt, until the next one receives bytes."""
    retry_s: float = _TICK_S
    may_retry_early: bool = True
    """False from `Keeper.note_available` until an attempt succeeds."""
    due: float = 0.0
    """0 until an attempt has ended, from the start or from `refresh_now`."""
    work: asyncio.Task[None] | None = None

    def refresh_now(self) -> None:
        """Resolve the name again at the next tick. This cancels a running attempt."""
        if self.work is not None:
            self.work.cancel()
        self.files.clear()
        self.due = 0.0


class _Resolved(Struct, frozen=True):
    """What a name stands for now, and the credentials that may read it."""

    blobs: Mapping[BlobRef, BlobDescriptor]
    credentials: Credentials
    image: ImageReference | None = None
    manifests: Sequence[Digest] = ()
    """Those of the ``image`` that may have signatures."""


class Keeper:
    """Keeps the entries whose selector matches this host's labels.

    ``known_blobs`` returns what an image had before the restart. ``on_image`` and ``on_model``
    record that. Raises `UsageError` for a malformed entry.
    """

    def __init__(
        self,
        config: Config,
        manager: DownloadManager,
        manifests: ManifestCache,
        models: Models,
        endpoints: Endpoints,
        *,
        known_blobs: Callable[[str], Sequence[BlobDescriptor]],
        on_image: Callable[[Repository, str, Digest, ManifestContent], None],
        on_model: Callable[[HubReference, str, Sequence[BlobDescriptor]], None],
        has_joined: Callable[[], bool],
    ) -> None:
        self._config = config
        self._manager = manager
        self._cache = manager.cache
        self._manifests = manifests
        self._models = models
        self._endpoints = endpoints
        self._on_image = on_image
        self._on_model = on_model
        self._has_joined = has_joined
        self._refresh_s = min(_REFRESH_S, config.stale_if_error / 4 or _REFRESH_S)
        """Permissions are renewed in the second half of their time, so that needs a refresh."""
        self._labels_failure: PullFailure | None = None
        self._download_lock = asyncio.Lock()
        """One blob at a time, so that the pulls of clients get most of the link."""
        names = [checked_name(entry, config) for entry in config.keep]
        self._items = [
            _Item(entry, name, known_blobs(name))
            for entry, name in zip(config.keep, names, strict=True)
        ]
        self._protect()

    def states(self) -> tuple[KeptImage, ...]:
        """The entries for this host.

        An outage fails none that is still served, because a refresh takes stale answers too.
        """
        return tuple(self._state(item) for item in self._items if item.is_selected)

    def problems(self) -> Iterator[Finding]:
        """One for each of the `states` that has failed."""
        for item in self._items:
            if item.is_selected and (failure := self._failure_of(item)):
                yield warning("keep", f"{item.name} cannot be kept: {failure.text}", failure.remedy)

    def forget(self) -> None:
        """Refresh all entries: the node has forgotten their manifests and permissions."""
        for item in self._items:
            item.refresh_now()

    def retry_all(self) -> None:
        """End the back-off of the failed entries: the cause may be gone."""
        for item in self._items:
            if item.failure:
                item.due = monotonic()

    def note_available(self, name: str) -> None:
        """A client has pulled or pushed ``name``. That ends the back-off of its entry once.

        If the entry fails again, it has a cause that clients lack, such as a wrong login.
        """
        now = monotonic()
        for item in self._items:
            if item.name == name and item.failure and now < item.due and item.may_retry_early:
                item.may_retry_early = False
                item.due = now

    def note_tag(self, repository: Repository, tag: str, digest: Digest) -> None:
        """This node has stored an answer for a tag. An outage would need that image."""
        for item in self._items:
            if item.name == f"{repository}:{tag}":
                item.tagged = digest

    def note_imports(self, contents: Mapping[str, Digest]) -> None:
        """Refresh each entry whose import is new, replaced or removed. ``contents`` is by name."""
        by_name = defaultdict[str, set[Digest]](set)
        for name, content in contents.items():
            by_name[name.lower()].add(content)  # a hub ignores the case of names
        for item in self._items:
            if (found := by_name[item.name.lower()]) != item.imported:
                item.imported = found
                item.refresh_now()

    async def run(self) -> None:
        """Follow the list until cancelled."""
        async with TaskSet() as tasks:
            while True:
                await self._select()
                self._schedule_moved()
                self._clear_past_failures()
                for item in filter(self._is_due, self._items):
                    item.work = tasks.spawn(self._refresh(item), name=f"keep-{item.name}")
                await ticks.sleep(_TICK_S)

    def _state(self, item: _Item) -> KeptImage:
        name = item.name
        size = sum(blob.size for blob in item.blobs)
        if failure := self._failure_of(item):
            return KeptImage(name=name, state="failed", size=size, error=failure.text)
        state = "kept" if item.due and self._is_here(item) else "downloading"
        return KeptImage(name=name, state=state, size=size)

    def _failure_of(self, item: _Item) -> PullFailure | None:
        return item.failure or (self._labels_failure if item.entry.selector else None)

    def _is_here(self, item: _Item) -> bool:
        return bool(item.blobs) and all(self._cache.is_whole(blob.digest) for blob in item.blobs)

    def _is_due(self, item: _Item) -> bool:
        if not item.is_selected or (item.work is not None and not item.work.done()):
            return False
        if not self._has_joined() or (item.entry.selector and self._labels_failure):
            return False
        if monotonic() >= item.due:
            return True
        return not item.failure and not self._is_here(item)

    def _schedule_moved(self) -> None:
        """Refresh the entries of which a client has seen a new version. An outage would need it.

        Until ``--tag-ttl`` has passed, the entry's own request may get the former version.
        """
        for item in self._items:
            if not item.failure and self._has_moved(item):
                item.due = min(item.due, monotonic() + self._config.tag_ttl)

    def _clear_past_failures(self) -> None:
        """An entry whose bytes arrive again has not failed. Its download may take hours."""
        arriving = {each.digest for each in self._manager.downloads.running() if each.received}
        for item in self._items:
            if item.is_downloading and any(blob.digest in arriving for blob in item.blobs):
                item.failure = None

    def _has_moved(self, item: _Item) -> bool:
        if item.commit is not None:
            return self._models.has_moved(parse_model(item.name), item.commit)
        return item.tagged is not None and item.tagged not in item.manifests

    async def _select(self) -> None:
        """Apply the selectors. While the labels cannot be read, the selection stays."""
        if (path := self._config.labels_file) is None:
            return
        try:
            labels = await start_thread(_read_labels, path)
        except Unavailable as error:
            self._labels_failure = PullFailure(
                str(error), "repair the file that --labels-file names"
            )
            return
        self._labels_failure = None
        for item in self._items:
            is_selected = item.entry.selector <= labels.items()
            if is_selected != item.is_selected:
                item.is_selected = is_selected
                self._protect()
            if not is_selected and item.work is not None:
                item.work.cancel()

    def _protect(self) -> None:
        selected = [item for item in self._items if item.is_selected and item.has_room]
        blobs = [blob.digest for each in selected for blob in (*each.blobs, *each.former)]
        signatures = [digest for each in selected for digest in each.signatures]
        self._cache.space.protect([*blobs, *signatures])

    async def _refresh(self, item: _Item) -> None:
        """Resolve the name, download what is missing, and renew the permissions.

        A blob without a permission is not served in an outage. So the entry counts as kept only
        after its first attempt, and a failed renewal is retried like a failed download.
        """
        resolve = self._resolve_model if is_model(item.name) else self._resolve_image
        try:
            resolved = await resolve(item)
            await self._download(item, resolved)
            await self._cache_signatures(item, resolved)
            await self._manifests.authorizations.renew(resolved.blobs, resolved.credentials)
        except EagleError as error:
            text = str(error)[:_MAX_ERROR]
            if item.failure is None or text != item.failure.text:
                log.warning("keep %s: %s; trying again", item.name, text)
            option = "token-file" if is_model(item.name) else "--preheat-docker-config"
            login_remedy = f"give the node a login ({option})"
            if item.entry.token_file is not None:
                login_remedy = f"replace the token in {item.entry.token_file}"
            remedy = pull_remedy(error, login_remedy=login_remedy)
            item.failure = PullFailure(text, remedy)
            if isinstance(error, NoSpace):
                item.has_room = False
            if isinstance(error, DiskFailure):
                item.former = ()  # they may be what leaves no room
            if not (isinstance(error, Denied) and error.status == 429):
                item.files.clear()
            item.due = monotonic() + item.retry_s
            item.retry_s = min(2 * item.retry_s, _MAX_RETRY_S)
        else:
            item.failure = None
            item.files.clear()
            item.due = monotonic() + self._refresh_s * random.uniform(0.5, 1.5)
            item.retry_s = _TICK_S
            item.may_retry_early = True
        finally:
            item.is_downloading = False
            if self._is_here(item):
                item.former = ()
            self._protect()

    async def _download(self, item: _Item, resolved: _Resolved) -> None:
        blobs = list(resolved.blobs.values())
        if blobs != item.blobs:
            item.signatures = frozenset()
        item.former = item.former or item.blobs
        item.blobs = blobs
        item.has_room = True
        self._protect()
        if self._is_here(item):
            return
        others = (blob for each in self._items if each.is_downloading for blob in each.blobs)
        reserved = {blob.digest: blob.size for blob in others}
        self._cache.space.check_room({blob.digest: blob.size for blob in item.blobs}, reserved)
        item.is_downloading = True
        for blob in resolved.blobs:
            async with self._download_lock:
                await self._manager.fetch(blob, resolved.credentials)
        log.info("keep %s: it is in the cache", item.name)

    async def _cache_signatures(self, item: _Item, resolved: _Resolved) -> None:
        if resolved.image is None:
            return
        found = await cache_signatures(
            self._manifests, self._manager, resolved.image, resolved.manifests, resolved.credentials
        )
        item.signatures |= frozenset(found)  # a failure must not free those that are here
        self._protect()

    async def _resolve_model(self, item: _Item) -> _Resolved:
        model = parse_model(item.name)
        credentials = await start_thread(_read_token, item.entry.token_file)
        client = HubClient(credentials, NamedBy.THIS_HOST)
        files = await self._models.select(model, item.entry.include, client, item.files)
        blobs = {
            each.blob: BlobDescriptor(digest=each.blob.digest, size=each.file.size)
            for each in files
        }
        await self._models.cache_refs(model.repository, (each.file.path for each in files), client)
        item.commit = files[0].commit
        self._on_model(model, item.commit.revision, list(blobs.values()))
        return _Resolved(blobs, credentials)

    async def _resolve_image(self, item: _Item) -> _Resolved:
        """The blobs for this host's platform."""
        image = parse_image(item.name, default_registry=self._config.default_registry)
        self._endpoints.require_served(image.repository)
        paths = (*item.entry.docker_config, *self._config.preheat_docker_config)
        credentials = await start_thread(credentials_in, paths, image.registry)
        resolved = await resolve_as_runtime(self._manifests, image, credentials)
        item.manifests = resolved.manifests
        item.tagged = None
        blobs = resolved.blobs
        if not blobs:
            raise NotRunnable("its manifest names no blobs")
        content = ManifestContent(blobs=blobs)
        self._on_image(image.repository, image.reference, resolved.digest, content)
        named = {BlobRef(image.repository, blob.digest): blob for blob in blobs}
        return _Resolved(named, credentials, image, resolved.manifests)


def checked_name(entry: KeepEntry, config: Config) -> str:
    """The full name of an entry. Raises `UsageError` if the entry is malformed."""
    try:
        name = full_name(entry.name, default_registry=config.default_registry)
    except BadName as error:
        raise UsageError(f"keep: {error}") from error
    if entry.selector and config.labels_file is None:
        raise UsageError(f"keep: {name} has a selector; set labels-file")
    if is_model(name) and entry.docker_config:
        raise UsageError(f"keep: {name} is a model; replace docker-config by token-file")
    if not is_model(name) and (entry.include or entry.token_file):
        raise UsageError(f"keep: {name} is an image; include and token-file are for models")
    return name


def _read_token(path: Path | None) -> Credentials:
    if path is None:
        return ANONYMOUS
    remedy = "repair the file that token-file names"
    try:
        token = path.read_text(errors="replace").strip()
    except OSError as error:
        raise Unavailable(
            f"cannot read its token {path}: {error.strerror}", remedy=remedy
        ) from error
    if not (token and token.isascii() and token.isprintable()):
        raise Unavailable(f"{path} holds no token", remedy=remedy)
    return ClientCredentials(f"Bearer {token}")


def _read_labels(path: Path) -> Mapping[str, str]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, str])
    except (OSError, msgspec.DecodeError) as error:
        raise Unavailable(f"the host's labels are unknown: {path}: {error_text(error)}") from error
