"""Message classes of ``metainfo.proto``, made from the file itself when first used.

The protobuf package has no compiler, and protoc's modules refuse any older protobuf version. So
this module parses the small subset that the file uses. A test compares the result with protoc's.
"""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from eagle_node.common.errors import Unavailable

if TYPE_CHECKING:
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

_FILE = "metainfo.proto"
_PACKAGE = "metainfo"

MAX_LENGTH = {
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
            elif name in MAX_LENGTH and len(each) > MAX_LENGTH[name]:
                raise ValueError(f"{name}: longer than {MAX_LENGTH[name]}")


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
