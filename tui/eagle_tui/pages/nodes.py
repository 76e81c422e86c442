"""The nodes of the cluster, and which of them have the elected roles."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from math import inf
from typing import Any, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import MemberStatus, NodeSummary
from eagle_tui import text
from eagle_tui.app import SearchPage
from eagle_tui.node_state import NodeState
from eagle_tui.text import DASH, Line, Style, fit, join, line
from eagle_tui.widgets import Canvas, Column, VirtualTable, number_column

HEALTH = {
    "dead": ("✖", Style.BAD),
    "error": ("✖", Style.BAD),
    "suspect": ("◐", Style.WARN),
    "warning": ("▲", Style.WARN),
    "left": ("○", Style.MUTED),
    "alive": ("●", Style.GOOD),
}
"""Glyph and style of each result of `health_of`, the worst first."""
_ORDER = ("dead", "error", "suspect", "warning", "alive", "left")
_LEGEND = "◆ this node  ★ leader"


def health_of(node: NodeState, member: MemberStatus) -> str:
    """A key of `HEALTH`: the state of ``member``, or the level of its problems if it is alive."""
    if member.state != "alive":
        return member.state if member.state in HEALTH else "suspect"
    errors, warnings = node.problem_counts(member.id)
    return "error" if errors else "warning" if warnings else "alive"


def _summary(node: NodeState) -> list[Line]:
    """A labelled line for each role that a node has, and for the versions while they differ."""
    members = [each for each in node.members.values() if each.state in ("alive", "suspect")]
    facts = {}
    for role in ("seeder", "tracker"):
        names = [node.name_of(each.id, 24) for each in members if role in each.roles]
        facts[f"{role}s"] = line(", ".join(names)) or Style.WARN("none at this moment")
    if vip := node.cluster.vip:
        holder = line(node.name_of(vip.holder, 24)) if vip.holder else Style.BAD("no node")
        facts["virtual IP"] = line(vip.address, Style.MUTED(" at "), holder)
    versions = Counter(each.version for each in members if each.version).most_common()
    if len(versions) > 1:
        listed = (line(name, Style.MUTED(f" on {text.count(n, 'node')}")) for name, n in versions)
        facts["versions"] = Style.WARN("▲ ") + join(listed, gap=", ")
    return [fit(Style.MUTED(label), 12) + fact for label, fact in facts.items()]


def _columns(node: NodeState) -> list[Column[MemberStatus]]:
    def state(member: MemberStatus, _: int) -> Line:
        health = health_of(node, member)
        glyph, style = HEALTH[health]
        return line(style(f"{glyph} "), health if member.state == "alive" else member.state)

    def health(member: MemberStatus) -> tuple[object, ...]:
        return _ORDER.index(health_of(node, member)), member.name, member.id

    def name(member: MemberStatus, cells: int) -> Line:
        here, style = ("◆ ", Style.STRONG) if member.id == node.id else ("", Style.TEXT)
        mark = " ★" if member.id == node.cluster.leader else ""
        shown = style(node.name_of(member.id, cells - len(here + mark)))
        return Style.ACCENT(here) + shown + Style.ACCENT(mark)

    def since(member: MemberStatus, _: int) -> Line:
        return Style.MUTED(text.span(_unchanged_for_s(node, member)))

    return [
        Column("state", 10, state, health),
        Column("node", 18, name, lambda m: (m.name, m.id), grows=3, max_cells=44),
        Column("address", 15, _address, _address_order, grows=1, max_cells=39, drop=5),
        *(_summary_columns(node) if len(node.summaries) > 1 else []),
        Column(
            "roles", 10, _roles, lambda m: (-len(m.roles), m.roles), grows=2, max_cells=26, drop=4
        ),
        Column("zone", 10, _zone, lambda m: (m.zone, m.rack), grows=1, max_cells=20),
        Column("version", 9, _version, lambda member: member.version, drop=6),
        Column("since", 11, since, _recency, right=True, drop=7),
    ]


def _summary_columns(node: NodeState) -> list[Column[MemberStatus]]:
    """The columns of what the members report, which needs a cluster key."""

    def reported(value: Callable[[NodeSummary], Any]) -> Callable[[MemberStatus], Any]:
        return lambda member: value(found) if (found := node.summaries.get(member.id)) else None

    def problem(member: MemberStatus, cells: int) -> Line:
        """The subject of its first problem."""
        kind, _, name = node.subject_of(member.id).partition(" ")
        return line(text.image_name(name or kind, cells))

    columns = [
        number_column("pulled", 9, reported(lambda each: each.served_from.total), text.size),
        number_column("in", 12, reported(lambda each: each.in_rate), node.rate, drop=1),
        number_column("out", 12, reported(lambda each: each.out_rate), node.rate, drop=2),
        number_column("cache", 6, reported(_cache_use), text.percent, drop=3),
    ]
    if any(map(node.subject_of, node.summaries)):
        counts = node.problem_counts
        columns.append(Column("problem", 14, problem, lambda each: counts(each.id), grows=6))
    return columns


def _cache_use(summary: NodeSummary) -> float | None:
    limit = summary.cache_limit_bytes
    return summary.cache_used_bytes / limit if limit else None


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


class NodesPage(SearchPage[MemberStatus]):
    """The roles above the nodes. Enter opens a node, whose images and events are then shown."""

    TITLE = "Nodes"
    DOCUMENTS = ("cluster",)
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("d", "describe", "Describe"),
    ]

    def compose(self) -> ComposeResult:
        """The roles, a search field, and the table of nodes."""
        yield Canvas(lambda *_: _summary(self.node), "roles", "summary")
        yield self.search_field("name, address, state, role, zone or version")
        yield VirtualTable[MemberStatus]("nodes", lambda member: member.id, "no node found")

    def on_mount(self) -> None:
        """Sort by state until the user chooses another column."""
        self.table.sorted_by = "state"

    def show(self) -> None:
        """Show the members that match the search; without a search the subtitle is the legend."""
        rows = self.matching(self.node.members.values(), _fields)
        found = f"{len(rows):,} of {text.count(len(self.node.members), 'node')}"
        self.show_rows(
            _columns(self.node), rows, found if self.search else f"enter: open  {_LEGEND}"
        )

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
            ("elections", ", ".join(raft) or "neither leader nor voter"),
            ("zone, rack", f"{member.zone or DASH}, {member.rack or DASH}"),
            ("version", member.version or DASH),
        ]
        if summary := node.summaries.get(member.id):
            served = summary.served_from
            full = text.percent(_cache_use(summary))
            facts += [
                ("pulled", f"{text.size(served.total)}, {text.size(served.peers)} from peers"),
                ("rates", f"in {node.rate(summary.in_rate)}, out {node.rate(summary.out_rate)}"),
                ("cache", f"{text.size(summary.cache_used_bytes)}, {full} full"),
                ("problem", summary.problem or "none"),
            ]
        facts.append(("dashboard", f"ssh -t {member.address} eagle-node tui"))
        self.show_details("node", facts)
