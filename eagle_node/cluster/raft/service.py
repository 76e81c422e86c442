"""The I/O around `RaftNode`: timers, connections and storage."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from eagle_node.cluster.fitness import Grace
from eagle_node.cluster.lease_store import Candidate, LeaseStatus, LeaseStore, uptime
from eagle_node.cluster.raft.connections import RaftConnections
from eagle_node.cluster.raft.events import (
    Effect,
    Event,
    LogMessage,
    MembersChanged,
    PeerLost,
    SendMessage,
    StopRequested,
    Ticked,
)
from eagle_node.cluster.raft.log import MAX_SETTINGS, MAX_SETTINGS_BYTES
from eagle_node.cluster.raft.messages import (
    Message,
    PersistentState,
    Request,
    Response,
    new_member,
    settings_digest,
)
from eagle_node.cluster.raft.node import RaftNode
from eagle_node.cluster.raft.storage import RaftStorage
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.errors import (
    DatabaseFull,
    Finding,
    StartError,
    Unavailable,
    UsageError,
    warning,
)
from eagle_node.common.listener import PeerListener
from eagle_node.common.net import Address
from eagle_node.common.tasks import wait_for_event
from eagle_node.common.values import NodeId
from eagle_node.security.certificates import NodeIdentity

log = logging.getLogger(__name__)
_TIMING = RaftTiming()
_DISK_RETRY_S = 1.0
"""Interval of the checks whether the disk can be written again."""
_FAILURES_WITHIN_S = 60.0
_MAX_FAILURES = 5
"""After this many failures within that time, the log counts as damaged."""
_REQUEST_TIMEOUT_S = 10.0
_RETRY_S = 0.1
_STOP_TIMEOUT_S = 1.0


class RaftLeases(LeaseStore):
    """Leases and settings in the built-in raft. Others reach ``listener`` at ``address``.

    Without ``has_settings``, settings in the log are neither shown nor followed. ``on_lost`` is
    called with a node whose last connection has closed.
    """

    def __init__(
        self,
        node_id: NodeId,
        members: Callable[[], tuple[Candidate, ...]],
        *,
        cluster: str,
        listener: PeerListener,
        address: Address,
        path: Path,
        identity: NodeIdentity | None = None,
        has_settings: bool = True,
        on_lost: Callable[[NodeId], None] = lambda _: None,
    ) -> None:
        super().__init__(node_id, members)
        self._has_settings = has_settings
        self._on_lost = on_lost
        self._address = address
        self._rng = random.SystemRandom()
        self._grace = Grace()
        self._storage = RaftStorage(path, node_id)
        self._connections = RaftConnections(
            node_id, cluster, listener, address.host, identity, self._on_connection_event
        )
        self._node: RaftNode | None = None
        """None after a failure, until it is restored from disk."""
        self._inbox: deque[Event] = deque()
        self._idle = asyncio.Event()
        """Set while events can be handled: the node runs and does not wait for the disk."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._published: object = None
        """The inputs of the last `LeaseStatus`."""
        self._responses: dict[int, asyncio.Future[Response]] = {}
        self._numbers = itertools.count(self._rng.getrandbits(40))
        """The start is random, so that responses to an earlier process match no request."""
        self._known_members: tuple[Candidate, ...] = ()
        self._failures: list[float] = []
        """The times of recent unexpected exceptions."""

    async def _start(self, stack: AsyncExitStack) -> None:
        stack.push_async_callback(self._storage.aclose)
        await self._storage.open()
        await self._restore()
        await stack.enter_async_context(self._connections)
        await stack.enter_async_context(self._tasks)
        stack.push_async_callback(self._stop)
        self._resume()

    async def _stop(self) -> None:
        """Release the leases and transfer leadership."""
        try:
            if self._node is not None:
                self._put(StopRequested())
                if not await wait_for_event(self._idle, _STOP_TIMEOUT_S):
                    log.debug("the other nodes did not hear that this node stops")
        finally:
            self._pause()
            for future in self._responses.values():
                future.cancel()

    def why_unavailable(self) -> Finding:
        """A warning that the cluster has no leader."""
        text = "the cluster has no leader, so roles cannot move"
        remedy = "start a majority of its voters, and let the peer port through between them"
        return warning("cluster", text, remedy)

    # Requests

    async def _set(self, key: str, value: str, expected: Mapping[str, str] | None) -> bool:
        """Send a request, and again while it is refused."""
        deadline = uptime() + _REQUEST_TIMEOUT_S
        digest = "" if expected is None else settings_digest(expected)
        while (response := await self._ask(key, value, digest, deadline)).status == "refused":
            if response.is_conflict:
                return False
            await asyncio.sleep(_RETRY_S)
            if uptime() >= deadline:
                raise Unavailable("the cluster has no leader; nothing was changed")
        if response.status == "full":
            raise UsageError(
                f"there is no room for the setting {key}: a cluster has at most {MAX_SETTINGS}, of "
                f"together {MAX_SETTINGS_BYTES >> 10} KiB; remove one by setting it to nothing"
            )
        if response.status != "done":
            raise Unavailable(f"no answer from the leader: {key} may be set or not; ask again")
        return True

    async def _ask(self, key: str, value: str, digest: str, deadline: float) -> Response:
        """Send one request, and wait for its outcome."""
        number = next(self._numbers)
        future = asyncio.get_running_loop().create_future()
        self._responses[number] = future
        self._put(Request(number, key, value, digest))
        try:
            async with asyncio.timeout(deadline - uptime()):
                response: Response = await future
        except TimeoutError:
            return Response(number, "unknown")
        finally:
            del self._responses[number]
        return response

    # Events

    def _on_connection_event(self, event: Event) -> None:
        if isinstance(event, PeerLost):
            self._on_lost(event.node)
        self._put(event)

    def _pause(self) -> None:
        self._idle.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _resume(self) -> None:
        self._publish_status()
        self._idle.set()
        self._put()

    def _put(self, *events: Event) -> None:
        """Queue events. Handle the queue until an event needs the disk, then set the timer."""
        self._inbox += events
        node = self._node
        if node is None or not self._idle.is_set():
            return
        if (members := self._members()) is not self._known_members:
            self._known_members = members
            self._inbox.appendleft(MembersChanged(members))
        while self._inbox:
            try:
                effects = node.handle(self._inbox.popleft(), uptime(), self._grace.seconds())
                if PersistentState in map(type, effects):
                    self._pause()
                    self._tasks.spawn(self._persist(effects), name="raft write", essential=True)
                    return
                self._perform_all(effects)
            except Exception as error:  # noqa: BLE001 - `_recover` logs it
                self._pause()
                self._tasks.spawn(self._recover(error), name="raft recovery", essential=True)
                return
            self._publish_status()
        if self._timer is None or node.due != self._timer_due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_due = node.due
            self._timer = asyncio.get_running_loop().call_later(node.due - uptime(), self._on_timer)

    def _on_timer(self) -> None:
        if uptime() - self._timer_due > _TIMING.heartbeat_s:
            # This process was stalled. The event loop reads the sockets before the next timer.
            self._timer = asyncio.get_running_loop().call_later(0, self._tick)
        else:
            self._tick()

    def _tick(self) -> None:
        self._timer = None
        self._put(Ticked())

    async def _persist(self, effects: Sequence[Effect]) -> None:
        """Perform effects of which some write to the disk, then resume."""
        try:
            for effect in effects:
                if isinstance(effect, PersistentState):
                    await self._storage.persist(effect)
                else:
                    self._perform(effect)
        except Exception as error:  # noqa: BLE001 - `_recover` logs it
            await self._recover(error)
        else:
            self._resume()

    def _perform_all(self, effects: Sequence[Effect]) -> None:
        """Perform effects that write nothing. Messages for the same node share one TCP segment."""
        batches: dict[tuple[NodeId, Address | None], list[Message]] = {}
        for effect in effects:
            if isinstance(effect, SendMessage):
                batches.setdefault((effect.target, effect.address), []).append(effect.message)
            else:
                self._perform(effect)
        for (target, address), messages in batches.items():
            self._connections.send(target, address, *messages)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case SendMessage(target, address, message):
                self._connections.send(target, address, message)
            case Response(number):
                if (future := self._responses.get(number)) is not None and not future.done():
                    future.set_result(effect)
            case LogMessage(text):
                log.info("%s", text)

    def _publish_status(self) -> None:
        """Publish the node's state. Call it only after all effects of an event are performed."""
        assert self._node is not None
        client = self._node.client
        self._held = client.held(uptime())
        view = client.view
        leader = client.leader
        held = self._held_epochs()
        if self._published == (view, leader, held):
            return
        self._published = (view, leader, held)
        status = LeaseStatus(
            is_available=leader is not None and view is not None,
            leases=view.state.leases if view else (),
            settings=view.state.settings if view and self._has_settings else {},
            held=held,
            leader=leader.node if leader else None,
            term=view.term if view else 0,
            voters=tuple(each.node for each in view.configuration.voters) if view else (),
        )
        self._publish(status)

    # Failures

    async def _recover(self, error: Exception) -> None:
        """Stop the node, and restore it from disk once the disk can be written.

        State that was not persisted is lost. A log that causes repeated failures is set aside.
        """
        self._failures = [at for at in self._failures if at > uptime() - _FAILURES_WITHIN_S]
        if isinstance(error, Unavailable):
            log.error("%s; this node does not vote, lead or hold leases until then", error)
        else:
            log.error("consensus failed; it starts again", exc_info=error)
            self._failures.append(uptime())
        self._node = None
        self._held = {}
        term = self.state.term
        self._publish(LeaseStatus(term=term, last_error=str(error) or type(error).__name__))
        for number in self._responses:
            self._perform(Response(number, "unknown"))
        while True:
            await asyncio.sleep(_DISK_RETRY_S)
            self._inbox.clear()
            try:
                if len(self._failures) >= _MAX_FAILURES:
                    await self._storage.set_aside(f"the log makes this node fail: {error}")
                    self._failures.clear()
                if not isinstance(error, DatabaseFull):
                    await self._storage.open()
                await self._storage.probe()
                await self._restore()
                break
            except (Unavailable, StartError) as failure:
                self._publish(LeaseStatus(term=term, last_error=str(failure)))
        log.info("the disk works again: this node votes")
        self._resume()

    async def _restore(self) -> None:
        stored = await self._storage.load() or PersistentState(new_member(self._node_id, self._rng))
        created_ms = max(0, time.time_ns() // 1_000_000)
        self._node = RaftNode(
            stored,
            self._address,
            _TIMING,
            self._rng,
            created_ms=created_ms,
            now=uptime(),
            has_settings=self._has_settings,
        )
        self._known_members = ()
        self._published = None
