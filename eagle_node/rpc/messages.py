"""The messages as Python values, and the keys of the call metadata.

Credentials go in the metadata, because protobuf messages print all of their fields.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from eagle_node.common.values import NodeId, parse_digest
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.files import FileDigest
from eagle_node.registry.names import BlobRef
from eagle_node.rpc.schema import message

AUTHORIZATION = "authorization-bin"
NODE_ID = "node-id"
REQUEST_ID = "request-id"


class FetchRequest(Struct, frozen=True, kw_only=True):
    """A node's request for a blob's metainfo."""

    blob: BlobRef
    credentials: Credentials
    """Only credentials that the seeder may see."""
    urgent_segments: Sequence[int] = ()
    """Segments to fetch first."""
    only_urgent: bool = False
    """Whether only ``urgent_segments`` are requested.

    The stream then stays open until the download ends or the caller cancels it.
    """


class LayoutEvent(Struct, frozen=True, kw_only=True):
    """The blob's size, before any of its segments."""

    size: int
    version: int
    """The segment layout that indexes refer to."""
    bittorrent_port: int = 0
    """The seeder's BitTorrent port; 0 if unknown."""
    http_port: int = 0
    """The seeder's HTTP port; 0 if unknown."""
    is_http_only: bool = False
    """Whether the blob is in containerd's content store, which libtorrent cannot read."""
    age_ms: int = 0
    """The age of the client's permission."""
    node_id: str = ""
    """The seeder."""


class SegmentEvent(Struct, frozen=True, kw_only=True):
    """The seeder is seeding a segment."""

    index: int
    root: bytes
    """The root of its hash tree, 32 bytes (BEP 52). It determines the info dictionary."""


class InlineEvent(Struct, frozen=True, kw_only=True):
    """A whole small blob, instead of layout and segments."""

    data: bytes
    age_ms: int = 0
    """The age of the client's permission."""


class HeartbeatEvent(Struct, frozen=True, kw_only=True):
    """The seeder is alive though no segment is ready."""

    received: int
    """Bytes of the blob that are at the seeder."""
    queued: bool = False
    """Whether the download is queued behind others that make progress."""


FetchReply = LayoutEvent | SegmentEvent | InlineEvent | HeartbeatEvent
ResolveFileReply = HeartbeatEvent | FileDigest
"""Heartbeats come first, the digest last."""
_EVENTS: Mapping[str, type[Struct]] = {
    "layout": LayoutEvent,
    "segment": SegmentEvent,
    "inline": InlineEvent,
    "heartbeat": HeartbeatEvent,
    "file_digest": FileDigest,
}
"""The class for each ``oneof`` field. Class and message have the same fields."""


class RootsReply(Struct, frozen=True, kw_only=True):
    """The segments of a blob that a seeder has."""

    roots: Mapping[int, bytes]
    """The root of each segment's hash tree, by the segment's index."""
    node_id: NodeId
    """The seeder."""


def message_of(name: str, event: FetchReply | ResolveFileReply) -> Any:
    """The protobuf reply ``name`` that contains ``event``."""
    field = next(field for field, kind in _EVENTS.items() if isinstance(event, kind))
    values = {each: getattr(event, each) for each in event.__struct_fields__}
    return message(name, **{field: values})


def event_of(reply: Any) -> Any:
    """The event in a reply; None for one that only newer releases know."""
    field = reply.WhichOneof("event")
    if field is None:
        return None
    kind, found = _EVENTS[field], getattr(reply, field)
    if field == "file_digest":
        parse_digest(found.digest)
    return kind(**{each: getattr(found, each) for each in kind.__struct_fields__})
