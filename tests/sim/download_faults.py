"""The schedules of `download_sim`: a cluster, its load and its faults, all made from one seed."""

from __future__ import annotations

import enum
import random

from msgspec import Struct
from msgspec.structs import replace

SIZE = 8 << 20
RATE = 2 << 20
"""Bytes/s of a healthy link."""
DIRECT_S = SIZE / RATE


class Fault(enum.Enum):
    """What happens to a node, or to the role of that name."""

    DIES = enum.auto()
    FREEZES = enum.auto()
    PAUSES = enum.auto()
    """It freezes, and goes on after some seconds."""
    TRICKLES = enum.auto()
    """It uploads 10 kB/s."""
    CORRUPTS = enum.auto()
    """It sends wrong pieces."""
    PRETENDS_TO_WAIT = enum.auto()
    """It says in transfers that it waits for the next piece, and never sends one."""
    HANGS = enum.auto()
    """It answers calls only with heartbeats."""
    IS_BANNED = enum.auto()
    """The origin refuses to serve others through it."""
    TRACKER_DIES = enum.auto()
    """Its successor knows nothing."""
    TRACKER_FREEZES = enum.auto()
    TRACKER_LIES = enum.auto()
    """Its plans name random nodes, so they have cycles."""
    ORIGIN_PAUSES = enum.auto()
    """It answers pings, but sends no byte for some seconds."""
    ORIGIN_DIES = enum.auto()

    @property
    def is_of_node(self) -> bool:
        return not self.name.startswith(("TRACKER", "ORIGIN"))


class Event(Struct, frozen=True):
    at: float
    fault: Fault
    host: int = 0
    lasts_s: float = 0.0
    """Of a pause."""


class Host(Struct, frozen=True, kw_only=True):
    pulls_at: float | None
    """None: it has no client."""
    is_warm: bool = False
    rate: float = RATE
    is_overloaded: bool = False
    """It says so, and answers calls and pings slowly."""


class Schedule(Struct, frozen=True, kw_only=True):
    """The first ``seeders`` hosts have that role at the start."""

    seed: int = 0
    hosts: tuple[Host, ...]
    seeders: int = 1
    has_elections: bool = True
    election_s: float = 3.0
    origin_rate: float = RATE
    origin_delay_s: float = 0.0
    """Until the first byte of each response."""
    events: tuple[Event, ...] = ()


def healthy(seed: int) -> Schedule:
    """Slow origins, slow links and overloaded nodes, but no fault."""
    chance = random.Random(seed)
    spread_s = chance.choice([0.0, 0.0, 2.0, 6.0])
    hosts = tuple(
        Host(
            pulls_at=chance.uniform(0, spread_s) if number > 1 or chance.random() < 0.5 else None,
            is_warm=chance.random() < 0.04,
            rate=RATE * chance.choice([1, 1, 1, 1, 1, 0.5]),
            is_overloaded=chance.random() < 0.1,
        )
        for number in range(chance.choice([3, 4, 5, 6, 8, 12]))
    )
    return Schedule(
        seed=seed,
        hosts=hosts,
        seeders=chance.choice([1, 2]),
        has_elections=chance.random() < 0.8,
        election_s=chance.choice([3.0, 6.0]),
        origin_rate=RATE * chance.choice([1, 1, 1, 0.3]),
        origin_delay_s=chance.choice([0.0, 0.0, 0.0, 1.0, 12.0]),
    )


def faulty(seed: int) -> Schedule:
    """A `healthy` one with up to three faults. Seeders get more than their share."""
    schedule = healthy(seed)
    chance = random.Random(-seed)
    events = [
        Event(
            at=chance.uniform(0, schedule.origin_delay_s + 1.5 * DIRECT_S),
            fault=fault,
            host=chance.randrange(chance.choice([schedule.seeders, len(schedule.hosts)])),
            lasts_s=chance.choice([1.0, 3.0, 7.0, 15.0]) if fault.name.endswith("PAUSES") else 0.0,
        )
        for fault in chance.choices(list(Fault), k=chance.choice([1, 1, 2, 3]))
    ]
    return replace(schedule, events=tuple(sorted(events, key=lambda each: each.at)))
