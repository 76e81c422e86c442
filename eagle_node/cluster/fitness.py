"""What keeps a node from the work of a role, and the extra time that a starved node gets and gives.

Each node gossips its own impairments. `lease_store.plan_leases` compares them.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Set

from msgspec import Struct

from eagle_node.common import clock
from eagle_node.common.tasks import monotonic

MAX_GRACE_S = 10.0
"""The most that starvation adds to a timeout of SWIM, raft or a lease."""
_GRACE_PER_SHARE_S = 100.0
"""The grace is at its maximum when timers are 70 ms overdue."""
_GRACE_KEPT_S = 20.0
"""The hosts of a roll-out do not all recover at the same moment."""
_ONSET_S = 3.0
"""A shorter impairment is not gossiped."""
_KEPT_S = 120.0
"""A node gets no new role for so long after an impairment. It may have ended with the role."""


class Impairment(enum.StrEnum):
    """Why a node cannot do the work of a role, or only slowly."""

    CPU = "cpu"
    DISK = "disk"
    NETWORK = "network"
    """Other nodes cannot exchange data with it."""
    REGISTRY = "registry"
    """It cannot use a registry that other nodes can use."""
    VIP = "vip"
    """Its interface for the virtual IP is down."""

    @property
    def lasting_s(self) -> float:
        """After this time a holder gives up its role. Other nodes have reported theirs by then."""
        return 60.0 if self is Impairment.CPU else 10.0


class Fitness(Struct, frozen=True):
    """A node's impairments, as it gossips them."""

    recent: frozenset[Impairment] = frozenset()
    """Present now, or a short while ago. They count against a new role."""
    lasting: frozenset[Impairment] = frozenset()
    """Those of ``recent`` that are severe, and have been for a while. They cost a role."""


class FitnessHistory:
    """Turns observations into a `Fitness` that changes rarely. No I/O."""

    def __init__(self) -> None:
        self._present_since: dict[Impairment, float] = {}
        self._severe_since: dict[Impairment, float] = {}
        self._recent_until: dict[Impairment, float] = {}

    @property
    def is_empty(self) -> bool:
        """Whether the last observation has left nothing to remember."""
        return not (self._present_since or self._recent_until)

    def observe(self, severe: Set[Impairment], mild: Set[Impairment], now: float) -> Fitness:
        """Record the impairments of this moment. A mild one never becomes lasting."""
        self._present_since = {e: self._present_since.get(e, now) for e in severe | mild}
        self._severe_since = {e: self._severe_since.get(e, now) for e in severe}
        for each, since in self._present_since.items():
            if now - since >= _ONSET_S:
                self._recent_until[each] = now + _KEPT_S
        self._recent_until = {e: until for e, until in self._recent_until.items() if now < until}
        return Fitness(
            recent=frozenset(self._recent_until),
            lasting=frozenset(e for e, at in self._severe_since.items() if now - at >= e.lasting_s),
        )


class Grace:
    """The seconds that this node adds to its timeouts of others, because it is overloaded."""

    def __init__(self) -> None:
        self._peak_s = 0.0
        self._peak_at = -math.inf

    def seconds(self) -> float:
        """The highest value of the last `_GRACE_KEPT_S`; 0 on a host with enough CPU."""
        now = monotonic()
        excess = max(0.0, clock.stall_share() - clock.OVERLOADED)
        current_s = min(MAX_GRACE_S, excess * _GRACE_PER_SHARE_S)
        if current_s >= self._peak_s or now - self._peak_at > _GRACE_KEPT_S:
            self._peak_s = current_s
            self._peak_at = now
        return self._peak_s


def grace_for(impairments: Collection[str], own_grace_s: float) -> float:
    """The extra seconds for a member with these lasting impairments."""
    return MAX_GRACE_S if Impairment.CPU in impairments else own_grace_s
