"""Messages and errors arrive unchanged, and within their bounds."""

from __future__ import annotations

import subprocess
import sys

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common import json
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
from eagle_node.common.values import digest_of
from eagle_node.peer import protocol
from eagle_node.peer.protocol import (
    EXPIRED_S,
    Child,
    Error,
    Reply,
    Root,
    TransferRequest,
    age_on_wire,
    decode_reply,
    encode_reply,
)
from eagle_node.registry.names import BadName
from tests.fuzz.examples import changed, examples
from tests.unit.peer.examples import BLOB, FETCH

REPLIES = [
    each
    for each in vars(protocol).values()
    if isinstance(each, type) and issubclass(each, Reply) and each is not Reply
]
u64 = st.integers(0, 2**64 - 1)
texts = st.text(st.characters(categories=["L", "N"]), min_size=1, max_size=200)
headers = st.none() | texts
waits = st.none() | st.integers(0, 10**9 - 1)
statuses = st.integers(400, 599)
KEPT = (BadDigest, NoResponse, Unavailable, Unverifiable, DigestMismatch)
errors = st.one_of(
    st.builds(Denied, texts, status=statuses, code=texts, challenge=headers, retry_after_s=waits),
    *(st.builds(kind, texts) for kind in KEPT),
)


def arrived(error: EagleError) -> EagleError:
    """``error`` at the caller."""
    reply = decode_reply(encode_reply(Error.of(error)))
    assert isinstance(reply, Error)
    return reply.exception()


def test_the_package_imports_neither_grpc_nor_libtorrent() -> None:
    imports = "import sys; from eagle_node.peer import client, receiver, sender, server"
    program = (
        f"{imports}; assert not {{'grpc', 'google.protobuf', 'libtorrent'}} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("kind", REPLIES)
def test_each_reply_is_one_line_and_arrives_unchanged(kind: type[Reply]) -> None:
    for fields in examples(kind):
        reply = msgspec.convert(fields, kind)
        (line,) = encode_reply(reply).splitlines()
        assert decode_reply(line) == reply


@pytest.mark.parametrize("kind", [*REPLIES, *protocol.Call.__subclasses__()])
def test_no_field_takes_a_text_of_any_length(kind: type[msgspec.Struct]) -> None:
    long = "A" * (6 << 20)
    for document in changed(examples(kind)[0], [long]):
        if len(body := msgspec.json.encode(document)) > len(long):
            with pytest.raises(ValueError, match=kind.__name__):
                json.decode(body, kind)


@pytest.mark.parametrize("line", [b"", b"[]", b"{}", b'{"type":7}', b'{"type":"Roots"}'])
def test_a_line_that_is_no_reply_is_malformed(line: bytes) -> None:
    with pytest.raises(Malformed):
        decode_reply(line)


def test_a_call_shows_no_field_in_a_log() -> None:
    assert BLOB.registry not in f"{FETCH} {FETCH!r}"


@given(errors)
def test_errors_arrive_with_the_same_class_text_and_fields(error: EagleError) -> None:
    found = arrived(error)
    assert (type(found), str(found), vars(found)) == (type(error), str(error), vars(error))


def test_an_error_with_an_http_status_arrives_as_a_denial() -> None:
    error = arrived(BadName("A/B is no name"))
    assert isinstance(error, Denied)
    assert (error.status, error.code, str(error)) == (400, "NAME_INVALID", "A/B is no name")


def test_a_long_challenge_is_left_out_rather_than_cut() -> None:
    sent = Denied("x" * 10_000, status=401, code="UNAUTHORIZED", challenge="c" * 200_000)
    assert vars(arrived(sent))["challenge"] is None


def test_an_error_brings_no_surrogate_and_no_control_character() -> None:
    """File names with undecodable bytes end up in messages, and a challenge in a header."""
    error = arrived(Denied("bad \udcff \x1b", status=401, code="X", challenge="a\r\nB: c"))
    assert f"{error}{vars(error)['challenge']}".isprintable()


@given(st.floats(allow_nan=False))
def test_a_permission_never_gets_younger_on_the_wire(age_s: float) -> None:
    assert max(0, min(age_s, EXPIRED_S)) - 1e-6 <= age_on_wire(age_s) <= EXPIRED_S


@given(
    st.builds(
        TransferRequest,
        digest=st.binary().map(digest_of),
        size=u64,
        root=st.builds(Root, u64, u64, st.binary(min_size=32, max_size=32)),
        wanted=st.builds(ByteRange, u64, u64),
        has_hashes=st.booleans(),
        child=st.none()
        | st.builds(Child, st.just("0a" * 16), st.integers(0, 7), st.integers(1, 8)),
    )
)
def test_a_transfer_request_has_one_length_and_arrives_unchanged(request: TransferRequest) -> None:
    assert len(request.encode()) == 141
    assert TransferRequest.decode(request.encode()) == request
