"""Keeps the cache within its limits: makes room for new bytes, evicts blobs, and deletes files.

`cache.inventory` counts the bytes, and has the order of eviction.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Self

from eagle_node.cache import files
from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.damage import DamageReporter
from eagle_node.cache.disk import Disk
from eagle_node.cache.file_work import FileWork
from eagle_node.cache.files import BlobFiles, CacheIndex, Header, StoredBlob
from eagle_node.cache.handle import Location, OpenFiles
from eagle_node.cache.inventory import Inventory
from eagle_node.cache.origins import BlobOrigins
from eagle_node.common import clock, ticks
from eagle_node.common.errors import DiskFailure, NoSpace, Overloaded, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import (
    SingleFlight,
    TaskSet,
    map_concurrently,
    monotonic,
    wait_for_event,
)
from eagle_node.common.text import format_size
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Digest, short_digest

log = logging.getLogger(__name__)
WATCH_S = 3.0
"""Interval at which the disk is checked and the order of use is saved. It is well below the 10 s
at which the kubelet looks for a full disk."""
_USAGE_S = 0.25
"""Seconds for which the free space is cached. The claims of a fast download share one query."""
_CLOSE_S = 2.0
"""A stopping node waits so long for its file work. A disk that hangs must not hold up the exit."""
_UPLOAD_END_S = 1.0
"""A download that needs space waits so long for uploads to end. Most layers take less, and to end
an upload costs its receiver a change of source."""
_MAX_LOGGED = 100
"""Blobs of one eviction that are logged singly. A larger one gets a summary instead."""
_PARALLEL_SYNCS = 8
"""Blobs that are synced at a time. They share the commits of the file system's journal."""
_MIN_SYNC_RATE = 2 << 20
"""Bytes/s. A sync may take longer than a stall of the disk, but it fails below this rate."""
_SYNC_BACKLOG = 64 << 20
"""Bytes of other files that the sync of a blob may have to wait for."""
_SAMPLE = 16
"""Blobs whose files are looked for at each check of the disk, in turns."""


class Space:
    """The cache's share of its disk; an async context manager inside that of ``index``.

    Invariant: `Inventory.used` never exceeds the limit, and ``--cache-reserve`` stays free on the
    disk. After the limit is lowered, blobs in use are evicted when they are released. The space of
    a blob counts as free from the moment that its deletion is queued.
    """

    def __init__(
        self,
        root: Path,
        disk: Disk,
        *,
        inventory: Inventory,
        open_files: OpenFiles,
        file_work: FileWork,
        origins: BlobOrigins,
        index: CacheIndex,
        damage: DamageReporter,
        metrics: Metrics,
    ) -> None:
        self._root = root
        self._disk = disk
        self._inventory = inventory
        self._blobs = inventory.verified
        self._open = open_files
        self._file_work = file_work
        self._origins = origins
        self._index = index
        self._damage = damage
        self._metrics = metrics
        self._tasks = TaskSet()
        self._has_closed_file = asyncio.Event()
        self._unsaved_uses: dict[Digest, int] = {}
        self._usage_at = -math.inf
        self._usage_query = SingleFlight[None, None]("free space")
        self._deletions = 0
        self._to_delete: set[Digest] = set()
        """The blobs whose directories wait for their deletion. Threads change it too."""
        self.undeleted: set[Digest] = set()
        """Those whose deletion has failed, as on a read-only disk. The next start finds them."""
        self.on_drop: list[Callable[[Digest], None]] = []
        """Called before the files of a verified blob are deleted."""
        self._unchecked: set[Digest] = set()
        """The blobs whose files have not been looked for in this round."""
        self._has_seen_index = False
        self._is_index_missing = False
        self._may_have_unknown_blobs = False
        """Whether blobs were forgotten while the whole directory was gone. It may have returned."""

    async def __aenter__(self) -> Self:
        with suppress(DiskFailure):
            await self._refresh_usage()
            await self._check_files()
        self.trim()
        if self._inventory.excess() > 0:
            log.warning("pinned blobs take more space than --cache-size: no other blobs are cached")
        self._tasks.spawn(self._watch_disk(), name="cache disk", essential=True)
        return self

    async def __aexit__(self, *_: object) -> None:
        used_ns = dict(self._unsaved_uses)
        saving = start_thread(files.save_uses, self._disk, self._root, used_ns)
        working = self._tasks.spawn(self._file_work.wait_for_all(), name="cache files")
        await asyncio.wait([saving, working], timeout=_CLOSE_S)
        await self._tasks.cancel()

    # Limits

    @property
    def problem(self) -> str:
        """Why the disk takes no new blobs; empty if it does."""
        if problem := self._disk.problem:
            return problem
        why_full = self._inventory.why_full()
        return f"the disk of {self._root} {why_full}" if why_full else ""

    @property
    def needs_restart(self) -> bool:
        """Whether the directory was deleted, moved or hidden. Only a start reads it anew."""
        return self._is_index_missing or self._may_have_unknown_blobs

    def fits(self, size: int) -> bool:
        """Whether the cache can keep a blob of ``size`` bytes once no other blob is in use."""
        return size <= min(self._inventory.room(0), self._disk.max_file_size)

    def check_room(self, sizes: Mapping[Digest, int], reserved: Mapping[Digest, int] = {}) -> None:
        """Raise `NoSpace` unless the cache can keep all of these blobs and the ``reserved``."""
        needed = sum(size for digest, size in sizes.items() if self._needs_room(digest))
        taken = sum(reserved[each] for each in reserved.keys() - sizes if self._needs_room(each))
        room = max(0, self._inventory.room(0) - taken)
        if needed > room:
            has = f"the cache has room for {format_size(room)} (--cache-size)"
            raise NoSpace(self.problem or f"it needs {format_size(needed)}, but {has}")

    def _needs_room(self, digest: Digest) -> bool:
        """An external blob needs none, but for a replica: other programs delete their files."""
        is_elsewhere = digest in self._inventory.external and digest not in self._inventory.replicas
        return not (is_elsewhere or self._inventory.is_staying(digest))

    def resize(self, size: int) -> None:
        """Set the limit; 0 means unlimited. Raises `NoSpace` if the pinned blobs need more.

        Blobs above the limit are evicted now, or when they are released.
        """
        pinned = self.pinned_bytes
        if 0 < size < pinned:
            raise NoSpace(
                f"pinned blobs hold {format_size(pinned)}, more than {format_size(size)}: unpin or "
                "evict some of them first"
            )
        self._inventory.limit = size
        self.trim()

    def set_reserve(self, size: int) -> None:
        """Keep ``size`` bytes free on the disk from now on."""
        self._inventory.reserve = size
        self.trim()

    def set_manifest_bytes(self, size: int) -> None:
        """Count the manifest store's size against the limit."""
        self._inventory.manifest_bytes = size
        self.trim()

    # Blobs that stay

    @property
    def pinned_bytes(self) -> int:
        """Bytes of the blobs that are never evicted."""
        return self._inventory.pinned_bytes

    def is_pinned(self, digest: Digest) -> bool:
        """Whether a verified blob is never evicted."""
        return self._inventory.is_pinned(digest) and digest in self._blobs

    def has_pin(self, digest: Digest) -> bool:
        """Whether `pin` has pinned a blob. `is_pinned` also counts replicas."""
        return digest in self._inventory.pins

    async def pin(self, *digests: Digest, pinned: bool) -> bool:
        """Pin or unpin verified blobs at once, across restarts. False: none of them is cached.

        Pinned blobs count against the limit, so they can leave no space for new ones. Raises
        `Unavailable` if the index cannot be written. The change then holds in memory.
        """
        pins = () if pinned else self._inventory.pins
        if not (known := [each for each in digests if each in self._blobs or each in pins]):
            return False
        for digest in known:
            self._inventory.set_pin(digest, is_pinned=pinned)
        try:
            await self._index.pin(*known, pinned=pinned)
        except Unavailable as error:
            raise Unavailable(f"{error}; the change lasts until the node restarts") from error
        self.trim()
        return True

    def protect(self, digests: Iterable[Digest]) -> None:
        """Replace the set of protected blobs, cached or not. No other blob displaces them.

        Unlike pinned blobs they are evicted for ``--cache-reserve``, and for a limit that is
        lowered. A restart forgets the set.
        """
        self._inventory.set_protected(digests)
        self.trim()

    def is_protected(self, digest: Digest) -> bool:
        """Whether `protect` has named a blob."""
        return self._inventory.is_protected(digest)

    @contextmanager
    def preheating(self, digests: Iterable[Digest]) -> Iterator[None]:
        """Only blobs that have to stay displace these during the block. One runs at a time."""
        self._inventory.preheating = frozenset(digests)
        try:
            yield
        finally:
            self._inventory.preheating = frozenset()

    def set_replicas(self, digests: Iterable[Digest]) -> None:
        """Replace the imported blobs that count as pinned.

        Call it before entering too, because a restart forgets them.
        """
        self._inventory.set_replicas(digests)

    async def sync(self, sizes: Mapping[Digest, int]) -> None:
        """Make verified blobs outlast a power loss. Raises `DiskFailure` or `Overloaded`."""

        async def sync_blob(digest: Digest) -> None:
            timeout_s = (sizes[digest] + _SYNC_BACKLOG) / _MIN_SYNC_RATE
            try:
                async with clock.timeout(timeout_s):
                    await start_thread(files.sync, self._directory(digest))
            except TimeoutError:
                text = f"the disk of {self._root} has not synced {digest} in {timeout_s:.0f} s"
                raise DiskFailure(text) from None

        await map_concurrently(sync_blob, sizes, limit=_PARALLEL_SYNCS)

    def note_use(self, digest: Digest) -> None:
        """Make a verified blob the last one to be evicted."""
        if digest in self._blobs:
            self._inventory.touch(digest)
            self._unsaved_uses[digest] = time.time_ns()

    # Taking space

    def can_take(self, size: int) -> bool:
        """Whether the disk works, and its file system can have such a file, or its window."""
        disk = self._disk
        if disk.problem or size > disk.max_file_size:
            return False
        return disk.can_punch or self._inventory.can_evict(self._inventory.shortfall(size))

    async def create_files(self, digest: Digest, header: Header) -> BlobFiles:
        """New files, which replace those of a suspended or evicted copy. Raises `DiskFailure`.

        That copy may have been evicted for this very blob. Its deletion is then queued behind this
        work, and must not remove the new files.
        """
        self._inventory.remove_suspended(digest)
        self._to_delete.discard(digest)
        self.undeleted.discard(digest)
        if self._inventory.is_short_of_inodes:
            self._evict_bytes(1)
        self._inventory.take(blobs=1)
        try:
            return await self._disk.run(files.create, self._disk, self._directory(digest), header)
        except DiskFailure:
            self._delete(digest, 0)
            raise

    @asynccontextmanager
    async def temporary_file(self, size: int) -> AsyncIterator[BlobFiles]:
        """A file for content whose digest is unknown. Raises `NoSpace` or `DiskFailure`."""
        if self._disk.problem or not await self._make_room(size):
            raise NoSpace(self.problem or f"the cache has no room for {format_size(size)}")
        with self._inventory.temporary(size):
            yield await self._disk.run(files.create_unnamed, self._disk, self._root)

    async def make_room_for(self, digest: Digest, needed: int, is_urgent: bool) -> bool:
        """Take ``needed`` bytes for a blob; False if there are none. Raises `DiskFailure`.

        ``is_urgent`` means that its download needs them for its smallest window. A required blob
        ends uploads before any download becomes a window, because an upload lasts as long as the
        receiver's client takes. One that has to stay finally displaces the running preheat.
        """
        inventory = self._inventory
        is_required = inventory.is_required(digest) and digest not in self._blobs
        if is_required:
            if await self._evict_after_uploads(needed):
                return True
            if await self._evict_for(needed, with_uploads=True):
                return True
        if await self._make_room(needed, is_urgent):
            return True
        if not is_required or digest in inventory.preheating:
            return False
        inventory.preheating = frozenset()
        return await self._evict_for(needed, with_uploads=True)

    async def _make_room(self, needed: int, is_urgent: bool = False) -> bool:
        """Take ``needed`` bytes from unused blobs, else from windows that nobody reads.

        If it ``is_urgent``, running downloads give up space too, and finally the uploaded blobs.

        Windows that slide already come before the wait for uploads. A download asks in many small
        steps, and would wait at each.
        """
        if await self._evict_for(needed):
            return True
        sliding = [each for each in self._inventory.downloads() if each.window.is_sliding]
        return (
            await self._shrink_for(needed, sliding, is_urgent=is_urgent)
            or await self._evict_after_uploads(needed)
            or await self._shrink_for(needed, self._inventory.downloads(), is_urgent=is_urgent)
            or (is_urgent and await self._evict_for(needed, with_uploads=True))
        )

    async def _shrink_for(self, needed: int, downloads: list[BlobFile], *, is_urgent: bool) -> bool:
        """`_evict_for`, with space of ``downloads``; only of idle ones unless it ``is_urgent``."""
        for file in sorted(downloads, key=lambda each: -each.window.allotted):
            if is_urgent or file.window.is_idle:
                before = file.window.allotted
                await file.shrink(self._inventory.shortfall(needed))
                self._inventory.free(max(0, before - file.window.allotted))
                if await self._evict_for(needed):
                    return True
        return False

    async def _evict_after_uploads(self, needed: int) -> bool:
        """`_evict_for`, which waits a moment if only uploads prevent it."""
        inventory = self._inventory
        deadline = monotonic() + _UPLOAD_END_S
        while not await self._evict_for(needed):
            if not inventory.can_evict(inventory.shortfall(needed), with_uploads=True):
                return False
            self._has_closed_file.clear()
            if not await wait_for_event(self._has_closed_file, deadline - monotonic()):
                return False
        return True

    async def _evict_for(self, needed: int, *, with_uploads: bool = False) -> bool:
        """Evict until ``needed`` more bytes fit. If they cannot, nothing is evicted."""
        if monotonic() - self._usage_at > _USAGE_S:
            await self._usage_query.run(None, self._refresh_usage)
        shortfall = self._inventory.shortfall(needed)
        if shortfall > 0:
            if not self._inventory.can_evict(shortfall, with_uploads=with_uploads):
                return False
            self._evict_bytes(shortfall, with_uploads=with_uploads)
        self._inventory.take(needed)
        return True

    # Giving it back

    def close_file(self, file: BlobFile, *, is_resumable: bool = False) -> None:
        """Close an open or retired file. A partial blob is deleted, unless it ``is_resumable``."""
        digest = file.digest
        location = self._open.location_of(file)
        is_partial = location is Location.CACHE and digest not in self._blobs
        self._open.remove(file)
        self._has_closed_file.set()
        close = partial(file.close, keeps_pieces=False)
        if is_partial and is_resumable and file.pieces.here():
            stored_bytes = file.pieces.stored_bytes
            self._inventory.free(file.window.allotted - stored_bytes)
            stored = StoredBlob(digest, file.size, file.origin, False, stored_bytes)
            self._inventory.suspend(stored)
            self._file_work.in_background(digest, partial(file.close, keeps_pieces=True))
        elif is_partial:
            self._file_work.in_background(digest, close)
            self._delete(digest, file.window.allotted)
        elif location is None:
            self._free(digest, file.size, close)
        else:
            start_thread(close)

    def delete_suspended(self, digest: Digest) -> None:
        """Forget and delete a partial blob that is not open, if there is one."""
        if (stored := self._inventory.remove_suspended(digest)) is not None:
            self._delete(digest, stored.stored_bytes)

    def trim(self) -> None:
        """Evict blobs until the disk's reserve is free, and unused ones down to the limit."""
        inventory = self._inventory
        has_enough_unused = inventory.can_evict(inventory.disk_shortfall())
        self._evict_bytes(inventory.disk_shortfall(), with_uploads=not has_enough_unused)
        self._evict_bytes(inventory.disk_shortfall(), with_uploads=True, with_protected=True)
        self._evict_bytes(inventory.excess())
        if inventory.excess() > 0:
            self._evict_bytes(inventory.staying_bytes - inventory.limit, with_protected=True)

    def _evict_bytes(
        self, needed: int, *, with_uploads: bool = False, with_protected: bool = False
    ) -> None:
        """Free ``needed`` bytes, as far as there are blobs to evict."""
        while self._inventory.suspended and needed > 0:
            stored = next(iter(self._inventory.suspended.values()))
            needed -= stored.stored_bytes
            self.delete_suspended(stored.digest)
        if with_uploads:
            needed = self._end_uploads(needed)
        chosen = self._inventory.evictable(
            needed, with_uploads=with_uploads, with_protected=with_protected
        )
        self._evict_all(chosen)
        if with_uploads:
            self._end_uploads(needed)

    async def drop(self, digest: Digest, *, is_duplicate: bool = False) -> bool:
        """Remove a verified blob. Returns False if it is in use or not cached.

        ``is_duplicate`` means that an external copy remains, so it is not counted as an eviction.
        """
        if digest not in self._blobs or self._open.has_users(digest):
            return False
        self._evict(digest, is_duplicate=is_duplicate)
        with suppress(DiskFailure):
            await self._file_work.wait_until_idle(digest)
        return True

    async def drop_all(self, digests: Iterable[Digest]) -> list[Digest]:
        """As `drop` for each blob, but all leave the cache at once. Returns those that have."""
        cached = (each for each in digests if each in self._blobs)
        unused = [each for each in cached if not self._open.has_users(each)]
        self._evict_all(unused)
        with suppress(DiskFailure):
            for digest in unused:
                await self._file_work.wait_until_idle(digest)
        return unused

    async def drop_unreadable(self, digests: Iterable[Digest]) -> None:
        """Drop the blobs among ``digests`` whose last opening failed, so they are fetched again."""
        await self.drop_all(self._inventory.unreadable.intersection(digests))

    def _evict_all(self, digests: Collection[Digest]) -> None:
        are_few = len(digests) <= _MAX_LOGGED
        if not are_few:
            size = sum(self._blobs[digest] for digest in digests)
            log.info("evicted %d blobs (%s)", len(digests), format_size(size))
        for digest in digests:
            self._evict(digest, is_logged=are_few)

    def _evict(self, digest: Digest, *, is_duplicate: bool = False, is_logged: bool = True) -> None:
        done = "dropped the copy of" if is_duplicate else "evicted"
        if is_logged:
            log.info("%s %s (%s)", done, digest, format_size(self._blobs[digest]))
        if digest in self._inventory.pins:
            self._inventory.set_pin(digest, is_pinned=False)
            unpinning = self._index.attempt(self._index.pin(digest, pinned=False))
            self._tasks.spawn(unpinning, name=f"unpin-{short_digest(digest)}")
        if not is_duplicate:
            self._metrics.cache_evictions.inc()
        self.remove(digest)

    def remove(self, digest: Digest) -> None:
        """Forget and delete a verified blob. If uploads read it, its space is free after them."""
        size = self._forget(digest)
        file = self._open.cache_file(digest)
        if file is not None:
            self._open.retire(file)
        self._delete(digest, size if file is None else 0)

    def _forget(self, digest: Digest) -> int:
        """Forget a verified blob, and return its size. Its files are not touched."""
        size = self._inventory.remove_verified(digest)
        self._unchecked.discard(digest)
        self._origins.remove_header(digest)
        for listener in self.on_drop:
            listener(digest)
        return size

    def _end_uploads(self, needed: int) -> int:
        """Close retired files for ``needed`` bytes. Returns how many are still needed."""
        for file in self._open.retired:
            if needed > 0:
                needed -= file.size
                file.fail(Unavailable(f"{file.digest} was evicted"))
                self.close_file(file)
        return needed

    def _delete(self, digest: Digest, size: int) -> None:
        self._inventory.free(0, blobs=1)
        self._to_delete.add(digest)
        self._free(digest, size, partial(self._remove_files, digest))

    def _remove_files(self, digest: Digest) -> None:
        """Delete a blob's directory, unless it has new files by now; blocks."""
        if digest in self._to_delete:
            self._to_delete.discard(digest)
            if not files.remove(self._disk, self._directory(digest)):
                log.warning("cannot delete the files of %s; check the cache's disk", digest)
                self.undeleted.add(digest)

    def _free(self, digest: Digest, size: int, work: Callable[[], None]) -> None:
        """Start ``work``, which gives ``size`` bytes back to the disk."""
        self._inventory.free(size)
        self._deletions += 1
        self._file_work.in_background(digest, work)

    # The disk

    def _directory(self, digest: Digest) -> Path:
        return files.blob_directory(self._root, digest)

    async def _refresh_usage(self) -> None:
        """Query the free space, unless blobs are being deleted: their space would count twice."""
        if self._file_work.has_background_work:
            return
        deletions = self._deletions
        usage = await self._disk.usage()
        if self._deletions != deletions:
            return
        self._usage_at = monotonic()
        self._inventory.set_usage(usage)

    async def _check_files(self) -> None:
        """Look for the index and a few blobs. If one of those blobs is gone, look for all."""
        self._unchecked = self._unchecked or set(self._blobs)
        sample = [self._unchecked.pop() for _ in range(min(_SAMPLE, len(self._unchecked)))]

        def look() -> tuple[bool, list[Digest]]:
            has_index = not files.is_deleted(self._disk, self._root / files.INDEX)
            return has_index, files.find_deleted(self._disk, self._root, sample)

        has_index, deleted = await self._disk.run(look)
        self._has_seen_index |= has_index  # a start on a full disk makes none
        self._is_index_missing = self._has_seen_index and not has_index
        if any(each in self._blobs for each in deleted):
            await self._forget_deleted()

    async def _forget_deleted(self) -> None:
        """Nothing is deleted, because the directory may return, as after a mount.

        An open blob stays until a later check. So does one that was replaced during the search.
        """
        self._unchecked = set(self._blobs)
        found = await self._disk.run(files.find_deleted, self._disk, self._root, list(self._blobs))
        lost = [each for each in found if each in self._unchecked and each not in self._open]
        if not lost:
            return
        text = "%d blobs were deleted from %s by another program; they are fetched when needed"
        log.warning(text, len(lost), self._root)
        self._may_have_unknown_blobs |= self._is_index_missing
        for digest in lost:
            self._damage.deleted(digest, self._forget(digest))

    async def _watch_disk(self) -> None:
        while True:
            await ticks.sleep(WATCH_S)
            with suppress(DiskFailure, Overloaded):
                await self._refresh_usage()
                self.trim()
                await self._check_files()
                await self._disk.probe()
                if used_ns := self._unsaved_uses:
                    self._unsaved_uses = {}
                    await self._disk.run(files.save_uses, self._disk, self._root, used_ns)
