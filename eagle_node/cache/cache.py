"""The cache of one node: opens, reserves, commits and evicts blobs, within a hard limit."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import BinaryIO, Self

from eagle_node.cache import files
from eagle_node.cache.files import MAX_ORIGINS, CacheIndex, PartialRow, has_digest, recovery_scan
from eagle_node.cache.partial_blob import PartialBlob, Phase
from eagle_node.cache.quota import CachedBlob, CachedBlobs, Quota
from eagle_node.cache.reader import (
    BlobReader,
    CompareWithOrigin,
    ExternalBlob,
    ExternalFileChanged,
    ExternalReader,
    OriginCheck,
)
from eagle_node.common.errors import DigestMismatch, NoSpace, StartError, Unavailable
from eagle_node.common.layout import MAX_SIZE, layout_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.sqlite import OptionalStore
from eagle_node.common.tasks import TaskSet, run_in_thread
from eagle_node.common.text import format_size
from eagle_node.common.values import UNKNOWN, BoundedDict, Digest, Origin
from eagle_node.config.config import Config

log = logging.getLogger(__name__)
_RECORD_S = 0.5
"""Complete segments are collected for so long, and written to the index together."""
_RECENCY_FLUSH_S = 5.0
"""The LRU order is written to disk at this interval."""


class BlobCache:
    """Committed and partial blobs under ``root``; an async context manager.

    Invariant: ``used`` (committed bytes plus reservations) never exceeds the limit, and
    reservations leave ``--cache-reserve`` free on the disk. After the limit is lowered, blobs in
    use are evicted when they are released. Until then no new blob is admitted.
    """

    def __init__(
        self,
        config: Config,
        root: Path,
        metrics: Metrics,
        *,
        recency_flush_s: float = _RECENCY_FLUSH_S,
    ) -> None:
        self._root = root
        self._metrics = metrics
        self._recency_flush_s = recency_flush_s
        self._recency = OptionalStore("when blobs were last used")
        self._optional = OptionalStore("the cache index")
        """For writes whose loss the next start repairs, from the files on disk."""
        self._unrecorded: dict[PartialBlob, set[int]] = {}
        self._index = CacheIndex(root / "index.sqlite")
        self._blobs = CachedBlobs()
        self._resumable: dict[Digest, PartialRow] = {}
        """Suspended partial blobs that have verified bytes on disk."""
        self._partial_blobs: dict[Digest, PartialBlob] = {}
        self._quota = Quota(config, root, self._blobs, self._partial_blobs)
        self._external: dict[Digest, ExternalBlob] = {}
        """Whole blobs in containerd's files. The cache may have its own copy too."""
        self._origins: BoundedDict[tuple[Digest, Origin], None] = BoundedDict(MAX_ORIGINS)
        """The origins that have sent each blob completely. Entries outlive eviction."""
        self._origin_checks: dict[tuple[Digest, Origin], OriginCheck] = {}
        """Active origin checks."""
        self._is_over_limit = False
        """Whether the cache exceeds its limit until blobs in use are released."""
        self._tasks = TaskSet()
        self.on_commit: list[Callable[[Digest], None]] = []
        """Called after a blob has become visible."""
        self.on_drop: list[Callable[[Digest], None]] = []
        """Called before the files of a whole or partial blob are deleted."""
        self.on_external_removed: list[Callable[[Digest], None]] = []
        """Called when an external blob turns out to be gone or changed."""

    async def __aenter__(self) -> Self:
        try:
            self._root.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StartError(
                f"cannot use cache directory {self._root}: {error.strerror}"
            ) from error
        await self._index.__aenter__()
        try:
            await self._reconcile()
        except BaseException:
            await self._index.__aexit__()
            raise
        self._tasks.spawn(self._flush_recency(), name="cache-recency", essential=True)
        self._trim()
        if self._is_over_limit:
            log.warning("pinned blobs take more space than --cache-size: no other blobs are cached")
        self._update_metrics()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_over_limit = False
        await self._tasks.cancel()
        try:
            for partial_blob in list(self._unrecorded):
                await self._record_segments(partial_blob)
            await self._save_recency()
        finally:
            await self._index.__aexit__()

    @property
    def limit(self) -> int:
        """Bytes; 0 means unlimited."""
        return self._quota.limit

    @property
    def used(self) -> int:
        """Bytes of committed blobs, reservations and temporary files."""
        return self._quota.used

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._blobs or digest in self._external

    def __len__(self) -> int:
        return len(self._blobs)

    def blobs(self) -> dict[Digest, CachedBlob]:
        """Committed blobs, most recently used last."""
        return self._blobs.by_use()

    def partial_blobs(self) -> dict[Digest, PartialBlob]:
        return dict(self._partial_blobs)

    def external_blobs(self) -> dict[Digest, ExternalBlob]:
        """Blobs in containerd's files. They use no cache space and are not evicted."""
        return dict(self._external)

    def add_external(self, external: ExternalBlob) -> None:
        """Serve a verified blob from an external file."""
        self._external[external.digest] = external

    def remove_external(self, digest: Digest) -> None:
        """Stop serving a blob from its external file. Open readers continue."""
        self._external.pop(digest, None)

    def has_own_copy(self, digest: Digest) -> bool:
        """Whether the blob is committed in the cache's own files."""
        return digest in self._blobs

    def is_in_use(self, digest: Digest) -> bool:
        """Whether the cache's own copy is being read or downloaded."""
        return self._blobs.is_in_use(digest) or digest in self._partial_blobs

    def size(self, digest: Digest) -> int:
        """The size of a whole blob. Raises `KeyError` if it is not cached."""
        return (self._blobs if digest in self._blobs else self._external)[digest].size

    def is_pinned(self, digest: Digest) -> bool:
        """Whether a blob is never evicted."""
        return self._blobs.is_pinned(digest)

    async def pin(self, digest: Digest, *, pinned: bool) -> bool:
        """Pin or unpin a committed blob, across restarts. Returns False if it is not cached.

        Pinned blobs count against the limit, so they can leave no space for new ones.
        """
        has_pending_pin = self._blobs.has_pending_pin(digest)
        if digest not in self._blobs and (pinned or not has_pending_pin):
            return False
        self._blobs.pin([digest], pinned=pinned)
        await self._index.pin(digest, pinned=pinned)
        if self._is_over_limit:
            self._trim()
            self._update_metrics()
        return True

    def resize(self, size: int) -> None:
        """Set the limit; 0 means unlimited. Raises `NoSpace` if the pinned blobs need more.

        Blobs above the limit are evicted now, or when they are released.
        """
        pinned = self._blobs.pinned_size
        if 0 < size < pinned:
            raise NoSpace(
                f"pinned blobs hold {format_size(pinned)}, more than {format_size(size)}: unpin or "
                "evict some of them first"
            )
        self._quota.limit = size
        self._trim()
        self._update_metrics()

    async def verify(self, digest: Digest) -> bool:
        """Hash a committed blob. If it is damaged, drop it and return False.

        Open readers continue. Raises `KeyError` if it is not cached.
        """
        size = self._blobs[digest].size
        reader = self.open(digest)
        assert reader is not None
        try:
            is_intact = await asyncio.to_thread(has_digest, self.directory(digest), size)
        finally:
            reader.close()
        if not is_intact and digest in self._blobs:
            log.error("cached blob %s is damaged on disk; dropped", digest)
            self._metrics.digest_mismatches.labels("cache").inc()
            self._drop_now(digest)
        return is_intact

    def set_manifest_bytes(self, size: int) -> None:
        """Count the manifest store's size against the limit."""
        self._quota.manifest_bytes = size
        self._trim()
        self._update_metrics()

    def check_space(self) -> None:
        """Raise `NoSpace` if the disk has no space for any blob."""
        self._quota.check()

    def resumable(self, digest: Digest, origin: Origin = UNKNOWN) -> int | None:
        """The size of a suspended blob that has verified segments from ``origin``, or None.

        Segments from another origin are not used: the client may have no permission there.
        """
        row = self._resumable.get(digest)
        return row.size if row is not None and row.segments and row.origin == origin else None

    def came_from(self, digest: Digest, origins: Iterable[Origin]) -> bool:
        """Whether one of ``origins`` has sent the whole blob with the right digest.

        Only then is this origin's permission valid for the cached copy.
        """
        return any((digest, each) in self._origins for each in origins)

    def origins_of(self, digest: Digest) -> list[Origin]:
        """The origins that have sent the whole blob."""
        return [origin for known, origin in self._origins if known == digest]

    async def add_origin(self, digest: Digest, origin: Origin) -> None:
        """Record that ``origin`` has sent the whole blob with the right digest."""
        self._origins[digest, origin] = None
        try:
            await self._index.came_from(digest, origin)
        except Unavailable as error:
            log.warning("blob %s: cannot record its origin: %s", digest, error)

    def check_origin(
        self, digest: Digest, origin: Origin, compare: CompareWithOrigin
    ) -> OriginCheck:
        """Start or join the comparison of a cached blob with the bytes from ``origin``."""
        origin_check = self._origin_checks.get((digest, origin))
        if origin_check is None or origin_check.has_ended:
            reader = self.open(digest)
            if reader is None:
                raise Unavailable(f"{digest} was evicted meanwhile")
            origin_check = self._origin_checks[digest, origin] = OriginCheck(reader)
            work = self._run_origin_check(origin_check, origin, compare)
            origin_check.start(self._tasks.spawn(work, name=f"origin-check-{digest[7:19]}"))
        return origin_check

    async def _run_origin_check(
        self, origin_check: OriginCheck, origin: Origin, compare: CompareWithOrigin
    ) -> None:
        await origin_check.run(compare)
        if origin_check.is_whole:
            await self.add_origin(origin_check.digest, origin)
        if self._origin_checks.get((origin_check.digest, origin)) is origin_check:
            del self._origin_checks[origin_check.digest, origin]

    def directory(self, digest: Digest) -> files.BlobDirectory:
        return files.blob_directory(self._root, digest)

    def open(self, digest: Digest) -> BlobReader | None:
        """A reader of a committed, external or partial blob, or None. It prevents eviction."""
        if digest in self._blobs:
            self._blobs.touch(digest)
            return self._reader(digest, self._blobs[digest].size, None)
        if (external := self._external.get(digest)) is not None:
            try:
                return ExternalReader(external, self.directory(digest))
            except ExternalFileChanged as error:
                log.info("blob %s: no longer served from its external file: %s", digest, error)
                self.remove_external(digest)
                for listener in self.on_external_removed:
                    listener(digest)
        partial_blob = self._partial_blobs.get(digest)
        if partial_blob is not None and partial_blob.phase is not Phase.FAILED:
            return self._reader(digest, partial_blob.layout.size, partial_blob)
        return None

    async def begin(self, digest: Digest, size: int, origin: Origin = UNKNOWN) -> PartialBlob:
        """Start or resume a partial blob of ``size`` bytes, without reserving space.

        Suspended segments are reused if they are intact and came from the same ``origin``.
        """
        assert digest not in self._blobs
        assert digest not in self._partial_blobs
        if size > MAX_SIZE:
            raise Unavailable(
                f"{digest} cannot have {size} bytes: that exceeds the maximum blob size"
            )
        row = self._resumable.pop(digest, None)
        self._free_inodes()
        if row is not None and (row.size, row.origin) != (size, origin):
            row = None
        resumed = row.segments if row is not None else frozenset()
        ranges = row.ranges if row is not None else ()
        partial_blob = PartialBlob(self.directory(digest), layout_of(size), resumed, ranges, origin)
        self._partial_blobs[digest] = partial_blob
        try:
            intact = await run_in_thread(
                partial_blob.directory.prune, size, resumed, partial_blob.segments_with_ranges()
            )
            await self._index.begin(digest, size, origin)
        except OSError as error:
            self._forget_partial(digest)
            raise NoSpace(f"cannot use {partial_blob.directory.path}: {error.strerror}") from error
        except BaseException:
            self._forget_partial(digest)
            self._add_resumable(digest, size, resumed, ranges, origin)
            raise
        partial_blob.resume_only(intact)
        return partial_blob

    def reserve(self, partial_blob: PartialBlob, numbers: Iterable[int]) -> None:
        """Reserve space for segments before they are written. Raises `NoSpace`."""
        segments, wanted = partial_blob.layout.segments, set(numbers) - partial_blob.reserved
        if wanted:
            self._make_space(sum(segments[index].length for index in wanted), partial_blob.digest)
            partial_blob.reserved |= wanted
            self._update_metrics()

    def reserve_range(self, partial_blob: PartialBlob, byte_range: ByteRange) -> None:
        """Reserve space for a range within one segment. Raises `NoSpace`."""
        if partial_blob.layout.at(byte_range.start).index in partial_blob.reserved:
            return
        if needed := sum(gap.length for gap in partial_blob.reserved_ranges.gaps(byte_range)):
            self._make_space(needed, partial_blob.digest)
            partial_blob.reserved_ranges.add(byte_range)
            self._update_metrics()

    @contextlib.asynccontextmanager
    async def reserve_file(self, size: int) -> AsyncIterator[BinaryIO]:
        """A preallocated temporary file for content whose digest is unknown. Raises `NoSpace`."""
        self._make_space(size)
        self._quota.temporary_bytes += size
        try:
            try:
                file = await run_in_thread(files.allocate, self._root, size)
            except OSError as error:
                raise NoSpace(f"cannot use {self._root}: {error.strerror}") from error
            with file:
                yield file
        finally:
            self._quota.temporary_bytes -= size
            self._update_metrics()

    def promote(self, partial_blob: PartialBlob, index: int, file: Path) -> None:
        """Rename a range file or piece file that has its whole segment to the segment file."""
        segment = partial_blob.layout.segments[index]
        byte_range = ByteRange(segment.start, segment.stop)
        partial_blob.reserved_ranges.discard(byte_range)
        self.reserve(partial_blob, [index])
        try:
            os.replace(file, partial_blob.directory.segment(index))
        except OSError as error:
            raise Unavailable(
                f"cannot use {partial_blob.directory.path}: {error.strerror}"
            ) from error
        partial_blob.ranges.discard(byte_range)
        partial_blob.bytes_written(index, segment.length)

    def segment_done(self, partial_blob: PartialBlob, index: int) -> None:
        """Mark a segment as complete: it is readable, and survives a crash after `_RECORD_S`."""
        if partial_blob.phase is not Phase.DOWNLOADING or index in partial_blob.have:
            return
        segment = partial_blob.layout.segments[index]
        byte_range = ByteRange(segment.start, segment.stop)
        partial_blob.segment_done(index)
        partial_blob.reserved_ranges.discard(byte_range)
        partial_blob.directory.remove_partial_files(index)
        if partial_blob not in self._unrecorded:
            self._tasks.spawn(self._record_later(partial_blob), name="record-segments")
        self._unrecorded.setdefault(partial_blob, set()).add(index)

    async def _record_later(self, partial_blob: PartialBlob) -> None:
        await asyncio.sleep(_RECORD_S)
        await self._record_segments(partial_blob)

    async def _record_segments(self, partial_blob: PartialBlob) -> None:
        digest, indices = partial_blob.digest, self._unrecorded.pop(partial_blob)
        if self._partial_blobs.get(digest) is partial_blob and partial_blob.error is None:
            await self._optional.attempt(
                self._index.segments_verified(digest, indices & partial_blob.have)
            )

    async def segment_lost(self, partial_blob: PartialBlob, index: int) -> None:
        """Discard a complete segment that is unreadable, so that it is downloaded again."""
        if partial_blob.phase is not Phase.DOWNLOADING or index not in partial_blob.have:
            return
        with contextlib.suppress(OSError):
            partial_blob.directory.segment(index).unlink(missing_ok=True)
        partial_blob.segment_lost(index)
        await self._optional.attempt(self._index.segments_lost(partial_blob.digest, [index]))

    async def commit(self, partial_blob: PartialBlob, torrents: bytes) -> None:
        """Make a VERIFIED partial blob visible: marker by atomic rename, then the index.

        The marker is authoritative. If the index fails, the blob is hashed at the next start.
        """
        assert partial_blob.phase is Phase.VERIFIED
        digest, size = partial_blob.digest, partial_blob.layout.size
        try:
            await asyncio.to_thread(partial_blob.directory.commit, size, torrents)
        except OSError as error:
            raise NoSpace(f"cannot commit {digest}: {error.strerror}") from error
        self._forget_partial(digest)
        used = self._blobs.add(digest, size)
        origins = [partial_blob.origin] if partial_blob.origin else []
        self._origins.update({(digest, each): None for each in origins})
        try:
            await self._index.commit(digest, size, used, origins)
        except Unavailable as error:
            log.warning("blob %s: cannot add it to the index: %s", digest, error)
        if digest in self._blobs:
            self._tasks.spawn(self._flush(digest), name=f"flush-{digest[7:19]}")
            for listener in self.on_commit:
                listener(digest)
        self._trim()

    async def suspend(self, partial_blob: PartialBlob) -> None:
        """Close a partial blob, and retain its complete segments for a later resume."""
        digest, size = partial_blob.digest, partial_blob.layout.size
        if digest not in self._partial_blobs:
            return
        ranges = tuple(partial_blob.ranges)
        if isinstance(partial_blob.error, DigestMismatch) or not (partial_blob.have or ranges):
            await self.discard(partial_blob)
            return
        for listener in self.on_drop:
            listener(digest)
        try:
            await run_in_thread(
                partial_blob.directory.prune,
                size,
                partial_blob.have,
                partial_blob.segments_with_ranges(),
            )
            await self._optional.attempt(self._index.segments_verified(digest, partial_blob.have))
        except OSError as error:
            log.warning("cannot clean up %s: %s", partial_blob.directory.path, error)
        finally:
            self._forget_partial(digest)
            self._add_resumable(
                digest, size, frozenset(partial_blob.have), ranges, partial_blob.origin
            )

    async def discard(self, partial_blob: PartialBlob) -> None:
        """Drop a partial blob and its bytes."""
        for listener in self.on_drop:
            listener(partial_blob.digest)
        try:
            await run_in_thread(partial_blob.directory.remove)
            await self._optional.attempt(self._index.lost([partial_blob.digest]))
        finally:
            self._forget_partial(partial_blob.digest)

    async def drop(self, digest: Digest, *, is_duplicate: bool = False) -> bool:
        """Remove a committed blob. Returns False if it is in use or not cached.

        ``is_duplicate`` means that an external copy remains, so it is not counted as an eviction.
        """
        if digest not in self._blobs or self._blobs.is_in_use(digest):
            return False
        self._drop_now(digest, is_duplicate=is_duplicate)
        return True

    def check(self) -> None:
        """Assert the invariants."""
        assert not any(digest in self._blobs for digest in self._partial_blobs)
        assert self.limit == 0 or self.used <= self.limit or self._is_over_limit
        assert not (self._is_over_limit and self._blobs.blobs_to_evict(1))
        for partial_blob in self._partial_blobs.values():
            partial_blob.check()

    def _reader(self, digest: Digest, size: int, partial_blob: PartialBlob | None) -> BlobReader:
        self._blobs.acquire(digest)
        release = partial(self._release, digest)
        return BlobReader(self.directory(digest), layout_of(size), partial_blob, release)

    def _release(self, digest: Digest) -> None:
        self._blobs.release(digest)
        if self._is_over_limit and not self._blobs.is_in_use(digest):
            self._trim()
            self._update_metrics()

    def _add_resumable(
        self,
        digest: Digest,
        size: int,
        segments: frozenset[int],
        ranges: tuple[ByteRange, ...] = (),
        origin: Origin = UNKNOWN,
    ) -> None:
        if segments or ranges:
            self._resumable[digest] = PartialRow(
                digest=digest, size=size, segments=segments, ranges=ranges, origin=origin
            )
            self._update_metrics()

    def _forget_partial(self, digest: Digest) -> None:
        self._partial_blobs.pop(digest, None)
        if self._is_over_limit:
            self._trim()
        self._update_metrics()

    def _trim(self) -> None:
        """Evict unused blobs down to the limit, and record whether it is still exceeded."""
        self._drop_resumable(self._excess())
        for digest in self._blobs.blobs_to_evict(self._excess()):
            self._drop_now(digest)
        self._is_over_limit = self._excess() > 0

    def _make_space(self, needed: int, blob: Digest | None = None) -> None:
        """Evict until ``needed`` more bytes fit under the limit and above the disk's reserve."""
        self._drop_resumable(self._shortfall(needed))
        shortfall = self._shortfall(needed)
        chosen = self._blobs.blobs_to_evict(shortfall)
        if sum(self._blobs[digest].size for digest in chosen) < shortfall:
            raise self._quota.no_space_error(needed, wanted_for=blob or "a file")
        for digest in chosen:
            self._drop_now(digest)
        self._free_inodes()

    def _free_inodes(self) -> None:
        """Evict unused blobs until the disk has enough free inodes."""
        while self._resumable and self._quota.lacks_inodes():
            self._drop_resumable(1)
        if self._quota.lacks_inodes():
            for digest in self._blobs.blobs_to_evict(self._blobs.size):
                self._drop_now(digest)
                if not self._quota.lacks_inodes():
                    return

    def _shortfall(self, needed: int) -> int:
        return self._quota.shortfall(needed, self._resumable_size)

    def _excess(self) -> int:
        return self._quota.excess(self._resumable_size)

    @property
    def _resumable_size(self) -> int:
        return sum(map(_resumable_bytes, self._resumable.values()))

    def _drop_resumable(self, shortfall: int) -> None:
        for digest in list(self._resumable):
            if shortfall <= 0:
                return
            shortfall -= _resumable_bytes(self._resumable.pop(digest))
            self._delete(digest, partial(self._index.lost, [digest]))

    def _drop_now(self, digest: Digest, *, is_duplicate: bool = False) -> None:
        done = "dropped the copy of" if is_duplicate else "evicted"
        log.info("%s %s (%s)", done, digest, format_size(self._blobs[digest].size))
        self._blobs.remove(digest)
        if not is_duplicate:
            self._metrics.cache_evictions.inc()
        for listener in self.on_drop:
            listener(digest)
        self._delete(digest, partial(self._index.forget, digest))
        self._update_metrics()

    def _delete(self, digest: Digest, forget: Callable[[], Awaitable[None]]) -> None:
        """Delete the files at once, so that the space is free. The index follows later."""
        directory = self.directory(digest)
        with contextlib.suppress(OSError):
            directory.remove()

        async def update_index() -> None:
            await self._optional.attempt(forget())

        self._tasks.spawn(update_index(), name=f"forget-{digest[7:19]}")

    def _update_metrics(self) -> None:
        self._metrics.cache_used_bytes.set(self.used)
        self._metrics.cache_limit_bytes.set(self.limit)
        self._metrics.cache_blobs.set(len(self._blobs))

    async def _flush(self, digest: Digest) -> None:
        directory = self.directory(digest)
        try:
            await asyncio.to_thread(directory.sync)
        except OSError as error:
            if digest in self._blobs:
                log.warning("cannot flush %s to disk: %s", digest, error)
            return
        await self._optional.attempt(self._index.flushed(digest))

    async def _flush_recency(self) -> None:
        while True:
            await asyncio.sleep(self._recency_flush_s)
            await self._save_recency()

    async def _save_recency(self) -> None:
        touched = self._blobs.take_touched()
        if touched and await self._recency.attempt(self._index.used(touched)) is None:
            self._blobs.put_back(touched)

    async def _reconcile(self) -> None:
        """Load the index and compare it with the disk. The marker files are authoritative."""
        rows = {row.digest: row for row in await self._index.committed()}
        partial_rows = {row.digest: row for row in await self._index.partial_rows()}
        try:
            found = await asyncio.to_thread(recovery_scan, self._root, rows, partial_rows)
        except OSError as error:
            raise StartError(
                f"cannot use cache directory {self._root}: {error.strerror}"
            ) from error
        for digest, row in rows.items():
            if (size := found.whole.get(digest)) is not None:
                self._blobs.restore(digest, CachedBlob(size=size, used=row.used))
                continue
            if digest not in found.outdated:
                log.warning("cached blob %s is gone or damaged; removed from the index", digest)
                await self._index.forget(digest)
        await self._forget_outdated(found.outdated)
        for digest, size in found.whole.items():
            if digest not in rows:
                await self._index.commit(digest, size, self._blobs.add(digest, size))
        self._blobs.pin(await self._index.pinned(), pinned=True)
        for digest, partial_row in found.resumable.items():
            self._add_resumable(
                digest, partial_row.size, partial_row.segments, origin=partial_row.origin
            )
        self._origins.update(dict.fromkeys(await self._index.origins()))

    async def _forget_outdated(self, outdated: Mapping[Digest, int]) -> None:
        if outdated:
            await self._index.lost(outdated)
            log.info(
                "%d blobs of another layout (%s) are dropped, and fetched again when asked for",
                len(outdated),
                format_size(sum(outdated.values())),
            )


def _resumable_bytes(row: PartialRow) -> int:
    segments = layout_of(row.size).segments
    ranges = sum(each.length for each in row.ranges)
    return ranges + sum(segments[index].length for index in row.segments)
