"""Blobs in files of other programs, which may change them at any time."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.external import ExternalBlob, ExternalFileChanged, FileIdentity
from eagle_node.cache.put import put_replica
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import digest_of
from tests.support import write
from tests.support.waiting import until
from tests.unit.cache.builders import (
    MIB,
    FileStore,
    content,
    flip_bit,
    ingest,
    opened,
    read_back,
    read_now,
)

DATA = content(3 * MIB)
DIGEST = digest_of(DATA)


@pytest.fixture
def store(cache: BlobCache, tmp_path: Path) -> FileStore:
    return FileStore(cache, tmp_path)


async def test_an_external_blob_is_offered_and_uses_no_space(
    cache: BlobCache, store: FileStore
) -> None:
    store.add(DATA)
    assert cache.offered() == {DIGEST: len(DATA)}
    assert (cache.has_own_copy(DIGEST), cache.used) == (False, 0)
    assert await read_back(cache, DIGEST, ByteRange(5, 2 * MIB)) == DATA[5 : 2 * MIB]
    assert await cache.verify(DIGEST)
    cache.remove_external(DIGEST)
    assert await cache.open(DIGEST) is None


@pytest.mark.parametrize(
    "change", [Path.unlink, lambda path: path.write_bytes(DATA), lambda path: path.chmod(0o600)]
)
async def test_a_changed_file_is_a_miss_and_is_reported(
    cache: BlobCache, store: FileStore, change: Callable[[Path], object]
) -> None:
    path = store.add(DATA)
    await asyncio.sleep(0.02)  # file times advance in ticks of up to 10 ms
    change(path)
    assert await cache.open(DIGEST) is None
    assert DIGEST not in cache
    assert store.changed == [DIGEST]


async def test_an_open_reader_finishes_a_deleted_file(cache: BlobCache, store: FileStore) -> None:
    path = store.add(DATA)
    async with opened(cache, DIGEST) as file:
        path.unlink()
        assert read_now(file) == DATA


async def test_a_file_that_changes_while_it_is_open_is_left_alone_and_not_used(
    cache: BlobCache, store: FileStore
) -> None:
    path = store.add(DATA)
    async with opened(cache, DIGEST) as file:
        flip_bit(path, 0)
        assert not await cache.verify(DIGEST)
        assert "external file" in str(file.error)
    assert DIGEST not in cache
    assert store.changed == [DIGEST]
    assert path.exists()


async def test_an_external_copy_remains_when_the_own_one_is_dropped(
    cache: BlobCache, store: FileStore
) -> None:
    await ingest(cache, DATA)
    store.add(DATA)
    assert await cache.space.drop(DIGEST, is_duplicate=True)
    assert await read_back(cache, DIGEST) == DATA


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda path: path.symlink_to(__file__), "is a link"),
        (os.mkfifo, "is not a file"),
        (os.mkdir, "is not a file"),
        (lambda _: None, "is gone"),
    ],
)
def test_only_regular_files_are_opened(
    tmp_path: Path, make: Callable[[Path], None], why: str
) -> None:
    """A writer to the store cannot make the node read other files, or block."""
    make(tmp_path / "blob")
    identity = FileIdentity.of(Path(__file__).stat())
    with pytest.raises(ExternalFileChanged, match=why):
        ExternalBlob(digest=DIGEST, path=tmp_path / "blob", identity=identity).open()


def test_no_link_is_followed_on_the_way_to_a_file(tmp_path: Path) -> None:
    """The file is the verified one, but its directory is no longer in the store."""
    path = tmp_path / "store" / "blobs" / "blob"
    write(path, "content")
    identity = FileIdentity.of(path.stat())
    external = ExternalBlob(digest=DIGEST, path=path, identity=identity, root=tmp_path / "store")
    external.open()
    path.parent.symlink_to(path.parent.rename(tmp_path / "outside"))
    with pytest.raises(ExternalFileChanged, match="lies behind"):
        external.open()


async def test_a_replica_gets_its_own_copy_which_is_never_evicted(
    cache: BlobCache, store: FileStore
) -> None:
    data = content(9 * MIB + 1)
    digest = digest_of(data)
    path = store.add(data)
    cache.origins.set_imported({digest})
    cache.space.set_replicas([digest])
    await put_replica(cache, digest, len(data))
    path.unlink()
    cache.remove_external(digest)
    cache.space.set_reserve(1 << 60)
    assert await read_back(cache, digest) == data
    cache.origins.set_imported(set())
    cache.space.set_replicas(())
    cache.space.set_reserve(1 << 60)
    await until(lambda: digest not in cache)
