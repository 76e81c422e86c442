"""What the cache has: its open files, its stored blobs, and the space that they take. No I/O.

`BlobCache` does the work on disk, and records the outcome here.
"""

from __future__ import annotations

import enum
import math
import os
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import contextmanager

from msgspec import Struct

from eagle_node.cache.blob_file import MIN_WINDOW, BlobFile
from eagle_node.cache.files import StoredBlob
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest

_MIN_FREE_INODES = 100
_INODES = 3
"""Of one blob: its directory and two files."""


class Location(enum.Enum):
    """Where an open blob's bytes are."""

    CACHE = enum.auto()
    UNNAMED = enum.auto()
    """On the cache's disk, until it is closed."""
    MEMORY = enum.auto()
    EXTERNAL = enum.auto()


class Use(Struct):
    """Who has a blob open."""

    location: Location
    users: int = 0
    uploads: int = 0
    """They do not prevent eviction."""


class OpenFiles:
    """The open files of each blob, and how many use them."""

    def __init__(self) -> None:
        self._open: dict[Digest, dict[BlobFile, Use]] = {}
        self._retired: dict[BlobFile, Use] = {}
        """Removed files, until their uploads end."""

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._open

    def of(self, digest: Digest) -> list[BlobFile]:
        """The open files of a blob. Several origins may each have one."""
        return list(self._open.get(digest, ()))

    def at(self, location: Location) -> Iterator[BlobFile]:
        """The open files of all blobs in ``location``."""
        for uses in self._open.values():
            yield from (file for file, use in uses.items() if use.location is location)

    def location_of(self, file: BlobFile) -> Location | None:
        """None if ``file`` is not open, or has been removed."""
        use = self._use_of(file)
        return None if use is None else use.location

    def cache_file(self, digest: Digest) -> BlobFile | None:
        """The open file in the blob's directory."""
        return next(
            (file for file in self.of(digest) if self.location_of(file) is Location.CACHE), None
        )

    def has_users(self, digest: Digest) -> bool:
        """Whether more than uploads use the blob."""
        return any(use.users for use in self._open.get(digest, {}).values())

    def add(self, file: BlobFile, location: Location) -> None:
        """Record a new file, with one user."""
        self._open.setdefault(file.digest, {})[file] = Use(location, users=1)

    def acquire(self, file: BlobFile, *, is_upload: bool = False) -> bool:
        """Begin one use. False: ``file`` is not open."""
        use = self._use_of(file)
        if use is None:
            return False
        if is_upload:
            use.uploads += 1
        else:
            use.users += 1
        return True

    def release(self, file: BlobFile, *, is_upload: bool) -> Use | None:
        """End one use, and return those that are left. None: ``file`` is closed."""
        use = self._use_of(file) or self._retired.get(file)
        if use is None:
            return None
        if is_upload:
            use.uploads -= 1
        else:
            use.users -= 1
        return use

    def remove(self, file: BlobFile) -> bool:
        """Give ``file`` to nobody any more. Returns whether uploads go on reading it."""
        use = self._retired.pop(file, None)
        if use is None:
            use = self._open[file.digest].pop(file)
            if not self._open[file.digest]:
                del self._open[file.digest]
        if use.uploads and file.error is None:
            self._retired[file] = use
        return file in self._retired

    def _use_of(self, file: BlobFile) -> Use | None:
        return self._open.get(file.digest, {}).get(file)


class Inventory:
    """The stored blobs, the space that is left, and the order of eviction. Sizes are in bytes.

    Suspended blobs go first, then the least recently used verified ones. A blob that has users or
    is pinned stays. A protected blob goes last, and only when other programs need the disk.
    """

    def __init__(self, open_files: OpenFiles, *, limit: int, reserve: int) -> None:
        self._open_files = open_files
        self.limit = limit
        """0 means unlimited."""
        self.reserve = reserve
        """So much stays free on the disk."""
        self.manifest_bytes = 0
        """They count against the limit."""
        self.protected: frozenset[Digest] = frozenset()
        self._verified: dict[Digest, int] = {}
        self._verified_bytes = 0
        self._suspended: dict[Digest, StoredBlob] = {}
        self._pins: set[Digest] = set()
        self._temporary_bytes = 0
        self._free_bytes = reserve
        """The disk's last answer, and what has been taken and freed since."""
        self._free_inodes = math.inf

    # Blobs

    @property
    def verified(self) -> Mapping[Digest, int]:
        """The sizes of the verified blobs, most recently used last."""
        return self._verified

    @property
    def suspended(self) -> Mapping[Digest, StoredBlob]:
        """The partial blobs that are not open, oldest first."""
        return self._suspended

    @property
    def pins(self) -> Set[Digest]:
        """The pin of a missing blob applies once the blob is verified."""
        return self._pins

    def restore(self, stored: Iterable[StoredBlob], pins: Iterable[Digest]) -> None:
        """Take over what an earlier run has left, least recently used first."""
        self._pins.update(pins)
        for each in stored:
            if each.is_verified:
                self.add_verified(each.digest, each.size)
            else:
                self.suspend(each)

    def add_verified(self, digest: Digest, size: int) -> None:
        """Record a new verified blob."""
        self._verified[digest] = size
        self._verified_bytes += size

    def remove_verified(self, digest: Digest) -> int:
        """Forget a verified blob, and return its size."""
        size = self._verified.pop(digest)
        self._verified_bytes -= size
        return size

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
        if is_pinned:
            self._pins.add(digest)
        else:
            self._pins.discard(digest)

    def downloads(self) -> list[BlobFile]:
        """The open files on the cache's disk that are not verified blobs."""
        named = self._open_files.at(Location.CACHE)
        partial = [file for file in named if file.digest not in self._verified]
        return [*partial, *self._open_files.at(Location.UNNAMED)]

    # Space

    @property
    def used(self) -> int:
        """Bytes of verified blobs, of running downloads and of temporary files."""
        downloads = sum(file.allotted for file in self.downloads())
        return self._verified_bytes + downloads + self._temporary_bytes

    @property
    def pinned_bytes(self) -> int:
        """Bytes of the pinned and the protected blobs."""
        return sum(self._verified.get(digest, 0) for digest in self._pins | self.protected)

    @property
    def is_short_of_inodes(self) -> bool:
        """Whether a new blob should take the inodes of an old one."""
        return self._free_inodes < _MIN_FREE_INODES

    @property
    def _suspended_bytes(self) -> int:
        return sum(each.stored_bytes for each in self._suspended.values())

    def set_usage(self, usage: os.statvfs_result) -> None:
        """Take the disk's answer. It does not know of what downloads have yet to write."""
        unwritten = sum(max(0, each.allotted - each.have().total) for each in self.downloads())
        self._free_bytes = usage.f_bavail * usage.f_frsize - unwritten
        self._free_inodes = usage.f_favail if usage.f_files else math.inf

    def take(self, size: int = 0, *, blobs: int = 0) -> None:
        """The disk has less space from now on, and the inodes of so many ``blobs`` less."""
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
        """Bytes for a blob that has ``taken`` some, if all that are not pinned were evicted."""
        pinned = self.pinned_bytes
        evictable = self.used + self._suspended_bytes - pinned
        on_disk = self._free_bytes + taken - self.reserve + evictable
        return min(on_disk, self.limit - self.manifest_bytes - pinned) if self.limit else on_disk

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

    def can_evict(self, needed: int) -> bool:
        """Whether the suspended and the `evictable` blobs have ``needed`` bytes."""
        needed -= self._suspended_bytes
        return sum(self._verified[digest] for digest in self.evictable(needed)) >= needed

    def evictable(self, needed: int, *, with_protected: bool = False) -> list[Digest]:
        """The next verified blobs to evict for ``needed`` bytes. They may not be enough."""
        chosen = []
        for digest, size in self._verified.items():
            if needed <= 0:
                break
            stays = digest in self._pins or (digest in self.protected and not with_protected)
            if not stays and not self._open_files.has_users(digest):
                chosen.append(digest)
                needed -= size
        return chosen

    def why_full(self) -> str:
        """Why no eviction makes room on the disk, as the end of a sentence about it; or ""."""
        if self.is_short_of_inodes and not self.evictable(1):
            return "has hardly any free inodes (df -i)"
        if self.disk_shortfall(MIN_WINDOW) <= 0 or self.evictable(1):
            return ""
        free = format_size(max(0, self._free_bytes))
        text = f"is full: {free} are free, and {format_size(self.reserve)} are reserved"
        if pinned := self.pinned_bytes:
            return f"{text}; pinned blobs hold {format_size(pinned)} (images --unpin)"
        return f"{text}; the cache has given back what it can"
