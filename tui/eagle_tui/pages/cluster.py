"""The cluster: its members, leader and leases."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from math import inf
from typing import Any, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import MemberStatus, NodeSummary
from eagle_tui import text
from eagle_tui.app import SearchPage
from eagle_tui.node_state import NodeState
from eagle_tui.text import DASH, Line, Style, fit, join, line, spread
from eagle_tui.widgets import Canvas, Column, VirtualTable, number_column

_STATES = {
    "alive": ("● ", Style.GOOD),
    "suspect": ("◐ ", Style.WARN),
    "dead": ("✖ ", Style.BAD),
    "left": ("○ ", Style.MUTED),
}
_UNKNOWN = ("? ", Style.WARN)
_SEVERITY = {"dead": 0, "suspect": 1, "alive": 2, "left": 3}
"""Sort order: unhealthy members first."""
_LEGEND = "◆ this node ★ leader ☆ voter"


def _summary(node: NodeState, cells: int) -> list[Line]:
    """Health and leadership, then a labelled line for each other fact that is known."""
    if node.status is None:
        return [Style.MUTED("waiting for the node")]
    members = node.members.values()
    versions = Counter(member.version for member in members if member.version)
    zones = Counter(member.zone or "no zone" for member in members)
    mixed = Style.WARN("▲ mixed  " if len(versions) > 1 else "")
    leases = join(
        line(Style.ACCENT(f"{name} "), node.name_of(lease.holder or "nobody", 16))
        for name, lease in node.leases.items()
    )
    facts = {
        "saved": _traffic(node),
        "problems": _common_problems(node),
        "zones": _counted(zones) if set(zones) != {"no zone"} else (),
        "versions": mixed + _counted(versions) or Style.MUTED(DASH),
        "leases": leases or Style.MUTED("none"),
    }
    labelled = [fit(Style.MUTED(label), 10) + fact for label, fact in facts.items() if fact]
    return [_health(members, cells), _leadership(node, cells), *labelled]


def _counted(found: Counter[str]) -> Line:
    return join(
        line(f"{value} ", Style.MUTED(f"({many:,})")) for value, many in found.most_common()
    )


def _health(members: Iterable[MemberStatus], cells: int) -> Line:
    found = Counter(member.state for member in members)
    counts = []
    parts = []
    for state in [each for each in {**_STATES, **found} if each in found]:  # known states first
        glyph, style = _STATES.get(state, _UNKNOWN)
        counts.append(line(style(glyph), f"{found[state]:,} ", Style.MUTED(state)))
        parts.append((found[state], style, "━" if state == "alive" else "╍"))
    return spread(join(counts), text.stacked(parts, max(10, min(40, cells // 4))), cells)


def _leadership(node: NodeState, cells: int) -> Line:
    """Leader, term, voters and the virtual IP."""
    cluster = node.cluster
    term = Style.MUTED(f", term {node.cluster.term}")
    if cluster.leader is not None:
        left = Style.ACCENT("★ ") + Style.STRONG(node.name_of(cluster.leader, 30)) + term
    elif cluster.term:
        left = line(Style.WARN("★ "), "no leader", term)
    else:
        left = line(Style.MUTED("★ "), "roles elected by etcd" if node.leases else "static roles")
    if cluster.voters:
        left += Style.MUTED(f"   {text.count(len(cluster.voters), 'voter')}")
    if (vip := cluster.vip) is None:
        return left
    holder = node.name_of(vip.holder, 20) if vip.holder else Style.BAD("nobody")
    right = line(Style.MUTED("VIP "), Style.STRONG(vip.address), Style.MUTED(" at "), holder)
    return spread(left, right, cells)


def _traffic(node: NodeState) -> Line:
    """The cluster's savings, rates and cache use, or why other nodes do not report them."""
    nodes = node.summary.nodes
    if node.summary.error:
        return Style.MUTED(f"unknown: {node.summary.error}")
    if not nodes:
        return ()
    used = sum(n.cache_used_bytes for n in nodes)
    limit = sum(n.cache_limit_bytes for n in nodes)
    figures = [
        Style.STRONG(text.saved(node.summary)),
        line(Style.MUTED("in "), node.rate(sum(n.in_rate for n in nodes))),
        line(Style.MUTED("out "), node.rate(sum(n.out_rate for n in nodes))),
        line(Style.MUTED("cache "), text.percent(used / limit) if limit else text.size(used)),
    ]
    return join(figures, gap="   ")


def _common_problems(node: NodeState) -> Line:
    """The most common problems, with the number of nodes and their zone if they share one."""
    if len(node.summaries) < 2:
        return ()
    unhealthy = [each for each in node.summary.nodes if each.subject or each.problem]
    subjects = Counter((each.subject, each.errors > 0) for each in unhealthy)
    found = []
    for (subject, is_error), many in subjects.most_common(3):
        members = [node.members.get(each.id) for each in unhealthy if each.subject == subject]
        zones = {member.zone if member else "" for member in members}
        zone = f" in {zones.pop()}" if len(zones) == 1 and "" not in zones else ""
        nodes = Style.MUTED(f" {text.count(many, 'node')}{zone}")
        found.append(line(text.severity(is_error), subject, nodes))
    return join(found)


def _columns(node: NodeState) -> list[Column[MemberStatus]]:
    def state(member: MemberStatus, _: int) -> Line:
        glyph, style = _STATES.get(member.state, _UNKNOWN)
        if member.state == "alive" and _problems(node, member):
            glyph = "✖ " if node.summaries[member.id].errors else "▲ "
            style = Style.WARN
        return line(style(glyph), member.state)

    def health(member: MemberStatus) -> tuple[object, ...]:
        return _SEVERITY.get(member.state, 0), -_problems(node, member), member.name, member.id

    def name(member: MemberStatus, cells: int) -> Line:
        here, style = ("◆ ", Style.STRONG) if member.id == node.id else ("", Style.TEXT)
        mark = " ★" if member.id == node.cluster.leader else " ☆" if member.voter else ""
        shown = style(node.name_of(member.id, cells - len(here + mark)))
        return Style.ACCENT(here) + shown + Style.ACCENT(mark)

    def since(member: MemberStatus, _: int) -> Line:
        return Style.MUTED(text.span(_unchanged_for_s(node, member)))

    return [
        Column("state", 9, state, health),
        Column("node", 20, name, lambda m: (m.name, m.id), grows=3, max_cells=44),
        Column("address", 15, _address, _address_order, grows=1, max_cells=39, drop=3),
        *(_summary_columns(node) if len(node.summaries) > 1 else []),
        Column(
            "roles", 10, _roles, lambda m: (-len(m.roles), m.roles), grows=2, max_cells=26, drop=1
        ),
        Column("zone", 11, _zone, lambda m: (m.zone, m.rack), grows=1, max_cells=20),
        Column("version", 9, _version, lambda member: member.version, drop=4),
        Column("since", 11, since, _recency, right=True, drop=5),
    ]


def _summary_columns(node: NodeState) -> list[Column[MemberStatus]]:
    """The columns of what the members report, which needs a cluster key."""

    def reported(value: Callable[[NodeSummary], Any]) -> Callable[[MemberStatus], Any]:
        return lambda member: value(found) if (found := node.summaries.get(member.id)) else None

    def problem(member: MemberStatus, cells: int) -> Line:
        """The subject of its first problem."""
        if not (summary := node.summaries.get(member.id)) or not summary.subject:
            return Style.FAINT(DASH)
        kind, _, name = summary.subject.partition(" ")
        return line(text.severity(summary.errors > 0), text.image_name(name or kind, cells - 2))

    return [
        number_column("served", 9, reported(lambda each: each.served_from.total), text.size),
        number_column("in", 11, reported(lambda each: each.in_rate), node.rate),
        number_column("out", 11, reported(lambda each: each.out_rate), node.rate),
        number_column("cache", 6, reported(_cache_use), text.percent, drop=1),
        Column("problem", 14, problem, lambda member: _problems(node, member), grows=6, drop=2),
    ]


def _cache_use(summary: NodeSummary) -> float | None:
    limit = summary.cache_limit_bytes
    return summary.cache_used_bytes / limit if limit else None


def _problems(node: NodeState, member: MemberStatus) -> float:
    """A sort key: one error outweighs all warnings."""
    summary = node.summaries.get(member.id)
    return summary.errors + summary.warnings / 1000 if summary else 0


def _address(member: MemberStatus, cells: int) -> Line:
    return Style.MUTED(text.middle(member.address, cells))


def _address_order(member: MemberStatus) -> tuple[bool, list[str]]:
    """IPv4 addresses by their numbers, then IPv6 addresses."""
    return ":" in member.address, [part.zfill(3) for part in member.address.split(".")]


def _roles(member: MemberStatus, cells: int) -> Line:
    """Elected roles are highlighted. Where not all fit, those that most nodes have are left out."""
    elected = [role for role in member.roles if role in ("seeder", "tracker")]
    fits = len(" ".join(member.roles)) <= cells
    shown = member.roles if fits or not elected else elected
    return join((Style.ACCENT(r) if r in elected else Style.MUTED(r) for r in shown), gap=" ")


def _zone(member: MemberStatus, cells: int) -> Line:
    if member.rack and len(member.zone) + len(member.rack) < cells:
        return line(member.zone, Style.MUTED(f"/{member.rack}"))
    return line(member.zone or DASH)


def _version(member: MemberStatus, cells: int) -> Line:
    return Style.MUTED(text.middle(member.version or DASH, cells))


def _unchanged_for_s(node: NodeState, member: MemberStatus) -> float | None:
    return None if member.unchanged_for_s is None else member.unchanged_for_s + node.age_s


def _recency(member: MemberStatus) -> float:
    return -inf if member.unchanged_for_s is None else -member.unchanged_for_s


def _fields(row: MemberStatus) -> list[str]:
    return [row.id, row.name, row.address, row.state, *row.roles, row.zone, row.rack, row.version]


class ClusterPage(SearchPage[MemberStatus]):
    """The summary above the members; Enter opens the pages of a member."""

    DOCUMENTS = ("cluster",)
    BINDINGS: ClassVar[list[BindingType]] = [Binding("d", "describe", "Describe")]

    def compose(self) -> ComposeResult:
        """The cluster's summary, a search field, and the table of members."""
        yield Canvas(lambda cells, _: _summary(self.node, cells), "cluster", "summary")
        yield self.search_field("name, address, state, role, zone or version")
        yield VirtualTable[MemberStatus]("members", lambda member: member.id, "no member found")

    def on_mount(self) -> None:
        """Sort by state until the user chooses another column."""
        self.table.sorted_by = "state"

    def show(self) -> None:
        """Show the members that match the search; without a search the subtitle is the legend."""
        rows = self.matching(self.node.members.values(), _fields)
        found = f"{len(rows):,} of {text.count(len(self.node.members), 'member')}"
        self.show_rows(_columns(self.node), rows, found if self.search else _LEGEND)

    def action_open(self) -> None:
        """Switch the whole dashboard to the current member."""
        self.request(f"open {self.row.name or self.row.id}", self.dashboard.open_node(self.row.id))

    def action_describe(self) -> None:
        """Show the current member's roles, leases and figures in a dialog."""
        member = self.row
        node = self.node
        held = [name for name, lease in node.leases.items() if lease.holder == member.id]
        raft = []
        if node.cluster.leader == member.id:
            raft.append("leader")
        if member.voter:
            raft.append("voter")
        since = _unchanged_for_s(node, member)
        facts = [
            ("name", member.name or DASH),
            ("id", member.id),
            ("address", member.address),
            ("state", member.state + ("" if since is None else f", for {text.span(since)}")),
            ("roles", ", ".join(member.roles) or "none"),
            ("leases", ", ".join(held) or "none"),
            ("cluster", ", ".join(raft) or "neither leader nor voter"),
            ("zone, rack", f"{member.zone or DASH}, {member.rack or DASH}"),
            ("version", member.version or DASH),
        ]
        if summary := node.summaries.get(member.id):
            served = summary.served_from
            full = text.percent(_cache_use(summary))
            facts += [
                ("served", f"{text.size(served.total)}, {text.size(served.peers)} from peers"),
                ("rates", f"in {node.rate(summary.in_rate)}, out {node.rate(summary.out_rate)}"),
                ("cache", f"{text.size(summary.cache_used_bytes)}, {full} full"),
                ("problem", summary.problem or "none"),
            ]
        facts.append(("dashboard", f"ssh -t {member.address} eagle-node tui"))
        self.show_details("member", facts)
