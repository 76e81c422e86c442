"""The size of the TCP receive window."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from eagle_node.torrent.bandwidth import ReceiveWindow
from eagle_node.torrent.session import Traffic

NEAR, FAR = "10.0.0.1", "10.9.0.1"


@dataclass
class Receiver:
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


def receiver_from(*hosts: str, round_trip_s: float = 0.0002) -> Receiver:
    receiver = Receiver()
    receiver.window.downloads_from(receiver, hosts)
    for host in hosts:
        receiver.window.measured(host, round_trip_s)
    return receiver


def test_a_window_needs_both_a_rate_and_a_round_trip() -> None:
    receiver = receiver_from(NEAR)
    assert receiver.window.size == 0
    unmeasured = Receiver()
    assert unmeasured.window.downloads_from(unmeasured, [NEAR]) == {NEAR}
    unmeasured.download(2.5e6, seconds=3)
    assert unmeasured.applied == []


def test_a_slow_link_gets_a_small_window() -> None:
    """At 20 Mbit/s 146 KiB are 60 ms of queue."""
    receiver = receiver_from(NEAR)
    receiver.download(2.5e6, seconds=3)
    assert receiver.applied == [pytest.approx(2.5e6 * 0.0604, abs=1)]


def test_the_window_holds_at_least_a_block() -> None:
    receiver = receiver_from(NEAR)
    receiver.download(100e3)
    assert receiver.applied == [32 << 10]


def test_a_fast_link_uses_the_kernels_default() -> None:
    """The kernel caps an explicit window far below what its autotuning reaches."""
    receiver = receiver_from(NEAR)
    receiver.download(2.5e6)
    receiver.download(100e6)
    assert receiver.applied[1:] == [0]


def test_the_window_does_not_throttle_distant_parents() -> None:
    """Twice the round trip fits in, so that the rate can grow until the link is full."""
    receiver = receiver_from(FAR, round_trip_s=0.03)
    receiver.download(1e6)
    assert receiver.window.size >= 2 * 0.03 * 1e6
    further = receiver_from(FAR, round_trip_s=0.1)
    further.download(1e6)
    assert further.window.size == 0


def test_the_farthest_parent_counts() -> None:
    """All connections have the same window. Former parents do not count."""
    receiver = receiver_from(NEAR)
    receiver.download(1e6)
    near = receiver.window.size
    other = object()
    assert receiver.window.downloads_from(other, [FAR]) == {FAR}
    receiver.window.measured(FAR, 0.03)
    assert receiver.window.size > near
    receiver.window.released(other)
    receiver.download(1e6)
    assert receiver.window.size == near


def test_concurrent_downloads_share_the_queue() -> None:
    """Each has connections of its own."""
    receiver = receiver_from(NEAR)
    other = object()
    receiver.window.downloads_from(other, [NEAR])
    receiver.download(2.5e6)
    both = receiver.window.size
    receiver.window.released(other)
    receiver.download(2.5e6)
    assert receiver.window.size == pytest.approx(2 * both, rel=0.1)


def test_the_shortest_round_trip_counts() -> None:
    receiver = receiver_from(NEAR)
    receiver.window.measured(NEAR, 0.09)
    receiver.download(2.5e6)
    assert receiver.window.size == pytest.approx(2.5e6 * 0.0604, abs=1)


def test_a_pause_does_not_shrink_the_window() -> None:
    """Waiting for a parent says nothing about the link. A long slow period does."""
    receiver = receiver_from(NEAR)
    receiver.download(2.5e6)
    before = receiver.window.size
    receiver.download(0, seconds=60)
    assert receiver.window.size == before
    receiver.download(2.0e6, seconds=60)
    assert receiver.window.size == pytest.approx(2.0e6 * 0.0604, rel=0.1)


def test_small_rate_changes_do_not_change_the_window() -> None:
    receiver = receiver_from(NEAR)
    for number in range(20):
        receiver.download(2.5e6 + 1e5 * (number % 2))
    assert len(receiver.applied) == 1
