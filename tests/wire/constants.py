"""What else nodes must agree on, and the names that operators rely on."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from prometheus_client.metrics import MetricWrapperBase

from eagle_node.api.routes import ROUTES
from eagle_node.cache.hashes import hash_pieces, root_of
from eagle_node.cluster.raft import messages as raft
from eagle_node.cluster.swim.transport import PacketCipher
from eagle_node.common import yamux
from eagle_node.common.layout import MAX_SIZE, piece_size_of, segment_runs
from eagle_node.common.listener import Preface
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import NodeId, digest_of, rendezvous
from eagle_node.common.wire import FIRST, SPOKEN, VERSIONS_HEADER
from eagle_node.config.config import OPTIONS
from eagle_node.peer import protocol, records
from eagle_node.security.cluster_key import KeyRing

KEY = KeyRing(primary=bytes(range(32)))
PACKET = "sealed gossip packet"
VERSIONS = "wire versions"
_TRANSFER = protocol.TransferRequest(
    digest=digest_of(b""),
    size=5,
    root=protocol.Root(1, 4, bytes(range(32))),
    wanted=ByteRange(2, 3),
    has_hashes=True,
    child=protocol.Child(NodeId("ab" * 16), 6, 7),
    versions=FIRST,
)


def record() -> dict[str, Any]:
    """`constants`, and two values that may differ in a compatible build."""
    packet = PacketCipher("default", KEY).seal(b"content", b"datagram")
    return {**constants(), PACKET: packet.hex(), VERSIONS: [SPOKEN.lowest, SPOKEN.highest]}


def constants() -> dict[str, str]:
    """Values by name. A compatible build has each of them, and may have more."""
    return dict([*_wire(), *_names()])


def _wire() -> Iterator[tuple[str, str]]:
    for preface in Preface:
        yield f"preface {preface.name}", preface.value.decode()
    for frame in protocol.Frame:
        yield f"frame {frame.name}", protocol.FRAME_HEAD.pack(frame, 1).hex()
    for call in vars(protocol).values():
        if isinstance(call, type) and protocol.Call in call.__mro__[1:]:
            yield f"path of {call.__name__}", vars(call)["PATH"]
    yield "header of the versions", VERSIONS_HEADER
    yield "transfer request", _TRANSFER.encode().hex()
    yield "ALPN of calls", yamux.ALPN
    yield "ALPN of records", records.ALPN
    yield "second record, after a new key", _second_record().hex()
    yield "bytes for one key of records", str(records.MAX_KEY_BYTES)
    yield "bytes of the length of a raft frame", str(raft.HEADER)
    yield "root", root_of(hash_pieces(memoryview(bytes(range(256)) * 100), 16 << 10)).hex()
    yield "rendezvous order", "".join(rendezvous("key", "abcdefgh"))
    yield "key id", KEY.key_id()
    for size in (*(7**power for power in range(15)), MAX_SIZE):
        yield f"layout of {size} bytes", f"{piece_size_of(size)} {list(segment_runs(size))}"


def _second_record() -> bytes:
    cipher = records.RecordCipher(bytes(range(32)), max_key_bytes=1)
    body = memoryview(bytearray(len(b"payload") + records.TAG_SIZE))
    for _ in range(2):
        cipher.seal(b"head", b"payload", body)
    return bytes(body)


def _names() -> Iterator[tuple[str, str]]:
    for name in OPTIONS:
        yield f"option {name}", ""
    for route in ROUTES:
        yield f"route {route.method} {route.template}", getattr(route.answer, "__name__", "")
    for instrument in vars(Metrics()).values():
        if isinstance(instrument, MetricWrapperBase):
            (family,) = instrument.describe()
            labels = instrument._labelnames  # noqa: SLF001
            yield f"metric {family.name}", " ".join((family.type, *labels))
