"""The contract: it is read as protoc reads it, and messages and errors arrive unchanged."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    NoResponse,
    NoSpace,
    StartError,
    Unavailable,
)
from eagle_node.registry.names import BadName
from eagle_node.rpc.messages import (
    FetchReply,
    HeartbeatEvent,
    InlineEvent,
    LayoutEvent,
    Method,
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
from tests.unit.rpc.examples import generated_modules

u32, u64 = st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1)
events = st.one_of(
    st.builds(LayoutEvent, size=u64, version=u32, bittorrent_port=u32, http_port=u32, age_ms=u64),
    st.builds(SegmentEvent, index=u32, root=st.binary(max_size=32)),
    st.builds(InlineEvent, data=st.binary(), age_ms=u64),
    st.builds(HeartbeatEvent, received=u64, queued=st.booleans()),
)
texts, headers = st.text(max_size=200), st.none() | st.text(min_size=1, max_size=200)
statuses = st.integers(400, 599)
errors = st.one_of(
    st.builds(Denied, texts, status=statuses, code=texts, challenge=headers, retry_after=headers),
    *(st.builds(c, texts) for c in (BadDigest, NoSpace, NoResponse, Unavailable, DigestMismatch)),
)


def test_the_file_is_read_as_protoc_reads_it() -> None:
    """Names, numbers, types, oneofs and methods are the same."""
    compiled = FileDescriptorProto.FromString(generated_modules()[0].DESCRIPTOR.serialized_pb)
    assert list(methods().values()) == [
        Method(
            f"/{compiled.package}.{service.name}/{method.name}",
            method.input_type.rpartition(".")[2],
            method.output_type.rpartition(".")[2],
            method.server_streaming,
        )
        for service in compiled.service
        for method in service.method
    ]
    compiled.ClearField("service")
    compiled.name = "metainfo.proto"
    assert compiled == file_descriptor()


def test_importing_the_package_imports_neither_grpc_nor_protobuf() -> None:
    imports = "import sys, eagle_node.rpc.client, eagle_node.rpc.server"
    program = f"{imports}; assert not {{'grpc', 'google.protobuf'}} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


@given(events)
def test_events_arrive_unchanged(event: FetchReply) -> None:
    raw = serialized(message("FetchReply", **event_fields(event)))
    assert event_of(parsed("FetchReply", raw)) == event


@given(st.sampled_from(sorted({method.reply for method in methods().values()})), st.binary())
def test_any_bytes_are_a_message_or_a_value_error(name: str, data: bytes) -> None:
    with suppress(ValueError):
        parsed(name, data)


@pytest.mark.parametrize(
    ("kind", "field"),
    [
        (described.name, field.name)
        for described in file_descriptor().message_type
        for field in described.field
        if field.type in (field.TYPE_STRING, field.TYPE_BYTES) and field.name != "metainfo"
    ],
)
def test_5_mib_in_any_field_are_neither_read_nor_sent(kind: str, field: str) -> None:
    is_repeated = not isinstance(getattr(message(kind), field), str | bytes)
    long = b"a" * (5 << 20)
    made = message(kind, **{field: [long] if is_repeated else long})
    with pytest.raises(ValueError, match=f"{field}: longer than"):
        parsed(kind, made.SerializeToString())
    with pytest.raises(Unavailable, match="exceeds the limits of other nodes"):
        serialized(made)


@given(errors)
def test_errors_arrive_with_the_same_class_text_and_fields(error: EagleError) -> None:
    arrived = decode_error(*encode_error(error))
    assert (type(arrived), str(arrived), vars(arrived)) == (type(error), str(error), vars(error))


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (401, "UNAUTHENTICATED"),
        (403, "PERMISSION_DENIED"),
        (404, "NOT_FOUND"),
        (416, "OUT_OF_RANGE"),
        (429, "RESOURCE_EXHAUSTED"),
        (503, "UNAVAILABLE"),
        (451, "FAILED_PRECONDITION"),
        (BadDigest, "INVALID_ARGUMENT"),
        (BadName, "INVALID_ARGUMENT"),
        (DigestMismatch, "DATA_LOSS"),
        (NoSpace, "RESOURCE_EXHAUSTED"),
        (Unavailable, "UNAVAILABLE"),
        (NoResponse, "UNAVAILABLE"),
        (StartError, "UNKNOWN"),
    ],
)
def test_each_error_has_a_status(error: int | type[EagleError], status: str) -> None:
    """Clients that do not read our trailer learn what happened from the status."""
    raised = Denied("no", status=error, code="X") if isinstance(error, int) else error("no")
    assert encode_error(raised)[0] == status


@pytest.mark.parametrize(
    ("status", "http"), [("UNAUTHENTICATED", 401), ("PERMISSION_DENIED", 403), ("NOT_FOUND", 404)]
)
def test_a_denial_status_without_a_trailer_is_denied(status: str, http: int) -> None:
    error = decode_error(status, "no", b"")
    assert (type(error), vars(error)["status"]) == (Denied, http)


@pytest.mark.parametrize(
    "trailer", [b"", b"\xff", serialized(message("Error", kind="denied", status=200))]
)
@pytest.mark.parametrize("status", ["UNAVAILABLE", "RESOURCE_EXHAUSTED", "INTERNAL", "UNKNOWN"])
def test_another_status_without_a_valid_trailer_is_unavailable(status: str, trailer: bytes) -> None:
    assert type(decode_error(status, "", trailer)) is Unavailable


@given(st.sampled_from(["UNKNOWN", "NOT_FOUND", "CANCELLED"]), texts, st.binary(max_size=100))
def test_any_trailer_decodes_to_an_error(status: str, text: str, trailer: bytes) -> None:
    assert isinstance(decode_error(status, text, trailer), EagleError)


def test_an_error_with_an_http_status_arrives_as_a_denial() -> None:
    error = decode_error(*encode_error(BadName("A/B is no name")))
    assert isinstance(error, Denied)
    assert (error.status, error.code, str(error)) == (400, "NAME_INVALID", "A/B is no name")


def test_a_long_challenge_is_left_out_rather_than_cut() -> None:
    """Errors fit into gRPC's metadata whatever the origin sent."""
    sent = Denied("x" * 10_000, status=401, code="UNAUTHORIZED", challenge="c" * 10_000)
    assert sum(map(len, encode_error(sent))) < 8_000
    assert vars(decode_error(*encode_error(sent)))["challenge"] is None


def test_text_with_surrogates_can_be_sent() -> None:
    """File names with undecodable bytes, for one, end up in messages."""
    assert encode_error(Unavailable("bad \udcff name"))[1] == "bad ? name"
