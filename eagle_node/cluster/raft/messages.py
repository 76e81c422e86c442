"""The structs that nodes store and send, encoded as MessagePack.

The types contain the bounds, so a parsed value is valid. A frame is a 4-byte big-endian length and
a message. Unknown messages are skipped. An unknown `Command` is not: all voters must apply it.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Mapping
from contextlib import suppress
from random import Random
from typing import Annotated, Any, Literal, NewType

import msgspec
from msgspec import Meta

from eagle_node.common.errors import Malformed
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.common.wire import Versions, is_unknown_kind

HEADER = 4
MAX_FRAME = 1 << 20
"""Bytes that a frame may have; a full snapshot has less."""
MAX_TEXT = 1024
Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Seconds = Annotated[float, Meta(ge=0, le=1e9)]
Text = Annotated[str, Meta(max_length=MAX_TEXT)]
MemberId = NewType("MemberId", str)
"""A node id, a dash, and 8 random hex digits that change with each new log.

A node that lost its log must not vote under its old id, because it may have voted already.
"""
NodeName = Annotated[NodeId, Meta(pattern=r"^[0-9a-f]{1,32}\Z")]
MemberName = Annotated[MemberId, Meta(pattern=r"^[0-9a-f]{1,32}-[0-9a-f]{0,8}\Z")]


class Record(msgspec.Struct, frozen=True, array_like=True):
    """Encoded as an array. New fields come last, with a default; older nodes ignore them."""


class Tagged(Record, frozen=True, tag=True):
    """A variant of a union. Its class name is encoded first."""


def new_member(node: NodeId, rng: Random) -> MemberId:
    """A fresh member id, for a node that starts with an empty log."""
    return MemberId(f"{node}-{rng.getrandbits(32):08x}")


def node_of(member: MemberId) -> NodeId:
    """The node id in a member id: the part before the dash."""
    return NodeId(member.rpartition("-")[0])


class Voter(Record, frozen=True):
    """A raft member and the address of its peer port."""

    member: MemberName
    host: Text
    port: Count

    @property
    def node(self) -> NodeId:
        """The node that runs this member."""
        return node_of(self.member)

    @property
    def address(self) -> Address:
        """The address of its peer port."""
        return Address(self.host, self.port)


class Configuration(Record, frozen=True):
    """The voters and the learners (Raft, section 6; thesis, 4.2.1)."""

    voters: tuple[Voter, ...] = ()
    learners: tuple[Voter, ...] = ()

    @property
    def voting(self) -> frozenset[MemberId]:
        """The ids of the voters; learners are left out."""
        return frozenset(voter.member for voter in self.voters)

    def find(self, member: MemberId | None) -> Voter | None:
        """The voter or learner with this id."""
        return next((each for each in self.voters + self.learners if each.member == member), None)


class Noop(Tagged, frozen=True):
    """A new leader's first entry: with it the entries of former terms commit (Raft, 5.4.2, 8)."""


class ChangeVoters(Tagged, frozen=True):
    """A new configuration. It takes effect as soon as it is in the log (Raft, section 6)."""

    configuration: Configuration


class GrantLease(Tagged, frozen=True):
    """Gives a lease to a node, provided that its epoch is still the expected one."""

    lease: Text
    holder: NodeName
    expected: Count


class RevokeLease(Tagged, frozen=True):
    """Takes a lease from its holder, provided that its epoch is still the expected one."""

    lease: Text
    expected: Count


class SetSetting(Tagged, frozen=True):
    """Sets a cluster setting; an empty value removes it."""

    key: Text
    value: Text


Command = Noop | ChangeVoters | GrantLease | RevokeLease | SetSetting


class Entry(Record, frozen=True):
    """A command in the log, with the term of the leader that appended it (Raft, section 5.3)."""

    index: Count
    term: Count
    command: Command


class LeaseRecord(Record, frozen=True):
    """The holder of a lease. ``epoch`` is a fencing token that grows with each grant."""

    name: Text
    holder: NodeName | None
    epoch: Count


class ClusterState(Record, frozen=True):
    """The state of the replicated state machine."""

    leases: tuple[LeaseRecord, ...] = ()
    """By name, each name once."""
    settings: dict[Text, Text] = {}
    epoch: Count = 0
    """The highest epoch of any lease so far."""

    def lease(self, name: str) -> LeaseRecord:
        """The record of a lease; an empty record if it was never granted."""
        empty = LeaseRecord(name=name, holder=None, epoch=0)
        return next((each for each in self.leases if each.name == name), empty)


class Snapshot(Record, frozen=True):
    """The state after the entry ``index`` of ``term``, in place of all entries up to it."""

    index: Count = 0
    term: Count = 0
    configuration: Configuration = Configuration()
    state: ClusterState = ClusterState()


class ClusterId(Record, frozen=True):
    """Identifies a cluster, and decides which of two clusters survives a merge.

    The higher rank wins, then the older cluster. ``created_ms`` is wall-clock time. A wrong clock
    only changes the winner.
    """

    cluster: Text
    """32 random hex digits."""
    created_ms: Count
    rank: Count = 0
    """The bit length of the commit index. It only grows, and changes rarely."""

    def outranks(self, other: ClusterId) -> bool:
        """Whether this cluster survives a merge with another one."""
        mine = (-self.rank, self.created_ms, self.cluster)
        return mine < (-other.rank, other.created_ms, other.cluster)


class PersistentState(Record, frozen=True):
    """What a node keeps on disk (Raft, figure 2). It is small, so it is written as a whole."""

    member: MemberName
    cluster_id: ClusterId | None = None
    """None if the node has no log."""
    term: Count = 0
    vote: MemberName | None = None
    snapshot: Snapshot = Snapshot()
    entries: tuple[Entry, ...] = ()


class RequestVote(Tagged, frozen=True):
    """Raft's RequestVote (figure 2)."""

    term: Count
    last_index: Count
    last_term: Count
    pre: bool = False
    """A pre-vote: it only asks whether a vote in ``term`` would be granted (thesis, 9.6)."""
    transfer: bool = False
    """A leadership transfer: voters need not wait for the election timeout (thesis, 3.10)."""


class VoteReply(Tagged, frozen=True):
    """The answer to a request for a vote, or with ``pre`` for a pre-vote (thesis, 9.6)."""

    term: Count
    granted: bool
    pre: bool
    silence_s: Seconds
    """Since the voter last heard from a leader, or started. It bounds that leader's leases."""


class Append(Tagged, frozen=True):
    """Raft's AppendEntries (figure 2); without entries, a heartbeat."""

    term: Count
    prev_index: Count
    prev_term: Count
    entries: tuple[Entry, ...]
    commit: Count
    round: Count
    """Number of the leader's last broadcast; its echo proves leadership since then."""
    is_idle: bool = False
    """Whether the next broadcast may come after ``idle_broadcast_s``, not ``heartbeat_s``."""


class AppendReply(Tagged, frozen=True):
    """The answer to `Append` and `InstallSnapshot`."""

    term: Count
    round: Count
    success: bool
    index: Count
    """On success, the last index at which the logs match. On failure, the first index of the
    conflicting term, or the index after the log (5.3)."""
    conflict_term: Count = 0
    """0 if the log is too short."""
    accepts_idle: bool = False
    """Whether the sender understands `Append.is_idle`. Release 0.2.0 does not."""


class InstallSnapshot(Tagged, frozen=True):
    """Raft's InstallSnapshot (section 7), in one piece: the state is a few kilobytes."""

    term: Count
    snapshot: Snapshot
    round: Count


class TimeoutNow(Tagged, frozen=True):
    """The leader asks its successor to start an election at once (thesis, 3.10)."""

    term: Count


RaftMessage = RequestVote | VoteReply | Append | AppendReply | InstallSnapshot | TimeoutNow


class Envelope(Tagged, frozen=True):
    """A raft message between two members of one cluster."""

    cluster_id: ClusterId
    sender: MemberName
    target: MemberName
    body: RaftMessage
    grace_s: Seconds = 0.0
    """The sender's `Grace`. Its next message may be so much later."""


class ClusterView(Tagged, frozen=True):
    """The cluster as its leader sees it."""

    cluster_id: ClusterId
    leader: Voter
    term: Count
    version: Count
    """Index of the last entry that is in it."""
    configuration: Configuration
    state: ClusterState


class ViewDelta(Tagged, frozen=True):
    """A new view for a node that has the one of version ``base``. Other nodes ignore it."""

    base: Count
    view: ClusterView
    """Its state has only the settings that were written since. A removed one is empty."""


class Heartbeat(Tagged, frozen=True):
    """A node's periodic message to the leader. It renews the node's leases."""

    cluster_id: ClusterId | None
    """The cluster that it follows; the leader of another one answers without leases."""
    me: Voter
    session: Count
    """Random for each process, so that replies to an earlier process are ignored."""
    sequence: Count
    version: Count
    """The version of the sender's view."""
    leaving: bool
    """It is about to stop, and holds no lease any more."""
    grace_s: Seconds = 0.0
    """As in `Envelope`."""
    accepts_delta: bool = False
    """Whether the sender has a view, and understands `ViewDelta`. Release 0.3.0 does not."""


class HeartbeatReply(Tagged, frozen=True):
    """The node's leases. They count from the time when it sent the heartbeat.

    The leader replies after a quorum has confirmed its leadership since the heartbeat arrived, or
    since shortly before. Then ``lease_s`` is so much shorter.
    """

    session: Count
    sequence: Count
    epochs: dict[Text, Count]
    """By lease."""
    lease_s: Seconds
    view: ClusterView | None
    """None if the node's view is current."""


class LeaderProbe(Tagged, frozen=True):
    """A leader asks a member that does not follow it which cluster it is in."""

    cluster_id: ClusterId
    leader: Voter


class NotLeader(Tagged, frozen=True):
    """A redirect to the leader. It is also the reply to a `LeaderProbe`."""

    cluster_id: ClusterId | None
    leader: Voter | None
    """None when it knows of no leader that is alive."""


class Request(Tagged, frozen=True):
    """A write of a setting, for the leader."""

    number: Count
    key: Text
    value: Text
    expected: Text = ""
    """The `settings_digest` that the cluster must have; empty: any."""


def settings_digest(settings: Mapping[str, str]) -> str:
    """A SHA-256 of all settings, in hex. Their order does not count."""
    return hashlib.sha256(msgspec.msgpack.encode(sorted(settings.items()))).hexdigest()


class Response(Tagged, frozen=True):
    """The outcome of a `Request`."""

    number: Count
    status: Literal["done", "refused", "full", "unknown"]
    """``refused``: not carried out, and it will not be; ``full``: there is no room for the
    setting; ``unknown``: perhaps done."""
    is_conflict: bool = False
    """Whether it was refused because the settings are not the expected ones."""


Message = (
    Envelope
    | ClusterView
    | ViewDelta
    | Heartbeat
    | HeartbeatReply
    | LeaderProbe
    | NotLeader
    | Request
    | Response
)


class Hello(Record, frozen=True):
    """The first frame of either end of a connection."""

    versions: Versions
    name: Text
    """The configured cluster name."""
    node: NodeName


def frame(message: Message | Hello) -> bytes:
    """``message`` with its length before it.

    Raises `Malformed` if it is longer than `MAX_FRAME`.
    """
    body = msgspec.msgpack.encode(message)
    if len(body) > MAX_FRAME:
        raise Malformed(f"a {type(message).__name__} of {len(body)} bytes is too long to send")
    return len(body).to_bytes(HEADER) + body


def frame_length(header: bytes) -> int:
    """The length of the body that follows; raises `Malformed` if it is out of range."""
    length = int.from_bytes(header)
    if len(header) != HEADER or not 0 < length <= MAX_FRAME:
        raise Malformed(f"a frame of {length} bytes")
    return length


def parse(body: bytes, kind: Any) -> Any:
    """A struct of the given type, or one of a union of them; raises `Malformed`."""
    try:
        return _decoder(kind).decode(body)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Malformed(f"not a {getattr(kind, '__name__', 'message')}: {error}") from error


class _RawEnvelope(Record, frozen=True, tag="Envelope"):
    cluster_id: msgspec.Raw
    sender: msgspec.Raw
    target: msgspec.Raw
    body: msgspec.Raw


def parse_message(body: bytes) -> Message | None:
    """The message in a frame; None for one that only newer nodes know. Raises `Malformed`."""
    try:
        message: Message = parse(body, Message)
    except Malformed:
        if is_unknown_kind(body, Message):
            return None
        with suppress(Malformed):
            if is_unknown_kind(parse(body, _RawEnvelope).body, RaftMessage):
                return None
        raise
    return message


@functools.cache
def _decoder(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(kind)
