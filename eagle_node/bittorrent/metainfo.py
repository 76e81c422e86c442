"""The torrent of a blob: one file (BEP 3), private (BEP 27), the same on every node."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, Self

import libtorrent as lt
from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.window import Reading
from eagle_node.common.bencode import Value, bencode
from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import piece_size_of
from eagle_node.common.values import Digest, digest_hex

_HASH_SIZE = 20
_MAX_PIECES = 1 << 16
"""Larger blobs get longer pieces. libtorrent refuses metainfo above 10 MB."""


def piece_length_of(size: int) -> int:
    """Bytes of a torrent's pieces: a multiple of those of the blob's layout."""
    length = piece_size_of(size)
    while length * _MAX_PIECES < size:
        length *= 2
    return length


class Metainfo(Struct, frozen=True):
    """All that differs between the torrents of blobs."""

    digest: Digest
    size: int
    pieces: bytes
    """The SHA-1 of each piece."""

    @property
    def piece_length(self) -> int:
        """Bytes."""
        return piece_length_of(self.size)

    def encode(self, root_certificate: bytes = b"", trackers: Sequence[str] = ()) -> bytes:
        """Bencoded. The file is named by the hex digits of its digest.

        ``root_certificate`` (PEM) makes it an SSL torrent, which has another info-hash. Only peers
        with a certificate of that CA may join it. Each tracker is a tier of its own (BEP 12).
        """
        info: dict[bytes, Value] = {
            b"length": self.size,
            b"name": digest_hex(self.digest).encode(),
            b"piece length": self.piece_length,
            b"pieces": self.pieces,
            b"private": 1,
        }
        if root_certificate:
            info[b"ssl-cert"] = root_certificate
        content: dict[bytes, Value] = {b"info": info}
        if trackers:
            content[b"announce"] = trackers[0].encode()
        if len(trackers) > 1:
            content[b"announce-list"] = [[url.encode()] for url in trackers]
        return bencode(content)

    @classmethod
    def decode(cls, data: bytes, digest: Digest, size: int, root_certificate: bytes = b"") -> Self:
        """Take only the piece hashes from another node's metainfo.

        Raises `Unavailable`, also if it has another ``root_certificate``, as during a rotation.
        """
        try:
            content: Any = lt.bdecode(data)
            pieces = content[b"info"][b"pieces"]
        except (RuntimeError, TypeError, KeyError) as error:
            raise Unavailable(f"the metainfo of {digest} is malformed") from error
        if content[b"info"].get(b"ssl-cert", b"") != root_certificate:
            raise Unavailable(f"the metainfo of {digest} is for another primary key")
        count = -(-size // piece_length_of(size))
        if not isinstance(pieces, bytes) or len(pieces) != count * _HASH_SIZE:
            raise Unavailable(f"the metainfo of {digest} does not have {count} pieces")
        return cls(digest, size, pieces)

    @classmethod
    def of(cls, file: BlobFile) -> Self:
        """Hash a whole blob; blocks. Raises `Unavailable` if it is empty or damaged."""
        if not file.size:
            raise Unavailable(f"{file.digest} is empty; there is no torrent of nothing")
        piece_length = piece_length_of(file.size)
        buffer = memoryview(bytearray(file.buffer_size(file.range)))
        pieces = []
        piece = hashlib.sha1(usedforsecurity=False)
        with file.window.cursor(Reading.UPLOAD, file.range) as cursor:
            while cursor.unread.length:
                if not (data := file.read(cursor, buffer, 0.0)):
                    raise Unavailable(f"the piece at {cursor.offset} of {file.digest} is damaged")
                while data:
                    part = data[: piece_length - cursor.offset % piece_length]
                    piece.update(part)
                    file.window.advance(cursor, len(part))
                    data = data[len(part) :]
                    if cursor.offset % piece_length == 0 or cursor.offset == file.size:
                        pieces.append(piece.digest())
                        piece = hashlib.sha1(usedforsecurity=False)
        return cls(file.digest, file.size, b"".join(pieces))
