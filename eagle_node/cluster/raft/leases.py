"""Leases and all durations.

Why there are never two valid holders of one lease:

- A holder counts from when it *sent* a heartbeat; the leader answers it after a majority has
  answered a broadcast that followed the heartbeat. So every answer's heartbeat is older than the
  last contact that some voter of any later majority had with that leader.
- A new leader learns that last contact from the votes (`Followers.contact_at`) and grants no lease
  to another node before ``lease_s`` have passed since. Within one term the leader counts from its
  last answer to the holder.
- A node that stops takes no further answers, so its leases are free at once. What a process said
  before it died may come late, when the next one of the same node holds the lease: the word of a
  process counts only if it alone has reported for as long as a lease lasts.
- A lease that is being granted to another node is renewed no more.
"""

from __future__ import annotations

from msgspec import Struct


class RaftTiming(Struct, frozen=True, kw_only=True):
    """Durations in seconds.

    The trade: a leader whose process stalls for longer than ``election_min_s`` may be replaced. One
    second rides over most stalls of a loaded host and still gives a new leader within two seconds
    of the old one's disappearance; a process that is killed is missed sooner, by its closed
    connections. A lease outlives one lost renewal and a stall of one second.
    """

    tick_s: float = 0.2
    """Interval of `Ticked` while a node waits for a leader or for a response."""
    heartbeat_s: float = 0.4
    """Between the leader's messages to each voter. Renewals of leases wait for the next one."""
    election_min_s: float = 1.0
    """Silence of the leader after which a voter may want another (Raft, section 5.2)."""
    election_max_s: float = 1.6
    """Silence after which every voter does; also the leader's patience with a silent majority."""
    lease_s: float = 2.4
    """Validity of a lease from its last renewal, by the leader's clock."""
    drift: float = 0.05
    """By how much clocks may run apart, as a part of the time that they count."""
    renew_s: float = 0.6
    """Between the heartbeats of nodes that hold a lease."""
    idle_heartbeat_s: float = 1.0
    """Between the heartbeats of others, in clusters of up to `OBSERVERS`; longer in larger ones."""
    answer_s: float = 0.9
    """How long a heartbeat waits for its answer before another node is asked who leads."""
    founding_delay_s: float = 1.0
    """How long a new node looks for a cluster before it starts one."""
    probe_s: float = 0.5
    """Between a leader's questions to members that do not follow it."""
    dead_voter_timeout_s: float = 20.0
    """How long a silent voter stays a voter, unless the gossip has buried it and another node can
    have it."""
    forget_s: float = 64.0
    """How long a node's cluster may be without a leader before the node joins or founds another.

    A majority that is gone for good is replaced after that. The price: of two halves that lost each
    other for longer, each has holders of all leases.
    """

    def __post_init__(self) -> None:
        assert 2 * self.tick_s < self.heartbeat_s * 2 < self.election_min_s < self.election_max_s
        assert self.election_max_s < self.lease_s
        assert self.renew_s < self.lease_s * (1 - self.drift) / 2

    @property
    def held_s(self) -> float:
        """Validity of a lease from the sending of its renewal, by the holder's clock."""
        return self.lease_s * (1 - self.drift)


OBSERVERS = 50
"""Members up to which everybody sends one in `RaftTiming.idle_heartbeat_s`: 50
heartbeats/s are 1 % of a core."""


def idle_heartbeat_s(timing: RaftTiming, members: int) -> float:
    """Between heartbeats of nodes that neither vote nor hold a lease."""
    return timing.idle_heartbeat_s * max(1.0, members / OBSERVERS)
