"""The tick that periodic work shares."""

from __future__ import annotations

import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common import ticks
from eagle_node.common.ticks import IDLE_TICK_S, SAMPLE_S, TICK_S, sample_within, tick_within

TIMES = st.floats(0, 4e9)


@given(TIMES, st.floats(TICK_S, 3600))
def test_an_interval_ends_at_its_last_tick(start: float, seconds: float) -> None:
    """So no timeout gets longer, and no loop spins."""
    tick = tick_within(start, seconds)
    assert start < tick
    assert seconds - IDLE_TICK_S <= tick - start <= seconds + 2e-5
    assert tick / TICK_S == pytest.approx(round(tick / TICK_S), abs=1e-5)


@given(TIMES)
def test_one_tick_follows_another(start: float) -> None:
    tick = tick_within(start, TICK_S)
    assert tick_within(tick, TICK_S) - tick == pytest.approx(TICK_S, abs=1e-5)


@given(TIMES, st.floats(IDLE_TICK_S, 3600))
def test_all_long_intervals_end_at_the_same_ticks(start: float, seconds: float) -> None:
    ticks_so_far = tick_within(start, seconds) / IDLE_TICK_S
    assert ticks_so_far == pytest.approx(round(ticks_so_far), abs=1e-5)


def test_an_interval_that_is_shorter_than_a_tick_is_exact() -> None:
    assert tick_within(1.0, 0.25) == 1.25
    assert sample_within(1.0, 0.125) == 1.125


@given(TIMES, st.floats(SAMPLE_S, 3600))
def test_samples_share_their_moments_and_avoid_the_ticks(start: float, seconds: float) -> None:
    moment = sample_within(start, seconds)
    assert start < moment
    assert seconds - SAMPLE_S <= moment - start <= seconds + 2e-5
    assert moment % SAMPLE_S == pytest.approx(TICK_S / 4, abs=1e-5)
    assert sample_within(moment, SAMPLE_S) - moment == pytest.approx(SAMPLE_S, abs=1e-5)


def test_the_phase_is_that_of_the_wall_clock() -> None:
    """So hosts that have booted at different times tick together."""
    before = time.time()
    aligned = 123.456 + ticks.phase_of(123.456)
    elapsed_s = time.time() - before
    assert (aligned - before + 1e-5) % IDLE_TICK_S <= elapsed_s + 2e-5
