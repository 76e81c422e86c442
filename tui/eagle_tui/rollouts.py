"""A roll-out as lines: its headline, its tree, and a map of many hosts. The command uses them too.

Plans are often long chains. If their steps do not fit, the tree is drawn like a commit graph: a
host's largest branch continues in its column.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from math import inf
from operator import itemgetter
from typing import NamedTuple

from eagle_node.api.rollouts import Bottleneck, Cause, Rollout, RolloutHost
from eagle_tui import text
from eagle_tui.text import DASH, Line, Style, fit, join, line, spread, width

MAX_UNFOLDED = 48
"""More hosts are folded into zones."""
_STATES = {
    "done": ("✔", Style.GOOD),
    "running": ("●", Style.ACCENT),
    "failed": ("✖", Style.BAD),
    "stale": ("◌", Style.WARN),
    "source": ("■", Style.GOOD),
}
_UNKNOWN = ("?", Style.WARN)
_LEVELS = "▁▂▃▄▅▆▇"
_MAX_FOLDED_SOURCES = 4
_ORIGIN_CAUSES = (Cause.ORIGIN, Cause.PERMISSION)


class Row(NamedTuple):
    """A row of the tree. It is drawn only if it is visible."""

    key: str
    draw: Callable[[], Line]
    host: RolloutHost | None = None


def name_of(rollout: Rollout, cells: int) -> str:
    """Its image, or else its digest."""
    return text.image_name(rollout.image, cells) or text.short_digest(rollout.digest)


def share_of(rollout: Rollout) -> float:
    """How much of it the hosts have, from 0 to 1."""
    if rollout.state == "done":
        return 1.0
    return min(0.999, rollout.have_bytes / max(1, rollout.size * rollout.host_count))


def glyph(state: str) -> Line:
    """The sign of a state."""
    sign, style = _STATES.get(state, _UNKNOWN)
    return style(sign)


def style_of(state: str) -> Style:
    """The colour of a state."""
    return _STATES.get(state, _UNKNOWN)[1]


def time_of(rollout: Rollout) -> str:
    """``12 s left``, or ``took 40 s``."""
    if rollout.state != "running":
        return f"took {text.roughly(rollout.seconds)}"
    return DASH if rollout.eta_s is None else f"{text.roughly(rollout.eta_s)} left"


def headline(rollout: Rollout, cells: int) -> list[Line]:
    """Four lines: progress and time, a bar, the hosts and the origin's part, the bottleneck."""
    share = share_of(rollout)
    what = f" of {text.size(rollout.size)} on {text.count(rollout.host_count, 'host')}"
    clock = Style.STRONG(time_of(rollout))
    if rollout.ended_s is None:
        clock = Style.MUTED(f"{text.span(rollout.seconds)} so far, ") + clock
    else:
        clock += Style.MUTED(f", ended {text.ago(rollout.ended_s)}")
    counts = {name: getattr(rollout, name) for name in ("done", "running", "failed", "stale")}
    states = [line(glyph(name), f" {n:,} ", Style.MUTED(name)) for name, n in counts.items() if n]
    copies = line(
        Style.REGISTRY(f"{rollout.origin_copies:.2f}"), Style.MUTED(" copies from origin")
    )
    if cells >= 96 and rollout.size:
        delivered = Style.PEERS(f"{rollout.have_bytes / rollout.size:,.2f}")
        copies = line(delivered, Style.MUTED(" copies on hosts, "), copies)
    return [
        spread(line(Style.STRONG(text.percent(share)), what), clock, cells),
        _headline_bar(rollout, cells),
        spread(join(states), copies, cells),
        _verdict(rollout),
    ]


def _headline_bar(rollout: Rollout, cells: int) -> Line:
    """The hosts that are done, then the bytes of the others."""
    filled = int(share_of(rollout) * cells)
    done = min(filled, rollout.done * cells // max(1, rollout.host_count))
    others = style_of(rollout.state)("▆" * (filled - done))
    return Style.GOOD("▆" * done) + others + Style.FAINT("▆" * (cells - filled))


def _verdict(rollout: Rollout) -> Line:
    if rollout.bottleneck is None:
        return Style.MUTED("no bottleneck is known")
    verb = "is" if rollout.state == "running" else "was"
    return line(Style.WARN("▲ "), f"the bottleneck {verb} ", Style.WARN(str(rollout.bottleneck)))


def causes(rollout: Rollout, cells: int, rows: int) -> list[Line]:
    """What the running hosts wait for; afterwards what all have waited for."""
    running = [host for host in rollout.hosts if host.state == "running"]
    counts = Counter(host.bottleneck for host in running or rollout.hosts if host.bottleneck)
    room = max(1, cells - 13)
    lines = []
    for cause, count in counts.most_common(max(1, rows // 2)):
        style = Style.REGISTRY if cause.cause in _ORIGIN_CAUSES else Style.ACCENT
        style = Style.WARN if cause == rollout.bottleneck else style
        bar = text.slim_bar(max(count / counts.total(), 1 / room), room, style)
        lines.append(line(str(cause)))
        lines.append(spread(bar, Style.MUTED(text.count(count, "host")), cells))
    return lines


def chart(rollout: Rollout, cells: int, rows: int) -> list[Line]:
    """The rate of all hosts since the start. The origin's part is at the bottom."""
    count = min(len(rollout.rates), len(rollout.origin_rates))
    top = max((*rollout.rates, *rollout.origin_rates), default=0)
    if not (count and top):
        return []
    bars = (cells + 1) // 2
    places = [x * (count - 1) / max(1, bars - 1) for x in range(bars)]
    totals = [_between(rollout.rates, at) * rows / top for at in places]
    origins = [_between(rollout.origin_rates, at) * rows / top for at in places]
    origins = [
        max(own, min(total, 0.5)) if own else 0 for total, own in zip(totals, origins, strict=True)
    ]
    return [
        _runs([_chart_cell(total - y, own - y) for total, own in zip(totals, origins, strict=True)])
        for y in reversed(range(rows))
    ]


def _between(samples: Sequence[int], at: float) -> float:
    """The value at a place between two samples."""
    before = samples[int(at)]
    return before + (samples[min(int(at) + 1, len(samples) - 1)] - before) * (at % 1)


def _chart_cell(height: float, origin_height: float) -> tuple[str, Style]:
    """The heights are in cells, above this cell's bottom."""
    eighths = min(8, round(max(height, origin_height) * 8))
    if eighths <= 0:
        return "  ", Style.TEXT
    is_origin = origin_height >= 0.5 * eighths / 8
    return (_LEVELS + "█")[eighths - 1] + " ", Style.REGISTRY if is_origin else Style.PEERS


def _runs(cells: Sequence[tuple[str, Style]]) -> Line:
    """Neighbours of one style as one span, without the blank after the last cell."""
    groups = groupby(cells, key=itemgetter(1))
    *spans, (last, style) = (("".join(sign for sign, _ in run), each) for each, run in groups)
    return (*spans, (last.removesuffix(" "), style))


class Tree:
    """The rows of one roll-out at a width of ``cells``."""

    def __init__(self, rollout: Rollout, cells: int, *, is_folded: bool) -> None:
        self._rollout = rollout
        self._is_folded = is_folded
        self._hosts = {host.id: host for host in rollout.hosts}
        self._zones: defaultdict[str, list[RolloutHost]] = defaultdict(list)
        for host in sorted(self._hosts.values(), key=lambda each: (each.zone, each.name, each.id)):
            if host.state != "source":
                self._zones[host.zone].append(host)
        self._cells = cells
        self._children: dict[str, list[str]] = {}
        self._tops: list[str] = []
        self._step = ""
        """What leads to a host's largest branch."""
        self._name_cells = 24 if cells < 100 else 30
        if not is_folded:
            self._arrange()
        self._parent_cells = 0 if cells < 140 else 18
        self._note_cells = 0 if cells < 96 else min(56, cells * 28 // 100)
        figures = 30 + self._parent_cells + self._note_cells
        self._bar_cells = max(4, cells - self._name_cells - figures)

    @property
    def heading(self) -> str:
        """The titles of the columns."""
        titles = Style.TEXT("progress"), "", "rate", "left", "from", Style.TEXT("waits for")
        return text.plain(self._columns((), *titles))

    def rows(self, height: int) -> list[Row]:
        """All rows. With ``height`` to spare they are spaced, or name more hosts of each zone."""
        if self._is_folded:
            return list(self._folded(height))
        spaced = list(self._unfolded(is_spaced=True))
        return spaced if len(spaced) <= height else list(self._unfolded(is_spaced=False))

    # Every host

    def _unfolded(self, *, is_spaced: bool) -> Iterator[Row]:
        named_zones: set[str] = set()
        for number, top in enumerate(self._tops):
            if number and (self._children[top] or self._children[self._tops[number - 1]]):
                yield _rule(f"above {top}", "")
            stack = [(top, "", "", "")]
            while stack:
                key, first, rest, zone_above = stack.pop()
                host = self._hosts.get(key)
                zone = host.zone if host else ""
                if is_spaced and key != top:
                    yield _rule(f"before {key}", _trunk(first))
                entered = zone if zone != zone_above else ""
                if entered and zone in self._zones and zone not in named_zones:
                    lead = first + ("╮" if first != rest else "│")
                    yield Row(f"zone {key}", partial(self._zone, lead, zone))
                    named_zones.add(zone)
                    first = rest
                    entered = ""
                draw = partial(self._host, first, host, entered) if host else self._origin
                yield Row(key or "origin", draw, host)
                below = enumerate(self._children[key])
                stack += [(each, *self._leads(rest, at), zone) for at, each in below]

    def _leads(self, above: str, position: int) -> tuple[str, str]:
        """What stands before a child, and before the rows of its branch."""
        if position == 0:
            return above + self._step, above + " " * len(self._step)
        branch = "├" + (self._step or "╰─")[1:]
        above = above[-self._name_cells // 2 :] if not self._step else above
        return above + branch, above + "│".ljust(len(branch))

    def _arrange(self) -> None:
        """Choose the widest step with which the names fit."""
        self._children, self._tops = self._forest()
        depths = dict.fromkeys(self._tops, 0)
        for key, below in self._children.items():
            depths |= dict.fromkeys(below, depths[key] + 1)
        most = max(self._name_cells, self._cells * 3 // 10)
        for step in ("╰─", "╰"):
            hosts = self._hosts.values()
            widths = (len(step) * depths[each.id] + _label_cells(each) for each in hosts)
            if (needed := max(widths, default=0)) <= most:
                self._step = step
                self._name_cells = max(self._name_cells, needed)
                return

    def _forest(self) -> tuple[dict[str, list[str]], list[str]]:
        """The children of each host, the largest branch first; and the tops. "" is the origin.

        Reports have different ages, so parents may form a circle. One of its hosts becomes a top.
        """
        named: defaultdict[str, list[str]] = defaultdict(list)
        for host in sorted(self._hosts.values(), key=lambda each: (each.name, each.id)):
            if host.parent or host.origin_bytes:
                named[host.parent].append(host.id)
        holders_first = sorted(self._hosts, key=lambda key: self._hosts[key].state != "source")
        children: dict[str, list[str]] = {}
        tops = []
        for top in ["", *holders_first] if named[""] else holders_first:
            if top not in children:
                tops.append(top)
                children[top] = []
                queue = [top]
                for key in queue:
                    children[key] = [each for each in named[key] if each not in children]
                    children.update({each: [] for each in children[key]})
                    queue += children[key]
        sizes: dict[str, int] = {}
        for key in reversed(children):
            sizes[key] = 1 + sum(sizes[each] for each in children[key])
            children[key].sort(key=sizes.__getitem__, reverse=True)
        return children, tops

    # Zones and their maps

    def _folded(self, height: int) -> Iterator[Row]:
        sources = [h for h in self._hosts.values() if h.origin_bytes or h.state == "source"]
        sources.sort(key=lambda each: (-each.origin_bytes, each.name))
        del sources[_MAX_FOLDED_SOURCES:]
        yield Row("origin", self._origin)
        for host in sources:
            yield Row(f"source {host.id}", partial(self._host, "", host), host)
        room = height - 1 - len(sources)
        sizes = [len(hosts) for hosts in self._zones.values()]
        gap = " " if sum(-(-2 * n // self._map_cells) + 4 for n in sizes) <= room else ""
        per_row = self._map_cells // (1 + len(gap))
        room -= sum(-(-size // per_row) + 1 + len(gap) for size in sizes)
        named = max(1, min(6, room // max(1, len(sizes))))
        for number, (zone, hosts) in enumerate(self._zones.items(), start=1):
            first, rest = ("├─", "│ ") if number < len(sizes) else ("╰─", "  ")
            if gap:
                yield _rule(f"before {zone}", "│")
            yield Row(f"zone {zone}", partial(self._zone, first + "◇", zone))
            for at in range(0, len(hosts), per_row):
                draw = partial(self._map, rest + "  ", hosts[at : at + per_row], gap)
                yield Row(f"map {zone} {at}", draw)
            for host in sorted(hosts, key=self._urgency)[:named]:
                yield Row(host.id, partial(self._host, rest + "  ", host), host)

    @property
    def _map_cells(self) -> int:
        return max(8, self._cells - 5)

    def _urgency(self, host: RolloutHost) -> tuple[int, float]:
        """The bottleneck, then failed and stale hosts, then those that end last."""
        if self._is_bottleneck(host):
            return 0, 0.0
        rank = {"failed": 1, "stale": 2, "running": 3}.get(host.state, 4)
        return rank, -(host.seconds if rank != 3 else inf if host.eta_s is None else host.eta_s)

    def _map(self, lead: str, hosts: Sequence[RolloutHost], gap: str) -> Line:
        """One cell for each host, as high as its progress."""
        cells = []
        for host in hosts:
            sign, style = _STATES.get(host.state, _UNKNOWN)
            if self._is_bottleneck(host):
                sign, style = "▲", Style.WARN
            elif host.state in ("running", "done"):
                sign = _LEVELS[int(_share(host) * (len(_LEVELS) - 1))]
            cells.append((sign + gap, style))
        return Style.MUTED(lead) + _runs(cells)

    # One row

    def _origin(self) -> Line:
        rollout = self._rollout
        cause = rollout.bottleneck
        is_marked = cause is not None and cause.cause in _ORIGIN_CAUSES
        name = text.middle(_origin_name(rollout.image), self._name_cells - 5)
        label = line(Style.REGISTRY("◆ "), Style.STRONG(name), Style.WARN(" ▲" * is_marked))
        note = Style.MUTED(f"sent {text.size(rollout.origin_bytes)}")
        note = Style.WARN("▲ bottleneck: the origin") if is_marked else note
        share = min(1.0, rollout.origin_copies)
        rate = rollout.origin_rate
        left = text.roughly((1 - share) * rollout.size / rate) if rate and share < 1 else ""
        bar = text.slim_bar(share, self._bar_cells, Style.REGISTRY)
        return self._columns(label, bar, text.percent(share), text.rate(rate), left, "", note)

    def _zone(self, lead: str, zone: str) -> Line:
        hosts = self._zones[zone]
        label = Style.MUTED(f"{lead} ") + Style.STRONG(f"zone {zone}" if zone else "no zone")
        states = Counter(host.state for host in hosts)
        running = [host for host in hosts if host.state == "running"]
        share = sum(map(_share, hosts)) / len(hosts)
        eta_s = max((host.eta_s for host in running if host.eta_s is not None), default=None)
        note = ", ".join(f"{states[each]:,} {each}" for each in _STATES if states[each])
        return self._columns(
            label,
            text.slim_bar(share, self._bar_cells, Style.MUTED),
            text.percent(share),
            text.rate(sum(host.rate for host in running)),
            text.roughly(eta_s) if running else "",
            "",
            Style.MUTED(note),
        )

    def _host(self, lead: str, host: RolloutHost, zone: str = "") -> Line:
        """``zone`` is named if the branch enters it here, and it has no row of its own above."""
        is_marked = self._is_bottleneck(host)
        style = Style.REGISTRY if host.origin_bytes and not host.parent else style_of(host.state)
        style = Style.WARN if is_marked else style
        role = " seeder" if host.is_seeder else ""
        if zone and not role and len(lead + zone) + _label_cells(host) + 4 <= self._name_cells:
            role = f" in {zone}"
        room = self._name_cells - len(lead) - len(role) - (5 if is_marked else 3)
        label = line(
            Style.MUTED(lead),
            style(_STATES.get(host.state, _UNKNOWN)[0]),
            (Style.WARN if is_marked else Style.TEXT)(f" {_name(host, max(6, room))}"),
            Style.WARN(" ▲" * is_marked),
            Style.MUTED(role),
        )
        parent = self._hosts.get(host.parent)
        source = _name(parent, 15) if parent else "origin" if host.origin_bytes else ""
        share = _share(host)
        return self._columns(
            label,
            text.slim_bar(share, self._bar_cells, Style.MUTED if host.state == "stale" else style),
            text.percent(share),
            text.rate(host.rate if host.state != "stale" else 0),
            _time_left(host),
            source,
            self._note(host),
        )

    def _note(self, host: RolloutHost) -> Line:
        if host.state == "failed":
            return Style.BAD(text.with_short_names(host.error) or "its log says why")
        if host.state == "stale":
            return Style.WARN(f"no report for {text.span(host.age_s)}")
        if self._is_bottleneck(host):
            return Style.WARN(f"▲ {_seen_from(host, self._rollout.bottleneck)}")
        if host.state == "source":
            sends = f", sends {text.rate(host.upload_rate)}" if host.upload_rate else ""
            return Style.MUTED(("fetches for others" if host.size else "has it already") + sends)
        return Style.MUTED(_seen_from(host, host.bottleneck))

    def _is_bottleneck(self, host: RolloutHost) -> bool:
        return self._rollout.bottleneck is not None and self._rollout.bottleneck.node == host.id

    def _columns(
        self, label: Line, bar: Line, share: str, rate: str, left: str, source: str, note: Line
    ) -> Line:
        return line(
            fit(label, self._name_cells),
            fit(bar, self._bar_cells),
            fit(line(share), 6, right=True),
            fit(line(rate), 13, right=True),
            fit(line(left), 11, right=True),
            fit(Style.MUTED(f"   {source}"), self._parent_cells),
            fit(line("   ", note) if width(note) else (), self._note_cells),
        )


def _rule(key: str, signs: str) -> Row:
    return Row(key, partial(Style.MUTED, signs))


def _seen_from(host: RolloutHost, cause: Bottleneck | None) -> str:
    """``its disk`` in the row of the host whose disk it is."""
    phrase = str(cause or "")
    if cause is None or cause.node != host.id:
        return phrase
    own = re.sub(rf" (of|to|on) {re.escape(cause.name)}( \(.*)?$", "", phrase)
    return own.replace("the ", "its ", 1)


def _trunk(lead: str) -> str:
    """The line that comes down to a row with this lead."""
    stem = lead.rstrip("─")
    return (stem[:-1] if stem.endswith(("├", "╰")) else stem) + "│"


def _label_cells(host: RolloutHost) -> int:
    """Of sign, name, mark and role."""
    return len(_name(host, 24)) + (12 if host.is_seeder else 5)


def _name(host: RolloutHost, cells: int) -> str:
    return text.node_name(host.name or host.id, cells)


def _origin_name(image: str) -> str:
    """The registry of an image; of a model, what stands before ``://``."""
    return image.partition("/")[0].removesuffix(":") or "origin"


def _share(host: RolloutHost) -> float:
    """A holder has no size."""
    if host.state == "done" or (host.state == "source" and not host.size):
        return 1.0
    return min(1.0, host.have_bytes / host.size) if host.size else 0.0


def _time_left(host: RolloutHost) -> str:
    match host.state:
        case "running":
            return text.roughly(host.eta_s)
        case "done":
            return f"took {text.roughly(host.seconds)}"
        case "stale":
            return f"{text.roughly(host.age_s)} old"
        case "failed":
            return "failed"
    return ""
