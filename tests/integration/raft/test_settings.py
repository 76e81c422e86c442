"""Writes of settings that compete."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from eagle_node.cluster.lease_store import LeaseStore
from tests.integration.raft.member import raft_leases
from tests.support.registry import free_port
from tests.support.waiting import until


async def assert_compare_and_swap(stores: Sequence[LeaseStore]) -> None:
    """Each store writes a key of its own at once, and expects the same settings."""
    expected: dict[str, str] = {}
    for value in "abcde":
        writes = (
            store.set_setting(str(number), value, expected=expected)
            for number, store in enumerate(stores)
        )
        results = await asyncio.gather(*writes)
        assert results.count(True) == 1
        assert not await stores[0].set_setting("late", value, expected=expected)
        expected[str(results.index(True))] = value
    await until(lambda: all(store.state.settings == expected for store in stores))


async def test_one_of_several_writes_that_expect_the_same_settings_succeeds(tmp_path: Path) -> None:
    """With three voters, the later writes arrive before the first one is committed."""
    ports = [free_port() for _ in range(3)]
    async with AsyncExitStack() as stack:
        stores = [
            await stack.enter_async_context(raft_leases(tmp_path, number, ports))
            for number in range(3)
        ]
        await until(lambda: all(len(store.state.voters) == 3 for store in stores))
        await assert_compare_and_swap(stores)
