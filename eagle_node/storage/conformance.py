"""Conformance tests for blob store drivers.

For a driver's own test suite (pytest with pytest-asyncio in auto mode)::

    class TestMyStorage(StorageConformance):
        @pytest.fixture
        async def storage(self) -> AsyncIterator[Storage]:
            async with open_mine("mine://…") as storage:
                yield storage

Each test gets a store that is empty. Needs no pytest to be imported.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from functools import partial

from eagle_node.common.errors import EagleError, Unavailable
from eagle_node.storage.interface import BlobNotFound, ObjectInfo, Storage

MIB = 1 << 20
NAME = "sha256/ab/" + "ab" * 32
LARGE = bytes(range(256)) * (20 * MIB // 256) + b"tail"
"""More than any driver sends in one piece."""


class StorageConformance:
    """Subclass it, name the subclass ``Test…``, and give it a fixture ``storage``."""

    async def test_a_blob_comes_back_as_it_was_stored(self, storage: Storage) -> None:
        """So does an empty one. The last upload of a name wins, whatever the sizes."""
        for blob in (b"", b"longer", b"new"):
            await _upload(storage, blob, chunk_size=2)
            assert await storage.stat(NAME) == ObjectInfo(name=NAME, size=len(blob))
            assert await _download(storage) == blob

    async def test_a_large_blob_comes_back_as_it_was_stored(self, storage: Storage) -> None:
        """A multipart upload from unaligned chunks is assembled in order."""
        await _upload(storage, LARGE, chunk_size=MIB + 7)
        assert (await storage.stat(NAME)).size == len(LARGE)
        assert await _download(storage) == LARGE
        start, stop = 9 * MIB - 1, 17 * MIB
        assert await _download(storage, start=start, stop=stop) == LARGE[start:stop]

    async def test_ranges_are_slices(self, storage: Storage) -> None:
        """A range yields what a Python slice does, also if it is empty or beyond the end."""
        blob = b"0123456789"
        await _upload(storage, blob, chunk_size=3)
        ranges = [(0, None), (0, 1), (3, 7), (9, 10), (4, None), (4, 99), (5, 5), (10, None)]
        for start, stop in [*ranges, (10, 12), (11, None), (50, 60), (7, 3)]:
            assert await _download(storage, start=start, stop=stop) == blob[start:stop]

    async def test_a_missing_blob_is_not_found(self, storage: Storage) -> None:
        """A download raises `BlobNotFound`, even for an empty range."""
        await _assert_empty(storage)
        for start, stop in ((0, None), (5, 5)):
            with _raises(BlobNotFound):
                await _download(storage, start=start, stop=stop)

    async def test_a_failed_upload_leaves_nothing(self, storage: Storage) -> None:
        """The source's own error arrives, and no part of the blob is visible."""
        for good in (1, 12):
            with _raises(_SourceError):
                await storage.upload(NAME, _failing(good), size=20 * MIB)
            await _assert_empty(storage)

    async def test_a_failed_upload_preserves_the_old_blob(self, storage: Storage) -> None:
        """An upload that fails after 12 MiB has not touched the blob of the same name."""
        await _upload(storage, b"old")
        with _raises(_SourceError):
            await storage.upload(NAME, _failing(12), size=20 * MIB)
        assert await _download(storage) == b"old"

    async def test_an_upload_of_another_size_leaves_nothing(self, storage: Storage) -> None:
        """Too few or too many bytes are refused, in small blobs and in large ones."""
        for blob, size in ((b"four", 3), (b"four", 5), (LARGE, len(LARGE) + 1), (LARGE, 9 * MIB)):
            with _raises(Unavailable):
                await storage.upload(NAME, chunked(blob), size=size)
            await _assert_empty(storage)

    async def test_a_cancelled_upload_leaves_nothing(self, storage: Storage) -> None:
        """The cancellation propagates, and the parts that were sent are not visible."""
        begun = asyncio.Event()
        upload = asyncio.ensure_future(storage.upload(NAME, _hanging(12, begun), size=len(LARGE)))
        await begun.wait()
        upload.cancel()
        await asyncio.wait([upload])
        assert upload.cancelled()
        await _assert_empty(storage)

    async def test_a_deleted_blob_is_gone(self, storage: Storage) -> None:
        """Deleting it again is no error."""
        await _upload(storage, b"blob")
        for _ in range(2):
            await storage.delete(NAME)
            await _assert_empty(storage)

    async def test_a_list_prefix_matches_whole_path_elements(self, storage: Storage) -> None:
        """``a/b`` lists ``a/b/1``, but neither ``a/bc/3`` nor a blob named like the prefix."""
        for name in ("a/b/1", "a/b/2", "a/bc/3", "d"):
            await _upload(storage, name.encode(), name)
        assert await _names(storage) == ["a/b/1", "a/b/2", "a/bc/3", "d"]
        assert await _names(storage, "a") == ["a/b/1", "a/b/2", "a/bc/3"]
        assert await _names(storage, "a/b") == ["a/b/1", "a/b/2"]
        assert await _names(storage, "a/b/1") == await _names(storage, "nothing/here") == []
        assert [info async for info in storage.list("a/bc")] == [ObjectInfo(name="a/bc/3", size=6)]

    async def test_a_list_of_several_pages_has_each_blob_once(self, storage: Storage) -> None:
        """A list of 150 blobs neither skips nor repeats a name."""
        names = [f"many/{number:04}" for number in range(150)]
        for name in names:
            await _upload(storage, b"x", name)
        assert await _names(storage, "many") == names

    async def test_invalid_names_are_refused(self, storage: Storage) -> None:
        """``stat``, ``delete`` and ``upload`` raise `ValueError` for what `check_name` refuses."""
        paths = ("", "/a", "a/", "a//b", ".", "../a", "a/../b")
        for name in (*paths, "a\\b", "a\0", "ä", "a?b", "a%2e"):
            for attempt in (storage.stat, storage.delete, partial(_upload, storage, b"")):
                with _raises(ValueError):
                    await attempt(name)

    async def test_concurrent_uploads_and_downloads_do_not_mix(self, storage: Storage) -> None:
        """Twenty blobs that are written at once, and then read at once, keep their own bytes."""
        blobs = {f"c/{number}": bytes([number]) * (number * 1000) for number in range(20)}
        await asyncio.gather(*(_upload(storage, blobs[name], name, 999) for name in blobs))
        read = await asyncio.gather(*(_download(storage, name) for name in blobs))
        assert read == list(blobs.values())

    async def test_concurrent_uploads_of_one_name_leave_one_of_them(self, storage: Storage) -> None:
        """Two seeders upload the same blob at once. One succeeds, and the other may fail."""
        blobs = b"1" * (9 * MIB), b"2" * (9 * MIB)
        ends = await asyncio.gather(*(_upload(storage, b) for b in blobs), return_exceptions=True)
        assert None in ends
        assert all(end is None or isinstance(end, Unavailable) for end in ends)
        assert await _download(storage) in blobs

    async def test_an_abandoned_download_does_not_affect_the_next(self, storage: Storage) -> None:
        """A caller may stop reading after the first chunk without closing the stream."""
        await _upload(storage, LARGE)
        await anext(storage.download(NAME))
        assert await _download(storage, stop=3) == LARGE[:3]


class _SourceError(EagleError):
    """What the source of an upload raises."""


@contextmanager
def _raises(kind: type[Exception]) -> Iterator[None]:
    try:
        yield
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was not raised")


async def chunked(blob: bytes, length: int = MIB) -> AsyncIterator[bytes]:
    """``blob`` as the source of an upload, in chunks of up to ``length`` bytes."""
    for offset in range(0, len(blob), length):
        yield blob[offset : offset + length]


async def _failing(good: int) -> AsyncIterator[bytes]:
    for _ in range(good):
        yield bytes(MIB)
    raise _SourceError("the source failed")


async def _hanging(good: int, begun: asyncio.Event) -> AsyncIterator[bytes]:
    for _ in range(good):
        yield bytes(MIB)
    begun.set()
    await asyncio.Event().wait()


async def _upload(storage: Storage, blob: bytes, name: str = NAME, chunk_size: int = MIB) -> None:
    await storage.upload(name, chunked(blob, chunk_size), size=len(blob))


async def _download(
    storage: Storage, name: str = NAME, start: int = 0, stop: int | None = None
) -> bytes:
    return b"".join([chunk async for chunk in storage.download(name, start=start, stop=stop)])


async def _assert_empty(storage: Storage) -> None:
    with _raises(BlobNotFound):
        await storage.stat(NAME)
    assert await _names(storage) == []


async def _names(storage: Storage, prefix: str = "") -> list[str]:
    return sorted([info.name async for info in storage.list(prefix)])
