"""Sets options in a configuration file that people edit too. All other lines stay."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

Value = str | Sequence[str]


def with_options(text: str, options: Mapping[str, Value]) -> str:
    """``text``, which is valid TOML, with these top-level keys.

    A key replaces its old lines, else the comment that shows its example. Otherwise it comes first.
    """
    for name, value in options.items():
        parsed = value if isinstance(value, str) else list(value)
        expected = tomllib.loads(text) | {name: parsed}
        text = next(each for each in _candidates(text, name, parsed) if _means(each, expected))
    return text


def _candidates(text: str, name: str, value: Value) -> Iterator[str]:
    """``text`` itself, then texts that may set the key, the best first."""
    yield text
    line = f"{name} = {json.dumps(value, ensure_ascii=False)}\n"
    lines = text.splitlines(keepends=True)
    setter = re.compile(rf"""\s*["']?{re.escape(name)}["']?\s*=""")
    for start, old in enumerate(lines):
        if setter.match(old):
            for stop in range(start + 1, len(lines) + 1):
                yield "".join([*lines[:start], line, *lines[stop:]])
        elif old.startswith(f"# {name} = "):
            yield "".join([*lines[:start], line, *lines[start + 1 :]])
    yield line + text


def _means(text: str, expected: Mapping[str, object]) -> bool:
    with suppress(tomllib.TOMLDecodeError):
        return tomllib.loads(text) == expected
    return False
