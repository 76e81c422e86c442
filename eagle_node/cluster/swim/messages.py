"""Members, their metadata, and SWIM's messages as MessagePack. No I/O, no encryption.

A `Packet` is the content of a datagram. A `PushPull` is what each side sends over TCP. Structs are
encoded as arrays. New fields come last, with a default; older nodes ignore them, and do not pass
them on. Messages and updates with an unknown tag are skipped.
"""

from __future__ import annotations

import enum
import socket
from contextlib import suppress
from typing import Annotated, ClassVar, NewType

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import force_setattr

from eagle_node.common.errors import Malformed, UsageError
from eagle_node.common.net import Address
from eagle_node.common.text import printable
from eagle_node.common.values import NodeId
from eagle_node.common.wire import FIRST, Versions, is_unknown_kind

MAX_META = 512
"""Bytes of an encoded `NodeMetadata`. Two members with this much fit into a datagram."""
MAX_ACCUSERS = 4
"""The first accuser and three confirmations (Lifeguard, section 4.B: K = 3)."""
MAX_MEMBERS = 10_000
"""Known members, including dead ones. It bounds the memory that forged members can use."""
MAX_DATAGRAM = 1400
"""Bytes of UDP payload: fits an Ethernet MTU within tunnels (VXLAN, WireGuard)."""
MAX_PUSH_PULL = 8 << 20
"""Bytes of one side of a push-pull: ten thousand members with the largest metadata."""
MAX_INCARNATION = 1 << 62
"""Restarts and refutations never reach this. A higher incarnation could not be refuted."""
BUCKETS = 256
"""Parts of the member list that have a checksum each. The last byte of an id is its bucket."""

RawId = NewType("RawId", bytes)
"""A `NodeId` as 16 bytes, the form that gossip uses."""
CheckedId = Annotated[RawId, Meta(min_length=16, max_length=16)]
Incarnation = Annotated[int, Meta(ge=0, le=MAX_INCARNATION)]
Checksum = Annotated[int, Meta(ge=0, lt=1 << 32)]
Port = Annotated[int, Meta(ge=0, le=65535)]
Text = Annotated[str, Meta(max_length=255)]
Roles = tuple[Annotated[str, Meta(pattern=r"\A[a-z-]{1,32}\Z")], ...]
encode = msgspec.msgpack.encode


def decode[T](data: bytes, kind: type[T]) -> T:
    """Decode a message of type ``kind``; raises `Malformed`."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, RecursionError, UsageError) as error:
        raise Malformed(str(error)) from error


def canonical(address: Address) -> Address:
    """``address`` in its usual spelling; `ValueError` unless it is an IP address and a port."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        host = socket.inet_ntop(family, socket.inet_pton(family, address.host))
    except OSError as error:
        raise ValueError(f"{address.host[:50]!r} is not an IP address") from error
    if not 0 < address.port < 1 << 16:
        raise ValueError(f"{address.port} is not a port")
    return Address(host, address.port)


class NodeMetadata(Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """Roles and location of a member; raises `UsageError` above `MAX_META` bytes.

    Each change is gossiped to all members.
    """

    roles: Roles = ()
    """Roles that it holds now."""
    excluded_roles: Roles = ()
    """Roles that it cannot run, or must not be given."""
    fixed_roles: Roles = ()
    """Roles that its flags give it. They need no lease."""
    uses_raft: bool = False
    """False: its leases are in etcd."""
    zone: Text = ""
    rack: Text = ""
    name: Text = ""
    """The display name. It need not be unique."""
    version: Text = ""
    upload_rate: Annotated[int, Meta(ge=0, le=1 << 60)] = 0
    """Bytes/s that it can or may send; 0 is unknown."""
    vip: Text = ""
    """The configured virtual IP; empty while its link is down or the address cannot be added."""
    impairments: Roles = ()
    """`Fitness.recent`. Unknown names are ignored."""
    lasting_impairments: Roles = ()
    """`Fitness.lasting`."""
    wire_versions: Versions = FIRST

    def __post_init__(self) -> None:
        if not "".join((self.zone, self.rack, self.name, self.version, self.vip)).isprintable():
            for name in ("zone", "rack", "name", "version", "vip"):
                force_setattr(self, name, printable(getattr(self, name)))
        if (size := len(encode(self))) > MAX_META:
            raise UsageError(
                f"a node's metadata has {size} bytes, at most {MAX_META} can be sent; shorten "
                "--name, --zone or --rack"
            )


class MemberState(enum.IntEnum):
    """The state of a member. At the same incarnation the greater state wins."""

    ALIVE = 0
    SUSPECT = 1
    """It did not answer a probe, and has some seconds to refute the suspicion."""
    DEAD = 2
    LEFT = 3
    """It has left, and is not dialled again."""

    @property
    def live(self) -> bool:
        """Whether it counts as a member: suspects do."""
        return self < MemberState.DEAD


class Member(Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """One entry of the member list."""

    id: CheckedId
    address: Address
    """IP and peer port, for datagrams and for connections."""
    state: MemberState = MemberState.ALIVE
    incarnation: Incarnation = 0
    """It grows with each refutation and metadata change. Only the member itself raises it."""
    meta: NodeMetadata = NodeMetadata()

    def __post_init__(self) -> None:
        force_setattr(self, "address", canonical(self.address))

    @property
    def node_id(self) -> NodeId:
        """The id in hex, the form that other packages use."""
        return NodeId(self.id.hex())

    @property
    def precedence(self) -> tuple[int, int]:
        """The greater value is the newer state (SWIM, section 4.2).

        Unlike in the paper, a later incarnation overrides a death. So a paused or partitioned node
        can return under the same id.
        """
        return self.incarnation, self.state


class Alive(Struct, frozen=True, array_like=True, tag=1):
    """A member is alive, with this address and metadata."""

    state: ClassVar = MemberState.ALIVE
    member: Member

    def __post_init__(self) -> None:
        if self.member.state is not MemberState.ALIVE:
            raise ValueError("an alive update has another state")

    @property
    def id(self) -> RawId:
        """The member that this update is about, as in the other updates."""
        return self.member.id

    @property
    def incarnation(self) -> int:
        """That member's incarnation, as in the other updates."""
        return self.member.incarnation


class Suspect(Struct, frozen=True, array_like=True, tag=2):
    """Probes of a member have failed."""

    state: ClassVar = MemberState.SUSPECT
    id: CheckedId
    incarnation: Incarnation
    accusers: Annotated[tuple[CheckedId, ...], Meta(min_length=1, max_length=MAX_ACCUSERS)]
    """The members whose own probes failed."""


class Dead(Struct, frozen=True, array_like=True, tag=3):
    """A suspect did not refute in time."""

    state: ClassVar = MemberState.DEAD
    id: CheckedId
    incarnation: Incarnation


class Left(Struct, frozen=True, array_like=True, tag=4):
    """A member has left."""

    state: ClassVar = MemberState.LEFT
    id: CheckedId
    incarnation: Incarnation


Update = Alive | Suspect | Dead | Left


class Ping(Struct, frozen=True, array_like=True, tag=1):
    """A probe. Another node at the address of ``target`` does not answer it."""

    nonce: int
    target: CheckedId


class PingReq(Struct, frozen=True, array_like=True, tag=2):
    """A request to ping ``target`` on behalf of the sender."""

    nonce: int
    target: CheckedId
    address: Address

    def __post_init__(self) -> None:
        force_setattr(self, "address", canonical(self.address))


class Ack(Struct, frozen=True, array_like=True, tag=3):
    """The target of the probe ``nonce`` is alive."""

    nonce: int


class Nack(Struct, frozen=True, array_like=True, tag=4):
    """A helper got no ack from the target of the probe ``nonce``."""

    nonce: int


Message = Ping | PingReq | Ack | Nack


class Packet(Struct, frozen=True, array_like=True):
    """The content of one datagram."""

    sender: CheckedId
    message: Message | None
    """None: it carries updates only."""
    updates: tuple[Update, ...] = ()


class _RawPacket(Struct, array_like=True):
    sender: msgspec.Raw
    message: msgspec.Raw
    updates: Annotated[tuple[msgspec.Raw, ...], Meta(max_length=MAX_DATAGRAM // 2)] = ()


def decode_packet(data: bytes) -> Packet:
    """The packet without the parts that only newer nodes know; raises `Malformed`."""
    with suppress(Malformed):
        return decode(data, Packet)
    raw = decode(data, _RawPacket)
    message = None if is_unknown_kind(raw.message, Message) else raw.message
    updates = [each for each in raw.updates if not is_unknown_kind(each, Update)]
    return decode(encode([raw.sender, message, updates]), Packet)


class PushPull(Struct, frozen=True, array_like=True):
    """One side of a push-pull."""

    sender: CheckedId
    instance: int
    """Random for each process. It distinguishes a node that dials itself from a duplicate id."""
    members: Annotated[tuple[Member, ...], Meta(max_length=MAX_MEMBERS + 1)]
    checksums: Annotated[tuple[Checksum, ...], Meta(max_length=BUCKETS)] = ()
    """One per bucket of the sender's member list. The reply omits the buckets that are equal."""
