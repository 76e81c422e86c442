"""The versions of the wire between nodes. ``docs/stability.md`` has the rules for a change.

Gossip packets, raft hellos, transfer requests, and the calls and responses of seeders and trackers
carry their sender's range of versions. Two nodes use the highest version that both speak. Unknown
fields and unknown kinds of messages are skipped, so a sender needs that number only for a change
that a receiver must not miss.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, get_args

import msgspec
from msgspec import Meta, Struct

from eagle_node.common.errors import Finding, Unavailable, warning
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.tasks import Clock, monotonic

Version = Annotated[int, Meta(ge=0, le=255)]
VERSIONS_HEADER = "Eagle-Wire-Versions"
"""The sender's range, as ``1-2``, in calls to trackers and in responses of trackers and seeders."""
_RANGE = re.compile(r"([0-9]{1,3})-([0-9]{1,3})")
_MAX_REPORTED = 3
_REPORTED_S = 120.0
"""A node without a common version is reported for this long after its last message."""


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


SPOKEN = Versions(1, 2)
"""Those of this node. A release speaks its own version and that of the release before it."""
FIRST = Versions(1, 1)
"""The default in gossip. It never changes."""
SPOKEN_HEADERS = {VERSIONS_HEADER: f"{SPOKEN.lowest}-{SPOKEN.highest}"}


def versions_in(headers: Mapping[str, str]) -> Versions | None:
    """The range in `VERSIONS_HEADER`. None if there is none, as from curl or a load balancer."""
    found = _RANGE.fullmatch(headers.get(VERSIONS_HEADER, ""))
    return None if found is None else Versions(int(found[1]), int(found[2]))


def common_version(caller: Versions) -> int:
    """The version in which to answer. Raises `Unavailable`, for the caller, if there is none."""
    version = SPOKEN.highest_common(caller)
    if version is None:
        raise Unavailable(
            f"the caller speaks {caller}, and the called node {SPOKEN}: upgrade the older one"
        )
    return version


def mismatch(theirs: Versions) -> str:
    """The two ranges, as the end of a sentence about a node that shares no version with this."""
    return f"speaks {theirs}, and this node {SPOKEN}"


def upgrade_advice(theirs: Versions) -> str:
    """The way out of a `mismatch`."""
    older = "this node" if theirs.highest > SPOKEN.highest else "that node"
    return f"upgrade {older}, or go back to the former release; do not skip a release"


class IncompatibleNodes:
    """The last few nodes that have no version in common with this one.

    ``consequence`` is a sentence with ``{}`` for a node, like ``seeder {} cannot be used``.
    """

    def __init__(self, consequence: str, clock: Clock = monotonic) -> None:
        self._consequence = consequence
        self._seen = ExpiringDict[str, Versions](_MAX_REPORTED, _REPORTED_S, clock=clock)

    def add(self, node: str, theirs: Versions) -> None:
        """``node`` has just sent a message with these versions."""
        self._seen[node] = theirs

    def check(self, node: str, headers: Mapping[str, str]) -> None:
        """Judge the headers of a response. Raises `Unavailable` if ``node`` is incompatible."""
        theirs = versions_in(headers)
        if theirs is None or SPOKEN.highest_common(theirs) is not None:
            self._seen.pop(node, None)
            return
        self.add(node, theirs)
        raise Unavailable(self._describe(node, theirs))

    def problems(self) -> Iterator[Finding]:
        """One warning for each node that was heard of lately."""
        for node, theirs in self._seen.items():
            yield warning("version", self._describe(node, theirs), upgrade_advice(theirs))

    def _describe(self, node: str, theirs: Versions) -> str:
        return f"{self._consequence.format(node)}: it {mismatch(theirs)}"


class _Tagged(Struct, array_like=True):
    tag: int | str


def is_unknown_kind(encoded: bytes | msgspec.Raw, union: Any) -> bool:
    """Whether a MessagePack array begins with a tag that no struct of ``union`` has."""
    try:
        tag = msgspec.msgpack.decode(encoded, type=_Tagged).tag
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return False
    return all(tag != kind.__struct_config__.tag for kind in get_args(union))
