"""The interface of blob store drivers, and the driver for each URL scheme."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from importlib.metadata import EntryPoint, entry_points
from typing import Protocol

from msgspec import Struct

from eagle_node.common.errors import EagleError, UsageError
from eagle_node.config.values import did_you_mean
from eagle_node.storage.urls import BUCKET_SCHEMES, parse_bucket_options, parse_directory

_MAX_NAME_LENGTH = 512
"""Characters; S3 and GCS allow 1024 bytes, prefix included."""
_SEGMENT = re.compile(r'(?!\.)[^\\?#%*:"<>|\x00-\x20\x7f]+')
GROUP = "eagle_node.storage"
"""Entry points of this group name an `OpenStorage`; their names are URL schemes."""
_BUILT_IN = {
    "file": "eagle_node.storage.obstore:open_file",
    "memory": "eagle_node.storage.obstore:open_memory",
    **dict.fromkeys(BUCKET_SCHEMES, "eagle_node.storage.obstore:open_bucket"),
}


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
    failures, and `ValueError` for an invalid name. No call waits for the store without limit: an
    upload keeps its blob in the cache, and the next uploads wait for it.
    """

    async def stat(self, name: str) -> ObjectInfo:
        """A blob's size. Raises `BlobNotFound` unless its upload is complete."""

    async def upload(self, name: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        """Store the ``size`` bytes that ``chunks`` yields, in place of an older blob of that name.

        The upload is atomic: after an error or cancellation the store is unchanged. An error of
        ``chunks`` propagates, and a wrong number of bytes raises `Unavailable`. One of several
        concurrent uploads of a name succeeds; the others may raise `Unavailable` (Azure's do).
        """

    def download(
        self, name: str, *, start: int = 0, stop: int | None = None
    ) -> AsyncIterator[bytes]:
        """Stream ``blob[start:stop]``.

        The first iteration raises `BlobNotFound`. The stream never ends early without an error.
        """

    async def delete(self, name: str) -> None:
        """Remove a blob. A missing blob is not an error."""

    def list(self, prefix: str = "") -> AsyncIterator[ObjectInfo]:
        """Blobs below ``prefix``, in no order; ``a/b`` has ``a/b/c`` below it, not ``a/bc``."""


OpenStorage = Callable[[str], AbstractAsyncContextManager[Storage]]
"""A driver. It gets the complete URL, and raises `UsageError` if it is invalid. The store need not
be reachable yet."""


def check_name(name: str) -> str:
    """``name``, if it is segments of printable ASCII joined by slashes; `ValueError` otherwise.

    A segment is not empty, holds none of ``\\ ? # % * : " < > |`` and does not begin with a dot. So
    every file system and object store takes it as it is.
    """
    is_plain = name.isascii() and all(map(_SEGMENT.fullmatch, name.split("/")))
    if not is_plain or len(name) > _MAX_NAME_LENGTH:
        raise ValueError(f"{name!r} cannot name an object in a blob store")
    return name


def open_storage(url: str) -> AbstractAsyncContextManager[Storage]:
    """The store at ``url``; closed when the context is left.

    Raises `UsageError` if the driver is unknown or cannot be loaded, or if the URL is invalid.
    Plug-ins cannot override built-in drivers.
    """
    entry = _find_driver(url)
    try:
        driver: OpenStorage = entry.load()
    except (ImportError, AttributeError) as error:
        raise UsageError(
            f"the storage driver for {entry.name}:// ({entry.value}) cannot be loaded: {error}"
        ) from error
    return driver(url)


def check_url(url: str) -> None:
    """Raise `UsageError` if ``url`` has no driver, or is malformed for a built-in one.

    It opens no store, so a plug-in checks its URL only in `open_storage`.
    """
    scheme = _find_driver(url).name
    if scheme == "file":
        parse_directory(url)
    elif scheme in BUCKET_SCHEMES:
        parse_bucket_options(url)


def _find_driver(url: str) -> EntryPoint:
    scheme, separator, _ = url.partition("://")
    if not separator:
        raise UsageError(f"--blob-store {url!r} is not a URL; write file:///var/lib/blobs")
    if scheme in _BUILT_IN:
        return EntryPoint(scheme, _BUILT_IN[scheme], GROUP)
    plugins = entry_points(group=GROUP)
    if scheme in plugins.names:
        return plugins[scheme]
    schemes = sorted({*_BUILT_IN, *plugins.names})
    known = ", ".join(f"{each}://" for each in schemes)
    hint = did_you_mean(scheme, schemes)
    raise UsageError(f"--blob-store: there is no driver for {scheme}:// (known: {known}){hint}")
