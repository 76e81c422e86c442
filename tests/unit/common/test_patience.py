"""Timeouts that do not count the time in which the event loop is late."""

from __future__ import annotations

import asyncio
import time

import pytest

from eagle_node.common import patience


async def test_a_timeout_expires() -> None:
    with pytest.raises(TimeoutError):
        async with patience.timeout(0.02):
            await asyncio.Event().wait()


async def test_a_pause_of_the_process_does_not_count() -> None:
    answer = asyncio.Event()
    async with patience.timeout(0.1):
        time.sleep(0.2)  # noqa: ASYNC251
        asyncio.get_running_loop().call_later(0.01, answer.set)
        await answer.wait()


async def test_a_reason_extends_a_timeout_up_to_its_maximum() -> None:
    asked = []

    def has_reason() -> bool:
        asked.append(True)
        return True

    with pytest.raises(TimeoutError):
        async with patience.timeout(0.04, unless=has_reason, max_s=0.075):
            await asyncio.Event().wait()
    assert len(asked) == 4


async def test_a_blocked_loop_is_late() -> None:
    assert patience.lateness() == 0
    time.sleep(1.5)  # noqa: ASYNC251
    await asyncio.sleep(0.01)
    assert patience.lateness() > 0.15
