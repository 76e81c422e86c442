"""Polls for a condition in another process, with a timeout."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Any, overload

MAX_INTERVAL_S = 0.5


class TimedOut(AssertionError):
    """A condition did not become true in time."""


@overload
async def until[T](
    fact: Callable[[], Awaitable[T | None]],
    *,
    what: str = ...,
    timeout: float = ...,
    interval: float = ...,
) -> T: ...
@overload
async def until[T](
    fact: Callable[[], T | None], *, what: str = ..., timeout: float = ..., interval: float = ...
) -> T: ...
async def until(
    fact: Callable[[], Any],
    *,
    what: str = "a condition",
    timeout: float = 30.0,
    interval: float = 0.02,
) -> Any:
    """The first true value of ``fact``, a plain or an async function; `TimedOut` if none comes.

    Polling starts every ``interval`` seconds and backs off, because many tests run in parallel.
    Use it for conditions that nobody signals. Where there is an event, wait for the event.
    """
    begun = time.monotonic()
    try:
        async with asyncio.timeout(timeout):
            while True:
                value = fact()
                if value := await value if inspect.isawaitable(value) else value:
                    return value
                waited = time.monotonic() - begun
                await asyncio.sleep(max(interval, min(waited / 5, MAX_INTERVAL_S)))
    except TimeoutError:
        raise TimedOut(f"waited {timeout:g} s for {what}") from None


async def until_value[T](
    read: Callable[[], Awaitable[T]],
    fact: Callable[[T], object],
    *,
    timeout: float = 30.0,
    interval: float = 0.02,
) -> T:
    """The first value of ``read`` that satisfies ``fact``; `TimedOut` shows the last one."""
    last: list[T] = []

    async def holds() -> object:
        last[:] = [await read()]
        return fact(last[0])

    try:
        await until(holds, what="another value", timeout=timeout, interval=interval)
    except TimedOut as error:
        raise TimedOut(f"{error} than {last}") from None
    return last[0]
