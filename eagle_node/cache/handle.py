"""The open files of each blob, and their uses. No I/O.

A **handle** is one use of an open file. The file stays open, and its space counts, until its last
handle is closed. A file that is evicted meanwhile is **retired**: it gets no new handles, and the
uploads that have one go on.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Self

from eagle_node.cache.blob_file import BlobFile
from eagle_node.common.values import Digest


class Location(enum.Enum):
    """Where an open blob's bytes are."""

    CACHE = enum.auto()
    UNNAMED = enum.auto()
    """On the cache's disk, until it is closed."""
    MEMORY = enum.auto()
    EXTERNAL = enum.auto()


class BlobHandle:
    """One use of ``file``; a context manager that closes it. It belongs to the event loop.

    `BlobCache` makes it. The blob is not evicted meanwhile, unless the handle ``is_upload``: then
    the file fails if the cache needs its space and has no other.
    """

    def __init__(
        self, file: BlobFile, release: Callable[[BlobHandle], None], *, is_upload: bool = False
    ) -> None:
        self.file = file
        self.is_upload = is_upload
        self._release = release

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the use. It may be called again."""
        self._release(self)


class PendingOpens:
    """Keeps a newly loaded file open for the calls that have waited for it.

    They wake some turns of the event loop later. If the first user had closed the file by then,
    they would load it one after the other, and each load would wake all that are left.
    """

    def __init__(self) -> None:
        self._calls = Counter[Digest]()
        self._handles = defaultdict[Digest, ExitStack](ExitStack)

    @contextmanager
    def opening(self, digest: Digest) -> Iterator[ExitStack]:
        """One call opens the blob. The stack is closed when no such call is left."""
        self._calls[digest] += 1
        try:
            yield self._handles[digest]
        finally:
            self._calls[digest] -= 1
            if not self._calls[digest]:
                del self._calls[digest]
                self._handles.pop(digest).close()


class OpenFiles:
    """The open files of each blob, and their handles."""

    def __init__(self) -> None:
        self._locations: dict[Digest, dict[BlobFile, Location]] = {}
        """The files that are not retired."""
        self._handles: dict[BlobFile, set[BlobHandle]] = {}
        self._retired: list[BlobFile] = []

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._locations

    @property
    def retired(self) -> list[BlobFile]:
        """The files of evicted blobs that uploads still read, oldest first."""
        return list(self._retired)

    def of(self, digest: Digest) -> list[BlobFile]:
        """The open files of a blob. Several origins may each have one."""
        return list(self._locations.get(digest, ()))

    def at(self, location: Location) -> Iterator[BlobFile]:
        """The open files of all blobs in ``location``."""
        for files in self._locations.values():
            yield from (file for file, found in files.items() if found is location)

    def location_of(self, file: BlobFile) -> Location | None:
        """None if ``file`` is closed or retired."""
        return self._locations.get(file.digest, {}).get(file)

    def cache_file(self, digest: Digest) -> BlobFile | None:
        """The open file in the blob's directory."""
        return next(
            (file for file in self.of(digest) if self.location_of(file) is Location.CACHE), None
        )

    def has_handles(self, file: BlobFile) -> bool:
        """Whether anybody uses ``file``."""
        return bool(self._handles.get(file))

    def has_users(self, digest: Digest) -> bool:
        """Whether the blob has a handle that is not an upload's."""
        return any(not each.is_upload for file in self.of(digest) for each in self._handles[file])

    def add(self, file: BlobFile, location: Location) -> None:
        """Record a new file. Its first handle follows at once."""
        self._locations.setdefault(file.digest, {})[file] = location
        self._handles[file] = set()

    def add_handle(self, handle: BlobHandle) -> None:
        """Begin a use of a file that has a location."""
        self._handles[handle.file].add(handle)

    def remove_handle(self, handle: BlobHandle) -> bool:
        """End a use. False: it has ended already, or its file is closed."""
        handles = self._handles.get(handle.file, set())
        was_open = handle in handles
        handles.discard(handle)
        return was_open

    def retire(self, file: BlobFile) -> None:
        """Keep ``file`` only for the handles that it has."""
        self._forget_location(file)
        self._retired.append(file)

    def remove(self, file: BlobFile) -> None:
        """Forget ``file``, and the handles that it still has."""
        del self._handles[file]
        if file in self._retired:
            self._retired.remove(file)
        else:
            self._forget_location(file)

    def _forget_location(self, file: BlobFile) -> None:
        del self._locations[file.digest][file]
        if not self._locations[file.digest]:
            del self._locations[file.digest]
