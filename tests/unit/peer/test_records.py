"""A record is opened only as it was sealed: unchanged, whole, once, and in its place."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.buffers import Buffer
from eagle_node.common.values import digest_of
from eagle_node.peer.protocol import FRAME_HEAD, MAX_REQUEST, Frame, StreamRequest
from eagle_node.peer.records import BadFrame, FrameCodec, RecordCipher

OUT = b"o" * 32
BACK = b"b" * 32
PAYLOADS = [b"first piece", b"", b"third piece"]
Change = Callable[[list[bytes]], Sequence[bytes]]


def codecs(**options: int) -> tuple[FrameCodec, FrameCodec]:
    """The two ends of a connection."""
    one = FrameCodec(RecordCipher(OUT, **options), RecordCipher(BACK, **options))
    other = FrameCodec(RecordCipher(BACK, **options), RecordCipher(OUT, **options))
    return one, other


def sealed(codec: FrameCodec, payloads: Sequence[bytes]) -> list[bytes]:
    return [bytes(codec.encode(Frame.PIECES, each, Buffer())) for each in payloads]


def opened(codec: FrameCodec, record: bytes) -> bytes:
    head = record[: FRAME_HEAD.size]
    return bytes(codec.decode(head, memoryview(record)[FRAME_HEAD.size :], Buffer()))


@given(st.lists(st.binary(max_size=100), max_size=8), st.sampled_from([1, 40_000, 1 << 34]))
def test_records_are_opened_in_order_across_new_keys(payloads: list[bytes], limit: int) -> None:
    sender, receiver = codecs(max_key_bytes=limit)
    assert [opened(receiver, each) for each in sealed(sender, payloads)] == payloads


def test_equal_payloads_never_give_equal_records_and_are_not_readable() -> None:
    records = sealed(codecs(max_key_bytes=40_000)[0], [PAYLOADS[0]] * 10)
    assert len(set(records)) == len(records)
    assert not any(PAYLOADS[0] in each for each in records)


def test_a_key_ends_after_its_bytes() -> None:
    """A receiver that keeps the first key opens two of these records."""
    records = sealed(codecs(max_key_bytes=40_000)[0], [bytes(20_000)] * 3)
    _, receiver = codecs()
    assert [len(opened(receiver, each)) for each in records[:2]] == [20_000] * 2
    with pytest.raises(BadFrame):
        opened(receiver, records[2])


@given(st.data())
def test_no_bit_of_a_record_can_be_changed(data: st.DataObject) -> None:
    """That includes its kind and length."""
    sender, receiver = codecs()
    record = bytearray(sealed(sender, PAYLOADS)[0])
    record[data.draw(st.integers(0, len(record) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(BadFrame):
        opened(receiver, bytes(record))


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda r: [r[0], r[0]], id="repeated"),
        pytest.param(lambda r: [r[0], r[2]], id="dropped"),
        pytest.param(lambda r: [r[1]], id="reordered"),
        pytest.param(lambda r: [r[0], r[1], r[2][:-1]], id="cut"),
        pytest.param(lambda r: [r[0] + b"x"], id="extended"),
        pytest.param(lambda _: sealed(codecs()[1], PAYLOADS[:1]), id="reflected"),
    ],
)
def test_a_record_out_of_its_place_ends_the_connection(change: Change) -> None:
    """Not even the right record is opened afterwards."""
    sender, receiver = codecs()
    records = sealed(sender, PAYLOADS)
    *good, bad = change(records)
    assert [opened(receiver, each) for each in good] == PAYLOADS[: len(good)]
    for record in (bad, records[len(good)]):
        with pytest.raises(BadFrame):
            opened(receiver, record)


def test_a_request_is_read_as_it_was_written() -> None:
    request = StreamRequest(digest=digest_of(b""), size=9, origins=("a", "b"), runs=((0, 9),))
    receiver, sender = codecs()
    data = receiver.encode_request(request)
    head = data[: sender.request_head_size]
    assert sender.request_body_size(head) == len(data) - len(head)
    assert sender.decode_request(head, data[len(head) :]) == request


def test_a_huge_request_is_refused_before_it_is_read() -> None:
    with pytest.raises(BadFrame):
        codecs()[0].request_body_size(FRAME_HEAD.pack(Frame.STREAM, MAX_REQUEST + 1))


@pytest.mark.parametrize("kind", [Frame.STREAM, Frame.REQUEST, Frame.DATA])
def test_a_member_that_sends_no_request_loses_its_connection(kind: Frame) -> None:
    receiver, sender = codecs()
    data = bytes(receiver.encode(kind, b"{}", Buffer()))
    with pytest.raises(BadFrame, match="malformed"):
        sender.decode_request(data[: FRAME_HEAD.size], data[FRAME_HEAD.size :])
