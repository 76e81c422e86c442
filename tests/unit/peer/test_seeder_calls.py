"""The limit of calls to each node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from eagle_node.common import clock
from eagle_node.common.errors import Unreachable
from eagle_node.common.net import Address
from eagle_node.common.tasks import TaskSet
from eagle_node.peer.health import SILENCE_S, PeerHealth
from eagle_node.peer.seeder_calls import MAX_CALLS, CallLimit, Slot
from tests.support.clock import ManualClock
from tests.unit.common.virtual_time import run_virtually

NODE = Address("192.0.2.1", 1)
OTHER = Address("192.0.2.2", 1)


class Calls(TaskSet):
    """Calls that never end, and the slots that they have got."""

    def __init__(self) -> None:
        super().__init__()
        self.health = PeerHealth(clock=asyncio.get_running_loop().time)
        self.limit = CallLimit(self.health)
        self.slots: list[Slot] = []
        self.errors: list[Unreachable] = []

    async def start(self, count: int, node: Address = NODE, *, is_for_blob: bool = False) -> None:
        async def call() -> None:
            try:
                async with self.limit.slot(node, is_for_blob=is_for_blob) as slot:
                    self.slots.append(slot)
                    await asyncio.Event().wait()
            except Unreachable as error:
                self.errors.append(error)

        for _ in range(count):
            self.spawn(call(), name="call")
        await self.settle()

    async def answer_all(self) -> None:
        for slot in self.slots:
            self.limit.answered(slot)
        await self.settle()

    async def settle(self) -> None:
        for _ in range(5 * MAX_CALLS):
            await asyncio.sleep(0)


@pytest.fixture
async def calls() -> AsyncIterator[Calls]:
    with clock.replaced_by(ManualClock()):
        async with Calls() as made:
            yield made


@pytest.mark.parametrize("is_for_blob", [False, True])
async def test_a_call_frees_its_slot_with_the_first_reply(calls: Calls, is_for_blob: bool) -> None:
    """So a burst of calls that wait for a slow registry stays parallel."""
    await calls.start(3 * MAX_CALLS, is_for_blob=is_for_blob)
    await calls.start(1, OTHER)
    assert len(calls.slots) == MAX_CALLS + 1
    await calls.answer_all()
    assert len(calls.slots) == 2 * MAX_CALLS + 1


def test_an_overloaded_node_gets_few_blobs_at_a_time_and_all_other_calls() -> None:
    async def main() -> None:
        async with Calls() as calls:
            calls.health.note_overloaded(NODE)
            await calls.start(2 * MAX_CALLS, is_for_blob=True)
            await calls.answer_all()
            assert len(calls.slots) == MAX_CALLS
            await calls.start(2 * MAX_CALLS)
            await calls.answer_all()
            await calls.answer_all()
            assert len(calls.slots) == 3 * MAX_CALLS
            await asyncio.sleep(SILENCE_S + 1)
            assert len(calls.slots) == 4 * MAX_CALLS

    with clock.replaced_by(ManualClock()):
        run_virtually(main())


async def test_queued_calls_fail_with_the_first_one_and_later_calls_try_again(calls: Calls) -> None:
    await calls.start(3 * MAX_CALLS)
    await asyncio.sleep(0.01)
    calls.health.note_unreachable(NODE, Unreachable("it is dead"))
    await calls.answer_all()
    assert list(map(str, calls.errors)) == ["it is dead"] * 2 * MAX_CALLS
    await calls.start(1)
    assert len(calls.slots) == MAX_CALLS + 1
