"""Styled text, bars, braille charts and number formats.

Colour is never the only signal: states have a glyph, and parts of bars a pattern.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Sequence
from itertools import groupby
from operator import itemgetter
from typing import TypeAlias

from rich.cells import cell_len, set_cell_size

from eagle_node.api.schema import ServedFrom
from eagle_node.common.text import format_size


class Style(enum.Enum):
    """What a piece of text means; a palette gives each its colour."""

    TEXT = enum.auto()
    STRONG = enum.auto()
    MUTED = enum.auto()
    """Labels and units."""
    FAINT = enum.auto()
    """Rules and the empty part of bars: never text to be read."""
    ACCENT = enum.auto()
    GOOD = enum.auto()
    WARN = enum.auto()
    BAD = enum.auto()
    CACHE = enum.auto()
    """Bytes from the cache."""
    PEERS = enum.auto()
    """Bytes from or to other nodes."""
    REGISTRY = enum.auto()
    """Bytes from registries."""


Span: TypeAlias = tuple[str, Style]
Line: TypeAlias = tuple[Span, ...]
"""One row of cells; no newlines, tabs or control characters."""
EMPTY: Line = ()
ELLIPSIS = "…"
_EIGHTHS = " ▏▎▍▌▋▊▉█"


def line(*parts: Span | str) -> Line:
    """A line of spans; a bare string has the style of text. Control characters become ``·``."""
    spans = ((part, Style.TEXT) if isinstance(part, str) else part for part in parts)
    return tuple((_clean(text), style) for text, style in spans if text)


def join(lines: Iterable[Line], gap: str = "  ") -> Line:
    """The lines that are not empty, beside each other."""
    joined: list[Span] = []
    for each in lines:
        if each and joined:
            joined.append((gap, Style.TEXT))
        joined.extend(each)
    return tuple(joined)


def width(of: Line) -> int:
    """The width in terminal cells."""
    return sum(cell_len(text) for text, _ in of)


def fit(of: Line, cells: int, *, right: bool = False) -> Line:
    """Exactly ``cells`` cells: padded (on the left if ``right``), or cut with an ellipsis."""
    used = width(of)
    if used <= cells:
        pad: Span = (" " * (cells - used), Style.TEXT)
        return (pad, *of) if right else (*of, pad)
    kept: list[Span] = []
    room = cells - 1
    for text, style in of:
        size = cell_len(text)
        if size > room:
            kept.append((set_cell_size(text, room) if room > 0 else "", style))
            kept.append((ELLIPSIS, Style.MUTED))
            break
        kept.append((text, style))
        room -= size
    return tuple(kept) if cells > 0 else EMPTY


def spread(left: Line, right: Line, cells: int) -> Line:
    """``left`` and ``right`` at the ends of ``cells`` cells; ``left`` is cut where they meet."""
    if not right:
        return fit(left, cells)
    room = cells - width(right) - 1
    if room <= 0:
        return fit(right, cells)
    return (*fit(left, room), (" ", Style.TEXT), *right)


def middle(text: str, cells: int) -> str:
    """Shorten ``text`` to ``cells`` cells with an ellipsis in the middle."""
    if cell_len(text) <= cells:
        return text
    if cells < 5:
        return set_cell_size(text, max(0, cells - 1)) + ELLIPSIS[: max(0, cells)]
    head = (cells - 1) // 2
    tail = cells - 1 - head
    return text[:head] + ELLIPSIS + text[-tail:]


def bar(fraction: float, cells: int, style: Style) -> Line:
    """A horizontal bar filled to ``fraction``, in eighths of a cell."""
    eighths = round(min(max(fraction, 0.0), 1.0) * cells * 8)
    if fraction > 0:
        eighths = max(eighths, 1)
    full, rest = divmod(eighths, 8)
    filled = "█" * full + (_EIGHTHS[rest] if rest else "")
    return line((filled, style), ("·" * (cells - len(filled)), Style.FAINT))


def progress(fraction: float, cells: int, style: Style) -> Line:
    """A slim bar for rows of a table, in halves of a cell."""
    halves = round(min(max(fraction, 0.0), 1.0) * cells * 2)
    filled = "━" * (halves // 2) + ("╸" if halves % 2 else "")
    return line((filled, style), ("─" * (cells - len(filled)), Style.FAINT))


def stacked(parts: Sequence[tuple[int, Style, str]], cells: int) -> Line:
    """A bar of ``(amount, style, glyph)`` side by side; each amount above zero has a cell.

    The glyph tells the parts apart where colours do not.
    """
    total = sum(amount for amount, _, _ in parts)
    if total <= 0 or cells <= 0:
        return line(("·" * max(cells, 0), Style.FAINT))
    shares = [max(1, round(amount / total * cells)) if amount else 0 for amount, _, _ in parts]
    while sum(shares) > cells and max(shares) > 1:
        shares[shares.index(max(shares))] -= 1
    if sum(shares) < cells:
        shares[shares.index(max(shares))] += cells - sum(shares)
    return line(*((glyph * n, style) for (_, style, glyph), n in zip(parts, shares, strict=True)))


def served_bar(served: ServedFrom, cells: int) -> Line:
    """Where the bytes that clients got came from."""
    return stacked(_served_parts(served), cells)


def served_legend(served: ServedFrom, *, shares: bool = False) -> list[Line]:
    """The legend of `served_bar`, in bytes or, with ``shares``, in percent."""
    return [
        line(
            (glyph + " ", style),
            (percent(amount / served.total) if shares else size(amount), Style.TEXT),
            (" " + name, Style.MUTED),
        )
        for (amount, style, glyph), name in zip(
            _served_parts(served), ("cache", "peers", "registry"), strict=True
        )
    ]


def _served_parts(served: ServedFrom) -> list[tuple[int, Style, str]]:
    return [
        (served.cache, Style.CACHE, "█"),
        (served.peers, Style.PEERS, "▓"),
        (served.registry, Style.REGISTRY, "▒"),
    ]


def plain(lines: Iterable[Line]) -> str:
    """The text alone."""
    return "\n".join("".join(text for text, _ in each).rstrip() for each in lines)


def _clean(text: str) -> str:
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else "·" for char in text)


DASH = "–"
_NODE_ID = re.compile(r"[0-9a-f]{32}\Z")
_ANY_ID = re.compile(r"(?<![0-9a-f:])([0-9a-f]{8})[0-9a-f]{24}(?![0-9a-f])")
_PINNED = re.compile(r"@sha256:([0-9a-f]{12})[0-9a-f]{52}\Z")
_DIGEST = re.compile(r"\bsha256:([0-9a-f]{12})[0-9a-f]{52}\b")


def size(count: int | None) -> str:
    """``48.1 MiB``."""
    return DASH if count is None else format_size(count)


def rate(per_second: float | None) -> str:
    """``12.3 MiB/s``; a dash for none."""
    return DASH if not per_second else f"{format_size(round(per_second))}/s"


def percent(fraction: float | None) -> str:
    """``67 %``; never rounds to 0 % or 100 %."""
    if fraction is None:
        return DASH
    if 0 < fraction < 1:
        return f"{min(99, max(1, round(fraction * 100)))} %"
    return f"{round(fraction * 100)} %"


def span(seconds: float | None) -> str:
    """``42 s``, ``3 min 5 s``, ``2 h 10 min``, ``5 d 3 h``: the two largest units."""
    if seconds is None:
        return DASH
    whole = max(0, int(seconds))
    minutes, rest = divmod(whole, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    units = ((days, "d"), (hours, "h"), (minutes, "min"), (rest, "s"))
    shown = [f"{count} {unit}" for count, unit in units if count]
    return " ".join(shown[:2]) or "0 s"


def roughly(seconds: float | None) -> str:
    """A duration in one unit: ``42 s``, ``8 min``, ``3 h``, ``5 d``."""
    if seconds is None:
        return DASH
    for size, unit in ((86400, "d"), (3600, "h"), (60, "min")):
        if seconds >= 1.5 * size:
            return f"{round(seconds / size):,} {unit}"
    return f"{max(0, round(seconds))} s"


def ago(seconds: float | None) -> str:
    """``just now``, ``42 s ago``."""
    if seconds is None:
        return DASH
    return "just now" if seconds < 1.5 else f"{span(seconds)} ago"


def count(number: int, one: str, many: str | None = None) -> str:
    """``1 node``, ``1,000 nodes``."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def short_digest(digest: str) -> str:
    """The first 12 hex digits, as the runtimes show them."""
    return digest.partition(":")[2][:12] or digest[:12]


def node_name(name: str, cells: int) -> str:
    """Shorten a node name to ``cells`` cells; an id is cut to its prefix."""
    if _NODE_ID.match(name) and cells < len(name):
        return name[: min(8, cells)]
    return middle(name, cells)


def image_name(image: str, cells: int) -> str:
    """Shorten an image name to ``cells`` cells: first drop the registry, then path components."""
    image = _PINNED.sub(rf"@\1{ELLIPSIS}", image)
    if len(image) <= cells:
        return image
    parts = image.split("/")
    for first in range(1, len(parts)):
        shorter = "/".join((ELLIPSIS, *parts[first:]))
        if len(shorter) <= cells:
            return shorter
    return middle(parts[-1], cells)


def with_short_names(text: str) -> str:
    """Abbreviate the digests and node ids in ``text``."""
    return _ANY_ID.sub(r"\1", _DIGEST.sub(rf"\1{ELLIPSIS}", text))


def limit(value: str) -> str:
    """Format the value of a rate limit setting."""
    return f"{format_size(int(value)) if value.isdecimal() else value}/s"


_LEFT = (0x40, 0x44, 0x46, 0x47)
"""Dots of a cell's left half, filled from its bottom (Unicode, block U+2800)."""
_RIGHT = (0x80, 0xA0, 0xB0, 0xB8)
_BLANK = 0x2800


def area(
    values: Sequence[float], styles: Sequence[Style], *, cells: int, rows: int, top: float
) -> list[Line]:
    """``rows`` lines of ``cells`` cells, top first: the newest values at the right end.

    ``styles`` are those of the values; a cell has that of its second. ``top`` is the value that
    fills the height. A value above zero shows at least one dot.
    """
    recent, colours = list(values[-cells * 2 :]), list(styles[-cells * 2 :])
    missing = cells * 2 - len(recent)
    heights = [0] * missing + [_height(value, top, rows * 4) for value in recent]
    colours = [Style.FAINT] * missing + colours
    return [_coloured(_row(heights, rows - 1 - row), colours[1::2]) for row in range(rows)]


def nice_top(values: Sequence[float], *, minimum: float = 1024.0) -> float:
    """The scale's end for ``values``: ``minimum``, or the next 1, 2 or 5 times a power of 1024.

    The steps keep the scale from changing with every value.
    """
    highest = max(values, default=0.0)
    if highest <= minimum:
        return minimum
    unit = 1024.0
    while unit * 1000 < highest:
        unit *= 1024
    for step in (1, 2, 5, 10, 20, 50, 100, 200, 500):
        if unit * step >= highest:
            return unit * step
    return unit * 1024


def _coloured(cells: str, styles: Sequence[Style]) -> Line:
    """A span for each run of one style."""
    runs = groupby(zip(cells, styles, strict=True), key=itemgetter(1))
    return line(*(("".join(cell for cell, _ in run), style) for style, run in runs))


def _height(value: float, top: float, dots: int) -> int:
    if value <= 0 or top <= 0:
        return 0
    return max(1, min(dots, round(value / top * dots)))


def _row(heights: Sequence[int], above: int) -> str:
    """The cells of the row that has ``above`` rows below it."""
    chars = []
    for left, right in zip(heights[::2], heights[1::2], strict=True):
        code = _BLANK
        if (dots := min(4, left - above * 4)) > 0:
            code |= _LEFT[dots - 1]
        if (dots := min(4, right - above * 4)) > 0:
            code |= _RIGHT[dots - 1]
        chars.append(chr(code))
    return "".join(chars)
