"""The interface of blob store drivers, and the driver for each URL scheme."""

from __future__ import annotations

import difflib
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager
from importlib.metadata import EntryPoint, entry_points
from typing import Protocol

from msgspec import Struct

from eagle_node.common.errors import EagleError, UsageError

_MAX_NAME_LENGTH = 512
"""Characters; S3 and GCS allow 1024 bytes, prefix included."""


class BlobNotFound(EagleError):
    """The store has no object of that name."""


class ObjectInfo(Struct, frozen=True, kw_only=True):
    """A blob in a store."""

    name: str
    size: int
    """Bytes."""


class Storage(Protocol):
    """Blobs by name.

    Names must pass `check_name`. All methods may be called concurrently, in one event loop. They
    raise `BlobNotFound` where documented, `NoSpace` for a full store, `Unavailable` for other store
    failures, and `ValueError` for an invalid name.
    """

    async def stat(self, name: str) -> ObjectInfo:
        """A blob's size. Raises `BlobNotFound` unless its upload is complete."""
        ...

    async def upload(self, name: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        """Store the ``size`` bytes that ``chunks`` yields, in place of an older blob of that name.

        The upload is atomic: after an error or cancellation the store is unchanged. An error of
        ``chunks`` propagates, and a wrong number of bytes raises `Unavailable`. One of several
        concurrent uploads of a name succeeds; the others may raise `Unavailable` (Azure's do).
        """
        ...

    def download(
        self, name: str, *, start: int = 0, stop: int | None = None
    ) -> AsyncIterator[bytes]:
        """Stream ``blob[start:stop]``.

        The first iteration raises `BlobNotFound`. The stream never ends early without an error.
        """
        ...

    async def delete(self, name: str) -> None:
        """Remove a blob. A missing blob is not an error."""
        ...

    def list(self, prefix: str = "") -> AsyncIterator[ObjectInfo]:
        """Blobs below ``prefix``, in no order; ``a/b`` has ``a/b/c`` below it, not ``a/bc``."""
        ...


class OpenStorage(Protocol):
    """The type of entry points in the group ``eagle_node.storage``.

    It gets the complete URL, and raises `UsageError` if it is invalid. The store need not be
    reachable yet.
    """

    def __call__(self, url: str) -> AbstractAsyncContextManager[Storage]: ...


def check_name(name: str) -> str:
    """``name``, if it is segments of printable ASCII joined by slashes; `ValueError` otherwise.

    A segment is not empty, holds none of ``\\ ? # % * : " < > |`` and does not begin with a dot. So
    every file system and object store takes it as it is.
    """
    if (
        0 < len(name) <= _MAX_NAME_LENGTH
        and name.isascii()
        and name.isprintable()
        and not set(name) & set('\\?#%*:"<>| ')
        and all(part and not part.startswith(".") for part in name.split("/"))
    ):
        return name
    raise ValueError(f"{name!r} cannot name an object in a blob store")


GROUP = "eagle_node.storage"
"""Entry points of this group name an `OpenStorage`; their names are URL schemes."""
_BUILT_IN = {
    "file": "eagle_node.storage.obstore:open_file",
    "memory": "eagle_node.storage.obstore:open_memory",
    "s3": "eagle_node.storage.obstore:open_bucket",
    "gs": "eagle_node.storage.obstore:open_bucket",
    "az": "eagle_node.storage.obstore:open_bucket",
}


def open_storage(url: str) -> AbstractAsyncContextManager[Storage]:
    """The store at ``url``; closed when the context is left.

    Raises `UsageError` if the driver is unknown or cannot be loaded, or if the URL is invalid.
    Plug-ins cannot override built-in drivers.
    """
    scheme, separator, _ = url.partition("://")
    if not separator:
        raise UsageError(f"--blob-store {url!r} is not a URL; write file:///var/lib/blobs")
    return _driver(scheme)(url)


def known_schemes() -> list[str]:
    """Schemes that `open_storage` has a driver for."""
    return sorted({entry.name for entry in _entries()})


def _driver(scheme: str) -> OpenStorage:
    for entry in _entries():
        if entry.name == scheme:
            return _loaded(entry)
    known = known_schemes()
    near = difflib.get_close_matches(scheme, known, n=1)
    hint = f"; did you mean {near[0]}://?" if near else ""
    raise UsageError(
        f"--blob-store: there is no driver for {scheme}:// (known: "
        f"{', '.join(f'{each}://' for each in known)}){hint}"
    )


def _entries() -> Iterator[EntryPoint]:
    for scheme, target in _BUILT_IN.items():
        yield EntryPoint(name=scheme, value=target, group=GROUP)
    yield from entry_points(group=GROUP)


def _loaded(entry: EntryPoint) -> OpenStorage:
    try:
        driver: OpenStorage = entry.load()
    except (ImportError, AttributeError) as error:
        raise UsageError(
            f"the storage driver for {entry.name}:// ({entry.value}) cannot be loaded: {error}"
        ) from error
    return driver
