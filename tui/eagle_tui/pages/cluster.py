"""The first page: is the cluster healthy, what has it saved, and what moves now?"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.client import non_members
from eagle_node.api.rollouts import Rollout
from eagle_node.api.schema import MemberStatus
from eagle_tui import rollouts, text
from eagle_tui.app import Page
from eagle_tui.node_state import STALE_S, NodeState
from eagle_tui.pages import events
from eagle_tui.pages.nodes import HEALTH, health_of
from eagle_tui.text import BORDER_CELLS, BORDER_ROWS, Line, Style, fit, join, line, panel, spread
from eagle_tui.widgets import Canvas

_SIDE_BY_SIDE_CELLS = 130
_SAVED_ROWS = 3
_MIN_MOVING_ROWS = 3
_MIN_CHART_ROWS = 5
_MAX_CHART_ROWS = 18
_MAX_ENDED = 5
_MAX_NAMED = 2
"""More nodes with the same trouble are counted."""


class ClusterPage(Page, can_focus=True):
    """Health, savings, running roll-outs and recent events."""

    TITLE = "Cluster"
    DOCUMENTS = ("cluster", "rollouts")
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("w", "app.explain", "Why was a pull slow?"),
        Binding("s", "app.page('settings')", "Settings"),
    ]

    def compose(self) -> ComposeResult:
        """One canvas for all panels."""
        yield Canvas(lambda cells, rows: overview(self.node, cells, rows))

    def enter(self) -> None:
        """Fetch the rates of the first roll-out, whichever another page has shown."""
        self.dashboard.wanted.rollout = ""
        super().enter()


def overview(node: NodeState, cells: int, rows: int) -> list[Line]:
    """The whole page, in at most ``rows`` lines if those are 16 or more."""
    if node.status is None:
        return [(), Style.MUTED("  waiting for the node")]
    lines = _health_and_savings(node, cells, rows)
    room = rows - len(lines) - BORDER_ROWS
    moving = _moving(node, cells - BORDER_CELLS, room)
    recent = events.recent_panel(node, cells, room - len(moving))
    return lines + panel("moving now", moving, cells, rows=room - len(recent)) + recent


def _health_and_savings(node: NodeState, cells: int, rows: int) -> list[Line]:
    if cells < _SIDE_BY_SIDE_CELLS:
        room = min(rows // 3, rows - _SAVED_ROWS - _MIN_MOVING_ROWS - 3 * BORDER_ROWS)
        health = _health(node, cells - BORDER_CELLS, room)
        saved = _saved(node, cells - BORDER_CELLS)
        return panel("health", health, cells) + panel("saved", saved, cells)
    left = cells // 2
    health = _health(node, left - BORDER_CELLS, rows // 4)
    saved = _saved(node, cells - left - BORDER_CELLS)
    height = max(len(health), len(saved))
    saved = [()] * ((height - len(saved)) // 2) + saved
    return text.beside(
        panel("health", health, left, rows=height), panel("saved", saved, cells - left, rows=height)
    )


# Is it healthy?


def _health(node: NodeState, cells: int, rows: int) -> list[Line]:
    """The verdict, what is wrong, and the members' zones if all of them have room."""
    members = [each for each in node.members.values() if each.state != "left"]
    others = non_members(node.summary, node.members.values())
    nodes = members + others
    lines = [spread(_verdict(node, nodes), _cache_use(node), cells)]
    lines += text.at_most(list(_troubles(node, nodes)), rows - 1)
    if others and len(members) <= 1:  # a node with static roles knows only its own zone
        return lines
    zones = _zones(node, members, cells)
    if len(lines) + len(zones) < rows:
        return [*lines, (), *zones]
    return lines + zones if len(lines) + len(zones) == rows else lines


def _verdict(node: NodeState, members: Sequence[MemberStatus]) -> Line:
    if not node.is_fresh:
        return Style.MUTED("○ not known: this node does not answer")
    found = Counter(health_of(node, each) for each in members)
    unhealthy = len(members) - found["alive"]
    if not unhealthy:
        whole = "this node is alone" if len(members) == 1 else f"all {len(members):,} nodes answer"
        return line(Style.GOOD("● "), Style.STRONG("Healthy"), f": {whole}")
    verb = "needs" if unhealthy == 1 else "need"
    sign = text.severity(found["dead"] + found["error"] > 0)
    some = f"{unhealthy:,} of {len(members):,} nodes" if len(members) > 1 else "This node"
    return sign + Style.STRONG(f"{some} {verb} attention")


def _cache_use(node: NodeState) -> Line:
    used = sum(each.cache_used_bytes for each in node.summary.nodes)
    limits = [each.cache_limit_bytes for each in node.summary.nodes]
    if node.summary.error or not used or not all(limits):
        return ()
    return Style.MUTED(f"caches {text.percent(used / sum(limits))} full")


def _troubles(node: NodeState, members: Sequence[MemberStatus]) -> Iterator[Line]:
    """One line for each kind of trouble, the worst first, with the nodes that have it."""
    found: defaultdict[tuple[str, str], list[MemberStatus]] = defaultdict(list)
    for member in members:
        health = health_of(node, member)
        if health in ("error", "warning"):
            found[health, node.subject_of(member.id)].append(member)
        elif health != "alive":
            found[health, "does not answer" if health == "suspect" else health].append(member)
    order = list(HEALTH)
    for health, what in sorted(found, key=lambda key: (order.index(key[0]), -len(found[key]))):
        glyph, style = HEALTH[health]
        yield line("  ", style(f"{glyph} "), f"{what}: ", _named(node, found[health, what]))


def _named(node: NodeState, members: Sequence[MemberStatus]) -> Line:
    """Their names, or their number and the zone that they share."""
    if len(members) <= _MAX_NAMED:
        return Style.MUTED(", ".join(node.name_of(each.id, 24) for each in members))
    zones = {each.zone for each in members}
    place = f" in {members[0].zone}" if len(zones) == 1 and members[0].zone else ""
    return Style.MUTED(f"{len(members):,} nodes{place}")


def _zones(node: NodeState, members: Sequence[MemberStatus], cells: int) -> list[Line]:
    """For each zone a sign for each node, or a bar if they are too many."""
    zones: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for member in members:
        zones[member.zone][health_of(node, member)] += 1
    label_cells = min(20, max([7, *map(len, zones)])) + 2 if any(zones) else 0
    room = cells - label_cells - 15
    has_signs = all(2 * found.total() <= room for found in zones.values())
    lines = []
    for zone, found in sorted(zones.items()):
        parts = [(found[each], style, glyph) for each, (glyph, style) in reversed(HEALTH.items())]
        signs = line(*(style(f"{glyph} " * many) for many, style, glyph in parts))
        if not has_signs:
            signs = text.stacked([(n, s, "━" if g == "●" else g) for n, s, g in parts], room)
        many = fit(Style.MUTED(text.count(found.total(), "node")), 13)
        lines.append(line("  ", fit(line(zone or "no zone"), label_cells), many, signs))
    return lines


# What has it saved?


def _saved(node: NodeState, cells: int) -> list[Line]:
    """The share in large digits, beside what clients got and what registries sent."""
    summary = node.summary
    if error := summary.error or node.errors.get("cluster"):
        return text.wrapped(f"Not known: {error}", cells, Style.MUTED)[:_SAVED_ROWS]
    if not summary.nodes:
        return [Style.MUTED("asking the nodes …")]
    if not summary.served:
        return [
            line("Nothing yet: no client has pulled through the cluster."),
            line(Style.MUTED("Test the container runtimes: "), "eagle-node mirror check"),
        ]
    saved = summary.saved or 0
    sent = summary.served - saved
    share = text.percent(max(0, saved) / summary.served)
    digits = text.large(share.removesuffix(" %"), Style.GOOD if saved > 0 else Style.MUTED)
    figure = [fit(digits[0], 15), fit(digits[1], 15), fit(digits[2] + Style.STRONG("%"), 15)]
    if cells < 66:
        figure = [(), (), ()]
    room = cells - text.width(figure[0]) - 28
    top = max(summary.served, sent)

    def row(label: str, amount: int, style: Style) -> Line:
        size = fit(line(text.size(amount)), 10, right=True)
        bar = text.slim_bar(max(amount / top, 0.5 / room if amount else 0), room, style)
        return line(fit(Style.MUTED(label), 16), size, "  ", bar)

    verdict = line(Style.STRONG(text.size(saved)), " that registries did not have to send")
    if saved <= 0:
        verdict = line("Nothing yet: the second pull of an image saves")
    rows = [
        verdict,
        row("clients pulled", summary.served, Style.PEERS),
        row("registries sent", sent, Style.REGISTRY),
    ]
    return text.beside(figure, rows)


# What moves now?


def _moving(node: NodeState, cells: int, rows: int) -> list[Line]:
    """The running roll-outs, the rate of the first if there is room, then those that have ended."""
    if node.is_restricted:
        return [Style.MUTED(text.NEEDS_ROOT)]
    error = node.errors.get("rollouts", "")
    if error or not node.is_fresh or (node.rollouts and node.rollouts_age_s >= STALE_S):
        return [Style.MUTED(f"Not known: {error or 'this node does not answer'}")]
    running = [each for each in node.rollouts if each.state == "running"]
    ended = [_summary(each, cells) for each in node.rollouts if each.state != "running"]
    lines = text.at_most([_summary(each, cells) for each in running], rows)
    if not running:
        lines = [line("No image is on its way.")]
        if not ended and rows > 1:
            lines.append(line(Style.MUTED("Send one to all nodes: "), "eagle-node preheat IMAGE"))
    elif 2 * len(running) <= rows:
        lines = [each for one in running for each in (_summary(one, cells), _held_up_by(one))]
    ended = ended[: min(_MAX_ENDED, rows - len(lines))]
    room = min(_MAX_CHART_ROWS, (rows - len(lines) - len(ended)) * 2 // 3)
    return lines + ended + _chart(node.rollout, cells, room)


def _summary(rollout: Rollout, cells: int) -> Line:
    is_running = rollout.state == "running"
    name_cells = max(18, min(50, cells // 3))
    name = (Style.STRONG if is_running else Style.TEXT)(rollouts.name_of(rollout, name_cells - 1))
    left = line(rollouts.glyph(rollout.state), " ", fit(name, name_cells))
    nodes = text.count(rollout.host_count, "node")
    if not is_running:
        parts = [f"{text.size(rollout.size)} to {nodes}", rollouts.time_of(rollout)]
        if cells >= 100:
            parts.append(f"the registry sent {text.size(rollout.origin_bytes)}")
        failed = Style.BAD(f"{rollout.failed:,} failed, ") if rollout.failed else ()
        age = Style.MUTED(f"{text.roughly(rollout.ended_s)} ago") if rollout.ended_s else ()
        return spread(left + failed + Style.MUTED(", ".join(parts)), age, cells)
    done = line(f"  {rollout.done:,} of {rollout.host_count:,} done") if cells >= 70 else ()
    right = join((done, fit(line(rollouts.time_of(rollout)), 11, right=True)), gap=" ")
    room = cells - text.width(left) - text.width(right)
    return left + text.progress(rollouts.share_of(rollout), room, Style.ACCENT) + right


def _held_up_by(rollout: Rollout) -> Line:
    return line("  ", rollouts.verdict(rollout))


def _chart(rollout: Rollout | None, cells: int, rows: int) -> list[Line]:
    if rollout is None or rollout.state != "running" or rows < _MIN_CHART_ROWS:
        return []
    chart = rollouts.chart(rollout, cells, rows - 2)
    name = Style.MUTED(f"{rollouts.name_of(rollout, cells // 3)} since its start")
    return [(), *chart, spread(name, rollouts.rates(rollout), cells)] if chart else []
