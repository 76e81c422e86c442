"""Every message survives the wire; no bytes do more than raise the error they should."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    NoResponse,
    NoSpace,
    Unavailable,
)
from eagle_node.rpc.messages import (
    FetchReply,
    HeartbeatEvent,
    InlineEvent,
    LayoutEvent,
    SegmentEvent,
    decode_error,
    encode_error,
    event_fields,
    event_of,
    file_descriptor,
    message,
    methods,
    parsed,
    serialized,
)

_u32 = st.integers(0, 2**32 - 1)
_u64 = st.integers(0, 2**64 - 1)
_events: st.SearchStrategy[FetchReply] = st.one_of(
    st.builds(
        LayoutEvent, size=_u64, version=_u32, bittorrent_port=_u32, http_port=_u32, age_ms=_u64
    ),
    st.builds(SegmentEvent, index=_u32, root=st.binary(max_size=32)),
    st.builds(InlineEvent, data=st.binary(), age_ms=_u64),
    st.builds(HeartbeatEvent, received=_u64, queued=st.booleans()),
)
_fields = st.none() | st.text(min_size=1, max_size=200)
_errors: st.SearchStrategy[EagleError] = st.one_of(
    st.builds(
        Denied,
        st.text(max_size=200),
        status=st.integers(400, 599),
        code=st.text(),
        challenge=_fields,
        retry_after=_fields,
    ),
    *(
        st.builds(kind, st.text(max_size=200))
        for kind in (BadDigest, NoSpace, NoResponse, Unavailable)
    ),
    st.builds(DigestMismatch, st.text(max_size=200)),
)


@given(_events)
def test_events_survive_the_wire(event: FetchReply) -> None:
    """A peer reads exactly what a seeder sends, including zero values."""
    raw = serialized(message("FetchReply", **event_fields(event)))
    assert event_of(parsed("FetchReply", raw)) == event


@given(st.sampled_from(sorted({method.reply for method in methods().values()})), st.binary())
def test_malformed_bytes_are_value_errors(name: str, data: bytes) -> None:
    """Whatever arrives is a message or a ValueError."""
    with suppress(ValueError):
        parsed(name, data)


@given(_errors)
def test_errors_survive_the_wire(error: EagleError) -> None:
    """A peer raises the error that the seeder raised: same class, same text, same fields."""
    arrived = decode_error(*encode_error(error))
    assert type(arrived) is type(error)
    assert str(arrived) == str(error)
    assert vars(arrived) == vars(error)


@given(st.sampled_from(["UNKNOWN", "NOT_FOUND", "CANCELLED"]), st.text(), st.binary(max_size=100))
def test_any_trailer_decodes_to_an_error(status: str, message: str, trailer: bytes) -> None:
    failed = status, message, trailer
    assert isinstance(decode_error(*failed), EagleError)


@pytest.mark.parametrize("index", [-1, 2**32])
def test_a_value_out_of_range_is_refused_before_it_is_sent(index: int) -> None:
    """An index that the field cannot hold is a ValueError on the sender's side."""
    with pytest.raises(ValueError, match="out of range"):
        message("Segment", index=index)


@pytest.mark.parametrize(
    ("kind", "field"),
    [
        (message.name, field.name)
        for message in file_descriptor().message_type
        for field in message.field
        if field.type in (field.TYPE_STRING, field.TYPE_BYTES) and field.name != "metainfo"
    ],
)
def test_every_text_has_a_bound(kind: str, field: str) -> None:
    """Whatever message a text or bytes are in, 5 MiB are neither read nor sent."""
    made = message(kind)
    value = getattr(made, field)
    long: object = b"a" * (5 << 20) if isinstance(value, bytes) else "a" * (5 << 20)
    if isinstance(value, str | bytes):
        setattr(made, field, long)
    else:
        value.append(long)
    with pytest.raises(ValueError, match=f"{field}: longer than"):
        parsed(kind, made.SerializeToString())
    with pytest.raises(Unavailable, match="exceeds the limits of other nodes"):
        serialized(made)
