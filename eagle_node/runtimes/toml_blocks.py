"""Marked blocks in TOML and YAML files that others write too.

A block is the lines between two marker comments. It may replace one existing line, which it keeps
as a comment. Removing the block restores the original bytes, even after other parts of the file
have changed.
"""

from __future__ import annotations

import io
import json
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from msgspec import Struct

from eagle_node.runtimes.system_files import Change, HostFiles, MirrorError, Runtime

BEGIN = (
    "# >>> eagle-node mirror: from here to the end mark; `eagle-node mirror uninstall` removes it"
)
END = "# <<< eagle-node mirror"
_NEW = " [new file]"
"""Marks a file that was created for the block, and is deleted with it."""
_OPEN = " [no newline]"
"""The line before, or the kept one, was the last and had no newline."""
_KEPT = "# was: "

Document = dict[str, Any]


class Block(Struct, frozen=True):
    """Lines of ours and where they go."""

    line: int
    """Index of the line that they are put before; the number of lines: after all."""
    body: Sequence[str]
    replaces: bool = False
    """Whether the block replaces the line at `line`."""


def parse(content: bytes | None, path: str) -> Document:
    """Parse TOML; a missing file is empty. `MirrorError` names the file and line."""
    try:
        return tomllib.loads((content or b"").decode())
    except (ValueError, RecursionError) as error:
        raise MirrorError(f"{path} is not TOML ({error}); fix it first") from error


def table(document: Mapping[str, Any], *keys: str) -> Document:
    """The table below ``keys``; empty if there is none."""
    for key in keys:
        document = found if isinstance(found := document.get(key), dict) else {}
    return dict(document)


def strings(value: object) -> list[str]:
    """A string, or the strings of a list."""
    values = value if isinstance(value, list) else [value]
    return [each for each in values if isinstance(each, str)]


def quoted(value: object) -> str:
    """A string, or lists of them, in TOML or YAML."""
    return json.dumps(value, ensure_ascii=False)


def split(content: bytes | None) -> list[str]:
    """Lines with their newlines (only ``\\n`` ends one: TOML allows ``\\r`` before it)."""
    return [line.decode(errors="surrogateescape") for line in io.BytesIO(content or b"")]


def _joined(lines: Iterable[str]) -> bytes:
    return "".join(lines).encode(errors="surrogateescape")


def inserted(content: bytes, block: Block) -> bytes:
    """``content`` with ``block`` between the markers. A replaced line is kept as a comment."""
    lines = split(content)
    before, after = lines[: block.line], lines[block.line :]
    kept = [_KEPT + after.pop(0)] if block.replaces else []
    last = kept or before
    is_open = bool(last) and not last[-1].endswith("\n")
    if is_open:
        last[-1] += "\n"
    body = [f"{line}\n" for line in (*block.body, END)]
    return _joined([*before, f"{BEGIN}{_OPEN if is_open else ''}\n", *kept, *body, *after])


def appended(content: bytes | None, body: Sequence[str]) -> bytes:
    """``content`` with a block at its end; without content, a new file."""
    if content is None:
        return _joined(f"{line}\n" for line in (BEGIN + _NEW, *body, END))
    return inserted(content, Block(len(split(content)), body))


def merged(content: bytes, blocks: Iterable[Block], expected: Document) -> bytes | None:
    """``content`` with the first block that makes it parse as ``expected``; None if none does."""
    for block in blocks:
        with suppress(tomllib.TOMLDecodeError):
            if tomllib.loads((candidate := inserted(content, block)).decode()) == expected:
                return candidate
    return None


def original(files: HostFiles, path: str) -> bytes | None:
    """A file without our blocks; None if it is missing, or was made for one and has nothing else.

    Raises `MirrorError` if an end mark is missing.
    """
    content = files.read(path)
    kept: list[str] = []
    begin = 0  # line number of the block that is being read; 0: none
    flags = ""  # of that block
    is_new = content is None
    open_end = -1
    for number, line in enumerate(split(content), 1):
        if line.startswith(BEGIN):
            if begin:
                break
            begin = number
            flags = line.rstrip("\r\n").removeprefix(BEGIN)
            is_new |= flags == _NEW
        elif not begin:
            kept.append(line)
        elif line.startswith(_KEPT):
            kept.append(line.removeprefix(_KEPT))
        elif line.startswith(END):
            begin = 0
            if flags == _OPEN:
                open_end = len(kept)
    if begin:
        raise MirrorError(
            f"{path}, line {begin}: the block of eagle-node mirror has no end mark; put the line "
            f"{END!r} after it, or take the block out by hand"
        )
    if kept and open_end == len(kept):  # nobody has written after us
        kept[-1] = kept[-1].removesuffix("\n")
    return _joined(kept) or (None if is_new else b"")


def change(files: HostFiles, path: str, runtime: Runtime | None, after: bytes | None) -> Change:
    """The change of ``path`` from its current content to ``after``; None deletes the file."""
    return Change(path, runtime, files.read(path), original(files, path), after)


def headers(lines: Sequence[str]) -> Iterator[tuple[int, Document]]:
    """The lines that look like table headers, each parsed on its own."""
    for number, line in enumerate(lines):
        if line.lstrip().startswith("["):
            with suppress(tomllib.TOMLDecodeError):
                yield number, tomllib.loads(line.strip())


def blocks_before(lines: Sequence[str], number: int, body: Sequence[str]) -> list[Block]:
    """Blocks before line ``number``: above its comment, then below it."""
    top = number
    while top and lines[top - 1].lstrip().startswith("#") and not lines[top - 1].startswith(END):
        top -= 1
    return [Block(top, body), Block(number, body)]


def indent_of(line: str) -> str:
    """The spaces and tabs at the start of ``line``."""
    return line[: len(line) - len(line.lstrip(" \t"))]
