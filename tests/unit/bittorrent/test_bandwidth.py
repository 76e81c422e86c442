"""`BandwidthLimiter` in virtual time, with a swarm that follows its limit imprecisely."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

import pytest

from eagle_node.bittorrent.bandwidth import ADJUST_INTERVAL_S, BandwidthLimiter
from eagle_node.common.tasks import RateLimit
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
    upload = RateLimit(LIMIT, clock=clock)
    limiter = BandwidthLimiter(upload, RateLimit(0), clock)
    shares = [limiter.reset()[0]]
    taken = 0

    async def take() -> None:
        nonlocal taken
        while True:
            await upload.take(CHUNK)
            taken += CHUNK
            await asyncio.sleep(taker_pause_s)

    tasks = [asyncio.create_task(take()) for _ in range(takers)]
    sent = held_back = 0.0
    for interval in range(int(30 / ADJUST_INTERVAL_S)):
        await asyncio.sleep(ADJUST_INTERVAL_S)
        held_back += shares[-1] * ADJUST_INTERVAL_S * obeys(interval)
        if interval % at_once == at_once - 1:
            sent, held_back = sent + held_back, 0.0
        shares.append(limiter.shares(sent=int(sent), received=0)[0])
    for task in tasks:
        task.cancel()
    swarm, others = sent / clock() / LIMIT, taken / clock() / LIMIT
    return Outcome(swarm, others, swarm + others, min(shares) / LIMIT)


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
    shares = shares_of(LIMIT, [(0, 0), (0, 0)], every_s=3600)
    assert max(upload for upload, _ in shares) <= 1.25 * LIMIT


def test_without_limits_libtorrent_is_unlimited() -> None:
    assert set(shares_of(0, [(n * 10**9, n * 10**9) for n in range(10)])) == {(0, 0)}


def test_upload_and_download_limits_are_independent() -> None:
    first, (upload, download) = shares_of(LIMIT, [(3 * LIMIT, 10**9)])
    assert (first, download) == ((LIMIT, 0), 0)
    assert upload < LIMIT


def shares_of(
    upload: int, totals: list[tuple[int, int]], every_s: int = 1
) -> list[tuple[int, int]]:
    """libtorrent's limits from the start on, given the bytes that it has sent and received."""
    now = 0

    def clock() -> float:
        return now

    limiter = BandwidthLimiter(RateLimit(upload, clock=clock), RateLimit(0), clock)
    shares = [limiter.reset()]
    for sent, received in totals:
        now += every_s
        shares.append(limiter.shares(sent=sent, received=received))
    return shares
