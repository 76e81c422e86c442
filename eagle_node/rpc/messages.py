"""The messages and errors as Python values, and the keys of the call metadata.

Credentials go in the metadata, because protobuf messages print all of their fields.

An error travels as a gRPC status, which any client understands. Its trailer (``metainfo.Error``)
lets a node raise the seeder's error with all its fields.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    NoResponse,
    NoSpace,
    Unavailable,
    Unverifiable,
)
from eagle_node.common.values import NodeId, parse_digest
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.files import FileDigest
from eagle_node.registry.names import BlobRef
from eagle_node.rpc.schema import MAX_LENGTH, message, parsed, serialized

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


TRAILER = "eagle-error-bin"
"""Key of the trailer; gRPC carries keys that end in ``-bin`` as bytes."""

_MAX_MESSAGE_LENGTH = 1000
"""Characters of an error's text that are sent: gRPC bounds it together with the trailer."""
_DENIED_STATUS = {
    401: "UNAUTHENTICATED",
    403: "PERMISSION_DENIED",
    404: "NOT_FOUND",
    416: "OUT_OF_RANGE",
    429: "RESOURCE_EXHAUSTED",
}
_KINDS: dict[str, tuple[type[EagleError], str]] = {
    "bad-digest": (BadDigest, "INVALID_ARGUMENT"),
    "no-space": (NoSpace, "RESOURCE_EXHAUSTED"),
    "silent": (NoResponse, "UNAVAILABLE"),
    "unverifiable": (Unverifiable, "FAILED_PRECONDITION"),
    "wrong-content": (DigestMismatch, "DATA_LOSS"),
    "unavailable": (Unavailable, "UNAVAILABLE"),
    "other": (EagleError, "UNKNOWN"),
}
"""Error classes and their statuses, subclasses first."""
_BARE_DENIED = {
    "UNAUTHENTICATED": (401, "UNAUTHORIZED"),
    "PERMISSION_DENIED": (403, "DENIED"),
    "NOT_FOUND": (404, "BLOB_UNKNOWN"),
    "INVALID_ARGUMENT": (400, "UNSUPPORTED"),
}
"""The meaning of statuses without a trailer, as other implementations send them."""


class RpcStatus(Struct, frozen=True, kw_only=True):
    """How a call failed."""

    status: str
    """Name of a gRPC status code."""
    message: str
    trailer: bytes
    """Value of `TRAILER`; empty: none."""


def encode_error(error: EagleError) -> RpcStatus:
    """Encode ``error``. An error with an HTTP status is decoded as `Denied`."""
    http = getattr(error, "status", None)
    if http is None:
        kind, status = next(
            (kind, status) for kind, (cls, status) in _KINDS.items() if isinstance(error, cls)
        )
        trailer = message("Error", kind=kind)
    else:
        status = "INVALID_ARGUMENT"  # BadName
        if isinstance(error, Denied):
            other = "UNAVAILABLE" if http >= 500 else "FAILED_PRECONDITION"
            status = _DENIED_STATUS.get(http, other)
        trailer = message("Error", kind="denied", status=http)
        for name in ("code", "challenge", "retry_after"):
            text = _unicode(getattr(error, name, None) or "")
            if len(text) <= MAX_LENGTH[name]:  # a truncated challenge would be wrong
                setattr(trailer, name, text)
    return RpcStatus(
        status=status,
        message=_unicode(str(error)[:_MAX_MESSAGE_LENGTH]),
        trailer=serialized(trailer),
    )


def decode_error(failed: RpcStatus) -> EagleError:
    """The error that `encode_error` was given, or what the bare status means.

    Classes outside `common.errors` become `Denied` if they have an HTTP status, and otherwise
    `Unavailable`.
    """
    try:
        detail = parsed("Error", failed.trailer)
    except ValueError:
        detail = message("Error")
    if detail.kind == "denied" and 400 <= detail.status <= 599:
        return Denied(
            failed.message,
            status=detail.status,
            code=detail.code,
            challenge=detail.challenge or None,
            retry_after=detail.retry_after or None,
        )
    if detail.kind in _KINDS and detail.kind != "other":
        return _KINDS[detail.kind][0](failed.message)
    if not detail.kind and failed.status in _BARE_DENIED:
        status, code = _BARE_DENIED[failed.status]
        return Denied(failed.message, status=status, code=code)
    return (DigestMismatch if failed.status == "DATA_LOSS" else Unavailable)(failed.message)


def _unicode(text: str) -> str:
    return text.encode(errors="replace").decode()
