"""Errors as gRPC statuses and trailers."""

from __future__ import annotations

import pytest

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
from eagle_node.rpc.messages import decode_error, encode_error, message, serialized


class _BadNameError(EagleError):
    """Another package's error that has an HTTP status."""

    status = 400
    code = "NAME_INVALID"


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (Denied("who?", status=401, code="UNAUTHORIZED"), "UNAUTHENTICATED"),
        (Denied("no", status=403, code="DENIED"), "PERMISSION_DENIED"),
        (Denied("none", status=404, code="BLOB_UNKNOWN"), "NOT_FOUND"),
        (Denied("beyond", status=416, code="RANGE_INVALID"), "OUT_OF_RANGE"),
        (Denied("slowly", status=429, code="TOOMANYREQUESTS"), "RESOURCE_EXHAUSTED"),
        (Denied("later", status=503, code="UNAVAILABLE"), "UNAVAILABLE"),
        (Denied("odd", status=451, code="DENIED"), "FAILED_PRECONDITION"),
        (BadDigest("md5:"), "INVALID_ARGUMENT"),
        (_BadNameError("A/B"), "INVALID_ARGUMENT"),
        (DigestMismatch("other bytes"), "DATA_LOSS"),
        (NoSpace("full"), "RESOURCE_EXHAUSTED"),
        (Unavailable("down"), "UNAVAILABLE"),
        (NoResponse("no data"), "UNAVAILABLE"),
        (StartError("?"), "UNKNOWN"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_each_error_has_a_status(error: EagleError, status: str) -> None:
    """Clients that do not read our trailer learn what happened from the status."""
    assert encode_error(error)[0] == status


@pytest.mark.parametrize(
    ("status", "http"),
    [("UNAUTHENTICATED", 401), ("PERMISSION_DENIED", 403), ("NOT_FOUND", 404)],
)
def test_a_denial_status_without_a_trailer_is_denied(status: str, http: int) -> None:
    error = decode_error(status, "no", b"")
    assert isinstance(error, Denied)
    assert error.status == http


@pytest.mark.parametrize("status", ["UNAVAILABLE", "RESOURCE_EXHAUSTED", "INTERNAL", "UNKNOWN"])
def test_another_status_without_a_trailer_is_unavailable(status: str) -> None:
    error = decode_error(status, "", b"")
    assert type(error) is Unavailable


def test_an_error_with_an_http_status_arrives_as_a_denial() -> None:
    error = decode_error(*encode_error(_BadNameError("A/B is no name")))
    assert isinstance(error, Denied)
    assert (error.status, error.code, str(error)) == (400, "NAME_INVALID", "A/B is no name")


def test_a_trailer_with_an_invalid_http_status_is_ignored() -> None:
    trailer = serialized(message("Error", kind="denied", status=200, code="OK"))
    error = decode_error("UNAVAILABLE", "?", trailer)
    assert type(error) is Unavailable


def test_a_long_challenge_is_left_out_rather_than_cut() -> None:
    """Errors fit into gRPC's metadata whatever the origin sent."""
    sent = Denied("x" * 10_000, status=401, code="UNAUTHORIZED", challenge="c" * 10_000)
    encoded = encode_error(sent)
    assert len(encoded[1]) + len(encoded[2]) < 8_000
    error = decode_error(*encoded)
    assert isinstance(error, Denied)
    assert error.challenge is None


def test_text_with_surrogates_can_be_sent() -> None:
    """File names with undecodable bytes, for one, end up in messages."""
    assert encode_error(Unavailable("bad \udcff name"))[1] == "bad ? name"
