"""Tells a slow node from a dead one.

A node that is short of CPU is silent on a connection for seconds. To give up on a seeder costs the
registry a copy, so silence alone is not enough:

- Its kernel still acknowledges, however busy the host is. If it does not, the connection ends.
- It has sent something on another connection, or the gossip says that it is alive.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from eagle_node.common import patience
from eagle_node.common.net import Address
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import BoundedDict

SILENCE_S = 4.0
"""Seconds without a sign of life after which a node counts as dead. A call has one each second."""
MAX_SILENCE_S = 20.0
"""How long one connection to a living node may be silent."""
_MAX_NODES = 1024
_KEEPALIVE_S = 2


class Liveness:
    """Signs of life of other nodes. ``is_member`` tells whether the gossip has a node as alive."""

    def __init__(
        self, is_member: Callable[[Address], bool] | None = None, *, silence_s: float = SILENCE_S
    ) -> None:
        self._is_member = is_member
        self.silence_s = silence_s
        self._heard_at = BoundedDict[Address, float](_MAX_NODES)

    def heard(self, node: Address) -> None:
        """``node`` has sent something."""
        self._heard_at[node] = monotonic()

    def is_alive(self, node: Address) -> bool:
        """Whether there is a recent sign of life. Threads may call it."""
        if monotonic() - self._heard_at.get(node, -math.inf) < self.silence_s:
            return True
        return self._is_member is not None and self._is_member(node)

    def timeout(self, node: Address) -> AbstractAsyncContextManager[None]:
        """Raises `TimeoutError` if the block waits for a dead node, or for `MAX_SILENCE_S`."""
        max_s = MAX_SILENCE_S * self.silence_s / SILENCE_S
        return patience.timeout(self.silence_s, unless=lambda: self.is_alive(node), max_s=max_s)


def require_acknowledgements(connection: socket.socket, within_s: float) -> None:
    """The kernel ends ``connection`` if the other host does not acknowledge in time (tcp(7)).

    That holds for the connection attempt too.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * within_s))
