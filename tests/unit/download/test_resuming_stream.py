"""Bytes that have arrived from an origin before they could be claimed."""

from __future__ import annotations

import asyncio
import random
from contextlib import nullcontext
from functools import partial
from itertools import cycle

from hypothesis import example, given
from hypothesis import strategies as st

from eagle_node.download.resuming_stream import ResumingStream
from eagle_node.registry.responses import RequestedRange

UNIT = 16
DATA = random.Random(0).randbytes(20 * UNIT + 5)


class Response:
    """All of `DATA`, of which ``step`` bytes arrive at a time."""

    size = len(DATA)
    ignores_range = False

    def __init__(self, step: int) -> None:
        self._step = step
        self._unread = DATA

    def read_into(self, buffer: memoryview) -> int:
        data = self._unread[: min(len(buffer), self._step)]
        buffer[: len(data)] = data
        self._unread = self._unread[len(data) :]
        return len(data)


async def copy_all(response: Response, turns: list[tuple[int, int]]) -> bytes:
    """Each turn asks for so many units, and can claim so many at a time."""
    stream = ResumingStream(
        lambda _: nullcontext(response), RequestedRange(), size=None, retries=0, subject="blob"
    )
    written = bytearray()

    def write(max_bytes: int, data: memoryview) -> None:
        assert len(data) <= max_bytes
        assert len(written) % UNIT == 0
        written.extend(data)

    async with stream:
        for asked, claimable in cycle([*turns, (1, 1)]):
            stop = min(stream.offset + asked * UNIT, len(DATA))
            await stream.copy(
                stop - stream.offset,
                partial(write, claimable * UNIT),
                unit=UNIT,
                claim=partial(min, claimable * UNIT),
            )
            assert stream.offset == len(written) <= stop
            if stream.offset == len(DATA):
                break
    return bytes(written)


@given(st.integers(1, len(DATA)), st.lists(st.tuples(st.integers(1, 21), st.integers(0, 21))))
@example(step=len(DATA), turns=[(21, 0)])
def test_bytes_that_cannot_be_claimed_are_written_by_a_later_turn(
    step: int, turns: list[tuple[int, int]]
) -> None:
    assert asyncio.run(copy_all(Response(step), turns)) == DATA
