"""The number of connections, against origins whose limits are known."""

from __future__ import annotations

from collections.abc import Callable
from statistics import median

import pytest

from eagle_node.download.parallelism import MAX_CONNECTIONS, MIN_SIZE, Parallelism

MB = 10**6
TICK_S = 0.1


class Run:
    """A download from an origin that sends ``rate(connections)`` bytes/s in all."""

    def __init__(self, rate: Callable[[int], float]) -> None:
        self.parallelism = Parallelism()
        self.rate = rate
        self.now = 0.0
        self.downloads = 1
        self.link = 0.0
        """Bytes/s; peers send what the origin leaves of it."""
        self.from_peers = 0
        self.writing = 0.0
        """The share of its time for which each connection writes."""

    def limits(self, seconds: float, *, left: int = 10**12, is_full: bool = False) -> list[int]:
        """The limit at each tick."""
        parallelism = self.parallelism
        limits = []
        for _ in range(round(seconds / TICK_S)):
            connections = max(self.downloads, parallelism.limit)
            parallelism.connections = parallelism.delivering = connections
            rate = self.rate(connections)
            parallelism.received += int(rate * TICK_S)
            parallelism.writing_s += connections * self.writing * TICK_S
            self.from_peers += int(max(0.0, self.link - rate) * TICK_S)
            self.now += TICK_S
            parallelism.update(
                self.now, left=left, is_saturated=is_full, from_peers=self.from_peers
            )
            limits.append(parallelism.limit)
        return limits


def limited(each: float, link: float = 10**12) -> Run:
    return Run(lambda connections: min(link, connections * each))


@pytest.mark.parametrize(
    ("link", "best"), [(10 * MB, 1), (40 * MB, 4), (45 * MB, 4), (10_000 * MB, MAX_CONNECTIONS)]
)
def test_it_settles_where_more_connections_gain_little(link: int, best: int) -> None:
    run = limited(10 * MB, link)
    assert best in run.limits(2.5)
    later = run.limits(120)
    assert min(later) == best
    assert later.count(best) > 0.97 * len(later), "trials become rare"


def test_a_larger_share_of_a_link_that_peers_fill_is_no_gain() -> None:
    run = Run(lambda connections: 60 * MB * connections / (connections + 3))
    run.link = 60 * MB
    limits = run.limits(60)
    assert max(limits) == 2
    assert limits[-1] == 1


@pytest.mark.parametrize(("each", "best"), [(60 * MB, 1), (2 * MB, MAX_CONNECTIONS)])
def test_the_layers_of_an_image_that_gather_speed_prove_no_gain(each: int, best: int) -> None:
    run = limited(each)
    run.downloads = 4
    run.rate = lambda connections: min(60 * MB, connections * each) * min(1, 2 ** (2 * run.now - 4))
    assert median(run.limits(10)) == best


@pytest.mark.parametrize("steps", [(30, 43, 40), (11, 14, 14), (16, 29, 31)])
def test_nor_do_layers_that_gather_speed_in_steps(steps: tuple[int, ...]) -> None:
    """The steps are MB/s, as measured at the start of waves on a link that carries 60."""
    run = limited(60 * MB)
    run.downloads = 5
    rates = iter([step * MB for step in steps for _ in range(4)])
    run.rate = lambda _: next(rates, 60 * MB)
    assert median(run.limits(10)) == 1


def test_a_trial_that_failed_by_chance_is_repeated_soon() -> None:
    run = limited(10 * MB, 10 * MB)
    assert run.limits(1.5)[-1] == 1
    run.rate = limited(10 * MB).rate
    assert run.limits(5)[-1] == MAX_CONNECTIONS


def test_there_is_no_trial_for_a_full_link_or_for_few_bytes() -> None:
    assert set(limited(MB).limits(10, is_full=True)) == {1}
    assert set(limited(MB).limits(10, left=MIN_SIZE - 1)) == {1}
    assert set(limited(500 * MB).limits(10, left=900 * MB)) == {1}


@pytest.mark.parametrize(("writing", "most"), [(0.3, MAX_CONNECTIONS), (0.7, 1)])
def test_there_is_no_trial_while_the_cpu_limits_a_connection(writing: float, most: int) -> None:
    run = limited(200 * MB)
    run.writing = writing
    assert max(run.limits(10)) == most


def test_the_end_of_a_dip_is_no_gain() -> None:
    run = limited(60 * MB, 60 * MB)
    run.limits(1, is_full=True)
    run.rate = lambda connections: 30 * MB if connections == 1 else 60 * MB
    while run.limits(TICK_S) == [1]:
        pass
    assert run.limits(1)[-1] == 1


def test_a_refusal_means_one_connection_for_minutes() -> None:
    run = limited(10 * MB)
    run.limits(5)
    run.parallelism.refused(run.now)
    assert set(run.limits(120)) == {1}


@pytest.mark.parametrize(("idle_s", "first"), [(5, MAX_CONNECTIONS), (600, 1)])
def test_the_next_download_starts_with_what_is_still_known(idle_s: float, first: int) -> None:
    run = limited(10 * MB)
    run.limits(5)
    run.now += idle_s
    assert run.limits(TICK_S) == [first]


def test_the_last_bytes_are_shared_among_all_connections() -> None:
    run = limited(10 * MB)
    run.limits(5)
    assert run.parallelism.range_size(10**12) == pytest.approx(20 * MB)
    assert run.parallelism.range_size(64 * MB) == 4 * MB


@pytest.mark.parametrize(("full_rate", "limit"), [(20e6, 1), (40e6, 2)])
def test_no_trial_begins_if_the_first_measurement_fills_the_link(
    full_rate: float, limit: int
) -> None:
    """The scheduler learns of bytes later, so it does not call the link saturated yet."""
    parallelism = Parallelism()
    parallelism.connections = 1
    parallelism.delivering = 1
    for now in (0.0, 0.4):
        parallelism.received = int(25e6 * now)
        parallelism.update(now, left=1 << 30, is_saturated=False, full_rate=full_rate)
    assert parallelism.limit == limit
