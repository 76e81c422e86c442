"""What a simulated wave consists of: hosts, a blob in stripes, and a fluid model of the network."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from eagle_node.common.layout import layout_of
from eagle_node.tracker.messages import NodeInfo, pack
from eagle_node.tracker.trees import HOP_S, LEVEL_S
from tests.unit.tracker.builders import node

Flags = NDArray[np.bool_]
Floats = NDArray[np.float64]
Indices = NDArray[np.intp]
RATE = 2_500_000
EPSILON = 1e-3
"""Fewer bytes than this count as zero."""
_ROUNDS = 3
"""Allocation rounds. They left less than 1 % unused in every wave that was tried."""


class Network(Struct, frozen=True, kw_only=True):
    """What all nodes have in common."""

    size: int = 64 << 20
    rate: float = RATE
    """Bytes/s of every link, each way."""
    origin_rate: float = 0.0
    """Bytes/s from the registry to the seeder; 0: the links' rate."""
    border_rate: float = math.inf
    """Bytes/s into, and out of, each zone."""
    hop_s: float = HOP_S
    """The delay of a node with one child."""
    level_s: float = LEVEL_S
    """The delay of a node with several children."""
    is_measured: bool = False
    """Links have been probed before the wave."""
    min_probe_fraction: float = 0.7
    """The lowest fraction of the true rate that a probe reports."""
    seed: int = 1

    @property
    def direct_s(self) -> float:
        """Seconds that one download straight from the registry takes."""
        return self.size / self.rate


class Host(Struct):
    """A node of the simulation."""

    info: NodeInfo
    joins: float = 0.0
    dies: float = math.inf
    is_silent: bool = False
    """Its death resets no connection: the host is gone, not the process."""
    rate: float = 0.0
    """Its true rate in bytes/s, each way; 0: the network's. ``info`` has the announced rate."""
    upload_rate: float = 0.0
    """The true rate of its uplink, if that differs."""
    slows_at: float = 0.0
    """Until then it has the network's rate."""
    is_warm: bool = False
    """It has the blob from the start."""


def fleet(
    count: int, *, zones: int = 1, within_s: float = 1.0, seed: int = 1, rate: int = RATE
) -> list[Host]:
    """A seeder and ``count`` nodes that join within ``within_s``, and announce ``rate``."""
    rng = random.Random(seed)
    infos = (
        node(n, zone=f"z{n % zones}", seeder=not n, upload_rate=rate) for n in range(count + 1)
    )
    return [Host(info, 0.0 if info.seeder else rng.uniform(0, within_s)) for info in infos]


class Stripes:
    """A blob's segments, assigned round-robin to ``count`` stripes."""

    def __init__(self, size: int, count: int) -> None:
        segments = layout_of(size).segments
        lengths = np.array([segment.length for segment in segments], dtype=np.float64)
        own = np.where(
            np.arange(len(segments))[:, None] % count == range(count), lengths[:, None], 0
        )
        self._stops = np.cumsum(lengths)
        self._ready: Floats = np.vstack([np.zeros(count), own.cumsum(axis=0)])
        self._starts = [np.append(0.0, np.cumsum(lengths[at::count])) for at in range(count)]
        self._ends = [np.append(np.cumsum(lengths[at::count]), np.inf) for at in range(count)]
        self.lengths: Floats = self._ready[-1]

    def ready(self, arrived: float) -> Floats:
        """Each stripe's bytes in complete segments, after ``arrived`` bytes of the blob."""
        ready: Floats = self._ready[np.searchsorted(self._stops, arrived, side="right")]
        return ready

    def complete(self, have: Floats) -> Floats:
        """The bytes in complete segments, by node and stripe, of those that the nodes ``have``."""
        columns = [
            starts[np.searchsorted(starts, column + EPSILON, "right") - 1]
            for starts, column in zip(self._starts, have.T, strict=True)
        ]
        return np.stack(columns, axis=1)

    def next_end(self, stripe: int, have: float) -> float:
        """The offset in a stripe at which the segment after the first ``have`` bytes ends."""
        ends = self._ends[stripe]
        return float(ends[np.searchsorted(ends, have + EPSILON, side="right")])

    def bitmap(self, have: Floats) -> bytes:
        """The complete segments of a node, from its bytes of each stripe."""
        count, total = len(self._ends), len(self._stops)
        whole = [np.searchsorted(self._ends[s], have[s] + EPSILON, "right") for s in range(count)]
        return pack([i for i in range(total) if i // count < whole[i % count]], total)


def allocate(wanted: Floats, bottlenecks: Sequence[tuple[Indices, Floats]]) -> Floats:
    """The bytes that each flow gets in one time step.

    A bottleneck is a pair: the link of each flow, and the capacity of each link. A link divides its
    capacity equally, and redistributes the unused part in further rounds. This approximates max-min
    fairness, as TCP does with equal round-trip times.
    """
    given, left = np.zeros_like(wanted), wanted.copy()
    free = [(links, capacity.copy()) for links, capacity in bottlenecks]
    for _ in range(_ROUNDS):
        if not (active := left > EPSILON).any():
            break
        step = np.where(active, left, 0.0)
        for links, room in free:
            sharers = np.bincount(links[active], minlength=len(room))
            np.minimum(step, (room / np.maximum(1, sharers))[links], out=step)
        for links, room in free:
            np.maximum(room - np.bincount(links, weights=step, minlength=len(room)), 0.0, out=room)
        given += step
        left -= step
        left[step <= EPSILON] = 0.0
    return given
