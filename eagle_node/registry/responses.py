"""Parses and validates registry responses: blobs, manifests and errors.

`Unverifiable` is raised for a manifest that is too large, or whose digest is not the SHA-256 of its
bytes by design (schema 1, other algorithms).
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Set
from itertools import islice

import msgspec
from msgspec import Struct

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    Unavailable,
    Unverifiable,
)
from eagle_node.common.metrics import Source
from eagle_node.common.text import printable
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Digest, digest_of, looks_like_digest, parse_digest
from eagle_node.registry.health import parse_retry_after
from eagle_node.registry.transport import Reply

OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
DOCKER_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
MANIFESTS = (OCI_INDEX, OCI_MANIFEST, DOCKER_LIST, DOCKER_MANIFEST)
"""The media types of current manifests and indexes."""
INDEXES = frozenset({OCI_INDEX, DOCKER_LIST})
OCI_CONFIG = "application/vnd.oci.image.config.v1+json"
IMAGE_CONFIGS = (OCI_CONFIG, "application/vnd.docker.container.image.v1+json")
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
    named = {_media_type(each).lower() for header in headers for each in header.split(",")} - {""}
    kinds = sorted({ANY if "*" in each else each for each in named})
    return frozenset(kinds[:_MAX_MEDIA_TYPES] or [ANY])


def is_same_response(accepts: Set[str], media_type: str, accepted_then: Set[str]) -> bool:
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


_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,19})-([0-9]{1,19})/([0-9]{1,19})\Z", re.IGNORECASE)


class RangesNotSupported(Unavailable):
    """The server cannot serve range requests."""


class RequestedRange(Struct, frozen=True):
    """The interval ``[start, stop)`` of a blob; ``stop`` None is its end."""

    start: int = 0
    stop: int | None = None

    def __post_init__(self) -> None:
        if self.start < 0 or (self.stop is not None and self.stop <= self.start):
            raise ValueError(f"invalid byte range: {self.start} to {self.stop}")

    def headers(self) -> dict[str, str]:
        """The ``Range`` header, unless this is the whole blob."""
        if self.start == 0 and self.stop is None:
            return {}
        return {"Range": f"bytes={self.start}-{'' if self.stop is None else self.stop - 1}"}

    def stop_in(self, size: int) -> int:
        """The exclusive end of this range in a blob of ``size`` bytes."""
        return min(self.stop or size, size)


def check_content_type(reply: Reply, subject: str) -> None:
    """Raise `Unavailable` for an HTML response: login pages have status 200 too."""
    media_type = _media_type(reply.headers.get("Content-Type", "")).lower()
    if media_type in ("text/html", "application/xhtml+xml"):
        raise Unavailable(
            f"{reply.name} sent a web page ({media_type}) instead of {subject}: is a login page or "
            "a proxy in between?"
        )


def _media_type(value: str) -> str:
    """The media type in a header's value, without parameters, and fit to be stored."""
    return printable(value.partition(";")[0].strip()[:_MAX_MEDIA_TYPE_LENGTH])


def content_coding(headers: Mapping[str, str]) -> str:
    """How a body is encoded (RFC 9110 section 8.4), in lower case; empty: it is not."""
    coding = headers.get("Content-Encoding", "").strip().lower()
    return "" if coding == "identity" else coding


def content_length(headers: Mapping[str, str]) -> int | None:
    """The ``Content-Length``. None if it is missing or malformed."""
    text = headers.get("Content-Length", "").strip()
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 19 else None


def whole_size(
    requested: RequestedRange, headers: Mapping[str, str], *, source: str, subject: str
) -> int:
    """The size of the whole blob in a 206 response. The wrong range raises `Unavailable`."""
    match = _CONTENT_RANGE.match(headers.get("Content-Range", "").strip())
    if not requested.headers() or match is None:
        raise Unavailable(f"{source} sent a 206 for {subject} without the requested range")
    first, last, size = map(int, match.groups())
    length = content_length(headers)
    stop = requested.stop_in(size)
    if (first, last + 1) != (requested.start, stop) or length not in (None, stop - first):
        raise Unavailable(
            f"{source} sent bytes {first}-{last} of {size} of {subject} when asked for "
            f"{requested.headers()['Range']}"
        )
    return size


MAX_ERROR_BODY = 1 << 16
"""Bytes that are read of an error response."""
_CODES = {401: "UNAUTHORIZED", 403: "DENIED", 416: "RANGE_INVALID", 429: "TOOMANYREQUESTS"}
_TRANSIENT = frozenset({407, 408, 421, 425})
"""4xx statuses that are about the connection, not about the resource."""
_RESET = re.compile(r"\bt=([0-9]{1,5})\b")
"""Seconds until a limit ends, in ``RateLimit`` (draft-ietf-httpapi-ratelimit-headers)."""


def error_for_status(
    status: int,
    headers: Mapping[str, str],
    body: bytes,
    source: str,
    subject: str,
    not_found: str = "NAME_UNKNOWN",
    challenge: str | None = None,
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
        retry_after_s=_retry_after_s(headers) if status == 429 else None,
    )


def _retry_after_s(headers: Mapping[str, str]) -> int | None:
    reset = _RESET.search(headers.get("RateLimit", ""))
    value = headers.get("Retry-After") or (reset[1] if reset else "")
    return parse_retry_after(value, headers.get("Date", ""))


def is_from_registry(headers: Mapping[str, str], body: bytes) -> bool:
    """Whether an error response shows that a registry has written it. That to a HEAD may not."""
    code, _ = _first_error(body)
    return bool(code) or "Docker-Distribution-Api-Version" in headers


def _first_error(body: bytes) -> tuple[str, str]:
    """Code and message of the first OCI error in ``body``; empty where it has none."""
    try:
        error = json.loads(body)["errors"][0]
        return _printable(error.get("code"), 64), _printable(error.get("message"), 300)
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return "", ""


def _printable(value: object, limit: int) -> str:
    text = value if isinstance(value, str) else ""
    return "".join(c if c.isprintable() else " " for c in text[:limit])


MAX_MANIFEST = 4 << 20
"""Bytes of a manifest (OCI distribution-spec: registries limit them to at least 4 MiB; so do
containerd and docker when they read)."""
_WARNING = re.compile(r'299 - "[\x20-\x7e]{1,250}"\Z')
_MAX_WARNINGS = 4


class BlobPermission(Struct, frozen=True, kw_only=True):
    """The permission to read a blob or a manifest."""

    size: int | None = None
    """Its size, if the registry sent it."""
    age_s: float = 0.0
    """Seconds since the registry gave the permission."""
    stale: bool = False
    """Whether it has expired, and is used because the registry is unavailable."""
    rate_limited: bool = False
    """Whether it is stale because of a rate limit. Other nodes should not retry then."""


class Manifest(BlobPermission, frozen=True, kw_only=True):
    """A manifest that the client may read. After a HEAD it has only metadata."""

    digest: Digest | None = None
    """None if a HEAD response has no digest."""
    media_type: str = ""
    """Without parameters; empty if the registry sent none."""
    body: bytes = b""
    """Matches the digest. It may be empty only after a HEAD."""
    warnings: tuple[str, ...] = ()
    """The registry's ``Warning`` headers, such as deprecation notices."""
    source: Source = "registry"
    """Where the body comes from."""


def registry_warnings(values: Iterable[str]) -> tuple[str, ...]:
    """The ``Warning`` headers that are meant for users (OCI distribution-spec)."""
    return tuple(islice(filter(_WARNING.match, values), _MAX_WARNINGS))


def manifest_response(
    headers: Mapping[str, str], body: bytes | None, *, reference: str, source: str
) -> Manifest:
    """Build a `Manifest` from a response. ``body`` is None for a HEAD.

    Raises `DigestMismatch` if the body differs from the requested digest, or for a tag from
    ``Docker-Content-Digest``. The header alone is trusted only if there is no body.
    """
    media_type = _media_type(headers.get("Content-Type", ""))
    named = headers.get("Docker-Content-Digest", "").strip()
    try:
        reported = parse_digest(named)
    except BadDigest:
        reported = None
    is_pinned = looks_like_digest(reference)
    if media_type.lower() in SCHEMA_1 or (looks_like_digest(named) and not (reported or is_pinned)):
        raise Unverifiable(f"{source} sent manifest {named[:200]} as {media_type[:100]}")
    expected = parse_digest(reference) if is_pinned else reported
    digest = expected if body is None else digest_of(body)
    if expected not in (None, digest):
        raise DigestMismatch(f"{source} sent manifest {digest} when {expected} was expected")
    size = content_length(headers) if body is None else len(body)
    if body and media_type not in MANIFESTS:
        media_type = _own_media_type(body) or media_type
    return Manifest(digest=digest, media_type=media_type, size=size, body=body or b"")


class _Typed(Struct, rename="camel"):
    media_type: str = ""


def _own_media_type(body: bytes) -> str:
    """The one of `MANIFESTS` that a manifest names; else empty.

    Clients choose their parser by ``Content-Type``, and one wrong header would be cached for all.
    """
    try:
        named = msgspec.json.decode(body, type=_Typed).media_type
    except (ValueError, msgspec.DecodeError, RecursionError):
        return ""
    return named if named in MANIFESTS else ""


_DETECT_HEADER = zlib.MAX_WBITS | 32
"""zlib's window size that reads gzip and deflate alike."""
_CHUNK = 64 << 10


class WrongSize(Unavailable):
    """A complete body has an unexpected length."""


ReadInto = Callable[[memoryview], int]
"""Fills the start of a buffer, and returns the number of bytes: 0 at the end. It blocks."""


async def chunks_of(read_into: ReadInto) -> AsyncIterator[bytes]:
    """The bytes of ``read_into`` for the event loop. That is slow: it is for few of them."""
    buffer = memoryview(bytearray(_CHUNK))
    while count := await start_thread(read_into, buffer):
        yield bytes(buffer[:count])


class BlobStream:
    """The bytes ``[start, stop)`` of a blob of ``size`` bytes. It can be read once."""

    def __init__(
        self, reply: Reply, body: ReadInto, wanted: RequestedRange, size: int, name: str
    ) -> None:
        self._body = body
        self._source = reply.name
        self._subject = name
        self.size = size
        self.ignores_range = reply.status == 200 and bool(wanted.headers())
        """Whether the server ignored ``Range`` and sends the whole blob."""
        self.start = 0 if self.ignores_range else wanted.start
        self.stop = size if self.ignores_range else wanted.stop_in(size)
        self._received = 0

    def read_into(self, buffer: memoryview) -> int:
        """A `ReadInto` of exactly ``stop - start`` bytes; they are not verified here.

        Raises `Unavailable` if the server stalls, disconnects or sends the wrong length. A download
        can resume after the bytes that it has got.
        """
        wanted = self.stop - self.start
        if self._received == wanted:
            return 0
        progress = f"received {self._received} of {wanted} bytes of {self._subject}"
        try:
            count = self._body(buffer[: wanted - self._received])
        except Unavailable as error:
            raise Unavailable(f"{error}; {progress}") from error
        if not count:
            raise WrongSize(f"{self._source} ended early; {progress}")
        self._received += count
        if self._received == wanted and self._has_more():
            raise WrongSize(f"{self._source} sends more than {wanted} bytes")
        return count

    def _has_more(self) -> bool:
        try:
            return self._body(memoryview(bytearray(1))) > 0
        except Unavailable:
            return False

    def chunks(self) -> AsyncIterator[bytes]:
        """See `chunks_of`."""
        return chunks_of(self.read_into)


class DecodedBody:
    """The decompressed body of ``reply``. Raises `Unavailable` for an unknown ``coding``."""

    def __init__(self, reply: Reply, coding: str, subject: str) -> None:
        if coding not in ("gzip", "x-gzip", "deflate"):
            raise Unavailable(f"{reply.name} sent {subject} in Content-Encoding {coding[:40]}")
        self._reply = reply
        self._coding = coding
        self._sent = f"{reply.name} sent {subject}"
        self._decoder = zlib.decompressobj(_DETECT_HEADER)
        self._encoded = memoryview(bytearray(_CHUNK))
        self._unread = b""

    def read_into(self, buffer: memoryview) -> int:
        """A `ReadInto`. Raises `Unavailable` if the body is damaged."""
        while not (data := self._decode(len(buffer))):
            if self._unread:
                continue
            self._unread = bytes(self._encoded[: self._reply.read_into(self._encoded)])
            if not self._unread and not self._decoder.eof:
                raise Unavailable(f"{self._sent} in a truncated {self._coding} coding")
            if not self._unread:
                break
        buffer[: len(data)] = data
        return len(data)

    def _decode(self, limit: int) -> bytes:
        if self._decoder.eof and self._unread:  # several members (RFC 1952 section 2.2)
            self._decoder = zlib.decompressobj(_DETECT_HEADER)
        if self._decoder.eof:
            return b""
        decoder = self._decoder
        try:
            data = decoder.decompress(self._unread, limit)
        except zlib.error:
            raise Unavailable(f"{self._sent} in a damaged {self._coding} coding") from None
        self._unread = decoder.unused_data if decoder.eof else decoder.unconsumed_tail
        return data
