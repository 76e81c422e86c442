"""Validation of registry responses."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import Denied, DigestMismatch, Unavailable, Unverifiable
from eagle_node.common.values import digest_of
from eagle_node.registry.files import validator_of
from eagle_node.registry.names import oci_error
from eagle_node.registry.responses import (
    ANY,
    DOCKER_LIST,
    DOCKER_MANIFEST,
    OCI_INDEX,
    OCI_MANIFEST,
    Manifest,
    RequestedRange,
    accepted,
    content_coding,
    content_length,
    error_for_status,
    is_same_response,
    manifest_response,
    whole_size,
)

BODY = b"{}"
DIGEST, OTHER = digest_of(BODY), digest_of(b"other")


def size_of(start: int, stop: int | None, content_range: str, length: object = "") -> int:
    headers = {"Content-Range": content_range, "Content-Length": str(length)}
    return whole_size(RequestedRange(start, stop), headers, source="it", subject="blob")


@pytest.mark.parametrize(("start", "stop"), [(3, 3), (4, 2), (-1, None)])
def test_an_empty_range_cannot_be_asked_for(start: int, stop: int | None) -> None:
    with pytest.raises(ValueError, match="invalid byte range"):
        RequestedRange(start, stop)


@pytest.mark.parametrize(
    "sent", ["", "5-9/*", "*/99", "0-4/99", "4-9/99", "5-8/99", "5-10/99", "5-9/9"]
)
def test_a_206_must_have_the_requested_range_and_a_size(sent: str) -> None:
    with pytest.raises(Unavailable):
        size_of(5, 10, f"bytes {sent}")


def test_a_206_needs_a_range_request_and_a_matching_length() -> None:
    with pytest.raises(Unavailable, match="without the requested range"):
        size_of(0, None, "bytes 0-9/10")
    with pytest.raises(Unavailable, match="sent bytes 5-9"):
        size_of(5, 10, "bytes 5-9/100", 6)


@given(st.text())
def test_only_a_number_is_a_length(text: str) -> None:
    length = content_length({"Content-Length": text})
    assert not length or str(length) == text.strip().lstrip("0")


def test_identity_is_not_a_content_coding() -> None:
    assert content_coding({}) == content_coding({"Content-Encoding": "Identity"}) == ""
    assert content_coding({"Content-Encoding": " GZIP"}) == "gzip"


def test_etag_is_preferred_to_last_modified() -> None:
    assert validator_of({"ETag": '"1"', "Last-Modified": "yesterday"}) == '"1"'
    assert validator_of({"Last-Modified": "yesterday"}) == "yesterday"
    assert validator_of({}) == ""


def made(body: bytes | None, reference: str, reported: str = "", kind: str = "a/b") -> Manifest:
    """The manifest of a response with the digest header ``reported``."""
    headers = {"Content-Type": f"{kind}; charset=utf-8", "Docker-Content-Digest": reported}
    headers["Content-Length"] = "9"
    return manifest_response(headers, body, reference=reference, source="it")


@pytest.mark.parametrize(
    ("body", "reference", "reported"),
    [(BODY, OTHER, ""), (BODY, OTHER, OTHER), (BODY, "v1", OTHER)],
)
def test_body_header_and_reference_must_agree(body: bytes, reference: str, reported: str) -> None:
    with pytest.raises(DigestMismatch):
        made(body, reference, reported)


def test_the_digest_is_that_of_the_body_or_the_header_or_the_request() -> None:
    assert made(BODY, "v1") == Manifest(digest=DIGEST, media_type="a/b", size=2, body=BODY)
    assert made(None, "v1") == Manifest(digest=None, media_type="a/b", size=9)
    assert made(BODY, DIGEST, OTHER).digest == DIGEST
    assert made(None, "v1", DIGEST).digest == made(None, DIGEST, "sha512:00").digest == DIGEST


@pytest.mark.parametrize(
    ("header", "named", "expected"),
    [
        ("text/plain", OCI_INDEX, OCI_INDEX),
        ("", OCI_MANIFEST, OCI_MANIFEST),
        (OCI_MANIFEST, OCI_INDEX, OCI_MANIFEST),
        ("a/b", "text/html", "a/b"),
        ("a/b", 5, "a/b"),
    ],
)
def test_a_manifest_names_its_own_type_if_the_header_names_none(
    header: str, named: object, expected: str
) -> None:
    body = json.dumps({"mediaType": named}).encode()
    assert made(body, "v1", kind=header).media_type == expected


@pytest.mark.parametrize("body", [BODY, None])
def test_sha512_and_schema_1_manifests_are_unverifiable(body: bytes | None) -> None:
    with pytest.raises(Unverifiable, match="sha512"):
        made(body, "v1", f"sha512:{'0' * 128}")
    for reference in ("v1", OTHER):
        with pytest.raises(Unverifiable, match="prettyjws"):
            made(body, reference, kind="application/vnd.docker.distribution.manifest.v1+prettyjws")


def test_accept_headers_are_a_set_without_order_case_and_parameters() -> None:
    assert accepted([]) == accepted(["", " , "]) == {ANY}
    assert accepted(["A/b;q=0.5, c/d", "c/d"]) == {"a/b", "c/d"}
    assert accepted(["application/*, a/b"]) == {ANY, "a/b"}


def test_header_values_that_are_stored_are_unicode() -> None:
    """aiohttp turns other bytes into surrogates, which SQLite and JSON refuse."""
    assert accepted(["a/\udce9"]) == {"a/\ufffd"}
    assert made(BODY, "v1", kind="a/\udce9").media_type == "a/\ufffd"
    first, second = (validator_of({"ETag": etag}) for etag in ('"\udce8"', '"\udce9"'))
    assert first.encode() != second.encode()


def test_accepted_media_types_are_bounded() -> None:
    """They are stored with the tag."""
    assert len(accepted(map(str, range(999)))) == 32
    assert accepted(["x" * 999]) == {"x" * 255}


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
    assert is_same_response(accepts, media_type, then) == same


@pytest.mark.parametrize("status", [204, 300, 304, 408, 425, 500, 502, 503, 504])
def test_statuses_that_deny_nothing_are_unavailable(status: int) -> None:
    """Another source may do better; 408 in particular never reaches a client."""
    error = error_for_status(status, {}, b"", source="it", subject="that")
    assert (type(error), str(error)) == (Unavailable, f"it answered {status} for that")


def test_the_registrys_code_and_message_are_preserved_without_control_characters() -> None:
    body = json.dumps({"errors": [{"code": "NAME_UNKNOWN", "message": "no\nsuch repo"}]}).encode()
    error = error_for_status(404, {}, body, source="it", subject="that", not_found="BLOB_UNKNOWN")
    assert isinstance(error, Denied)
    assert (error.code, str(error)) == ("NAME_UNKNOWN", "it answered 404 for that: no such repo")


@given(st.integers(0, 999), st.binary(max_size=200), st.text())
def test_every_error_response_has_a_status_for_clients(status: int, body: bytes, wait: str) -> None:
    error = error_for_status(status, {"Retry-After": wait}, body, source="it", subject="that")
    assert oci_error(error)[0] not in (408, 500)
