"""Finds every message, records it, and compares a message with its recording."""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from msgspec import Struct, inspect

from eagle_node.api.routes import ROUTES
from eagle_node.cluster import etcd
from eagle_node.security import join, rotation
from tests.fuzz.examples import examples
from tests.support import ROOT

_FILES = ("messages.py", "protocol.py", "schema.py", "wire.py")
"""Each struct in a file with such a name is a message."""
_ELSEWHERE = (
    *(join.Welcome, join.Refusal, rotation.StepRequest, rotation.KeyHolder),
    etcd._LeaseValue,  # noqa: SLF001
)
_BINARY = ("peer.protocol.TransferRequest",)
"""It has an encoding of its own, which `constants` records."""
_MESSAGE_PACK = ("cluster.swim.", "cluster.raft.")
_OPEN_UNIONS = {"Packet": ("message", "updates"), "Envelope": ("body",)}
"""Fields in which a node skips the kinds of messages that it does not know."""


def messages() -> dict[str, type[Struct]]:
    """All messages and documents of the API, and all structs that they hold, by name."""
    roots: list[type[Struct]] = list(_ELSEWHERE)
    for route in ROUTES:
        roots += filter(None, (route.query, route.body, route.answer))
    for path in (ROOT / "eagle_node").rglob("*.py"):
        if path.name in _FILES:
            module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
            for name, each in vars(module).items():
                is_struct = isinstance(each, type) and issubclass(each, Struct)
                if is_struct and each.__module__ == module.__name__ and not name.startswith("_"):
                    roots.append(each)
    found: dict[str, type[Struct]] = {}
    for root in roots:
        if _name(root) not in _BINARY:
            found |= {_name(each): each for each in _structs(inspect.type_info(root))}
    return found


def record() -> dict[str, Any]:
    """The recordings of all messages."""
    return {name: record_one(kind) for name, kind in messages().items()}


def record_one(kind: type[Struct]) -> dict[str, Any]:
    """Its fields, and its bytes with every field filled, once for each alternative of a union."""
    codec = _codec(kind)
    values = [codec.decode(codec.encode(each), type=kind) for each in examples(kind)]
    encoded = [codec.encode(each) for each in values]
    texts = [each.hex() if codec is msgspec.msgpack else each.decode() for each in encoded]
    return {**_shape(kind), "bytes": texts}


def incompatibilities(kind: type[Struct], recorded: Mapping[str, Any]) -> list[str]:
    """Why a node with ``kind`` and a node with the recorded message would misunderstand it."""
    now = _shape(kind)
    found = list(_changed_fields(kind, recorded["fields"], now["fields"]))
    if now["encoding"] != recorded["encoding"]:
        found.append(f"it was encoded as {recorded['encoding']}, now as {now['encoding']}")
    codec = _codec(kind)
    for text in recorded["bytes"]:
        data = bytes.fromhex(text) if codec is msgspec.msgpack else text.encode()
        try:
            again = codec.encode(codec.decode(data, type=kind))
        except msgspec.DecodeError as error:
            found.append(f"{text} cannot be read: {error}")
        else:
            if not _extends(codec.decode(again), codec.decode(data)):
                found.append(f"{text} is now written as {again!r}")
    return found


def _changed_fields(
    kind: type[Struct], old: Mapping[str, Any], new: Mapping[str, Any]
) -> Iterator[str]:
    if kind.__struct_config__.array_like and list(new)[: len(old)] != list(old):
        yield "its fields are an array, so new ones must come last"
    for name in old.keys() - new.keys():
        yield f"`{name}` is gone"
    for name, field in new.items():
        if name not in old:
            if "default" not in field:
                yield f"the new field `{name}` needs a default"
        elif name in _OPEN_UNIONS.get(kind.__name__, ()):
            continue  # The recorded bytes have each of the former alternatives.
        elif field != old[name]:
            yield f"`{name}` was {old[name]}, and is {field}"


def _extends(new: Any, old: Any) -> bool:
    """Whether ``new`` is ``old`` with more keys, or more items at the end, at any depth."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(key in new and _extends(new[key], old[key]) for key in old)
    if isinstance(old, list) and isinstance(new, list):
        return len(new) >= len(old) and all(map(_extends, new, old))
    return bool(new == old)


def _shape(kind: type[Struct]) -> dict[str, Any]:
    about = inspect.type_info(kind)
    assert isinstance(about, inspect.StructType)
    fields: dict[str, dict[str, Any]] = {}
    for field in about.fields:
        fields[field.encode_name] = {"type": _described(field.type)}
        if not field.required:
            has_factory = field.default_factory is not msgspec.NODEFAULT
            default = field.default_factory() if has_factory else field.default
            fields[field.encode_name]["default"] = _described_default(default)
    encoding = "array" if about.array_like else "object"
    if about.tag is not None:
        encoding += f" with the tag {about.tag}"
    if about.forbid_unknown_fields:
        encoding += " without unknown fields"
    return {"encoding": encoding, "fields": fields}


def _described_default(value: object) -> object:
    """A struct that has nothing but its own defaults may gain fields."""
    if isinstance(value, Struct):
        fields = msgspec.structs.fields(value)
        if not any(each.required for each in fields) and value == type(value)():
            return type(value).__name__
    return msgspec.json.decode(msgspec.json.encode(value))


def _described(about: Any) -> str:
    """A type with its bounds. A struct has only its name here, because it has its own recording."""
    match about:
        case inspect.Metadata():
            return _described(about.type)
        case inspect.StructType():
            return about.cls.__name__
        case inspect.DataclassType():
            return ", ".join(f"{each.name}: {_described(each.type)}" for each in about.fields)
        case inspect.EnumType():
            return " | ".join(repr(each.value) for each in about.cls)
        case inspect.UnionType():
            return " | ".join(sorted(map(_described, about.types)))
        case inspect.Type():
            parts = msgspec.structs.asdict(about).items()
            listed = [f"{key}={_described(each)}" for key, each in parts if each is not None]
            name = type(about).__name__.removesuffix("Type").lower()
            return f"{name}({', '.join(listed)})" if listed else name
        case tuple():
            return f"[{', '.join(map(_described, about))}]"
    return str(about)


def _structs(about: Any) -> Iterator[type[Struct]]:
    if isinstance(about, inspect.StructType):
        yield about.cls
        for field in about.fields:
            yield from _structs(field.type)
    elif isinstance(about, inspect.Type):
        yield from _structs(msgspec.structs.astuple(about))
    elif isinstance(about, tuple):
        for each in about:
            yield from _structs(each)


def _name(kind: type) -> str:
    return f"{kind.__module__.removeprefix('eagle_node.')}.{kind.__name__}"


def _codec(kind: type) -> Any:
    return msgspec.msgpack if _name(kind).startswith(_MESSAGE_PACK) else msgspec.json
