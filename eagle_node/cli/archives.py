"""Reads a folder or a tar file that nobody trusts. Nothing is unpacked, and all of it blocks.

An archive is read twice. `scan` hashes each file, and keeps the small JSON documents. Then
`Archive.files` yields the bytes again, for the node. So a compressed tar needs no room on a disk.
"""

from __future__ import annotations

import bz2
import gzip
import hashlib
import lzma
import os
import posixpath
import shutil
import stat
import subprocess
import tarfile
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, BinaryIO, Protocol, cast

from msgspec import Struct

from eagle_node.common.errors import EagleError
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest
from eagle_node.registry.responses import MAX_MANIFEST

CHUNK = 1 << 20
GZIP = b"\x1f\x8b"
ZSTD = b"\x28\xb5\x2f\xfd"
_MAX_MEMBERS = 100_000
_MAX_PATH = 4096
_MAX_LINKS = 8
_MAX_DOCUMENTS = 256 << 20
"""Bytes of all JSON documents that `scan` keeps."""
_MAX_BETWEEN = 4 << 20
"""Bytes of a tar between two files: headers, padding, and what was read ahead."""
_HEAD = 64
_DAMAGE = (tarfile.TarError, EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile, ValueError)


class ArchivedFile(Struct, frozen=True):
    """A regular file, while it is read."""

    path: str
    size: int
    chunks: Iterator[bytes]
    """They raise `EagleError`."""


class Link(Struct, frozen=True):
    """Another name of a file of the same archive."""

    path: str
    target: str


class Archive(Protocol):
    """Files by relative path."""

    @property
    def name(self) -> str:
        """What errors call it."""

    def files(self) -> Iterator[ArchivedFile | Link]:
        """All files, from the start. Raises `EagleError`."""


class ScannedFile(Struct, frozen=True):
    """What `scan` has found out about a file."""

    path: str
    """That of the file with the bytes, if this is a link."""
    digest: Digest
    size: int
    head: bytes
    """All of a small JSON document; else its first bytes."""


def scan(
    archive: Archive,
    max_size: int,
    advance: Callable[[int], None] = lambda _: None,
    *,
    keeps_documents: bool = True,
) -> dict[str, ScannedFile]:
    """The files by path. ``advance`` gets the size of each chunk.

    Without ``keeps_documents`` each head is short: a data set may consist of JSON files.
    Raises `EagleError` for a damaged or unsafe archive, and for a file above ``max_size`` bytes.
    """
    found: dict[str, ScannedFile] = {}
    links: dict[str, str] = {}
    kept = 0
    for each in archive.files():
        if isinstance(each, Link):
            links[each.path] = each.target
            continue
        if each.size > max_size:
            sizes = f"{format_size(each.size)}, but the node's cache has {format_size(max_size)}"
            raise EagleError(f"{archive.name}: {each.path!r} has {sizes} (--cache-size)")
        may_be_document = keeps_documents and each.size <= MAX_MANIFEST
        scanned = _scan_file(each, advance, may_be_document=may_be_document)
        if found.setdefault(each.path, scanned) != scanned:
            raise EagleError(f"{archive.name} is not safe: it has two files {each.path!r}")
        if (kept := kept + len(scanned.head)) > _MAX_DOCUMENTS:
            raise EagleError(f"{archive.name} has over {format_size(_MAX_DOCUMENTS)} of JSON")
    targets = {path: _followed(path, links) for path in links}
    return {path: found[target] for path, target in targets.items() if target in found} | found


def _scan_file(
    file: ArchivedFile, advance: Callable[[int], None], *, may_be_document: bool
) -> ScannedFile:
    hashed = hashlib.sha256()
    head = b""
    for chunk in file.chunks:
        hashed.update(chunk)
        advance(len(chunk))
        if may_be_document or not head:
            head += chunk
    is_document = may_be_document and head.lstrip().startswith((b"{", b"["))
    digest = Digest(f"sha256:{hashed.hexdigest()}")
    return ScannedFile(file.path, digest, file.size, head if is_document else head[:_HEAD])


def _followed(path: str, links: Mapping[str, str]) -> str:
    for _ in range(_MAX_LINKS):
        path = links.get(path, path)
    return path


@contextmanager
def _reading(name: str) -> Iterator[None]:
    try:
        yield
    except (*_DAMAGE, OSError, RecursionError) as error:
        if isinstance(error, OSError) and error.strerror:
            raise EagleError(f"cannot read {error.filename or name}: {error.strerror}") from error
        text = f"{name} is damaged, incomplete, or no tar file: {error}"
        raise EagleError(f"{text}; copy or export it again") from error


def _chunks(file: IO[bytes], size: int, name: str) -> Iterator[bytes]:
    with _reading(name):
        while size > 0:
            if not (chunk := file.read(min(size, CHUNK))):
                raise EOFError("a file ends early")
            size -= len(chunk)
            yield chunk


class Folder(Struct, frozen=True):
    """A directory. Root reads it, and all clients get its files, so no link may lead out of it."""

    path: Path
    is_wanted: Callable[[str], bool] = lambda _: True
    """Whether the file with this relative path is read."""
    linkable: Sequence[Path] = ()
    """Further directories into which links may lead."""

    @property
    def name(self) -> str:
        """See `Archive.name`."""
        return str(self.path)

    def files(self) -> Iterator[ArchivedFile]:
        """See `Archive.files`."""
        with _reading(self.name):
            for relative in filter(self.is_wanted, self._paths()):
                with self._open(relative) as file:
                    size = os.fstat(file.fileno()).st_size
                    yield ArchivedFile(relative, size, _chunks(file, size, self.name))

    def _paths(self) -> list[str]:
        def fail(error: OSError) -> None:
            raise error

        paths = []
        for parent, directories, names in os.walk(self.path, onerror=fail):
            linked = [each for each in directories if Path(parent, each).is_symlink()]
            paths += [str(Path(parent, each).relative_to(self.path)) for each in (*names, *linked)]
            if len(paths) > _MAX_MEMBERS:
                raise EagleError(f"{self.name} has more than {_MAX_MEMBERS:,} files")
        return sorted(paths)

    def _open(self, relative: str) -> BinaryIO:
        """The kernel tells what was opened, so a link that changes meanwhile is noticed too."""
        handle = os.open(self.path / relative, os.O_PATH | os.O_CLOEXEC)
        try:
            opened = Path(f"/proc/self/fd/{handle}")
            allowed = (self.path.resolve(), *self.linkable)
            if not any(map(opened.readlink().is_relative_to, allowed)):
                raise EagleError(f"{self.name} is not safe: the link {relative!r} leads out of it")
            if not stat.S_ISREG(os.fstat(handle).st_mode):
                raise EagleError(f"{self.name} is not safe: {relative!r} is no regular file")
            return opened.open("rb")
        finally:
            os.close(handle)


class TarFile(Struct, frozen=True):
    """A tar in a file that can be read again; plain, or in gzip, bzip2, xz or zstd."""

    name: str
    file: BinaryIO

    def files(self) -> Iterator[ArchivedFile | Link]:
        """See `Archive.files`."""
        with _reading(self.name), self._decompressed() as plain:
            source = _Allowance(plain)
            with tarfile.open(fileobj=cast(BinaryIO, source), mode="r|", bufsize=CHUNK) as tar:
                for number, member in enumerate(iter(tar.next, None)):
                    if number >= _MAX_MEMBERS:
                        raise EagleError(f"{self.name} has more than {_MAX_MEMBERS:,} files")
                    source.left = _MAX_BETWEEN + (member.size if member.isreg() else 0)
                    file = self._file_of(tar, member)
                    if file is not None:
                        yield file
                    if isinstance(file, ArchivedFile):
                        deque(file.chunks, maxlen=0)
                    tar.members.clear()  # type: ignore[attr-defined] # or it keeps all headers
                    source.left = _MAX_BETWEEN
            while source.read(CHUNK):  # the compression's checksum comes last
                pass

    def _file_of(self, tar: tarfile.TarFile, member: tarfile.TarInfo) -> ArchivedFile | Link | None:
        """None for a directory."""
        path = self._checked(member.name)
        if member.isdir():
            return None
        if member.issym():
            target = posixpath.join(posixpath.dirname(path), member.linkname)
            return Link(path, self._checked(posixpath.normpath(target)))
        if member.islnk():
            return Link(path, self._checked(member.linkname))
        if member.issparse():
            remedy = "pack it without --sparse, or with bsdtar's --no-read-sparse"
            raise EagleError(f"{self.name} has the sparse file {path!r}; {remedy}")
        is_plain = member.isreg() and member.size >= 0
        if not is_plain or (file := tar.extractfile(member)) is None:
            raise EagleError(f"{self.name} is not safe: {path!r} is no regular file")
        return ArchivedFile(path, member.size, _chunks(file, member.size, self.name))

    def _checked(self, path: str) -> str:
        if path.startswith("/") or ".." in path.split("/") or len(path) > _MAX_PATH:
            raise EagleError(f"{self.name} is not safe: the path {path[:200]!r} leads out of it")
        return posixpath.normpath(path)

    @contextmanager
    def _decompressed(self) -> Iterator[IO[bytes]]:
        descriptor = self.file.fileno()
        magic = os.pread(descriptor, 10, 0)
        os.lseek(descriptor, 0, os.SEEK_SET)
        with ExitStack() as stack:
            file: IO[bytes] = stack.enter_context(open(descriptor, "rb", closefd=False))
            if magic.startswith(GZIP):
                file = cast(BinaryIO, stack.enter_context(gzip.open(file)))
            elif magic.startswith(b"BZh") and magic.endswith(b"1AY&SY"):
                file = stack.enter_context(bz2.open(file))
            elif magic.startswith(b"\xfd7zXZ\0"):
                file = stack.enter_context(lzma.open(file))
            elif magic.startswith(ZSTD) or magic[1:4] == b"\x2a\x4d\x18":  # RFC 8878, 3.1
                file = stack.enter_context(_unzstd(file, self.name))
            yield file


@contextmanager
def _unzstd(file: IO[bytes], name: str) -> Iterator[IO[bytes]]:
    """Python reads zstd only from 3.14 on."""
    if (program := shutil.which("zstd")) is None:
        raise EagleError(f"{name} is in zstd: install the program zstd, or decompress it elsewhere")
    argv = [program, "--decompress", "--stdout", "--quiet"]
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=file, stdout=pipe, stderr=subprocess.DEVNULL) as process:
        assert process.stdout is not None
        yield process.stdout
        if process.wait():
            raise EOFError("zstd cannot decompress it")


class _Allowance:
    """Ends after ``left`` bytes. tarfile would read a header of any stated size into memory."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.left = _MAX_BETWEEN

    def read(self, size: int) -> bytes:
        data = self._file.read(size)
        self.left -= len(data)
        if self.left < 0:
            raise tarfile.ReadError("it has too many bytes that belong to no file")
        return data
