"""The timeouts of SWIM and Lifeguard, in seconds.

With the defaults a stall of two seconds causes no false death, and all members know of a dead node
within ten seconds.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct

from eagle_node.cluster.swim.messages import RawId


class SwimTiming(Struct, frozen=True, kw_only=True):
    """SWIM's and Lifeguard's constants."""

    probe_interval_s: float = 0.5
    """Interval of probes (SWIM's protocol period T'). Probes may overlap."""
    ack_timeout_s: float = 0.5
    """The indirect probe starts after this time."""
    probe_timeout_s: float = 1.5
    """The target is suspected after this time."""
    helpers: int = 3
    """Members that are asked to ping a target that does not answer (SWIM's k)."""
    suspicion_s: float = 3.0
    """Timeout of a confirmed suspicion. It is multiplied by log10 of the cluster size."""
    max_confirmed_suspicion_s: float = 6.0
    """Upper bound of that timeout, reached at 100 members. A refutation needs no more time in a
    larger cluster, because a member that still suspects asks the suspect directly."""
    final_ping_s: float = 1.0
    """A member pings a suspect this long before it would declare it dead."""
    unconfirmed_factor: float = 3.0
    """An unconfirmed suspicion lasts this many times longer, without that bound (Lifeguard's
    beta)."""
    confirmations: int = 3
    """This many further accusers reduce the timeout to its minimum (Lifeguard's K)."""
    max_health: int = 8
    """Upper end of the local health multiplier (Lifeguard's S)."""
    gossip_interval_s: float = 0.2
    """Interval of gossip packets while updates are queued."""
    gossip_fanout: int = 3
    """The number of members that get a packet in each interval."""
    gossip_factor: float = 4.0
    """An update is sent this often times log10 of the members (SWIM's lambda)."""
    gossip_to_dead_s: float = 30.0
    """For this long a dead member is told of its death, so that it can refute."""
    push_pull_interval_s: float = 30.0
    """Interval of push-pulls with a random member."""
    reconnect_interval_s: float = 10.0
    """Interval of dials to dead members, and to join addresses that belong to no member."""
    first_join_delay_s: float = 0.5
    """The first delay between join attempts while the node is alone. It doubles each time."""
    retain_s: float = 86_400.0
    """Departed members are remembered this long, so that stale updates are recognised."""
    stall_s: float = 0.25
    """A timer that is later than this means that this process stalled."""

    def suspicion_bounds(self, members: int) -> tuple[float, float]:
        """The minimum and the maximum suspicion timeout (Lifeguard, section 4.B)."""
        minimum = self.suspicion_s * max(1.0, math.log10(max(1, members)))
        return min(minimum, self.max_confirmed_suspicion_s), minimum * self.unconfirmed_factor

    def transmissions(self, members: int) -> int:
        """How often one member sends one update (SWIM, section 4.1)."""
        return math.ceil(self.gossip_factor * math.log10(members + 1))


class LocalHealth:
    """Lifeguard's local health multiplier, from 0 (healthy) to ``maximum``.

    Each answered probe lowers it. Missing nacks, refuted suspicions and late timers raise it.
    """

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self.score = 0

    @property
    def factor(self) -> int:
        """The factor for the probe interval and the probe timeouts."""
        return self.score + 1

    def improve(self) -> None:
        """A probe was answered."""
        self.score = max(0, self.score - 1)

    def worsen(self, by: int = 1) -> None:
        """Record a sign that this process or its network is at fault."""
        self.score = min(self._maximum, self.score + by)


class Suspicion:
    """The timeout of a suspect. It is long with one accuser, because the accuser may be at fault.

    Each confirmation shortens it, down to ``min_s`` with ``wanted`` confirmations.
    """

    def __init__(
        self, *, wanted: int, min_s: float, max_s: float, accusers: Iterable[RawId], now: float
    ) -> None:
        self._wanted = wanted
        self._min_s = min_s
        self._max_s = max_s
        self._started = now
        self.accusers = tuple(dict.fromkeys(accusers))[: wanted + 1]

    @property
    def due(self) -> float:
        """When the suspect is dead unless it refutes."""
        if self._wanted <= 0:
            return self._started + self._min_s
        confirmed = max(0, len(self.accusers) - 1)
        share = math.log(confirmed + 1) / math.log(self._wanted + 1)
        timeout_s = self._max_s - (self._max_s - self._min_s) * share
        return self._started + max(self._min_s, timeout_s)

    def confirm(self, accusers: Iterable[RawId]) -> bool:
        """Add accusers; returns whether a new one was counted."""
        merged = tuple(dict.fromkeys((*self.accusers, *accusers)))[: self._wanted + 1]
        grown = len(merged) > len(self.accusers)
        self.accusers = merged
        return grown

    def delay(self, by: float) -> None:
        """Extend the timeout after this process has stalled for ``by`` seconds."""
        self._started += by
