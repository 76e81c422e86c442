"""Blobs in external files."""

from __future__ import annotations

import os
from contextlib import aclosing
from pathlib import Path

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.reader import ExternalBlob, ExternalFileChanged, FileIdentity, open_regular
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Digest, digest_of
from eagle_node.config.config import Config
from tests.unit.cache.builders import content, ingest, make_cache

MIB = 1 << 20
DATA = content(3 * MIB)


def external_blob(directory: Path, data: bytes = DATA) -> ExternalBlob:
    """A file as it is now."""
    path = directory / "blob"
    path.write_bytes(data)
    identity = FileIdentity.of(path.stat())
    return ExternalBlob(digest=digest_of(data), path=path, identity=identity)


async def test_an_external_blob_is_readable_and_uses_no_cache_space(tmp_path: Path) -> None:
    external = external_blob(tmp_path)
    async with make_cache(tmp_path / "cache", limit=MIB) as cache:
        cache.add_external(external)
        assert external.digest in cache
        assert not cache.has_own_copy(external.digest)
        assert (cache.used, len(cache), cache.size(external.digest)) == (0, 0, len(DATA))
        reader = cache.open(external.digest)
        assert reader is not None
        assert reader.source == "cache"
        assert await reader.read() == DATA
        assert await reader.read(ByteRange(5, 2 * MIB)) == DATA[5 : 2 * MIB]
        reader.close()
        cache.remove_external(external.digest)
        assert external.digest not in cache
        assert cache.open(external.digest) is None
        cache.check()


async def test_a_changed_file_is_removed_from_the_cache_and_reported(tmp_path: Path) -> None:
    for alter in (Path.unlink, lambda path: path.write_bytes(DATA), lambda path: path.chmod(0o600)):
        external = external_blob(tmp_path)
        heard: list[Digest] = []
        async with make_cache(tmp_path / "cache") as cache:
            cache.on_external_removed.append(heard.append)
            cache.add_external(external)
            alter(external.path)
            assert cache.open(external.digest) is None
            assert external.digest not in cache
            assert heard == [external.digest]


async def test_an_open_reader_finishes_a_deleted_file(tmp_path: Path) -> None:
    external = external_blob(tmp_path)
    async with make_cache(tmp_path / "cache") as cache:
        cache.add_external(external)
        reader = cache.open(external.digest)
        assert reader is not None
        external.path.unlink()
        assert await reader.read() == DATA
        reader.close()


@pytest.mark.parametrize("size", [0, len(DATA) - 1, len(DATA) + 1])
async def test_a_changed_file_never_ends_a_body_cleanly(tmp_path: Path, size: int) -> None:
    """The file's identity is checked again before the last byte."""
    external = external_blob(tmp_path)
    async with make_cache(tmp_path / "cache") as cache:
        cache.add_external(external)
        reader = cache.open(external.digest)
        assert reader is not None
        async with aclosing(reader.slices(ByteRange(0, len(DATA)))) as slices:
            given = (await anext(slices)).length
            os.truncate(external.path, size)
            with pytest.raises(ExternalFileChanged, match="has changed"):
                await anext(slices)
        assert given == len(DATA) - 1
        reader.close()


async def test_an_own_copy_is_preferred_until_it_is_dropped(tmp_path: Path) -> None:
    """Dropping a duplicate is not an eviction."""
    external, metrics = external_blob(tmp_path), Metrics()
    async with BlobCache(Config(cache_reserve=0), tmp_path / "cache", metrics) as cache:
        await ingest(cache, DATA)
        cache.add_external(external)
        assert cache.has_own_copy(external.digest)
        reader = cache.open(external.digest)
        assert reader is not None
        assert cache.is_in_use(external.digest)
        assert not await cache.drop(external.digest, is_duplicate=True)
        reader.close()
        assert not cache.is_in_use(external.digest)
        assert await cache.drop(external.digest, is_duplicate=True)
        assert (external.digest in cache, cache.has_own_copy(external.digest)) == (True, False)
        assert cache.used == 0
        assert total(metrics.cache_evictions) == 0


def test_links_and_devices_are_not_followed(tmp_path: Path) -> None:
    """A writer to the store cannot make the node read other files, or block."""
    external = external_blob(tmp_path)
    (tmp_path / "link").symlink_to(external.path)
    os.mkfifo(tmp_path / "pipe")
    for name, why in (("link", "is a link"), ("pipe", "is not a file"), ("none", "is gone")):
        with pytest.raises(ExternalFileChanged, match=why):
            open_regular(tmp_path / name)
