"""Waits for a hub's quota. A data set may have more files than the hub serves in one period."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from eagle_node.common.errors import Denied

MAX_QUOTA_WAIT_S = 1500.0
"""All waits for one result together: five periods of the public hub's quota. It is less than the
time that a preheat job may go without progress."""


async def retry_at_quota_reset[T](
    attempt: Callable[[], Awaitable[T]], on_wait: Callable[[float], None]
) -> T:
    """The result of ``attempt``, which is repeated after each `Denied` that names a wait.

    ``on_wait`` gets the seconds of each wait before it begins. A `Denied` whose wait would exceed
    `MAX_QUOTA_WAIT_S` is raised at once, as are all other errors.
    """
    waited_s = 0.0
    while True:
        try:
            return await attempt()
        except Denied as error:
            if error.retry_after_s is None:
                raise
            wait_s = max(1, error.retry_after_s)
            waited_s += wait_s
            if waited_s > MAX_QUOTA_WAIT_S:
                raise
        on_wait(wait_s)
        await asyncio.sleep(wait_s)
