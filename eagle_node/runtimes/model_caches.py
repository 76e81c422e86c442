"""Lists the caches of model clients. Both kinds keep a large file whole, named by its SHA-256.

huggingface_hub and llama.cpp:

    models--ORG--NAME/blobs/HEX                  the file, or a link to blobs/XX/XETHASH
    models--ORG--NAME/snapshots/COMMIT/PATH      a link to it

ollama:

    blobs/sha256-HEX
    manifests/HOST/NAMESPACE/NAME/TAG

Users own these directories, and the node may be root. So no link is followed: each directory is
opened from its parent, and a link to a file counts only if its text leads to a place inside. The
names around a file tell its origin, and so who may read it. What a listing reads and keeps has
bounds, and what it skips is reported.
"""

from __future__ import annotations

import enum
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path, PurePosixPath

from eagle_node.cache.disk import PROCESS_LIMITS
from eagle_node.cache.external import ExternalBlob, FileIdentity, open_below
from eagle_node.cache.files import Descriptor
from eagle_node.common.dial import NamedBy
from eagle_node.common.files import is_directory
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, Origin
from eagle_node.config.config import Config
from eagle_node.hub.names import (
    KINDS,
    Hub,
    HubReference,
    HubRepository,
    hubs_of,
    is_commit,
    is_repository_name,
)
from eagle_node.hub.upstream import hub_origin
from eagle_node.hub.xet import MAX_PLAIN_SIZE
from eagle_node.registry.files import git_algorithm
from eagle_node.registry.images import manifest_content
from eagle_node.runtimes.containerd_store import ContainerdStore
from eagle_node.runtimes.external_files import (
    Listing,
    Skipped,
    Store,
    StoreUnreadable,
    reading_store,
    why_unusable,
)

_REPOSITORY = re.compile(rf"({KINDS})--(.+)")
_BLOB = re.compile(r"(?:sha256-)?([0-9a-f]{64})")
_BLOBS = PurePosixPath("blobs")
_TOP = PurePosixPath()
_MAX_ENTRIES = 200_000
"""Of one listing."""
_MAX_BLOBS = 32_768
"""Files of one listing. Each takes about 1 KB."""
_MAX_REPOSITORIES = 4096
"""Each is looked at every second."""
_MAX_READ = 64 << 20
"""Bytes of manifests that one listing reads."""
_MAX_DEPTH = 16
_MAX_TARGET = 512
_MAX_MANIFEST = 512 << 10


def configured_stores(config: Config) -> list[Store]:
    """containerd's store, if there is one, then the caches of models."""
    caches: list[Store] = [ModelCache(path, hubs_of(config)[""]) for path in config.model_cache]
    return caches if config.containerd_store is None else [ContainerdStore(config), *caches]


class ModelCache:
    """The `Store` of one ``--model-cache``."""

    drops_copies = True
    is_expected = False

    def __init__(self, path: Path, hub: Hub) -> None:
        self.path = path
        self.name = f"the model cache {path}"
        self._hub = hub

    def scan(self, before: Listing | None, *, full_scan: bool) -> Listing:
        """See `Store.scan`."""
        home = self.path / "hub"  # HF_HOME has the cache there
        with reading_store(self.path, "--model-cache"):
            if not is_directory(self.path):
                remedy = "it comes with the first download; if not, correct --model-cache"
                raise StoreUnreadable(f"{self.path} is not a directory", remedy, missing=True)
            root = home if is_directory(home) and not home.is_symlink() else self.path
        with reading_store(root, "--model-cache"):
            top = _Directory(root)
            repositories = dict(top.limited(_repositories(top), _MAX_REPOSITORIES, "repositories"))
            places = [_BLOBS, *(each / _BLOBS for each in repositories)]
            stamp = (top.stamp(_TOP), *map(top.stamp, places))
            if before is not None and before.is_current(stamp) and not full_scan:
                return before
            usable = (each for each in places if not _has_sha256_commits(top, each.parent))
            blobs = (blob for each in usable for blob in _blobs(top, each, self.path))
            files = {blob.digest: blob for blob in top.limited(blobs, _MAX_BLOBS, "blobs")}
            stated = chain(_ollama_origins(top), self._hub_origins(top, repositories))
            known = (each for each in stated if each[0] in files)
            origins = defaultdict(set)
            for digest, origin in top.limited(known, 4 * _MAX_BLOBS, "names of blobs"):
                origins[digest].add(origin)
        is_settled = before is not None and before.stamp == stamp
        return Listing(stamp, is_settled, files, origins, str(top.skipped))

    def remedy(self, blob: ExternalBlob) -> str:
        """See `Store.remedy`."""
        return "delete it, and download the model again"

    def _hub_origins(
        self, top: _Directory, repositories: Mapping[PurePosixPath, HubRepository]
    ) -> Iterator[tuple[Digest, Origin]]:
        for directory, repository in repositories.items():
            for link, kind in top.walk(directory / "snapshots"):
                commit, *path = link.parts[2:]
                target = top.target(link) if kind is _Kind.LINK else None
                if path and is_commit(commit) and target and (digest := _digest_of(target.name)):
                    reference = HubReference(repository, commit)
                    file = self._hub.file(reference, "/".join(path), NamedBy.ANOTHER_HOST)
                    yield digest, hub_origin(file.registry, file.url_path)


def _repositories(top: _Directory) -> Iterator[tuple[PurePosixPath, HubRepository]]:
    for entry, _ in top.entries(_TOP):
        if found := _REPOSITORY.fullmatch(entry):
            name = found[2].replace("--", "/")
            if is_repository_name(name):
                yield PurePosixPath(entry), HubRepository(found[1], name)
            else:
                top.skip(PurePosixPath(entry), "is not named as a repository of a hub")


def _has_sha256_commits(top: _Directory, repository: PurePosixPath) -> bool:
    """If so, the name of a blob may be an id of git, which looks like the SHA-256 of its bytes."""
    return any(git_algorithm(name) == "sha256" for name, _ in top.entries(repository / "snapshots"))


def _digest_of(name: str) -> Digest | None:
    found = _BLOB.fullmatch(name)
    return Digest(f"sha256:{found[1]}") if found else None


def _blobs(top: _Directory, directory: PurePosixPath, root: Path) -> Iterator[ExternalBlob]:
    for name, kind in top.entries(directory):
        if (digest := _digest_of(name)) is None:
            continue
        path = top.target(directory / name) if kind is _Kind.LINK else directory / name
        if path is None:
            top.skip(directory / name, "is a link that leads out of the cache")
        elif (identity := top.identity(path)) is not None:
            if kind is _Kind.LINK and _is_named_by_xet_hash(name, path, identity.size):
                continue
            yield ExternalBlob(digest=digest, path=top.path / path, identity=identity, root=root)


def _is_named_by_xet_hash(link: str, target: PurePosixPath, size: int) -> bool:
    """A file of Xet V2 has no SHA-256, so its link has the name of ``blobs/XX/XETHASH``.

    Above `MAX_PLAIN_SIZE` that proves nothing: there a node may give the SHA-256 as the Xet hash.
    """
    return target == _BLOBS / link[:2] / link and size <= MAX_PLAIN_SIZE


def _ollama_origins(top: _Directory) -> Iterator[tuple[Digest, Origin]]:
    for path, _ in top.walk(PurePosixPath("manifests")):
        if len(path.parts) > 2 and top.identity(path) is not None:
            for blob in manifest_content(top.read(path)).blobs:
                yield blob.digest, Origin(path.parts[1].lower())


class _Kind(enum.Enum):
    DIRECTORY = enum.auto()
    LINK = enum.auto()
    OTHER = enum.auto()

    @classmethod
    def of(cls, entry: os.DirEntry[str]) -> _Kind:
        if entry.is_symlink():
            return cls.LINK
        return cls.DIRECTORY if entry.is_dir(follow_symlinks=False) else cls.OTHER


class _Directory:
    """A directory below which no link is followed. Paths are relative.

    What cannot be read below it counts as absent, and is `skipped`. Making it raises `OSError`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.skipped = Skipped()
        self._top = open_below(path, _TOP, os.O_DIRECTORY)
        self._entries_left = _MAX_ENTRIES
        self._bytes_left = _MAX_READ

    def skip(self, path: PurePosixPath, why: str) -> None:
        """Report that ``path`` is not used."""
        self.skipped.add(self.path / path, why)

    def limited[T](self, found: Iterator[T], maximum: int, what: str) -> Iterator[T]:
        """The first ``maximum`` items. It is reported if there are more."""
        yield from islice(found, maximum)
        if next(found, None) is not None:
            self.skip(_TOP, f"has more than {maximum} {what}")

    def stamp(self, directory: PurePosixPath) -> tuple[int, int] | None:
        """It changes with the entries of ``directory``."""
        with suppress(OSError):
            opened = self._open(directory)
            status = os.fstat(opened.number)
            return status.st_ino, status.st_mtime_ns
        return None

    def entries(self, directory: PurePosixPath) -> list[tuple[str, _Kind]]:
        """The entries whose names are printable."""
        found = []
        with self._skipping(directory):
            opened = self._open(directory)
            with os.scandir(opened.number) as scan:
                for entry in scan:
                    self._entries_left -= 1
                    if self._entries_left < 0:
                        self.skip(directory, f"is beyond the first {_MAX_ENTRIES} entries")
                        break
                    if entry.name.isprintable():
                        found.append((entry.name, _Kind.of(entry)))
                    else:
                        self.skip(directory / entry.name, "has a name that is no text")
        return found

    def walk(self, directory: PurePosixPath) -> Iterator[tuple[PurePosixPath, _Kind]]:
        """All files and links below ``directory``."""
        for name, kind in self.entries(directory):
            if kind is not _Kind.DIRECTORY:
                yield directory / name, kind
            elif len(directory.parts) < _MAX_DEPTH:
                yield from self.walk(directory / name)
            else:
                self.skip(directory / name, "is nested too deeply")

    def target(self, link: PurePosixPath) -> PurePosixPath | None:
        """Where the text of a link leads; None if that is outside, or is no text."""
        with suppress(OSError, ValueError):
            parent = self._open(link.parent)
            text = os.readlink(link.name, dir_fd=parent.number)
            top = os.path.join(os.path.abspath(self.path), "")  # pathlib would double a scan's time
            found = os.path.normpath(os.path.join(top, os.path.dirname(link), text))
            below = found.removeprefix(top)
            if found.startswith(top) and text.isprintable() and len(below) <= _MAX_TARGET:
                return PurePosixPath(below)
        return None

    def identity(self, path: PurePosixPath) -> FileIdentity | None:
        """That of a file that can be a blob, unless it is a hard link to another user's."""
        with self._skipping(path):
            parent = self._open(path.parent)
            status = os.stat(path.name, dir_fd=parent.number, follow_symlinks=False)
            if why := why_unusable(status):
                self.skip(path, why)
            elif status.st_nlink > 1 and status.st_uid != os.fstat(parent.number).st_uid:
                self.skip(path, "is a hard link to another user's file")
            else:
                return FileIdentity.of(status)
        return None

    def read(self, path: PurePosixPath) -> bytes:
        """The start of a small file."""
        if self._bytes_left <= 0:
            self.skip(path, f"is beyond the first {format_size(_MAX_READ)} of manifests")
            return b""
        content = b""
        with self._skipping(path):
            file = open_below(self._top, path)
            content = os.read(file.number, _MAX_MANIFEST)
        self._bytes_left -= len(content)
        return content

    def _open(self, directory: PurePosixPath) -> Descriptor:
        return open_below(self._top, directory, os.O_DIRECTORY)

    @contextmanager
    def _skipping(self, path: PurePosixPath) -> Iterator[None]:
        """An `OSError` ends the block. Only a limit of this process is raised."""
        try:
            yield
        except FileNotFoundError:
            pass
        except OSError as error:
            if error.errno in PROCESS_LIMITS:
                raise
            self.skip(path, f"cannot be read: {error.strerror}")
