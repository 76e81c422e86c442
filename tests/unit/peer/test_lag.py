"""When a parent takes its child for one that falls behind."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cache.hashes import PieceHashes
from eagle_node.cache.pieces import Pieces
from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange
from eagle_node.peer.lag import LagDetector, Sample, backlog_of
from eagle_node.peer.protocol import Child
from tests.unit.tracker.builders import node_id

SIZE = 4 << 30
RATE = 1_250_000_000
START = Sample(at=0.0, sent=0, offered=0, capacity=0)
Progress = Callable[[float], float]
"""Seconds of the link's rate that have passed a point, at a time."""


def reports(arrived: Progress, sent: Progress) -> list[float]:
    """The times of the reports within three seconds."""
    detector = LagDetector(SIZE, START)
    times = (step / 100 for step in range(300))
    samples = (
        Sample(at=t, offered=arrived(t) * RATE, sent=sent(t) * RATE, capacity=t * RATE)
        for t in times
    )
    return [each.at for each in samples if detector.observe(each) is not None]


@pytest.mark.parametrize("share", [0, 0.2, 0.35])
def test_a_slow_child_is_reported_soon_and_then_ever_more_rarely(share: float) -> None:
    first, second, third = reports(lambda t: t, lambda t: share * t)
    assert first < 0.3
    assert third - second > 1.5 * (second - first)


@pytest.mark.parametrize(
    ("arrived", "sent"),
    [
        pytest.param(lambda t: t / 50, lambda t: t / 50, id="a slow origin"),
        pytest.param(lambda t: t, lambda t: t / 2, id="half of an uplink"),
        pytest.param(lambda t: t + 1, lambda t: t, id="a late start"),
        pytest.param(lambda t: t, lambda t: min(t, 1) + max(0, t - 1.2), id="a retransmission"),
        pytest.param(lambda t: t // 0.5 / 2, lambda t: max(0, t - 0.5), id="bursts"),
    ],
)
def test_a_healthy_child_is_not_reported(arrived: Progress, sent: Progress) -> None:
    assert not reports(arrived, sent)


def test_a_child_whose_batches_are_larger_than_a_segment_is_not_reported() -> None:
    """Segments of 512 KiB arrive one by one, and leave four at a time."""
    detector = LagDetector(32 << 20, START, batch_size=2 << 20)
    for count in range(1, 64):
        sample = Sample(
            at=count / 10, offered=count << 19, sent=count // 4 << 21, capacity=count << 19
        )
        assert detector.observe(sample) is None


@pytest.mark.parametrize(("link", "reported"), [(3 * RATE, 3 * RATE), (RATE // 4, None)])
def test_a_report_has_the_links_rate_and_a_low_upload_limit_causes_none(
    link: int, reported: int | None
) -> None:
    detector = LagDetector(SIZE, START)
    samples = (Sample(at=t, offered=t * RATE, sent=0, capacity=t * link) for t in range(1, 4))
    assert list(map(detector.observe, samples)) == [None, None, reported]


@pytest.mark.parametrize(("others", "is_reported"), [(0, True), (2, True), (2.9, False)])
def test_a_child_is_reported_only_if_the_link_has_room_for_it(
    others: float, is_reported: bool
) -> None:
    detector = LagDetector(SIZE, START)
    samples = (
        Sample(at=t, offered=t * RATE, sent=0, capacity=3 * t * RATE, others=others * t * RATE)
        for t in range(1, 20)
    )
    assert any(detector.observe(each) is not None for each in samples) is is_reported


def test_reports_are_repeated_every_few_seconds_however_long_the_child_lags() -> None:
    detector = LagDetector(SIZE, START)
    samples = (
        Sample(at=step / 10, offered=step * RATE, sent=0, capacity=step * RATE)
        for step in range(1000)
    )
    times = [each.at for each in samples if detector.observe(each) is not None]
    assert 2 <= times[-1] - times[-2] <= 4


@given(st.data(), st.integers(1, 40 << 20), st.integers(1, 3))
def test_a_backlog_is_the_rest_of_a_stripe_in_complete_segments(
    data: st.DataObject, size: int, stripes: int
) -> None:
    layout = layout_of(size)
    arrived = data.draw(st.just(size) | st.integers(0, size))
    offset = data.draw(st.integers(0, size))
    child = Child(node_id(1), data.draw(st.integers(0, stripes - 1)), stripes)
    hashes = PieceHashes(layout)
    hashes.known.add(ByteRange(0, arrived))
    complete = (each for each in layout.covering(offset, size) if each.stop <= arrived)
    own = (each for each in complete if each.index % stripes == child.stripe)
    expected = sum(each.stop - max(offset, each.start) for each in own)
    assert backlog_of(Pieces(layout, hashes, is_verified=False), child, offset) == expected
