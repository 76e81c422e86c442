"""The scheduler of a download under random histories."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import Denied, DigestMismatch, Unavailable
from eagle_node.common.net import Address
from eagle_node.download.seeder_failover import (
    FallBackToOrigin,
    OpenStream,
    SeederFailover,
    SeederOrder,
)
from eagle_node.download.segment_scheduler import (
    Action,
    Fail,
    Finish,
    ParentState,
    PrepareSegment,
    SegmentScheduler,
    StartSegment,
)

SEGMENTS = 6
WINDOW = 2
SEEDERS = tuple(Address(f"10.0.0.{number}", 7000) for number in range(1, 5))
"""The first two are there from the beginning."""

indices = st.integers(0, SEGMENTS - 1)
stripes = st.integers(0, 1)
errors = st.sampled_from(
    [
        None,
        Unavailable("broken"),
        DigestMismatch("others"),
        Denied("no", status=403, code="DENIED"),
    ]
)
calls = st.one_of(
    st.tuples(st.just("layout_arrived"), st.just(SEGMENTS), st.frozensets(indices, max_size=3)),
    st.tuples(st.just("requests_changed"), st.lists(indices, unique=True)),
    st.tuples(st.just("metainfo_arrived"), indices),
    st.tuples(st.just("segment_arrived"), indices),
    st.tuples(st.just("bytes_arrived"), indices),
    st.tuples(st.just("stream_ended"), errors, st.booleans()),
    st.tuples(st.just("tick"), st.lists(st.sampled_from(ParentState), max_size=2)),
    st.tuples(st.just("parent_lost"), stripes),
    st.tuples(st.just("parent_gone"), stripes),
    st.tuples(st.just("planned"), st.integers(1, 2)),
    st.tuples(st.just("heartbeat"), st.integers(0, 5)),
    st.tuples(
        st.just("elected"),
        st.lists(st.sampled_from(SEEDERS), unique=True).map(tuple),
        st.booleans(),
    ),
)
steps = st.lists(st.tuples(calls, st.floats(0, 4)), max_size=60)


class History:
    """A download to which things happen until it ends."""

    def __init__(self, *, elected: bool) -> None:
        self.now = 0.0
        self.turn = SeederOrder(before=SEEDERS[:2], is_seeder=False)
        self.failover = SeederFailover(lambda: self.turn, elected=elected, clock=lambda: self.now)
        self.scheduler = SegmentScheduler(
            self.failover, window=WINDOW, source_timeout_s=3.0, clock=lambda: self.now
        )
        self.ending: Action | None = None
        assert self.failover.start() == OpenStream(SEEDERS[0])

    def call(self, name: str, *arguments: Any) -> list[Action]:
        """What is done about one thing, up to the end."""
        if name == "elected":
            self.turn = SeederOrder(before=arguments[0], is_seeder=arguments[1])
            step = self.failover.refresh()
            actions: list[Action] = [] if step is None else [step]
        elif name == "heartbeat":
            self.failover.heartbeat(*arguments)
            actions = []
        elif name == "stream_ended":
            actions = self.scheduler.stream_ended(arguments[0], gone=arguments[1])
        else:
            actions = getattr(self.scheduler, name)(*arguments) or []
        for count, action in enumerate(actions, 1):
            if isinstance(action, Finish | Fail | FallBackToOrigin):
                self.ending = action
                return actions[:count]
        self.scheduler.check()
        return actions


@given(steps, st.booleans())
def test_whatever_happens_the_rules_hold(
    history: list[tuple[tuple[Any, ...], float]], elected: bool
) -> None:
    """Windows, order, and endings: each of them exactly when it is due.

    No segment is prepared or started twice; a start follows its preparation and its metainfo; no
    seeder is asked that has lost the role.
    """
    download = History(elected=elected)
    told: set[int] = set()
    done: set[int] = set()
    prepared: set[int] = set()
    started: set[int] = set()
    wanted: list[int] | None = None
    laid_out = False
    for (name, *arguments), pause in history:
        download.now += pause
        match name:
            case "layout_arrived":
                done |= arguments[1] if not laid_out else set()
                laid_out = True
            case "requests_changed":
                wanted = arguments[0]
            case "metainfo_arrived":
                told.add(arguments[0])
            case "segment_arrived":
                done.add(arguments[0])
        for action in download.call(name, *arguments):
            match action:
                case PrepareSegment(index):
                    assert index in told
                    assert index not in prepared
                    prepared.add(index)
                case StartSegment(index):
                    assert index in prepared
                    assert index not in started
                    started.add(index)
                case OpenStream(seeder):
                    assert seeder in download.turn.before
                case Finish():
                    assert laid_out
                    assert wanted is not None
                    assert not set(wanted) - done
                case Fail(error):
                    assert name == "stream_ended"
                    assert arguments[0] is error
        if download.ending is not None:
            return


@given(steps, st.booleans())
def test_a_download_always_ends(
    history: list[tuple[tuple[Any, ...], float]], elected: bool
) -> None:
    """After any history, when nothing more happens but time: it finishes, or goes to the origin."""
    download = History(elected=elected)
    for (name, *arguments), pause in history:
        download.now += pause
        if download.ending is None:
            download.call(name, *arguments)
    for _ in range(400):
        if download.ending is not None:
            return
        download.now += 0.25
        download.call("tick", [ParentState.NOTHING_NEW, ParentState.NOTHING_NEW])
    raise AssertionError("it goes on for ever")
