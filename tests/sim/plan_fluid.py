"""A fluid model of the network: the bytes that each flow gets in one time step.

A flow passes several bottlenecks: the sender's uplink, the receiver's downlink, a zone border. Each
divides its capacity equally among its flows, and redistributes the unused part in further rounds.
This approximates max-min fairness, as TCP does with equal round-trip times.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Indices = NDArray[np.intp]

EPSILON = 1e-3
"""Fewer bytes than this count as zero."""
_ROUNDS = 3
"""Allocation rounds. They left less than 1 % unused in every wave that was tried."""


def allocate(wanted: Floats, bottlenecks: Sequence[tuple[Indices, Floats]]) -> Floats:
    """The bytes that each flow gets.

    A bottleneck is a pair: the link index of each flow, and the capacity of each link in this step.
    """
    given: Floats = np.zeros_like(wanted)
    left = wanted.copy()
    free = [capacity.copy() for _, capacity in bottlenecks]
    for _ in range(_ROUNDS):
        active = left > EPSILON
        if not active.any():
            break
        step = np.where(active, left, 0.0)
        for (pipe, _), room in zip(bottlenecks, free, strict=True):
            sharers = np.bincount(pipe[active], minlength=len(room))
            np.minimum(step, (room / np.maximum(1, sharers))[pipe], out=step)
        for (pipe, _), room in zip(bottlenecks, free, strict=True):
            room -= np.bincount(pipe, weights=step, minlength=len(room))
            np.maximum(room, 0.0, out=room)
        given += step
        left -= step
        left[step <= EPSILON] = 0.0
    return given
