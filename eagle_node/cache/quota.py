"""The cache's used space, limits and eviction order. The only I/O is statvfs(2).

Least recently used blobs are evicted first, never one that is being read or that is pinned.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from msgspec import Struct

from eagle_node.cache.partial_blob import PartialBlob
from eagle_node.common.errors import NoSpace
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest
from eagle_node.config.config import Config


class CachedBlob(Struct, frozen=True, kw_only=True):
    """A committed blob."""

    size: int
    used: int
    """Recency: larger is later."""


class CachedBlobs:
    """The committed blobs with their LRU order, pins and readers. A reader may outlive its blob."""

    def __init__(self) -> None:
        self._blobs: dict[Digest, CachedBlob] = {}
        self._users: Counter[Digest] = Counter()
        self._pinned: set[Digest] = set()
        self._pending_pins: set[Digest] = set()
        """Pins of blobs that are not cached now."""
        self._latest = 0
        """Recency of the blob that was used last."""
        self._touched: dict[Digest, int] = {}

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._blobs

    def __len__(self) -> int:
        return len(self._blobs)

    def __getitem__(self, digest: Digest) -> CachedBlob:
        return self._blobs[digest]

    @property
    def size(self) -> int:
        return sum(each.size for each in self._blobs.values())

    def by_use(self) -> dict[Digest, CachedBlob]:
        """All blobs, most recently used last."""
        return dict(sorted(self._blobs.items(), key=lambda item: item[1].used))

    def restore(self, digest: Digest, blob: CachedBlob) -> None:
        """Add a blob from the index, with its stored recency."""
        self._blobs[digest] = blob
        self._latest = max(self._latest, blob.used)

    def add(self, digest: Digest, size: int) -> int:
        """Add a blob as the most recently used one. Returns its recency."""
        self._latest += 1
        self._blobs[digest] = CachedBlob(size=size, used=self._latest)
        if digest in self._pending_pins:
            self._pending_pins.discard(digest)
            self._pinned.add(digest)
        return self._latest

    def touch(self, digest: Digest) -> None:
        """Mark a blob as the most recently used one."""
        self._touched[digest] = self.add(digest, self._blobs[digest].size)

    def take_touched(self) -> dict[Digest, int]:
        """The recency of the blobs that were used since the last call."""
        touched, self._touched = self._touched, {}
        return touched

    def put_back(self, touched: Mapping[Digest, int]) -> None:
        """Undo `take_touched` after a failed write. Newer values win."""
        here = {digest: used for digest, used in touched.items() if digest in self._blobs}
        self._touched = {**here, **self._touched}

    def remove(self, digest: Digest) -> None:
        del self._blobs[digest]
        self._touched.pop(digest, None)
        self._pinned.discard(digest)

    def acquire(self, digest: Digest) -> None:
        """Protect a whole or partial blob from eviction until `release`."""
        self._users[digest] += 1

    def release(self, digest: Digest) -> None:
        self._users[digest] -= 1
        if not self._users[digest]:
            del self._users[digest]

    def is_in_use(self, digest: Digest) -> bool:
        return digest in self._users

    def pin(self, digests: Iterable[Digest], *, pinned: bool) -> None:
        """Pin or unpin blobs. The pin of a missing blob applies once it is added."""
        for digest in digests:
            self._pinned.discard(digest)
            self._pending_pins.discard(digest)
            if pinned:
                (self._pinned if digest in self._blobs else self._pending_pins).add(digest)

    def has_pending_pin(self, digest: Digest) -> bool:
        """Whether a missing blob will be pinned once it is added."""
        return digest in self._pending_pins

    def is_pinned(self, digest: Digest) -> bool:
        return digest in self._pinned

    @property
    def pinned_size(self) -> int:
        return sum(self._blobs[digest].size for digest in self._pinned)

    def blobs_to_evict(self, needed: int) -> list[Digest]:
        """The blobs to evict for ``needed`` bytes, oldest first. They may not be enough."""
        if needed <= 0:  # the usual case, which must not sort the whole cache
            return []
        chosen: list[Digest] = []
        for digest, blob in self.by_use().items():
            if needed <= 0:
                break
            if digest not in self._users and digest not in self._pinned:
                chosen.append(digest)
                needed -= blob.size
        return chosen


_MIN_FREE_INODES = 100
"""A blob needs one inode per segment, and a few more."""


class Quota:
    """Compares the used space with the limits. Raises `NoSpace` if statvfs fails."""

    def __init__(
        self,
        config: Config,
        root: Path,
        blobs: CachedBlobs,
        partial_blobs: Mapping[Digest, PartialBlob],
    ) -> None:
        self._config = config
        self._root = root
        self._blobs = blobs
        self._partial_blobs = partial_blobs
        self.temporary_bytes = 0
        """Bytes of temporary files."""
        self.manifest_bytes = 0
        """The manifest store's size, which counts against the limit."""

    @property
    def limit(self) -> int:
        """Bytes; 0 means unlimited."""
        return self._config.cache_size

    @limit.setter
    def limit(self, size: int) -> None:
        self._config = replace(self._config, cache_size=size)

    @property
    def used(self) -> int:
        """Bytes of committed blobs, reservations and temporary files."""
        reserved = sum(each.reserved_size for each in self._partial_blobs.values())
        return self.temporary_bytes + reserved + self._blobs.size

    def shortfall(self, needed: int, resumable: int) -> int:
        """Bytes to evict so that ``needed`` and ``resumable`` bytes fit. May be negative."""
        return max(self.excess(needed + resumable), self._under_reserve(needed))

    def excess(self, more: int) -> int:
        """Bytes above the limit after adding ``more``. May be negative."""
        return self.used + self.manifest_bytes + more - self.limit if self.limit else 0

    def check(self) -> None:
        """Raise `NoSpace` if the disk has no space for any blob."""
        if self.lacks_inodes() and not self._blobs:
            raise NoSpace(
                f"the disk of {self._root} has {self._disk().f_favail} free inodes (df -i): remove "
                "files from it, or choose another --data-dir"
            )
        reserve = self._config.cache_reserve
        if reserve and self._free() < reserve and not self._blobs:
            raise NoSpace(
                f"the disk of {self._root} has {format_size(self._free())} free, less than the "
                f"reserve of {format_size(reserve)} (--cache-reserve)"
            )

    def lacks_inodes(self) -> bool:
        """Whether inodes are running out. File systems without a limit report a total of 0."""
        disk = self._disk()
        return disk.f_files > 0 and disk.f_favail < _MIN_FREE_INODES

    def no_space_error(self, needed: int, wanted_for: str) -> NoSpace:
        """The error for ``needed`` bytes that eviction cannot free."""
        return NoSpace(
            f"no space for {format_size(needed)} of {wanted_for}: the cache holds "
            f"{format_size(self.used)} of {format_size(self.limit)} (--cache-size), the disk "
            f"of {self._root} has {format_size(self._free())} free, of which "
            f"{format_size(self._config.cache_reserve)} are reserved (--cache-reserve), and what "
            "could be evicted is in use or pinned"
        )

    def _under_reserve(self, needed: int) -> int:
        if not needed:
            return 0
        outstanding = sum(each.outstanding for each in self._partial_blobs.values())
        return self._config.cache_reserve + outstanding + needed - self._free()

    def _free(self) -> int:
        disk = self._disk()
        return disk.f_bavail * disk.f_frsize

    def _disk(self) -> os.statvfs_result:
        try:
            return os.statvfs(self._root)
        except OSError as error:
            raise NoSpace(f"cannot use cache directory {self._root}: {error.strerror}") from error
