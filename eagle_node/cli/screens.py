"""The screens of ``status`` and ``status --cluster``."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

from eagle_tui.text import (
    RESTRICTED,
    Line,
    Style,
    count,
    join,
    percent,
    saved,
    served_bar,
    served_legend,
    span,
)
from msgspec.structs import replace
from rich.console import Console, Group, RenderableType
from rich.table import Column, Table
from rich.text import Text

from eagle_node.api.client import labels, non_members
from eagle_node.api.schema import ClusterStatus, ClusterSummary, NodeSummary, Readiness, Status
from eagle_node.cli.output import new_table
from eagle_node.common.text import format_size

_COLOURS = {
    Style.CACHE: "#009e73",
    Style.PEERS: "#56b4e9",
    Style.REGISTRY: "#e69f00",
    Style.BAD: "#d55e00",
    Style.WARN: "bold yellow",
    Style.STRONG: "bold",
    Style.MUTED: "dim",
    Style.FAINT: "dim",
}
"""Okabe and Ito's colour-blind safe palette."""
_STATES = {"dead": "red", "suspect": "yellow", "alive": "green"}
"""Colour by member state, in sort order."""
_MAX_VERSIONS = 4
_RANKS = {state: rank for rank, state in enumerate(_STATES)}
_FIGURES = ("served", "in", "out", "cache")
_MARGIN_LINES = 3
"""Lines around the members: the headings, a blank one, and the bottom that stays empty."""
_Row = tuple[str, Text | str]


def screen(
    status: Status, more: Readiness | ClusterSummary, *, width: int, members: int = 20
) -> RenderableType:
    """Facts about the node or, with a summary, the cluster; then up to ``members`` members."""
    if isinstance(more, ClusterSummary):
        return _cluster_screen(status.cluster, more, members)
    facts = _facts(*_health(status, more), *_served(status, width), *_details(status))
    if len(status.cluster.members) < 2 or not members:
        return facts
    return Group(facts, "", _members(status, members))


def fitted_screen(
    status: Status, more: Readiness | ClusterSummary, console: Console
) -> RenderableType:
    """A `screen` with as many members as the terminal has lines for."""
    if not console.is_terminal:
        return screen(status, more, width=console.width)
    facts = screen(status, more, width=console.width, members=0)
    members = console.height - len(console.render_lines(facts)) - _MARGIN_LINES
    while members > 0:
        shown = screen(status, more, width=console.width, members=members)
        over = len(console.render_lines(shown)) - (console.height - 1)
        if over <= 0:
            return shown
        members -= over
    return facts


def with_stale_notice(shown: RenderableType, *, since: str, age_s: float) -> RenderableType:
    """``shown`` under a line that says how old it is."""
    text = f"✖ not reachable since {since}: what you see is {span(age_s)} old"
    return Group(Text(text, style="bold red"), "", shown)


def coloured(line: Line) -> Text:
    """A line of the dashboard, in colours that suit any terminal."""
    return Text.assemble(*((text, _COLOURS.get(style, "")) for text, style in line))


def _facts(*rows: _Row) -> Table:
    table = new_table(Column(style="bold", no_wrap=True), "")
    for row in rows:
        table.add_row(*row)
    return table


def _health(status: Status, readiness: Readiness) -> Iterator[_Row]:
    if not readiness.ready:
        why = "" if readiness.problems else f": {'; '.join(readiness.reasons)}"
        state = (f"✖ not ready{why}", "red")
    else:
        state = ("▲ ready, with warnings", "yellow") if readiness.problems else ("● ready", "green")
    yield "works", Text.assemble(state, f", up for {span(status.node.uptime_s)}")
    for problem in readiness.problems:
        sign = ("✖ ", "red") if problem.level == "error" else ("▲ ", "yellow")
        yield "problem", Text.assemble(sign, problem.text, (f"\n→ {problem.remedy}", "bold"))
    if status.restricted:
        yield "not shown", Text(RESTRICTED, style="dim")


def _served(status: Status, width: int) -> Iterator[_Row]:
    """From the saved totals, or else from the traffic since the last start."""
    served = (status.totals or status.traffic).served_from
    if not served.total:
        yield "served", "nothing yet: no client has pulled through this node"
        return
    since = f", since {status.totals.since[:10]}" if status.totals else ""
    sizes = f"{format_size(served.peers)} of {format_size(served.total)}{since}"
    share = (percent(served.peers / served.total), "bold")
    yield "served", Text.assemble(share, f" from peers: {sizes}")
    bar = served_bar(served, max(20, min(64, width - 20)))
    for line in (bar, join(served_legend(served), gap="   ")):
        yield "", coloured(line)
    if status.traffic.last_served_s is not None:
        yield "last pull", f"{span(status.traffic.last_served_s)} ago"


def _details(status: Status) -> Iterator[_Row]:
    node = status.node
    traffic = status.totals or status.traffic
    cache = status.cache
    from_peers = f"{format_size(traffic.peer_download_bytes)} from peers"
    yield "received", f"{format_size(traffic.registry_bytes)} from registries, {from_peers}"
    yield "sent", f"{format_size(traffic.peer_upload_bytes)} to peers"
    limit = f" of {format_size(cache.limit_bytes)}" if cache.limit_bytes else ", no limit"
    yield "cache", f"{format_size(cache.used_bytes)}{limit}"
    stores = [("containerd", status.containerd), *(("models", s) for s in status.model_caches)]
    for label, store in stores:
        if store is None or store.error:
            continue
        place = "its store" if store is status.containerd else store.path
        text = f"{format_size(store.bytes)} in {place}, {count(store.blobs, 'file')}"
        if store.unverified:
            text += f"; {store.unverified} to be verified"
        if store.corrupt:
            text += f"; {store.corrupt} damaged"
        yield label, text
    for quota in status.registries.quotas:
        window = f"in {quota.window_s / 3600:g} hours"
        yield "pulls left", f"{quota.remaining} of {quota.limit} at {quota.registry}, {window}"
    if status.registries.proxies:
        yield "proxy", f"{', '.join(status.registries.proxies)}, for registries"
    place = "/".join(filter(None, (node.zone, node.rack)))
    text = f"{node.name or node.id} at {node.address}" + (f" in {place}" if place else "")
    yield "node", text + (f" ({_short(node.id)})" if node.name else "")
    yield "roles", f"{', '.join(node.roles)}; version {node.version}"
    states = Counter(member.state for member in status.cluster.members)
    live = states["alive"] + states["suspect"]
    nodes = ["this node alone" if live == 1 else f"{live:,} nodes"]
    nodes += [f"{states[state]:,} {state}" for state in ("suspect", "dead") if states[state]]
    yield "cluster", f"{status.cluster.name}: {', '.join(nodes)}; {_leader(status)}"
    if (vip := status.cluster.vip) is not None:
        yield "vip", f"{vip.address} at {_label(status, vip.holder)}"
    members = [each for each in status.cluster.members if each.state in _STATES and each.version]
    versions = Counter(each.version for each in members)
    if len(versions) > 1:
        listed = [
            f"{name} on {count(n, 'node')}" for name, n in versions.most_common(_MAX_VERSIONS)
        ]
        if len(versions) > _MAX_VERSIONS:
            listed.append(f"{len(versions) - _MAX_VERSIONS} more")
        yield "versions", f"mixed: {', '.join(listed)}"


def _leader(status: Status) -> str:
    cluster = status.cluster
    if cluster.leader is not None:
        return f"{_label(status, cluster.leader)} leads in term {cluster.term}"
    if not cluster.term and cluster.leases:
        return "roles are elected by etcd"
    has_elections = cluster.has_elections or cluster.term  # release 0.3.0 has only the term
    return "no leader at this moment" if has_elections else "roles are static"


def _label(status: Status, node: str | None) -> str:
    if node is None:
        return "no node"
    if node == status.node.id:
        return "this node"
    return labels(status.cluster.members).get(node) or _short(node)


def _short(node: str) -> str:
    """Abbreviate a generated id."""
    return node[:12] if re.fullmatch("[0-9a-f]{32}", node) else node


def _members(status: Status, max_rows: int) -> Group:
    """The member table, unhealthy members first."""
    cluster = status.cluster
    named = labels(status.cluster.members)
    members = sorted(cluster.members, key=lambda each: _RANKS.get(each.state, len(_RANKS)))
    shown = members if len(members) <= max_rows else members[: max_rows - 1]
    table = new_table("", "node", "address", "state", "roles", "zone")
    for each in shown:
        marks = "◆" if each.id == status.node.id else ""
        if each.id == cluster.leader:
            marks += "★"
        name = named.get(each.id) or _short(each.id)
        state = Text(each.state, style=_STATES.get(each.state, ""))
        table.add_row(marks, name, each.address, state, ", ".join(each.roles), each.zone or "-")
    rest = len(members) - len(shown)
    more = f"and {rest:,} more: eagle-node tui shows them; " if rest else ""
    return Group(table, Text(f"{more}◆ this node  ★ leader", style="dim"))


def _cluster_screen(cluster: ClusterStatus, summary: ClusterSummary, max_rows: int) -> Group:
    """Totals, then the nodes: unhealthy ones first, then by traffic."""
    cluster = replace(cluster, members=(*cluster.members, *non_members(summary, cluster.members)))
    nodes = {each.id: each for each in summary.nodes}
    members = [each for each in cluster.members if each.state in _STATES]
    members.sort(key=lambda each: (_RANKS[each.state], _urgency(nodes.get(each.id)), each.name))
    named = labels(members)
    table = new_table(
        *(Column(name, overflow="fold") for name in ("node", "address", "zone", "state")),
        *(Column(name, justify="right", no_wrap=True) for name in _FIGURES),
        Column("problem", overflow="ellipsis", no_wrap=True),
    )
    for each in members[:max_rows]:
        name = named.get(each.id) or each.id[:12]
        state = Text(each.state, _STATES[each.state])
        table.add_row(name, each.address, each.zone or "-", state, *_figures(nodes.get(each.id)))
    parts: list[RenderableType] = [_facts(*_totals(cluster, summary)), "", table]
    if len(members) > max_rows:
        parts.append(f"and {len(members) - max_rows:,} more: eagle-node tui, or --json")
    if summary.error:
        parts += ["", Text(f"▲ {summary.error}", style="yellow")]
    return Group(*parts)


def _urgency(node: NodeSummary | None) -> tuple[int, int, int]:
    return (-node.errors, -node.warnings, -node.in_rate - node.out_rate) if node else (0, 0, 0)


def _figures(node: NodeSummary | None) -> tuple[str, ...]:
    if node is None:
        return ("-",) * 5
    used = node.cache_used_bytes
    limit = node.cache_limit_bytes
    cache = f"{used / limit * 100:.0f} %" if limit else format_size(used)
    rates = (f"{format_size(rate)}/s" for rate in (node.in_rate, node.out_rate))
    return format_size(node.served_from.total), *rates, cache, node.problem


def _totals(cluster: ClusterStatus, summary: ClusterSummary) -> Iterator[_Row]:
    nodes = summary.nodes
    states = Counter(member.state for member in cluster.members)
    health = ", ".join(f"{states[each]:,} {each}" for each in reversed(_STATES) if states[each])
    yield "cluster", f"{cluster.name}: {health}"
    yield "saved", saved(summary, " of what clients pulled")
    rates = (sum(each.in_rate for each in nodes), sum(each.out_rate for each in nodes))
    yield "rates", "in {}/s, out {}/s".format(*map(format_size, rates))
    used = sum(each.cache_used_bytes for each in nodes)
    yield "cache", f"{format_size(used)} on {count(len(nodes), 'node')}"
    if subjects := Counter(each.subject or "node" for each in nodes if each.problem).most_common(3):
        yield "problems", ", ".join(f"{each}: {count(many, 'node')}" for each, many in subjects)
