"""Parses and validates registry responses: blobs, manifests and errors.

`Unverifiable` is raised for a manifest that is too large, or whose digest is not the SHA-256 of its
bytes by design (schema 1, other algorithms).
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import AsyncIterator, Iterable, Mapping, Set
from itertools import islice
from typing import Any

from msgspec import Struct
from multidict import CIMultiDict

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    Unavailable,
    Unverifiable,
)
from eagle_node.common.metrics import Source
from eagle_node.common.values import Digest, digest_of, looks_like_digest, parse_digest
from eagle_node.registry.forwarding import parse_length
from eagle_node.registry.transport import Reply

OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
DOCKER_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
MANIFESTS = (OCI_INDEX, OCI_MANIFEST, DOCKER_LIST, DOCKER_MANIFEST)
"""The media types of current manifests and indexes."""
INDEXES = frozenset({OCI_INDEX, DOCKER_LIST})
SCHEMA_1 = frozenset(
    {
        "application/vnd.docker.distribution.manifest.v1+json",
        "application/vnd.docker.distribution.manifest.v1+prettyjws",
    }
)
"""Docker's first format: its digest leaves out the signature that the manifest ends with."""
ANY = "*/*"
_MAX_MEDIA_TYPES = 32
"""Media types that are read from one request. containerd sends five."""
_MAX_MEDIA_TYPE_LENGTH = 255
"""Characters of a media type (RFC 6838 section 4.2: 127 on each side of the slash)."""


def accepted(headers: Iterable[str]) -> frozenset[str]:
    """The media types that ``Accept`` headers name, without parameters; none named means any."""
    named = {
        each.partition(";")[0].strip().lower()[:_MAX_MEDIA_TYPE_LENGTH]
        for header in headers
        for each in header.split(",")
    } - {""}
    kinds = sorted({ANY if "*" in each else each for each in named})
    return frozenset(kinds[:_MAX_MEDIA_TYPES] or [ANY])


def is_same_response(accepts: Set[str], *, media_type: str, accepted_then: Set[str]) -> bool:
    """Whether a registry that has answered ``media_type`` would do so for ``accepts`` as well.

    The docker registry sends the linux/amd64 manifest to a client that accepts no index. So a
    manifest is reused for other clients only if the first client accepted an index too.
    """
    if accepts == accepted_then:
        return True
    if media_type not in accepts and ANY not in accepts:
        return False
    indexes = INDEXES if ANY in accepts else INDEXES & accepts
    return media_type in INDEXES or indexes <= accepted_then


class ForwardedResponse:
    """A response to forward: status, end-to-end headers and body."""

    def __init__(self, reply: Reply, headers: CIMultiDict[str]) -> None:
        self._reply = reply
        self.status = reply.status
        self.headers = headers
        """May hold a name more than once; ``Content-Length`` is there if the origin sent it."""

    def chunks(self) -> AsyncIterator[bytes]:
        """Stream the body without decoding it. Raises `Unavailable` if it is aborted."""
        return self._reply.chunks()


_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,19})-([0-9]{1,19})/([0-9]{1,19})\Z", re.IGNORECASE)
_WEB_PAGES = frozenset({"text/html", "application/xhtml+xml"})


class RangesNotSupported(Unavailable):
    """The server cannot serve range requests."""


class RequestedRange(Struct, frozen=True, kw_only=True):
    """The interval ``[start, stop)`` of a blob; ``stop`` None is its end."""

    start: int
    stop: int | None

    def __post_init__(self) -> None:
        if self.start < 0 or (self.stop is not None and self.stop <= self.start):
            raise ValueError(f"invalid byte range: {self.start} to {self.stop}")

    def header(self) -> str | None:
        """The ``Range`` value, or None for the whole blob."""
        if self.start == 0 and self.stop is None:
            return None
        return f"bytes={self.start}-{'' if self.stop is None else self.stop - 1}"


def check_content_type(headers: Mapping[str, str], *, source: str, subject: str) -> None:
    """Raise `Unavailable` for an HTML response: login pages have status 200 too."""
    media_type = headers.get("Content-Type", "").partition(";")[0].strip().lower()
    if media_type in _WEB_PAGES:
        raise Unavailable(
            f"{source} sent a web page ({media_type}) instead of {subject}: is a login page or a "
            "proxy in between?"
        )


def content_coding(headers: Mapping[str, str]) -> str:
    """How a body is encoded (RFC 9110 section 8.4), in lower case; empty: it is not."""
    coding = headers.get("Content-Encoding", "").strip().lower()
    return "" if coding == "identity" else coding


def whole_size(
    requested: RequestedRange, status: int, headers: Mapping[str, str], *, source: str, subject: str
) -> int | None:
    """The size of the whole blob in a 200 or 206 response, if it reports one.

    A 200 always has the whole blob. A 206 with the wrong range raises `Unavailable`.
    """
    length = parse_length(headers.get("Content-Length"))
    if status == 200:
        return length
    match = _CONTENT_RANGE.match(headers.get("Content-Range", "").strip())
    if requested.header() is None or match is None:
        raise Unavailable(f"{source} sent a 206 for {subject} without the requested range")
    first, last, size = (int(number) for number in match.groups())
    stop = size if requested.stop is None else min(requested.stop, size)
    if (first, last + 1) != (requested.start, stop) or length not in (None, stop - first):
        raise Unavailable(
            f"{source} sent bytes {first}-{last} of {size} of {subject} when asked for "
            f"{requested.header()}"
        )
    return size


MAX_ERROR_BODY = 1 << 16
"""Bytes that are read of an error response."""
_CODES = {
    401: "UNAUTHORIZED",
    403: "DENIED",
    404: "NAME_UNKNOWN",
    405: "UNSUPPORTED",
    416: "RANGE_INVALID",
    429: "TOOMANYREQUESTS",
}
_TRANSIENT = frozenset({407, 408, 421, 425})
"""4xx statuses that are about the connection, not about the resource."""


def error_for_status(
    status: int,
    headers: Mapping[str, str],
    body: bytes,
    *,
    source: str,
    subject: str,
    challenge: str | None = None,
    not_found: str = "NAME_UNKNOWN",
) -> EagleError:
    """The error for a response of ``source`` about ``subject``.

    ``not_found`` is the default OCI code of a 404. 4xx is `Denied`. Any other status, even an
    unexpected success, is `Unavailable`.
    """
    code, detail = _first_error(body)
    reason = f": {detail}" if detail else ""
    message = f"{source} answered {status} for {subject}{reason}"
    if not 400 <= status < 500 or status in _TRANSIENT:
        return Unavailable(message)
    fallback = not_found if status == 404 else _CODES.get(status, "UNSUPPORTED")
    return Denied(
        message,
        status=status,
        code=code or fallback,
        challenge=challenge if status == 401 else None,
        retry_after=headers.get("Retry-After") if status == 429 else None,
    )


def _first_error(body: bytes) -> tuple[str, str]:
    """Code and message of the first OCI error in ``body``; empty where it has none."""
    try:
        tree: Any = json.loads(body)
        error = tree["errors"][0]
        code, message = error.get("code"), error.get("message")
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return "", ""
    return _printable(code, 64), _printable(message, 300)


def _printable(value: object, limit: int) -> str:
    text = value if isinstance(value, str) else ""
    return "".join(c if c.isprintable() else " " for c in text[:limit])


MAX_MANIFEST = 4 << 20
"""Bytes of a manifest (OCI distribution-spec: registries limit them to at least 4 MiB; so do
containerd and docker when they read)."""
_WARNING = re.compile(r'299 - "[\x20-\x7e]{1,250}"\Z')
_MAX_WARNINGS = 4


class Manifest(Struct, frozen=True, kw_only=True):
    """A manifest that the client may read. After a HEAD it has only metadata."""

    digest: Digest | None
    """None if a HEAD response has no digest."""
    media_type: str
    """Without parameters; empty if the registry sent none."""
    size: int | None
    """None if a HEAD response has no length."""
    body: bytes = b""
    """Matches the digest. It may be empty only after a HEAD."""
    age_s: float = 0.0
    """Seconds since the registry's response."""
    stale: bool = False
    """Whether it has expired, and is used because the registry is unavailable."""
    rate_limited: bool = False
    """Whether it is stale because of a rate limit. Other nodes should not retry then."""
    authorizes: bool = True
    """Whether its sender is trusted to authorize the client for cached copies of this digest."""
    warnings: tuple[str, ...] = ()
    """The registry's ``Warning`` headers, such as deprecation notices."""
    source: Source = "registry"
    """Where the body comes from."""


def registry_warnings(values: Iterable[str]) -> tuple[str, ...]:
    """The ``Warning`` headers that are meant for users (OCI distribution-spec)."""
    return tuple(islice(filter(_WARNING.match, values), _MAX_WARNINGS))


def check_size(headers: Mapping[str, str], *, source: str, subject: str) -> int | None:
    size = parse_length(headers.get("Content-Length"))
    if size is not None and size > MAX_MANIFEST:
        raise Unverifiable(
            f"{source} sent {size} bytes for manifest {subject}; manifests have at most "
            f"{MAX_MANIFEST}"
        )
    return size


def manifest_response(
    headers: Mapping[str, str],
    body: bytes | None,
    *,
    reference: str,
    size: int | None,
    source: str,
    warnings: Iterable[str] = (),
) -> Manifest:
    """Build a `Manifest` from a response. ``body`` is None for a HEAD.

    Raises `DigestMismatch` if body, ``Docker-Content-Digest`` and requested digest differ. The
    header alone is trusted only if there is no body.
    """
    media_type = headers.get("Content-Type", "").partition(";")[0].strip()
    named = headers.get("Docker-Content-Digest", "").strip()
    reported = _digest_header(headers)
    is_pinned = looks_like_digest(reference)
    if media_type.lower() in SCHEMA_1 or (looks_like_digest(named) and not (reported or is_pinned)):
        raise Unverifiable(f"{source} sent manifest {named[:200]} as {media_type[:100]}")
    digest = reported if body is None else digest_of(body)
    expected = parse_digest(reference) if is_pinned else None
    for other in (expected, reported):
        if other is not None and digest is not None and other != digest:
            raise DigestMismatch(f"{source} sent manifest {digest} when {other} was expected")
    return Manifest(
        digest=digest or expected,
        media_type=media_type,
        size=size if body is None else len(body),
        body=body or b"",
        warnings=tuple(warnings),
    )


def _digest_header(headers: Mapping[str, str]) -> Digest | None:
    try:
        return parse_digest(headers.get("Docker-Content-Digest", ""))
    except BadDigest:
        return None


_CODINGS = frozenset({"gzip", "x-gzip", "deflate"})
_DETECT_HEADER = zlib.MAX_WBITS | 32
"""zlib's window size that reads gzip and deflate alike."""
_MAX_DECODED_CHUNK = 1 << 18
"""Bytes of a decompressed chunk."""


class WrongSize(Unavailable):
    """A complete body has an unexpected length."""


class BlobStream:
    """The bytes ``[start, stop)`` of a blob of ``size`` bytes. It can be read once."""

    def __init__(
        self,
        chunks: AsyncIterator[bytes],
        requested: RequestedRange,
        status: int,
        size: int,
        validator: str,
        *,
        source: str,
        subject: str,
    ) -> None:
        """``chunks`` and ``status`` belong to the response for ``requested``."""
        self._chunks = chunks
        self._source = source
        self._subject = subject
        self.size = size
        """Bytes of the whole blob."""
        self.ignores_range = status == 200 and requested.header() is not None
        """Whether the server ignored ``Range`` and sends the whole blob."""
        self.start = 0 if self.ignores_range else requested.start
        """Offset in the blob of the first byte."""
        self.stop = (
            size if self.ignores_range or requested.stop is None else min(requested.stop, size)
        )
        """Offset after the last byte."""
        self.validator = validator
        """``ETag`` or ``Last-Modified``; empty if the server sends neither."""

    async def chunks(self) -> AsyncIterator[bytes]:
        """The bytes in order, exactly ``stop - start`` of them; they are not verified here.

        Raises `Unavailable` if the server stalls, disconnects or sends the wrong length. A download
        can resume after the bytes that were yielded.
        """
        wanted, received = self.stop - self.start, 0
        try:
            async for chunk in self._chunks:
                data = chunk[: wanted - received]
                received += len(data)
                if data:
                    yield data
                if len(data) < len(chunk):
                    raise WrongSize(f"{self._source} sends more than {wanted} bytes")
                if received == wanted:
                    return
        except WrongSize:
            raise
        except Unavailable as error:
            raise Unavailable(
                f"{error}; received {received} of {wanted} bytes of {self._subject}"
            ) from error
        if received < wanted:
            raise WrongSize(
                f"{self._source} ended early; received {received} of {wanted} bytes of "
                f"{self._subject}"
            )


async def decoded(reply: Reply, coding: str, subject: str) -> AsyncIterator[bytes]:
    """Decompress the body of ``reply``. Raises `Unavailable` if that fails."""
    if coding not in _CODINGS:
        raise Unavailable(f"{reply.name} sent {subject} in Content-Encoding {coding[:40]}")
    decoder = zlib.decompressobj(_DETECT_HEADER)
    try:
        async for chunk in reply.chunks():
            while chunk:
                if decoder.eof:  # gzip may consist of several members (RFC 1952 section 2.2)
                    decoder = zlib.decompressobj(_DETECT_HEADER)
                yield decoder.decompress(chunk, _MAX_DECODED_CHUNK)
                chunk = decoder.unconsumed_tail or decoder.unused_data
        yield decoder.flush()
    except zlib.error:
        raise Unavailable(f"{reply.name} sent {subject} in a damaged {coding} coding") from None
    if not decoder.eof:
        raise Unavailable(f"{reply.name} sent {subject} in a truncated {coding} coding")
