"""The timeouts of SWIM and Lifeguard, in seconds.

With the defaults a stall of two seconds causes no false death, and all members know of a dead node
within ten seconds.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator

from msgspec import Struct

from eagle_node.cluster.swim.messages import MAX_ACCUSERS, RawId
from eagle_node.common.ticks import IDLE_TICK_S


class SwimTiming(Struct, frozen=True, kw_only=True):
    """SWIM's and Lifeguard's constants."""

    probe_interval_s: float = 0.5
    """Interval of probes (SWIM's protocol period T'). Probes may overlap."""
    idle_probe_interval_s: float = IDLE_TICK_S
    """The same while all probes are answered. A failure is then found no later, because the
    members then probe in pairs (`MemberList.partner`). That needs synchronised wall clocks; without
    them it is found half a second later."""
    partner_wait_s: float = 0.1
    """One ping serves both partners. The second one waits so long for that of the first."""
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
    refutation_s: float = 2.0
    """A suspect has this long to refute before another member's report of its death counts."""
    final_ping_s: float = 1.0
    """A member pings a suspect this long before it would declare it dead."""
    unconfirmed_factor: float = 3.0
    """An unconfirmed suspicion lasts this many times longer, without that bound (Lifeguard's
    beta)."""
    max_health: int = 8
    """Upper end of the local health multiplier (Lifeguard's S)."""
    gossip_interval_s: float = 0.2
    """Interval of gossip packets while updates are queued."""
    gossip_fanout: int = 3
    """The number of members that get a packet in each interval."""
    extra_transmissions: int = 7
    """The c of `transmissions`. Less than one update in a thousand misses a member."""
    gossip_to_dead_s: float = 30.0
    """For this long a dead member gets the update about its death, so that it can refute."""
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

    def transmissions(self, members: int) -> int:
        """How often each member sends an update: ln(members) + c.

        The update then misses a member with a probability of e^-c, in a cluster of any size
        (Kermarrec, Massoulié, Ganesh, "Probabilistic Reliable Dissemination in Large-Scale
        Systems", 2003). SWIM's lambda * log(members) is too few in a small cluster.
        """
        return math.ceil(math.log(members)) + self.extra_transmissions


class Suspicion:
    """The timeout of a suspect in a cluster of ``members`` (Lifeguard, section 4.B).

    It is long with one accuser, because the accuser may be at fault. Each confirmation shortens it.
    A small cluster needs fewer confirmations for the minimum.
    """

    def __init__(self, timing: SwimTiming, members: int, now: float) -> None:
        scaled_s = timing.suspicion_s * max(1.0, math.log10(members))
        self._min_s = min(scaled_s, timing.max_confirmed_suspicion_s)
        self._max_s = scaled_s * timing.unconfirmed_factor
        self._max_accusers = max(1, min(MAX_ACCUSERS, members - 1))
        self.started = now
        self.accusers: tuple[RawId, ...] = ()

    @property
    def due(self) -> float:
        """When the suspect is dead unless it refutes."""
        if len(self.accusers) == self._max_accusers:
            return self.started + self._min_s
        share = math.log(len(self.accusers)) / math.log(self._max_accusers)
        return self.started + (self._max_s - (self._max_s - self._min_s) * share)

    def accuse(self, accusers: Iterable[RawId]) -> bool:
        """Add accusers; returns whether a new one was counted."""
        before = self.accusers
        self.accusers = tuple(dict.fromkeys((*before, *accusers)))[: self._max_accusers]
        return self.accusers != before


class Timers[K: Hashable]:
    """At most one deadline for each key."""

    def __init__(self) -> None:
        self._entries: dict[K, tuple[float, int, K]] = {}
        self._heap: list[tuple[float, int, K]] = []
        """All entries, and cancelled ones that have not reached the top yet."""
        self._sequence = itertools.count()

    def __contains__(self, key: K) -> bool:
        return key in self._entries

    @property
    def next(self) -> float:
        """The earliest deadline; infinity when there is none."""
        while self._heap and self._entries.get(self._heap[0][2]) is not self._heap[0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else math.inf

    def set(self, key: K, due: float) -> None:
        """Set or replace the deadline of ``key``."""
        entry = due, next(self._sequence), key
        self._entries[key] = entry
        heapq.heappush(self._heap, entry)

    def cancel(self, key: K) -> None:
        """Forget a deadline, if there is one."""
        self._entries.pop(key, None)

    def pop_due(self, now: float) -> Iterator[K]:
        """Remove and yield the keys whose deadlines have passed, earliest first."""
        while self.next <= now:
            key = heapq.heappop(self._heap)[2]
            del self._entries[key]
            yield key

    def delay(self, by: float, which: Callable[[K], bool]) -> None:
        """Move the deadlines of some keys."""
        for due, _, key in list(self._entries.values()):
            if which(key):
                self.set(key, due + by)
