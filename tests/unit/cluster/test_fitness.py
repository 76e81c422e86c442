"""When a node gossips an impairment."""

from __future__ import annotations

from eagle_node.cluster.fitness import Fitness, FitnessHistory, Impairment

CPU = frozenset({Impairment.CPU})
NONE: frozenset[Impairment] = frozenset()


def changes(severe: range, mild: range = range(0)) -> list[tuple[int, Fitness]]:
    """The second of each change, for a node that is short of CPU in these seconds."""
    history = FitnessHistory()
    found = [(0, Fitness())]
    for now in range(300):
        fitness = history.observe(CPU if now in severe else NONE, CPU if now in mild else NONE, now)
        if fitness != found[-1][1]:
            found.append((now, fitness))
    return found[1:]


def test_a_short_impairment_is_not_gossiped() -> None:
    assert changes(range(2)) == changes(range(0, 300, 2)) == []


def test_an_impairment_is_recent_long_before_and_after_it_is_lasting() -> None:
    recent = Fitness(CPU)
    assert changes(range(70)) == [
        (3, recent),
        (60, Fitness(CPU, CPU)),
        (70, recent),
        (189, Fitness()),
    ]


def test_a_mild_impairment_never_lasts() -> None:
    assert changes(range(0), mild=range(300)) == [(3, Fitness(CPU))]
