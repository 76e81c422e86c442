"""Tells a slow node from a dead one.

A node that is short of CPU is silent on a connection for seconds. To give up on a seeder costs the
registry a copy, so silence alone is not enough:

- Its kernel still acknowledges, however busy the host is. If it does not, the connection ends.
- It has sent something on another connection, or the gossip says that it is alive.
- No check has found the path to it broken.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

from eagle_node.common import patience
from eagle_node.common.errors import Unreachable
from eagle_node.common.net import Address
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import BoundedDict
from eagle_node.peer.paths import Paths

SILENCE_S = 4.0
"""Seconds without a sign of life after which a node counts as dead. A call has one each second."""
MAX_SILENCE_S = 20.0
"""How long one connection to a living node may be silent."""
_MAX_NODES = 1024
_KEEPALIVE_S = 2
_LATE_KEPT_S = 10.0
"""A node becomes punctual because others spare it, so they must go on for a while."""
MAX_UNANSWERED = 4
"""Calls to one node that wait for its first byte at a time."""


class Liveness:
    """Signs of life of other nodes. ``is_member`` tells whether the gossip has a node as alive."""

    def __init__(
        self,
        is_member: Callable[[Address], bool] | None = None,
        *,
        paths: Paths | None = None,
        silence_s: float = SILENCE_S,
    ) -> None:
        self.paths = paths or Paths()
        self._is_member = is_member
        self.silence_s = silence_s
        self._heard_at = BoundedDict[Address, float](_MAX_NODES)
        self._late_until = 0.0

    def heard(self, node: Address) -> None:
        """``node`` has sent something."""
        self._heard_at[node] = monotonic()

    def note_late(self) -> None:
        """A node has said that it is late. A slow reply is no such sign: its link may be full."""
        self._late_until = monotonic() + _LATE_KEPT_S

    def is_any_late(self) -> bool:
        """Whether this node, or one that it calls, has recently been short of CPU."""
        if patience.is_late():
            self.note_late()
        return monotonic() < self._late_until

    def is_alive(self, node: Address) -> bool:
        """Whether there is a recent sign of life. Threads may call it."""
        if self.paths.is_broken(node):
            return False
        if monotonic() - self._heard_at.get(node, -math.inf) < self.silence_s:
            return True
        return self._is_member is not None and self._is_member(node)

    def timeout(self, node: Address) -> AbstractAsyncContextManager[None]:
        """Raises `TimeoutError` if the block waits for a dead node, or for `MAX_SILENCE_S`."""
        max_s = MAX_SILENCE_S * self.silence_s / SILENCE_S
        return patience.timeout(self.silence_s, unless=partial(self._is_slow, node), max_s=max_s)

    def _is_slow(self, node: Address) -> bool:
        """Whether a silent node is alive. Its path may be at fault, so it is checked."""
        self.paths.suspect(node)
        return self.is_alive(node)


class Backlog:
    """Limits the calls that wait for one node's answer.

    A TLS handshake costs more CPU time than a small blob. A busy node that gets hundreds at once
    finishes none in time. A call that waits here has no timeout yet, and often finds a
    connection that has become idle.
    """

    def __init__(self) -> None:
        self._queues: dict[Address, _Queue] = {}

    @asynccontextmanager
    async def attempt(self, node: Address) -> AsyncIterator[None]:
        """Wait for a turn. Raises `Unreachable` if another attempt has done so meanwhile."""
        queue = self._queues.setdefault(node, _Queue())
        earlier_failure = queue.failure
        queue.attempts += 1
        try:
            async with queue.turns:
                if queue.failure is not earlier_failure:
                    raise Unreachable(str(queue.failure))
                try:
                    yield
                except Unreachable as error:
                    queue.failure = error
                    raise
        finally:
            queue.attempts -= 1
            if not queue.attempts:
                del self._queues[node]


class _Queue:
    def __init__(self) -> None:
        self.turns = asyncio.Semaphore(MAX_UNANSWERED)
        self.attempts = 0
        self.failure: Unreachable | None = None


def require_acknowledgements(connection: socket.socket, within_s: float) -> None:
    """The kernel ends ``connection`` if the other host does not acknowledge in time (tcp(7)).

    That holds for the connection attempt too.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * within_s))
