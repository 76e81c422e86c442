"""Fault injection: kills and a freeze, spread evenly between 0.2 and 0.6 of D."""

from __future__ import annotations

import asyncio
import enum
import random
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import aiohttp

from eagle_node.cluster.lease_store import role_of
from eagle_node.common.values import rendezvous
from eagle_node.config.values import PEER_PORT
from tests.bench.wave_scenario import Scenario
from tests.support import http
from tests.support.node import Node

POLL_S = 0.1
"""Seconds between polls for a successor."""
ANSWER_S = 2.0
"""Seconds to wait for a node's list of role holders before asking the next node."""
NO_ANSWER = (TimeoutError, OSError, aiohttp.ClientError, http.BadAnswer)


class Fault(enum.Enum):
    """A fault and its target. The value labels the affected node in reports."""

    KILL = "killed"
    KILL_SEEDER = "killed, the seeder"
    KILL_TRACKER = "killed, the tracker"
    FREEZE = "frozen"


_ROLES = {
    Fault.KILL_SEEDER: ("seeder", f"{{}}:{PEER_PORT}"),
    Fault.KILL_TRACKER: ("tracker", f"http://{{}}:{PEER_PORT}"),
}
"""Faults that target a role holder, and the holder's name in the selection hash."""


async def faults(
    scenario: Scenario, nodes: Sequence[Node], digest: str, direct_s: float
) -> AsyncIterator[tuple[Fault, int]]:
    """Yield each fault when it is due, with the index of its target.

    The targets with a role are the seeder and the tracker of ``digest``.
    """
    counts = (scenario.killed_nodes, scenario.kill_seeder, scenario.kill_tracker, scenario.freeze)
    due = [fault for fault, count in zip(Fault, counts, strict=True) for _ in range(count)]
    order, live = list(range(scenario.nodes)), dict(enumerate(nodes))
    random.Random(7).shuffle(order)
    for number, fault in enumerate(due):
        await asyncio.sleep(direct_s * (0.4 / len(due) if number else 0.2))
        holders = {Fault.KILL_SEEDER: 0, Fault.KILL_TRACKER: 1}
        while scenario.elected:
            holders = await _holders(live, digest)
            if fault not in _ROLES or fault in holders:
                break
            await asyncio.sleep(POLL_S)
        ordinary = (each for each in order if each in live and each not in holders.values())
        index = holders[fault] if fault in holders else next(ordinary)
        del live[index]
        yield fault, index


async def _holders(live: Mapping[int, Node], digest: str) -> dict[Fault, int]:
    """The blob's current seeder and tracker; neither while only dead ones are known."""
    cluster, indices = await _cluster(live.values()), {node.host: i for i, node in live.items()}
    at, holders = {each["id"]: each["address"] for each in cluster["members"]}, {}
    for fault, (role, name) in _ROLES.items():
        hosts = [at.get(e["holder"]) for e in cluster["leases"] if role_of(e["name"]) == role]
        if held := {name.format(host): indices[host] for host in hosts if host in indices}:
            holders[fault] = held[rendezvous(digest, held)[0]]
    return holders


async def _cluster(nodes: Iterable[Node]) -> Any:
    """The cluster state from the first node that answers."""
    for node in nodes:
        with suppress(*NO_ANSWER):
            return (await asyncio.wait_for(node.status(), ANSWER_S))["cluster"]
    raise AssertionError("no node reports the role holders")
