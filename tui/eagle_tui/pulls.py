"""The explanation of a pull as lines: a conclusion and a timeline. The command uses them too."""

from __future__ import annotations

from collections.abc import Sequence
from textwrap import wrap

from eagle_node.api.rollouts import Cause, PullExplanation, PullSource, PullWait
from eagle_tui import text
from eagle_tui.text import Line, Style, fit, join, line, spread

_MAX_ROWS = 6
"""Of each part."""
_FIGURE_CELLS = 23
_MIN_SHARE = 0.005
_STYLES: dict[str, Style] = {
    Cause.ORIGIN: Style.REGISTRY,
    Cause.PERMISSION: Style.REGISTRY,
    Cause.CLIENT: Style.GOOD,
}


def explanation(pull: PullExplanation, cells: int) -> list[Line]:
    """The conclusion; below it waits, sources and changes of source on one time axis."""
    labels = [str(each.bottleneck) for each in pull.waits] + [each.name for each in pull.sources]
    longest = max(map(len, labels), default=0)
    label_cells = max(12, min(longest + 2, (cells - _FIGURE_CELLS) * 3 // 5))
    strip = max(8, cells - label_cells - _FIGURE_CELLS)

    def row(label: Line, middle: Line, first: str = "", second: str = "") -> Line:
        figures = fit(line(first), 10, right=True) + fit(Style.MUTED(second), 13, right=True)
        return line(fit(label, label_cells - 1), " ", fit(middle, strip), figures)

    conclusion = wrap(text.with_short_names(pull.conclusion), max(20, cells))
    lines = [Style.STRONG(each) for each in conclusion]
    lines += [join(text.served_legend(pull.served_from), gap="   "), ()]
    axis = spread(Style.MUTED("0 s"), Style.MUTED(f"{pull.seconds:.1f} s"), strip)
    lines.append(row(Style.MUTED("waited for"), axis))
    whole = sum(each.seconds for each in pull.waits) or 1.0
    waits = [each for each in pull.waits if each.seconds >= _MIN_SHARE * whole]
    for number, wait in enumerate(waits[:_MAX_ROWS]):
        style = Style.WARN if number == 0 else _STYLES.get(wait.bottleneck.cause, Style.PEERS)
        figures = f"{wait.seconds:.1f} s", text.percent(wait.seconds / whole)
        lines.append(row(line(str(wait.bottleneck)), _shares(wait, strip, style), *figures))
    if pull.sources:
        lines += [(), Style.MUTED("sources")]
    largest = sorted(pull.sources, key=lambda each: -each.bytes)[:_MAX_ROWS]
    for source in filter(largest.__contains__, pull.sources):
        span = _span(source, pull.seconds, strip)
        lines.append(row(line(source.name), span, text.size(source.bytes), text.rate(source.rate)))
    if len(pull.sources) > _MAX_ROWS:
        lines.append(Style.MUTED(f"and {len(pull.sources) - _MAX_ROWS} smaller ones"))
    if pull.changes:
        marks = {_cell(each.at_s, pull.seconds, strip) for each in pull.changes}
        signs = "".join("▼" if x in marks else " " for x in range(strip))
        lines += [(), row(Style.MUTED("changes"), Style.WARN(signs)), *_changes(pull, cells)]
    return lines


def subject(pull: PullExplanation, cells: int) -> str:
    """Image, client and age in about ``cells`` cells."""
    rest = f" for {pull.client}, {text.ago(pull.age_s)}"
    return text.image_name(pull.image, max(16, cells - len(rest))) + rest


def latest(pulls: Sequence[PullExplanation], image: str) -> int:
    """The position of the latest pull of ``image``, or else 0."""
    return next((at for at, each in enumerate(pulls) if each.image == image), 0)


def _changes(pull: PullExplanation, cells: int) -> list[Line]:
    lines = []
    for change in pull.changes[:_MAX_ROWS]:
        head = f"{change.at_s:5.1f} s  {text.short_digest(change.digest)}  "
        parts = wrap(text.with_short_names(change.reason), max(20, cells - len(head)))
        for number, part in enumerate(parts):
            lines.append(line(Style.MUTED(" " * len(head) if number else head), part))
    if len(pull.changes) > _MAX_ROWS:
        lines.append(Style.MUTED(f"and {len(pull.changes) - _MAX_ROWS} later ones"))
    return lines


def _shares(wait: PullWait, cells: int, style: Style) -> Line:
    """Each cell is as high as the wait's share of its time."""
    count = len(wait.shares)
    parts = []
    for x in range(cells):
        start = x * count // cells
        shares = wait.shares[start : max(start + 1, (x + 1) * count // cells)]
        level = min(7, round(7 * sum(shares) / max(1, len(shares))))
        parts.append(style("▁▂▃▄▅▆▇"[level - 1]) if level > 0 else Style.FAINT("·"))
    return line(*parts)


def _span(source: PullSource, seconds: float, cells: int) -> Line:
    start = _cell(source.start_s, seconds, cells)
    stop = max(start, _cell(source.stop_s, seconds, cells)) + 1
    style = Style.REGISTRY if source.is_origin else Style.PEERS
    return (
        Style.FAINT("·" * start) + style("━" * (stop - start)) + Style.FAINT("·" * (cells - stop))
    )


def _cell(at_s: float, seconds: float, cells: int) -> int:
    return max(0, min(cells - 1, int(at_s / seconds * cells))) if seconds else 0
