"""Validation of registry responses."""

from __future__ import annotations

import json

import pytest

from eagle_node.common.errors import Denied, DigestMismatch, Unavailable, Unverifiable
from eagle_node.common.values import Digest, digest_of
from eagle_node.registry.responses import (
    ANY,
    DOCKER_LIST,
    DOCKER_MANIFEST,
    OCI_INDEX,
    Manifest,
    RequestedRange,
    accepted,
    content_coding,
    error_for_status,
    is_same_response,
    manifest_response,
    whole_size,
)


def size_of(asked: RequestedRange, status: int, **headers: str) -> int | None:
    """The blob size in a response."""
    named = {key.replace("_", "-"): value for key, value in headers.items()}
    return whole_size(asked, named, source="it", subject="blob")


@pytest.mark.parametrize(
    ("start", "stop", "header"),
    [(0, None, None), (5, None, "bytes=5-"), (0, 10, "bytes=0-9"), (5, 6, "bytes=5-5")],
)
def test_an_interval_is_asked_for_by_its_last_byte(
    start: int, stop: int | None, header: str | None
) -> None:
    """Half-open here, inclusive on the wire; the whole blob needs no range."""
    assert RequestedRange(start=start, stop=stop).headers().get("Range") == header


def test_an_empty_interval_cannot_be_asked_for() -> None:
    """HTTP has no spelling for it."""
    for start, stop in ((3, 3), (4, 2), (-1, None)):
        with pytest.raises(ValueError, match="invalid byte range"):
            RequestedRange(start=start, stop=stop)


@pytest.mark.parametrize(
    "content_range",
    ["", "bytes 5-9/*", "bytes */100", "bytes 0-4/100", "bytes 5-8/100", "bytes 5-10/100", "x"],
)
def test_a_206_must_have_the_requested_range_and_a_size(content_range: str) -> None:
    asked = RequestedRange(start=5, stop=10)
    assert size_of(asked, 206, Content_Range="bytes 5-9/100", Content_Length="5") == 100
    with pytest.raises(Unavailable):
        size_of(asked, 206, Content_Range=content_range)


def test_content_range_and_content_length_must_agree() -> None:
    with pytest.raises(Unavailable):
        size_of(
            RequestedRange(start=5, stop=10), 206, Content_Range="bytes 5-9/100", Content_Length="6"
        )


def test_a_206_without_a_range_request_is_refused() -> None:
    with pytest.raises(Unavailable, match="without the requested range"):
        size_of(RequestedRange(start=0, stop=None), 206, Content_Range="bytes 0-9/10")


def test_a_range_that_reaches_over_the_end_is_clamped() -> None:
    """RFC 9110 14.1.2: the last byte is the end of the representation."""
    assert size_of(RequestedRange(start=5, stop=99), 206, Content_Range="bytes 5-9/10") == 10


def test_identity_is_not_a_content_coding() -> None:
    assert content_coding({}) == ""
    assert content_coding({"Content-Encoding": "Identity"}) == ""
    assert content_coding({"Content-Encoding": " GZIP"}) == "gzip"


BODY = b"{}"
DIGEST = digest_of(BODY)
OTHER = digest_of(b"other")


def made(body: bytes | None, reference: str, reported: str | None = None) -> Manifest:
    """The manifest of a response with the digest header ``reported``."""
    headers = {
        "Content-Type": "application/vnd.oci.image.index.v1+json; charset=utf-8",
        "Content-Length": "9",
    }
    if reported is not None:
        headers["Docker-Content-Digest"] = reported
    return manifest_response(headers, body, reference=reference, source="it")


def test_a_body_has_its_own_digest_and_size() -> None:
    """Whatever the headers lack."""
    reply = made(BODY, "v1")
    assert (reply.digest, reply.size, reply.body) == (DIGEST, 2, BODY)
    assert reply.media_type == "application/vnd.oci.image.index.v1+json"


@pytest.mark.parametrize(
    ("body", "reference", "reported"),
    [(BODY, OTHER, None), (BODY, OTHER, OTHER), (BODY, "v1", OTHER), (None, DIGEST, OTHER)],
)
def test_a_digest_that_does_not_fit_is_wrong_content(
    body: bytes | None, reference: str, reported: Digest | None
) -> None:
    """By reference or by header, by GET or by HEAD."""
    with pytest.raises(DigestMismatch):
        made(body, reference, reported)


def test_a_head_uses_its_digest_header_or_else_the_requested_digest() -> None:
    assert made(None, "v1").digest is None
    assert made(None, "v1", DIGEST).digest == DIGEST
    assert made(None, DIGEST, "sha512:00").digest == DIGEST
    assert made(None, "v1").size == 9


@pytest.mark.parametrize("body", [BODY, None])
def test_sha512_and_schema_1_manifests_are_unverifiable(body: bytes | None) -> None:
    with pytest.raises(Unverifiable, match="sha512"):
        made(body, "v1", f"sha512:{'0' * 128}")
    schema_1 = {"Content-Type": "application/vnd.docker.distribution.manifest.v1+prettyjws"}
    for reference in ("v1", OTHER):
        with pytest.raises(Unverifiable, match="prettyjws"):
            manifest_response(schema_1, body, reference=reference, source="it")


@pytest.mark.parametrize(
    ("headers", "types"),
    [
        ((), {ANY}),
        (("", " , "), {ANY}),
        (("A/b;q=0.5, c/d", "c/d"), {"a/b", "c/d"}),
        (("application/*, a/b",), {ANY, "a/b"}),
    ],
)
def test_accept_headers_are_a_set(headers: tuple[str, ...], types: set[str]) -> None:
    """Order, case and parameters make no difference."""
    assert accepted(headers) == types


def test_accepted_media_types_are_bounded() -> None:
    """They are stored with the tag."""
    found = accepted([",".join(f"a/{'x' * 999}{n}" for n in range(9)), *map(str, range(999))])
    assert len(found) <= 32
    assert max(map(len, found)) <= 255


@pytest.mark.parametrize(
    ("accepts", "media_type", "then", "same"),
    [
        ({DOCKER_LIST, DOCKER_MANIFEST}, DOCKER_MANIFEST, {DOCKER_MANIFEST}, False),
        ({ANY}, DOCKER_MANIFEST, {DOCKER_MANIFEST}, False),
        ({DOCKER_LIST, DOCKER_MANIFEST}, DOCKER_MANIFEST, {ANY}, False),
        ({DOCKER_LIST, OCI_INDEX}, DOCKER_LIST, {DOCKER_LIST}, True),
        ({DOCKER_MANIFEST}, DOCKER_LIST, {DOCKER_LIST}, False),
        ({DOCKER_MANIFEST}, DOCKER_LIST, {DOCKER_MANIFEST}, True),
        ({DOCKER_MANIFEST}, DOCKER_MANIFEST, {DOCKER_LIST, DOCKER_MANIFEST}, True),
        ({ANY, DOCKER_MANIFEST}, DOCKER_MANIFEST, {OCI_INDEX, DOCKER_LIST, "a/b"}, True),
    ],
)
def test_a_manifest_is_reused_only_if_its_client_accepted_the_same_indexes(
    accepts: set[str], media_type: str, then: set[str], same: bool
) -> None:
    assert is_same_response(accepts, media_type=media_type, accepted_then=then) == same


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (401, "UNAUTHORIZED"),
        (403, "DENIED"),
        (404, "BLOB_UNKNOWN"),
        (416, "RANGE_INVALID"),
        (429, "TOOMANYREQUESTS"),
        (451, "UNSUPPORTED"),
    ],
)
def test_a_4xx_is_a_denial_with_its_status_and_code(status: int, code: str) -> None:
    error = error_for_status(
        status,
        {"Retry-After": "9"},
        b"",
        source="registry a",
        subject="blob b",
        challenge="Basic",
        not_found="BLOB_UNKNOWN",
    )
    assert isinstance(error, Denied)
    assert (error.status, error.code) == (status, code)
    assert error.challenge == ("Basic" if status == 401 else None)
    assert error.retry_after == ("9" if status == 429 else None)
    assert str(error) == f"registry a answered {status} for blob b"


@pytest.mark.parametrize("status", [204, 300, 304, 408, 425, 500, 502, 503, 504])
def test_other_statuses_are_unavailable(status: int) -> None:
    """Another source may do better; 408 in particular never reaches a client."""
    error = error_for_status(status, {}, b"", source="it", subject="that")
    assert isinstance(error, Unavailable)
    assert str(status) in str(error)


def test_the_registrys_error_message_is_preserved() -> None:
    """Code and message of its first error, without control characters."""
    body = json.dumps({"errors": [{"code": "NAME_UNKNOWN", "message": "no\nsuch repo"}]}).encode()
    error = error_for_status(404, {}, body, source="it", subject="that", not_found="BLOB_UNKNOWN")
    assert isinstance(error, Denied)
    assert error.code == "NAME_UNKNOWN"
    assert str(error) == "it answered 404 for that: no such repo"
