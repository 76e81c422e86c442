"""Fault injection: kills and a freeze, spread evenly between 0.2 and 0.6 of D."""

from __future__ import annotations

import asyncio
import enum
import random
import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from eagle_node.cluster.lease_store import role_of
from eagle_node.common.values import ranked
from tests.bench.wave_scenario import Scenario
from tests.support import http
from tests.support.node import Node

SEEDER_PORT = 55008
TRACKER_PORT = 6969
"""The fixed port of electable nodes. The hash that selects a holder uses addresses."""
LOOK_S = 0.1
"""Seconds between polls for a successor."""
ANSWER_S = 2.0
"""Seconds to wait for a node's list of role holders before asking the next node."""


class Act(enum.Enum):
    """A fault and its target. The value labels the affected node in reports."""

    KILL = "killed"
    KILL_SEEDER = "killed, the seeder"
    KILL_TRACKER = "killed, the tracker"
    FREEZE = "frozen"

    @property
    def number(self) -> signal.Signals:
        """The signal number."""
        return signal.SIGSTOP if self is Act.FREEZE else signal.SIGKILL


_OF_HOLDERS: Mapping[Act, tuple[str, str]] = {
    Act.KILL_SEEDER: ("seeder", f"{{}}:{SEEDER_PORT}"),
    Act.KILL_TRACKER: ("tracker", f"http://{{}}:{TRACKER_PORT}"),
}
"""Faults that target a role holder, and the holder's name in the selection hash."""


def script(scenario: Scenario) -> list[Act]:
    """A scenario's faults, in order."""
    return [
        *[Act.KILL] * scenario.killed_nodes,
        *[Act.KILL_SEEDER] * scenario.kill_seeder,
        *[Act.KILL_TRACKER] * scenario.kill_tracker,
        *[Act.FREEZE] * scenario.freeze,
    ]


@dataclass(slots=True, kw_only=True)
class Disturbance:
    """The faults of one wave."""

    scenario: Scenario
    nodes: Sequence[Node]
    digest: str
    """The blob whose seeder and tracker are the targets."""
    _hit: set[int] = field(default_factory=set)

    async def run(self, direct_s: float) -> AsyncIterator[tuple[Act, int]]:
        """Yield each fault when it is due, with the index of its target node."""
        acts = script(self.scenario)
        order = list(range(self.scenario.nodes))
        random.Random(7).shuffle(order)
        for number, act in enumerate(acts):
            await asyncio.sleep(direct_s * (0.2 if not number else 0.4 / len(acts)))
            holders = await self._holders()
            while act in _OF_HOLDERS and act not in holders:
                await asyncio.sleep(LOOK_S)
                holders = await self._holders()
            if act not in holders:
                spared = self._hit | set(holders.values())
                holders[act] = next(each for each in order if each not in spared)
            index = holders[act]
            self._hit.add(index)
            yield act, index

    async def _holders(self) -> dict[Act, int]:
        """The blob's current seeder and tracker; neither while only dead ones are known."""
        if not self.scenario.elected:
            return {Act.KILL_SEEDER: 0, Act.KILL_TRACKER: 1}
        cluster = await self._cluster()
        at = {each["id"]: each["address"] for each in cluster["members"]}
        holders: dict[Act, int] = {}
        for act, (role, name) in _OF_HOLDERS.items():
            held = {
                name.format(at[lease["holder"]]): at[lease["holder"]]
                for lease in cluster["leases"]
                if role_of(lease["name"]) == role and lease["holder"] in at
            }
            asked = (self._index(held[each]) for each in ranked(self.digest, held))
            alive = next((index for index in asked if index not in self._hit), None)
            if alive is not None:
                holders[act] = alive
        return holders

    async def _cluster(self) -> dict[str, Any]:
        """The cluster state from the first node that answers."""
        for index, node in enumerate(self.nodes):
            if index in self._hit:
                continue
            try:
                async with asyncio.timeout(ANSWER_S):
                    cluster: dict[str, Any] = (await node.status())["cluster"]
                    return cluster
            except (TimeoutError, OSError, aiohttp.ClientError, http.BadAnswer):
                continue
        raise AssertionError("no node reports the role holders")

    def _index(self, address: str) -> int:
        return next(index for index, node in enumerate(self.nodes) if node.host == address)
