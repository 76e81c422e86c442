"""`BandwidthLimiter` in virtual time, with a swarm that follows its limit imprecisely."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

import pytest

from eagle_node.torrent.bandwidth import ADJUST_INTERVAL_S, BandwidthLimiter, Limits
from eagle_node.torrent.session import Traffic
from tests.unit.common.virtual_time import run_virtually

LIMIT = 1_000_000
CHUNK = 64 << 10


class Outcome(NamedTuple):
    """The rates of a simulation, as fractions of the limit."""

    swarm: float
    others: float
    all: float
    least_share: float
    """The smallest share that the swarm was given."""


async def simulate(
    obeys: Callable[[int], float], *, takers: int = 0, taker_pause_s: float = 0.0, at_once: int = 1
) -> Outcome:
    """Simulate a swarm that transfers ``obeys(interval)`` times its share, and other traffic.

    The swarm transfers in one burst every ``at_once`` intervals.
    """
    clock = asyncio.get_running_loop().time
    shares: list[int] = []
    limiter = BandwidthLimiter(Limits(upload=LIMIT), lambda up, _: shares.append(up), clock=clock)
    limiter.start()
    taken = 0

    async def take() -> None:
        nonlocal taken
        while True:
            await limiter.upload.take(CHUNK)
            taken += CHUNK
            await asyncio.sleep(taker_pause_s)

    tasks = [asyncio.create_task(take()) for _ in range(takers)]
    sent = held_back = 0.0
    for interval in range(int(30 / ADJUST_INTERVAL_S)):
        await asyncio.sleep(ADJUST_INTERVAL_S)
        held_back += shares[-1] * ADJUST_INTERVAL_S * obeys(interval)
        if interval % at_once == at_once - 1:
            sent, held_back = sent + held_back, 0.0
        limiter.on_traffic(traffic(int(sent)))
    for task in tasks:
        task.cancel()
    swarm, others = sent / clock() / LIMIT, taken / clock() / LIMIT
    return Outcome(swarm, others, swarm + others, min(shares) / LIMIT)


def traffic(sent: int, received: int = 0) -> Traffic:
    return Traffic(sent=sent, received=received, sent_payload=sent, received_payload=received)


@pytest.mark.parametrize(
    ("error", "at_once"), [(0.9, 1), (0.95, 1), (1.0, 1), (1.1, 1), (1.3, 1), (0.8, 8)]
)
def test_the_error_of_libtorrents_own_limiter_is_corrected(error: float, at_once: int) -> None:
    """It receives every two seconds, and then uses four fifths of what it is given."""
    outcome = run_virtually(simulate(lambda _: error, at_once=at_once))
    assert outcome.all == pytest.approx(1, rel=0.05)


def test_bursts_are_compensated() -> None:
    """A swarm that moves twice its share for a second and nothing for the next stays in bounds."""
    outcome = run_virtually(simulate(lambda interval: 2.0 * (interval // 4 % 2)))
    assert 0.8 <= outcome.all <= 1.05


@pytest.mark.parametrize("takers", [1, 5])
def test_swarm_and_others_share_the_limit(takers: int) -> None:
    """When both want all they can get, together they get the limit, and each about a half."""
    outcome = run_virtually(simulate(lambda _: 1.0, takers=takers))
    assert outcome.all == pytest.approx(1, rel=0.05)
    assert 0.35 <= outcome.swarm <= 0.65


def test_the_swarm_gets_what_the_others_leave() -> None:
    """Others that take a tenth of the limit cost the swarm no more than that."""
    pause = CHUNK / (0.1 * LIMIT)
    outcome = run_virtually(simulate(lambda _: 1.0, takers=1, taker_pause_s=pause))
    assert outcome.others == pytest.approx(0.1, abs=0.03)
    assert outcome.all == pytest.approx(1, rel=0.07)


def test_an_idle_swarm_leaves_everything_to_the_others() -> None:
    outcome = run_virtually(simulate(lambda _: 0.0, takers=3))
    assert outcome.others == pytest.approx(1, rel=0.05)


def test_the_swarm_is_never_stopped() -> None:
    """This holds after any overshoot, because libtorrent takes a limit of 0 as unlimited."""
    outcome = run_virtually(simulate(lambda interval: 20.0 if interval == 3 else 1.0))
    assert outcome.least_share >= 0.1


def test_an_idle_hour_does_not_earn_a_burst() -> None:
    """Unused bandwidth expires. The rate then exceeds the limit by at most a quarter."""
    shares = shares_of(Limits(upload=LIMIT), [traffic(0)] * 100, every_s=36)
    assert max(upload for upload, _ in shares) <= 1.25 * LIMIT


def test_without_limits_libtorrent_is_set_to_unlimited_once() -> None:
    assert shares_of(Limits(), [traffic(n * 10**9, n * 10**9) for n in range(10)]) == [(0, 0)]


def test_upload_and_download_limits_are_independent() -> None:
    first, (upload, download) = shares_of(Limits(upload=LIMIT), [traffic(3 * LIMIT, 10**9)])
    assert (first, download) == ((LIMIT, 0), 0)
    assert upload < LIMIT


def shares_of(limits: Limits, totals: list[Traffic], every_s: int = 1) -> list[tuple[int, int]]:
    """libtorrent's limits, from the start on. Nothing else limits downloads."""
    shares: list[tuple[int, int]] = []
    now = 0
    limiter = BandwidthLimiter(limits, lambda *both: shares.append(both), clock=lambda: now)
    limiter.start()
    for each in totals:
        now += every_s
        limiter.on_traffic(each)
    assert (limiter.active, limiter.download.rate) == (bool(limits.upload), 0)
    return shares
