"""The screens of ``status`` and ``images``."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from rich.console import RenderableType

from eagle_node.api import schema
from eagle_node.api.schema import NodeProblem, Readiness, ServedFrom, Status, StoreStatus
from eagle_node.cli.images import table
from eagle_node.cli.output import new_console
from eagle_node.cli.screens import screen, with_stale_notice
from tests.support import GIB
from tests.support.fake_node import IMAGES, FakeNode

READY = Readiness(ready=True, reasons=())
ALONE = NodeProblem(level="warning", subject="cluster", text="alone", remedy="correct --join")


@pytest.fixture
async def status() -> Status:
    return replace(await FakeNode().status(), totals=None)


def text(shown: RenderableType, width: int = 80) -> str:
    console = new_console()
    console.width = width
    with console.capture() as captured:
        console.print(shown)
    return captured.get()


def printed(status: Status, readiness: Readiness = READY, rows: int = 20, **cluster: Any) -> str:
    """The screen at 80 columns, after changes to ``status.cluster``."""
    status = replace(status, cluster=replace(status.cluster, **cluster))
    return text(screen(status, readiness, width=80, members=rows))


def test_the_screen_shows_readiness_savings_and_unhealthy_members_first(status: Status) -> None:
    output = printed(status)
    for expected in (
        "● ready, up for 1 d 2 h",
        "80 % from peers: 310.0 MiB of 389.0 MiB",
        "48.0 MiB cache   ▓ 310.0 MiB peers   ▒ 31.0 MiB registry",
        "last pull  3 s ago",
        "31.0 MiB from registries, 310.0 MiB from peers",
        "◆ this node  ★ leader",
        "mixed: 0.2.0 on 11 nodes, 0.1.0 on 1 node",
    ):
        assert expected in output
    assert len(output.splitlines()) <= 30
    rows = output[output.index(" address ") :].splitlines()[1:3]
    assert [row.split()[2] for row in rows] == ["dead", "suspect"]


def test_the_screen_names_the_holder_of_the_virtual_ip(status: Status) -> None:
    other = next(each for each in status.cluster.members if each.id != status.node.id)
    for holder, name in {
        other.id: other.name,
        status.node.id: "this node",
        None: "no node",
    }.items():
        vip = schema.VipStatus(address="10.0.0.250/24", holder=holder)
        assert f"10.0.0.250/24 at {name}" in printed(status, vip=vip)
    assert "vip" not in printed(status, vip=None)


@pytest.mark.parametrize(
    ("cache", "peers", "registry", "expected"),
    [
        (0, 0, 0, "nothing yet: no client has pulled through this node"),
        (1, 2, 1, "50 % from peers"),
        (2, 0, 5, "0 % from peers"),
        (0, 3, 0, "100 % from peers"),
        (0, 10**6, 1, "99 % from peers"),
        (0, 1, 10**9, "1 % from peers"),
    ],
)
def test_a_node_shows_its_share_from_peers_not_rounded_to_0_or_100_percent(
    status: Status, cache: int, peers: int, registry: int, expected: str
) -> None:
    served = ServedFrom(cache=cache, peers=peers, registry=registry)
    output = printed(replace(status, traffic=replace(status.traffic, served_from=served)))
    assert f"served {expected}" in " ".join(output.split())


def test_served_bytes_are_counted_from_the_first_start(status: Status) -> None:
    totals = schema.Totals(
        since="2026-01-02T03:04:05Z",
        served_from=ServedFrom(cache=3 * GIB, peers=0, registry=GIB),
        registry_bytes=GIB,
        peer_download_bytes=0,
        peer_upload_bytes=5 * GIB,
    )
    output = printed(replace(status, totals=totals))
    assert "0 % from peers: 0 B of 4.0 GiB, since 2026-01-02" in output
    assert "5.0 GiB to peers" in output


def test_problems_are_shown_with_their_remedy(status: Status) -> None:
    full = NodeProblem(level="error", subject="disk", text="the disk is full", remedy="make room")
    output = printed(status, Readiness(ready=False, reasons=("…",), problems=(full, ALONE)))
    for line in ("✖ not ready, up", "✖ the disk is full", "→ make room", "▲ alone", "→ correct"):
        assert line in output
    assert "▲ ready, with warnings" in printed(status, replace(READY, problems=(ALONE,)))


def test_a_long_problem_wraps(status: Status) -> None:
    name = "registry.of-a-long-name.in-a-long-domain.example:5000"
    problem = replace(ALONE, subject=name, text=f"registry {name}: cannot connect: no route to it")
    output = printed(status, replace(READY, problems=(problem,)), rows=0)
    assert (output.count(name), "…" in output) == (1, False)


def test_the_containerd_store_has_its_own_row(status: Status) -> None:
    store = StoreStatus(path="/c", error="", blobs=12, bytes=GIB, unverified=2, corrupt=1)
    output = printed(replace(status, containerd=store))
    assert "1.0 GiB in its store, 12 files; 2 to be verified; 1 damaged" in output


@pytest.mark.parametrize(("name", "shown"), [("web-1", "web-1"), ("", "a" * 12)])
def test_the_leader_is_marked_by_name_or_short_id(status: Status, name: str, shown: str) -> None:
    leader = replace(status.cluster.members[0], id="a" * 32, name=name, zone="europe-west-1")
    members = (leader, replace(leader, id="b" * 32, name=""))
    output = printed(status, members=members, leader=leader.id)
    assert f"{shown} leads in term" in " ".join(output.split())
    assert [line.split()[1] for line in output.splitlines() if line.startswith("★")] == [shown]
    assert output[output.index(" address ") :].count("europe-west-1") == 2, "nothing is truncated"


def test_members_that_have_left_are_not_counted(status: Status) -> None:
    alive = replace(status.cluster.members[0], state="alive")
    assert ": 2 nodes;" in printed(status, members=[alive, alive, replace(alive, state="left")])


def test_addresses_and_names_are_neither_emoji_nor_markup(status: Status) -> None:
    node = replace(status.node, name="[/b]", address="2001:db8:100:a::1")
    assert "[/b] at 2001:db8:100:a::1" in printed(replace(status, node=node))


async def test_a_long_member_list_is_truncated() -> None:
    output = printed(await FakeNode(members=1000).status(), rows=8)
    assert "and 993 more" in output
    assert len(output.splitlines()) <= 24


def test_a_stale_screen_shows_its_age() -> None:
    output = text(with_stale_notice("old", since="09:30:00", age_s=75.0))
    assert output == "✖ not reachable since 09:30:00: what you see is 1 min 15 s old\n\nold\n"


@pytest.mark.parametrize(
    ("has_elections", "term", "expected"),
    [(False, 0, "roles are static"), (True, 0, "no leader"), (False, 2, "no leader")],
)
def test_a_joining_node_does_not_show_static_roles(
    status: Status, has_elections: bool, term: int, expected: str
) -> None:
    output = printed(status, READY, leader=None, term=term, leases=(), has_elections=has_elections)
    assert expected in " ".join(output.split())


def test_the_cluster_screen_lists_unhealthy_nodes_first(status: Status) -> None:
    first, states = status.cluster.members[0], enumerate(["alive"] * 3 + ["dead", "left"])
    members = tuple(replace(first, id=f"{n}", name=f"host-{n}", state=state) for n, state in states)
    quiet = schema.NodeSummary(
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
    status = replace(status, cluster=replace(status.cluster, members=members))
    summary = schema.ClusterSummary(nodes=nodes, error="why")
    output = text(screen(status, summary, width=120, members=3), width=120)
    assert "saved     unknown" in output
    known = text(screen(status, replace(summary, error=""), width=120), width=120)
    assert "6.0 GiB, 50 % of what clients pulled" in known
    for expected in ("3 alive, 1 dead", "disk: 1 node ", "▲ why", "and 1 more", "25 %"):
        assert expected in output
    named = [line.split()[0] for line in output.splitlines() if line.startswith("host-")]
    assert named == ["host-3", "host-1", "host-2"]


def test_images_have_separate_tags_short_digests_and_dashes_for_unknown_values() -> None:
    facts = {"layers": 2, "have_layers": 1, "size": 20, "nodes": 3}
    tagged = replace(FakeNode().image_rows[IMAGES[0]], image="r.example/a/b:c", **facts)
    pinned = replace(tagged, pinned=True, last_pulled_s=7200.0)
    unknown = replace(tagged, image=f"a/b@sha256:{'ab' * 32}", nodes=None, last_pulled_s=None)
    lines = text(table([(pinned, ""), (unknown, "")])).splitlines()
    assert [" ".join(line.split()) for line in lines] == [
        "image tag layers size nodes last pull pinned",
        "r.example/a/b c 1/2 20 B 3 2 h ago yes",
        "a/b @abababababab 1/2 20 B - -",
    ]
    assert "r.example/a/b c host-b 1/2" in " ".join(text(table([(tagged, "host-b")])).split())
