"""Polls for a condition in another process, with a timeout."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

MAX_INTERVAL_S = 0.5


class TimedOut(AssertionError):
    """A condition did not become true in time."""


async def until(
    fact: Callable[[], Awaitable[bool]],
    *,
    what: str,
    timeout: float = 30.0,
    interval: float = 0.02,
) -> None:
    """Return as soon as ``fact`` holds, or raise `TimedOut` with its description.

    Polling starts every ``interval`` seconds and backs off, because many tests run in parallel.

    Use it for conditions that another process does not signal. Within one process, wait for an
    event.
    """
    begun = time.monotonic()
    try:
        async with asyncio.timeout(timeout):
            while not await fact():
                waited = time.monotonic() - begun
                await asyncio.sleep(max(interval, min(waited / 5, MAX_INTERVAL_S)))
    except TimeoutError:
        raise TimedOut(f"waited {timeout:g} s for {what}") from None
