"""Sets options in a configuration file that people may edit too. All other lines stay."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress


def with_options(text: str, options: Mapping[str, object]) -> str:
    """``text``, which is valid TOML, with these top-level keys. None removes a key.

    A key replaces its old lines, else the comment that shows its example. Otherwise it is appended,
    or comes first if the file has a table. If it was written as tables, comments are lost.
    """
    for name, value in options.items():
        line = "" if value is None else f"{name} = {toml_value(value)}\n"
        expected = {key: each for key, each in tomllib.loads(text).items() if key != name}
        expected |= tomllib.loads(line)
        rewritten = "".join(f"{key} = {toml_value(each)}\n" for key, each in expected.items())
        candidates = _candidates(text, name, line)
        text = next((each for each in candidates if _means(each, expected)), rewritten)
    return text


def toml_value(value: object) -> str:
    """``value`` in one line. Tables are inline, so a key that follows does not fall into them."""
    if isinstance(value, Mapping):
        pairs = (f"{_key(key)} = {toml_value(each)}" for key, each in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    return json.dumps(value, ensure_ascii=False, default=str)


def _key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else toml_value(name)


def _candidates(text: str, name: str, line: str) -> Iterator[str]:
    """``text`` itself, then texts that may have ``line`` for the key, the best first."""
    yield text
    lines = text.splitlines(keepends=True)
    setter = re.compile(rf"""\s*["']?{re.escape(name)}["']?\s*=""")
    for start, old in enumerate(lines):
        if setter.match(old):
            for stop in range(start + 1, len(lines) + 1):
                yield "".join([*lines[:start], line, *lines[stop:]])
        elif old.startswith(f"# {name} = "):
            yield "".join([*lines[:start], line, *lines[start + 1 :]])
    if text.endswith("\n"):
        yield text + line
    yield line + text


def _means(text: str, expected: Mapping[str, object]) -> bool:
    with suppress(tomllib.TOMLDecodeError):
        return tomllib.loads(text) == expected
    return False
