"""A blob as stripes. A stripe is the segments that come from one parent, in order."""

from __future__ import annotations

import numpy as np

from eagle_node.common.layout import layout_of
from eagle_node.tracker.messages import pack
from tests.sim.plan_fluid import EPSILON, Floats


class Stripes:
    """A blob's segments, assigned round-robin to ``count`` stripes."""

    def __init__(self, size: int, count: int) -> None:
        self._segments = layout_of(size).segments
        stripe = np.array([segment.index % count for segment in self._segments])
        lengths = np.array([segment.length for segment in self._segments])
        own = np.where(stripe[:, None] == np.arange(count), lengths[:, None], 0)
        self._stops = np.array([segment.stop for segment in self._segments])
        self._ready: Floats = np.vstack([np.zeros(count), own.cumsum(axis=0)]).astype(np.float64)
        self.lengths: Floats = self._ready[-1]
        self._ends = [
            np.append(own[stripe == at, at].cumsum(), np.inf).astype(np.float64)
            for at in range(count)
        ]

    def ready(self, arrived: float) -> Floats:
        """Each stripe's bytes in complete segments, after ``arrived`` bytes of the blob."""
        whole = np.searchsorted(self._stops, arrived, side="right")
        ready: Floats = self._ready[whole]
        return ready

    def next_end(self, stripe: int, have: float) -> float:
        """The offset in a stripe at which the active segment ends; ``have`` if there is none."""
        ends = self._ends[stripe]
        at = int(np.searchsorted(ends, have - EPSILON, side="right"))
        begun = have - (ends[at - 1] if at else 0.0) > EPSILON
        return float(ends[at]) if begun else have

    def bitmap(self, have: Floats) -> bytes:
        """The complete segments of a node, from its bytes of each stripe."""
        count = len(self.lengths)
        whole = [
            int(np.searchsorted(ends, reached + EPSILON, side="right"))
            for ends, reached in zip(self._ends, have, strict=True)
        ]
        total = len(self._segments)
        return pack([i for i in range(total) if i // count < whole[i % count]], total)
