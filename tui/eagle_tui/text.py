"""Styled lines, bars, braille charts and number formats.

Colour is never the only signal: states have a glyph, and parts of bars a pattern.
"""

from __future__ import annotations

import enum
import os
import re
from collections.abc import Iterable, Sequence
from itertools import chain, groupby
from operator import itemgetter
from textwrap import wrap

from rich.cells import cell_len, set_cell_size

from eagle_node.api.schema import ClusterSummary, ServedFrom
from eagle_node.common.text import format_size

RESTRICTED = (
    "names and changes need the node's user, or its --config"
    if os.geteuid() == 0
    else "names of images and models, and all changes, need root: use sudo"
)
"""The hint for a user who gets only the node's summary, as root does at a plain user's node."""
NEEDS_ROOT = "not shown: this needs root"
"""In place of a list that such a user does not get."""


class Style(enum.Enum):
    """What a text means; a palette gives each style its colour."""

    TEXT = enum.auto()
    STRONG = enum.auto()
    MUTED = enum.auto()
    """Labels and units."""
    FAINT = enum.auto()
    """Rules and the empty part of bars: never text to be read."""
    ACCENT = enum.auto()
    SELECTED = enum.auto()
    """The tab of the visible page."""
    GOOD = enum.auto()
    WARN = enum.auto()
    BAD = enum.auto()
    REGISTRY = enum.auto()
    """This and the next two are the sources of bytes."""
    PEERS = ACCENT
    CACHE = GOOD

    def __call__(self, text: str) -> Line:
        """``text`` in this style. Control characters become ``·``."""
        if not text.isprintable():
            text = "".join(char if char.isprintable() else "·" for char in text)
        return ((text, self),) if text else ()


Line = tuple[tuple[str, Style], ...]
"""One row of terminal cells, as spans of one style; ``+`` concatenates lines."""
DASH = "–"
ELLIPSIS = "…"
BORDER_CELLS = 4
BORDER_ROWS = 2
"""What a `panel` adds to the width and the height of its content."""


def line(*parts: Line | str) -> Line:
    """The concatenation of ``parts``; a string gets `Style.TEXT`."""
    return tuple(chain(*(Style.TEXT(part) if isinstance(part, str) else part for part in parts)))


def join(lines: Iterable[Line], gap: str = "  ") -> Line:
    """The lines that are not empty, beside each other."""
    joined: Line = ()
    for each in lines:
        joined += Style.TEXT(gap) + each if joined and each else each
    return joined


def width(of: Line) -> int:
    """The width in terminal cells."""
    return sum(cell_len(text) for text, _ in of)


def fit(of: Line, cells: int, *, right: bool = False) -> Line:
    """Exactly ``cells`` cells: padded (on the left if ``right``), or cut with an ellipsis."""
    if (spare := cells - width(of)) >= 0:
        pad = ((" " * spare, Style.TEXT),)
        return pad + of if right else of + pad
    kept = []
    room = cells - 1
    for text, style in of:
        if cell_len(text) > room:
            kept += [(set_cell_size(text, room), style), (ELLIPSIS, Style.MUTED)]
            break
        kept.append((text, style))
        room -= cell_len(text)
    return tuple(kept) if cells > 0 else ()


def spread(left: Line, right: Line, cells: int) -> Line:
    """``left`` and ``right`` at the ends of ``cells`` cells; ``left`` is cut where they meet."""
    if not right:
        return fit(left, cells)
    room = cells - width(right) - 1
    return line(fit(left, room), " ", right) if room > 0 else fit(right, cells)


def plain(of: Line) -> str:
    """The text without its styles."""
    return "".join(text for text, _ in of)


def wrapped(text: str, cells: int, style: Style) -> list[Line]:
    """``text`` in lines of at most ``cells`` cells."""
    return [style(each) for each in wrap(text, max(10, cells), break_on_hyphens=False)]


def at_most(lines: list[Line], rows: int) -> list[Line]:
    """The first ``rows`` lines. If there are more, the last one counts the rest."""
    if len(lines) <= max(1, rows):
        return lines
    return [*lines[: max(0, rows - 1)], Style.MUTED(f"and {len(lines) - max(1, rows) + 1} more")]


def panel(
    title: str, lines: Sequence[Line], cells: int, *, rows: int = 0, note: str = ""
) -> list[Line]:
    """``lines`` in a border of ``cells`` cells, with ``note`` in its lower edge.

    Blank lines are added up to ``rows``.
    """
    inner = cells - BORDER_CELLS
    side = Style.FAINT("│")
    padded = [*lines, *[()] * (rows - len(lines))]
    label = fit(Style.STRONG(title), min(cell_len(title), inner - 2))
    lower = Style.MUTED(f" {note} ") if 0 < cell_len(note) <= inner - 2 else ()
    return [
        line(Style.FAINT("╭─ "), label, Style.FAINT(f" {'─' * (inner - width(label) - 1)}╮")),
        *(line(side, " ", fit(each, inner), " ", side) for each in padded),
        line(Style.FAINT(f"╰{'─' * (inner - width(lower) + 1)}"), lower, Style.FAINT("─╯")),
    ]


def beside(left: Sequence[Line], right: Sequence[Line]) -> list[Line]:
    """Two blocks of the same height, side by side."""
    return [one + other for one, other in zip(left, right, strict=True)]


_LARGE_DIGITS = (
    "▄▄▄  ▄  ▄▄▄ ▄▄▄ ▄ ▄ ▄▄▄ ▄▄▄ ▄▄▄ ▄▄▄ ▄▄▄ ",
    "█ █ ▀█  ▄▄█  ▄█ █▄█ █▄▄ █▄▄   █ █▄█ █▄█ ",
    "█▄█ ▄█▄ █▄▄ ▄▄█   █ ▄▄█ █▄█   █ █▄█ ▄▄█ ",
)


def large(digits: str, style: Style) -> list[Line]:
    """``digits`` in three lines, each digit four cells wide."""
    starts = [4 * int(digit) for digit in digits]
    return [style("".join(row[at : at + 4] for at in starts)) for row in _LARGE_DIGITS]


def severity(is_error: bool) -> Line:
    """The glyph before an error or a warning."""
    return Style.BAD("✖ ") if is_error else Style.WARN("▲ ")


def bar(fraction: float, cells: int, style: Style) -> Line:
    """A bar filled to ``fraction``, in eighths of a cell. A fraction above zero is visible."""
    full, rest = divmod(max(int(fraction > 0), round(min(fraction, 1) * cells * 8)), 8)
    filled = "█" * full + " ▏▎▍▌▋▊▉"[rest].strip()
    return style(filled) + Style.FAINT("·" * (cells - len(filled)))


def slim_bar(fraction: float, cells: int, style: Style) -> Line:
    """A bar for rows of a table, in halves of a cell."""
    full, rest = divmod(round(min(max(fraction, 0), 1) * cells * 2), 2)
    return style("━" * full + "╸" * rest) + Style.FAINT("─" * (cells - full - rest))


def progress(fraction: float, cells: int, style: Style) -> Line:
    """A slim bar and its percentage."""
    percentage = fit(line(percent(fraction)), 6, right=True)
    return slim_bar(fraction, max(1, cells - 6), style) + percentage


def stacked(parts: Sequence[tuple[int, Style, str]], cells: int) -> Line:
    """A bar of ``(amount, style, glyph)`` side by side; each amount above zero has a cell."""
    total = sum(amount for amount, _, _ in parts)
    if total <= 0 or cells <= 0:
        return Style.FAINT("·" * cells)
    shares = [max(1, round(amount / total * cells)) if amount else 0 for amount, _, _ in parts]
    while sum(shares) > cells and max(shares) > 1:
        shares[shares.index(max(shares))] -= 1
    shares[shares.index(max(shares))] += max(0, cells - sum(shares))
    return line(*(style(glyph * n) for (_, style, glyph), n in zip(parts, shares, strict=True)))


def served_bar(served: ServedFrom, cells: int) -> Line:
    """Where the bytes that clients got came from."""
    return stacked(list(_sources(served).values()), cells)


def served_legend(served: ServedFrom, *, shares: bool = False) -> list[Line]:
    """The legend of `served_bar`, in bytes or, with ``shares``, in percent."""
    legend = []
    for name, (amount, style, glyph) in _sources(served).items():
        value = percent(amount / served.total) if shares else size(amount)
        legend.append(line(style(f"{glyph} "), value, Style.MUTED(f" {name}")))
    return legend


def _sources(served: ServedFrom) -> dict[str, tuple[int, Style, str]]:
    return {
        "cache": (served.cache, Style.CACHE, "█"),
        "peers": (served.peers, Style.PEERS, "▓"),
        "registry": (served.registry, Style.REGISTRY, "▒"),
    }


_BRAILLE = 0x2800
_LEFT_DOTS, _RIGHT_DOTS = (0, 0x40, 0x44, 0x46, 0x47), (0, 0x80, 0xA0, 0xB0, 0xB8)
"""The bits of a braille cell's halves, filled from the bottom with 0 to 4 dots (Unicode)."""


def area(samples: Sequence[tuple[float, Style]], cells: int, rows: int, top: float) -> list[Line]:
    """A chart of the newest samples, two per cell; the value ``top`` fills its height.

    A cell has the style of its second sample. A value above zero shows at least one dot.
    """
    padding = [(0.0, Style.FAINT)] * (cells * 2)
    padded = [*padding, *samples]
    shown = padded[len(samples) :]
    dots = [max(1, round(value / top * rows * 4)) if value > 0 else 0 for value, _ in shown]
    lines = []
    for below in reversed(range(rows)):
        filled = [min(4, max(0, each - below * 4)) for each in dots]
        glyphs = [
            (chr(_BRAILLE | _LEFT_DOTS[filled[x]] | _RIGHT_DOTS[filled[x + 1]]), shown[x + 1][1])
            for x in range(0, cells * 2, 2)
        ]
        runs = groupby(glyphs, key=itemgetter(1))
        lines.append(tuple(("".join(glyph for glyph, _ in run), style) for style, run in runs))
    return lines


def scale_top(highest: float) -> int:
    """The next 1, 2 or 5 times a power of ten and of 1024, so that a scale rarely changes."""
    unit = 1024
    while unit * 500 < highest:
        unit *= 1024
    return next(unit * n for n in (1, 2, 5, 10, 20, 50, 100, 200, 500) if unit * n >= highest)


def size(count: int | None) -> str:
    """``48.1 MiB``."""
    return DASH if count is None else format_size(count)


def rate(per_second: int | None) -> str:
    """``12.3 MiB/s``; a dash for 0 and None."""
    return f"{format_size(per_second)}/s" if per_second else DASH


def percent(fraction: float | None) -> str:
    """``67 %``; never rounds to 0 % or 100 %."""
    if fraction is None:
        return DASH
    whole = round(fraction * 100)
    return f"{min(99, max(1, whole)) if 0 < fraction < 1 else whole} %"


def saved(summary: ClusterSummary, of: str = "") -> str:
    """``1.2 GiB, 93 %`` and ``of``; or why the cluster has saved nothing, or ``unknown``."""
    if (amount := summary.saved) is None:
        return "unknown"
    if amount < 0:
        return f"nothing: registries sent {size(-amount)} more than clients got"
    return f"{size(amount)}, {percent(amount / summary.served)}{of}" if summary.served else "0 B"


_TIME_UNITS = {"d": 86400, "h": 3600, "min": 60, "s": 1}


def span(seconds: float | None) -> str:
    """``42 s``, ``3 min 5 s``, ``2 h 10 min``, ``5 d 3 h``: the two largest units."""
    if seconds is None:
        return DASH
    shown = []
    rest = max(0, int(seconds))
    for unit, length in _TIME_UNITS.items():
        many, rest = divmod(rest, length)
        if many:
            shown.append(f"{many} {unit}")
    return " ".join(shown[:2]) or "0 s"


def roughly(seconds: float | None) -> str:
    """A duration in one unit: ``42 s``, ``8 min``, ``3 h``, ``5 d``."""
    if seconds is None:
        return DASH
    unit = next((unit for unit, length in _TIME_UNITS.items() if seconds >= 1.5 * length), "s")
    return f"{max(0, round(seconds / _TIME_UNITS[unit])):,} {unit}"


def ago(seconds: float) -> str:
    """``just now``, ``42 s ago``."""
    return "just now" if seconds < 1.5 else f"{span(seconds)} ago"


def count(number: int, noun: str) -> str:
    """``1 node``, ``1,000 nodes``."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


_NODE_ID = re.compile(r"(?<![0-9a-f:])([0-9a-f]{8})[0-9a-f]{24}(?![0-9a-f])")
_DIGEST = re.compile(r"\bsha256:([0-9a-f]{12})[0-9a-f]{52}\b")


def middle(text: str, cells: int) -> str:
    """Shorten ``text`` to ``cells`` cells with an ellipsis in the middle."""
    if cell_len(text) <= cells:
        return text
    if cells < 5:
        return plain(fit(line(text), cells))
    return text[: (cells - 1) // 2] + ELLIPSIS + text[-(cells // 2) :]


def short_digest(digest: str) -> str:
    """The first 12 hex digits, as the runtimes show them."""
    return digest.rpartition(":")[2][:12]


def node_name(name: str, cells: int) -> str:
    """Shorten a node name to ``cells`` cells; an id is cut to its prefix."""
    is_cut_id = cells < len(name) and _NODE_ID.fullmatch(name)
    return name[: min(8, cells)] if is_cut_id else middle(name, cells)


def image_name(image: str, cells: int) -> str:
    """Shorten an image name to ``cells`` cells: first drop the registry, then path components."""
    parts = _DIGEST.sub(rf"\1{ELLIPSIS}", image).split("/")
    for first in range(len(parts)):
        if len(name := "/".join([ELLIPSIS, *parts[first:]] if first else parts)) <= cells:
            return name
    return middle(parts[-1], cells)


def with_short_names(text: str) -> str:
    """Abbreviate the digests and node ids in ``text``."""
    return _NODE_ID.sub(r"\1", _DIGEST.sub(rf"\1{ELLIPSIS}", text))
