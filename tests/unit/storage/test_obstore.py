"""The drivers that need no server pass the conformance suite."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from eagle_node.common.errors import NoSpace, StartError, Unavailable
from eagle_node.storage.conformance import NAME, StorageConformance, chunked
from eagle_node.storage.interface import BlobNotFound, Storage, open_storage
from eagle_node.storage.obstore import first_line, translated
from tests.support import write
from tests.support.waiting import until


class TestMemory(StorageConformance):
    @pytest.fixture
    async def storage(self) -> AsyncIterator[Storage]:
        async with open_storage("memory://") as storage:
            yield storage


class TestDirectory(StorageConformance):
    @pytest.fixture
    async def storage(self, tmp_path: Path) -> AsyncIterator[Storage]:
        async with open_storage(f"file://{tmp_path}/blob%20store") as storage:
            yield storage

    async def test_blobs_are_files_of_their_names(self, storage: Storage, tmp_path: Path) -> None:
        """An operator finds them there, and so does a restarted seeder."""
        await storage.upload(NAME, chunked(b"blob"), size=4)
        assert (tmp_path / "blob store" / NAME).read_bytes() == b"blob"
        async with open_storage(f"file://{tmp_path}/blob%20store") as again:
            assert (await again.stat(NAME)).size == 4

    async def test_failed_uploads_leave_no_files(self, storage: Storage, tmp_path: Path) -> None:
        """Staging files of an upload in parts go with it."""
        with pytest.raises(Unavailable):
            await storage.upload(NAME, chunked(bytes(12 << 20)), size=20 << 20)
        await until(lambda: not any(path.is_file() for path in tmp_path.rglob("*")))

    async def test_old_files_of_killed_uploads_are_removed(self, tmp_path: Path) -> None:
        names = (f"{NAME}#1", f"{NAME}#2", NAME, "invoice #12")
        old, new, blob, foreign = (write(tmp_path / name, "part") for name in names)
        for path in (old, blob, foreign):
            os.utime(path, (1, 1))
        async with open_storage(f"file://{tmp_path}") as storage:
            await until(lambda: not old.exists(), what="the old file to go")
            assert (await storage.stat(NAME)).size == 4
        assert new.exists()
        assert foreign.exists()

    async def test_a_directory_that_cannot_be_made_stops_the_start(self, tmp_path: Path) -> None:
        (tmp_path / "file").write_bytes(b"")
        with pytest.raises(StartError, match=r"file/below.*--blob-store"):
            await open_storage(f"file://{tmp_path}/file/below").__aenter__()

    async def test_a_file_in_the_way_is_unavailable(self, storage: Storage, tmp_path: Path) -> None:
        (tmp_path / "blob store" / "sha256").write_bytes(b"")
        with pytest.raises(Unavailable, match="blob store failed"):
            await storage.upload(NAME, chunked(b"blob"), size=4)


@pytest.mark.parametrize(
    ("raised", "kind"),
    [
        (FileNotFoundError("gone"), BlobNotFound),
        (TimeoutError(), Unavailable),
        (OSError("Unable to write: No space left on device (os error 28)"), NoSpace),
        (OSError("Unable to write: Disk quota exceeded (os error 122)"), NoSpace),
        (OSError("Unable to write: Input/output error (os error 5)"), Unavailable),
    ],
)
def test_the_librarys_errors_become_ours(raised: Exception, kind: type[Exception]) -> None:
    with pytest.raises(kind) as caught, translated("a/b"):
        raise raised
    assert type(caught.value) is kind
    assert "a/b" in str(caught.value)


def test_signed_urls_do_not_reach_the_logs() -> None:
    """Queries of URLs in the library's messages are cut; so is its debug text."""
    error = OSError("GET https://a.example/c/blob?sv=1&sig=secret: 403\n\nDebug source: secret")
    assert first_line(error) == "GET https://a.example/c/blob?… 403"


async def test_a_cancellation_in_the_source_propagates() -> None:
    async def source() -> AsyncIterator[bytes]:
        yield b"x"
        raise asyncio.CancelledError

    async with open_storage("memory://") as storage:
        with pytest.raises(asyncio.CancelledError):
            await storage.upload(NAME, source(), size=5)
