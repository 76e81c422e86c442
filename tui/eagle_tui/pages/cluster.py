"""The cluster: its members, leader and leases."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from eagle_node.api.schema import ClusterStatus, MemberStatus, NodeSummary
from eagle_tui.app import SearchPage
from eagle_tui.node_state import NodeState
from eagle_tui.text import (
    DASH,
    EMPTY,
    Line,
    Style,
    count,
    fit,
    image_name,
    join,
    line,
    middle,
    node_name,
    percent,
    rate,
    size,
    span,
    spread,
    stacked,
)
from eagle_tui.widgets import Canvas, Column, Order, VirtualTable, set_titles

STATES = {
    "alive": ("●", Style.GOOD),
    "suspect": ("◐", Style.WARN),
    "dead": ("✖", Style.BAD),
    "left": ("○", Style.MUTED),
}
"""Glyph and style of a member's state."""
_ORDER = tuple(STATES)
_SEVERITY = {"dead": 0, "suspect": 1, "alive": 2, "left": 3}
"""Sort order: unhealthy members first."""
_LEASED = ("seeder", "tracker")
"""Elected roles."""


def summary(model: NodeState, cells: int) -> Sequence[Line]:
    """Health, leadership, zones and versions in four lines."""
    if model.status is None:
        return (line(("waiting for the node", Style.MUTED)),)
    cluster = model.status.cluster
    states = Counter(member.state for member in cluster.members)
    shown = sorted(states, key=lambda state: _ORDER.index(state) if state in STATES else 9)
    health = join(
        line((f"{_glyph(state)} ", _style(state)), f"{states[state]:,} ", (state, Style.MUTED))
        for state in shown
    )
    parts = [(states[state], _style(state), "━" if state == "alive" else "╍") for state in shown]
    room = max(10, min(40, cells // 4))
    return (
        spread(health, stacked(parts, room), cells),
        leadership(model, cluster, cells),
        *traffic(model, cells),
        labelled("zones", _counted(member.zone or "none" for member in cluster.members), cells),
        labelled("versions", _versions(cluster.members), cells),
    )


def has_traffic(model: NodeState) -> bool:
    """Whether other nodes report their traffic, which needs a cluster key."""
    return len(model.cluster.nodes) > 1


def traffic(model: NodeState, cells: int) -> Sequence[Line]:
    """The cluster's savings, rates, cache use and problems, or why they are not known."""
    nodes, error = model.cluster.nodes, model.cluster.error
    if not has_traffic(model):
        alone = model.status is None or len(model.status.cluster.members) < 2
        why = line((error, Style.MUTED))
        return () if alone or not error else (labelled("saved", why, cells),)
    saved, total = model.cluster.saved, model.cluster.served
    used, limit = sum(n.cache_used_bytes for n in nodes), sum(n.cache_limit_bytes for n in nodes)
    share = f", {percent(saved / total)}" if total else ""
    figures = join(
        (
            line((size(saved), Style.STRONG), share),
            line(("in ", Style.MUTED), rate(sum(n.in_rate for n in nodes))),
            line(("out ", Style.MUTED), rate(sum(n.out_rate for n in nodes))),
            line(("cache ", Style.MUTED), percent(used / limit) if limit else size(used)),
        ),
        gap="   ",
    )
    lines = [labelled("saved", figures, cells)]
    if unhealthy := [each for each in nodes if each.subject or each.problem]:
        lines.append(labelled("problems", _common_problems(model, unhealthy), cells))
    return lines


def _common_problems(model: NodeState, nodes: Sequence[NodeSummary]) -> Line:
    """The most common problems, with the number of nodes and their zone if they share one."""
    members = model.status.cluster.members if model.status is not None else ()
    zones = {member.id: member.zone for member in members}
    subjects = Counter((each.subject, each.errors > 0) for each in nodes)
    found = []
    for (subject, is_error), many in subjects.most_common(3):
        where = {zones.get(each.id, "") for each in nodes if each.subject == subject}
        zone = f" in {where.pop()}" if len(where) == 1 and "" not in where else ""
        mark = ("✖ ", Style.BAD) if is_error else ("▲ ", Style.WARN)
        found.append(line(mark, subject, (f" {count(many, 'node')}{zone}", Style.MUTED)))
    return join(found)


def leadership(model: NodeState, cluster: ClusterStatus, cells: int) -> Line:
    """Leader, term, voters and the virtual IP."""
    if cluster.leader is None and not cluster.term:
        left = line(
            ("★ ", Style.MUTED), "roles elected by etcd" if cluster.leases else "static roles"
        )
    elif cluster.leader is None:
        left = line(("★ ", Style.WARN), "no leader", (f", term {cluster.term}", Style.MUTED))
    else:
        left = line(
            ("★ ", Style.ACCENT),
            (node_name(model.name_of(cluster.leader), 30), Style.STRONG),
            (f", term {cluster.term}", Style.MUTED),
        )
    voters = line((count(len(cluster.voters), "voter"), Style.MUTED)) if cluster.voters else EMPTY
    return spread(join((left, voters), gap="   "), vip(model, cluster), cells)


def vip(model: NodeState, cluster: ClusterStatus) -> Line:
    """The virtual IP and its holder."""
    if cluster.vip is None:
        return EMPTY
    holder = cluster.vip.holder
    return line(
        ("VIP ", Style.MUTED),
        (cluster.vip.address, Style.STRONG),
        (" at ", Style.MUTED),
        (node_name(model.name_of(holder), 20), Style.TEXT) if holder else ("nobody", Style.BAD),
    )


def leases_line(model: NodeState, cells: int) -> Line:
    """The holders of the leases, in one line."""
    held = model.status.cluster.leases if model.status is not None else ()
    held_by = join(
        line(
            (f"{lease.name} ", Style.ACCENT), node_name(model.name_of(lease.holder or "nobody"), 16)
        )
        for lease in held
    )
    return labelled("leases", held_by or line(("none", Style.MUTED)), cells)


def columns(model: NodeState, now: float) -> list[Column[MemberStatus]]:
    """The columns of the member table."""
    figures = _traffic_columns(model) if has_traffic(model) else []
    return [*_node_columns(model), *figures, *_role_columns(model.age(now) or 0.0)]


def _traffic_columns(model: NodeState) -> list[Column[MemberStatus]]:

    def of(render: Callable[[NodeSummary], Line]) -> Callable[[MemberStatus, int], Line]:
        def cell(member: MemberStatus, _: int) -> Line:
            found = model.summary_of(member.id)
            return render(found) if found is not None else line((DASH, Style.FAINT))

        return cell

    def by(value: Callable[[NodeSummary], float]) -> Callable[[MemberStatus], float]:
        def key(member: MemberStatus) -> float:
            found = model.summary_of(member.id)
            return value(found) if found is not None else -1.0

        return key

    return [
        Column(
            "saved",
            9,
            of(lambda node: line(size(node.served_from.saved))),
            sort=by(lambda node: node.served_from.saved),
            right=True,
        ),
        Column(
            "in",
            11,
            of(lambda node: line(rate(node.in_rate))),
            sort=by(lambda node: node.in_rate),
            right=True,
        ),
        Column(
            "out",
            11,
            of(lambda node: line(rate(node.out_rate))),
            sort=by(lambda node: node.out_rate),
            right=True,
        ),
        Column(
            "cache",
            6,
            of(lambda node: line(percent(_cache_use(node)))),
            sort=by(lambda node: _cache_use(node) or 0.0),
            right=True,
            drop=1,
        ),
        Column(
            "problem",
            14,
            lambda member, cells: _problem(model.summary_of(member.id), cells),
            sort=by(_problems),
            grows=6,
            drop=2,
        ),
    ]


def _cache_use(node: NodeSummary) -> float | None:
    return node.cache_used_bytes / node.cache_limit_bytes if node.cache_limit_bytes else None


def _problems(node: NodeSummary | None) -> float:
    """A sort key: one error outweighs all warnings."""
    return node.errors + node.warnings / 1000 if node is not None else 0.0


def _problem(node: NodeSummary | None, cells: int) -> Line:
    """The subject of a node's first problem."""
    if node is None or not node.subject:
        return line((DASH, Style.FAINT))
    kind, _, name = node.subject.partition(" ")
    mark = ("✖ ", Style.BAD) if node.errors else ("▲ ", Style.WARN)
    return line(mark, image_name(name or kind, cells - 2))


def _node_columns(model: NodeState) -> list[Column[MemberStatus]]:
    cluster = model.status.cluster if model.status is not None else None
    leader = cluster.leader if cluster is not None else None
    return [
        Column(
            "state",
            9,
            lambda member, _: _state(member, model.summary_of(member.id)),
            sort=lambda m: (
                _SEVERITY.get(m.state, 0),
                -_problems(model.summary_of(m.id)),
                m.name,
                m.id,
            ),
        ),
        Column(
            "node",
            18,
            lambda member, cells: _name(member, model, cells, leader),
            sort=lambda member: (member.name, member.id),
            grows=3,
            max_cells=44,
        ),
        Column(
            "address",
            15,
            lambda member, cells: line((middle(member.address, cells), Style.MUTED)),
            sort=lambda member: _by_number(member.address),
            grows=1,
            max_cells=39,
            drop=3,
        ),
    ]


def _role_columns(age: float) -> list[Column[MemberStatus]]:
    """Roles, zone, version and time since the last change; the data is ``age`` seconds old."""

    def changed(member: MemberStatus, _: int) -> Line:
        since = None if member.unchanged_for_s is None else member.unchanged_for_s + age
        return line((span(since), Style.MUTED))

    return [
        Column(
            "roles",
            7,
            _roles,
            sort=lambda member: (-len(member.roles), member.roles),
            grows=2,
            max_cells=26,
            drop=1,
        ),
        Column(
            "zone", 11, _zone, sort=lambda member: (member.zone, member.rack), grows=1, max_cells=20
        ),
        Column(
            "version",
            9,
            lambda member, cells: line((middle(member.version or DASH, cells), Style.MUTED)),
            sort=lambda member: member.version,
            drop=4,
        ),
        Column(
            "since",
            11,
            changed,
            sort=lambda member: (
                -(member.unchanged_for_s if member.unchanged_for_s is not None else 1e12)
            ),
            right=True,
            drop=5,
        ),
    ]


def matches(member: MemberStatus, text: str) -> bool:
    """Whether the member's fields contain all words of ``text``."""
    words = text.lower().split()
    known = " ".join(
        (
            member.id,
            member.name,
            member.address,
            member.state,
            *member.roles,
            member.zone,
            member.rack,
        )
    )
    known = f"{known} {member.version}".lower()
    return all(word in known for word in words)


def details(member: MemberStatus, model: NodeState, now: float) -> list[tuple[str, str]]:
    cluster = model.status.cluster if model.status is not None else None
    held = [lease.name for lease in cluster.leases if lease.holder == member.id] if cluster else []
    part = ["leader"] if cluster is not None and cluster.leader == member.id else []
    part += ["voter"] if member.voter else []
    since = (
        None if member.unchanged_for_s is None else member.unchanged_for_s + (model.age(now) or 0.0)
    )
    return [
        ("name", member.name or DASH),
        ("id", member.id),
        ("address", member.address),
        ("state", member.state + ("" if since is None else f", for {span(since)}")),
        ("roles", ", ".join(member.roles) or "none"),
        ("leases", ", ".join(held) or "none"),
        ("cluster", ", ".join(part) or "neither leader nor voter"),
        ("zone, rack", f"{member.zone or DASH}, {member.rack or DASH}"),
        ("version", member.version or DASH),
        *_summary_details(model.summary_of(member.id)),
        ("dashboard", f"ssh -t {member.address} eagle-node tui"),
    ]


def _summary_details(node: NodeSummary | None) -> list[tuple[str, str]]:
    if node is None:
        return []
    saved, total = node.served_from.saved, node.served_from.total
    return [
        ("saved", f"{size(saved)} of {size(total)}"),
        ("rates", f"in {rate(node.in_rate)}, out {rate(node.out_rate)}"),
        ("cache", f"{size(node.cache_used_bytes)}, {percent(_cache_use(node))} full"),
        ("problem", node.problem or "none"),
    ]


def labelled(name: str, values: Line, cells: int) -> Line:
    """``name`` in a column of its own."""
    return fit((*fit(line((name, Style.MUTED)), 10), *values), cells)


def _counted(values: Iterable[str]) -> Line:
    found = Counter(values)
    return join(
        line((f"{value} ", Style.TEXT), (f"{many:,}", Style.MUTED))
        for value, many in found.most_common()
    )


def _versions(members: Sequence[MemberStatus]) -> Line:
    found = Counter(member.version for member in members if member.version)
    if not found:
        return line((DASH, Style.MUTED))
    versions = _counted(member.version for member in members if member.version)
    return versions if len(found) == 1 else (*line(("▲ mixed  ", Style.WARN)), *versions)


def _glyph(state: str) -> str:
    return STATES.get(state, ("?", Style.WARN))[0]


def _style(state: str) -> Style:
    return STATES.get(state, ("?", Style.WARN))[1]


def _state(member: MemberStatus, node: NodeSummary | None) -> Line:
    if member.state == "alive" and node is not None and node.errors + node.warnings:
        return line(("✖ " if node.errors else "▲ ", Style.WARN), member.state)
    style = _style(member.state)
    return line((f"{_glyph(member.state)} ", style), (member.state, Style.TEXT))


def _name(member: MemberStatus, model: NodeState, cells: int, leader: str | None) -> Line:
    here = model.status.node.id if model.status is not None else ""
    mark = " ★" if member.id == leader else " ☆" if member.voter else ""
    name = node_name(model.name_of(member.id), cells - len(mark) - (2 if member.id == here else 0))
    return line(
        ("◆ " if member.id == here else "", Style.ACCENT),
        (name, Style.STRONG if member.id == here else Style.TEXT),
        (mark, Style.ACCENT),
    )


def _roles(member: MemberStatus, cells: int) -> Line:
    """Words where they fit, else initials: ``p`` is a peer, ``x`` a proxy."""
    names: Sequence[str] = member.roles
    if len(" ".join(names)) > cells:
        names = [_INITIALS.get(role, role[:1]) for role in names]
    styles = [Style.ACCENT if role in _LEASED else Style.MUTED for role in member.roles]
    return join((line(pair) for pair in zip(names, styles, strict=True)), gap=" ")


_INITIALS = {"proxy": "x", "peer": "p", "seeder": "S", "tracker": "T"}
LEGEND = "◆ this node ★ leader ☆ voter · p peer x proxy S seeder T tracker"
"""What marks and initials mean."""


def _zone(member: MemberStatus, cells: int) -> Line:
    if member.rack and len(member.zone) + len(member.rack) < cells:
        return line(member.zone, ("/" + member.rack, Style.MUTED))
    return line(member.zone or DASH)


def _by_number(address: str) -> tuple[int, str]:
    """IPv4 addresses in their order, then the others."""
    parts = address.split(".")
    if len(parts) == 4 and all(part.isdecimal() for part in parts):
        return (0, ".".join(part.zfill(3) for part in parts))
    return (1, address)


class ClusterPage(SearchPage):
    """The summary above the members."""

    TITLE: ClassVar[str] = "Cluster"
    DOCUMENTS: ClassVar[tuple[str, ...]] = ("cluster",)
    BINDINGS: ClassVar[list[BindingType]] = [Binding("d", "describe", "Describe")]
    PLACEHOLDER: ClassVar[str] = "search: name, address, state, role, zone or version"

    def compose(self) -> ComposeResult:
        yield Canvas(self._summary, title="cluster", id="summary", classes="panel")
        yield self.search_line()
        yield VirtualTable[MemberStatus](
            (),
            key=lambda member: member.id,
            order=Order(column="state"),
            empty_text="no member found",
            title="members",
            id="members",
        )

    def show(self, model: NodeState, now: float) -> None:
        members = model.status.cluster.members if model.status is not None else ()
        text = self.text
        found = [member for member in members if matches(member, text)] if text else members
        table = self.table
        table.use_columns(columns(model, now))
        table.show_rows(found)
        subtitle = f"{len(found):,} of {count(len(members), 'member')}"
        set_titles(table, subtitle=subtitle if text else LEGEND)
        for canvas in self.query(Canvas):
            canvas.redraw()

    def on_virtual_table_chosen(self, _: VirtualTable.Chosen) -> None:
        """Open the pages of the chosen node."""
        if (row := self.table.current) is not None:
            self.dashboard.work(self.dashboard.open_node(row.id), f"open {row.name or row.id}")

    def action_describe(self) -> None:
        if (row := self.table.current) is not None:
            self.show_details("member", details(row, self.dashboard.model, self.dashboard.now()))

    def _summary(self, cells: int, rows: int) -> list[Line]:
        model = self.dashboard.model
        lines = list(summary(model, cells))
        if model.status is not None:
            lines.append(leases_line(model, cells))
        return lines
