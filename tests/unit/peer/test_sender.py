"""The size of a batch follows the rate of its connection."""

import pytest

from eagle_node.cache.files import BUFFER_SIZE
from eagle_node.peer.sender import BatchSize

BATCH_S = 0.04


def sizes(batches: BatchSize, rates: list[float]) -> list[int]:
    """Each batch is acknowledged, at its rate in bytes/s, before the next one is sent."""
    now = 0.0
    acked = 0
    found = []
    for rate in rates:
        found.append(batches.next(now, acked, BATCH_S))
        now += found[-1] / rate
        acked += found[-1]
    return found


@pytest.mark.parametrize("rate", [100_000, 2_500_000, 20_000_000, 1e9])
def test_a_batch_takes_its_time_at_any_rate(rate: float) -> None:
    wanted = min(BUFFER_SIZE, rate * BATCH_S)
    assert sizes(BatchSize(), [rate] * 10)[-1] == pytest.approx(wanted, rel=0.01)


def test_the_burst_of_a_shaped_link_does_not_make_a_large_batch() -> None:
    assert max(sizes(BatchSize(), [1e9, *[1_000_000] * 9])) <= 64 << 10


def test_a_connection_that_was_idle_keeps_its_size() -> None:
    batches = BatchSize()
    sent = sizes(batches, [1e9] * 10)
    batches.restart(60.0, sum(sent))
    assert batches.next(60.001, sum(sent), BATCH_S) == BUFFER_SIZE
