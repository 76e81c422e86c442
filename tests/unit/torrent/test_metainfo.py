"""Metainfo of segments."""

from __future__ import annotations

from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import Any

import libtorrent as lt
import pytest

from eagle_node.cache.files import BlobDirectory, blob_directory
from eagle_node.common.errors import DigestMismatch, Unavailable
from eagle_node.common.layout import Segment, layout_of
from eagle_node.common.values import digest_of
from eagle_node.torrent.metainfo import (
    BLOCK,
    BlobHasher,
    add_piece_layer,
    leaf_hashes,
    make_torrent,
    make_whole_torrent,
    pack_torrents,
    piece_layer,
    torrent_from_piece_layer,
    torrent_from_root,
    torrents_from_layers,
    unpack_torrents,
)
from tests.unit.cache.builders import MIB, content

SIZE = 20 * MIB + 77
DATA = content(SIZE)
LAYOUT = layout_of(SIZE)
DIGEST = digest_of(DATA)


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> BlobDirectory:
    return write(tmp_path_factory.mktemp("cache"))


def write(root: Path, data: bytes = DATA, segments: Sequence[Segment] = ()) -> BlobDirectory:
    """The files of a blob's segments."""
    made = blob_directory(root, digest_of(data))
    made.path.mkdir(parents=True)
    for segment in segments or layout_of(len(data)).segments:
        made.segment(segment.index).write_bytes(data[segment.start : segment.stop])
    return made


def generated(creator: lt.create_torrent, root: Path) -> bytes:
    """libtorrent's private torrent of the files below ``root``, without its date."""
    creator.set_priv(True)
    lt.set_piece_hashes(creator, str(root))
    theirs: Any = creator.generate()
    del theirs[b"creation date"]
    return bytes(lt.bencode(theirs))


@pytest.mark.parametrize(
    "length",
    [
        *(1, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK, 5 * BLOCK + 7),
        *(256 << 10, (256 << 10) + 1, MIB, MIB - 3, 8 * MIB + BLOCK, 9 * MIB + 5),
    ],
)
def test_a_segment_is_the_private_v2_torrent_that_libtorrent_makes(
    length: int, tmp_path: Path
) -> None:
    """Byte for byte, without date and tracker, so any holder can make it again."""
    segment = Segment(3, 0, length)
    directory = write(tmp_path, content(length), [segment])
    entry = lt.create_file_entry(f"{directory.digest[7:]}.0003", length)
    creator = lt.create_torrent([entry], segment.piece_length, lt.create_torrent.v2_only)
    assert make_torrent(directory, segment).metainfo() == generated(creator, directory.path)


def test_stored_piece_hashes_give_the_same_torrents(directory: BlobDirectory) -> None:
    made = [make_torrent(directory, segment) for segment in LAYOUT.segments]
    assert unpack_torrents(pack_torrents(made), DIGEST, SIZE) == made


def test_damaged_piece_hashes_give_no_torrents(directory: BlobDirectory) -> None:
    """So the blob is hashed again."""
    torrents = [make_torrent(directory, segment) for segment in LAYOUT.segments]
    stored = pack_torrents(torrents)
    flipped = stored[:-1] + bytes([stored[-1] ^ 1])
    fewer, more = pack_torrents(torrents[:-1]), pack_torrents([*torrents, torrents[0]])
    for damaged in (b"", b"garbage", stored[:-1], flipped, fewer, more, pack_torrents([])):
        assert unpack_torrents(damaged, DIGEST, SIZE) == []


@pytest.mark.parametrize("size", [1, 16 << 10, (16 << 10) + 1, 300_000, SIZE, 40 * MIB + 5])
def test_root_and_piece_hashes_rebuild_the_same_torrent(tmp_path: Path, size: int) -> None:
    data = content(size)
    directory = write(tmp_path, data)
    for segment in layout_of(size).segments:
        made = make_torrent(directory, segment)
        fetched = torrent_from_root(made.root, directory.digest, segment)
        assert fetched.info_hash == made.info_hash
        assert bool(fetched.layer) == (segment.length <= segment.piece_length)
        leaves = leaf_hashes(memoryview(data)[segment.start : segment.stop])
        assert add_piece_layer(fetched, piece_layer(leaves, segment.piece_length)) == made


@pytest.mark.parametrize(
    "size", [0, 1, BLOCK, BLOCK + 1, 200_000, 256 << 10, (256 << 10) + 5, 3 * MIB + 7, 40 * MIB]
)
def test_one_file_gives_the_same_torrents_as_segment_files(tmp_path: Path, size: int) -> None:
    directory = write(tmp_path, data := content(size))
    hasher = BlobHasher(BytesIO(data), size)
    assert sum(hasher) == size
    made = [make_torrent(directory, segment) for segment in layout_of(size).segments]
    assert hasher.result().digest == directory.digest
    assert torrents_from_layers(hasher.result().layers, directory.digest, size) == made


def test_a_file_that_ends_early_is_an_error() -> None:
    with pytest.raises(EOFError, match="ended before its 300000 bytes"):
        sum(BlobHasher(BytesIO(bytes(200_000)), 300_000))


def test_hashes_of_other_bytes_do_not_complete_a_torrent(directory: BlobDirectory) -> None:
    segment = LAYOUT.segments[0]
    fetched = torrent_from_root(make_torrent(directory, segment).root, DIGEST, segment)
    leaves = leaf_hashes(memoryview(DATA)[segment.start : segment.stop])
    for wrong in ([], leaves[:-1], [*leaves[:-1], bytes(32)]):
        with pytest.raises(DigestMismatch, match="are not those of"):
            add_piece_layer(fetched, piece_layer(wrong, segment.piece_length))


@pytest.mark.parametrize("root", [b"", b"7" * 31, b"7" * 33, b"7" * 64, bytes(32)])
def test_a_malformed_root_is_refused(root: bytes) -> None:
    with pytest.raises(DigestMismatch, match="not the root"):
        torrent_from_root(root, DIGEST, LAYOUT.segments[0])


@pytest.mark.parametrize("length", [0, 31, 33, 32 * 17])
def test_a_wrong_number_of_piece_hashes_is_refused(length: int) -> None:
    with pytest.raises(DigestMismatch, match="not the piece hashes"):
        torrent_from_piece_layer(bytes(length), DIGEST, LAYOUT.segments[0])


def test_a_file_that_is_missing_cannot_be_hashed(directory: BlobDirectory) -> None:
    """`Unavailable`, not libtorrent's own error."""
    nowhere = BlobDirectory(directory.path / "nowhere", DIGEST)
    with pytest.raises(Unavailable, match="cannot hash"):
        make_torrent(nowhere, LAYOUT.segments[0])
    with pytest.raises(Unavailable, match="cannot hash"):
        make_whole_torrent(nowhere, LAYOUT, [])


@pytest.mark.parametrize("root_certificate", [b"", b"PEM"])
@pytest.mark.parametrize(
    "trackers", [[], ["http://192.0.2.1/a"], ["http://192.0.2.1/a", "udp://b"]]
)
def test_the_whole_blob_torrent_equals_libtorrents(
    directory: BlobDirectory, trackers: list[str], root_certificate: bytes
) -> None:
    """Only the date differs. The node does its own hashing because libtorrent holds the GIL."""
    folder = directory.path.name
    files = [
        lt.create_file_entry(f"{folder}/{directory.segment(each.index).name}", each.length)
        for each in LAYOUT.segments
    ]
    piece_length = max(segment.piece_length for segment in LAYOUT.segments)
    creator = lt.create_torrent(files, piece_length, lt.create_torrent.v2_only)
    if root_certificate:
        creator.set_root_cert(root_certificate.decode())
    for tier, url in enumerate(trackers):
        creator.add_tracker(url, tier)
    _, ours = make_whole_torrent(directory, LAYOUT, trackers, root_certificate=root_certificate)
    assert ours == generated(creator, directory.path.parent)


def test_an_empty_blob_has_no_torrent(directory: BlobDirectory) -> None:
    with pytest.raises(Unavailable, match="empty"):
        make_whole_torrent(directory, layout_of(0), [])
