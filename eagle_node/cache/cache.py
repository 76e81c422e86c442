"""The cache of one node: opens, commits and evicts blobs, within a hard limit.

Suspended blobs are evicted first, then the least recently used ones. A blob that is being read or
that is pinned is never evicted.
"""

from __future__ import annotations

import asyncio
import logging
import os
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Self
from weakref import WeakValueDictionary

from eagle_node.cache.files import (
    MAX_ORIGINS,
    BlobDirectory,
    CacheIndex,
    SuspendedBlob,
    blob_directory,
    recover,
    save_uses,
)
from eagle_node.cache.partial_blob import PartialBlob
from eagle_node.cache.reader import (
    BlobReader,
    CommittedReader,
    CompareWithOrigin,
    ExternalBlob,
    ExternalFileChanged,
    ExternalReader,
    OriginCheck,
    PartialBlobReader,
)
from eagle_node.common.errors import DigestMismatch, EagleError, NoSpace, StartError, Unavailable
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.metrics import Metrics
from eagle_node.common.sqlite import OptionalStore
from eagle_node.common.tasks import TaskSet, run_in_thread
from eagle_node.common.text import format_size
from eagle_node.common.values import UNKNOWN, BoundedDict, Digest, Origin
from eagle_node.config.config import Config

log = logging.getLogger(__name__)
_SAVE_USES_S = 5.0
"""The LRU order is saved at this interval."""
_MIN_FREE_INODES = 100
"""A blob needs one inode per segment, and a few more."""


class BlobCache:
    """Committed and partial blobs under ``root``; an async context manager.

    Invariant: ``used`` never exceeds the limit, and reservations leave ``--cache-reserve`` free on
    the disk. After the limit is lowered, blobs in use are evicted when they are released. Until
    then no new blob is admitted.
    """

    def __init__(self, config: Config, root: Path, metrics: Metrics) -> None:
        self._root = root
        self._metrics = metrics
        self._tasks = TaskSet()
        self._resources = AsyncExitStack()
        self._index = CacheIndex(root / "index.sqlite")
        self._try_index = OptionalStore("the cache index").attempt

        self._blobs: dict[Digest, int] = {}
        """The sizes of the committed blobs, most recently used last."""
        self._partial_blobs: dict[Digest, PartialBlob] = {}
        self._suspended: dict[Digest, SuspendedBlob] = {}
        self._external: dict[Digest, ExternalBlob] = {}
        """Whole blobs in containerd's files. The cache may have its own copy too."""
        self._readers: Counter[Digest] = Counter()
        self._pins: set[Digest] = set()
        """The pin of a missing blob applies once the blob is committed."""
        self._unsaved_uses: dict[Digest, int] = {}
        """When blobs were last used, in nanoseconds of the wall clock."""
        self._origins: BoundedDict[tuple[Digest, Origin], None] = BoundedDict(MAX_ORIGINS)
        """The origins that have sent each blob completely. Entries outlive eviction."""
        self._origin_checks = WeakValueDictionary[tuple[Digest, Origin], OriginCheck]()

        self.limit = config.cache_size
        """Bytes; 0 means unlimited. `resize` changes it."""
        self._disk_reserve = config.cache_reserve
        self._temporary_bytes = 0
        self._manifest_bytes = 0
        self._is_over_limit = False
        """Whether the cache exceeds its limit until blobs in use are released."""

        self.on_commit: list[Callable[[Digest], None]] = []
        """Called after a blob has become visible."""
        self.on_drop: list[Callable[[Digest], None]] = []
        """Called before the files of a whole or partial blob are deleted."""
        self.on_external_removed: list[Callable[[Digest], None]] = []
        """Called when an external blob turns out to be gone or changed."""
        metrics.cache_used_bytes.set_function(lambda: self.used)
        metrics.cache_limit_bytes.set_function(lambda: self.limit)
        metrics.cache_blobs.set_function(self.__len__)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as resources:
            with _disk_errors(StartError, f"cannot use cache directory {self._root}"):
                self._root.mkdir(parents=True, exist_ok=True)
                await resources.enter_async_context(self._index)
                self._blobs, self._suspended = await asyncio.to_thread(recover, self._root)
            self._pins = await self._index.pins()
            self._origins.update(dict.fromkeys(await self._index.origins()))
            self._resources = resources.pop_all()
        self._tasks.spawn(self._keep_saving_recency(), name="cache-recency", essential=True)
        self._trim()
        if self._is_over_limit:
            log.warning("pinned blobs take more space than --cache-size: no other blobs are cached")
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_over_limit = False
        async with self._resources:
            await self._tasks.cancel()
            await self._save_recency()

    # Whole blobs

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._blobs or digest in self._external

    def __len__(self) -> int:
        return len(self._blobs)

    def blobs(self) -> dict[Digest, int]:
        """The sizes of the committed blobs, most recently used last."""
        return dict(self._blobs)

    def has_own_copy(self, digest: Digest) -> bool:
        """Whether the blob is committed in the cache's own files."""
        return digest in self._blobs

    def size(self, digest: Digest) -> int:
        """The size of a whole blob. Raises `KeyError` if it is not cached."""
        return self._blobs[digest] if digest in self._blobs else self._external[digest].size

    def directory(self, digest: Digest) -> BlobDirectory:
        return blob_directory(self._root, digest)

    def external_blobs(self) -> dict[Digest, ExternalBlob]:
        """Blobs in containerd's files. They use no cache space and are not evicted."""
        return dict(self._external)

    def add_external(self, external: ExternalBlob) -> None:
        """Serve a verified blob from an external file."""
        self._external[external.digest] = external

    def remove_external(self, digest: Digest) -> None:
        """Stop serving a blob from its external file. Open readers continue."""
        self._external.pop(digest, None)

    def open(self, digest: Digest) -> BlobReader | None:
        """A reader of a committed, partial or external blob, or None. It prevents eviction.

        A partial blob hides the external one: its origin's permission covers only its own bytes.
        """
        if (size := self._blobs.get(digest)) is not None:
            self._set_used(digest, size)
            return CommittedReader(self.directory(digest), size, self._acquire(digest))
        partial_blob = self._partial_blobs.get(digest)
        if partial_blob is None and (external := self._external.get(digest)) is not None:
            try:
                return ExternalReader(external)
            except ExternalFileChanged as error:
                log.info("blob %s: no longer served from its external file: %s", digest, error)
                self.remove_external(digest)
                _notify(self.on_external_removed, digest)
        if partial_blob is None or partial_blob.error is not None:
            return None
        return PartialBlobReader(partial_blob, self._acquire(digest))

    def is_in_use(self, digest: Digest) -> bool:
        """Whether the cache's own copy is being read or downloaded."""
        return digest in self._readers or digest in self._partial_blobs

    def is_pinned(self, digest: Digest) -> bool:
        """Whether a committed blob is never evicted."""
        return digest in self._pins and digest in self._blobs

    async def pin(self, digest: Digest, *, pinned: bool) -> bool:
        """Pin or unpin a committed blob, across restarts. Returns False if it is not cached.

        Pinned blobs count against the limit, so they can leave no space for new ones.
        """
        if digest not in self._blobs and (pinned or digest not in self._pins):
            return False
        (self._pins.add if pinned else self._pins.discard)(digest)
        await self._index.pin(digest, pinned=pinned)
        if self._is_over_limit:
            self._trim()
        return True

    async def verify(self, digest: Digest) -> bool:
        """Hash a committed blob. If it is damaged, drop it and return False.

        Open readers continue. Raises `KeyError` if it is not cached.
        """
        size, release = self._blobs[digest], self._acquire(digest)
        try:
            is_intact = await asyncio.to_thread(self.directory(digest).has_digest, size)
        finally:
            release()
        if not is_intact and digest in self._blobs:
            log.error("cached blob %s is damaged on disk; dropped", digest)
            self._metrics.digest_mismatches.labels("cache").inc()
            self._evict(digest)
        return is_intact

    async def drop(self, digest: Digest, *, is_duplicate: bool = False) -> bool:
        """Remove a committed blob. Returns False if it is in use or not cached.

        ``is_duplicate`` means that an external copy remains, so it is not counted as an eviction.
        """
        if digest not in self._blobs or digest in self._readers:
            return False
        self._evict(digest, is_duplicate=is_duplicate)
        return True

    def _acquire(self, digest: Digest) -> Callable[[], None]:
        """Protect a whole or partial blob from eviction until the result is called."""
        self._readers[digest] += 1
        return partial(self._release, digest)

    def _release(self, digest: Digest) -> None:
        self._readers[digest] -= 1
        if not self._readers[digest]:
            del self._readers[digest]
            if self._is_over_limit:
                self._trim()

    def _set_used(self, digest: Digest, size: int) -> None:
        """Make a blob the most recently used one."""
        self._blobs.pop(digest, None)
        self._blobs[digest], self._unsaved_uses[digest] = size, time.time_ns()

    async def _keep_saving_recency(self) -> None:
        while True:
            await asyncio.sleep(_SAVE_USES_S)
            await self._save_recency()

    async def _save_recency(self) -> None:
        used_ns, self._unsaved_uses = self._unsaved_uses, {}
        if used_ns:
            await run_in_thread(save_uses, self._root, used_ns)

    # Origins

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
        await self._try_index(self._index.add_origin(digest, origin))

    def check_origin(
        self, digest: Digest, origin: Origin, compare: CompareWithOrigin
    ) -> OriginCheck:
        """Start or join the comparison of a cached blob with the bytes from ``origin``."""

        async def run(check: OriginCheck) -> None:
            try:
                await compare(check)
            except EagleError as error:
                check.error = error
            finally:  # also at a stop: a client may have had the last byte
                if check.is_whole:
                    await self.add_origin(digest, origin)

        check = self._origin_checks.get((digest, origin))
        if check is None or check.has_ended or check.error is not None:
            if (reader := self.open(digest)) is None:
                raise Unavailable(f"{digest} was evicted meanwhile")
            check = self._origin_checks[digest, origin] = OriginCheck(reader)
            check.start(self._tasks.spawn(run(check), name=f"origin-check-{digest[7:19]}"))
        return check

    # Partial blobs

    def partial_blobs(self) -> dict[Digest, PartialBlob]:
        return dict(self._partial_blobs)

    def resumable(self, digest: Digest, origin: Origin = UNKNOWN) -> int | None:
        """The size of a suspended blob that has complete segments from ``origin``, or None.

        Segments from another origin are not used: the client may have no permission there.
        """
        blob = self._suspended.get(digest)
        return blob.size if blob is not None and blob.segments and blob.origin == origin else None

    async def begin(self, digest: Digest, size: int, origin: Origin = UNKNOWN) -> PartialBlob:
        """Start or resume a partial blob of ``size`` bytes, without reserving space.

        Suspended segments are reused if they are intact and came from the same ``origin``.
        """
        assert digest not in self._blobs
        assert digest not in self._partial_blobs
        if size > MAX_SIZE:
            raise Unavailable(f"{digest} cannot have {size} bytes, above the maximum blob size")
        resumed, directory = self._suspended.pop(digest, None), self.directory(digest)
        if resumed is None or (resumed.size, resumed.origin) != (size, origin):
            resumed = SuspendedBlob(size, origin)
        self._free_inodes()
        partial_blob = PartialBlob(directory, resumed, partial(self._make_space, digest))
        self._partial_blobs[digest] = partial_blob
        try:
            with _disk_errors(NoSpace, f"cannot use {directory.path}"):
                intact = await run_in_thread(directory.begin, resumed)
        except BaseException:
            self._close_partial(digest, resumed)
            raise
        partial_blob.resume_only(intact)
        return partial_blob

    async def commit(self, partial_blob: PartialBlob, torrents: bytes) -> None:
        """Make a verified partial blob visible. Raises `NoSpace`."""
        assert partial_blob.is_verified
        digest, size, origin = partial_blob.digest, partial_blob.layout.size, partial_blob.origin
        if origin:  # first: without it, the blob could not be served during an outage
            await self.add_origin(digest, origin)
        with _disk_errors(NoSpace, f"cannot commit {digest}"):
            await asyncio.to_thread(partial_blob.directory.commit, size, torrents)
        self._close_partial(digest)
        self._set_used(digest, size)
        self._tasks.spawn(self._flush(digest), name=f"flush-{digest[7:19]}")
        _notify(self.on_commit, digest)
        self._trim()

    async def suspend(self, partial_blob: PartialBlob) -> None:
        """Close a partial blob. Its bytes stay for a later `begin`, unless they are wrong."""
        digest, directory = partial_blob.digest, partial_blob.directory
        if digest not in self._partial_blobs:
            return
        have, ranges = frozenset(partial_blob.have), tuple(partial_blob.ranges)
        if isinstance(partial_blob.error, DigestMismatch) or not partial_blob.is_resumable:
            have, ranges = frozenset(), ()
        kept = SuspendedBlob(partial_blob.layout.size, partial_blob.origin, have, ranges)
        _notify(self.on_drop, digest)
        try:
            if have or ranges:
                await run_in_thread(directory.prune, kept)
            else:
                await run_in_thread(directory.remove)
        except OSError as error:
            log.warning("cannot clean up %s: %s", directory.path, error)
        finally:
            self._close_partial(digest, kept)

    def _close_partial(self, digest: Digest, kept: SuspendedBlob | None = None) -> None:
        self._partial_blobs.pop(digest, None)
        if kept is not None and (kept.segments or kept.ranges):
            self._suspended[digest] = kept
        if self._is_over_limit:
            self._trim()

    async def _flush(self, digest: Digest) -> None:
        try:
            await asyncio.to_thread(self.directory(digest).sync)
        except OSError as error:
            if digest in self._blobs:
                log.warning("cannot flush %s to disk: %s", digest, error)

    # Space

    @property
    def used(self) -> int:
        """Bytes of committed blobs, reservations and temporary files."""
        reserved = sum(each.reserved_size for each in self._partial_blobs.values())
        return self._temporary_bytes + reserved + sum(self._blobs.values())

    def resize(self, size: int) -> None:
        """Set the limit; 0 means unlimited. Raises `NoSpace` if the pinned blobs need more.

        Blobs above the limit are evicted now, or when they are released.
        """
        pinned = sum(self._blobs.get(digest, 0) for digest in self._pins)
        if 0 < size < pinned:
            raise NoSpace(
                f"pinned blobs hold {format_size(pinned)}, more than {format_size(size)}: unpin or "
                "evict some of them first"
            )
        self.limit = size
        self._trim()

    def set_manifest_bytes(self, size: int) -> None:
        """Count the manifest store's size against the limit."""
        self._manifest_bytes = size
        self._trim()

    @asynccontextmanager
    async def reserve_file(self, size: int) -> AsyncIterator[BinaryIO]:
        """A preallocated temporary file for content whose digest is unknown. Raises `NoSpace`."""
        self._make_space("a file", size)
        self._temporary_bytes += size
        try:
            with ExitStack() as opened:
                with _disk_errors(NoSpace, f"cannot use {self._root}"):
                    file = opened.enter_context(tempfile.TemporaryFile(dir=self._root))
                    if size:
                        await run_in_thread(os.posix_fallocate, file.fileno(), 0, size)
                yield file
        finally:
            self._temporary_bytes -= size

    def check_space(self) -> None:
        """Raise `NoSpace` if the disk has no space for any blob."""
        if self._lacks_inodes() and not self._blobs:
            raise NoSpace(
                f"the disk of {self._root} has {self._disk().f_favail} free inodes (df -i): remove "
                "files from it, or choose another --data-dir"
            )
        if self._free() < self._disk_reserve and not self._blobs:
            raise NoSpace(
                f"the disk of {self._root} has {format_size(self._free())} free, less than the "
                f"reserve of {format_size(self._disk_reserve)} (--cache-reserve)"
            )

    def check(self) -> None:
        """Assert the invariants."""
        assert self._blobs.keys().isdisjoint(self._partial_blobs)
        assert self.limit == 0 or self.used <= self.limit or self._is_over_limit
        assert not (self._is_over_limit and self._evictable(1))
        for partial_blob in self._partial_blobs.values():
            partial_blob.check()

    def _trim(self) -> None:
        """Evict unused blobs down to the limit, and record whether it is still exceeded."""
        self._evict_suspended(self._excess())
        for digest in self._evictable(self._excess()):
            self._evict(digest)
        self._is_over_limit = self._excess() > 0

    def _make_space(self, what: str, needed: int) -> None:
        """Evict until ``needed`` more bytes fit under the limit and above the disk's reserve."""
        self._evict_suspended(self._shortfall(needed))
        shortfall = self._shortfall(needed)
        chosen = self._evictable(shortfall)
        if sum(self._blobs[digest] for digest in chosen) < shortfall:
            raise NoSpace(
                f"no space for {format_size(needed)} of {what}: the cache holds "
                f"{format_size(self.used)} of {format_size(self.limit)} (--cache-size), the disk "
                f"of {self._root} has {format_size(self._free())} free, of which "
                f"{format_size(self._disk_reserve)} are reserved (--cache-reserve), and what "
                "could be evicted is in use or pinned"
            )
        for digest in chosen:
            self._evict(digest)
        self._free_inodes()

    def _free_inodes(self) -> None:
        while self._lacks_inodes() and (self._suspended or self._evictable(1)):
            if self._suspended:
                self._evict_suspended(1)
            else:
                self._evict(self._evictable(1)[0])

    def _excess(self, more: int = 0) -> int:
        """Bytes above the limit after adding ``more``. May be negative."""
        if not self.limit:
            return 0
        suspended = sum(each.bytes_on_disk for each in self._suspended.values())
        return self.used + suspended + self._manifest_bytes + more - self.limit

    def _shortfall(self, needed: int) -> int:
        """Bytes to evict so that ``needed`` bytes fit. May be negative."""
        if not needed:
            return self._excess()
        outstanding = sum(each.outstanding for each in self._partial_blobs.values())
        return max(self._excess(needed), self._disk_reserve + outstanding + needed - self._free())

    def _evictable(self, needed: int) -> list[Digest]:
        """The oldest unprotected blobs that have ``needed`` bytes. They may not be enough."""
        chosen = []
        for digest, size in self._blobs.items():
            if needed <= 0:
                break
            if digest not in self._readers and digest not in self._pins:
                chosen.append(digest)
                needed -= size
        return chosen

    def _evict_suspended(self, needed: int) -> None:
        while self._suspended and needed > 0:
            digest = next(iter(self._suspended))
            needed -= self._suspended.pop(digest).bytes_on_disk
            with suppress(OSError):
                self.directory(digest).remove()

    def _evict(self, digest: Digest, *, is_duplicate: bool = False) -> None:
        done = "dropped the copy of" if is_duplicate else "evicted"
        log.info("%s %s (%s)", done, digest, format_size(self._blobs.pop(digest)))
        if digest in self._pins:
            self._pins.remove(digest)
            self._tasks.spawn(self._forget_pin(digest), name=f"unpin-{digest[7:19]}")
        if not is_duplicate:
            self._metrics.cache_evictions.inc()
        _notify(self.on_drop, digest)
        with suppress(OSError):
            self.directory(digest).remove()

    async def _forget_pin(self, digest: Digest) -> None:
        await self._try_index(self._index.pin(digest, pinned=False))

    def _lacks_inodes(self) -> bool:
        """File systems without a limit of inodes report a total of 0."""
        disk = self._disk()
        return disk.f_files > 0 and disk.f_favail < _MIN_FREE_INODES

    def _free(self) -> int:
        disk = self._disk()
        return disk.f_bavail * disk.f_frsize

    def _disk(self) -> os.statvfs_result:
        with _disk_errors(NoSpace, f"cannot use cache directory {self._root}"):
            return os.statvfs(self._root)


def _notify(listeners: Iterable[Callable[[Digest], None]], digest: Digest) -> None:
    for listener in listeners:
        listener(digest)


@contextmanager
def _disk_errors(kind: type[EagleError], text: str) -> Iterator[None]:
    """Translate an `OSError` to ``kind``."""
    try:
        yield
    except OSError as error:
        raise kind(f"{text}: {error.strerror}") from error
