"""The versions of the wire between nodes. ``docs/stability.md`` has the rules for a change.

Gossip packets, raft hellos, calls and transfer requests carry their sender's range of versions. Two
nodes use the highest version that both speak. Unknown fields and unknown kinds of messages are
skipped, so a sender needs that number only for a change that a receiver must not miss.
"""

from __future__ import annotations

from typing import Annotated, Any, get_args

import msgspec
from msgspec import Meta, Struct

Version = Annotated[int, Meta(ge=0, le=255)]


class Versions(Struct, frozen=True, array_like=True, gc=False):
    """The versions that a node speaks. `common.layout` and `cache.hashes` are part of a version."""

    lowest: Version
    highest: Version

    def __str__(self) -> str:
        if self.lowest == self.highest:
            return f"wire version {self.lowest}"
        return f"wire versions {self.lowest} to {self.highest}"

    def highest_common(self, other: Versions) -> int | None:
        """The version that two nodes use; None if they have none in common."""
        highest = min(self.highest, other.highest)
        return highest if highest >= max(self.lowest, other.lowest) else None


SPOKEN = Versions(1, 1)
"""Those of this node. A release speaks its own version and that of the release before it."""
FIRST = Versions(1, 1)
"""The default in gossip. It never changes."""


def mismatch(theirs: Versions) -> str:
    """The two ranges, as the end of a sentence about a node that shares no version with this."""
    return f"speaks {theirs}, and this node {SPOKEN}"


def upgrade_advice(theirs: Versions) -> str:
    """The way out of a `mismatch`."""
    older = "this node" if theirs.highest > SPOKEN.highest else "that node"
    return f"upgrade {older}, or go back to the former release; do not skip a release"


class _Tagged(Struct, array_like=True):
    tag: int | str


def is_unknown_kind(encoded: bytes | msgspec.Raw, union: Any) -> bool:
    """Whether a MessagePack array begins with a tag that no struct of ``union`` has."""
    try:
        tag = msgspec.msgpack.decode(encoded, type=_Tagged).tag
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return False
    return all(tag != kind.__struct_config__.tag for kind in get_args(union))
