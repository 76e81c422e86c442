"""Metainfo and hash trees of segments: v2-only (BEP 52), private (BEP 27), deterministic.

The same bytes give the same metainfo on every node, so every node that has a blob can make it
again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from io import BytesIO
from typing import Any, BinaryIO

import libtorrent as lt
from msgspec import Struct

from eagle_node.cache.files import BlobDirectory, segment_name
from eagle_node.common.errors import DigestMismatch, Unavailable
from eagle_node.common.layout import Layout, Segment, layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Digest, InfoHash

INLINE_LIMIT = 128 << 10
"""Blobs up to this many bytes have no torrents. They come in the seeder's answer, which saves a
plan and a connection."""
BLOCK = 16 << 10
"""Bytes under a leaf (BEP 52)."""
_HASH = 32


def leaf_hashes(data: memoryview) -> list[bytes]:
    """The leaf hashes of bytes that start at a block boundary."""
    return [
        hashlib.sha256(data[start : start + BLOCK]).digest() for start in range(0, len(data), BLOCK)
    ]


def piece_layer(leaves: list[bytes], piece_length: int) -> bytes:
    """The concatenated piece hashes of ``leaves``.

    Leaves are padded with zeros to the end of the piece; for a single piece, to the next power of
    two.
    """
    width = piece_length // BLOCK
    if len(leaves) <= width:
        width = 1 << (len(leaves) - 1).bit_length()
    pieces = (leaves[start : start + width] for start in range(0, len(leaves), width))
    return b"".join(_root(piece, width) for piece in pieces)


def layer_root(layer: bytes, piece_length: int) -> bytes:
    """The Merkle root of a non-empty piece layer, padded with pieces whose leaves are zero."""
    nodes = _split(layer)
    width = 1 << (len(nodes) - 1).bit_length()
    return _root(nodes + [_root([], piece_length // BLOCK)] * (width - len(nodes)), width)


def _split(hashes: bytes) -> list[bytes]:
    return [hashes[at : at + _HASH] for at in range(0, len(hashes), _HASH)]


def _root(leaves: list[bytes], width: int) -> bytes:
    nodes = leaves + [bytes(_HASH)] * (width - len(leaves))
    while len(nodes) > 1:
        pairs = zip(nodes[::2], nodes[1::2], strict=True)
        nodes = [hashlib.sha256(left + right).digest() for left, right in pairs]
    return nodes[0]


_CHUNK = 256 << 10
"""Bytes that are read and hashed at a time: they stay in a core's second-level cache."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentTorrent:
    """The torrent of one segment."""

    digest: Digest
    segment: Segment
    root: bytes
    """The root of its hash tree, 32 bytes. It is all that a downloader needs from a seeder."""
    layer: bytes
    """The hashes of its pieces, 32 bytes each; empty until a peer has sent them."""
    info_hash: InfoHash
    """That of the plain torrent. It names the segment whatever the cluster key is."""
    hashed_here: bool = field(default=False, compare=False)
    """This process has hashed the file, so libtorrent can seed it without hashing it again."""

    def metainfo(self, root_certificate: bytes = b"") -> bytes:
        """Bencoded, without announce keys.

        ``root_certificate`` (PEM) makes it an SSL torrent, which has another info-hash. Only peers
        with a certificate of that CA may join it.
        """
        info = _segment_info(self.digest, self.segment, root_certificate, self.root)
        content: Any = {b"info": info}
        if self.layer:
            content[b"piece layers"] = {} if self.layer == self.root else {self.root: self.layer}
        return bytes(lt.bencode(content))

    @property
    def name(self) -> str:
        """Name of the torrent and of its only file."""
        return segment_name(self.digest, self.segment.index)


def make_torrent(directory: BlobDirectory, segment: Segment) -> SegmentTorrent:
    """Hash a segment's file and make its torrent. Blocks for under 1 ms per MiB.

    It releases the GIL, unlike libtorrent's own hashing.
    """
    layer = piece_layer(_leaves(directory, segment), segment.piece_length)
    made = torrent_from_piece_layer(layer, directory.digest, segment)
    return replace(made, hashed_here=True)


def _leaves(directory: BlobDirectory, segment: Segment) -> list[bytes]:
    path = directory.segment(segment.index)
    leaves: list[bytes] = []
    chunk = memoryview(bytearray(min(_CHUNK, segment.length)))
    try:
        with path.open("rb") as file:
            for start in range(0, segment.length, _CHUNK):
                wanted = chunk[: segment.length - start]
                if file.readinto(wanted) < len(wanted):
                    raise Unavailable(f"cannot hash {path}: it is too short")
                leaves += leaf_hashes(wanted)
    except OSError as error:
        raise Unavailable(f"cannot hash {path}: {error.strerror}") from error
    return leaves


def make_whole_torrent(
    directory: BlobDirectory,
    layout: Layout,
    trackers: Sequence[str],
    *,
    root_certificate: bytes = b"",
) -> tuple[InfoHash, bytes]:
    """The torrent of a whole blob: a directory of its segments' files, in order; blocks.

    For BitTorrent clients that know nothing of segments; the blob is the files' concatenation.
    Each tracker is a tier of its own (BEP 12).
    """
    if not layout.segments:
        raise Unavailable(f"{directory.digest} is empty; there is no torrent of nothing")
    piece_length = max(segment.piece_length for segment in layout.segments)
    tree: dict[bytes, Any] = {}
    layers: dict[bytes, bytes] = {}
    for segment in layout.segments:
        layer = piece_layer(_leaves(directory, segment), piece_length)
        root = layer_root(layer, piece_length)
        tree[segment_name(directory.digest, segment.index).encode()] = _file(segment, root)
        if root != layer:
            layers[root] = layer
    info = _info(directory.path.name.encode(), tree, piece_length, root_certificate)
    content: Any = {b"info": info, b"piece layers": layers}
    if trackers:
        content[b"announce"] = trackers[0].encode()
    if len(trackers) > 1:
        content[b"announce-list"] = [[url.encode()] for url in trackers]
    return _info_hash(info), bytes(lt.bencode(content))


def torrent_from_root(root: bytes, digest: Digest, segment: Segment) -> SegmentTorrent:
    """The torrent of the segment with this Merkle root (`SegmentTorrent.root`).

    Every node can derive the rest of the info dictionary. Peers send the piece hashes (BEP 52),
    which are verified against the root. Raises `DigestMismatch` for a malformed root.
    """
    if len(root) != _HASH or not any(root):
        raise DigestMismatch(
            f"{len(root)} bytes are not the root of {digest} segment {segment.index}"
        )
    return SegmentTorrent(
        digest=digest,
        segment=segment,
        root=root,
        layer=root if pieces_of(segment) == 1 else b"",
        info_hash=_info_hash(_segment_info(digest, segment, b"", root)),
    )


def add_piece_layer(torrent: SegmentTorrent, layer: bytes) -> SegmentTorrent:
    """Add piece hashes to a `torrent_from_root`; `DigestMismatch` unless they match the root."""
    segment = torrent.segment
    if (
        len(layer) != _HASH * pieces_of(segment)
        or layer_root(layer, segment.piece_length) != torrent.root
    ):
        raise DigestMismatch(
            f"the hashes are not those of {torrent.digest} segment {segment.index}"
        )
    return replace(torrent, layer=layer)


def verify_pieces(torrent: SegmentTorrent, offset: int, data: memoryview) -> None:
    """Compare the whole pieces at ``offset`` of a segment with its layer; `DigestMismatch`."""
    size = torrent.segment.piece_length
    for number, start in enumerate(range(0, len(data), size), offset // size):
        verify_piece(torrent, number, leaf_hashes(data[start : start + size]))


def verify_piece(torrent: SegmentTorrent, number: int, leaves: list[bytes]) -> None:
    """Compare all leaf hashes of a piece with the segment's layer; `DigestMismatch`."""
    if not torrent.layer.startswith(_piece_hash(torrent.segment, leaves), _HASH * number):
        raise DigestMismatch(f"piece {number} of segment {torrent.segment.index} is wrong")


def _piece_hash(segment: Segment, leaves: list[bytes]) -> bytes:
    blocks = -(-min(segment.length, segment.piece_length) // BLOCK)
    return _root(leaves, 1 << (blocks - 1).bit_length())


def piece_edges(segment: Segment, wanted: ByteRange) -> tuple[ByteRange, ByteRange]:
    """The blocks before ``wanted`` in its first piece, and those after it in its last piece.

    Offsets count from the segment's start. A range is verified with the hashes of these blocks.
    """

    def floor(size: int) -> int:
        return wanted.start // size * size

    def ceiling(size: int) -> int:
        return min(segment.length, -(-wanted.stop // size) * size)

    piece = segment.piece_length
    return ByteRange(floor(piece), floor(BLOCK)), ByteRange(ceiling(BLOCK), ceiling(piece))


def split_leaves(edges: tuple[ByteRange, ByteRange], data: bytes) -> list[list[bytes]]:
    """The leaf hashes of each of the `piece_edges`; `DigestMismatch` if their number is wrong."""
    before, after = (-(-edge.length // BLOCK) for edge in edges)
    if len(data) != _HASH * (before + after):
        raise DigestMismatch(f"{len(data)} bytes are not the hashes of {before + after} blocks")
    leaves = _split(data)
    return [leaves[:before], leaves[before:]]


def torrent_from_piece_layer(layer: bytes, digest: Digest, segment: Segment) -> SegmentTorrent:
    """The torrent of the segment whose pieces have these hashes, 32 bytes each.

    Raises `DigestMismatch` if the number of hashes is wrong.
    """
    if len(layer) != _HASH * pieces_of(segment):
        raise DigestMismatch(
            f"{len(layer)} bytes are not the piece hashes of {digest} segment {segment.index}"
        )
    root = layer_root(layer, segment.piece_length)
    torrent = torrent_from_root(root, digest, segment)
    return replace(torrent, layer=layer)


def torrents_from_layers(layers: bytes, digest: Digest, size: int) -> list[SegmentTorrent]:
    """A blob's torrents from the piece hashes of all segments; empty if their number is wrong."""
    segments, read = layout_of(size).segments, BytesIO(layers).read
    if len(layers) != _HASH * sum(map(pieces_of, segments)):
        return []
    return [
        torrent_from_piece_layer(read(_HASH * pieces_of(segment)), digest, segment)
        for segment in segments
    ]


def pack_torrents(torrents: Sequence[SegmentTorrent]) -> bytes:
    """What is stored beside a blob: a SHA-256 checksum, then the piece hashes of all segments."""
    layers = b"".join(torrent.layer for torrent in torrents)
    return hashlib.sha256(layers).digest() + layers


def unpack_torrents(data: bytes, digest: Digest, size: int) -> list[SegmentTorrent]:
    """The opposite of `pack_torrents`; an empty list if ``data`` is damaged."""
    checksum, layers = data[:_HASH], data[_HASH:]
    if hashlib.sha256(layers).digest() != checksum:
        return []
    return torrents_from_layers(layers, digest, size)


def _info_hash(info: Any) -> InfoHash:
    """Cut to 20 bytes, as in the peer protocol (BEP 52)."""
    return InfoHash(hashlib.sha256(lt.bencode(info)).digest()[:20])


def _file(segment: Segment, root: bytes) -> dict[bytes, Any]:
    return {b"": {b"length": segment.length, b"pieces root": root}}


def _segment_info(
    digest: Digest, segment: Segment, root_certificate: bytes, root: bytes
) -> dict[bytes, Any]:
    name = segment_name(digest, segment.index).encode()
    tree = {name: _file(segment, root)}
    return _info(name, tree, segment.piece_length, root_certificate)


def _info(
    name: bytes, tree: dict[bytes, Any], piece_length: int, root_certificate: bytes
) -> dict[bytes, Any]:
    info: dict[bytes, Any] = {
        b"file tree": tree,
        b"meta version": 2,
        b"name": name,
        b"piece length": piece_length,
        b"private": 1,
    }
    if root_certificate:
        info[b"ssl-cert"] = root_certificate
    return info


class BlobHashes(Struct, frozen=True, kw_only=True):
    """The digest and the piece hashes of a file."""

    digest: Digest
    layers: bytes
    """The piece hashes of all segments, in order (`torrents_from_layers`)."""


def pieces_of(segment: Segment) -> int:
    """The number of pieces in a segment."""
    return -(-segment.length // segment.piece_length)


class BlobHasher:
    """Reads a file of ``size`` bytes from its start; iterate for the bytes of each step."""

    def __init__(self, file: BinaryIO, size: int) -> None:
        self._file = file
        self._size = size
        self._digest = hashlib.sha256()
        self._layers: list[bytes] = []

    def __iter__(self) -> Iterator[int]:
        """Hash piece by piece; `EOFError` when the file has become shorter."""
        for segment in layout_of(self._size).segments:
            for start in range(segment.start, segment.stop, segment.piece_length):
                length = min(segment.piece_length, segment.stop - start)
                piece = self._file.read(length)
                if len(piece) != length:
                    raise EOFError(f"it ended before its {self._size} bytes")
                self._digest.update(piece)
                self._layers.append(_piece_hash(segment, leaf_hashes(memoryview(piece))))
                yield length

    def result(self) -> BlobHashes:
        """The hashes, after the iteration has ended."""
        return BlobHashes(
            digest=Digest(f"sha256:{self._digest.hexdigest()}"), layers=b"".join(self._layers)
        )
