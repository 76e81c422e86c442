"""SWIM on a real network: members, changes, join, leave; log lines and metrics."""

from __future__ import annotations

import asyncio
import errno
import logging
import random
import secrets
import socket
from asyncio import StreamReader, StreamWriter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Self

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.fitness import Grace
from eagle_node.cluster.swim.members import Change, MemberGone, MemberJoined
from eagle_node.cluster.swim.messages import (
    Alive,
    Member,
    MemberState,
    NodeMetadata,
    Packet,
    PingReq,
    PushPull,
    RawId,
    decode_packet,
    encode,
)
from eagle_node.cluster.swim.node import (
    MAX_STARTS,
    START_SHIFT,
    CheckProcess,
    DuplicateId,
    Effect,
    SendDatagram,
    StartPushPull,
    SwimNode,
)
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.cluster.swim.transport import (
    Endpoint,
    OtherVersions,
    PacketCipher,
    RejectedPacket,
    RejectReason,
    answer,
    dial,
)
from eagle_node.common import clock, ticks
from eagle_node.common.accepted import unproven
from eagle_node.common.budget import Claim
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Malformed, StartError, Unavailable
from eagle_node.common.files import set_aside, write_atomically
from eagle_node.common.listener import PeerListener
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, detached, peer_address
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import NodeId
from eagle_node.common.wire import IncompatibleNodes, mismatch, upgrade_advice
from eagle_node.security.cluster_key import KeyRing

log = logging.getLogger(__name__)
_TIMING = SwimTiming()
_DATAGRAM = b"datagram"
_LEAVE_ROUNDS = 4
"""Gossip intervals that a leaving node waits. Each reaches `SwimTiming.gossip_fanout` members."""
_MERGE_BATCH = 25
"""Members that are merged in one step of the event loop: a few milliseconds, with callbacks."""
_MAX_LOGGED_JOINS = 100
"""A node that joins a larger cluster logs only the number of members."""
_MAX_LOGGED_ADDRESSES = 3
_CHECK_TIMEOUT_S = 1.0
"""Timeout of the TCP connection that checks a member's process."""
MAX_CHECKS = 64
"""Concurrent checks of processes. A dead member that is not checked times out as a suspect."""
_LATE_S = 0.01
"""If a timer is later than this, acks may have arrived since the socket was last read."""
_HAS_EVENT = {"has_event": True}
"""Marks the log lines for which the control API has its own event."""

_SAME_KEY = "give all nodes the same --cluster-key-file"
_REJECTIONS: Mapping[RejectReason, tuple[str, str]] = {
    "garbage": (
        "something that is not an eagle-node, or one before 0.2.0",
        "correct address and port, or upgrade it",
    ),
    "cluster": ("a node of a cluster with another name", "give all nodes the same --cluster"),
    "key": (
        "a node with another cluster key",
        f"{_SAME_KEY}; after a missed rotation: eagle-node join --force ADDRESS TOKEN",
    ),
    "clear": ("a node without a cluster key", "give it this node's --cluster-key-file"),
    "sealed": ("a node with a cluster key", "give this node the same --cluster-key-file"),
    "forged": (
        "a message that was altered, or whose sender does not have the cluster key",
        _SAME_KEY,
    ),
    "malformed": (
        "a message of this cluster that cannot be read",
        "run the same release on all nodes",
    ),
}
"""What has sent a rejected message, and the remedy."""


class JoinFailure(Struct, frozen=True):
    """Why a join address failed."""

    reason: str
    remedy: str
    is_foreign: bool = True
    """Whether something answered that does not belong to this cluster."""


def _explained(error: RejectedPacket) -> JoinFailure:
    if isinstance(error, OtherVersions):
        theirs = error.versions
        return JoinFailure(f"a node that {mismatch(theirs)}", upgrade_advice(theirs))
    return JoinFailure(*_REJECTIONS[error.reason])


def next_incarnation(path: Path) -> int:
    """The first incarnation of this process. It is greater than any of an earlier process.

    The start counter is written before it is used. A damaged file counts as zero; the node then
    learns its old incarnation from other members and refutes it. It does the same after a start
    that a full disk has not counted. Raises `StartError` for other errors of the file.
    """
    try:
        text = path.read_text(encoding="ascii", errors="replace").strip()
        if not text.isdecimal() or len(text) >= 20:
            set_aside(path, "it holds no number")
            text = "0"
    except FileNotFoundError:
        text = "0"
    except OSError as error:
        raise StartError(f"cannot read {path}: {error.strerror}") from error
    starts = int(text) % MAX_STARTS + 1
    try:
        write_atomically(path, f"{starts}\n".encode(), is_durable=True)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise StartError(f"cannot write {path}: {error.strerror}") from error
    return starts << START_SHIFT


class Membership:
    """This node's membership in the cluster, as an async context manager.

    ``host`` is the IP address at which others reach ``listener``. ``incarnation`` comes from
    `next_incarnation`. Callbacks in ``on_change`` are called in the loop, in order.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: str,
        listener: PeerListener,
        meta: NodeMetadata,
        cluster: str,
        keys: KeyRing | None,
        metrics: Metrics,
        incarnation: int = 0,
    ) -> None:
        self._endpoint = Endpoint(listener, self._on_datagram, self._on_connection)
        own = Member(
            id=RawId(bytes.fromhex(node_id)),
            address=Address(host, listener.address.port),
            incarnation=incarnation,
            meta=meta,
        )
        self.address = own.address
        """The advertised address."""
        self.metrics = metrics
        self.on_change: list[Callable[[Change], None]] = []
        self.join_failures: dict[Address, JoinFailure] = {}
        """The join addresses whose last dial failed, unless a member has joined there since."""
        self.duplicates: set[Address] = set()
        """Where other processes with this node's id have answered."""
        self.on_duplicate: list[Callable[[], None]] = []
        """Called when ``duplicates`` has grown."""
        self._swim = SwimNode(
            own, timing=_TIMING, rng=random.Random(), instance=secrets.randbits(64), now=ticks.now()
        )
        self._grace = Grace()
        self._cipher = PacketCipher(cluster, keys)
        self._tasks = TaskSet()
        self._dialling: set[Address] = set()
        self._checking: set[Member] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._is_closed = False
        self._members: Mapping[NodeId, Member] = {}
        self._members_at: tuple[int, Member] | None = None
        """The revision of the other members in that snapshot, and this node's entry."""
        self._gauges = (0, 0, 0)
        self._bytes = cache(metrics.gossip_bytes.labels)
        self._logged_reasons: set[RejectReason] = set()
        self._is_logged_alone = False
        self.incompatible = IncompatibleNodes("the node at {} cannot be a member")

    async def __aenter__(self) -> Self:
        self._endpoint.start()
        self._set_timer()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._endpoint.stop()
        await self._tasks.cancel()

    @property
    def own(self) -> Member:
        """This node's own entry."""
        return self._swim.own

    @property
    def is_alone(self) -> bool:
        """Whether no other node is alive."""
        return not self._swim.others.live

    @property
    def is_unreachable(self) -> bool:
        """Whether other members keep suspecting this node."""
        return self._swim.is_unreachable(ticks.now())

    def silent_addresses(self) -> set[Address]:
        """The members, live or dead, that have answered none of the latest probes."""
        return self._swim.silent_addresses(ticks.now())

    async def is_foreign(self, address: Address) -> bool:
        """Whether the node at ``address`` rejects a push-pull. No member list changes."""
        request = replace(self._swim.push_pull_request(is_full=False), members=())
        try:
            await dial(address, request, self._cipher, self._count_tcp)
        except RejectedPacket:
            return True
        except Unavailable as error:
            log.debug("no member answers at %s: %s", address, error)
        return False

    def members(self) -> Mapping[NodeId, Member]:
        """The nodes that are alive or suspect, this one among them: a snapshot."""
        current = self._swim.others.revision, self._swim.own
        if self._members_at != current:
            self._members_at = current
            known = self._swim.members().values()
            self._members = {each.node_id: each for each in known if each.state.live}
        return self._members

    def departed(self) -> Mapping[NodeId, Member]:
        """The nodes that died or left within the last day, and were the last at their address."""
        departed = self._swim.others.departed()
        return {each.node_id: each for each in departed if each.address != self.address}

    def member(self, node_id: NodeId) -> Member | None:
        """A node that is a member or was one within the last day."""
        try:
            return self._swim.member(RawId(bytes.fromhex(node_id)))
        except ValueError:
            return None

    def join(self, addresses: Collection[Address]) -> None:
        """Replace the join addresses. They are dialled until they answer.

        Hosts may be names. The list may contain this node's own address.
        """
        for address in self.join_failures.keys() - addresses:
            del self.join_failures[address]
        self._swim.set_join_addresses(frozenset(addresses), ticks.now())
        self._perform()

    def update(self, meta: NodeMetadata) -> None:
        """Gossip new metadata of this node."""
        self._swim.set_metadata(meta, ticks.now())
        self._perform()

    def check_process(self, node_id: NodeId) -> None:
        """Find out now whether a member's process has ended, without waiting for a probe."""
        member = self.member(node_id)
        if member is not None and member.state.live and not self._is_closed:
            self._perform([CheckProcess(member)])

    def use_keys(self, keys: KeyRing | None) -> None:
        """Encrypt with the first of ``keys`` from now on, and decrypt with any of them."""
        self._cipher.use(keys)

    async def leave(self) -> None:
        """Leave the cluster; returns after the update has been gossiped."""
        self._swim.leave(ticks.now())
        self._perform()
        if not self.is_alone:
            await asyncio.sleep(_LEAVE_ROUNDS * _TIMING.gossip_interval_s)

    def _perform(self, effects: Iterable[Effect] = (), level: int = logging.INFO) -> None:
        """Follow a change of the node. ``level`` applies to the log lines about joins."""
        swim = self._swim
        for effect in effects:
            match effect:
                case SendDatagram(to, packet):
                    sealed = self._cipher.seal(encode(packet), _DATAGRAM)
                    if self._endpoint.send(to, sealed):
                        self._bytes("udp", "sent").inc(len(sealed))
                case StartPushPull(address, is_full):
                    if address not in self._dialling:
                        self._dialling.add(address)
                        work = self._dial(address, swim.push_pull_request(is_full=is_full))
                        self._tasks.spawn(work, name=f"push-pull with {address}")
                case CheckProcess(member):
                    if member not in self._checking and len(self._checking) < MAX_CHECKS:
                        self._checking.add(member)
                        work = self._check_process(member)
                        self._tasks.spawn(work, name=f"process check at {member.address}")
                case DuplicateId(address):
                    self.duplicates.add(address)
                    log.warning(
                        "node id %s is used here at %s and also at %s: was the data directory "
                        "copied? One of them takes a new id",
                        swim.own.node_id,
                        self.address,
                        address,
                    )
                    for notify in self.on_duplicate:
                        notify()
                case change:
                    if isinstance(change, MemberJoined):
                        self.join_failures.pop(change.member.address, None)
                    self._log_change(change, level)
                    for callback in tuple(self.on_change):
                        callback(change)
        suspects = len(swim.others.suspicions)
        live = len(swim.others.live) + swim.own.state.live
        health = swim.health if swim.others.live else 0  # only an answered probe lowers the score
        if self._gauges != (health, suspects, live):
            self._gauges = health, suspects, live
            self.metrics.gossip_health.set(health)
            self.metrics.members.labels("suspect").set(suspects)
            self.metrics.members.labels("alive").set(live - suspects)
        self._set_timer()

    def _set_timer(self) -> None:
        """Set the timer to the node's next deadline."""
        due = self._swim.due
        if self._is_closed or (self._timer is not None and due == self._timer_due):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        self._timer = asyncio.get_running_loop().call_later(due - ticks.now(), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._swim.set_grace(self._grace.seconds())
        if ticks.now() - self._timer_due > _LATE_S:
            self._endpoint.drain()
        self._perform(self._swim.tick(ticks.now()))

    def _on_datagram(self, data: bytes, source: Address) -> None:
        try:
            packet = decode_packet(self._cipher.open(data, _DATAGRAM))
        except RejectedPacket as error:
            self._reject(error, source)
        except Malformed:
            self._reject(RejectedPacket("malformed"), source)
        else:
            self._bytes("udp", "received").inc(len(data))
            self._perform(self._swim.receive(self._filtered(packet), source, ticks.now()))

    def _filtered(self, packet: Packet) -> Packet:
        """``packet`` without the updates and the ping-req whose addresses must not be dialled."""
        if isinstance(packet.message, PingReq) and not self._may_dial(packet.message.address):
            packet = replace(packet, message=None)
        if not packet.updates:
            return packet
        updates = tuple(
            each
            for each in packet.updates
            if not isinstance(each, Alive) or self._may_dial(each.member.address)
        )
        return replace(packet, updates=updates)

    def _may_dial(self, address: Address) -> bool:
        return is_peer(address.host, self.address.host)

    async def _dial(self, address: Address, request: PushPull) -> None:
        try:
            reply = await dial(address, request, self._cipher, self._count_tcp)
        except RejectedPacket as error:
            self._reject(error, address)
            self._dial_failed(address, _explained(error))
        except Unavailable as error:
            log.debug("no member answers at %s: %s", address, error)
            remedy = (
                "start a node there, let its peer port through (TCP and UDP), or correct --join"
            )
            self._dial_failed(address, JoinFailure(str(error), remedy, is_foreign=False))
        else:
            self.join_failures.pop(address, None)
            await self._merge(reply, address)
        finally:
            self._dialling.discard(address)

    async def _check_process(self, member: Member) -> None:
        """Report a refused connection. Success proves nothing: the process may be paused."""
        try:
            async with clock.timeout(_CHECK_TIMEOUT_S):
                _, writer = await asyncio.open_connection(member.address.host, member.address.port)
        except ConnectionRefusedError:
            self._perform(self._swim.connection_refused(member, ticks.now()))
        except OSError as error:
            log.debug("no answer from %s: %s", member.address, error)
        else:
            writer.close()
        finally:
            self._checking.discard(member)

    async def _on_connection(self, connection: socket.socket) -> None:
        async with unproven(connection, speaks_first=False) as claim:
            reader, writer = await asyncio.open_connection(sock=detached(connection))
            with closing(writer):
                source = peer_address(writer.get_extra_info("peername"))
                if source is not None and not self._is_closed:
                    serving = self._serve(reader, writer, source, claim)
                    await self._tasks.spawn(serving, name=f"push-pull from {source}")

    async def _serve(
        self, reader: StreamReader, writer: StreamWriter, source: Address, claim: Claim
    ) -> None:
        async def reply(request: PushPull) -> PushPull:
            await self._merge(request, None)
            return self._swim.push_pull_reply(request)

        try:
            await answer(reader, writer, self._cipher, self._count_tcp, reply, claim)
        except RejectedPacket as error:
            self._reject(error, source)
        except Unavailable as error:
            log.debug("%s from %s", error, source)

    async def _merge(self, push_pull: PushPull, dialled: Address | None) -> None:
        """Merge a push-pull in batches, and yield to the event loop between them."""
        is_joining = self.is_alone
        members = push_pull.members
        is_quiet = is_joining and len(members) > _MAX_LOGGED_JOINS
        for start in range(0, max(1, len(members)), _MERGE_BATCH):
            some = members[start : start + _MERGE_BATCH]
            batch = replace(push_pull, members=tuple(m for m in some if self._may_dial(m.address)))
            effects = self._swim.merge(batch, dialled, ticks.now(), is_joining=is_joining)
            self._perform(effects, logging.DEBUG if is_quiet else logging.INFO)
            await asyncio.sleep(0)
        if is_quiet:
            log.info("%d other nodes are in the cluster", len(self._swim.others.live))

    # Log lines and metrics

    def _count_tcp(self, direction: str, count: int) -> None:
        self._bytes("tcp", direction).inc(count)

    def _reject(self, error: RejectedPacket, source: Address) -> None:
        """Count a rejected message. Each reason is logged once."""
        self.metrics.gossip_rejected.labels(error.reason).inc()
        if isinstance(error, OtherVersions):
            self.incompatible.add(source.host, error.versions)
        if error.reason not in self._logged_reasons:
            self._logged_reasons.add(error.reason)
            why = _explained(error)
            log.warning("ignoring gossip from %s: %s; %s", source, why.reason, why.remedy)

    def _dial_failed(self, address: Address, failure: JoinFailure) -> None:
        if address not in self._swim.join_addresses:
            return
        self.join_failures[address] = failure
        pending = (self._dialling & self._swim.join_addresses) - self.join_failures.keys()
        if self.is_alone and not pending and not self._is_logged_alone:
            self._is_logged_alone = True
            failures = islice(self.join_failures.items(), _MAX_LOGGED_ADDRESSES)
            listed = ", ".join(f"{at} ({why.reason})" for at, why in failures)
            log.warning("alone: no other node answers at %s; still trying", listed)

    def _log_change(self, change: Change, level: int) -> None:
        member = change.member
        name = f"{member.meta.name or member.node_id[:8]} ({member.address.host})"
        if isinstance(change, MemberJoined):
            log.log(level, "%s joined", name, extra=_HAS_EVENT)
            if self._is_logged_alone:
                self._is_logged_alone = False
                log.info("found the cluster: %s answers", name)
        elif not isinstance(change, MemberGone):
            if member.state is not change.before.state:
                log.debug("%s is %s", name, member.state.name.lower())
        elif member.state is MemberState.LEFT:
            log.info("%s left", name, extra=_HAS_EVENT)
        else:
            self.metrics.member_deaths.inc()
            log.warning("%s failed: it does not answer any more", name, extra=_HAS_EVENT)
