"""A roll-out as lines: its headline, its tree, and a map of many hosts. The command uses them too.

Each zone has a section of its own. Plans are often long chains, so the tree is drawn like a commit
graph: a host's largest branch continues in its column.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from math import ceil, inf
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
_MAX_FOLDED_SOURCES = 2
_MAX_NAMED = 6
"""Hosts of a folded zone that get a row."""
_MAX_LEAD_CELLS = 10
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


def title(rollout: Rollout, cells: int) -> str:
    """Its name, size and number of nodes."""
    rest = f": {text.size(rollout.size)} to {text.count(rollout.host_count, 'node')}"
    return name_of(rollout, max(12, cells - len(rest))) + rest


def headline(rollout: Rollout, cells: int) -> list[Line]:
    """Three lines: progress and time, the nodes and the registry's part, the bottleneck."""
    share = fit(Style.STRONG(text.percent(share_of(rollout))), 6)
    clock = Style.STRONG(time_of(rollout))
    if rollout.ended_s is None:
        clock = Style.MUTED(f"  {text.span(rollout.seconds)} so far, ") + clock
    else:
        clock = line("  ", clock, Style.MUTED(f", {text.roughly(rollout.ended_s)} ago"))
    bar = _headline_bar(rollout, max(1, cells - width(share) - width(clock)))
    counts = {name: getattr(rollout, name) for name in ("done", "running", "failed", "stale")}
    states = join(line(glyph(k), f" {n:,} ", Style.MUTED(k)) for k, n in counts.items() if n)
    sent = Style.MUTED("registry sent ") + Style.REGISTRY(text.size(rollout.origin_bytes))
    have = Style.MUTED("nodes have ") + Style.PEERS(text.size(rollout.have_bytes))
    both = line(have, Style.MUTED(", "), sent)
    fits = width(states) + width(both) + 2 <= cells
    lines = [share + bar + clock, spread(states, both if fits else sent, cells), verdict(rollout)]
    return [fit(each, cells) for each in lines]


def _headline_bar(rollout: Rollout, cells: int) -> Line:
    """The hosts that are done, then the bytes of the others."""
    filled = int(share_of(rollout) * cells)
    done = min(filled, rollout.done * cells // max(1, rollout.host_count))
    others = style_of(rollout.state)("▆" * (filled - done))
    return Style.GOOD("▆" * done) + others + Style.FAINT("▆" * (cells - filled))


def verdict(rollout: Rollout) -> Line:
    """A sentence that names the bottleneck."""
    if rollout.bottleneck is None:
        return Style.MUTED("no bottleneck is known")
    verb = "is" if rollout.state == "running" else "was"
    return line(Style.WARN("▲ "), f"the bottleneck {verb} ", Style.WARN(str(rollout.bottleneck)))


def rates(rollout: Rollout) -> Line:
    """The legend of `chart`; with the current rates while it runs."""
    parts = (
        (Style.PEERS, "all nodes", rollout.rate),
        (Style.REGISTRY, "from the registry", rollout.origin_rate),
    )
    return join(
        line(style("■ "), Style.MUTED(name), f" {text.rate(rate)}" if rate else "")
        for style, name, rate in parts
    )


def borders(rollout: Rollout, cells: int, rows: int) -> list[Line]:
    """The bytes that have crossed each border between zones, in up to ``rows`` lines."""
    lines = []
    for each in rollout.borders[:rows]:
        name = f"{each.from_zone or 'no zone'} → {each.to_zone or 'no zone'}"
        whole = Style.MUTED(f" of {text.size(rollout.size)}")
        figures = Style.PEERS(text.size(each.bytes)) + whole
        lines.append(spread(line(name), figures, cells))
    return lines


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
        lines.append(spread(bar, Style.MUTED(text.count(count, "node")), cells))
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
        self._zones: defaultdict[str, dict[str, RolloutHost]] = defaultdict(dict)
        for host in sorted(self._hosts.values(), key=lambda each: (each.zone, each.name, each.id)):
            self._zones[host.zone][host.id] = host
        self._cells = cells
        self._name_cells = 26 if cells < 100 else 32
        self._parent_cells = 0 if cells < 140 else 23
        self._note_cells = 0 if cells < 96 else min(56, cells * 28 // 100)
        self._rate_cells = 0 if cells < 66 else 13
        figures = 18 + self._rate_cells + self._parent_cells + self._note_cells
        self._bar_cells = max(4, cells - self._name_cells - figures)

    @property
    def heading(self) -> Line:
        """The registry, which stands above all rows."""
        rollout = self._rollout
        cause = rollout.bottleneck
        is_marked = cause is not None and cause.cause in _ORIGIN_CAUSES
        name = text.middle(_origin_name(rollout.image), self._name_cells - 5)
        label = line(Style.REGISTRY("◆ "), Style.STRONG(name), Style.WARN(" ▲" * is_marked))
        note = Style.MUTED(f"sent {text.size(rollout.origin_bytes)}")
        note = Style.WARN("▲ the bottleneck") if is_marked else note
        share = min(1.0, rollout.origin_copies)
        rate = rollout.origin_rate
        left = ""
        if rate and share < 1:
            left = f"{text.roughly((1 - share) * rollout.size / rate)} left"
        bar = text.slim_bar(share, self._bar_cells, Style.REGISTRY)
        speed = text.rate(rate) if rate else ""
        return self._columns(label, bar, text.percent(share), speed, left, "", note)

    def rows(self, height: int) -> list[Row]:
        """All rows. With ``height`` to spare they are spaced, or name more hosts of each zone."""
        if self._is_folded:
            return list(self._folded(height))
        spaced = list(self._unfolded(is_spaced=True))
        return spaced if len(spaced) <= height else list(self._unfolded(is_spaced=False))

    def _in_order(self) -> list[tuple[str, dict[str, RolloutHost]]]:
        """The zones in the order in which the bytes reach them."""
        senders = {
            host.zone: parent.zone
            for host in self._hosts.values()
            if (parent := self._hosts.get(host.parent)) and parent.zone != host.zone
        }
        first = {host.zone for host in self._hosts.values() if host.origin_bytes}

        def distance(zone: str) -> int:
            passed = set()
            while zone in senders and zone not in first and zone not in passed:
                passed.add(zone)
                zone = senders[zone]
            return len(passed)

        return sorted(self._zones.items(), key=lambda zone: distance(zone[0]))

    # Every host

    def _unfolded(self, *, is_spaced: bool) -> Iterator[Row]:
        for zone, hosts in self._in_order():
            if zone or len(self._zones) > 1:
                if is_spaced:
                    yield _rule(f"above zone {zone}", "")
                yield Row(f"zone {zone}", partial(self._zone, zone))
            children, tops = _forest(hosts)
            stack = [(top, "→ ", "  ") for top in reversed(tops)]
            while stack:
                key, first, rest = stack.pop()
                if is_spaced and key not in tops:
                    yield _rule(f"above {key}", first.removesuffix("├─") + "│")
                yield Row(key, partial(self._host, first, hosts[key]), hosts[key])
                largest = [(each, rest, rest) for each in children[key][:1]]
                stem = rest[-_MAX_LEAD_CELLS:]
                stack += largest + [(each, stem + "├─", stem + "│ ") for each in children[key][1:]]

    # Zones and their maps

    def _folded(self, height: int) -> Iterator[Row]:
        """Each zone gets the same room: for its heading, its map, and its most urgent hosts."""
        sources = [h for h in self._hosts.values() if h.origin_bytes or h.state == "source"]
        sources.sort(key=lambda each: (-each.origin_bytes, each.name))
        del sources[_MAX_FOLDED_SOURCES:]
        for host in sources:
            yield Row(f"source {host.id}", partial(self._host, "→ ", host), host)
        room = (height - len(sources)) // max(1, len(self._zones)) - 1
        for zone, found in self._in_order():
            hosts = list(found.values())
            yield Row(f"zone {zone}", partial(self._zone, zone))
            maps = self._maps(hosts, max(1, room - 1))
            yield from (Row(f"map {zone} {at}", draw) for at, draw in enumerate(maps))
            for host in sorted(hosts, key=self._urgency)[
                : max(1, min(_MAX_NAMED, room - len(maps)))
            ]:
                yield Row(host.id, partial(self._host, "  ", host), host)

    def _maps(self, hosts: Sequence[RolloutHost], rows: int) -> list[Callable[[], Line]]:
        """At most ``rows`` lines. With too few cells, each shows the most urgent of a group."""
        cells = max(8, self._cells - 2)
        gap = " " if 2 * len(hosts) <= cells * (rows - 1) else ""
        per_row = cells // (1 + len(gap))
        per_cell = ceil(len(hosts) / (per_row * rows))
        if per_cell > 1:
            groups = (hosts[at : at + per_cell] for at in range(0, len(hosts), per_cell))
            hosts = [min(group, key=self._urgency) for group in groups]
        starts = range(0, len(hosts), per_row)
        return [partial(self._map, "  ", hosts[at : at + per_row], gap) for at in starts]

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

    def _zone(self, zone: str) -> Line:
        """A rule with the zone's name, the number of its hosts, and where their bytes come from."""
        hosts = self._zones[zone]
        sources = {"the registry": None} if any(h.origin_bytes for h in hosts.values()) else {}
        for host in hosts.values():
            if (parent := self._hosts.get(host.parent)) and parent.zone != zone:
                sources[parent.zone or _name(parent, 24)] = None
        facts = text.count(len(hosts), "node") + (f", from {' and '.join(sources)}" * bool(sources))
        crossed = sum(each.bytes for each in self._rollout.borders if each.to_zone == zone)
        if crossed:
            facts += f": {text.size(crossed)}"
        label = line(
            Style.STRONG(f"zone {zone}" if zone else "no zone"), Style.MUTED(f"  {facts} ")
        )
        return fit(label + Style.FAINT("┄" * (self._cells - width(label))), self._cells)

    def _host(self, lead: str, host: RolloutHost) -> Line:
        is_marked = self._is_bottleneck(host)
        style = Style.REGISTRY if host.origin_bytes and not host.parent else style_of(host.state)
        style = Style.WARN if is_marked else style
        role = " seeder" if host.is_seeder else ""
        room = self._name_cells - len(lead) - len(role) - (5 if is_marked else 3)
        label = line(
            Style.MUTED(lead),
            style(_STATES.get(host.state, _UNKNOWN)[0]),
            (Style.WARN if is_marked else Style.TEXT)(f" {_name(host, max(6, room))}"),
            Style.WARN(" ▲" * is_marked),
            Style.MUTED(role),
        )
        parent = self._hosts.get(host.parent)
        source = _name(parent, 15) if parent else "the registry" if host.origin_bytes else ""
        share = _share(host)
        return self._columns(
            label,
            text.slim_bar(share, self._bar_cells, Style.MUTED if host.state == "stale" else style),
            text.percent(share),
            text.rate(host.rate if host.state != "stale" else 0),
            _time_left(host),
            source and f"from {source}",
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
        verb = "waits" if host.state == "running" else "waited"
        cause = _seen_from(host, host.bottleneck)
        return Style.MUTED(cause and f"{verb} for {cause}")

    def _is_bottleneck(self, host: RolloutHost) -> bool:
        return self._rollout.bottleneck is not None and self._rollout.bottleneck.node == host.id

    def _columns(
        self, label: Line, bar: Line, share: str, rate: str, left: str, source: str, note: Line
    ) -> Line:
        return line(
            fit(label, self._name_cells),
            fit(bar, self._bar_cells),
            fit(line(share), 6, right=True),
            fit(line(rate), self._rate_cells, right=True),
            fit(line(left), 12, right=True),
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


def _forest(hosts: Mapping[str, RolloutHost]) -> tuple[dict[str, list[str]], list[str]]:
    """The children of each host, the largest branch first; and the hosts without a parent here.

    Reports have different ages, so parents may form a circle. One of its hosts becomes a top.
    """
    named: defaultdict[str, list[str]] = defaultdict(list)
    for host in hosts.values():
        named[host.parent].append(host.id)
    children: dict[str, list[str]] = {}
    tops = []
    for top in sorted(hosts, key=lambda k: (hosts[k].parent in hosts, not hosts[k].origin_bytes)):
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


def _name(host: RolloutHost, cells: int) -> str:
    return text.node_name(host.name or host.id, cells)


def _origin_name(image: str) -> str:
    """The registry of an image; of a model, what stands before ``://``."""
    return image.partition("/")[0].removesuffix(":") or "registry"


def _share(host: RolloutHost) -> float:
    """A holder has no size."""
    if host.state == "done" or (host.state == "source" and not host.size):
        return 1.0
    return min(1.0, host.have_bytes / host.size) if host.size else 0.0


def _time_left(host: RolloutHost) -> str:
    match host.state:
        case "running":
            return DASH if host.eta_s is None else f"{text.roughly(host.eta_s)} left"
        case "done":
            return f"took {text.roughly(host.seconds)}"
        case "stale":
            return f"{text.roughly(host.age_s)} old"
        case "failed":
            return "failed"
    return ""
