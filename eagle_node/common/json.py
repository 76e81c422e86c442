"""JSON from other hosts, read into typed messages."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import msgspec

from eagle_node.common.text import printable

_UNUSUAL = re.compile(rb'\\[^"\\/]|[^ -~]')
"""Matches wherever a text may hold something that is not printable."""


def decode[T](body: bytes, kind: type[T], clean: Callable[[str], str] = printable) -> T:
    """Decode ``body`` as ``kind``; `ValueError` names the invalid field.

    Strings go through ``clean``, because terminals show them. Unknown keys are ignored, because
    newer nodes may add some.
    """
    # Whatever is not printable is escaped in JSON, or beyond ASCII, or the character DEL.
    may_be_unusual = b"\\" in body or not body.isascii() or b"\x7f" in body
    try:
        if may_be_unusual and _UNUSUAL.search(body):
            return msgspec.convert(_cleaned(msgspec.json.decode(body), clean), kind)
        return msgspec.json.decode(body, type=kind)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(f"{getattr(kind, '__name__', 'message')}: {error}") from error


def _cleaned(value: Any, clean: Callable[[str], str]) -> Any:
    match value:
        case str():
            return clean(value)
        case list():
            return [_cleaned(each, clean) for each in value]
        case dict():
            return {key: _cleaned(each, clean) for key, each in value.items()}
    return value
