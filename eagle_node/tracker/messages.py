"""The JSON messages between nodes and trackers: `encode` writes a message, `decode` checks it.

Unknown fields, of newer nodes, are ignored; new fields need a default. Sets of segment numbers are
bytes, most significant bit first, spare bits zero (BEP 3).
"""

from __future__ import annotations

import ipaddress
import re
import socket
import zlib
from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import force_setattr

from eagle_node.common import json
from eagle_node.common.buffers import MAX_BATCH
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Malformed
from eagle_node.common.layout import MAX_SIZE, segment_count
from eagle_node.common.net import Address
from eagle_node.common.values import Digest, NodeId
from eagle_node.security.trust import from_anybody

MAX_BODY = 8 << 20
"""Bytes that a message may have."""
LONG_POLL_S = 8.0
"""How long a request waits for a plan to change; below the timeouts of HTTP proxies."""
MAX_INTERVAL_S = 3600.0
MAX_BLOBS = 8192
"""Blobs that a tracker stores for one node."""
MAX_PEERS = 8
"""Peers of a stripe in a plan."""
MAX_STRIPES = 8
MAX_MEASURED = 8
MAX_UNREACHABLE = 16
MAX_TRACKERS = 32
MAX_SUMMARY = 1024
"""Characters of a node's summary."""
MAX_COUNTED = 256
"""Blobs of an image whose holders are counted."""
LAG_SHARE = 0.4
"""A child lags below this share of what it should get. Each of two children may get only half."""

Text = Annotated[str, Meta(max_length=255)]
CheckedNodeId = Annotated[NodeId, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
CheckedDigest = Annotated[Digest, Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]
Port = Annotated[int, Meta(ge=1, le=65535)]
OptionalPort = Annotated[int, Meta(ge=0, le=65535)]
BatchSize = Annotated[int, Meta(ge=0, le=MAX_BATCH)]
Size = Annotated[int, Meta(ge=0, le=MAX_SIZE)]
"""Bytes of a blob, or a number of its segments: bounds the layout that the tracker computes."""
Rate = Annotated[int, Meta(ge=0, le=1 << 60)]
Checksum = Annotated[int, Meta(ge=0, lt=1 << 32)]
Seconds = Annotated[float, Meta(ge=0, lt=1e9)]
_IPV6 = re.compile(r"[0-9a-fA-F:.]{2,45}(%[\w.-]{1,15})?", re.ASCII)
"""`ipaddress` takes any text as the zone of an address (RFC 4007)."""
encode = msgspec.json.encode


def decode[T](body: bytes, kind: type[T]) -> T:
    """The ``kind`` of message that ``body`` is, its texts made printable, or `Malformed`."""
    if len(body) > MAX_BODY:
        raise Malformed(f"body: longer than {MAX_BODY} bytes")
    try:
        return json.decode(body, kind)
    except ValueError as error:
        raise Malformed(str(error)) from error


@from_anybody("node_id", "host", "port", "torrent_port")
class PeerAddress(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Where a peer listens."""

    node_id: CheckedNodeId
    host: str
    """IP address, canonical text."""
    port: Port
    """Its peer port."""
    torrent_port: OptionalPort = 0
    """0 unless it runs BitTorrent."""

    def __post_init__(self) -> None:
        force_setattr(self, "host", canonical_ip(self.host))

    @property
    def address(self) -> Address:
        """Its host and peer port."""
        return Address(self.host, self.port)


@from_anybody("node_id", "host", "port", "zone", "rack", "group", "upload_rate", "seeder")
class NodeInfo(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A node as it describes itself."""

    node_id: CheckedNodeId
    host: str
    """IP address, canonical text."""
    port: Port
    """Its peer port."""
    zone: Text = ""
    rack: Text = ""
    group: Text = ""
    upload_rate: Rate = 0
    """Bytes/s that it can or may send; 0 is unknown."""
    seeder: bool = False
    """Whether it downloads from registries for the other nodes."""
    torrent_port: OptionalPort = 0
    """0 unless it runs BitTorrent."""

    def __post_init__(self) -> None:
        force_setattr(self, "host", canonical_ip(self.host))

    @property
    def address(self) -> Address:
        """Its host and peer port."""
        return Address(self.host, self.port)

    def may_dial(self, peer: PeerAddress) -> bool:
        """Whether ``peer`` is another node, at an address where a node can be.

        Another id at this node's own address is a former one of this host.
        """
        is_self = peer.node_id == self.node_id or peer.address == self.address
        return not is_self and is_peer(peer.host, self.host)


class HeldBlob(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What a node has of one blob."""

    digest: Annotated[Digest, Meta(min_length=71, max_length=71)]
    size: Size
    segments: bytes | None = None
    """None: all of it, verified; else a bitmap of verified segments."""
    from_registry: bool = False
    """It gets the rest from the blob's origin, not from other nodes."""

    def __post_init__(self) -> None:
        if self.segments is not None and not fits(self.segments, segment_count(self.size)):
            raise ValueError(f"`segments` is not a bitmap for a blob of {self.size} bytes")


class UnreachablePeer(Struct, frozen=True, kw_only=True):
    """A peer that refuses connections: its process has ended, or its host."""

    node_id: CheckedNodeId
    ago_s: Seconds = 0.0
    """Seconds since the failure. A later call of the peer cancels the report."""


class PlanRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node is about to download a blob, or (again) wants another parent."""

    node: NodeInfo
    digest: CheckedDigest
    size: Size
    stalled: tuple[CheckedNodeId, ...] = ()
    """Peers that gave it no progress, or wrong pieces."""
    unreachable: tuple[UnreachablePeer, ...] = ()
    segments_done: Size = 0
    """Segments that it has."""
    seeder: Text = ""
    """The id of the seeder or holder that has answered this node. It has or fetches the blob."""
    known_revision: Text = ""
    """Answer once the plan has another revision than this, or after a while."""


@from_anybody("stripes", "interval_s", "revision", "batch_size")
class Plan(Struct, frozen=True, kw_only=True):
    """The peers from which a node downloads a blob."""

    stripes: Annotated[tuple[tuple[PeerAddress, ...], ...], Meta(max_length=MAX_STRIPES)]
    """Segment ``i`` comes from stripe ``i % len(stripes)``: its parent, then fallbacks in order."""
    interval_s: Annotated[float, Meta(gt=0, lt=1e9)]
    """The announce interval. A node that misses two is removed."""
    revision: Text = ""
    """Changes when the parents change, or a fallback has lost the blob or joined again."""
    batch_size: BatchSize = 0
    """Bytes of one frame to this node, which passes them on only when it has all; 0: unknown."""


class LagReport(Struct, frozen=True, kw_only=True):
    """A parent says that its child gets a blob much more slowly than it could send it."""

    parent: CheckedNodeId
    child: CheckedNodeId
    digest: CheckedDigest
    size: Size
    link_rate: Rate = 0
    """Bytes/s that the parent's link can carry; releases up to 0.3.0 send none."""


class MeasuredRate(Struct, frozen=True, kw_only=True):
    """The result of a bandwidth probe."""

    node_id: CheckedNodeId
    """The sender of the probe's bytes."""
    rate: Rate
    """Bytes/s; 0: it could not be measured."""


class Announcement(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a node holds: the changes, or all of it. An empty announcement is a keepalive."""

    node: NodeInfo
    replaces_all: bool = False
    resync: bool = False
    """With ``replaces_all``: write all holdings even if the checksum is the stored one."""
    blobs: tuple[HeldBlob, ...] = ()
    removed: tuple[CheckedDigest, ...] = ()
    checksum: Checksum = 0
    """`checksum_of` all its blobs. A tracker that has another one asks for a full announcement."""
    previous: Checksum = 0
    """The checksum before these changes. They are stored only on top of it."""
    unreachable: Annotated[tuple[UnreachablePeer, ...], Meta(max_length=MAX_UNREACHABLE)] = ()
    measured_rates: Annotated[tuple[MeasuredRate, ...], Meta(max_length=MAX_MEASURED)] = ()
    """Its recent bandwidth probes."""
    receive_rate: Rate | None = None
    """Bytes/s of all its downloads together; None unless several run."""
    summary: Annotated[str, Meta(max_length=MAX_SUMMARY)] = ""
    """Its traffic and health, for the dashboard. Trackers do not parse it."""

    def __post_init__(self) -> None:
        """Check all digests at once: an announcement may have thousands."""
        hex_digits = "".join([blob.digest.removeprefix("sha256:") for blob in self.blobs])
        if len(hex_digits) != 64 * len(self.blobs) or bytes.fromhex(hex_digits).hex() != hex_digits:
            raise ValueError("`blobs` has an invalid digest")


def checksum_of(blobs: Mapping[Digest, HeldBlob]) -> int:
    """The same for the same blobs, in any order."""
    return zlib.crc32(encode([blobs[digest] for digest in sorted(blobs)])) if blobs else 0


class TrackerAddress(Struct, frozen=True):
    """Where a tracker, or another node, listens."""

    host: str
    """IP address, canonical text."""
    port: Port

    def __post_init__(self) -> None:
        force_setattr(self, "host", canonical_ip(self.host.partition("%")[0]))


@from_anybody("resend_all", "probe_targets", "interval_s", "progress_interval_s")
class AnnounceReply(Struct, frozen=True, kw_only=True):
    """The answer to an announcement."""

    resend_all: bool
    """The tracker asks for a full announcement."""
    has_preheat_tasks: bool = False
    """A `PreheatTask` waits for the node."""
    probe_targets: tuple[PeerAddress, ...] = ()
    """The peers with which the node should measure its bandwidth when it is idle."""
    interval_s: Annotated[float, Meta(ge=0, le=MAX_INTERVAL_S)] = 0.0
    """The announce interval. A node that misses two is removed. 0: the node's own setting."""
    trackers: Annotated[tuple[TrackerAddress, ...], Meta(max_length=MAX_TRACKERS)] = ()
    """All trackers that share this one's database. The node calls them instead."""
    duplicate: TrackerAddress | None = None
    """Where another node with the same id listens."""
    progress_interval_s: Annotated[float, Meta(ge=0, le=MAX_INTERVAL_S)] = 0.0
    """The least time between two calls that only report progress. It grows with a wave."""


class Summary(Struct, frozen=True, kw_only=True):
    """A node's latest summary."""

    node_id: CheckedNodeId
    text: Annotated[str, Meta(max_length=MAX_SUMMARY)]
    age_s: Seconds


@from_anybody("peer", "segments")
class Holder(Struct, frozen=True, kw_only=True):
    """A node that has a blob or part of it."""

    peer: PeerAddress
    segments: bytes | None = None


class CountRequest(Struct, frozen=True, kw_only=True):
    """Asks how many nodes have all of some blobs."""

    digests: Annotated[frozenset[CheckedDigest], Meta(max_length=MAX_COUNTED)]


@from_anybody("nodes")
class CountReply(Struct, frozen=True):
    """How many nodes have all of these blobs."""

    nodes: Size


class TaskBlob(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A blob that the targets of a preheat task are to hold."""

    digest: CheckedDigest
    size: Size
    is_config: bool = False
    url_path: Annotated[str, Meta(max_length=4 << 10)] = ""
    """Of a model's file."""
    git_oid: Annotated[str, Meta(pattern=r"\A(?:[0-9a-f]{40})?\Z")] = ""
    """Of such a file, if it is not in LFS."""
    sha256_git_oid: Annotated[str, Meta(pattern=r"\A(?:[0-9a-f]{64})?\Z")] = ""
    """In place of `git_oid`, which release 0.3.0 refuses with such an id."""

    @property
    def git_id(self) -> str:
        """The one of both ids that it has; empty if it is not in git."""
        return self.git_oid or self.sha256_git_oid


class PreheatTask(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Blobs of one repository, and the nodes that are to fetch them."""

    id: Text
    """The id of the job's node, a dash, and a text without dashes."""
    registry: Text
    repository: Text
    """Or a model, as ``hf://ORG/NAME[@REVISION]``; `reference` is then its commit."""
    blobs: Annotated[tuple[TaskBlob, ...], Meta(max_length=4096)]
    targets: Annotated[tuple[CheckedNodeId, ...], Meta(max_length=65536)]
    reference: Text = ""
    """Tag or digest of the image."""
    manifest: Text = ""
    """Digest that the reference leads to."""
    authorization: Annotated[str, Meta(max_length=16 << 10)] = ""
    """The Authorization header for the registry; empty: each node uses its own login. It is never
    logged or stored."""
    is_login_optional: bool = False
    """Whether the job has a login, but the origin serves its first blob without one too."""
    platform: Text = ""
    """That of an image's blobs, or ``all``; empty: that of each node."""
    url_checksum: int | None = None
    """`Endpoints.url_checksum` of the registry on the job's node. Release 0.3.0 drops it."""

    def __repr__(self) -> str:
        return f"PreheatTask(id={self.id!r}, repository={self.repository!r})"


class TaskReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's progress on a preheat task."""

    preheat_task: Text
    blobs: Size
    """The blobs that it has verified."""
    have_bytes: Size
    """It stops at `MAX_SIZE`, the most that trackers accept, though a model may have more."""
    ended: bool = False
    """It will report nothing else: it has all blobs, or has failed."""
    error: Text = ""
    """Why it has failed."""
    is_queued: bool = False
    """Whether it waits for the downloads of another task."""
    is_rate_limited: bool = False
    """Whether it waits for a hub's quota."""

    def __post_init__(self) -> None:
        force_setattr(self, "have_bytes", min(self.have_bytes, MAX_SIZE))


class TaskClaim(Struct, frozen=True, kw_only=True):
    """A node reports on its preheat tasks, and asks what waits for it."""

    node_id: CheckedNodeId
    reports: tuple[TaskReport, ...]


def canonical_ip(text: str) -> str:
    """The usual spelling of an IP address, v4-mapped v6 as v4; `ValueError` if it is none."""
    try:  # ten times as fast as below, which counts for a tracker
        unmapped = text.removeprefix("::ffff:")
        socket.inet_pton(socket.AF_INET, unmapped)  # takes the canonical spelling only
        return unmapped
    except OSError:
        pass
    if not _IPV6.fullmatch(text):
        raise ValueError(f"{text[:64]!r} is not an IP address")
    address = ipaddress.ip_address(text)
    if address.version == 6 and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    return str(address)


def address_of(node: NodeInfo) -> PeerAddress:
    """Where ``node`` listens."""
    return PeerAddress(
        node_id=node.node_id, host=node.host, port=node.port, torrent_port=node.torrent_port
    )


def pack(numbers: Iterable[int], count: int) -> bytes:
    """The bitmap over ``count`` segments with the bits of ``numbers`` set.

    Raises `ValueError` for a number that is not in ``range(count)``.
    """
    bits = bytearray((count + 7) // 8)
    for number in numbers:
        if not 0 <= number < count:
            raise ValueError(f"segment {number} is not one of {count}")
        byte, bit = divmod(number, 8)
        bits[byte] |= 0x80 >> bit
    return bytes(bits)


def contains(bits: bytes, number: int) -> bool:
    """Whether the bit of ``number`` is set; numbers beyond the bitmap are not."""
    byte, bit = divmod(number, 8)
    return byte < len(bits) and bool(bits[byte] & (0x80 >> bit))


def count_set(bits: bytes, start: int, stop: int) -> int:
    """How many bits of ``range(start, stop)`` are set. The range must lie within the bitmap."""
    before_stop = int.from_bytes(bits) >> (8 * len(bits) - stop)
    mask = (1 << (stop - start)) - 1
    return (before_stop & mask).bit_count()


def fits(bits: bytes, count: int) -> bool:
    """Whether ``bits`` is a bitmap over ``count`` segments: right length, spare bits zero."""
    spare = -count % 8
    if 8 * len(bits) != count + spare:
        return False
    spare_mask = (1 << spare) - 1
    return spare == 0 or bits[-1] & spare_mask == 0
