"""Tells whether another node is alive, and whether it makes progress. It does no I/O.

`PeerHealth` is all that this node remembers of other nodes beyond one download. A node that is
short of CPU is silent on a connection for seconds, and to give up on a seeder costs the registry a
copy. So a silent node that is called, mostly a seeder, counts as alive while:

- it has sent something on another connection, or the gossip says that it is alive,
- no check has found the path to it broken (`peer.paths`), and
- its kernel acknowledges. If it does not, the connection ends.

`StallDetector` judges the sender of one transfer. **A frozen parent is noticed** there. Any parent
but the called node is replaced after one ping without an answer, whatever the gossip says.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial

from msgspec import Struct

from eagle_node.common import clock
from eagle_node.common.errors import Unavailable, Unreachable
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock
from eagle_node.common.values import BoundedDict
from eagle_node.peer.protocol import HEARTBEAT_S, WAITING_S

SILENCE_S = 4 * HEARTBEAT_S
"""A node is dead after so long without a sign of life. That allows for three retransmissions."""
_MAX_SILENCES = 5
MAX_SILENCE_S = _MAX_SILENCES * SILENCE_S
"""How long one connection to a living node may be silent. containerd waits 30 s for a response."""
BACK_OFF_S = 5.0
"""An unreachable node is asked last for so long. By then the gossip has it as dead or alive."""
OVERLOAD_S = 10.0
"""A node counts as overloaded for so long after it has said so. Callers then send it less, which
ends its overload. If they stopped at once, the overload would return."""
PING_AFTER_S = 2 * WAITING_S
"""A sender is pinged after so long without a byte: it has left out two ``WAITING`` frames."""
PING_S = 1.5
"""Time to connect, and to answer a ping. It allows for one lost SYN (RFC 6298)."""
MIN_PROGRESS = 48 << 10
"""Bytes that a sender must send in ``--source-timeout``, divided by the number of transfers that
share this node's link. So a single sender at 10 kB/s is replaced."""
_WAITS = 2
"""A sender may say that it waits for so many times ``--source-timeout``. It needs only one of them
to replace its own faulty parent."""
_FIRST_WAITS = 5
"""The same before the blob's first byte, which may pass through a long chain. A resumed download
has that byte, and may be ahead of all its ancestors."""
_MAX_NODES = 1024
_MAX_SUSPECTS = 64


class CallInterrupted(Unreachable):
    """The connection of a call has ended while the node was answering. It may well be alive."""


class Stalled(Unavailable):
    """The node is alive, but makes no progress."""


class Missing(Unavailable):
    """The node works, but does not have the pieces, or has waited too long for them."""


class _Node(Struct):
    """When each thing has happened last."""

    heard_at: float = -math.inf
    overloaded_at: float = -math.inf
    failed_at: float = -math.inf
    failure: str = ""
    """Why it was unreachable at ``failed_at``."""


_UNKNOWN = _Node()


class PeerHealth:
    """For each address: the last sign of life, the back-off, the overload, and a broken path.

    ``is_member`` tells whether the gossip has a node as alive. Threads may call `is_alive` and
    `suspect`.
    """

    def __init__(
        self,
        is_member: Callable[[Address], bool] = lambda _: False,
        *,
        silence_s: float = SILENCE_S,
        clock: Clock = clock.now,
    ) -> None:
        self.now = clock
        self._is_member = is_member
        self._silence_s = silence_s
        self._nodes = BoundedDict[Address, _Node](_MAX_NODES)
        self._broken: Mapping[Address, str] = {}
        self._suspects: set[Address] = set()
        self.on_repair: list[Callable[[Address], None]] = []
        """Called with each node whose path is no longer broken."""

    # What has happened

    def heard(self, node: Address) -> None:
        """``node`` has sent something. That ends its back-off."""
        known = self._known(node)
        known.heard_at = self.now()
        known.failed_at = -math.inf

    def note_overloaded(self, node: Address) -> None:
        """``node`` has said that it is short of CPU. A slow reply is no such sign."""
        self._known(node).overloaded_at = self.now()

    def note_unreachable(self, node: Address, error: Unreachable) -> None:
        """A connection to ``node`` has failed. It backs off, and its path is checked."""
        known = self._known(node)
        known.failed_at = self.now()
        known.failure = str(error)
        self.suspect(node)

    # What follows

    def is_alive(self, node: Address) -> bool:
        """Whether there is a recent sign of life."""
        if node in self._broken:
            return False
        silent_s = self.now() - self._nodes.get(node, _UNKNOWN).heard_at
        return silent_s < self._silence_s or self._is_member(node)

    def is_overloaded(self, node: Address) -> bool:
        """Whether ``node`` has been short of CPU within `OVERLOAD_S`."""
        return self.now() - self._nodes.get(node, _UNKNOWN).overloaded_at < OVERLOAD_S

    def live_first(self, nodes: Sequence[Address]) -> list[Address]:
        """``nodes`` in order, but those that were unreachable within `BACK_OFF_S` come last."""
        oldest = self.now() - BACK_OFF_S
        return sorted(nodes, key=lambda each: self._nodes.get(each, _UNKNOWN).failed_at > oldest)

    def require_reachable(self, node: Address, *, since: float = math.inf) -> None:
        """Fail at once if a timeout's outcome is known.

        Raises `Unavailable` if the path is broken, and `Unreachable` if a connection has failed
        after ``since``.
        """
        if (why := self._broken.get(node)) is not None:
            self.suspect(node)
            raise Unavailable(f"node {node} is not asked: {why}")
        if (known := self._nodes.get(node, _UNKNOWN)).failed_at > since:
            raise Unreachable(known.failure)

    def timeout(self, node: Address) -> AbstractAsyncContextManager[None]:
        """Raises `TimeoutError` if the block waits for a dead node, or for `MAX_SILENCE_S`."""
        is_slow = partial(self._is_only_slow, node)
        return clock.timeout(self._silence_s, unless=is_slow, max_s=_MAX_SILENCES * self._silence_s)

    # Paths

    def suspect(self, node: Address) -> None:
        """Have the path to ``node`` checked soon."""
        if len(self._suspects) < _MAX_SUSPECTS:
            self._suspects.add(node)

    def take_suspects(self) -> list[Address]:
        """The nodes that were suspected since the last call."""
        return [self._suspects.pop() for _ in range(len(self._suspects))]

    def set_broken(self, reasons: Mapping[Address, str]) -> None:
        """Replace the broken paths."""
        repaired = self._broken.keys() - reasons.keys()
        self._broken = reasons
        for node in repaired:
            for listener in self.on_repair:
                listener(node)

    def _is_only_slow(self, node: Address) -> bool:
        self.suspect(node)
        return self.is_alive(node)

    def _known(self, node: Address) -> _Node:
        if (known := self._nodes.get(node)) is None:
            known = self._nodes[node] = _Node()
        return known


class StallDetector:
    """Judges ``sender`` during one transfer. ``timeout_s`` is ``--source-timeout``.

    Only the time in which the receiver waits for the network counts. So a slow disk, a download
    limit or a busy event loop is never the sender's fault.

        the sender                        is noticed by     after, by default       as
        is frozen or dead                 a ping            2.5 s: `PING_AFTER_S`   `Unreachable`
                                                              and `PING_S`
        the same, and is the called node  a ping            `PeerHealth.is_alive`   `Unreachable`
                                                              has become false
        sends less than `MIN_PROGRESS`    `check`           3 s: ``timeout_s``      `Stalled`
        says that it waits for a piece    `note_waiting`    6 s: twice that         `Missing`

    A ping is an empty connection, which a running node closes at once. Data packets that arrive
    meanwhile count as an answer.
    """

    def __init__(self, sender: Address, timeout_s: float) -> None:
        self._sender = sender
        self._timeout_s = timeout_s
        self._silent_s = 0.0
        """Seconds since the last byte or ping."""
        self._slow_s = 0.0
        """Seconds in which the sender has had pieces, and has sent only ``_slow_bytes``."""
        self._slow_bytes = 0
        self._waited_s = 0.0
        """Seconds for which the sender has said that it waits."""
        self._excused_s = 0.0
        """Seconds for which a living sender has been slow to answer pings."""

    def note_bytes(self, count: int, *, transfers: int) -> None:
        """``count`` bytes have arrived on a link that so many ``transfers`` share."""
        self._silent_s = 0.0
        self._slow_bytes += count
        if self._slow_bytes * transfers >= MIN_PROGRESS:
            self._slow_s = 0.0
            self._slow_bytes = 0
            self._waited_s = 0.0
            self._excused_s = 0.0

    def note_wait(self, seconds: float) -> bool:
        """The receiver has waited so long for bytes. Returns whether to ping the sender now."""
        self._silent_s += seconds
        self._slow_s += seconds
        if self._silent_s < PING_AFTER_S:
            return False
        self._silent_s = 0.0
        return True

    def note_waiting(self, *, is_at_seeder: bool, has_received: bool) -> None:
        """The sender says that it waits for the next piece. Raises `Missing` if that takes long.

        ``is_at_seeder`` says whether the seeder has that piece. If not, the time does not count,
        because the origin may be slow. Each frame counts for some time, so a flood of them ends.
        """
        if is_at_seeder:
            self._waited_s += max(self._slow_s, WAITING_S / 2)
        else:
            self._waited_s = 0.0
        self._slow_s = 0.0
        allowed = _WAITS if has_received else _FIRST_WAITS
        if self._waited_s >= allowed * self._timeout_s:
            raise Missing(f"node {self._sender} has waited {self._waited_s:.0f} s for a piece")

    def excuse_slow_ping(self, seconds: float) -> bool:
        """A sender that is known to be alive has not answered a ping for so long.

        It is short of CPU, so its timeout starts anew. False once that has lasted `MAX_SILENCE_S`.
        """
        if self._excused_s >= MAX_SILENCE_S:
            return False
        self._excused_s += seconds + PING_AFTER_S
        self._slow_s = 0.0
        return True

    def check(self) -> None:
        """Raise `Stalled` if the sender has sent less than `MIN_PROGRESS` in a timeout."""
        if self._slow_s >= max(self._timeout_s, PING_AFTER_S):
            what = f"only {self._slow_bytes} bytes" if self._slow_bytes else "nothing"
            raise Stalled(f"node {self._sender} sent {what} in {self._slow_s:.0f} s")
