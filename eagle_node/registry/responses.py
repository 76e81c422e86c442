"""What a registry's response is worth: a blob's bytes, a manifest, a refusal or a fault on the way.

`Unverifiable` is raised for a manifest that does not have the digest that it is sent under, and for
one that is larger than manifests are.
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
"""What images are made of today."""
INDEXES = frozenset({OCI_INDEX, DOCKER_LIST})
"""Those that name a manifest for each platform."""
SCHEMA_1 = frozenset(
    {
        "application/vnd.docker.distribution.manifest.v1+json",
        "application/vnd.docker.distribution.manifest.v1+prettyjws",
    }
)
"""Docker's first format: its digest leaves out the signature that the manifest ends with."""
ANY = "*/*"
_MAX_MEDIA_TYPES = 32
"""Media types of one request that are looked at; containerd names five."""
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


def is_same_answer(accepts: Set[str], *, media_type: str, accepted_then: Set[str]) -> bool:
    """Whether a registry that has answered ``media_type`` would do so for ``accepts`` as well.

    The docker registry answers a client that accepts no index with the manifest for linux/amd64. So
    a manifest is the answer for others only if the client that got it would have taken an index.
    """
    if accepts == accepted_then:
        return True
    if media_type not in accepts and ANY not in accepts:
        return False
    indexes = INDEXES if ANY in accepts else INDEXES & accepts
    return media_type in INDEXES or indexes <= accepted_then


class ForwardedResponse:
    """An answer to pass on: status, end-to-end headers and body, whatever they say."""

    def __init__(self, reply: Reply, headers: CIMultiDict[str]) -> None:
        self._reply = reply
        self.status = reply.status
        self.headers = headers
        """May hold a name more than once; ``Content-Length`` is there if the origin sent it."""

    def chunks(self) -> AsyncIterator[bytes]:
        """The body as it comes, content codings untouched; `Unavailable` if it breaks off."""
        return self._reply.chunks()


_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,19})-([0-9]{1,19})/([0-9]{1,19})\Z", re.IGNORECASE)
_WEB_PAGES = frozenset({"text/html", "application/xhtml+xml"})


class RangesNotSupported(Unavailable):
    """The server sends the whole when it is asked for a part."""


class RequestedRange(Struct, frozen=True, kw_only=True):
    """The interval ``[start, stop)`` of a blob; ``stop`` None is its end."""

    start: int
    stop: int | None

    def __post_init__(self) -> None:
        if self.start < 0 or (self.stop is not None and self.stop <= self.start):
            raise ValueError(f"no range of bytes: {self.start} to {self.stop}")

    def header(self) -> str | None:
        """The ``Range`` value, or None if the whole is asked for."""
        if self.start == 0 and self.stop is None:
            return None
        return f"bytes={self.start}-{'' if self.stop is None else self.stop - 1}"


def check_content_type(headers: Mapping[str, str], *, source: str, subject: str) -> None:
    """Raise `Unavailable` if an answer is a web page: login pages come with status 200 as well."""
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
    """The size of the whole blob in an answer of status 200 or 206; None: it is not told.

    A 200 holds the whole, whatever was asked for. `Unavailable` for a 206 with another range.
    """
    length = parse_length(headers.get("Content-Length"))
    if status == 200:
        return length
    match = _CONTENT_RANGE.match(headers.get("Content-Range", "").strip())
    if requested.header() is None or match is None:
        raise Unavailable(f"{source} sent a part of {subject} without a range that was asked for")
    first, last, size = (int(number) for number in match.groups())
    stop = size if requested.stop is None else min(requested.stop, size)
    if (first, last + 1) != (requested.start, stop) or length not in (None, stop - first):
        raise Unavailable(
            f"{source} sent bytes {first}-{last} of {size} of {subject} when asked for "
            f"{requested.header()}"
        )
    return size


MAX_ERROR_BODY = 1 << 16
"""Bytes of an error answer that are read."""
_CODES = {
    401: "UNAUTHORIZED",
    403: "DENIED",
    404: "NAME_UNKNOWN",
    405: "UNSUPPORTED",
    416: "RANGE_INVALID",
    429: "TOOMANYREQUESTS",
}
_TRANSIENT = frozenset({407, 408, 421, 425})
"""4xx statuses that speak of this connection or moment, not of what was asked for."""


def refusal(
    status: int,
    headers: Mapping[str, str],
    body: bytes,
    *,
    source: str,
    subject: str,
    challenge: str | None = None,
    not_found: str = "NAME_UNKNOWN",
) -> EagleError:
    """The error that an answer of ``source``, asked for ``subject``, stands for.

    ``not_found`` is the OCI code of a 404 that gives none itself. 4xx are `Denied`, everything
    else, an unexpected success included, is `Unavailable`.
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
    return _word(code, 64), _word(message, 300)


def _word(value: object, limit: int) -> str:
    text = value if isinstance(value, str) else ""
    return "".join(c if c.isprintable() else " " for c in text[:limit])


MAX_MANIFEST = 4 << 20
"""Bytes of a manifest (OCI distribution-spec: registries limit them to at least 4 MiB; so do
containerd and docker when they read)."""
_WARNING = re.compile(r'299 - "[\x20-\x7e]{1,250}"\Z')
_MAX_WARNINGS = 4


class Manifest(Struct, frozen=True, kw_only=True):
    """A manifest that the asker may read, or for a HEAD what is told of it."""

    digest: Digest | None
    """None if a HEAD was not told."""
    media_type: str
    """Without parameters; empty if it was not told."""
    size: int | None
    """Bytes; None if a HEAD was not told."""
    body: bytes = b""
    """Of that digest; may be empty in answer to a HEAD only."""
    age_s: float = 0.0
    """Seconds since the registry said that the asker may read it, and for a tag what it names."""
    stale: bool = False
    """Whether it is an old answer, since the registry cannot be asked."""
    rate_limited: bool = False
    """Whether it is stale because the registry has said to wait, so that nobody should ask it."""
    authorizes: bool = True
    """Whether its sender may authorize readers: that the asker may read what has this
    digest, wherever it is kept."""
    warnings: tuple[str, ...] = ()
    """``Warning`` headers with which the registry told it, such as that it will be switched off."""
    source: Source = "registry"
    """Where the body comes from."""


def registry_warnings(values: Iterable[str]) -> tuple[str, ...]:
    """Those of ``Warning`` headers that a registry has for people (OCI distribution-spec)."""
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
    """The manifest made of these parts; ``body`` is None where the request excludes one.

    `DigestMismatch` when the body, or what the headers say of it, is not of the digest asked for. A
    body's own digest is computed; ``Docker-Content-Digest`` is believed only where there is none.
    """
    media_type = headers.get("Content-Type", "").partition(";")[0].strip()
    named = headers.get("Docker-Content-Digest", "").strip()
    claimed = _digest_header(headers)
    is_pinned = looks_like_digest(reference)
    if media_type.lower() in SCHEMA_1 or (looks_like_digest(named) and not (claimed or is_pinned)):
        raise Unverifiable(f"{source} sent manifest {named[:200]} as {media_type[:100]}")
    digest = claimed if body is None else digest_of(body)
    expected = parse_digest(reference) if is_pinned else None
    for other in (expected, claimed):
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
_AUTOMATIC = zlib.MAX_WBITS | 32
"""zlib's window size that reads gzip and deflate alike."""
_DECODED = 1 << 18
"""Bytes of a chunk of what was compressed, at the most."""


class WrongSize(Unavailable):
    """A body that came to its end has another length than was known of it."""


class BlobStream:
    """The bytes ``[start, stop)`` of a blob of ``size`` bytes, once."""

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
        """``chunks`` is the body of an answer with ``status`` to a request for ``requested``."""
        self._chunks = chunks
        self._source = source
        self._subject = subject
        self.size = size
        """Bytes of the whole blob."""
        self.sends_all = status == 200 and requested.header() is not None
        """Whether this is the whole though a part was asked for: the server does no ranges."""
        self.start = 0 if self.sends_all else requested.start
        """Offset in the blob of the first byte."""
        self.stop = size if self.sends_all or requested.stop is None else min(requested.stop, size)
        """Offset behind the last byte."""
        self.validator = validator
        """What tells this state of it from others; empty: the server gives nothing."""

    async def chunks(self) -> AsyncIterator[bytes]:
        """The bytes in order, exactly ``stop - start`` of them; they are not verified here.

        `Unavailable` when the origin stalls, breaks off or sends another number of bytes; the bytes
        yielded before that are good to resume from.
        """
        wanted, came = self.stop - self.start, 0
        try:
            async for chunk in self._chunks:
                part = chunk[: wanted - came]
                came += len(part)
                if part:
                    yield part
                if len(part) < len(chunk):
                    raise WrongSize(f"{self._source} sends more than {wanted} bytes")
                if came == wanted:
                    return
        except WrongSize:
            raise
        except Unavailable as error:
            raise Unavailable(
                f"{error}; {came} of {wanted} bytes of {self._subject} came"
            ) from error
        if came < wanted:
            raise WrongSize(
                f"{self._source} ended early; {came} of {wanted} bytes of {self._subject} came"
            )


async def decoded(reply: Reply, coding: str, subject: str) -> AsyncIterator[bytes]:
    """The body of ``reply`` before it was encoded; `Unavailable` if that cannot be told."""
    if coding not in _CODINGS:
        raise Unavailable(f"{reply.name} sent {subject} in Content-Encoding {coding[:40]}")
    decoder = zlib.decompressobj(_AUTOMATIC)
    try:
        async for chunk in reply.chunks():
            while chunk:
                if decoder.eof:  # gzip may consist of several members (RFC 1952 section 2.2)
                    decoder = zlib.decompressobj(_AUTOMATIC)
                yield decoder.decompress(chunk, _DECODED)
                chunk = decoder.unconsumed_tail or decoder.unused_data
        yield decoder.flush()
    except zlib.error:
        raise Unavailable(f"{reply.name} sent {subject} in a damaged {coding} coding") from None
    if not decoder.eof:
        raise Unavailable(f"{reply.name} sent a part of {subject} only, in {coding} coding")
