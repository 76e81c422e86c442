"""What is rendered is parsed back, for all values."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import Malformed
from eagle_node.common.layout import layout_of
from eagle_node.common.text import printable
from eagle_node.common.values import Digest, NodeId
from eagle_node.tracker import messages
from eagle_node.tracker.bittorrent import parse_announce
from eagle_node.tracker.messages import (
    MAX_MEASURED,
    Announcement,
    AnnounceReply,
    HeldBlob,
    Holder,
    MeasuredRate,
    NodeInfo,
    PeerAddress,
    Plan,
    PlanRequest,
    UnreachablePeer,
)

HEX = "0123456789abcdef"
node_ids = st.text(HEX, min_size=32, max_size=32).map(NodeId)
digests = st.text(HEX, min_size=64, max_size=64).map(lambda text: Digest("sha256:" + text))
hosts = st.ip_addresses().map(
    lambda ip: str(ip.ipv4_mapped if ip.version == 6 and ip.ipv4_mapped else ip)
)
ports = st.integers(1, 65535)
labels = st.text(max_size=20).map(printable)
sizes = st.integers(0, 1 << 34)
peers = st.builds(PeerAddress, node_id=node_ids, host=hosts, port=ports)
nodes = st.builds(
    NodeInfo,
    node_id=node_ids,
    host=hosts,
    port=ports,
    zone=labels,
    rack=labels,
    group=labels,
    upload_rate=st.integers(0, 1 << 40),
    seeder=st.booleans(),
)


@st.composite
def holdings(draw: st.DrawFn) -> HeldBlob:
    """Whole or partial blobs."""
    size = draw(sizes)
    count = len(layout_of(size).segments)
    numbers = st.sets(st.integers(0, count - 1), max_size=20) if count else st.just(set())
    have = draw(st.none() | numbers.map(lambda some: messages.pack(some, count)))
    return HeldBlob(
        digest=draw(digests),
        size=size,
        segments=have,
        from_registry=draw(st.booleans()),
    )


MESSAGES: dict[type, st.SearchStrategy[Any]] = {
    PlanRequest: st.builds(
        PlanRequest,
        node=nodes,
        digest=digests,
        size=sizes,
        stalled=st.lists(node_ids, max_size=5).map(tuple),
        unreachable=st.lists(
            st.builds(UnreachablePeer, node_id=node_ids, ago_s=st.floats(0, 1e6)), max_size=5
        ).map(tuple),
        ranges_only=st.booleans(),
        known_revision=labels,
    ),
    Plan: st.builds(
        Plan,
        stripes=st.lists(st.lists(peers, max_size=8).map(tuple), max_size=4).map(tuple),
        interval_s=st.floats(0.001, 1e6),
        revision=labels,
    ),
    Announcement: st.builds(
        Announcement,
        node=nodes,
        replaces_all=st.booleans(),
        blobs=st.lists(holdings(), max_size=3).map(tuple),
        removed=st.lists(digests, max_size=3).map(tuple),
        measured_rates=st.lists(
            st.builds(MeasuredRate, node_id=node_ids, rate=st.integers(0, 1 << 40)),
            max_size=MAX_MEASURED,
        ).map(tuple),
        summary=labels,
    ),
    AnnounceReply: st.builds(
        AnnounceReply,
        resend_all=st.booleans(),
        has_preheat_tasks=st.booleans(),
        probe_targets=st.lists(peers, max_size=4).map(tuple),
    ),
    Holder: st.builds(Holder, peer=peers, segments=st.none() | st.binary(max_size=9)),
}


@pytest.mark.parametrize("kind", MESSAGES)
def test_messages_round_trip(kind: type) -> None:
    """A message is what its JSON says, whatever alphabet its texts are in."""

    @given(MESSAGES[kind])
    def is_read_back(message: Any) -> None:
        assert messages.decode(messages.encode(message), kind) == message

    is_read_back()


@given(st.text(st.characters(codec="utf-8"), max_size=60))
def test_texts_of_other_nodes_steer_no_terminal(text: str) -> None:
    """Whatever a node calls its zone."""
    body = messages.encode({"node_id": "0" * 32, "host": "10.0.0.1", "port": 1, "zone": text})
    assert messages.decode(body, NodeInfo).zone == printable(text)


@given(st.integers(1, 300).flatmap(lambda n: st.tuples(st.just(n), st.sets(st.integers(0, n - 1)))))
def test_bitmaps_round_trip(drawn: tuple[int, set[int]]) -> None:
    """A bitmap holds the numbers that were put in, fits its count, and no shorter one."""
    count, numbers = drawn
    bits = messages.pack(numbers, count)
    assert set(messages.unpack(bits)) == numbers
    assert messages.fits(bits, count)
    assert not messages.fits(bits + b"\0", count)
    assert all(messages.contains(bits, n) == (n in numbers) for n in range(count + 20))


@given(
    st.text(st.characters(max_codepoint=255)) | st.text("info_hash=&%0123456789port", max_size=80)
)
def test_no_query_breaks_the_parser(query: str) -> None:
    """Whatever is sent is an announce or malformed."""
    try:
        announce = parse_announce(query, "192.0.2.1")
    except Malformed:
        return
    assert len(announce.info_hash) == 20
