"""Whole blobs in files of other programs, such as containerd's content store."""

from __future__ import annotations

import errno
import os
import stat
from functools import cache
from pathlib import Path, PurePath
from typing import Protocol, Self

from msgspec import Struct

from eagle_node.cache.disk import Disk
from eagle_node.cache.files import BlobFiles, Descriptor
from eagle_node.common.errors import Unavailable
from eagle_node.common.values import Digest, Origin


class ExternalFileChanged(Unavailable):
    """An external file is gone, or is not the one that was verified."""


class ExternalFileForbidden(ExternalFileChanged):
    """An external file cannot be opened, though it may be unchanged."""


class FileIdentity(Struct, frozen=True):
    """The stat(2) fields that change when a file is replaced or modified."""

    device: int
    inode: int
    size: int
    modified_ns: int
    changed_ns: int
    """ctime, which no program can set."""

    @classmethod
    def of(cls, found: os.stat_result) -> Self:
        """The identity in a file's status."""
        return cls(found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)


class ExternalBlob(Struct, frozen=True, kw_only=True):
    """A whole blob in a file that was verified while it had this identity."""

    digest: Digest
    path: Path
    identity: FileIdentity
    root: Path | None = None
    """The directory of its store, below which no link is followed; by default the file's own."""
    origins: frozenset[Origin] = frozenset()
    """Where its store says that it came from. That counts only while the file is there."""

    @property
    def disk(self) -> Disk:
        """The disk of its store."""
        return _disk_of(self.root or self.path.parent)

    @property
    def size(self) -> int:
        """Bytes of the blob."""
        return self.identity.size

    def open(self) -> BlobFiles:
        """The file, for reading; blocks. `ExternalFileChanged` unless it is the verified one."""
        root = self.root or self.path.parent
        try:
            with self.disk.reading():
                file = open_below(root, self.path.relative_to(root))
                status = os.fstat(file.number)
        except OSError as error:
            if error.errno == errno.ENOENT:
                raise ExternalFileChanged(f"{self.path} is gone") from error
            if error.errno in (errno.ELOOP, errno.ENOTDIR):
                raise ExternalFileChanged(f"{self.path} is a link, or lies behind one") from error
            raise ExternalFileForbidden(f"{self.path} cannot be read: {error.strerror}") from error
        if not stat.S_ISREG(status.st_mode):
            raise ExternalFileChanged(f"{self.path} is not a file")
        if FileIdentity.of(status) != self.identity:
            raise ExternalFileChanged(f"{self.path} has changed since it was verified")
        return BlobFiles(self.disk, file)


def open_below(root: Path | Descriptor, path: PurePath, flags: int = 0) -> Descriptor:
    """Open the relative ``path`` for reading, and follow no link on the way. Raises `OSError`.

    It does not wait for the writer of a FIFO.
    """
    common = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    opened = Descriptor(os.open(root, common | os.O_DIRECTORY)) if isinstance(root, Path) else root
    *directories, last = path.parts or (".",)
    common |= os.O_NOFOLLOW
    for name in directories:
        opened = Descriptor(os.open(name, common | os.O_DIRECTORY, dir_fd=opened.number))
    return Descriptor(os.open(last, common | flags, dir_fd=opened.number))


@cache
def _disk_of(root: Path) -> Disk:
    """There is one for each store. So while a call hangs, no further thread follows it."""
    return Disk(root)


class ExternalStore(Protocol):
    """Finds and verifies external blobs, and adds them to the cache."""

    async def ready(self, digest: Digest) -> None:
        """Verify and add a blob if the store has it. Returns soon in any case."""

    async def hashes_of(self, blob: ExternalBlob) -> bytes:
        """The piece hashes of a blob that was added. Raises `Unavailable`."""

    def file_changed(self, digest: Digest) -> None:
        """The blob's file is gone or wrong. The cache has stopped using it."""
