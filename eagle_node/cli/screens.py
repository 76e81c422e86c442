"""The screens of ``status`` and ``status --cluster``."""

from __future__ import annotations

import re
from collections import Counter

from eagle_tui.text import Line, Style, join, percent, served_bar, served_legend, span
from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from eagle_node.api.client import labels
from eagle_node.api.schema import (
    ClusterStatus,
    ClusterSummary,
    MemberStatus,
    NodeProblem,
    NodeSummary,
    Readiness,
    ServedFrom,
    Status,
    Totals,
    TrafficStatus,
)
from eagle_node.common.text import format_size

_COLOURS = {Style.CACHE: "#009e73", Style.PEERS: "#56b4e9", Style.REGISTRY: "#e69f00"}
"""Okabe and Ito's colour-blind safe palette."""
_SIGNS = {"error": ("✖", "red"), "warning": ("▲", "yellow")}
_LEGEND = "◆ this node  ★ leader"
_GENERATED_ID = re.compile(r"[0-9a-f]{32}\Z")
_ID_DIGITS = 12
_STATES = {"dead": "red", "suspect": "yellow", "alive": "green"}
"""Colour by member state, in sort order."""


def screen(status: Status, readiness: Readiness, *, width: int, members: int) -> RenderableType:
    """Readiness and savings, then details, then up to ``members`` members."""
    table = Table(show_header=False, box=None, pad_edge=False)
    table.add_column(style="bold", no_wrap=True)
    table.add_column()
    for label, value in _summary_rows(status, readiness, width):
        table.add_row(label, value)
    for label, facts in _detail_rows(status, readiness):
        table.add_row(label, escape(facts))
    if len(status.cluster.members) < 2 or not members:
        return table
    return Group(table, Text(), *_members(status, members))


def with_stale_notice(shown: RenderableType, *, since: str, age_s: float) -> RenderableType:
    """``shown`` under a line that says how old it is."""
    text = f"✖ not reachable since {since}: what you see is {span(age_s)} old"
    return Group(Text(text, style="bold red"), Text(), shown)


def without_registry(served: ServedFrom) -> float | None:
    """The fraction of served bytes from cache and peers; None if nothing was served."""
    return served.saved / served.total if served.total else None


def _summary_rows(status: Status, readiness: Readiness, width: int) -> list[tuple[str, Text]]:
    """Is it working, and what did it save?"""
    rows = [("works", _state(status, readiness)), *map(_problem, readiness.problems)]
    traffic = _traffic(status)
    served = traffic.served_from
    share = without_registry(served)
    if share is None:
        return [*rows, ("saved", Text("nothing yet: no client has pulled through this node"))]
    saved = Text(percent(share), style="bold")
    since = f", since {status.totals.since[:10]}" if status.totals else ""
    saved.append(
        f" without the registry: {format_size(served.saved)} of {format_size(served.total)}{since}",
        style="not bold",
    )
    rows += [("saved", saved), ("", _coloured(served_bar(served, max(20, min(64, width - 20)))))]
    rows.append(("", _coloured(join(served_legend(served), gap="   "))))
    if status.traffic.last_served_s is not None:
        rows.append(("last pull", Text(f"{span(status.traffic.last_served_s)} ago")))
    return rows


def _state(status: Status, readiness: Readiness) -> Text:
    if not readiness.ready:
        why = "" if readiness.problems else f": {'; '.join(readiness.reasons)}"
        state = Text(f"✖ not ready{why}", style="red")
    elif readiness.problems:
        state = Text("▲ ready, with warnings", style="yellow")
    else:
        state = Text("● ready", style="green")
    return state.append(f", up for {span(status.node.uptime_s)}", style="default")


def _problem(problem: NodeProblem) -> tuple[str, Text]:
    sign, colour = _SIGNS.get(problem.level, _SIGNS["warning"])
    text = Text(f"{sign} ", style=colour)
    text.append(f"{problem.text}\n", style="default").append(f"→ {problem.remedy}", style="bold")
    return "problem", text


def _traffic(status: Status) -> Totals | TrafficStatus:
    """The saved totals, or else the traffic since the last start."""
    return status.totals or status.traffic


def _coloured(line: Line) -> Text:
    return Text.assemble(*((text, _COLOURS.get(style, "")) for text, style in line))


def _detail_rows(status: Status, readiness: Readiness) -> list[tuple[str, str]]:
    node, traffic, cache = status.node, _traffic(status), status.cache
    limit = f" of {format_size(cache.limit_bytes)}" if cache.limit_bytes else ", no limit"
    blobs = "1 blob" if cache.blobs == 1 else f"{cache.blobs} blobs"
    place = "/".join(part for part in (node.zone, node.rack) if part)
    proxies = ", ".join(status.registries.proxies)
    return [
        (
            "received",
            f"{format_size(traffic.registry_bytes)} from registries, "
            f"{format_size(traffic.peer_download_bytes)} from peers",
        ),
        ("sent", f"{format_size(traffic.peer_upload_bytes)} to peers"),
        ("cache", f"{format_size(cache.used_bytes)}{limit}, {blobs}"),
        *_containerd(status),
        *(
            (
                "pulls left",
                f"{each.remaining} of {each.limit} at {each.registry}, "
                f"in {each.window_s / 3600:g} hours",
            )
            for each in status.registries.quotas
        ),
        *([("proxy", f"{proxies}, for registries")] if proxies else []),
        (
            "node",
            f"{node.name or node.id} at {node.address}{f' in {place}' if place else ''}"
            + (f" ({_short(node.id)})" if node.name else ""),
        ),
        ("roles", f"{', '.join(node.roles)}; version {node.version}"),
        ("cluster", f"{status.cluster.name}: {_health(status)}; {_leader_text(status, readiness)}"),
    ]


def _containerd(status: Status) -> list[tuple[str, str]]:
    """The row for containerd's content store."""
    store = status.containerd
    if store is None or store.error:
        return []
    blobs = "1 blob" if store.blobs == 1 else f"{store.blobs} blobs"
    unverified = f"; {store.unverified} to be verified" if store.unverified else ""
    corrupt = f"; {store.corrupt} damaged" if store.corrupt else ""
    return [
        ("containerd", f"{format_size(store.bytes)} in its store, {blobs}{unverified}{corrupt}")
    ]


def _health(status: Status) -> str:
    """The number of live, suspect and dead nodes."""
    states = Counter(member.state for member in status.cluster.members)
    live = states["alive"] + states["suspect"]
    parts = ["this node alone" if live == 1 else f"{live:,} nodes"]
    return ", ".join([*parts, *(f"{states[s]:,} {s}" for s in ("suspect", "dead") if states[s])])


def _leader_text(status: Status, readiness: Readiness) -> str:
    cluster = status.cluster
    if cluster.leader is None and cluster.leases and not cluster.term:
        return "roles are elected by etcd"
    if cluster.leader is None:
        is_static = (
            not cluster.term and readiness.ready
        )  # a node that is still joining is not ready
        return "roles are static" if is_static else "no leader at this moment"
    if cluster.leader == status.node.id:
        return f"this node leads in term {cluster.term}"
    leader = labels(cluster.members).get(cluster.leader) or _short(cluster.leader)
    return f"{leader} leads in term {cluster.term}"


def _short(node: str) -> str:
    """Abbreviate a generated id."""
    return node[:_ID_DIGITS] if _GENERATED_ID.match(node) else node


def _members(status: Status, max_rows: int) -> list[RenderableType]:
    """The member table, unhealthy members first."""
    table = Table("", "member", "address", "state", "roles", "zone", box=None, pad_edge=False)
    order, named = list(_STATES), labels(status.cluster.members)
    members = sorted(
        status.cluster.members,
        key=lambda member: order.index(member.state) if member.state in order else len(order),
    )
    shown = members if len(members) <= max_rows else members[: max_rows - 1]
    for member in shown:
        state = Text(member.state, style=_STATES.get(member.state, ""))
        table.add_row(
            ("◆" if member.id == status.node.id else "")
            + ("★" if member.id == status.cluster.leader else ""),
            escape(named.get(member.id) or _short(member.id)),
            escape(member.address),
            state,
            escape(", ".join(member.roles)),
            escape(member.zone or "-"),
        )
    if len(shown) < len(members):
        rest = len(members) - len(shown)
        return [
            table,
            Text(f"and {rest:,} more: eagle-node tui shows them; {_LEGEND}", style="dim"),
        ]
    return [table, Text(_LEGEND, style="dim")]


def cluster_screen(cluster: ClusterStatus, summary: ClusterSummary, *, rows: int) -> RenderableType:
    """Totals, then up to ``rows`` nodes: unhealthy ones first, then by traffic."""
    summaries = {each.id: each for each in summary.nodes}
    members = [each for each in cluster.members if each.state in _STATES]
    members.sort(key=lambda member: _order(member, summaries.get(member.id)))
    named = labels(members)
    table = Table(box=None, pad_edge=False)
    for heading in ("node", "address", "zone", "state"):
        table.add_column(heading, overflow="fold")
    for heading in ("saved", "in", "out", "cache"):
        table.add_column(heading, justify="right", no_wrap=True)
    table.add_column("problem", overflow="ellipsis", no_wrap=True)
    for member in members[:rows]:
        table.add_row(
            escape(named.get(member.id) or member.id[:12]),
            escape(member.address),
            escape(member.zone or "-"),
            Text(member.state, style=_STATES[member.state]),
            *_figures(summaries.get(member.id)),
        )
    parts: list[RenderableType] = [_totals(cluster, summary), Text(), table]
    if len(members) > rows:
        parts.append(Text(f"and {len(members) - rows:,} more: eagle-node tui, or --json"))
    if summary.error:
        parts += [Text(), Text(f"▲ {summary.error}", style="yellow")]
    return Group(*parts)


def _order(member: MemberStatus, node: NodeSummary | None) -> tuple[object, ...]:
    problems = (node.errors, node.warnings) if node is not None else (0, 0)
    rate = node.in_rate + node.out_rate if node is not None else 0
    return (list(_STATES).index(member.state), -problems[0], -problems[1], -rate, member.name)


def _figures(node: NodeSummary | None) -> tuple[str, ...]:
    if node is None:
        return ("-",) * 5
    limit = node.cache_limit_bytes
    return (
        format_size(node.served_from.saved),
        f"{format_size(node.in_rate)}/s",
        f"{format_size(node.out_rate)}/s",
        _full_percent(node.cache_used_bytes / limit)
        if limit
        else format_size(node.cache_used_bytes),
        escape(node.problem),
    )


def _nodes(count: int) -> str:
    return "1 node" if count == 1 else f"{count:,} nodes"


def _full_percent(part: float) -> str:
    return f"{part * 100:.0f} %"


def _totals(cluster: ClusterStatus, summary: ClusterSummary) -> RenderableType:
    nodes = summary.nodes
    saved = format_size(summary.saved)
    if summary.served:
        saved += f", {_full_percent(summary.saved / summary.served)} of what clients pulled"
    states = Counter(member.state for member in cluster.members)
    table = Table(show_header=False, box=None, pad_edge=False)
    table.add_column(style="bold", no_wrap=True)
    table.add_column()
    health = ", ".join(f"{states[each]:,} {each}" for each in reversed(_STATES) if states[each])
    table.add_row("cluster", escape(f"{cluster.name}: {health}"))
    table.add_row("saved", saved)
    rates = (sum(each.in_rate for each in nodes), sum(each.out_rate for each in nodes))
    table.add_row("rates", "in {}/s, out {}/s".format(*map(format_size, rates)))
    used = sum(each.cache_used_bytes for each in nodes)
    table.add_row("cache", f"{format_size(used)} on {_nodes(len(nodes))}")
    subjects = Counter(each.subject or "node" for each in nodes if each.problem)
    if subjects:
        problems = ", ".join(f"{each}: {_nodes(many)}" for each, many in subjects.most_common(3))
        table.add_row("problems", escape(problems))
    return table
