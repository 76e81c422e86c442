"""The screen of ``eagle-node status``."""

from __future__ import annotations

import io

import pytest
from msgspec.structs import replace
from rich.console import Console, RenderableType

from eagle_node.api.schema import (
    ClusterSummary,
    ContainerdStatus,
    MemberStatus,
    NodeProblem,
    NodeSummary,
    Readiness,
    ServedFrom,
    Status,
    Totals,
)
from eagle_node.cli.images import table
from eagle_node.cli.screens import cluster_screen, screen, with_stale_notice, without_registry
from tests.tui.fleet import Fleet
from tests.unit.api.documents import IMAGES, STATUS

READY = Readiness(ready=True, reasons=())


def printed(status: Status, readiness: Readiness = READY, *, members: int = 20) -> str:
    """The screen's text at 80 columns."""
    console = Console(width=80, color_system=None, highlight=False)
    with console.capture() as captured:
        console.print(screen(status, readiness, width=80, members=members))
    return captured.get()


async def test_the_screen_shows_readiness_and_savings() -> None:
    output = printed(replace(await Fleet().status(), totals=None))
    for text in (
        "● ready, up for 1 d 2 h",
        "92 % without the registry: 358.0 MiB of 389.0 MiB",
        "48.0 MiB cache   ▓ 310.0 MiB peers   ▒ 31.0 MiB registry",
        "last pull  3 s ago",
        "31.0 MiB from registries, 310.0 MiB from peers",
        "eu-1-web-0000 leads",
    ):
        assert text in output
    assert len(output.splitlines()) <= 30


async def test_an_unused_node_shows_no_savings() -> None:
    fleet = Fleet()
    fleet.pulled = False
    output = printed(await fleet.status())
    assert "no client has pulled through this node" in output
    assert "%" not in output


async def test_problems_come_first_with_their_remedy() -> None:
    full = NodeProblem(level="error", subject="disk", text="the disk is full", remedy="make room")
    alone = NodeProblem(level="warning", subject="cluster", text="alone", remedy="correct --join")
    status = await Fleet().status()
    output = printed(status, Readiness(ready=False, reasons=("…",), problems=(full, alone)))
    assert "✖ not ready, up for" in output
    for text in ("✖ the disk is full", "→ make room", "▲ alone", "→ correct --join"):
        assert text in output
    output = printed(status, Readiness(ready=True, reasons=(), problems=(alone,)))
    assert "▲ ready, with" in output
    rows = output[output.index("member ") :].splitlines()[1:3]
    assert [row.split()[2] for row in rows] == ["dead", "suspect"]


async def test_the_containerd_store_has_its_own_row() -> None:
    store = ContainerdStatus(
        path="/var/lib/containerd", error="", blobs=12, bytes=3 << 30, unverified=2, corrupt=1
    )
    status = replace(await Fleet().status(), containerd=store)
    assert "3.0 GiB in its store, 12 blobs; 2 to be verified; 1 damaged" in printed(status)


async def test_ids_are_abbreviated_to_fit_80_columns() -> None:
    status = await Fleet().status()
    leader, other = (each * 32 for each in "ab")
    members = tuple(
        replace(each, id=made, name="", zone="europe-west-1")
        for each, made in zip(status.cluster.members, (leader, other), strict=False)
    )
    cluster = replace(status.cluster, members=members, leader=leader)
    output = printed(replace(status, cluster=cluster))
    assert "aaaaaaaaaaaa leads in term" in " ".join(output.split())
    rows = output[output.index("member ") :]
    assert rows.count("europe-west-1") == 2
    assert "…" not in rows


async def test_a_long_member_list_is_truncated() -> None:
    output = printed(await Fleet(members=1000).status(), members=8)
    assert "and 993 more" in output
    assert len(output.splitlines()) <= 24


async def test_a_stale_screen_shows_its_age() -> None:
    console = Console(width=80, color_system=None)
    with console.capture() as captured:
        shown = screen(await Fleet().status(), READY, width=80, members=0)
        console.print(with_stale_notice(shown, since="09:30:00", age_s=75.0))
    first = captured.get().splitlines()[0]
    assert first == "✖ not reachable since 09:30:00: what you see is 1 min 15 s old"


@pytest.mark.parametrize(
    ("cache", "peers", "registry", "rate"),
    [(0, 0, 0, None), (1, 1, 2, 0.5), (0, 0, 5, 0.0), (3, 0, 0, 1.0)],
)
def test_bytes_from_cache_and_peers_count_as_saved(
    cache: int, peers: int, registry: int, rate: float | None
) -> None:
    assert without_registry(ServedFrom(cache=cache, peers=peers, registry=registry)) == rate


@pytest.mark.parametrize(("registry", "expected"), [(1, "99 % without"), (10**9, "1 % without")])
async def test_savings_are_never_rounded_to_0_or_100_percent(registry: int, expected: str) -> None:
    status = await Fleet().status()
    served = ServedFrom(cache=1_000_000 if registry == 1 else 1, peers=0, registry=registry)
    traffic = replace(status.traffic, served_from=served)
    assert expected in printed(replace(status, traffic=traffic, totals=None))


async def test_a_long_registry_name_wraps_and_keeps_the_bar() -> None:
    name = "registry.of-a-long-name.in-a-long-domain.example:5000"
    reason = f"registry {name}: cannot connect: No route to host"
    problem = NodeProblem(level="warning", subject=name, text=reason, remedy="eagle-node doctor")
    readiness = Readiness(ready=True, reasons=(), problems=(problem,))
    above = printed(await Fleet().status(), readiness, members=0)
    assert "…" not in above
    assert above.count("registry.of-a-long-name") == 1


async def test_the_leader_is_marked_on_its_own_line() -> None:
    status = await Fleet().status()
    for name in ("web-1", ""):
        members = tuple(
            replace(each, name=name) if each.id == status.cluster.leader else each
            for each in status.cluster.members
        )
        cluster = replace(status.cluster, members=members)
        output = printed(replace(status, cluster=cluster))
        marked = [line for line in output.splitlines() if line.startswith("★")]
        assert len(marked) == 1
        assert (name or str(status.cluster.leader)[:8]) in marked[0]
        assert f"{name or str(status.cluster.leader)[:12]} leads in term" in " ".join(
            output.split()
        )


@pytest.mark.parametrize(
    ("readiness", "expected"),
    [
        (READY, "roles are static"),
        (Readiness(ready=False, reasons=("looking for the cluster",)), "no leader"),
    ],
)
async def test_a_joining_node_does_not_show_static_roles(
    readiness: Readiness, expected: str
) -> None:
    status = await Fleet().status()
    cluster = replace(status.cluster, leader=None, term=0, leases=())
    assert expected in printed(replace(status, cluster=cluster), readiness)


async def test_saved_is_counted_from_the_first_start() -> None:
    status = await Fleet(members=3).status()
    moved = ServedFrom(cache=3 << 30, peers=0, registry=1 << 30)
    totals = Totals(
        since="2026-01-02T03:04:05Z",
        served_from=moved,
        registry_bytes=1 << 30,
        peer_download_bytes=0,
        peer_upload_bytes=5 << 30,
    )
    states = ("alive", "alive", "left")
    members = tuple(
        replace(each, state=state)
        for each, state in zip(status.cluster.members, states, strict=True)
    )
    cluster = replace(status.cluster, members=members)
    output = printed(replace(status, totals=totals, cluster=cluster))
    assert "75 % without the registry: 3.0 GiB of 4.0 GiB, since 2026-01-02" in output
    assert "5.0 GiB to peers" in output
    assert ": 2 nodes;" in output
    assert "◆ this node  ★ leader" in output


GIB = 1 << 30


def text(shown: RenderableType, width: int = 120) -> str:
    """As a file gets it."""
    file = io.StringIO()
    Console(file=file, width=width, highlight=False).print(shown)
    return file.getvalue()


def test_images_are_listed_as_runtimes_list_them() -> None:
    """Name and tag are separate, digests are short, unknown values are dashes."""
    (tagged,) = IMAGES.images
    digest = "sha256:" + "ab" * 32
    rows = [
        (replace(tagged, pinned=True, last_pulled_s=7200.0), ""),
        (replace(tagged, image=f"r.example/a/b@{digest}", nodes=None, last_pulled_s=None), ""),
    ]
    assert text(table([(tagged, "host-b")])).splitlines()[1].split()[:4] == [
        *("r.example/a/b", "c", "host-b", "1/2")
    ]
    lines = [line.split() for line in text(table(rows)).splitlines()]
    assert lines == [
        ["image", "tag", "layers", "size", "nodes", "last", "pull", "pinned"],
        ["r.example/a/b", "c", "1/2", "20", "B", "3", "2", "h", "ago", "yes"],
        ["r.example/a/b", "@abababababab", "1/2", "20", "B", "-", "-"],
    ]


def test_the_cluster_screen_lists_unhealthy_nodes_first() -> None:
    members = [
        MemberStatus(
            id=f"{n}", name=f"host-{n}", address=f"10.0.0.{n}", state=state, roles=(), zone="z"
        )
        for n, state in enumerate(("alive", "alive", "alive", "dead", "left"))
    ]
    quiet = NodeSummary(
        id="0",
        served_from=ServedFrom(cache=GIB, peers=2 * GIB, registry=GIB),
        registry_bytes=2 * GIB,
        in_rate=0,
        out_rate=0,
        cache_used_bytes=GIB,
        cache_limit_bytes=4 * GIB,
    )
    unhealthy = replace(quiet, id="1", errors=1, subject="disk", problem="the disk is full")
    nodes = (quiet, unhealthy, replace(quiet, id="2", in_rate=5 << 20))
    cluster = replace(STATUS.cluster, members=tuple(members))
    shown = text(cluster_screen(cluster, ClusterSummary(nodes=nodes, error="why"), rows=3))
    assert "3 alive, 1 dead" in shown
    assert "6.0 GiB, 50 % of what clients pulled" in shown
    assert "disk: 1 node " in shown
    assert "▲ why" in shown
    assert "and 1 more" in shown
    named = [line.split()[0] for line in shown.splitlines() if line.startswith("host-")]
    assert named == ["host-3", "host-1", "host-2"]
    assert "25 %" in shown
