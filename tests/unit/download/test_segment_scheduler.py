"""The segment scheduler and seeder failover: events in, actions out."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import Denied, DigestMismatch, EagleError, Unavailable, Unreachable
from eagle_node.common.net import Address
from eagle_node.download.seeder_failover import (
    ELECTION_S,
    FallBackToOrigin,
    OpenStream,
    SeederFailover,
    SeederOrder,
)
from eagle_node.download.segment_scheduler import (
    LOOKAHEAD,
    Action,
    ConnectToAllPeers,
    Fail,
    Finish,
    ParentState,
    PrepareSegment,
    ProbeParent,
    RequestPlan,
    SegmentScheduler,
    StartSegment,
)

A, B, C = (Address(f"10.0.0.{number}", 7000) for number in (1, 2, 3))
PROBE_S = 0.02
STALL = 3.0
DENIED = Denied("no", status=401, code="UNAUTHORIZED")
BROKEN = Unavailable("the connection broke")
UNREACHABLE = Unreachable("nobody answers")
WRONG = DigestMismatch("the bytes are others")


class Scenario:
    """A download with a simulated clock."""

    def __init__(
        self,
        *,
        segments: int = 8,
        seeders: int = 3,
        window: int = 2,
        have: Sequence[int] = (),
        is_seeder: bool = False,
        elected: bool = False,
    ) -> None:
        self.now = 100.0
        self.order = SeederOrder(before=(A, B, C)[:seeders], is_seeder=is_seeder)
        self.failover = SeederFailover(lambda: self.order, elected=elected, clock=lambda: self.now)
        self.scheduler = SegmentScheduler(
            self.failover, window=window, source_timeout_s=STALL, clock=lambda: self.now
        )
        self.segments = segments
        self.have = frozenset(have)
        assert self.failover.start() == OpenStream(A)

    def wait(self, seconds: float) -> Self:
        """Advance the clock."""
        self.now += seconds
        return self

    def lay_out(self, *, planned: bool = True) -> list[Action]:
        """The seeder sends the size, all segments are wanted, and the tracker answers."""
        actions = self.scheduler.layout_arrived(self.segments, self.have)
        actions += self.scheduler.requests_changed(sorted({*range(self.segments)} - self.have))
        return actions + (self.scheduler.planned(1) if planned else [])

    def metainfo(self, *indices: int) -> list[Action]:
        """The seeder sends the metainfo of segments."""
        return [action for index in indices for action in self.scheduler.metainfo_arrived(index)]

    def complete(self, *indices: int) -> list[Action]:
        """Segments arrive."""
        return [action for index in indices for action in self.scheduler.segment_arrived(index)]

    def seeder_dies(self) -> list[Action]:
        """The seeder becomes unreachable."""
        return self.scheduler.stream_ended(UNREACHABLE)

    def elect(self, *seeders: Address, is_seeder: bool = False) -> list[Action]:
        """Change the elected seeders."""
        self.order = SeederOrder(before=seeders, is_seeder=is_seeder)
        step = self.failover.refresh()
        return [] if step is None else [step]

    def quiet(self, seconds: float, parent: ParentState = ParentState.STALLED) -> list[Action]:
        """Let time pass without events; return all actions except probes."""
        actions: list[Action] = []
        for _ in range(round(seconds / 0.25)):
            for action in self.wait(0.25).scheduler.tick([parent, parent]):
                if not isinstance(action, ProbeParent):
                    actions.append(action)
                if isinstance(action, FallBackToOrigin):
                    return actions
        return actions


def downloading(*announced: int, **options: Any) -> Scenario:
    """A download that has its layout, its plan, and the metainfo of these segments."""
    scenario = Scenario(**options)
    scenario.lay_out()
    scenario.metainfo(*announced)
    return scenario


def with_two_stripes(**options: Any) -> Scenario:
    """A download that has all metainfo, and has started two segments of each stripe."""
    scenario = Scenario(**options)
    scenario.lay_out(planned=False)
    scenario.metainfo(*range(8))
    assert started(scenario.scheduler.planned(2)) == [0, 1, 2, 3]
    return scenario


def started(actions: Sequence[Action]) -> list[int]:
    return [action.index for action in actions if isinstance(action, StartSegment)]


def prepared(actions: Sequence[Action]) -> list[int]:
    return [action.index for action in actions if isinstance(action, PrepareSegment)]


def test_a_download_asks_for_metainfo_then_for_a_plan() -> None:
    """The plan needs the size; nothing is dialled before there is one."""
    scenario = Scenario()
    assert scenario.lay_out(planned=False) == [RequestPlan(parent_failed=False)]
    assert scenario.metainfo(0, 1) == []
    actions = scenario.scheduler.planned(1)
    assert actions == [PrepareSegment(0), PrepareSegment(1), StartSegment(0), StartSegment(1)]


def test_a_small_blob_needs_no_plan() -> None:
    """It comes with the seeder's answer."""
    scenario = Scenario(segments=1)
    assert scenario.scheduler.layout_arrived(1, (), has_torrents=False) == []
    scenario.scheduler.requests_changed((0,))
    assert scenario.complete(0) == [Finish()]


def test_an_empty_blob_is_finished_at_once() -> None:
    scenario = Scenario(segments=0)
    scenario.scheduler.layout_arrived(0, (), has_torrents=False)
    assert scenario.scheduler.requests_changed(()) == [Finish()]


def test_segments_start_in_the_order_in_which_they_are_wanted() -> None:
    """A range comes before the rest."""
    scenario = downloading()
    scenario.scheduler.requests_changed((5, 6, 0, 1, 2, 3, 4, 7))
    actions = scenario.metainfo(0, 1, 5)
    assert started(actions) == [0, 1]
    assert started(scenario.complete(0)) == [5]


def test_at_most_the_window_is_active_and_a_few_more_are_prepared() -> None:
    """Children may connect to segments that this node has not begun to fetch."""
    scenario = downloading(segments=40, window=3)
    actions = scenario.metainfo(*range(40))
    assert started(actions) == [0, 1, 2]
    assert prepared(actions) == list(range(3 + LOOKAHEAD))
    actions = scenario.complete(1)
    assert (prepared(actions), started(actions)) == ([3 + LOOKAHEAD], [3])


def test_a_download_finishes_when_all_wanted_segments_are_complete() -> None:
    """A resumed download skips the segments that it has."""
    scenario = downloading(have=[3])
    assert started(scenario.metainfo(3, 0, 1)) == [0, 1]
    scenario.scheduler.requests_changed((1, 3))
    assert scenario.complete(0) == []
    assert scenario.complete(1) == [Finish()]


def test_each_stall_escalates_to_the_next_fallback() -> None:
    """The order is: next parent, all peers of the plan, next seeder, origin."""
    scenario = downloading(0, 1, seeders=2)
    assert scenario.quiet(STALL) == [RequestPlan(parent_failed=True)]
    assert scenario.quiet(STALL) == [RequestPlan(parent_failed=True), ConnectToAllPeers()]
    assert scenario.quiet(STALL) == [ConnectToAllPeers(), OpenStream(B)]
    assert scenario.quiet(STALL) == [FallBackToOrigin("the swarm makes no progress")]


@pytest.mark.parametrize("progress", ["bytes_arrived", "segment_arrived"])
def test_any_progress_resets_the_escalation(progress: str) -> None:
    scenario = downloading(0, 1, 2)
    assert scenario.quiet(2 * STALL)[-1] == ConnectToAllPeers()
    actions_for(scenario, progress, 0)
    assert scenario.quiet(STALL - 0.25) == []
    assert scenario.quiet(0.25) == [RequestPlan(parent_failed=True)]


def test_a_source_that_sends_a_few_bytes_now_and_then_is_given_up() -> None:
    """Its readers would wait for minutes until a segment is whole."""
    scenario = downloading(0, 1, segments=2, seeders=1)
    actions: list[Action] = []
    for _ in range(8):
        scenario.scheduler.bytes_arrived(0, 16 << 10)
        actions += scenario.quiet(STALL / 2)
    assert actions[-1] == FallBackToOrigin("the swarm makes no progress")


def test_seeder_messages_are_no_progress_while_the_parent_stalls() -> None:
    scenario = downloading(0, 1)
    actions: list[Action] = []
    for index in range(2, 8):
        actions += scenario.wait(STALL / 4).scheduler.metainfo_arrived(index)
        scenario.failover.heartbeat(index << 20)
        actions += scenario.scheduler.tick([])
    assert RequestPlan(parent_failed=True) in actions


def test_a_seeder_that_fetches_is_waited_for() -> None:
    """While no segment is ready, its progress at the origin counts as progress."""
    scenario = downloading()
    for received in range(1, 20):
        scenario.failover.heartbeat(received << 20)
        assert scenario.quiet(STALL) == []
    actions = []
    for _ in range(4):
        scenario.failover.heartbeat(1)
        actions += scenario.quiet(STALL)
    assert OpenStream(B) in actions


def test_a_seeder_that_is_queued_at_the_origin_is_alive() -> None:
    scenario = downloading()
    for _ in range(20):
        scenario.failover.heartbeat(0, queued=True)
        assert scenario.quiet(STALL) == []


@pytest.mark.parametrize(("has_begun", "stalls"), [(True, 1), (False, 4)])
def test_a_parent_without_data_gets_more_time_and_no_blame(has_begun: bool, stalls: int) -> None:
    """The fault is further up the chain, whose end waits longest for its first byte."""
    scenario = downloading(0, 1)
    if has_begun:
        scenario.scheduler.bytes_arrived(0)
    assert scenario.quiet(stalls * STALL, ParentState.NOTHING_NEW) == []
    actions = scenario.quiet(STALL, ParentState.NOTHING_NEW)
    assert actions == [RequestPlan(parent_failed=False), ConnectToAllPeers()]


def test_a_parent_is_not_blamed_for_the_time_in_which_it_had_nothing() -> None:
    """With many layers, the end of a chain waits for seconds before its parent has data."""
    scenario = downloading(0, 1)
    assert scenario.quiet(1.5 * STALL, ParentState.NOTHING_NEW) == []
    assert scenario.quiet(0.25, ParentState.STALLED) == []
    assert RequestPlan(parent_failed=True) in scenario.quiet(STALL, ParentState.STALLED)


def test_a_parent_that_is_gone_is_replaced_at_once() -> None:
    """Its closed connections cause one probe. If that is refused, a new plan is requested."""
    scenario = downloading(window=2)
    assert started(scenario.metainfo(0, 1, 2, 3)) == [0, 1]
    assert scenario.wait(0.5).scheduler.parent_lost(0) == [ProbeParent(0, PROBE_S)]
    assert scenario.wait(PROBE_S / 2).scheduler.parent_lost(0) == []
    complaint = RequestPlan(parent_failed=True, is_unreachable=True)
    assert scenario.scheduler.parent_unreachable(0) == [complaint]
    assert scenario.scheduler.parent_unreachable(0) == []
    assert started(scenario.scheduler.planned(1)) == [2, 3]


def with_all_metainfo(seeders: int, *, elected: bool = False) -> Scenario:
    """A download whose seeder has sent all metainfo and is its parent."""
    scenario = downloading(*range(8), seeders=seeders, elected=elected)
    assert scenario.scheduler.stream_ended(None) == []
    return scenario


def test_the_next_seeder_is_asked_when_the_seeder_dies_as_a_parent() -> None:
    """All peers have the metainfo, but perhaps none has the rest of the blob."""
    scenario = with_all_metainfo(2)
    assert scenario.scheduler.parent_unreachable(0)[1:] == [OpenStream(A)]
    assert scenario.seeder_dies() == [OpenStream(B)]


def test_a_seeder_that_lives_is_kept_when_another_parent_is_gone() -> None:
    """It sends all metainfo again."""
    scenario = with_all_metainfo(2)
    assert scenario.scheduler.parent_unreachable(0)[1:] == [OpenStream(A)]
    assert scenario.scheduler.stream_ended(None) == []
    assert OpenStream(B) not in scenario.scheduler.planned(1)


def test_a_successor_is_awaited_for_a_seeder_that_had_sent_all_metainfo() -> None:
    """Its children ask the new seeder, or the old one once it is back."""
    scenario = with_all_metainfo(1, elected=True)
    scenario.scheduler.parent_unreachable(0)
    assert scenario.seeder_dies() == []
    assert scenario.quiet(1) == [OpenStream(A)]
    assert scenario.seeder_dies() == []
    assert scenario.elect(A, B) == [OpenStream(B)]


def test_an_empty_plan_falls_back_to_the_origin_after_one_stall() -> None:
    scenario = with_all_metainfo(1)
    assert scenario.quiet(STALL - 0.25, ParentState.NONE) == []
    assert isinstance(scenario.quiet(0.25, ParentState.NONE)[-1], FallBackToOrigin)


def test_closed_connections_cause_probes_whose_pause_grows_until_progress() -> None:
    """At the start of a wave, a child may be some milliseconds ahead of its parent."""
    scenario = downloading(0)
    probes = [action for _ in range(7) for action in scenario.wait(0.4).scheduler.parent_lost(0)]
    pauses = [PROBE_S * 2**number for number in range(5)]
    assert probes == [ProbeParent(0, pause) for pause in (*pauses, pauses[-1], pauses[-1])]
    scenario.scheduler.bytes_arrived(0)
    assert scenario.wait(1).scheduler.parent_lost(0) == [ProbeParent(0, PROBE_S)]


def test_a_quiet_parent_is_probed_every_second() -> None:
    """A frozen process keeps its connections, and looks like one that has nothing to give."""
    scenario = downloading(0, 1)
    ticks = [scenario.wait(0.5).scheduler.tick((ParentState.NOTHING_NEW,)) for _ in range(5)]
    assert ticks == [[], [ProbeParent()], [], [ProbeParent()], []]


def test_stripes_fail_over_independently() -> None:
    scenario = with_two_stripes()
    actions: list[Action] = []
    for _ in range(round(STALL)):
        scenario.wait(1.0).scheduler.bytes_arrived(2)
        actions += scenario.scheduler.tick([])
    asked = [action for action in actions if isinstance(action, RequestPlan)]
    assert asked == [RequestPlan(parent_failed=True, stripe=1)]


def test_stripes_that_stall_together_ask_one_more_seeder() -> None:
    """If each stripe asked one, the second of two seeders would be skipped for the origin."""
    scenario = with_two_stripes(seeders=2)
    scenario.quiet(2 * STALL)
    assert scenario.quiet(STALL) == [ConnectToAllPeers(0), OpenStream(B), ConnectToAllPeers(1)]
    assert scenario.quiet(STALL - 0.25) == []
    assert scenario.quiet(0.25) == [FallBackToOrigin("the swarm makes no progress")]


def test_stripes_have_a_window_each() -> None:
    """A stripe that is quick goes on while the other one waits."""
    scheduler = with_two_stripes().scheduler
    assert [started(scheduler.segment_arrived(index)) for index in (1, 3, 0)] == [[5], [7], [4]]


def test_a_plan_with_more_stripes_keeps_the_active_segments() -> None:
    """A growing peer group reassigns the segments. None is started twice."""
    scenario = downloading(window=3)
    assert started(scenario.metainfo(*range(8))) == [0, 1, 2]
    assert started(scenario.scheduler.planned(2)) == [3, 4, 5]


@pytest.mark.parametrize("laid_out", [False, True])
def test_a_denial_by_the_origin_fails_the_download_at_once(laid_out: bool) -> None:
    """No other source can do better."""
    scenario = downloading(0) if laid_out else Scenario()
    assert scenario.scheduler.stream_ended(DENIED) == [Fail(DENIED)]


def test_a_digest_mismatch_at_the_seeder_is_handled_at_once() -> None:
    """Received segments are wrong as well. If there are none, the origin is tried."""
    scenario = downloading(*range(8))
    scenario.complete(0)
    assert scenario.scheduler.stream_ended(WRONG) == [Fail(WRONG)]
    scenario = downloading(*range(8))
    assert scenario.scheduler.stream_ended(WRONG) == [FallBackToOrigin("the bytes are others")]


def test_a_failing_seeder_is_replaced_by_the_next() -> None:
    """The origin replaces the last seeder. The error is logged as the reason."""
    scenario = Scenario(seeders=2)
    assert scenario.scheduler.stream_ended(BROKEN) == [OpenStream(B)]
    assert scenario.scheduler.stream_ended(BROKEN) == [FallBackToOrigin("the connection broke")]


def test_a_silent_seeder_is_replaced_by_the_next() -> None:
    """It has accepted the call and says nothing."""
    scenario = Scenario(seeders=2)
    actions = scenario.quiet(10 * STALL)
    assert actions[0] == OpenStream(B)
    assert isinstance(actions[1], FallBackToOrigin)


def test_the_silence_of_a_seeder_counts_from_the_request() -> None:
    """A range reader may want its first segment long after the download has started."""
    scenario = Scenario(seeders=2)
    scenario.scheduler.layout_arrived(8, ())
    scenario.scheduler.requests_changed((), has_ranges=True)
    scenario.scheduler.planned(1)
    assert scenario.quiet(20 * STALL) == []
    scenario.wait(1).scheduler.requests_changed((3,), has_ranges=True)
    assert scenario.quiet(3 * STALL - 0.25) == []
    assert scenario.quiet(0.25) == [OpenStream(B)]


@pytest.mark.parametrize("error", [None, BROKEN])
def test_a_seeder_that_has_sent_all_metainfo_is_no_longer_needed(error: EagleError | None) -> None:
    """If it dies, the peers continue among themselves instead of all using the origin."""
    scenario = downloading(*range(8), seeders=1)
    assert scenario.scheduler.stream_ended(error) == []
    scenario.complete(*range(7))
    assert scenario.complete(7) == [Finish()]


def test_the_last_seeder_dies_before_it_has_sent_all_metainfo() -> None:
    """The swarm supplies what it has, and the origin the rest."""
    scenario = downloading(0, 1, seeders=1)
    assert scenario.scheduler.stream_ended(BROKEN) == []
    assert scenario.complete(0) == []
    assert isinstance(scenario.complete(1)[0], FallBackToOrigin)


def test_a_seeder_that_ends_early_without_an_error_is_replaced() -> None:
    scenario = downloading(0, seeders=2)
    assert scenario.scheduler.stream_ended(None) == []
    assert scenario.complete(0) == [OpenStream(B)]


def test_another_seeder_is_asked_while_the_swarm_goes_on() -> None:
    """Active segments continue. The next seeder sends the missing metainfo."""
    scenario = downloading(0, seeders=2)
    assert scenario.scheduler.stream_ended(BROKEN) == [OpenStream(B)]
    scenario.scheduler.layout_arrived(8, ())
    assert started(scenario.metainfo(0, 1)) == [1]


def test_the_next_seeder_in_line_does_not_wait_for_nodes_that_wait_for_it() -> None:
    """When all seeders before it are gone, it uses the origin despite its active segments."""
    for is_seeder, actions in ((True, [FallBackToOrigin("the connection broke")]), (False, [])):
        scenario = downloading(0, 1, seeders=1, is_seeder=is_seeder)
        assert scenario.scheduler.stream_ended(BROKEN) == actions


def after_seeder_death(*, laid_out: bool = True) -> Scenario:
    """A download with two active segments whose only seeder has died."""
    options: Any = {"seeders": 1, "elected": True}
    scenario = downloading(0, 1, **options) if laid_out else Scenario(**options)
    assert scenario.seeder_dies() == []
    return scenario


def test_a_successor_of_the_last_seeder_is_waited_for() -> None:
    """Otherwise all nodes would fall back to the registry at once."""
    scenario = after_seeder_death()
    for index in (0, 1):
        assert scenario.wait(1).scheduler.segment_arrived(index) == []
    assert scenario.wait(1).elect(A, B) == [OpenStream(B)]
    assert started(scenario.metainfo(2, 3)) == [2, 3]


@pytest.mark.parametrize("laid_out", [True, False])
def test_a_node_that_is_elected_goes_to_the_origin(laid_out: bool) -> None:
    """The others wait for it."""
    (action,) = after_seeder_death(laid_out=laid_out).wait(2).elect(A, is_seeder=True)
    assert isinstance(action, FallBackToOrigin)


def test_a_seeder_that_was_elected_first_is_asked_first() -> None:
    """Even by a node whose turn at the origin comes next."""
    assert after_seeder_death().wait(2).elect(A, B, is_seeder=True) == [OpenStream(B)]


def test_the_wait_for_a_successor_is_bounded() -> None:
    """Without a successor the download falls back to the origin, at once if no data arrives."""
    scenario = after_seeder_death(laid_out=False)
    assert scenario.quiet(ELECTION_S - 1) == [OpenStream(A)]
    (action,) = scenario.quiet(2.5)
    assert isinstance(action, FallBackToOrigin)
    scenario = after_seeder_death()
    scenario.complete(0, 1)
    for _ in range(int(ELECTION_S) - 1):
        assert scenario.quiet(1) == [OpenStream(A)]
        assert scenario.seeder_dies() == []
    assert isinstance(scenario.quiet(1)[0], FallBackToOrigin)


def test_a_seeder_that_was_restarted_is_asked_again() -> None:
    """It keeps its role, so there is no election."""
    scenario = after_seeder_death()
    scenario.complete(0, 1)
    assert scenario.quiet(1) == [OpenStream(A)]
    assert scenario.seeder_dies() == []
    assert scenario.quiet(1) == [OpenStream(A)]
    assert started(scenario.metainfo(2, 3)) == [2, 3]
    scenario.complete(2, 3)
    assert scenario.quiet(3 * STALL - 0.25) == []


def test_restarted_seeders_are_asked_in_turn() -> None:
    """Only those that have the role."""
    scenario = downloading(seeders=3, elected=True)
    scenario.elect(A, C)
    assert [scenario.seeder_dies() for _ in range(2)] == [[OpenStream(C)], []]
    asked = [[*scenario.quiet(1), *scenario.seeder_dies()] for _ in range(3)]
    assert asked == [[OpenStream(A)], [OpenStream(C)], [OpenStream(A)]]


def test_no_election_is_awaited_if_a_live_seeder_reports_an_error() -> None:
    scenario = downloading(seeders=1, elected=True)
    assert scenario.scheduler.stream_ended(BROKEN) == [FallBackToOrigin("the connection broke")]


def test_newly_elected_seeders_are_remembered_for_failover() -> None:
    scenario = downloading(seeders=1, elected=True)
    assert scenario.elect(A, B) == []
    assert scenario.seeder_dies() == [OpenStream(B)]
    assert scenario.seeder_dies() == []
    assert scenario.elect(A, B, C) == [OpenStream(C)]


def test_a_former_seeder_is_skipped() -> None:
    """It may not have the blob, and would then ask this node in turn."""
    scenario = downloading(seeders=1, elected=True)
    assert scenario.elect(C) == []
    assert scenario.seeder_dies() == [OpenStream(C)]


def test_a_skipped_seeder_is_asked_when_it_is_elected_again() -> None:
    scenario = downloading(seeders=1, elected=True)
    scenario.elect(A, B)
    scenario.elect()
    assert scenario.seeder_dies() == []
    assert scenario.wait(1).elect(B) == [OpenStream(B)]


@pytest.mark.parametrize("is_next", [True, False])
def test_a_silent_former_seeder_is_replaced(is_next: bool) -> None:
    """It waits for its successor: this node, or another seeder that is known."""
    scenario = after_seeder_death()
    assert scenario.elect(B) == [OpenStream(B)]
    assert (scenario.elect(is_seeder=True) if is_next else scenario.elect(C)) == []
    assert scenario.quiet(1.5) == []
    (action,) = scenario.quiet(0.5)
    assert isinstance(action, FallBackToOrigin) if is_next else action == OpenStream(C)


def test_a_former_seeder_that_still_sends_is_kept() -> None:
    scenario = after_seeder_death()
    scenario.elect(B)
    scenario.elect(C)
    for received in range(1, 6):
        assert scenario.quiet(1.5) == []
        scenario.scheduler.bytes_arrived(0)
        scenario.failover.heartbeat(received)


def test_current_seeders_are_asked_for_ranges_first() -> None:
    """Former seeders follow, because they may still have the blob."""
    scenario = Scenario(seeders=2)
    assert scenario.failover.order() == [A, B]
    scenario.elect(C, B)
    assert scenario.failover.order() == [C, B, A]
    scenario.elect(is_seeder=True)
    assert scenario.failover.order() == [A, B, C]


SEGMENTS = 6
SEEDERS = (A, B, C, Address("10.0.0.4", 7000))
indices, stripes = st.integers(0, SEGMENTS - 1), st.integers(0, 1)
errors = st.sampled_from([None, BROKEN, UNREACHABLE, WRONG, DENIED])
calls = st.one_of(
    st.tuples(st.just("layout_arrived"), st.just(SEGMENTS), st.frozensets(indices, max_size=3)),
    st.tuples(st.just("requests_changed"), st.lists(indices, unique=True)),
    st.tuples(st.just("metainfo_arrived"), indices),
    st.tuples(st.just("segment_arrived"), indices),
    st.tuples(st.just("bytes_arrived"), indices),
    st.tuples(st.just("stream_ended"), errors),
    st.tuples(st.just("tick"), st.lists(st.sampled_from(ParentState), max_size=2)),
    st.tuples(st.just("parent_lost"), stripes),
    st.tuples(st.just("parent_unreachable"), stripes),
    st.tuples(st.just("planned"), st.integers(1, 2)),
    st.tuples(st.just("heartbeat"), st.integers(0, 5)),
    st.tuples(st.just("elect"), st.lists(st.sampled_from(SEEDERS), unique=True), st.booleans()),
)
steps = st.lists(st.tuples(calls, st.floats(0, 4)), max_size=60)
SILENCE: list[Any] = [(("tick", [ParentState.NOTHING_NEW] * 2), 0.25)] * 400


def actions_for(scenario: Scenario, name: str, *arguments: Any) -> list[Action]:
    if name == "elect":
        return scenario.elect(*arguments[0], is_seeder=arguments[1])
    receiver = scenario.failover if name == "heartbeat" else scenario.scheduler
    return getattr(receiver, name)(*arguments) or []


@given(steps, st.booleans())
def test_whatever_happens_the_rules_hold(history: list[Any], elected: bool) -> None:
    """Windows, order, and endings. Once nothing happens but time, the download ends.

    No segment is prepared or started twice; a start follows its preparation and its metainfo; no
    seeder is asked that has lost the role.
    """
    download = Scenario(seeders=2, elected=elected)
    announced: set[int] = set()
    done: set[int] = set()
    prepared: set[int] = set()
    started: set[int] = set()
    wanted: list[int] | None = None
    laid_out = False
    for (name, *arguments), pause in [*history, *SILENCE]:
        download.now += pause
        match name:
            case "layout_arrived":
                done |= arguments[1] if not laid_out else set()
                laid_out = True
            case "requests_changed":
                wanted = arguments[0]
            case "metainfo_arrived":
                announced.add(arguments[0])
            case "segment_arrived":
                done.add(arguments[0])
        for action in actions_for(download, name, *arguments):
            match action:
                case PrepareSegment(index):
                    assert index in announced - prepared
                    prepared.add(index)
                case StartSegment(index):
                    assert index in prepared - started
                    started.add(index)
                case OpenStream(seeder):
                    assert seeder in download.order.before
                case Finish():
                    assert laid_out
                    assert wanted is not None
                    assert not set(wanted) - done
                case Fail(error):
                    assert name == "stream_ended"
                    assert arguments[0] is error
            if isinstance(action, Finish | Fail | FallBackToOrigin):
                return
        download.scheduler.check()
    pytest.fail("the download never ends")
