"""The kinds of faults, and their schedule. Each fault ends by itself."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic, time

import aiohttp

from eagle_node.cache.files import DATA
from eagle_node.cache.pieces import FRESH_S
from tests.nemesis.hosts import Machine
from tests.nemesis.periods import Periods
from tests.nemesis.registry import Registry
from tests.support import MIB
from tests.support.cgroups import cpu_limit
from tests.support.netns import Host
from tests.support.node import EAGLE_NODE
from tests.support.process import CommandFailed, run

_SECONDS = (4.0, 20.0)
"""Bounds of a fault's duration."""
_MAX_GAP_S = 13.0
"""The mean time between the starts of two faults. So about every second one overlaps the next."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Strike:
    """One fault's victim, duration and choices."""

    victim: Machine
    machines: Sequence[Machine]
    registry: Registry
    seconds: float
    draw: random.Random

    @property
    def others(self) -> list[Machine]:
        """All but the victim."""
        return [each for each in self.machines if each is not self.victim]


async def kill(strike: Strike) -> None:
    """SIGKILL, and a start at once or later."""
    victim = strike.victim
    async with victim.lock:
        with victim.downtimes.during("kill"):
            await victim.node.kill()
            await asyncio.sleep(strike.draw.choice((0, strike.seconds)))
            await victim.node.start(timeout=120)


async def reinstall(strike: Strike) -> None:
    """SIGKILL, and a start with an empty data directory: the node has a new id at its address."""
    victim = strike.victim
    async with victim.lock:
        with victim.downtimes.during("reinstall"):
            await victim.node.kill()
            await asyncio.to_thread(_empty, victim.disk)
            await victim.node.start(timeout=120)


async def freeze(strike: Strike) -> None:
    """SIGSTOP. The node is not down: its own clients wait."""
    victim = strike.victim
    async with victim.lock:
        victim.node.process.signal(signal.SIGSTOP)
        try:
            await asyncio.sleep(strike.seconds)
        finally:
            victim.node.process.signal(signal.SIGCONT)


async def starve(strike: Strike) -> None:
    """A twentieth of a core for the victim, or a tenth for each node."""
    machines, cores = strike.draw.choice((([strike.victim], 0.05), (strike.machines, 0.1)))
    async with AsyncExitStack() as stack:
        for each in machines:
            with suppress(ProcessLookupError):  # it is down
                await stack.enter_async_context(cpu_limit(cores, each.node.process.pid))
        await asyncio.sleep(strike.seconds)


async def partition(strike: Strike) -> None:
    """One or two machines are cut off from the others, but not from the registry."""
    side = {strike.victim, strike.draw.choice(strike.machines)}
    rest = [each for each in strike.machines if each not in side]
    rules = [(each.host, _from(rest if each in side else side)) for each in strike.machines]
    async with _dropping(rules):
        await asyncio.sleep(strike.seconds)


async def one_way(strike: Strike) -> None:
    """The victim cannot be called, cannot call, is not heard by UDP, or hears nothing."""
    victim = strike.victim
    inward = _from(strike.others)
    outward = _from([victim])
    choices = (
        [(victim.host, f"{inward} -p tcp --syn")],
        [(each.host, f"{outward} -p tcp --syn") for each in strike.others],
        [(each.host, f"{outward} -p udp") for each in strike.others],
        [(victim.host, inward)],
    )
    async with _dropping(strike.draw.choice(choices)):
        await asyncio.sleep(strike.seconds)


async def loss(strike: Strike) -> None:
    """The victim, or each machine, loses up to 30 % of the packets from other nodes."""
    share = strike.draw.choice((0.05, 0.15, 0.3))
    rule = f"-i eth0 {_from(strike.machines)} -m statistic --mode random --probability {share}"
    machines = strike.draw.choice(([strike.victim], strike.machines))
    async with _dropping((each.host, rule) for each in machines):
        await asyncio.sleep(strike.seconds)


async def full_disk(strike: Strike) -> None:
    """Another program fills the disk, and takes whatever becomes free."""
    filler = strike.victim.disk / "filler"
    async with strike.victim.lock:
        until = monotonic() + strike.seconds
        try:
            while monotonic() < until:
                await asyncio.to_thread(_fill, filler)
                await asyncio.sleep(0.5)
        finally:
            filler.unlink(missing_ok=True)


async def stalled_disk(strike: Strike) -> None:
    """Each write to the disk blocks."""
    disk = str(strike.victim.disk)
    async with strike.victim.lock:
        await run(["fsfreeze", "--freeze", disk])
        try:
            await asyncio.sleep(strike.seconds)
        finally:
            await asyncio.shield(run(["fsfreeze", "--unfreeze", disk]))


async def flipped_bits(strike: Strike) -> None:
    """Each second one bit changes in each file of the victim's cache."""
    async with strike.victim.lock:
        for _ in range(round(strike.seconds)):
            await asyncio.to_thread(_flip_bits, strike.victim.disk / "cache", strike.draw)
            await asyncio.sleep(1)


async def slow_registry(strike: Strike) -> None:
    """Each answer takes 2 or 7 seconds. A direct pull succeeds."""
    strike.registry.delay_s = strike.draw.choice((2, 7))
    try:
        await asyncio.sleep(strike.seconds)
    finally:
        strike.registry.delay_s = 0


async def absent_registry(strike: Strike) -> None:
    """The registry answers 503, or its packets are lost."""
    registry = strike.registry
    with registry.outages.during("outage"):
        async with AsyncExitStack() as stack:
            if strike.draw.random() < 0.5:
                registry.is_failing = True
                stack.callback(setattr, registry, "is_failing", False)
            else:
                await stack.enter_async_context(_dropping([(registry.machine, "-i eth0")]))
            await asyncio.sleep(strike.seconds)


async def rotation(strike: Strike) -> None:
    """``keys rotate``. It stops, and changes nothing, if another fault keeps a node from it."""
    victim = strike.victim
    argv = [*EAGLE_NODE, "keys", "rotate", "--config", str(victim.config)]
    async with victim.lock:
        try:
            await run(argv, namespace=victim.host.namespace)
        except CommandFailed as error:
            if "has not followed" not in str(error) and "have not followed" not in str(error):
                raise


Fault = Callable[[Strike], Awaitable[None]]
FAULTS: dict[str, Fault] = {
    each.__name__: each
    for each in (
        *(kill, reinstall, freeze, starve, partition, one_way, loss),
        *(full_disk, stalled_disk, flipped_bits, slow_registry, absent_registry, rotation),
    )
}


@dataclass(frozen=True, slots=True)
class Planned:
    """An entry of the schedule."""

    kind: str
    start_s: float
    seconds: float
    seed: int


def schedule(seed: int, seconds: float, kinds: Sequence[str]) -> Iterator[Planned]:
    """All ``kinds`` in a random order, again and again. Each starts at least once in time."""
    draw = random.Random(f"faults {seed}")
    gap_s = min(_MAX_GAP_S, seconds / max(1, len(kinds)))
    order: list[str] = []
    for slot in range(round(seconds / gap_s) if kinds else 0):
        order = order or draw.sample(kinds, len(kinds))
        start_s = (slot + draw.random()) * gap_s
        yield Planned(order.pop(), start_s, draw.uniform(*_SECONDS), draw.getrandbits(32))


async def inject(
    planned: Planned, machines: Sequence[Machine], registry: Registry, record: Periods
) -> None:
    """Wait for its start, and run one fault. Nodes with a role are the likely victims."""
    await asyncio.sleep(planned.start_s)
    draw = random.Random(planned.seed)
    role = draw.choice(("seeder", "seeder", "tracker", "leader", ""))
    victim = await _holder(role, draw.sample(machines, len(machines)))
    strike = Strike(
        victim=victim, machines=machines, registry=registry, seconds=planned.seconds, draw=draw
    )
    with record.during(f"{planned.kind} at {victim.host.name}"):
        await FAULTS[planned.kind](strike)


async def _holder(role: str, machines: Sequence[Machine]) -> Machine:
    """The first free machine with ``role``, as the first free one sees it; else that one."""
    free = [each for each in machines if not each.lock.locked()] or list(machines)
    with suppress(aiohttp.ClientError, TimeoutError):
        async with asyncio.timeout(2):
            cluster = (await free[0].node.status())["cluster"]
        names = {
            each["name"]
            for each in cluster["members"]
            if role in each["roles"] or (role == "leader" and each["id"] == cluster["leader"])
        }
        free.sort(key=lambda each: each.host.name not in names)
    return free[0]


def _from(machines: Iterable[Machine]) -> str:
    return "-s " + ",".join(sorted(each.host.address for each in machines))


@asynccontextmanager
async def _dropping(rules: Iterable[tuple[Host, str]]) -> AsyncIterator[None]:
    """Each host drops the arriving packets that match its rule (iptables(8))."""

    async def change(action: str, host: Host, rule: str) -> None:
        argv = ["iptables", "-w", action, "INPUT", *rule.split(), "-j", "DROP"]
        await run(argv, namespace=host.namespace)

    async with AsyncExitStack() as stack:
        for host, rule in rules:
            await change("-I", host, rule)
            stack.push_async_callback(change, "-D", host, rule)
        yield


def _fill(path: Path) -> None:
    with suppress(OSError), path.open("ab", buffering=0) as file:
        while file.write(bytes(MIB)):
            pass


def _empty(directory: Path) -> None:
    for path in directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def _flip_bits(directory: Path, draw: random.Random) -> None:
    """It spares fresh bytes: these are read from memory, where no disk has changed them."""
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError, ValueError, IndexError), Path(parent, name).open("r+b") as file:
                before = os.fstat(file.fileno())
                if name == DATA and time() - before.st_mtime < 2 * FRESH_S:
                    continue
                offset = draw.randrange(before.st_size)
                byte = os.pread(file.fileno(), 1, offset)[0]
                os.pwrite(file.fileno(), bytes([byte ^ 1 << draw.randrange(8)]), offset)
                os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
