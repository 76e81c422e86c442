"""How patient a member is: all durations, and what Lifeguard makes of them. All times are seconds.

The defaults are for real fleets: an event loop that stands still for two seconds kills nobody, and
a dead node of twenty is out of every view within ten.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct

from eagle_node.cluster.swim.messages import RawId


class SwimTiming(Struct, frozen=True, kw_only=True):
    """SWIM's and Lifeguard's constants."""

    probe_interval_s: float = 0.5
    """Between the starts of probes (SWIM's protocol period T'); they may overlap."""
    ack_timeout_s: float = 0.5
    """After which others are asked to ping the target."""
    probe_timeout_s: float = 1.5
    """After which the target is suspected."""
    helpers: int = 3
    """Members that are asked to ping a target that does not answer (SWIM's k)."""
    suspicion_s: float = 3.0
    """Least time that a suspect has for its refutation, times log10 of the members."""
    max_confirmed_suspicion_s: float = 6.0
    """Upper bound of that timeout, reached at 100 members. A refutation needs no more time in a
    larger cluster, because a member that still suspects asks the suspect directly."""
    final_ping_s: float = 1.0
    """A member pings a suspect this long before it would declare it dead."""
    suspicion_slack: float = 3.0
    """How much longer it has while nobody confirms (Lifeguard's beta; there 6)."""
    confirmations: int = 3
    """Further accusers that shorten the time to its least (Lifeguard's K)."""
    most_health: int = 8
    """Upper end of the local health multiplier (Lifeguard's S)."""
    gossip_interval_s: float = 0.2
    """Between packets of updates, while there are some to spread."""
    gossip_fanout: int = 3
    """Members that each of them goes to."""
    gossip_factor: float = 4.0
    """An update is sent this often times log10 of the members (SWIM's lambda)."""
    farewell_gossip_s: float = 30.0
    """How long updates also go to members that have died: they may want to refute it."""
    exchange_interval_s: float = 30.0
    """Between push-pulls with a random member."""
    contact_interval_s: float = 10.0
    """Between attempts at members that are dead and at join addresses that are no member."""
    contact_first_s: float = 0.5
    """The first pause between attempts at join addresses while nobody is found; it doubles."""
    retain_s: float = 86_400.0
    """How long the dead and the departed are remembered: old news of them is known as such."""
    stall_s: float = 0.25
    """A timer that is later than this tells that this process stood still: nobody is blamed."""

    def suspicion_bounds(self, members: int) -> tuple[float, float]:
        """Least and greatest patience with a suspect (Lifeguard, section 4.B)."""
        least = self.suspicion_s * max(1.0, math.log10(max(1, members)))
        return min(least, self.max_confirmed_suspicion_s), least * self.suspicion_slack

    def transmissions(self, members: int) -> int:
        """How often one member sends one update (SWIM, section 4.1)."""
        return math.ceil(self.gossip_factor * math.log10(members + 1))


class LocalHealth:
    """A counter from 0, healthy, to ``most``; probes take `factor` times longer.

    It falls by one with each probe that is answered; it rises with signs that the fault is here:
    helpers that send no nack, suspicions of this node that it had to refute, timers that came late.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self.score = 0

    @property
    def factor(self) -> int:
        """What probe interval and timeouts are multiplied with."""
        return self.score + 1

    def improve(self) -> None:
        """A probe was answered."""
        self.score = max(0, self.score - 1)

    def worsen(self, by: int = 1) -> None:
        """Something points at this process or its network."""
        self.score = min(self._most, self.score + by)


class Suspicion:
    """Long while one member is the only accuser: the fault may be that member's.

    Each further accuser shortens it, the first ones most; with ``wanted`` of them it is ``least``.
    """

    def __init__(
        self, *, wanted: int, least_s: float, most_s: float, accusers: Iterable[RawId], now: float
    ) -> None:
        self._wanted = wanted
        self._least_s = least_s
        self._most_s = most_s
        self._started = now
        self.accusers = tuple(dict.fromkeys(accusers))[: wanted + 1]

    @property
    def due(self) -> float:
        """When the suspect is dead unless it refutes."""
        if self._wanted <= 0:
            return self._started + self._least_s
        confirmed = max(0, len(self.accusers) - 1)
        share = math.log(confirmed + 1) / math.log(self._wanted + 1)
        patience = self._most_s - (self._most_s - self._least_s) * share
        return self._started + max(self._least_s, patience)

    def confirm(self, accusers: Iterable[RawId]) -> bool:
        """Take in further accusers; whether one of them is new and still counts."""
        merged = tuple(dict.fromkeys((*self.accusers, *accusers)))[: self._wanted + 1]
        grown = len(merged) > len(self.accusers)
        self.accusers = merged
        return grown

    def delay(self, by: float) -> None:
        """Begin later: this process stood still for ``by`` seconds and could not have heard."""
        self._started += by
