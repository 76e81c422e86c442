"""The I/O around `RaftNode`: timers, connections and storage."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import socket
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Self, assert_never

from eagle_node.cluster.lease_store import (
    Candidate,
    LeaseStatus,
    LeaseStore,
    RoleCounts,
    uptime,
)
from eagle_node.cluster.raft.connections import RaftConnections
from eagle_node.cluster.raft.events import (
    Effect,
    Event,
    LogMessage,
    MembersChanged,
    PeerLost,
    Received,
    SendMessage,
    StopRequested,
    Ticked,
)
from eagle_node.cluster.raft.log import MAX_SETTINGS, MAX_SETTINGS_BYTES, Persist
from eagle_node.cluster.raft.messages import (
    ClusterView,
    Identity,
    MemberId,
    Message,
    PersistentState,
    Request,
    Response,
    Snapshot,
    node_of,
)
from eagle_node.cluster.raft.node import RaftNode
from eagle_node.cluster.raft.storage import RaftStorage
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.errors import Finding, NoSpace, StartError, Unavailable, UsageError, warning
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, TaskSet
from eagle_node.common.values import NodeId
from eagle_node.security.certificates import NodeIdentity

log = logging.getLogger(__name__)

_DISK_RETRY_S = 1.0
"""Interval of the checks whether the disk can be written again."""
_FAILURES_WITHIN_S = 60.0
_MAX_FAILURES = 5
"""After this many failures within that time, the log counts as damaged."""
_REQUEST_TIMEOUT_S = 10.0
_RETRY_S = 0.1


class RaftLeases(LeaseStore):
    """Leases and settings in the built-in raft.

    ``members`` includes this node. It is called for each event, and must return the same object
    until the members change. ``listener`` is closed on exit.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        cluster: str,
        listener: socket.socket,
        address: Address,
        path: Path | None,
        members: Callable[[], tuple[Candidate, ...]],
        trust: NodeIdentity | None = None,
        timing: RaftTiming | None = None,
        wanted: RoleCounts | None = None,
        clock: Clock = uptime,
    ) -> None:
        super().__init__(clock)
        self._node_id = node_id
        self._address = address
        self._members = members
        self._timing = timing or RaftTiming()
        self._wanted = wanted or RoleCounts()
        self._rng = random.SystemRandom()
        self._storage = RaftStorage(path, node_id)
        self._connections = RaftConnections(
            node_id=node_id,
            cluster=cluster,
            listener=listener,
            host=address.host,
            trust=trust,
            clock=clock,
            received=self._on_message,
            lost=lambda node: self._put(PeerLost(node=node)),
        )
        self._node: RaftNode | None = None
        self._inbox: deque[Event] = deque()
        self._idle = asyncio.Event()
        """Set while events can be handled: the node runs and does not wait for the disk."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._status_inputs: object = None
        """The inputs of the last `LeaseStatus`."""
        self._asked: dict[int, asyncio.Future[Response]] = {}
        self._numbers = itertools.count(self._rng.getrandbits(40))
        """The start is random, so that responses to an earlier process match no request."""
        self._known: tuple[Candidate, ...] = ()
        self._tasks = TaskSet()
        self._stack = AsyncExitStack()
        self._failures: list[float] = []
        """The times of recent unexpected exceptions."""

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._storage)
            self._node = await self._restored()
            await stack.enter_async_context(self._connections)
            await stack.enter_async_context(self._tasks)
            stack.callback(self._pause)
            self._resume()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        """Release the leases, transfer leadership, and stop."""
        try:
            if self._node is not None:
                self._put(StopRequested())
                async with asyncio.timeout(1.0):
                    await self._idle.wait()
        except TimeoutError:
            log.debug("the other nodes did not hear that this node stops")
        finally:
            await self._stack.aclose()
            for future in self._asked.values():
                future.cancel()

    def why_unavailable(self) -> Finding:
        text = "the cluster has no leader, so roles cannot move"
        remedy = "start a majority of its voters, and let the raft port through between them"
        return warning("cluster", text, remedy)

    # Requests

    async def _set(self, key: str, value: str) -> None:
        answer = await self._ask(key, value)
        if answer.status == "full":
            raise UsageError(
                f"there is no room for the setting {key}: a cluster has at most {MAX_SETTINGS}, of "
                f"together {MAX_SETTINGS_BYTES >> 10} KiB; remove one by setting it to nothing"
            )
        if answer.status != "done":
            raise Unavailable(f"no answer from the leader: {key} may be set or not; ask again")

    async def current(self) -> ClusterView:
        """A linearizable read: the view contains every write that finished before the call."""
        answer = await self._ask("", "")
        if answer.view is None:
            raise Unavailable("no answer from the leader; ask again")
        return answer.view

    # Event handling

    async def _ask(self, key: str, value: str) -> Response:
        deadline = self._clock() + _REQUEST_TIMEOUT_S
        while True:
            number = next(self._numbers)
            future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
            self._asked[number] = future
            self._put(Request(number=number, key=key, value=value))
            try:
                async with asyncio.timeout(deadline - self._clock()):
                    answer = await future
            except TimeoutError:
                return Response(number=number, status="unknown", view=None)
            finally:
                self._asked.pop(number, None)
            if answer.status != "refused" and (key or answer.view is not None):
                return answer
            if self._clock() + _RETRY_S >= deadline:
                raise Unavailable("the cluster has no leader; nothing was changed")
            await asyncio.sleep(_RETRY_S)

    def _on_message(self, sender: NodeId, message: Message) -> None:
        self._put(Received(sender=sender, message=message))

    def _put(self, event: Event) -> None:
        self._inbox.append(event)
        self._handle_inbox()

    def _pause(self) -> None:
        self._idle.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _resume(self) -> None:
        self._idle.set()
        self._handle_inbox()

    def _handle_inbox(self) -> None:
        """Handle the queued events until one needs the disk, then set the timer."""
        node = self._node
        if node is None or not self._idle.is_set():
            return
        if (members := self._members()) is not self._known:
            self._known = members
            self._inbox.appendleft(MembersChanged(members=members))
        while self._inbox:
            try:
                effects = node.handle(self._inbox.popleft(), self._clock())
                if Persist in map(type, effects):
                    self._pause()
                    self._tasks.spawn(self._persist(effects), name="raft write", essential=True)
                    return
                for effect in effects:
                    self._perform(effect)
            except Exception as error:  # noqa: BLE001 - `_recover` logs it
                self._pause()
                self._tasks.spawn(self._recover(error), name="raft recovery", essential=True)
                return
            self._publish_status()
        if self._timer is None or node.due != self._timer_due:
            self._set_timer(node.due)

    def _set_timer(self, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        self._timer = asyncio.get_running_loop().call_later(due - self._clock(), self._on_timer)

    def _on_timer(self) -> None:
        if self._clock() - self._timer_due > self._timing.heartbeat_s:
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
                if isinstance(effect, Persist):
                    await self._storage.persist(effect)
                else:
                    self._perform(effect)
        except Exception as error:  # noqa: BLE001 - `_recover` logs it
            await self._recover(error)
        else:
            self._publish_status()
            self._resume()

    def _perform(self, effect: Effect) -> None:
        assert not isinstance(effect, Persist)
        match effect:
            case SendMessage():
                self._connections.send(effect.target, effect.address, effect.message)
            case Response():
                future = self._asked.get(effect.number)
                if future is not None and not future.done():
                    future.set_result(effect)
            case LogMessage():
                log.info("%s", effect.text)
            case _:
                assert_never(effect)

    async def _recover(self, error: Exception) -> None:
        """Stop the node, and restore it from disk once the disk can be written.

        State that was not persisted is lost. A log that causes repeated failures is set aside.
        """
        if isinstance(error, NoSpace | Unavailable):
            log.error("%s; this node does not vote, lead or hold leases until then", error)
        else:
            log.error("consensus failed; it starts again", exc_info=error)
        self._node, self.last_error = None, str(error) or type(error).__name__
        now = self._clock()
        self._failures = [each for each in self._failures if each > now - _FAILURES_WITHIN_S]
        if not isinstance(error, Unavailable):
            self._failures.append(now)
        for number, future in list(self._asked.items()):
            if not future.done():
                future.set_result(Response(number=number, status="unknown", view=None))
        self._publish_status()
        while True:
            await asyncio.sleep(_DISK_RETRY_S)
            self._inbox.clear()
            try:
                if len(self._failures) >= _MAX_FAILURES:
                    await self._storage.reopen(aside=f"the log makes this node fail: {error}")
                    self._failures.clear()
                elif not isinstance(error, NoSpace):
                    await self._storage.reopen()
                await self._storage.probe()
                self._node = await self._restored()
            except (Unavailable, StartError) as failure:
                self.last_error = str(failure)
                continue
            break
        self._known, self.last_error = (), ""
        log.info("the disk works again: this node votes")
        self._resume()

    async def _restored(self) -> RaftNode:
        stored = await self._storage.load()
        if stored is None:
            member = MemberId(f"{self._node_id}-{self._rng.getrandbits(32):08x}")
            identity, durable = Identity(member=member), PersistentState()
            await self._storage.persist(Persist(identity=identity, snapshot=Snapshot()))
        else:
            identity, durable = stored.identity, stored.durable
        return RaftNode(
            identity=identity,
            durable=durable,
            address=self._address,
            created_ms=max(0, time.time_ns() // 1_000_000),
            timing=self._timing,
            wanted=self._wanted,
            rng=self._rng,
            now=self._clock(),
        )

    def _status(self) -> LeaseStatus:
        node = self._node
        view = node.view if node is not None else None
        leader = node.leader if node is not None else None
        return LeaseStatus(
            is_available=leader is not None,
            cluster_id=view.cluster_id if view is not None else None,
            leader=node_of(leader.member) if leader is not None else None,
            term=view.term if view is not None else 0,
            voters=tuple(node_of(each.member) for each in view.voters) if view else (),
            leases=view.leases if view is not None else (),
            settings={each.key: each.value for each in view.settings} if view else {},
            held={name: each.epoch for name, each in self._held.items()},
        )

    def _publish_status(self) -> None:
        """Publish the node's state. Call it only after all effects of an event are performed."""
        node = self._node
        self._held = node.held(self._clock()) if node is not None else {}
        epochs = [(each.lease, each.epoch) for each in self._held.values()]
        observed = node and (node.view, node.leader, epochs)
        if observed != self._status_inputs or node is None:
            self._status_inputs = observed
            super()._publish_status()
