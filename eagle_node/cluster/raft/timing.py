"""All durations of raft and of leases.

A lease never has two valid holders:

- A holder counts from when it *sent* a heartbeat. The leader replies after a quorum has answered a
  broadcast. If that was sent before the heartbeat arrived, the lease is so much shorter. So every
  later quorum has a voter that heard from this leader at most ``lease_s`` before the lease ends.
- A new leader learns that last contact from the votes (`Leadership.contact_at`). It moves no lease
  until ``lease_s`` after it. Within one term the leader counts from the arrival of the last
  heartbeat that it has answered.
- A stopping node ignores further replies, so its leases are free at once. Its last heartbeat may
  arrive late, when the node's next process holds the lease. So it counts only if no other process
  of the node has sent a heartbeat for ``lease_s``.
- A lease that is being granted to another node is not renewed.

On hosts that are short of CPU, a grace (`fitness.Grace`) is added to each timeout after which
another node counts as failed. It is the greater of both nodes' graces, which
their messages state. It never extends the validity of a lease.
"""

from __future__ import annotations

from msgspec import Struct

from eagle_node.common.ticks import IDLE_TICK_S, TICK_S

_MAX_FULL_RATE_MEMBERS = 50
"""Above this size the heartbeat interval grows. 50 heartbeats/s cost the leader 1 % of a core."""


class RaftTiming(Struct, frozen=True, kw_only=True):
    """Durations in seconds, and the length of the log.

    A leader that stalls for longer than ``election_min_s`` may be replaced. One second tolerates
    most stalls of a busy host, and still gives a new leader within two seconds. A killed process is
    noticed sooner, because its connections close. A lease survives one lost renewal and a stall of
    one second.
    """

    tick_s: float = 0.2
    """Interval of `Ticked` while a node waits for a leader or for a response."""
    heartbeat_s: float = TICK_S
    """Interval of the leader's `Append` messages."""
    idle_broadcast_s: float = IDLE_TICK_S
    """The same while all voters are up to date. They extend their timeouts by the difference."""
    fresh_round_s: float = 0.1
    """A broadcast confirms the heartbeats that arrive within this time. Others wait."""
    election_min_s: float = 1.0
    """Minimum election timeout (Raft, section 5.2)."""
    election_max_s: float = 1.6
    """Maximum election timeout. A leader without a quorum also steps down after it."""
    lease_s: float = 2.4
    """Validity of a lease from its last renewal, by the leader's clock."""
    drift: float = 0.05
    """The tolerated clock drift, as a fraction of the elapsed time."""
    renew_s: float = 1.0
    """Longest heartbeat interval of nodes that hold a lease. A late reply shortens it."""
    idle_heartbeat_s: float = 1.0
    """Longest heartbeat interval of the other nodes. It is longer in large clusters."""
    reply_timeout_s: float = 0.9
    """Timeout of a heartbeat. After it the node asks other members for the leader."""
    bootstrap_delay_s: float = 1.0
    """How long a new node looks for a cluster before it starts one."""
    probe_s: float = 0.4
    """Least interval of the leader's `LeaderProbe` messages to members that do not follow it."""
    dead_voter_timeout_s: float = 20.0
    """A silent voter is removed after this time; sooner if it is dead and there is a spare node."""
    forget_s: float = 64.0
    """After this time without a leader, a node joins or creates another cluster.

    This replaces a quorum that is lost permanently. In a longer partition, both sides have holders
    of all leases.
    """
    compact_after: int = 32
    """Applied entries that the log keeps. They are few because each write stores the whole log."""

    def __post_init__(self) -> None:
        assert 2 * self.tick_s < self.heartbeat_s * 2 < self.election_min_s < self.election_max_s
        assert self.election_max_s < self.lease_s
        assert self.renew_s < self.lease_s * (1 - self.drift) / 2

    def idle_interval_s(self, members: int) -> float:
        """The heartbeat interval of nodes without a lease, in a cluster of this size."""
        return self.idle_heartbeat_s * max(1.0, members / _MAX_FULL_RATE_MEMBERS)
