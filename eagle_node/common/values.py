"""Digests, ids, rendezvous hashing and a bounded dictionary.

Only sha256 digests name blobs that are cached and shared. Content with a digest of another
registered algorithm (sha512) is passed on.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import NewType

from eagle_node.common.errors import BadDigest

Digest = NewType("Digest", str)
"""``sha256:`` and 64 lower-case hex digits."""
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}\Z")
_GRAMMAR = re.compile(r"[a-z0-9]+(?:[.+_-][a-z0-9]+)*:[a-zA-Z0-9=_-]+\Z")


def parse_digest(text: str) -> Digest:
    """Validate a sha256 digest. Raises `BadDigest`."""
    if _DIGEST.match(text):
        return Digest(text)
    if is_of_other_algorithm(text):
        raise BadDigest(f"digest algorithm of {text[:80]!r} is not supported here (only sha256 is)")
    raise BadDigest(f"{text[:80]!r} is not a digest: expected sha256: and 64 lower-case hex digits")


def looks_like_digest(text: str) -> bool:
    """Whether ``text`` is meant as a digest (any algorithm), not as a tag: tags hold no colon."""
    return ":" in text


def is_of_other_algorithm(text: str) -> bool:
    """Whether ``text`` is a digest that `parse_digest` refuses for its algorithm alone."""
    return bool(_GRAMMAR.match(text)) and not text.startswith("sha256:")


def digest_hex(digest: Digest) -> str:
    """The 64 hex digits after ``sha256:``."""
    return digest[7:]


def digest_of(data: bytes) -> Digest:
    """The SHA-256 of ``data`` in OCI's form, ``sha256:`` and hex digits."""
    return Digest("sha256:" + hashlib.sha256(data).hexdigest())


NodeId = NewType("NodeId", str)
"""32 random hex digits, one id per data directory."""
InfoHash = NewType("InfoHash", bytes)
"""20 bytes: a v2 info-hash cut to the length that announces carry (BEP 52)."""

Origin = NewType("Origin", str)
"""Where bytes of a blob came from: a registry's name, or the hashed URL of a file of a server."""
UNKNOWN = Origin("")
"""An origin that authorizes no client."""
IMPORTED = Origin("imported:")
"""The origin of the blobs that an operator has imported. No registry has such a name."""


def new_node_id() -> NodeId:
    """A random id of 128 bits; the caller stores it."""
    return NodeId(secrets.token_hex(16))


def rendezvous[T](key: str, nodes: Iterable[T], *, name: Callable[[T], str] = str) -> list[T]:
    """Sort ``nodes`` by rendezvous hash: the owner of ``key`` first, then its fallbacks.

    A node's weight is SHA-256(key, NUL, name) as a big-endian number, the highest first. Depends on
    the set of names only, not on their order; ``key`` must hold no NUL.
    """

    def weight(node: T) -> tuple[bytes, str]:
        text = name(node)
        return hashlib.sha256(f"{key}\0{text}".encode()).digest(), text

    return sorted(nodes, key=weight, reverse=True)


class BoundedDict[T, V](OrderedDict[T, V]):
    """A mapping of up to ``max_size`` entries that evicts the oldest write.

    Call ``move_to_end`` on reads to make it an LRU cache.
    """

    def __init__(self, max_size: int) -> None:
        super().__init__()
        self._max_size = max_size

    def __setitem__(self, key: T, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        while len(self) > self._max_size:
            self.popitem(last=False)


def short_digest(digest: Digest) -> str:
    """The first twelve hex digits, for messages and the names of tasks."""
    return digest_hex(digest)[:12]
