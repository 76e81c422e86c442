"""One short seed of the fault injection, and its schedule."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.nemesis.faults import FAULTS, schedule
from tests.nemesis.run import run_seed


@pytest.mark.parametrize("seconds", [30, 90, 180])
def test_a_seed_decides_a_schedule_with_every_kind(seconds: int) -> None:
    first, same, other = (list(schedule(seed, seconds, list(FAULTS))) for seed in (1, 1, 2))
    assert first == same != other
    assert {each.kind for each in first if each.start_s < seconds} == FAULTS.keys()


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_a_pull_fails_only_if_a_direct_pull_would_or_its_node_is_down(tmp_path: Path) -> None:
    outcome = await run_seed(tmp_path, seed=1, seconds=90)
    assert outcome.violations == []
    assert sum(not each.is_excused for each in outcome.pulls) >= 20
