"""The size of a stream's batches."""

from __future__ import annotations

import pytest

from eagle_node.common.buffers import MAX_BATCH
from eagle_node.peer.sender import stream_batch_size

KIB = 1 << 10
MIB = 1 << 20
PLANNED = 256 * KIB


@pytest.mark.parametrize(
    ("mbit_s", "size"),
    [(20, PLANNED), (200, PLANNED), (500, 512 * KIB), (1000, MIB), (10_000, MAX_BATCH)],
)
def test_a_batch_grows_to_what_the_link_carries_in_10_ms(mbit_s: int, size: int) -> None:
    assert stream_batch_size(PLANNED, 10 * mbit_s * 125_000, elapsed_s=10) == size


@pytest.mark.parametrize("elapsed_s", [0, 0.001, 1])
def test_what_the_sockets_take_at_once_shows_no_fast_link(elapsed_s: float) -> None:
    assert stream_batch_size(PLANNED, 10 * MIB, elapsed_s) == PLANNED


def test_a_slow_stream_keeps_the_planned_size() -> None:
    assert stream_batch_size(MAX_BATCH, 100 * MIB, elapsed_s=100) == MAX_BATCH
