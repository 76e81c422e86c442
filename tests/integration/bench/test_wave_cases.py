"""The figures of waves, for outcomes that are written down here."""

from __future__ import annotations

import pytest

from tests.bench.wave_cases import Figure, Runs, cases_report, figures
from tests.bench.wave_scenario import Contradiction, Outcome, Pull, Scenario


def _outcome(*pulls: Pull) -> Outcome:
    return Outcome(
        direct_s=10.0,
        direct_first_byte_s=0.01,
        pulls=list(pulls),
        origin_copies=1.0,
        origin_requests=1,
        seeder_copies=1.0,
        zone_copies={"zone:z0": 1.01, "zone:z1": 1.03},
        cpu=[],
        busy_share=0.0,
        peak_rss_mib=90.0,
    )


def _pull(started: float, finished: float | None, *, excluded: str = "") -> Pull:
    return Pull(node="n", started=started, first_byte=0.05, finished=finished, excluded=excluded)


def test_last_node_is_the_last_survivor() -> None:
    """Nodes that were killed or frozen do not count, even if they were done before."""
    outcome = _outcome(_pull(0, 11), _pull(0, 14, excluded="killed"), _pull(0, 12))
    assert figures(Scenario(nodes=3), outcome)[Figure.LAST] == pytest.approx(1.2)


@pytest.mark.parametrize(
    ("pulls", "worst"),
    [
        ([_pull(0, 12), _pull(8, 20)], 1.0),
        ([_pull(0, 24), _pull(6, 20)], 2.0),
        ([_pull(0, 20), _pull(6, 22)], 20 / 12),
        ([_pull(0, 10), _pull(5, 25.5)], 1.5),
    ],
)
def test_arrivals_count_from_their_own_time(pulls: list[Pull], worst: float) -> None:
    """1.2 D from a node's arrival; 1.1 x the end of those there at the start, for later ones."""
    outcome = _outcome(*pulls)
    assert figures(Scenario(nodes=2), outcome)[Figure.ARRIVALS] == pytest.approx(worst)


def test_slow_nodes_are_compared_with_their_own_links() -> None:
    """The last quarter's links have a quarter of the rate, so D is four times as long."""
    scenario = Scenario(nodes=4, slow=0.25)
    outcome = _outcome(_pull(0, 11), _pull(0, 11.5), _pull(0, 11), _pull(0, 44))
    assert figures(scenario, outcome)[Figure.FAST] == pytest.approx(1.15)
    assert figures(scenario, outcome)[Figure.SLOW] == pytest.approx(1.1)


def test_the_report_names_the_missed_thresholds() -> None:
    """Two good runs of three are enough; a node without the image is not outvoted."""
    good, bad = _outcome(_pull(0, 10.1)), _outcome(_pull(0, 13))
    failed = _outcome(_pull(0, 10.1), _pull(0, None))
    runs = {"good": [good, bad, good], "slow": [bad, bad, good], "failed": [good, good, failed]}
    case = Scenario(nodes=1), {Figure.LAST: 1.02}
    report = cases_report({name: Runs(*case, outcomes) for name, outcomes in runs.items()})
    assert report.result["missed"] == ["slow: last node / D", "failed: last node / D"]
    assert report.ratio == pytest.approx(1.3 / 1.02)


@pytest.mark.parametrize(
    "fields",
    [
        {"nodes": 0},
        {"nodes": 4, "zones": 5},
        {"sizes": (1000,)},
        {"warm": True, "nodes": 1},
        {"nodes": 6, "killed": 0.67, "kill_seeder": True, "kill_tracker": True},
        {"nodes": 6, "killed": 0.67, "freeze": True},
        {"nodes": 20, "killed": 0.95},
        {"late": 1.5},
        {"sudden": True},
    ],
)
def test_scenarios_that_nobody_could_finish_are_refused(fields: dict[str, object]) -> None:
    with pytest.raises(Contradiction):
        Scenario(**fields)  # type: ignore[arg-type]
