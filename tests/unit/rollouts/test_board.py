"""Reports become roll-outs, and waits are followed to their causes."""

from __future__ import annotations

from typing import Any

import pytest
from eagle_tui import rollouts as view
from eagle_tui import text
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from eagle_node.api.rollouts import MAX_ROLLOUTS, Bottleneck, Cause, Rollout, Rollouts
from eagle_node.rollouts.board import KEEP_S, Board
from eagle_node.rollouts.messages import (
    ImageReport,
    NodeReport,
    OriginReport,
    SenderReport,
    UploadReport,
)
from eagle_node.rollouts.waits import ORIGIN, Timeline
from eagle_node.security.trust import Trust
from eagle_node.tracker.messages import decode, encode
from tests.support.simulated_wave import SimulatedWave

IMAGE = ImageReport(digest="d", image="r/app:1", blobs=("b",), size=100, have_bytes=50, rate=10)


def host(
    name: str, wait: Bottleneck, rate: int = 10, uploads: dict[str, str] | None = None, **image: Any
) -> NodeReport:
    return NodeReport(
        node_id=name,
        name=name,
        rate=rate,
        upload_limit=1024,
        waits=(wait,),
        images=(replace(IMAGE, parent=wait.node, wait=wait, rate=rate, **image),),
        uploads=tuple(UploadReport(child=c, cause=cause) for c, cause in (uploads or {}).items()),
    )


def peer(name: str) -> Bottleneck:
    return Bottleneck(cause=Cause.PEER, node=name)


def board_of(*reports: NodeReport) -> Board:
    board = Board()
    for report in reports:
        board.add(report, 0.0)
    return board


def only(board: Board, now: float = 0.0) -> Rollout:
    (listed,) = board.rollouts(now).rollouts
    found = board.rollout(listed.id, now)
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("upload", "expected"),
    [
        ("peer", "the registry"),
        ("upload-limit", "the upload limit of s (1.0 KiB/s)"),
        ("disk", "the disk of s"),
        ("link", "the link from s to a"),
    ],
)
def test_the_end_of_a_chain_is_held_up_by_its_first_slow_hop(upload: str, expected: str) -> None:
    board = board_of(
        host("s", ORIGIN, uploads={"a": upload}),
        host("a", peer("s"), uploads={"b": "peer"}),
    )
    reply = board.add(host("b", peer("a"), have_bytes=10), 0.0)
    assert [str(each) for each in reply.bottlenecks] == [expected]
    assert (str(only(board).bottleneck), only(board).eta_s) == (expected, 9.0)


@pytest.mark.parametrize(
    ("rate", "expected"), [(11, "the link of s"), (50, "the link from s to a")]
)
def test_equally_slow_children_blame_their_parents_link(rate: int, expected: str) -> None:
    parent = host("s", ORIGIN, 99, uploads={"a": "link", "b": "link"})
    board = board_of(parent, host("a", peer("s")), host("b", peer("s"), rate))
    assert str(only(board).bottleneck) == expected


def test_a_missing_root_is_blamed_on_what_holds_up_the_seeder() -> None:
    disk = Bottleneck(cause=Cause.DISK, node="s", name="s")
    child = host("a", Bottleneck(cause=Cause.ORIGIN, node="s"), have_bytes=0)
    assert only(board_of(host("s", disk), child)).bottleneck == disk
    assert only(board_of(child)).bottleneck == ORIGIN


def test_a_silent_host_becomes_stale_and_its_roll_out_is_forgotten_later() -> None:
    board = board_of(host("a", ORIGIN), host("b", ORIGIN, ended_s=0.0))
    assert (only(board).state, only(board).running, only(board).done) == ("running", 1, 1)
    later = only(board, 60.0)
    assert (later.state, later.stale, later.eta_s, later.rate) == ("stale", 1, None, 0)
    assert (later.hosts[0].state, later.hosts[0].age_s) == ("stale", 60.0)
    assert board.rollouts(KEEP_S + 1).rollouts == ()


def test_each_download_from_the_origin_counts_once_and_only_for_its_roll_out() -> None:
    def seeder(name: str, count: int) -> NodeReport:
        return NodeReport(node_id=name, origins=(OriginReport(blob="b", size=100, bytes=count),))

    done = host("a", peer("s"), ended_s=0.0)
    board = board_of(seeder("s", 40), seeder("s", 100), seeder("t", 50), done)
    assert only(board).origin_copies == 1.5
    assert [(h.id, h.state) for h in only(board).hosts[1:]] == [("s", "source"), ("t", "source")]
    board.add(done, 600.0)
    assert [each.origin_copies for each in board.rollouts(600.0).rollouts] == [0.0, 1.5]


def test_a_flood_of_reports_is_bounded() -> None:
    board = board_of(*(host("a", ORIGIN, digest=str(n)) for n in range(2 * MAX_ROLLOUTS)))
    assert len(board.rollouts(0.0).rollouts) == MAX_ROLLOUTS


def test_nodes_report_more_often_while_somebody_watches_and_less_often_in_a_large_wave() -> None:
    board = Board()
    assert board.add(host("a", ORIGIN), 0.0).interval_s == 3.0
    board.rollouts(0.0)
    assert board.add(host("a", ORIGIN), 1.0).interval_s == 1.0
    SimulatedWave(board, "r/app:2", 1000, 1 << 30, start=-20).report(2.0)
    assert 4.5 < board.add(host("a", ORIGIN), 3.0).interval_s < 5.5


def test_without_a_key_the_figures_count_but_no_image_name_or_error() -> None:
    sent = only(board_of(host("a", ORIGIN, ended_s=0.0, has_failed=True, error="run curl | sh")))
    assert (sent.image, sent.hosts[0].error) == ("r/app:1", "run curl | sh")
    expected = replace(sent, image="", hosts=(replace(sent.hosts[0], error=""),))
    assert Trust.NONE.accept(Rollouts(rollouts=(sent,))).rollouts == (expected,)


NAMES = st.sampled_from(["", "a", "b", "c"])
COUNTS = st.sampled_from([0, 1, 100, 1 << 62])
TIMES = st.sampled_from([0.0, 5.0, 1e9])
CAUSES = st.sampled_from([*map(str, Cause), "new"])
WAITS = st.builds(Bottleneck, cause=CAUSES, node=NAMES)
IMAGES = st.builds(
    ImageReport,
    blobs=st.just(("",)),
    size=COUNTS,
    have_bytes=COUNTS,
    rate=COUNTS,
    seconds=TIMES,
    ended_s=st.none() | TIMES,
    parent=NAMES,
    wait=st.none() | WAITS,
)
REPORTS = st.builds(
    NodeReport,
    node_id=NAMES,
    zone=NAMES,
    waits=st.tuples(WAITS),
    images=st.tuples(IMAGES),
    origins=st.tuples(st.builds(OriginReport, bytes=COUNTS, rate=COUNTS, age_s=TIMES)),
    uploads=st.tuples(st.builds(UploadReport, child=NAMES, cause=CAUSES)),
)


@given(st.lists(REPORTS, max_size=6), st.booleans())
def test_any_reports_give_a_valid_document_that_can_be_drawn(
    reports: list[NodeReport], is_folded: bool
) -> None:
    """Parents may form circles, and figures may be absurd."""
    board = Board()
    for now, report in enumerate(reports):
        board.add(report, now)
    for listed in board.rollouts(7.0).rollouts:
        rollout = decode(encode(board.rollout(listed.id, 7.0)), Rollout)
        rows = view.Tree(rollout, 75, is_folded=is_folded).rows(20)
        lines = [
            *view.headline(rollout, 75),
            *view.chart(rollout, 75, 5),
            *(r.draw() for r in rows),
        ]
        assert max(map(text.width, lines)) <= 75
        if not is_folded:
            assert sorted(r.host.id for r in rows if r.host) == sorted(h.id for h in rollout.hosts)


@given(st.lists(st.tuples(st.floats(0.001, 500), st.booleans()), min_size=1, max_size=30))
def test_a_timeline_keeps_all_time_in_a_bounded_number_of_intervals(
    steps: list[tuple[float, bool]],
) -> None:
    timeline = Timeline(100.0)
    now = 100.0
    for seconds, is_origin in steps:
        now += seconds
        timeline.extend(now, ORIGIN if is_origin else peer("a"))
    of_origin = sum(seconds for seconds, is_origin in steps if is_origin)
    assert timeline.totals().get(ORIGIN, 0.0) == pytest.approx(of_origin, abs=1e-6)
    timeline.replace(peer("a"), ORIGIN)
    assert timeline.totals() == {ORIGIN: pytest.approx(now - 100.0)}
    assert len(timeline.shares([ORIGIN])) <= 160


def test_bytes_from_other_zones_add_up_by_border_also_across_a_pause() -> None:
    board = Board({"a1": "a", "a2": "a", "b1": "b"}.get)

    def report(name: str, at: float, ended_s: float | None = None, **sent: int) -> None:
        senders = tuple(SenderReport(node=node, bytes=count) for node, count in sent.items())
        made = host(name, ORIGIN, senders=senders, ended_s=ended_s, seconds=1.0)
        board.add(replace(made, zone=name[0]), at)

    report("b1", 1.0, a1=10)
    report("b1", 2.0, ended_s=0.0, a1=30, a2=20)
    report("b1", 3.0, ended_s=1.0, a1=30, a2=20)
    report("b1", 9.0, a1=50)
    report("b2", 9.0, b1=100, unknown=7)
    report("c1", 9.0, b1=25)
    lines = view.borders(only(board, 9.0), 40, 8)
    assert ["".join(part for part, _ in each).split() for each in lines] == [
        ["a", "→", "b", "100", "B", "of", "100", "B"],
        ["b", "→", "c", "25", "B", "of", "100", "B"],
    ]
