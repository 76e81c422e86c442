"""The README's picture: ``python -m tests.tui.animation`` records the wave of ``demo --tui``.

It is an SVG whose parts appear and vanish. What stays the same between frames is written once.
Lines and bars are shapes, so they join in any font. A viewer without animations shows one frame.
"""

from __future__ import annotations

import asyncio
import re
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import NamedTuple
from xml.sax.saxutils import escape

from eagle_tui.app import Dashboard
from eagle_tui.pages import PAGES
from eagle_tui.palette import DARK, PALETTES
from textual.strip import Strip

from eagle_node.api.client import ApiClient
from eagle_node.cli.demo import WAVE_NODES, slow_wave
from tests.support import MIB, ROOT
from tests.support.node import EAGLE_NODE
from tests.support.waiting import until

README = ROOT / "docs" / "rollout.svg"
COLUMNS, ROWS = 122, 32
WIDTH, HEIGHT = 8, 18
"""Of a cell."""
RECORDED_S = 1.0
SHOWN_S = 0.4
"""Between two frames."""
LAST_FRAMES = 7
"""The end stays for so many frames."""
FONTS = "ui-monospace,SFMono-Regular,Menlo,Consolas,'DejaVu Sans Mono',monospace"
BACKGROUND = PALETTES[DARK].background
BARS: dict[str, tuple[float, float]] = {"━": (7, 4), "─": (8.5, 1), "█": (-0.5, HEIGHT + 1)}
"""Top and height of the signs that fill their cell's width."""
BARS |= {sign: (HEIGHT * (7 - n) / 8, HEIGHT * (n + 1) / 8) for n, sign in enumerate("▁▂▃▄▅▆▇")}
BARS |= {"▀": (0, HEIGHT / 2), "┄": BARS["─"]}
SHAPES = {
    "│": "m3.5 0h1v18h-1z",
    "├": "m3.5 0h1v8.5h3.5v1h-3.5v8.5h-1z",
    "╭": "m3.5 18v-5q0-4.5 4.5-4.5v1q-3.5 0-3.5 3.5v5z",
    "╮": "m4.5 18v-5q0-4.5-4.5-4.5v1q3.5 0 3.5 3.5v5z",
    "╰": "m3.5 0v5q0 4.5 4.5 4.5v-1q-3.5 0-3.5-3.5v-5z",
    "╯": "m4.5 0v5q0 4.5-4.5 4.5v-1q3.5 0 3.5-3.5v-5z",
    "╸": "m0 7h4v4h-4z",
    **{sign: f"h{n}v18h-{n}z" for n, sign in enumerate("▏▎▍▌▋▊▉", start=1)},
}
_SIGNS = "".join([*BARS, *SHAPES])
_RUN = re.compile(rf"([{''.join(BARS)}·])\1+|[{_SIGNS}]|[^\s{_SIGNS}]+(?: [^\s{_SIGNS}]+)*")


class Part(NamedTuple):
    """A text or a shape in one colour."""

    layer: int
    """0 for a background."""
    colour: str
    is_bold: bool
    path: str = ""
    text: str = ""


def parts_of(strips: Sequence[Strip]) -> Iterator[Part]:
    for row, strip in enumerate(strips):
        column = 0
        for text, style, _ in strip.simplify():
            assert style is not None
            colour, behind = (
                c.get_truecolor().hex if c else "" for c in (style.color, style.bgcolor)
            )
            if behind not in ("", BACKGROUND):
                yield Part(0, behind, False, _box(column, row, len(text), 0, HEIGHT))
            for run in _RUN.finditer(text):
                yield _part(run[0], column + run.start(), row, colour, bool(style.bold))
            column += len(text)


def _part(run: str, column: int, row: int, colour: str, is_bold: bool) -> Part:
    if run.startswith("··"):
        return Part(1, colour, False, _box(column, row, len(run), *BARS["─"]))
    if run[0] in BARS:
        return Part(1, colour, False, _box(column, row, len(run), *BARS[run[0]]))
    if run in SHAPES:
        return Part(1, colour, False, f"M{column * WIDTH} {row * HEIGHT}{SHAPES[run]}")
    place = f'x="{column * WIDTH}" y="{row * HEIGHT + 14}"'
    return Part(1, colour, is_bold, text=f"<text {place}>{escape(run)}</text>")


def _box(column: int, row: int, cells: int, top: float, height: float) -> str:
    width = cells * WIDTH
    return f"M{column * WIDTH} {row * HEIGHT + top:g}h{width}v{height:g}h-{width}z"


def animated(frames: Sequence[set[Part]], columns: int = COLUMNS, rows: int = ROWS) -> str:
    """The SVG. Parts that appear and vanish together form a group."""
    groups: defaultdict[tuple[int, int, int], list[Part]] = defaultdict(list)
    for part in sorted(set().union(*frames)):
        for is_shown, run in groupby(range(len(frames)), lambda n: part in frames[n]):  # noqa: B023
            if is_shown:
                numbers = list(run)
                groups[part.layer, numbers[0], numbers[-1] + 1].append(part)
    looks = sorted({(part.colour, part.is_bold) for frame in frames for part in frame})
    classes = {look: f"c{number}" for number, look in enumerate(looks)}
    rules = [f".{n}{{fill:{c}{';font-weight:700' * bold}}}" for (c, bold), n in classes.items()]
    width, height = columns * WIDTH + 16, rows * HEIGHT + 16
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="-8 -8 {width} {height}">',
        f"<style>text{{font:13.29px {FONTS}}}{''.join(rules)}</style>",
        f'<rect x="-8" y="-8" width="{width}" height="{height}" rx="8" fill="{BACKGROUND}"/>',
    ]
    for (_, start, stop), parts in sorted(groups.items()):
        body = ""
        for look, same in groupby(parts, lambda part: (part.colour, part.is_bold)):
            paths, texts = ("".join(each) for each in zip(*(p[3:] for p in same), strict=True))
            shape = f'<path d="{paths}"/>' if paths else ""
            body += f'<g class="{classes[look]}">{shape}{texts}</g>'
        lines.append(_shown(body, start, stop, len(frames)))
    return "\n".join([*lines, "</svg>", ""])


def _shown(body: str, start: int, stop: int, count: int) -> str:
    if stop - start == count:
        return body
    times = f"0;{start / count:.3f};{stop / count:.3f}"
    still = "" if start <= count // 3 < stop else ' opacity="0"'
    return (
        f'<g{still}><animate attributeName="opacity" values="0;1;0" keyTimes="{times}" '
        f'calcMode="discrete" dur="{count * SHOWN_S:g}s" repeatCount="indefinite"/>{body}</g>'
    )


async def record(directory: Path) -> list[set[Part]]:
    async with (
        slow_wave(EAGLE_NODE, directory, 24 * MIB, WAVE_NODES) as wave,
        ApiClient(wave.api_url) as api,
    ):
        app = Dashboard(api, PAGES, first_page="rollouts")
        async with app.run_test(size=(COLUMNS, ROWS)):
            await until(lambda: app.node.rollouts, timeout=60)
            frames: list[set[Part]] = []
            is_last = False
            while not is_last:
                is_last = app.node.rollouts[0].state != "running"
                await asyncio.sleep(RECORDED_S)
                frames.append(set(parts_of(app.screen._compositor.render_strips())))  # noqa: SLF001
        await wave.pulls
    return frames + frames[-1:] * LAST_FRAMES


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        README.write_text(animated(asyncio.run(record(Path(name)))))
    print(f"{README}: {README.stat().st_size:,} bytes")
