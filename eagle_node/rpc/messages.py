"""The contract ``metainfo.proto``: its messages with their limits, and their Python values.

The protobuf package has no compiler, and protoc's modules refuse any older protobuf version. So
this module parses the small subset that the file uses. A test compares the result with protoc's.

Credentials go in the metadata, because protobuf messages print all of their fields.

An error travels as a gRPC status, which any client understands. Its trailer (``metainfo.Error``)
lets a node raise the seeder's error with all its fields.
"""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import asdict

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
from eagle_node.security.trust import from_anybody

if TYPE_CHECKING:
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

AUTHORIZATION = "authorization-bin"
NODE_ID = "node-id"
REQUEST_ID = "request-id"
TRAILER = "eagle-error-bin"
"""Keys of the call metadata. gRPC carries those that end in ``-bin`` as bytes."""
MAX_AGE_MS = (1 << 64) - 1
"""The age of a permission that has expired: the largest value of the uint64 field."""
_FILE = "metainfo.proto"
_PACKAGE = "metainfo"
_MAX_LENGTH = {
    "accept": 8 << 10,
    "body": 4 << 20,
    "challenge": 4_000,
    "code": 255,
    "data": 1 << 20,
    "digest": 71,
    "kind": 64,
    "media_type": 255,
    "metainfo": 64 << 20,
    "node_id": 64,
    "url_path": 4 << 10,
    "reference": 255,
    "registry": 300,
    "repository": 255,
    "retry_after": 255,
    "root": 32,
    "url": 4 << 10,
    "warnings": 258,
}
"""The maximum length of string and bytes fields, by field name."""
_MAX_COUNT = {
    "accept": 64,
    "blobs": 256,
    "segments": 17_000,
    "urgent_segments": 16_384,
    "warnings": 4,
}
"""The maximum number of values of repeated fields."""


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


@from_anybody("size", "version", "bittorrent_port", "http_port", "is_http_only", "node_id")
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
    age_ms: int = MAX_AGE_MS
    """The age of the client's permission."""
    node_id: str = ""
    """The seeder."""


@from_anybody("index", "root")
class SegmentEvent(Struct, frozen=True, kw_only=True):
    """The seeder is seeding a segment."""

    index: int
    root: bytes
    """The root of its hash tree, 32 bytes (BEP 52). It determines the info dictionary."""


@from_anybody("data")
class InlineEvent(Struct, frozen=True, kw_only=True):
    """A whole small blob, instead of layout and segments."""

    data: bytes
    age_ms: int = MAX_AGE_MS
    """The age of the client's permission."""


@from_anybody("received", "queued")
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


def event_fields(event: FetchReply | ResolveFileReply) -> dict[str, Any]:
    """The fields of the reply that contains ``event``."""
    return {name: asdict(event) for name, kind in _EVENTS.items() if isinstance(event, kind)}


def event_of(reply: Any) -> Any:
    """The event in a reply; None for one that only newer releases know."""
    field = reply.WhichOneof("event")
    if field is None:
        return None
    kind, found = _EVENTS[field], getattr(reply, field)
    if field == "file_digest":
        parse_digest(found.digest)
    return kind(**{each: getattr(found, each) for each in kind.__struct_fields__})


class Method(Struct, frozen=True):
    """A method of the contract, and the names of its messages."""

    path: str
    request: str
    reply: str
    streams: bool
    """Whether there are many replies."""


def message(name: str, **fields: Any) -> Any:
    """A new protobuf message; `ValueError` for a value that its field cannot hold."""
    return _classes()[f"{_PACKAGE}.{name}"](**fields)


def serialized(proto: Any) -> bytes:
    """Serialize a message. Raises `Unavailable` if it exceeds the receiver's limits."""
    try:
        _check(proto)
    except ValueError as error:
        raise Unavailable(f"message exceeds the limits of other nodes: {error}") from error
    return bytes(proto.SerializeToString())


def parsed(name: str, data: bytes) -> Any:
    """Parse a message. Raises `ValueError` if it is malformed or exceeds the limits."""
    from google.protobuf.message import DecodeError

    found = message(name)
    try:
        found.ParseFromString(data)
    except DecodeError as error:
        raise ValueError(f"{len(data)} bytes are not a {_PACKAGE}.{name}: {error}") from error
    _check(found)
    return found


def _check(proto: Any) -> None:
    """Raise `ValueError` for a field that is longer than it may be."""
    for field, value in proto.ListFields():
        name = field.name
        if name in _MAX_COUNT and len(value) > _MAX_COUNT[name]:
            raise ValueError(f"{name}: more than {_MAX_COUNT[name]} values")
        for each in value if name in _MAX_COUNT else (value,):
            if field.message_type is not None:
                _check(each)
            elif name in _MAX_LENGTH and len(each) > _MAX_LENGTH[name]:
                raise ValueError(f"{name}: longer than {_MAX_LENGTH[name]}")


def _lines() -> Iterator[list[str]]:
    """The words of each line of the contract."""
    source = pkgutil.get_data(__name__, _FILE)  # in a zipapp there is no file to open
    assert source is not None, f"{_FILE} was not installed"
    for line in source.decode().splitlines():
        yield re.findall(r"[\w=}]+", line.partition("//")[0])


def file_descriptor() -> FileDescriptorProto:
    """The contract's messages as protobuf's own description of a file."""
    from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

    file = FileDescriptorProto(name=_FILE, package=_PACKAGE, syntax="proto3")
    in_oneof = False
    for words in _lines():
        match words:
            case ["message", name]:
                described = file.message_type.add(name=name)
            case ["oneof", name]:
                described.oneof_decl.add(name=name)
                in_oneof = True
            case ["}"]:
                in_oneof = False
            case [*repeated, kind, name, "=", number]:
                field = described.field.add(name=name, number=int(number))
                field.label = Field.LABEL_REPEATED if repeated else Field.LABEL_OPTIONAL
                if in_oneof:
                    field.oneof_index = 0
                if kind.islower():
                    field.type = Field.Type.Value(f"TYPE_{kind.upper()}")
                else:
                    field.type, field.type_name = Field.TYPE_MESSAGE, f".{_PACKAGE}.{kind}"
    return file


@cache
def methods() -> Mapping[str, Method]:
    """All methods by their names, which no two services share.

    This does not import protobuf, which takes longer than the rest of a server's start.
    """
    found, service = {}, ""
    for words in _lines():
        match words:
            case ["service", name]:
                service = name
            case ["rpc", name, request, "returns", *stream, reply, "}"]:
                path = f"/{_PACKAGE}.{service}/{name}"
                found[name] = Method(path, request, reply, bool(stream))
    return found


@cache
def _classes() -> dict[str, Any]:
    """The message classes, in a private pool so that they do not conflict with generated code."""
    from google.protobuf.descriptor_pool import DescriptorPool
    from google.protobuf.message_factory import GetMessageClassesForFiles

    pool = DescriptorPool()
    pool.Add(file_descriptor())
    return GetMessageClassesForFiles([_FILE], pool)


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
}
"""Error classes and their statuses, subclasses first."""
_BARE_DENIED = {
    "UNAUTHENTICATED": (401, "UNAUTHORIZED"),
    "PERMISSION_DENIED": (403, "DENIED"),
    "NOT_FOUND": (404, "BLOB_UNKNOWN"),
    "INVALID_ARGUMENT": (400, "UNSUPPORTED"),
}
"""The meaning of statuses without a trailer, as other implementations send them."""


def encode_error(error: EagleError) -> tuple[str, str, bytes]:
    """The name of the gRPC status, the text, and the value of `TRAILER`."""
    http = getattr(error, "status", None)
    if http is None:
        known = ((kind, status) for kind, (cls, status) in _KINDS.items() if isinstance(error, cls))
        kind, status = next(known, ("other", "UNKNOWN"))
        trailer = message("Error", kind=kind)
    else:
        status = "INVALID_ARGUMENT"  # BadName
        if isinstance(error, Denied):
            other = "UNAVAILABLE" if http >= 500 else "FAILED_PRECONDITION"
            status = _DENIED_STATUS.get(http, other)
        trailer = message("Error", kind="denied", status=http)
        for name in ("code", "challenge", "retry_after"):
            text = _unicode(getattr(error, name, None) or "")
            if len(text) <= _MAX_LENGTH[name]:  # a truncated challenge would be wrong
                setattr(trailer, name, text)
    return status, _unicode(str(error)[:_MAX_MESSAGE_LENGTH]), serialized(trailer)


def decode_error(status: str, text: str, trailer: bytes) -> EagleError:
    """The error that `encode_error` was given, or what a status without a trailer means.

    Classes outside `common.errors` become `Denied` if they have an HTTP status, and otherwise
    `Unavailable`.
    """
    try:
        detail = parsed("Error", trailer)
    except ValueError:
        detail = message("Error")
    if detail.kind == "denied" and 400 <= detail.status <= 599:
        return Denied(
            text,
            status=detail.status,
            code=detail.code,
            challenge=detail.challenge or None,
            retry_after=detail.retry_after or None,
        )
    if detail.kind in _KINDS:
        return _KINDS[detail.kind][0](text)
    if not detail.kind and status in _BARE_DENIED:
        http, code = _BARE_DENIED[status]
        return Denied(text, status=http, code=code)
    return (DigestMismatch if status == "DATA_LOSS" else Unavailable)(text)


def _unicode(text: str) -> str:
    return text.encode(errors="replace").decode()
