"""Valid values of any message type, made from its definition: a new message has some, too."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from types import ModuleType
from typing import Any

import msgspec
from msgspec import Struct, inspect

_TEXTS = ("192.0.2.7", "peer", "ab" * 16, "sha256:" + "5f" * 32, "ab" * 16 + "-1", "ab" * 20)
"""They match the common patterns. Hypothesis finds a text for any other."""


def messages_of(module: ModuleType) -> Iterator[type[Struct]]:
    """The messages that ``module`` defines and that are no part of another one."""
    classes = [each for each in vars(module).values() if isinstance(each, type)]
    kinds = [c for c in classes if issubclass(c, Struct) and c.__module__ == module.__name__]
    kinds = [kind for kind in kinds if not kind.__name__.startswith("_")]
    parts = {name for kind in kinds for name in _parts(kind)}
    return (kind for kind in kinds if kind.__name__ not in parts)


def examples(kind: Any) -> list[Any]:
    """What encoders take for values of ``kind``: every field is filled, every alternative there."""
    return _examples(inspect.type_info(kind))


def _parts(kind: type[Struct]) -> set[str]:
    return msgspec.json.schema_components([kind])[1].keys() - {kind.__name__}


def _examples(about: Any) -> list[Any]:
    match about:
        case inspect.Metadata():
            return _examples(about.type)
        case inspect.UnionType():
            return [each for kind in about.types for each in _examples(kind)]
        case inspect.StructType() | inspect.DataclassType():
            return _filled(about)
        case inspect.VarTupleType() | inspect.FrozenSetType() | inspect.ListType():
            return [[each for each in _examples(about.item_type) if each is not None]]
        case inspect.DictType():
            return [{_examples(about.key_type)[0]: _examples(about.value_type)[0]}]
        case inspect.StrType():
            long_enough = [each for each in _TEXTS if len(each) >= (about.min_length or 0)]
            fitting = [each for each in long_enough if re.search(about.pattern or "", each)]
            return fitting[:1] or [_shortest_match(about.pattern or "")]
        case inspect.TupleType():
            return [[_examples(kind)[0] for kind in about.item_types]]
        case inspect.BytesType():
            return [b"\x80".ljust(about.min_length or 1, b"\0")]
        case inspect.LiteralType():
            return [about.values[0]]
        case inspect.EnumType():
            return [next(iter(about.cls)).value]
        case inspect.IntType():
            return [max(1, about.ge or 0)]
        case inspect.FloatType():
            return [1.5]
        case inspect.BoolType():
            return [True]
        case inspect.NoneType():
            return [None]
    raise TypeError(f"no value is known for {about}")


def _shortest_match(pattern: str) -> str:
    from hypothesis import find, settings, strategies

    same = settings(database=None, derandomize=True)
    return find(strategies.from_regex(pattern), bool, settings=same)


def _filled(about: Any) -> list[Any]:
    """As many as its field with the most alternatives has."""
    columns = {field.encode_name: _examples(field.type) for field in about.fields}
    count = max(map(len, columns.values()), default=1)
    rows = zip(*(islice(cycle(column), count) for column in columns.values()), strict=True)
    tag = getattr(about, "tag", None)
    tagged = {} if tag is None else {about.tag_field: tag}
    found = [tagged | dict(zip(columns, row, strict=True)) for row in rows] or [tagged]
    return [list(each.values()) for each in found] if getattr(about, "array_like", False) else found


def changed(document: Any, values: Sequence[object]) -> Iterator[Any]:
    """``document`` with one value, at any depth, left out or replaced by one of ``values``."""
    yield from values
    if isinstance(document, dict):
        for key, value in document.items():
            yield {other: each for other, each in document.items() if other != key}
            yield from (document | {key: each} for each in changed(value, values))
    elif isinstance(document, list):
        for at, value in enumerate(document):
            yield from (
                [*document[:at], each, *document[at + 1 :]] for each in changed(value, values)
            )
