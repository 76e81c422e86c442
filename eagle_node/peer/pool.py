"""The pool of HTTP connections for calls to seeders and trackers.

A new connection takes two round trips before its first request. On a full link these wait in
queues, and each lost packet adds up to a second. With a cluster key, it also costs more CPU time
than a small blob. So a handshake belongs to the pool, and not to the call that has caused it:

- A call takes the first connection that is ready, whether that is new or has just become idle.
- A handshake goes on when its call has ended. The next call gets that connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from aiohttp import ClientConnectionError, ClientRequest, ClientTimeout
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.connector import Connection
from aiohttp.tracing import Trace

from eagle_node.common import clock
from eagle_node.common.tasks import TaskSet
from eagle_node.peer.liveness import MAX_SILENCE_S
from eagle_node.security.connections import MemberConnector

MAX_HANDSHAKES = 2
"""Connections to one node that are being made at a time. Short calls end meanwhile."""

_Dial = Callable[[], Awaitable[Connection]]


class _Queue:
    """The calls that wait for a connection to one node, and the handshakes with it."""

    def __init__(self) -> None:
        self.handshakes = 0
        self.calls: list[asyncio.Future[Connection | None]] = []
        """Oldest first. Each gets a new connection, or None to look for an idle one."""

    def hand_over(self, connection: Connection) -> None:
        """Give a new connection to the oldest call, or else to the pool."""
        for call in self.calls:
            if not call.done():
                call.set_result(connection)
                return
        connection.release()

    def wake(self) -> None:
        """Have all calls look again."""
        for call in self.calls:
            if not call.done():
                call.set_result(None)

    def fail(self, error: Exception) -> None:
        """Raise ``error`` in all calls."""
        for call in self.calls:
            if not call.done():
                call.set_exception(error)


class CallPool(MemberConnector):
    """A connector without a limit of connections. ``options`` are those of aiohttp's."""

    def __init__(self, **options: Any) -> None:
        super().__init__(limit=0, **options)
        self._queues: dict[ConnectionKey, _Queue] = {}
        self._handshakes = TaskSet()

    async def connect(
        self, req: ClientRequest, traces: list[Trace], timeout: ClientTimeout
    ) -> Connection:
        """A connection for ``req``. Raises the error of a handshake that fails meanwhile."""
        key = req.connection_key
        dial = partial(super().connect, req, traces, timeout)
        connection = None
        while connection is None:
            connection = await self._get(key, traces) or await self._wait(key, dial)
        connection.add_callback(partial(self._wake, key))
        return connection

    async def close(self, *, abort_ssl: bool = False) -> None:
        """End the handshakes, and close the connections."""
        for queue in self._queues.values():
            queue.fail(ClientConnectionError("this node is stopping"))
        await self._handshakes.cancel()
        await super().close(abort_ssl=abort_ssl)

    async def _wait(self, key: ConnectionKey, dial: _Dial) -> Connection | None:
        """A new connection; None if there may be an idle one."""
        queue = self._queues.setdefault(key, _Queue())
        call: asyncio.Future[Connection | None] = asyncio.get_running_loop().create_future()
        queue.calls.append(call)
        waiting = sum(not each.done() for each in queue.calls)
        if queue.handshakes < min(waiting, MAX_HANDSHAKES):
            queue.handshakes += 1
            self._handshakes.spawn(self._shake_hands(key, dial), name="handshake")
        try:
            return await call
        except asyncio.CancelledError:
            if not (call.cancelled() or call.exception()) and (unused := call.result()):
                queue.hand_over(unused)
            raise
        finally:
            queue.calls.remove(call)
            self._forget_if_unused(key)

    async def _shake_hands(self, key: ConnectionKey, dial: _Dial) -> None:
        queue = self._queues[key]
        try:
            async with clock.timeout(MAX_SILENCE_S):
                connection = await dial()
        except Exception as error:  # noqa: BLE001 - the calls raise it
            queue.fail(error)
        else:
            queue.hand_over(connection)
        finally:
            queue.handshakes -= 1
            queue.wake()
            self._forget_if_unused(key)

    def _wake(self, key: ConnectionKey) -> None:
        if key in self._queues:
            self._queues[key].wake()

    def _forget_if_unused(self, key: ConnectionKey) -> None:
        queue = self._queues[key]
        if not (queue.calls or queue.handshakes):
            del self._queues[key]
