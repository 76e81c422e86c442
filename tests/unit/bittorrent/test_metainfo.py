"""A blob's torrent, compared with libtorrent's own."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import libtorrent as lt
import pytest

from eagle_node.bittorrent.metainfo import Metainfo, piece_length_of
from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.files import blob_directory
from eagle_node.common.bencode import bencode
from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import MAX_SIZE, piece_size_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import UNKNOWN, digest_hex, digest_of
from eagle_node.config.config import Config
from tests.support import MIB
from tests.support.layers import random_bytes

DIGEST = digest_of(b"")


@asynccontextmanager
async def cached(directory: Path, data: bytes) -> AsyncIterator[BlobFile]:
    async with BlobCache(Config(cache_reserve=0), directory, Metrics()) as cache:
        file = await cache.create(digest_of(data), len(data), UNKNOWN)
        for segment in file.layout.segments:
            writer = await file.claim(segment.range)
            assert writer is not None
            writer.write(memoryview(data)[segment.start : segment.stop], is_from_origin=True)
        yield file
        cache.release(file)


@pytest.mark.parametrize("size", [1, 16 << 10, 3 * MIB + 5])
async def test_libtorrent_reads_one_private_file_with_the_blobs_hashes(
    tmp_path: Path, size: int
) -> None:
    data = random_bytes(size)
    async with cached(tmp_path, data) as file:
        encoded = Metainfo.of(file).encode(trackers=["http://a/announce", "http://b/announce"])
    parameters: Any = lt.load_torrent_buffer(encoded)
    info, length = parameters.ti, parameters.ti.piece_length()
    assert (info.name(), info.total_size(), info.priv()) == (digest_hex(file.digest), size, True)
    assert parameters.tracker_tiers == [0, 1]
    expected = [hashlib.sha1(data[at : at + length]).digest() for at in range(0, size, length)]
    assert [bytes(info.hash_for_piece(each)) for each in range(info.num_pieces())] == expected
    assert Metainfo.decode(encoded, file.digest, size).pieces == b"".join(expected)


async def test_an_empty_or_damaged_blob_has_no_torrent(tmp_path: Path) -> None:
    async with cached(tmp_path, b"") as empty:
        with pytest.raises(Unavailable, match="empty"):
            Metainfo.of(empty)
    async with cached(tmp_path, random_bytes(MIB)) as file:
        (blob_directory(tmp_path, file.digest) / "data").write_bytes(bytes(MIB))
        with pytest.raises(Unavailable, match="damaged"):
            Metainfo.of(file)


@pytest.mark.parametrize(
    "data", [b"", b"le", bencode({b"info": {}}), bencode({b"info": {b"pieces": bytes(19)}})]
)
def test_malformed_metainfo_is_refused(data: bytes) -> None:
    with pytest.raises(Unavailable, match="metainfo"):
        Metainfo.decode(data, DIGEST, 100)


def test_only_the_hashes_of_foreign_metainfo_count() -> None:
    foreign = bencode({b"announce": b"http://x/", b"info": {b"name": b"x", b"pieces": bytes(20)}})
    assert (
        Metainfo.decode(foreign, DIGEST, 100).encode() == Metainfo(DIGEST, 100, bytes(20)).encode()
    )


@pytest.mark.parametrize("size", [1, 1 << 30, 17 << 30, MAX_SIZE])
def test_the_metainfo_of_any_blob_is_small(size: int) -> None:
    assert piece_length_of(size) % piece_size_of(size) == 0
    assert size / piece_length_of(size) * 20 < 2 * MIB
