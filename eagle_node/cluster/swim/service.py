"""SWIM on a real network: members, changes, join, leave; log lines and metrics."""

from __future__ import annotations

import asyncio
import logging
import random
from asyncio import StreamReader, StreamWriter
from collections.abc import Callable, Collection, Mapping
from functools import cache
from pathlib import Path
from types import MappingProxyType
from typing import Self, assert_never

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.swim.members import (
    MAX_STARTS,
    START_SHIFT,
    Alone,
    Change,
    ClusterFound,
    DuplicateId,
    MemberGone,
    MemberJoined,
    MemberUpdated,
)
from eagle_node.cluster.swim.messages import (
    Alive,
    Member,
    MemberState,
    NodeMetadata,
    Packet,
    PingReq,
    PushPull,
    RawId,
    canonical,
    decode,
    encode,
)
from eagle_node.cluster.swim.node import (
    CheckProcess,
    ConnectionRefused,
    Effect,
    Event,
    JoinAddressesSet,
    LeaveRequested,
    MetadataSet,
    Notify,
    PacketArrived,
    PushPullArrived,
    PushPullFailed,
    SendDatagram,
    StartPushPull,
    SwimNode,
    TimerExpired,
)
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.cluster.swim.transport import (
    Endpoint,
    PacketCipher,
    RejectedPacket,
    RejectReason,
    answer,
    dial,
)
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Malformed, StartError, Unavailable
from eagle_node.common.files import write_atomically
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, peer_address
from eagle_node.common.tasks import Clock, TaskSet, monotonic
from eagle_node.common.values import NodeId
from eagle_node.security.cluster_key import KeyRing

log = logging.getLogger(__name__)


def next_incarnation(path: Path) -> int:
    """The first incarnation of this process. It is greater than any of an earlier process.

    The start counter is written before it is used. A damaged file counts as zero; the node then
    learns its old incarnation from other members and refutes it.
    """
    try:
        text = path.read_text(encoding="ascii").strip()
    except (FileNotFoundError, UnicodeDecodeError):
        text = ""
    except OSError as error:
        raise StartError(f"cannot read {path}: {error.strerror}") from error
    starts = int(text) % MAX_STARTS + 1 if text.isdecimal() and len(text) < 20 else 1
    try:
        write_atomically(path, f"{starts}\n".encode(), is_durable=True)
    except OSError as error:
        raise StartError(f"cannot write {path}: {error.strerror}") from error
    return starts << START_SHIFT


class JoinFailure(Struct, frozen=True):
    """Why a join address failed."""

    reason: str
    remedy: str
    is_foreign: bool = True
    """Whether something answered that does not belong to this cluster."""


_START = "start a node there, let its gossip port through (UDP and TCP), or correct --join"
_FOREIGN = {
    RejectReason.GARBAGE: JoinFailure(
        "something that is not an eagle-node", "correct address and port"
    ),
    RejectReason.VERSION: JoinFailure(
        "a node of another release, with another gossip protocol, or no node at all",
        "run the same release on all nodes",
    ),
    RejectReason.CLUSTER: JoinFailure(
        "a node of a cluster with another name", "give all nodes the same --cluster"
    ),
    RejectReason.KEY: JoinFailure(
        "a node with another cluster key", "give all nodes the same --cluster-key-file"
    ),
    RejectReason.CLEAR: JoinFailure(
        "a node without a cluster key", "give it this node's --cluster-key-file"
    ),
    RejectReason.SEALED: JoinFailure(
        "a node with a cluster key", "give this node the same --cluster-key-file"
    ),
    RejectReason.FORGED: JoinFailure(
        "a message that was altered, or whose sender does not have the cluster key",
        "give all nodes the same --cluster-key-file",
    ),
    RejectReason.MALFORMED: JoinFailure(
        "a message of this cluster that cannot be read", "run the same release on all nodes"
    ),
}

_MAX_LISTED = 3
"""Addresses that a log line names."""


class MembershipLog:
    """Log lines and metrics of gossip. Each kind of rejected message is logged once."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._byte_counter = cache(metrics.gossip_bytes.labels)
        self._logged: set[RejectReason] = set()
        self._alone = False
        self._join_addresses: frozenset[Address] = frozenset()
        self.join_failures: dict[Address, JoinFailure] = {}
        """The join addresses whose last dial failed."""

    def set_join_addresses(self, addresses: frozenset[Address]) -> None:
        """Replace the join addresses."""
        self._join_addresses = addresses
        self.join_failures = {at: why for at, why in self.join_failures.items() if at in addresses}

    def count_bytes(self, transport: str, direction: str, count: int) -> None:
        """Count sent or received bytes."""
        self._byte_counter(transport, direction).inc(count)

    def ignored(self, reason: RejectReason, source: Address) -> None:
        """Count a rejected message."""
        self._metrics.gossip_rejected.labels(reason).inc()
        if reason not in self._logged:
            self._logged.add(reason)
            foreign = _FOREIGN[reason]
            log.warning("ignoring gossip from %s: %s; %s", source, foreign.reason, foreign.remedy)

    def dialled(self, address: Address, error: RejectedPacket | Unavailable | None) -> None:
        """Record the result of a dial."""
        match error:
            case None:
                self.join_failures.pop(address, None)
                return
            case RejectedPacket():
                self.ignored(error.reason, address)
                why = _FOREIGN[error.reason]
            case _:
                log.debug("no member answers at %s: %s", address, error)
                why = JoinFailure(str(error), _START, is_foreign=False)
        if address in self._join_addresses:
            self.join_failures[address] = why

    def set_gauges(self, health: int, live: int, suspects: int) -> None:
        """Set the local health multiplier and the member counts. ``live`` includes the suspects."""
        self._metrics.gossip_health.set(health)
        self._metrics.members.labels("suspect").set(suspects)
        self._metrics.members.labels("alive").set(live - suspects)

    def joined(self, count: int) -> None:
        """Log the size of the cluster that this node has joined."""
        log.info("%d other nodes are in the cluster", count)

    def changed(self, change: Change, *, level: int = logging.INFO) -> None:
        """Log a change. ``level`` applies to the lines about joins."""
        match change:
            case MemberJoined(member):
                log.log(level, "%s joined", _named(member), extra=_HAS_EVENT)
            case MemberUpdated(member, before):
                if member.state is not before.state:
                    state = member.state.name.lower()
                    log.debug("%s is %s", _named(member), state)
            case MemberGone(member):
                self._gone(member)
            case DuplicateId(node_id, ours, theirs):
                log.error(
                    "node id %s is used here at %s and also at %s: was the data directory copied? "
                    "Stop one of them and remove node-id from its data directory",
                    node_id,
                    ours,
                    theirs,
                )
            case Alone(addresses):
                self._alone = True
                silent = [each for each in self.join_failures.items() if each[0] in addresses]
                join_failures = ", ".join(
                    f"{address} ({why.reason})" for address, why in silent[:_MAX_LISTED]
                )
                log.warning("alone: no other node answers at %s; still trying", join_failures)
            case ClusterFound(member):
                if self._alone:
                    log.info("found the cluster: %s answers", _named(member))
                self._alone = False
            case _:
                assert_never(change)

    def _gone(self, member: Member) -> None:
        if member.state is MemberState.LEFT:
            log.info("%s left", _named(member), extra=_HAS_EVENT)
        else:
            self._metrics.member_deaths.inc()
            text = "%s failed: it does not answer any more"
            log.warning(text, _named(member), extra=_HAS_EVENT)


def _named(member: Member) -> str:
    """A member in a log line: its name or short id, and its IP address."""
    return f"{member.meta.name or member.node_id[:8]} ({member.address.host})"


_HAS_EVENT = {"has_event": True}
"""Marks the log lines for which the control API has its own event."""
_DATAGRAM = b"datagram"
_LEAVE_ROUNDS = 4
"""Gossip intervals that a leaving node waits. Each reaches `SwimTiming.gossip_fanout` members."""
_MAX_CONNECTIONS = 64
"""Concurrent incoming push-pulls."""
_MAX_LARGE = 4
"""Large push-pulls that are received concurrently."""
_MERGE_BATCH = 25
"""Members that are merged in one step of the event loop: a few milliseconds, with callbacks."""
_MAX_LOGGED_JOINS = 100
"""A node that joins a larger cluster logs only the number of members."""
_CHECK_TIMEOUT_S = 1.0
"""Timeout of the TCP connection that checks a member's process."""
_LATE_S = 0.01
"""If a timer is later than this, acks may have arrived since the socket was last read."""
_FLAG = "--gossip-port"


class Membership:
    """This node's membership in the cluster, as an async context manager.

    ``host`` is the IP address at which others reach it; ``listen`` may have port 0. ``incarnation``
    comes from `next_incarnation`. Callbacks in ``on_change`` are called in the loop, in order.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: str,
        listen: Address,
        meta: NodeMetadata,
        cluster: str,
        keys: KeyRing | None,
        metrics: Metrics,
        incarnation: int = 0,
        timing: SwimTiming | None = None,
        clock: Clock = monotonic,
    ) -> None:
        self._node_id = node_id
        self._host = host
        self._listen = listen
        self._meta = meta
        self._incarnation = incarnation
        self._timing = timing or SwimTiming()
        self._clock = clock
        self.metrics = metrics
        self._cipher = PacketCipher(cluster, keys)
        self._log = MembershipLog(metrics)
        self._tasks = TaskSet()
        self._dialling: set[Address] = set()
        self._connections = 0
        self._large = asyncio.Semaphore(_MAX_LARGE)
        self._timer: asyncio.TimerHandle | None = None
        self._open = True
        self._gauges = (0, 0, 0)
        self._timer_due = 0.0
        self._view: Mapping[NodeId, Member] | None = None
        self.on_change: list[Callable[[Change], None]] = []

    async def __aenter__(self) -> Self:
        """Listen; `StartError` when the port is taken."""
        self._endpoint = Endpoint(self._listen, flag=_FLAG)
        rng = random.SystemRandom()
        own = Member(
            id=RawId(bytes.fromhex(self._node_id)),
            address=canonical(Address(self._host, self._endpoint.address.port)),
            incarnation=self._incarnation,
            meta=self._meta,
        )
        self._swim = SwimNode(
            own,
            timing=self._timing,
            rng=random.Random(rng.getrandbits(256)),
            instance=rng.getrandbits(64),
            now=self._clock(),
        )
        self._server = await asyncio.start_server(self._accepted, sock=self._endpoint.listener)
        self._endpoint.start(self._datagram)
        self._set_timer()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._open = False
        if self._timer is not None:
            self._timer.cancel()
        self._server.close()
        self._endpoint.close()
        await self._tasks.cancel()

    @property
    def address(self) -> Address:
        """The advertised gossip address."""
        return self._swim.own.address

    @property
    def own(self) -> Member:
        """This node's own entry."""
        return self._swim.own

    def members(self) -> Mapping[NodeId, Member]:
        """The nodes that are alive or suspect, this one among them: a snapshot."""
        if self._view is None:
            members = self._swim.members().values()
            self._view = MappingProxyType({e.node_id: e for e in members if e.state.live})
        return self._view

    def member(self, node_id: NodeId) -> Member | None:
        """A node that is a member or was one within the last day."""
        try:
            return self._swim.member(RawId(bytes.fromhex(node_id)))
        except ValueError:
            return None

    @property
    def is_alone(self) -> bool:
        """Whether no other node is alive."""
        return not self._swim.live_count

    @property
    def is_unreachable(self) -> bool:
        """Whether other members keep suspecting this node."""
        return self._swim.is_unreachable(self._clock())

    def departed(self) -> Mapping[NodeId, Member]:
        """The nodes that died or left within the last day."""
        members = self._swim.members().values()
        return {each.node_id: each for each in members if not each.state.live}

    @property
    def join_failures(self) -> Mapping[Address, JoinFailure]:
        """The join addresses whose last dial failed, with the reason."""
        return MappingProxyType(self._log.join_failures)

    def join(self, addresses: Collection[Address]) -> None:
        """Replace the join addresses. They are dialled until they answer.

        Hosts may be names. The list may contain this node's own address.
        """
        self._log.set_join_addresses(frozenset(addresses))
        self._handle(JoinAddressesSet(frozenset(addresses)))

    def update(self, meta: NodeMetadata) -> None:
        """Gossip new metadata of this node."""
        self._handle(MetadataSet(meta))

    def use_keys(self, keys: KeyRing | None) -> None:
        """Encrypt with the first of ``keys`` from now on, and decrypt with any of them."""
        self._cipher.use(keys)

    async def leave(self) -> None:
        """Leave the cluster; returns after the update has been gossiped."""
        self._handle(LeaveRequested())
        if len(self.members()) > 0:
            await asyncio.sleep(_LEAVE_ROUNDS * self._timing.gossip_interval_s)

    # Events and effects

    def _handle(self, event: Event, *, level: int = logging.INFO) -> None:
        """Handle an event. ``level`` applies to the log lines about joins."""
        effects = self._swim.handle(event, self._clock())
        self._view = None
        for effect in effects:
            self._perform(effect, level)
        swim = self._swim
        gauges = swim.health, swim.live_count + swim.own.state.live, swim.suspect_count
        if gauges != self._gauges:
            self._gauges = gauges
            self._log.set_gauges(*gauges)
        self._set_timer()

    def _perform(self, effect: Effect, level: int) -> None:
        match effect:
            case SendDatagram(to, packet):
                sealed = self._cipher.seal(encode(packet), _DATAGRAM)
                if self._endpoint.send(to, sealed):
                    self._log.count_bytes("udp", "sent", len(sealed))
            case StartPushPull(address, is_full):
                if address not in self._dialling:
                    self._dialling.add(address)
                    request = self._swim.push_pull_request(is_full=is_full)
                    self._tasks.spawn(
                        self._dial(address, request), name=f"push-pull with {address}"
                    )
            case CheckProcess(member):
                self._tasks.spawn(
                    self._check_process(member), name=f"process check at {member.address}"
                )
            case Notify(change):
                self._log.changed(change, level=level)
                for callback in tuple(self.on_change):
                    callback(change)
            case _:
                assert_never(effect)

    def _set_timer(self) -> None:
        """Set the timer to the node's next deadline."""
        due = self._swim.due
        if not self._open or (self._timer is not None and due == self._timer_due):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        delay_s = max(0.0, due - self._clock())
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._clock() - self._timer_due > _LATE_S:
            self._endpoint.drain()
        if self._swim.due <= self._clock():
            self._handle(TimerExpired())
        else:
            self._set_timer()

    # Network

    def _datagram(self, data: bytes, source: Address) -> None:
        try:
            packet = decode(self._cipher.open(data, _DATAGRAM), Packet)
        except RejectedPacket as error:
            self._log.ignored(error.reason, source)
        except Malformed:
            self._log.ignored(RejectReason.MALFORMED, source)
        else:
            self._log.count_bytes("udp", "received", len(data))
            self._handle(PacketArrived(self._filter_packet(packet), source))

    async def _dial(self, address: Address, request: PushPull) -> None:
        try:
            reply = await dial(address, request, self._cipher, self._count_stream)
        except (RejectedPacket, Unavailable) as error:
            self._log.dialled(address, error)
            self._handle(PushPullFailed(address))
        else:
            self._log.dialled(address, None)
            await self._merge(reply, address)
        finally:
            self._dialling.discard(address)

    async def _check_process(self, member: Member) -> None:
        """Report a refused connection. Success proves nothing: the process may be paused."""
        address = member.address
        try:
            async with asyncio.timeout(_CHECK_TIMEOUT_S):
                _, writer = await asyncio.open_connection(address.host, address.port)
        except ConnectionRefusedError:
            self._handle(ConnectionRefused(member))
        except (OSError, TimeoutError) as error:
            log.debug("no answer from %s: %s", address, error)
        else:
            writer.close()

    def _accepted(self, reader: StreamReader, writer: StreamWriter) -> None:
        source = peer_address(writer.get_extra_info("peername"))
        if source is None or self._connections >= _MAX_CONNECTIONS or not self._open:
            writer.close()
            return
        self._connections += 1
        self._tasks.spawn(self._serve(reader, writer, source), name=f"push-pull from {source}")

    async def _serve(self, reader: StreamReader, writer: StreamWriter, source: Address) -> None:
        try:
            await answer(
                reader, writer, self._cipher, self._count_stream, self._on_push_pull, self._large
            )
        except RejectedPacket as error:
            self._log.ignored(error.reason, source)
        except Unavailable as error:
            log.debug("%s from %s", error, source)
        finally:
            self._connections -= 1
            writer.close()

    async def _on_push_pull(self, push_pull: PushPull) -> PushPull:
        await self._merge(push_pull, None)
        return self._swim.push_pull_reply(push_pull)

    async def _merge(self, push_pull: PushPull, dialled: Address | None) -> None:
        """Merge a push-pull in batches, and yield to the event loop between them."""
        is_joining = not self._swim.live_count
        in_parts = is_joining and len(push_pull.members) > _MAX_LOGGED_JOINS
        level = logging.DEBUG if in_parts else logging.INFO
        for start in range(0, max(1, len(push_pull.members)), _MERGE_BATCH):
            part = replace(push_pull, members=push_pull.members[start : start + _MERGE_BATCH])
            event = PushPullArrived(self._filter_push_pull(part), dialled, is_joining)
            self._handle(event, level=level)
            await asyncio.sleep(0)
        if in_parts:
            self._log.joined(self._swim.live_count)

    def _filter_push_pull(self, push_pull: PushPull) -> PushPull:
        """Remove the members at addresses that this node must not dial."""
        members = tuple(each for each in push_pull.members if self._may_dial(each.address))
        return replace(push_pull, members=members)

    def _filter_packet(self, packet: Packet) -> Packet:
        """Remove the updates and the ping-req with addresses that this node must not dial."""
        if not packet.updates and not isinstance(packet.message, PingReq):
            return packet
        updates = tuple(
            each
            for each in packet.updates
            if not isinstance(each, Alive) or self._may_dial(each.member.address)
        )
        message = packet.message
        if isinstance(message, PingReq) and not self._may_dial(message.address):
            message = None
        return replace(packet, message=message, updates=updates)

    def _may_dial(self, address: Address) -> bool:
        return is_peer(address.host, self._host)

    def _count_stream(self, direction: str, count: int) -> None:
        self._log.count_bytes("tcp", direction, count)
