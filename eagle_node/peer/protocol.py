"""The wire between nodes. All of it uses the peer port, with mutual TLS if there is a cluster key.

The first byte of a connection chooses the protocol (`common.listener`). Gossip, raft and the
tracker have their own messages. This file has the two protocols of the data path.
`common.wire` has the versions of all of them.

**Calls** ask a seeder: ``POST /v1/seeder/NAME`` with a `Call` as JSON. The response has status 200
and one `Reply` per line. A pause without a reply is filled with a `Heartbeat`. An `Error` is the
last line. Unknown fields and unknown replies are skipped.

    FetchCall        Header, Roots unless it is streamed, and at last a Verdict; or a Referral
    PrefetchCall     nothing, so that it does not reveal what is cached
    ManifestCall     ManifestReply
    HubCall          ManifestReply
    PageCall         ManifestReply
    CheckCall        Permission
    ResolveCall      Resolved (also for a ResolveSha256Call)
    SeedCall         nothing, once the torrent runs
    ProbeCall        a Timing for each range
    NearestZoneCall  NearestZone; it asks a tracker

Every node answers a `FetchCall` for the blobs that it has whole or is fetching whole from their
origin, and a `SeedCall` if it runs BitTorrent.

**Transfers** carry the bytes, from any node to any other. After the preface the receiver sends
requests. The sender answers each in order with frames: a `Frame` byte, a length of 32 bits, and so
many bytes. Short frames of unknown kinds are skipped. A reply ends with the last wanted byte, or
with ``MISSING``. With a cluster key, version 2 sends each frame as a large record (`records`).

A `StreamRequest` asks for all that a parent is to send of a blob. It needs records, so both ends
are members. The hashes are the seeder's, passed on unchanged; its `Verdict` proves them at the end.

    (WAITING | PIECES)*     or NEEDS_ROOT

A `TransferRequest` asks for one span, and several are sent at a time. It serves ranges, windows,
clusters without a key, and version 1. It needs no permission: as with an info-hash, who knows the
root of a span gets it (`cache.hashes`). The receiver checks the hashes against that root.

    WAITING*  HASHES  (WAITING | DATA)*

Not goals: compression, and choking. The tracker's plan decides who sends to whom.
"""

from __future__ import annotations

import enum
import math
import struct
from typing import Annotated, ClassVar, Self

import msgspec
from msgspec import Meta, Struct

from eagle_node.common import json
from eagle_node.common.buffers import MAX_BATCH
from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    Malformed,
    NoResponse,
    Unavailable,
    Unverifiable,
)
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Digest, NodeId, digest_hex
from eagle_node.common.wire import SPOKEN, Versions
from eagle_node.registry.connections import MAX_FIELD
from eagle_node.registry.documents import MAX_QUESTION
from eagle_node.registry.files import GitBlob, Sha256GitBlob
from eagle_node.registry.health import parse_retry_after
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import MAX_MANIFEST
from eagle_node.security.trust import from_anybody
from eagle_node.tracker.messages import (
    MAX_PEERS,
    BatchSize,
    CheckedDigest,
    CheckedNodeId,
    NodeInfo,
    OptionalPort,
    PeerAddress,
    Size,
    Text,
)

HEARTBEAT_S = 1.0
"""A call gets a reply at least so often, unless the node has hundreds (`HeartbeatPace`)."""
MAX_HEARTBEAT_S = 2 * HEARTBEAT_S
"""A node that works replies within this time. Callers judge its progress by that."""
MAX_CALL = 256 << 10
"""Bytes of a call."""
MAX_REPLY = 2 * MAX_MANIFEST
"""Bytes of a reply's line."""
MAX_ROOTS = 256
"""Roots in one reply."""
MAX_BODY = 256 << 10
"""Bytes of the largest blob that a `Header` carries: one segment. JSON makes them a third more."""
MAX_PREFETCHED = 256
"""Blobs in one `PrefetchCall`."""
MAX_REPORTED = 8
"""Registries in `Call.served_elsewhere`."""
EXPIRED_S = 1e9
"""The age of a permission that grants nothing: longer than any ``--authorization-ttl``."""
_MAX_ERROR_TEXT = 1000
_NO_VERSIONS = Versions(0, 0)

Age = Annotated[float, Meta(ge=0, le=EXPIRED_S)]
Peers = Annotated[tuple[PeerAddress, ...], Meta(max_length=MAX_PEERS)]
RegistryName = Annotated[str, Meta(max_length=300)]
UrlPath = Annotated[str, Meta(max_length=4 << 10)]


class BlobName(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A `BlobRef` on the wire."""

    registry: RegistryName
    repository: Text = ""
    url_path: UrlPath = ""
    """Instead of the repository."""
    digest: CheckedDigest

    @classmethod
    def of(cls, blob: BlobRef) -> Self:
        """The name of ``blob``."""
        if blob.url_path:
            return cls(registry=blob.registry, url_path=blob.url_path, digest=blob.digest)
        return cls(registry=blob.registry, repository=blob.repository.name, digest=blob.digest)


class Call(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What all calls have."""

    PATH: ClassVar[str]
    versions: Versions = _NO_VERSIONS
    node_id: Text = ""
    """The caller, for the logs."""
    authorization: Annotated[bytes, Meta(max_length=MAX_FIELD)] = b""
    """The client's ``Authorization`` header. Without it the client is anonymous."""
    served_elsewhere: Annotated[tuple[RegistryName, ...], Meta(max_length=MAX_REPORTED)] = ()
    """Registries that have served the caller after this seeder had failed (`Refusals`)."""
    url_checksum: int | None = None
    """The caller's `Endpoints.url_checksum` of `origin`. Release 0.3.0 does not send it."""

    @property
    def origin(self) -> str:
        """The registry that the answer may have to wait for; empty if there is none."""
        return str(getattr(getattr(self, "blob", self), "registry", ""))

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"  # the fields may hold secrets


class FetchCall(Call, frozen=True, kw_only=True):
    """Asks for the roots of a blob's spans. The seeder fetches what it lacks of them."""

    PATH = "/v1/seeder/fetch"
    blob: BlobName
    node: NodeInfo
    """The caller."""
    start: Size = 0
    stop: Size | None = None
    """None: the caller wants all from ``start`` on, and follows a plan. Else it wants a range."""
    wants_all_roots: bool = False
    """With a range: also send the root of each segment that is there."""
    accepts_referral: bool = False
    accepts_untrusted: bool = False
    """The caller serves no byte before the digest. So it takes roots of untrusted bytes too."""
    only_cached: bool = False
    """The node is asked as a holder: it answers only if it has the whole blob, or fetches it whole
    from the origin anyway."""
    may_wait: bool = True
    """With ``only_cached``: it first waits for a small blob that is on its way to it.

    Release 0.3.0 does not send this field, and relies on the wait.
    """
    accepts_stream: bool = False
    """The caller can do without roots, because it sends a `StreamRequest`."""
    accepts_body: bool = False
    """The caller takes a small blob from the `Header`."""
    size: Size | None = None
    """The blob's size, if a manifest has named it. Some registries send no Content-Length."""


class PrefetchBlob(Struct, frozen=True):
    """A blob as its manifest describes it."""

    digest: CheckedDigest
    size: Size


class PrefetchCall(Call, frozen=True, kw_only=True):
    """A client pulls an image, and may ask for these blobs soon, in this order."""

    PATH = "/v1/seeder/prefetch"
    registry: RegistryName
    repository: Text
    blobs: Annotated[tuple[PrefetchBlob, ...], Meta(max_length=MAX_PREFETCHED)]


class ManifestCall(Call, frozen=True, kw_only=True):
    """Asks for a manifest, which the seeder fetches once for all nodes."""

    PATH = "/v1/seeder/manifest"
    registry: RegistryName
    repository: Text
    reference: Text
    is_head: bool = False
    accept: Annotated[
        tuple[Annotated[str, Meta(max_length=8 << 10)], ...], Meta(max_length=64)
    ] = ()
    no_cache: bool = False
    accepts_mirror: bool = False
    """See `ManifestQuery.accepts_mirror`. Release 0.3.0 ignores it."""


class HubCall(Call, frozen=True, kw_only=True):
    """Asks for a document of a Hugging Face hub, which the seeder fetches once for all nodes."""

    PATH = "/v1/seeder/hub"
    registry: RegistryName
    prefix: UrlPath = ""
    path: UrlPath
    no_cache: bool = False
    """Release 0.3.0 knows it only in a `PageCall`."""


class PageCall(HubCall, frozen=True, kw_only=True):
    """Asks for one response of any kind of origin, as a packed `Page`. Release 0.2.0 lacks it."""

    PATH = "/v1/seeder/page"
    body: Annotated[bytes, Meta(max_length=MAX_QUESTION)] = b""
    """That of a read by POST."""


class CheckCall(Call, frozen=True, kw_only=True):
    """Asks whether the origin lets the client read a blob."""

    PATH = "/v1/seeder/check"
    blob: BlobName
    no_cache: bool = False
    """Whether the seeder's cache is bypassed. Release 0.3.0 ignores it."""


class ResolveCall(Call, frozen=True, kw_only=True):
    """Asks for the digest of a file. The seeder may have to download it first."""

    PATH = "/v1/seeder/resolve"
    registry: RegistryName
    url_path: UrlPath
    git_blob: GitBlob | None = None
    """What the content must be. The reply then says nothing about the client's permission."""


class ResolveSha256Call(ResolveCall, frozen=True, kw_only=True):
    """The same for a repository of SHA-256. Release 0.3.0 cannot verify that, and answers 404."""

    PATH = "/v1/seeder/resolve-sha256"
    git_blob: Sha256GitBlob | None = None


class SeedCall(Call, frozen=True, kw_only=True):
    """Asks a parent to start the torrent of a blob that it has."""

    PATH = "/v1/seeder/seed"
    digest: CheckedDigest
    root: Annotated[bytes, Meta(max_length=32)]
    """That of the first segment. It shows that a seeder has let the caller in."""
    running: Annotated[bytes, Meta(max_length=20)] = b""
    """The caller's info-hash, if it has asked before. The parent then starts no torrent, and
    refuses unless it runs this one."""


class NearestZoneCall(Call, frozen=True, kw_only=True):
    """Asks which zone should fetch from the origin of a blob. Probes may read the blob."""

    PATH = "/v1/seeder/nearest-zone"
    blob: BlobName
    is_small: bool = False
    """The blob is known to be too small to show the rate of a line."""
    incumbent: Text | None = None
    """The latest answer that the caller has got, unless it was provisional."""


class ProbeCall(Call, frozen=True, kw_only=True):
    """Asks a seeder to time small ranges of a blob from its origin."""

    PATH = "/v1/seeder/probe"
    blob: BlobName
    is_passive: bool = False
    """It is to time its running downloads from that origin instead. Release 0.3.0 ignores that."""


class Reply(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A line of a response. Its field ``type`` has the name of its class."""


@from_anybody("received", "is_queued", "is_overloaded", "available", "is_paused")
class Heartbeat(Reply, frozen=True, kw_only=True):
    """The seeder is alive."""

    received: Annotated[int, Meta(ge=0)] = 0
    """It grows while bytes arrive at the seeder."""
    is_queued: bool = False
    """It waits for a slow origin, or behind other downloads that make progress."""
    is_overloaded: bool = msgspec.field(default=False, name="is_late")
    """The seeder is short of CPU, so all that it does takes longer."""
    available: Size = 0
    """In place of roots: the seeder has had the wanted bytes before this offset."""
    is_paused: bool = False
    """Its window is waiting for requests of earlier bytes, so ``available`` does not grow."""


@from_anybody("size", "node", "grpc_port", "peers", "body")
class Header(Reply, frozen=True, kw_only=True):
    """The client may read the blob."""

    size: Size
    node: PeerAddress
    """The node that answers. It has the bytes of each root that it sends."""
    age_s: Age = EXPIRED_S
    """The age of the client's permission."""
    grpc_port: OptionalPort = 0
    """Where it answers ``GetMetaInfo``; 0 unless it runs BitTorrent."""
    peers: Peers = ()
    """For a range: nodes that have asked for it before, and should be asked first."""
    is_streamed: bool = False
    """No roots follow."""
    body: Annotated[bytes, Meta(max_length=MAX_BODY)] = b""
    """The whole blob, if it is small. The caller checks its digest."""


@from_anybody("start", "stop", "hash")
class Root(Struct, frozen=True, array_like=True):
    """The root of the span ``[start, stop)``."""

    start: Size
    stop: Size
    hash: Annotated[bytes, Meta(min_length=32, max_length=32)]

    @property
    def span(self) -> ByteRange:
        """Its bytes."""
        return ByteRange(self.start, self.stop)


@from_anybody("roots")
class Roots(Reply, frozen=True, kw_only=True):
    """More spans can be transferred."""

    roots: Annotated[tuple[Root, ...], Meta(max_length=MAX_ROOTS)]


class Verdict(Reply, frozen=True, kw_only=True):
    """The blob whose piece hashes have this root has the digest. It ends a streamed call."""

    root: Annotated[bytes, Meta(min_length=32, max_length=32)]


@from_anybody("holders", "may_wait")
class Referral(Reply, frozen=True, kw_only=True):
    """These nodes have or fetch the blob. The seeder lacks it, or has sent it to their zone."""

    holders: Peers
    may_wait: bool = True
    """For the calls to them. False if a tracker has named them: they may wait for the caller."""


class Permission(Reply, frozen=True, kw_only=True):
    """A `BlobPermission` on the wire."""

    size: Annotated[int, Meta(ge=0)] | None = None
    age_s: Age = 0.0
    stale: bool = False
    rate_limited: bool = False


@from_anybody("body")
class ManifestReply(Permission, frozen=True, kw_only=True):
    """A `Manifest` on the wire."""

    digest: CheckedDigest | None = None
    media_type: Text = ""
    body: Annotated[bytes, Meta(max_length=MAX_MANIFEST)] = b""
    warnings: Annotated[tuple[Annotated[str, Meta(max_length=258)], ...], Meta(max_length=4)] = ()


class Resolved(Reply, frozen=True, kw_only=True):
    """The digest of a file."""

    digest: CheckedDigest
    size: Size
    body: Annotated[bytes, Meta(max_length=MAX_BODY)] = b""
    """A small git blob that the origin has just sent for this call. It saves a `FetchCall`."""


@from_anybody("zone", "is_provisional")
class NearestZone(Reply, frozen=True, kw_only=True):
    """The zone that has reached an origin best."""

    zone: Text
    is_provisional: bool = False
    """The probes had only a small blob."""


@from_anybody("seconds", "size")
class Timing(Reply, frozen=True, kw_only=True):
    """The origin has sent so many bytes in this time, over a connection that was open."""

    seconds: Age
    size: Size


_ERRORS: dict[str, type[EagleError]] = {
    "bad-digest": BadDigest,
    "silent": NoResponse,
    "unverifiable": Unverifiable,
    "wrong-content": DigestMismatch,
}
"""The errors that a caller tells from `Unavailable`, beside `Denied`."""


class Error(Reply, frozen=True, kw_only=True):
    """Why a call has failed."""

    text: Annotated[str, Meta(max_length=_MAX_ERROR_TEXT)]
    kind: Text = ""
    status: Annotated[int, Meta(ge=400, le=599)] | None = None
    """With the next three: the origin's refusal, as in `Denied`."""
    code: Text = ""
    challenge: Annotated[str, Meta(max_length=MAX_FIELD)] | None = None
    retry_after: Text | None = None

    @classmethod
    def of(cls, error: EagleError) -> Self:
        """The document for ``error``. A field that is too long is left out."""
        text = _unicode(str(error))[:_MAX_ERROR_TEXT]
        if (status := getattr(error, "status", None)) is None:
            kind = next((name for name, each in _ERRORS.items() if isinstance(error, each)), "")
            return cls(text=text, kind=kind)

        def field(name: str, max_length: int) -> str | None:
            found = getattr(error, name, None)
            value = "" if found is None else _unicode(str(found))
            return value if 0 < len(value) <= max_length else None

        return cls(
            text=text,
            status=status,
            code=field("code", 255) or "",
            challenge=field("challenge", MAX_FIELD),
            retry_after=field("retry_after_s", 255),
        )

    def exception(self) -> EagleError:
        """The error to raise at the caller."""
        if self.status is None:
            return _ERRORS.get(self.kind, Unavailable)(self.text)
        return Denied(
            self.text,
            status=self.status,
            code=self.code,
            challenge=self.challenge,
            retry_after_s=parse_retry_after(self.retry_after or ""),
        )


class _Kind(Struct):
    type: str


_REPLIES: dict[str, type[Reply]] = {
    each.__name__: each
    for each in (
        Heartbeat,
        Header,
        Roots,
        Verdict,
        Referral,
        Permission,
        ManifestReply,
        Resolved,
        NearestZone,
        Timing,
        Error,
    )
}


def encode_reply(reply: Reply) -> bytes:
    """A line of a response. Raises `Unavailable` if an origin's text in it is not Unicode."""
    try:
        return msgspec.json.encode(reply) + b"\n"
    except UnicodeError as error:
        raise Unavailable(f"a {type(reply).__name__} that is not Unicode cannot be sent") from error


def decode_reply(line: bytes) -> Reply | None:
    """The reply in ``line``; None for one that only newer nodes know. Raises `Malformed`."""
    try:
        kind = _REPLIES.get(json.decode(line, _Kind).type)
        return None if kind is None else json.decode(line, kind)
    except ValueError as error:
        raise Malformed(str(error)) from error


def age_on_wire(age_s: float) -> float:
    """A permission's age, rounded up so that passing it on never extends its lifetime."""
    return math.ceil(max(0.0, min(age_s, EXPIRED_S)) * 1000) / 1000


def _unicode(text: str) -> str:
    return text.encode(errors="replace").decode()


class Frame(enum.IntEnum):
    """The kinds of frames in a transfer."""

    HASHES = ord("H")
    """The piece hashes of the span. It is left out if the receiver has them."""
    DATA = ord("D")
    """The next wanted pieces, whole."""
    WAITING = ord("W")
    """Empty. The next piece is on its way to the sender."""
    MISSING = ord("M")
    """The sender does not send the rest; a short text says why."""
    PIECES = ord("P")
    """In a stream: the next wanted pieces, whole, and then their hashes."""
    NEEDS_ROOT = ord("N")
    """Empty. The sender answers only `TransferRequest`s, as for a blob from another origin."""
    REQUEST = ord("R")
    """A `TransferRequest`, on a connection with records. On others it has no frame."""
    STREAM = ord("S")
    """A `StreamRequest`, as JSON."""


FRAME_HEAD = struct.Struct("!BI")
"""Kind and length."""
WAITING_S = 0.5
"""A sender that waits says so at this interval. Receivers of all releases rely on that."""
MAX_FRAME = MAX_BATCH + (4 << 10)
"""Bytes of a frame's payload: a batch of the smallest pieces, and their hashes."""
MAX_REQUEST = 64 << 10
"""The same for a request."""
MAX_RUNS = 256
"""Runs in one `StreamRequest`."""
MAX_ORIGIN_NAMES = 8


class Child(Struct, frozen=True):
    """A receiver that follows a plan. It wants every ``stripes``-th segment from ``stripe`` on."""

    node_id: CheckedNodeId
    stripe: Annotated[int, Meta(ge=0, le=255)]
    stripes: Annotated[int, Meta(ge=1, le=255)]


class StreamRequest(Struct, frozen=True, kw_only=True):
    """Asks for ``runs`` of whole pieces, each a start and a stop, as they arrive at the sender."""

    digest: CheckedDigest
    size: Size
    origins: Annotated[tuple[str, ...], Meta(max_length=MAX_ORIGIN_NAMES)]
    """Names of the origin that has permitted the read. Only bytes from there are sent."""
    runs: Annotated[tuple[tuple[Size, Size], ...], Meta(min_length=1, max_length=MAX_RUNS)]
    child: Child | None = None
    """The sender reports a child that falls behind (`peer.lag`)."""
    batch_size: BatchSize = 0
    """Bytes of pieces that a frame should have at most; 0: the sender chooses.

    A frame may have one larger piece, and on a fast link more (`peer.sender.stream_batch_size`).
    """
    accepts_unverified: bool = False
    """The sender need not verify what it reads. After a wrong piece the receiver clears this."""

    @property
    def wanted(self) -> ByteRange:
        """The first run."""
        return ByteRange(*self.runs[0])


class TransferRequest(Struct, frozen=True, kw_only=True):
    """Asks for the ``wanted`` pieces of a span."""

    LAYOUT: ClassVar[struct.Struct] = struct.Struct("!BB?32sQQQ32sQQ16sBBI??10x")
    """The last bytes are for new fields, whose default is zero. Its size never changes."""
    digest: Digest
    size: int
    """Bytes of the blob. They decide its layout."""
    root: Root
    wanted: ByteRange
    has_hashes: bool = False
    child: Child | None = None
    """As in `StreamRequest`, like ``accepts_unverified``. None has 0 stripes on the wire."""
    batch_size: int = 0
    """As in `StreamRequest`. Without records, a fast link gets no larger frames."""
    accepts_unverified: bool = False
    only_cached: bool = False
    """The node is asked as a holder, and waits for no piece: it may be waiting for the receiver."""
    versions: Versions = SPOKEN

    def encode(self) -> bytes:
        """Its bytes, always ``LAYOUT.size`` of them."""
        blob = bytes.fromhex(digest_hex(self.digest)), self.size
        span = self.root.start, self.root.stop, self.root.hash
        wanted = self.wanted.start, self.wanted.stop
        child = b"", 0, 0
        if self.child is not None:
            child = bytes.fromhex(self.child.node_id), self.child.stripe, self.child.stripes
        versions = self.versions.lowest, self.versions.highest
        options = self.batch_size, self.accepts_unverified, self.only_cached
        return self.LAYOUT.pack(*versions, self.has_hashes, *blob, *span, *wanted, *child, *options)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """The request in ``LAYOUT.size`` bytes. Its numbers are not checked."""
        *fields, batch_size, accepts_unverified, only_cached = cls.LAYOUT.unpack(data)
        *fields, node_id, stripe, stripes = fields
        lowest, highest, has_hashes, digest, size, *span, start, stop = fields
        return cls(
            digest=Digest(f"sha256:{digest.hex()}"),
            size=size,
            root=Root(*span),
            wanted=ByteRange(start, stop),
            has_hashes=has_hashes,
            child=Child(NodeId(node_id.hex()), stripe, stripes) if stripes else None,
            batch_size=batch_size,
            accepts_unverified=accepts_unverified,
            only_cached=only_cached,
            versions=Versions(lowest, highest),
        )


Request = StreamRequest | TransferRequest


def decode_request(kind: int, payload: bytes) -> Request:
    """The request in a frame. Raises `Malformed`."""
    if kind == Frame.REQUEST and len(payload) == TransferRequest.LAYOUT.size:
        return TransferRequest.decode(payload)
    if kind != Frame.STREAM:
        raise Malformed("the frame is no request")
    try:
        return json.decode(payload, StreamRequest)
    except ValueError as error:
        raise Malformed(str(error)) from error
