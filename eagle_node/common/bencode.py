"""Bencoding (BEP 3). libtorrent has an encoder too, but a tracker runs without that library."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

type Value = int | bytes | Sequence[Value] | Mapping[bytes, Value]


def bencode(value: Value) -> bytes:
    """The one encoding of ``value``: the keys of a dictionary are sorted."""
    if isinstance(value, int):
        return b"i%de" % value
    if isinstance(value, bytes):
        return b"%d:%b" % (len(value), value)
    if isinstance(value, Mapping):
        return b"d%be" % b"".join(bencode(key) + bencode(value[key]) for key in sorted(value))
    return b"l%be" % b"".join(map(bencode, value))
