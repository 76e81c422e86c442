"""The size of the TCP receive window."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from eagle_node.torrent.bandwidth import ReceiveWindow
from eagle_node.torrent.session import Traffic

NEAR, FAR = "10.0.0.1", "10.9.0.1"


@dataclass
class Story:
    """A node that downloads, second after second."""

    now: float = 100.0
    received: int = 0
    applied: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.window = ReceiveWindow(self.applied.append, clock=lambda: self.now)

    def download(self, rate: float, *, seconds: int = 1) -> None:
        for _ in range(seconds):
            self.now += 1
            self.received += int(rate)
            self.window.on_traffic(
                Traffic(sent=0, received=self.received, sent_payload=0, received_payload=0)
            )


def story(*hosts: str, round_trip_s: float = 0.0002) -> Story:
    told = Story()
    told.window.downloads_from(told, hosts)
    for host in hosts:
        told.window.measured(host, round_trip_s)
    return told


def test_a_window_needs_both_a_rate_and_a_round_trip() -> None:
    told = story(NEAR)
    assert told.window.size == 0
    stranger = Story()
    assert stranger.window.downloads_from(stranger, [NEAR]) == {NEAR}
    stranger.download(2.5e6, seconds=3)
    assert stranger.applied == []


def test_a_slow_link_gets_a_small_window() -> None:
    """At 20 Mbit/s 146 KiB are 60 ms of queue."""
    told = story(NEAR)
    told.download(2.5e6, seconds=3)
    assert told.applied == [pytest.approx(2.5e6 * 0.0604, abs=1)]


def test_the_window_holds_at_least_a_block() -> None:
    told = story(NEAR)
    told.download(100e3)
    assert told.applied == [32 << 10]


def test_a_fast_link_uses_the_kernels_default() -> None:
    """The kernel caps an explicit window far below what its autotuning reaches."""
    told = story(NEAR)
    told.download(2.5e6)
    told.download(100e6)
    assert told.applied[1:] == [0]


def test_the_window_does_not_throttle_distant_parents() -> None:
    """Twice the round trip fits in, so that the rate can grow until the link is full."""
    told = story(FAR, round_trip_s=0.03)
    told.download(1e6)
    assert told.window.size >= 2 * 0.03 * 1e6
    further = story(FAR, round_trip_s=0.1)
    further.download(1e6)
    assert further.window.size == 0


def test_the_farthest_parent_counts() -> None:
    """All connections have the same window. Former parents do not count."""
    told = story(NEAR)
    told.download(1e6)
    near = told.window.size
    other = object()
    assert told.window.downloads_from(other, [FAR]) == {FAR}
    told.window.measured(FAR, 0.03)
    assert told.window.size > near
    told.window.released(other)
    told.download(1e6)
    assert told.window.size == near


def test_concurrent_downloads_share_the_queue() -> None:
    """Each has connections of its own."""
    told = story(NEAR)
    other = object()
    told.window.downloads_from(other, [NEAR])
    told.download(2.5e6)
    both = told.window.size
    told.window.released(other)
    told.download(2.5e6)
    assert told.window.size == pytest.approx(2 * both, rel=0.1)


def test_the_shortest_round_trip_counts() -> None:
    told = story(NEAR)
    told.window.measured(NEAR, 0.09)
    told.download(2.5e6)
    assert told.window.size == pytest.approx(2.5e6 * 0.0604, abs=1)


def test_a_pause_does_not_shrink_the_window() -> None:
    """Waiting for a parent says nothing about the link. A long slow period does."""
    told = story(NEAR)
    told.download(2.5e6)
    before = told.window.size
    told.download(0, seconds=60)
    assert told.window.size == before
    told.download(2.0e6, seconds=60)
    assert told.window.size == pytest.approx(2.0e6 * 0.0604, rel=0.1)


def test_small_rate_changes_do_not_change_the_window() -> None:
    told = story(NEAR)
    for number in range(20):
        told.download(2.5e6 + 1e5 * (number % 2))
    assert len(told.applied) == 1
