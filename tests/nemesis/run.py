"""One seed: a cluster, pulls under faults, and the verdict."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from eagle_node.security.cluster_key import create_key_file
from tests.nemesis.clients import Clients, Pull
from tests.nemesis.faults import FAULTS, inject, schedule
from tests.nemesis.hosts import Machine, machine
from tests.nemesis.periods import Periods
from tests.nemesis.registry import Registry, registry_on
from tests.support.fleet import is_converged, until_converged
from tests.support.netns import network
from tests.support.waiting import TimedOut, until_value

NODES = 5
MAX_COPIES = 1.5
"""Of a wave after the faults."""
_RECOVERY_S = 200.0
"""A node gets no role for two minutes after an impairment, so a lease may be vacant so long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What one seed has brought."""

    seed: int
    faults: int
    pulls: Sequence[Pull]
    copies: float
    """Of the layers that were pulled during the faults."""
    copies_after: float
    """Of an image that all nodes pull once they agree again."""
    node_failures: Sequence[str]

    @property
    def failed(self) -> list[Pull]:
        """The pulls that have failed without an excuse."""
        return [each for each in self.pulls if each.error and not each.is_excused]

    @property
    def violations(self) -> list[str]:
        """Empty if the promise was kept, and the cluster has recovered."""
        found = [*map(str, self.failed), *self.node_failures]
        if self.copies_after > MAX_COPIES:
            found.append(f"a wave after the faults costs {self.copies_after:.1f} copies")
        return found


async def run_seed(
    directory: Path, seed: int, seconds: float, kinds: Sequence[str] = tuple(FAULTS)
) -> Outcome:
    """Start a cluster in ``directory``, which keeps the logs, and inject faults for ``seconds``."""
    names = [f"n{number}" for number in range(1, NODES + 1)]
    await asyncio.to_thread(directory.mkdir, parents=True, exist_ok=True)
    create_key_file(key := directory / "cluster.key")
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        net = await enter(network([*names, "origin"]))
        registry = await enter(registry_on(net["origin"], seed))
        flags = [*registry.flags, *(f"--join={net[name].address}" for name in names[:2])]
        starts = (enter(machine(directory / name, net[name], key, flags)) for name in names)
        machines = await asyncio.gather(*starts)
        await until_converged(*(each.node for each in machines), timeout=_RECOVERY_S)
        return await _run(machines, registry, seed, seconds, kinds)


async def _run(
    machines: Sequence[Machine], registry: Registry, seed: int, seconds: float, kinds: Sequence[str]
) -> Outcome:
    faults = Periods()
    clients = Clients(registry, faults, seed)
    stop = asyncio.Event()
    began = monotonic()
    async with asyncio.TaskGroup() as group:
        group.create_task(clients.run(machines, stop))
        planned = schedule(seed, seconds, kinds)
        running = [group.create_task(inject(each, machines, registry, faults)) for each in planned]
        await asyncio.gather(asyncio.sleep(seconds), *running)
        stop.set()
    copies = registry.copies(*registry.images)
    failures = [
        f"{each.host.name} has ended by itself"
        for each in machines
        if each.node.process.status is not None
    ]
    if not failures and not await _has_recovered(machines):
        failures.append(f"the nodes do not agree {_RECOVERY_S:.0f} s after the faults")
    last = registry.add_image()
    await asyncio.gather(*(clients.record(clients.plain, each, last) for each in machines))
    failures += [
        f"{each.host.name} has logged a traceback"
        for each in machines
        if "Traceback" in each.node.log()
    ]
    return Outcome(
        seed=seed,
        faults=len(faults.since(began)),
        pulls=clients.pulls,
        copies=copies,
        copies_after=registry.copies(last),
        node_failures=failures,
    )


async def _has_recovered(machines: Sequence[Machine]) -> bool:
    try:
        await until_value(
            lambda: asyncio.gather(*(each.node.status() for each in machines)),
            is_converged,
            timeout=_RECOVERY_S,
        )
    except TimedOut:
        return False
    return True
