"""Lists the caches of model clients. Both kinds keep a large file whole, named by its SHA-256.

huggingface_hub and llama.cpp:

    models--ORG--NAME/blobs/HEX                  the file, or a link to blobs/XX/XETHASH
    models--ORG--NAME/snapshots/COMMIT/PATH      a link to it

ollama:

    blobs/sha256-HEX
    manifests/HOST/NAMESPACE/NAME/TAG

Users own these directories, and the node may be root. So no link is followed: each directory is
opened from its parent, and a link to a file counts only if its text leads to a place inside. The
names around a file tell its origin, and so who may read it.
"""

from __future__ import annotations

import os
import re
import stat
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath

from eagle_node.cache.external import ExternalBlob, FileIdentity
from eagle_node.common.dial import NamedBy
from eagle_node.common.files import is_directory
from eagle_node.common.values import Digest, Origin
from eagle_node.config.config import Config
from eagle_node.registry.endpoints import hub_of
from eagle_node.registry.hub import Hub, HubReference, HubRepository, is_commit
from eagle_node.registry.images import manifest_content
from eagle_node.runtimes.containerd_store import ContainerdStore
from eagle_node.runtimes.external_files import Listing, Store, StoreUnreadable, reading_store
from eagle_node.upstream.hub import hub_origin

_REPOSITORY = re.compile(r"(models|datasets|spaces)--(.+)")
_BLOB = re.compile(r"(?:sha256-)?([0-9a-f]{64})")
_BLOBS = PurePosixPath("blobs")
_TOP = PurePosixPath()
_MAX_ENTRIES = 200_000
"""Of one listing."""
_MAX_DEPTH = 16
_MAX_MANIFEST = 512 << 10


def configured_stores(config: Config) -> list[Store]:
    """containerd's store, if there is one, then the caches of models."""
    caches: list[Store] = [ModelCache(path, hub_of(config)) for path in config.model_cache]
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
        with reading_store(root, "--model-cache"), _Directory(root) as top:
            repositories = [PurePosixPath(n) for n, _ in top.entries(_TOP) if _REPOSITORY.match(n)]
            places = [_BLOBS, *(each / _BLOBS for each in repositories)]
            stamp = tuple(top.stamp(each) for each in places)
            if before is not None and before.is_current(stamp) and not full_scan:
                return before
            files = {blob.digest: blob for each in places for blob in _blobs(top, each)}
            origins = defaultdict(set)
            for digest, origin in (*_ollama_origins(top), *self._hub_origins(top, repositories)):
                origins[digest].add(origin)
        return Listing(stamp, before is not None and before.stamp == stamp, files, origins)

    def remedy(self, blob: ExternalBlob) -> str:
        """See `Store.remedy`."""
        return "delete it, and download the model again"

    def _hub_origins(
        self, top: _Directory, repositories: list[PurePosixPath]
    ) -> Iterator[tuple[Digest, Origin]]:
        for directory in repositories:
            kind, _, name = directory.name.partition("--")
            repository = HubRepository(kind, name.replace("--", "/"))
            for link, status in top.walk(directory / "snapshots"):
                commit, *path = link.parts[2:]
                target = top.target(link) if stat.S_ISLNK(status.st_mode) else None
                if path and is_commit(commit) and target and (digest := _digest_of(target.name)):
                    with suppress(UnicodeError):
                        reference = HubReference(repository, commit)
                        file = self._hub.file(reference, "/".join(path), NamedBy.ANOTHER_HOST)
                        yield digest, hub_origin(file.registry, file.url_path)


def _digest_of(name: str) -> Digest | None:
    found = _BLOB.fullmatch(name)
    return Digest(f"sha256:{found[1]}") if found else None


def _blobs(top: _Directory, directory: PurePosixPath) -> Iterator[ExternalBlob]:
    for name, status in top.entries(directory):
        if (digest := _digest_of(name)) is None:
            continue
        path: PurePosixPath | None = directory / name
        if stat.S_ISLNK(status.st_mode):
            path = top.target(directory / name)
        if path is not None and (identity := top.identity(path)) is not None:
            yield ExternalBlob(digest=digest, path=top.path / path, identity=identity)


def _ollama_origins(top: _Directory) -> Iterator[tuple[Digest, Origin]]:
    for path, _ in top.walk(PurePosixPath("manifests")):
        if len(path.parts) > 2 and top.identity(path) is not None:
            for blob in manifest_content(top.read(path)).blobs:
                yield blob.digest, Origin(path.parts[1].lower())


class _Directory:
    """A directory below which no link is followed; a context manager. Paths are relative.

    What cannot be read below it counts as absent.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._entries_left = _MAX_ENTRIES

    def __enter__(self) -> _Directory:
        self._descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._descriptor)

    def stamp(self, directory: PurePosixPath) -> tuple[int, int] | None:
        """It changes with the entries of ``directory``."""
        with suppress(OSError), self._opened(directory) as descriptor:
            status = os.fstat(descriptor)
            return status.st_ino, status.st_mtime_ns
        return None

    def entries(self, directory: PurePosixPath) -> list[tuple[str, os.stat_result]]:
        """Name and lstat(2) of each entry."""
        found = []
        with (
            suppress(OSError),
            self._opened(directory) as descriptor,
            os.scandir(descriptor) as scan,
        ):
            for entry in scan:
                self._entries_left -= 1
                if self._entries_left < 0:
                    break
                with suppress(OSError):
                    found.append((entry.name, entry.stat(follow_symlinks=False)))
        return found

    def walk(self, directory: PurePosixPath) -> Iterator[tuple[PurePosixPath, os.stat_result]]:
        """All files and links below ``directory``."""
        for name, status in self.entries(directory):
            if not stat.S_ISDIR(status.st_mode):
                yield directory / name, status
            elif len(directory.parts) < _MAX_DEPTH:
                yield from self.walk(directory / name)

    def target(self, link: PurePosixPath) -> PurePosixPath | None:
        """Where the text of a link leads; None if that is outside."""
        with suppress(OSError, ValueError), self._opened(link.parent) as descriptor:
            text = os.readlink(link.name, dir_fd=descriptor)
            top = os.path.abspath(self.path)
            return PurePosixPath(os.path.normpath(Path(top, link.parent, text))).relative_to(top)
        return None

    def identity(self, path: PurePosixPath) -> FileIdentity | None:
        """That of a regular file, unless it is a hard link to another user's."""
        with suppress(OSError), self._opened(path.parent) as descriptor:
            status = os.stat(path.name, dir_fd=descriptor, follow_symlinks=False)
            is_own = status.st_nlink == 1 or status.st_uid == os.fstat(descriptor).st_uid
            return FileIdentity.of(status) if stat.S_ISREG(status.st_mode) and is_own else None
        return None

    def read(self, path: PurePosixPath) -> bytes:
        """The start of a small file."""
        with suppress(OSError), self._opened(path.parent) as descriptor:
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
            file = os.open(path.name, flags, dir_fd=descriptor)
            try:
                return os.read(file, _MAX_MANIFEST)
            finally:
                os.close(file)
        return b""

    @contextmanager
    def _opened(self, directory: PurePosixPath) -> Iterator[int]:
        flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
        descriptor = os.open(".", flags, dir_fd=self._descriptor)
        try:
            for name in directory.parts:
                parent = descriptor
                descriptor = os.open(name, flags, dir_fd=parent)
                os.close(parent)
            yield descriptor
        finally:
            os.close(descriptor)
