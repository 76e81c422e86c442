"""What the cache has: its stored blobs, and the space that they take. No I/O.

`BlobCache` and `Space` do the work on disk, and record the outcome here.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import contextmanager
from itertools import filterfalse

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.external import ExternalBlob
from eagle_node.cache.files import StoredBlob
from eagle_node.cache.handle import Location, OpenFiles
from eagle_node.cache.window import MIN_WINDOW
from eagle_node.common.ranges import ByteRange
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest

_MIN_FREE_INODES = 100
_INODES = 3
"""Of one blob: its directory and two files."""


class Inventory:
    """The stored blobs, the space that is left, and the order of eviction. Sizes are in bytes.

    Suspended blobs go first, then the least recently used verified ones. A blob that has users or
    is pinned stays. One that is being uploaded is spared while others have enough space, because
    its own is free only once its uploads are ended. A protected blob goes last, and only when other
    programs need the disk, or the limit is lowered. So does a blob of a running preheat task.
    """

    def __init__(self, open_files: OpenFiles, *, limit: int, reserve: int) -> None:
        self._open_files = open_files
        self.limit = limit
        """0 means unlimited."""
        self.reserve = reserve
        """So much stays free on the disk."""
        self.manifest_bytes = 0
        """They count against the limit."""
        self._protected: frozenset[Digest] = frozenset()
        self.unreadable: set[Digest] = set()
        """The verified blobs that stay although their last opening has failed."""
        self._replicas: frozenset[Digest] = frozenset()
        self.preheating: frozenset[Digest] = frozenset()
        """The blobs of the running preheat task, cached or not."""
        self._staying_bytes: int | None = None
        """None if they must be counted again. Each new blob asks for them."""
        self._verified: dict[Digest, int] = {}
        self._verified_bytes = 0
        self._damaged: dict[Digest, list[ByteRange]] = {}
        self._vouched: set[Digest] = set()
        self._external: dict[Digest, ExternalBlob] = {}
        self.version = 0
        """Changes with `verified`, `damaged` and `external`, but not with the order of use."""
        self._suspended: dict[Digest, StoredBlob] = {}
        self._pins: set[Digest] = set()
        self._temporary_bytes = 0
        self._free_bytes = reserve
        """The free space at the last query, corrected by what was taken and freed since."""
        self._free_inodes = math.inf

    # Blobs

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._verified or digest in self._external

    @property
    def verified(self) -> Mapping[Digest, int]:
        """The sizes of the verified blobs, most recently used last."""
        return self._verified

    @property
    def damaged(self) -> Mapping[Digest, list[ByteRange]]:
        """The damaged ranges of verified blobs."""
        return self._damaged

    @property
    def vouched(self) -> Set[Digest]:
        """The verified blobs whose digest this node has not computed."""
        return self._vouched

    @property
    def external(self) -> Mapping[Digest, ExternalBlob]:
        """The blobs in files of other programs. They take no space."""
        return self._external

    @property
    def suspended(self) -> Mapping[Digest, StoredBlob]:
        """The partial blobs that are not open, oldest first."""
        return self._suspended

    @property
    def pins(self) -> Set[Digest]:
        """The pin of a missing blob applies once the blob is verified."""
        return self._pins

    @property
    def replicas(self) -> Set[Digest]:
        """They stay like pinned blobs: the cluster may have no origin for them."""
        return self._replicas

    def set_replicas(self, digests: Iterable[Digest]) -> None:
        """Replace the `replicas`."""
        self._replicas = frozenset(digests)
        self._staying_bytes = None

    def set_protected(self, digests: Iterable[Digest]) -> None:
        """Replace the protected blobs."""
        self._protected = frozenset(digests)
        self._staying_bytes = None

    def restore(self, stored: Iterable[StoredBlob], pins: Iterable[Digest]) -> None:
        """Take over what an earlier run has left, least recently used first."""
        self._pins.update(pins)
        self._staying_bytes = None
        for each in stored:
            if each.is_verified:
                self.add_verified(each.digest, each.size, is_vouched=each.is_vouched)
            else:
                self.suspend(each)

    def add_verified(self, digest: Digest, size: int, *, is_vouched: bool = False) -> None:
        """Record a new verified blob."""
        self._verified[digest] = size
        self._verified_bytes += size
        self.version += 1
        if is_vouched:
            self._vouched.add(digest)
        if self._staying_bytes is not None and self.is_staying(digest):
            self._staying_bytes += size

    def remove_verified(self, digest: Digest) -> int:
        """Forget a verified blob, and return its size."""
        if self.is_staying(digest):
            self._staying_bytes = None
        size = self._verified.pop(digest)
        self._verified_bytes -= size
        self._damaged.pop(digest, None)
        self.unreadable.discard(digest)
        self._vouched.discard(digest)
        self.version += 1
        return size

    def set_damage(self, digest: Digest, ranges: list[ByteRange]) -> None:
        """Replace the damaged ranges of a verified blob."""
        if ranges:
            self._damaged[digest] = ranges
        else:
            self._damaged.pop(digest, None)
        self.version += 1

    def set_unreadable(self, digest: Digest, *, is_unreadable: bool) -> bool:
        """Record the outcome of opening a verified blob. Returns whether that is a change."""
        if is_unreadable == (digest in self.unreadable):
            return False
        self.unreadable ^= {digest}
        self.version += 1
        return True

    def set_proven(self, digest: Digest) -> None:
        """Record that this node has computed the digest of a blob."""
        self._vouched.discard(digest)

    def add_external(self, external: ExternalBlob) -> None:
        """Record an external blob, or its new file."""
        self._external[external.digest] = external
        self.version += 1

    def remove_external(self, digest: Digest) -> None:
        """Forget an external blob, if there is one."""
        self._external.pop(digest, None)
        self.version += 1

    def touch(self, digest: Digest) -> None:
        """Make a verified blob the most recently used one."""
        self._verified[digest] = self._verified.pop(digest)

    def suspend(self, stored: StoredBlob) -> None:
        """Keep a partial blob for a later download."""
        self._suspended[stored.digest] = stored

    def remove_suspended(self, digest: Digest) -> StoredBlob | None:
        """Forget a suspended blob. None: there is none."""
        return self._suspended.pop(digest, None)

    def set_pin(self, digest: Digest, *, is_pinned: bool) -> None:
        """Pin or unpin a blob."""
        self._staying_bytes = None
        if is_pinned:
            self._pins.add(digest)
        else:
            self._pins.discard(digest)

    def is_pinned(self, digest: Digest) -> bool:
        """Whether a blob is never evicted."""
        return digest in self._pins or digest in self._replicas

    def is_protected(self, digest: Digest) -> bool:
        """Whether `set_protected` has named a blob."""
        return digest in self._protected

    def is_staying(self, digest: Digest) -> bool:
        """Whether a blob is verified, and no other one can displace it."""
        return digest in self._verified and (self.is_pinned(digest) or digest in self._protected)

    def is_required(self, digest: Digest) -> bool:
        """Whether a blob has to be in the cache, so that a window is of no use."""
        return self.is_pinned(digest) or digest in self._protected or digest in self.preheating

    def downloads(self) -> list[BlobFile]:
        """The open files on the cache's disk that are not verified blobs."""
        named = self._open_files.at(Location.CACHE)
        partial = [file for file in named if file.digest not in self._verified]
        return [*partial, *self._open_files.at(Location.UNNAMED)]

    # Space

    @property
    def used(self) -> int:
        """Bytes of verified blobs, of running downloads, and of retired and temporary files."""
        downloads = sum(file.window.allotted for file in self.downloads())
        return self._verified_bytes + downloads + self._retired_bytes + self._temporary_bytes

    @property
    def pinned_bytes(self) -> int:
        """Bytes of the pinned blobs and the replicas."""
        return sum(self._verified.get(digest, 0) for digest in self._pins | self._replicas)

    @property
    def staying_bytes(self) -> int:
        """Bytes of the pinned and the protected blobs, and of the replicas."""
        if self._staying_bytes is None:
            staying = self._pins | self._protected | self._replicas
            self._staying_bytes = sum(self._verified.get(digest, 0) for digest in staying)
        return self._staying_bytes

    @property
    def is_short_of_inodes(self) -> bool:
        """Whether a new blob should take the inodes of an old one."""
        return self._free_inodes < _MIN_FREE_INODES

    @property
    def _suspended_bytes(self) -> int:
        return sum(each.stored_bytes for each in self._suspended.values())

    @property
    def _retired_bytes(self) -> int:
        return sum(file.size for file in self._open_files.retired)

    def set_usage(self, usage: os.statvfs_result) -> None:
        """Record the disk's free space, less what downloads have reserved but not written."""
        unwritten = sum(
            max(0, each.window.allotted - each.pieces.here().total) for each in self.downloads()
        )
        self._free_bytes = usage.f_bavail * usage.f_frsize - unwritten
        self._free_inodes = usage.f_favail if usage.f_files else math.inf

    def take(self, size: int = 0, *, blobs: int = 0) -> None:
        """Deduct ``size`` and the inodes of so many ``blobs`` from the disk's free space."""
        self._free_bytes -= size
        self._free_inodes -= blobs * _INODES

    def free(self, size: int, *, blobs: int = 0) -> None:
        """The opposite of `take`."""
        self.take(-size, blobs=-blobs)

    @contextmanager
    def temporary(self, size: int) -> Iterator[None]:
        """`used` includes ``size`` during the block."""
        self._temporary_bytes += size
        try:
            yield
        finally:
            self._temporary_bytes -= size

    def room(self, taken: int) -> int:
        """The most that a blob can get, with the bytes it has ``taken``, by evicting all others."""
        staying = self.staying_bytes
        evictable = self.used + self._suspended_bytes - staying
        on_disk = self._free_bytes + taken - self.reserve + evictable
        return min(on_disk, self.limit - self.manifest_bytes - staying) if self.limit else on_disk

    def fits_beside_downloads(self, file: BlobFile) -> bool:
        """Whether there is `room` for all of ``file`` and of each running download."""
        return sum(each.size for each in {file, *self.downloads()}) <= self.room(0)

    def excess(self, more: int = 0) -> int:
        """Bytes above the limit after adding ``more``. May be negative."""
        if not self.limit:
            return 0
        return self.used + self._suspended_bytes + self.manifest_bytes + more - self.limit

    def disk_shortfall(self, needed: int = 0) -> int:
        """Bytes that the reserve lacks after adding ``needed``. May be negative."""
        return self.reserve + needed - self._free_bytes

    def shortfall(self, needed: int = 0) -> int:
        """Bytes to evict so that ``needed`` bytes fit. May be negative."""
        return max(self.excess(needed), self.disk_shortfall(needed))

    def can_evict(self, needed: int, *, with_uploads: bool = False) -> bool:
        """Whether the suspended and the `evictable` blobs have ``needed`` bytes.

        ``with_uploads`` the retired files count too.
        """
        needed -= self._suspended_bytes
        if with_uploads:
            needed -= self._retired_bytes
        chosen = self.evictable(needed, with_uploads=with_uploads)
        return sum(self._verified[digest] for digest in chosen) >= needed

    def evictable(
        self, needed: int, *, with_uploads: bool = False, with_protected: bool = False
    ) -> list[Digest]:
        """The next verified blobs to evict for ``needed`` bytes. They may not be enough."""
        if needed <= 0:
            return []
        chosen = []
        for digest in self._eviction_order(with_protected=with_protected):
            is_open = digest in self._open_files
            is_busy = self._open_files.has_users(digest) if with_uploads else is_open
            if not is_busy:
                chosen.append(digest)
                needed -= self._verified[digest]
            if needed <= 0:
                break
        return chosen

    def _eviction_order(self, *, with_protected: bool) -> Iterable[Digest]:
        """The blobs that may go, least recently used first.

        Thousands of files of a kept data set may come first, so no Python code runs for those.
        """
        staying: list[Set[Digest]] = [self._pins, self._replicas]
        if not with_protected:
            staying += [self._protected, self.preheating]
        order: Iterable[Digest] = self._verified
        for digests in filter(None, staying):
            order = filterfalse(digests.__contains__, order)
        return order

    def why_full(self) -> str:
        """Why no eviction makes room on the disk, as the end of a sentence about it; or ""."""
        if self.is_short_of_inodes and not self.evictable(1):
            return "has hardly any free inodes (df -i)"
        if self.disk_shortfall(MIN_WINDOW) <= 0 or self.evictable(1, with_uploads=True):
            return ""
        free = format_size(max(0, self._free_bytes))
        text = f"is full: {free} are free, and {format_size(self.reserve)} are reserved"
        if pinned := sum(self._verified.get(each, 0) for each in self._pins - self._replicas):
            return f"{text}; pinned blobs hold {format_size(pinned)} (images --unpin)"
        if replicas := self.pinned_bytes:
            return f"{text}; replicas of imports hold {format_size(replicas)} (images --imported)"
        return f"{text}; the cache has given back what it can"
