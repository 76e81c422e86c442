"""The rate by which a connection to an origin claims its next bytes."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from eagle_node.common import clock
from eagle_node.download.resuming_stream import ResumingStream
from eagle_node.registry.responses import RequestedRange
from tests.support import MIB
from tests.support.clock import ManualClock


class PacedResponse:
    """Bytes that arrive at ``rate`` bytes/s of simulated time, up to 50 ms of them at once."""

    size = 1 << 40
    ignores_range = False

    def __init__(self, rate: int) -> None:
        self.rate = rate
        self.time = ManualClock()

    def read_into(self, buffer: memoryview) -> int:
        count = min(len(buffer), self.rate // 20)
        self.time.seconds += count / self.rate
        return count


@pytest.mark.parametrize(("before", "after"), [(5, 5), (1, 60), (60, 1), (60, 1000)])
async def test_recent_bytes_are_a_quarter_second_at_the_present_rate(
    before: int, after: int
) -> None:
    """Rates are MiB/s. A layer speeds up when others end, and slows down when others begin."""
    response = PacedResponse(before * MIB)
    with clock.replaced_by(response.time):
        stream = ResumingStream(
            lambda _: nullcontext(response), RequestedRange(), size=None, retries=0, subject="blob"
        )
        async with stream:
            await stream.copy(10 * response.rate, len)
            response.rate = after * MIB
            await stream.copy(2 * response.rate, len)
    assert stream.recent_bytes == pytest.approx(response.rate / 4, rel=0.15)
