"""GET and HEAD of blobs: ranges, conditions, and bytes to the client's socket.

The kernel copies files to the socket (sendfile). On intercepted connections bytes must be
encrypted, so they go through memory.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing

from aiohttp import hdrs, web
from msgspec import Struct

from eagle_node.cache.reader import BlobReader, UnverifiedOrigin
from eagle_node.common.errors import Denied, DigestMismatch, EagleError, NoSpace, Unavailable
from eagle_node.common.http_server import send_slice
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import (
    MAX_RANGES,
    ByteRange,
    TooManyRanges,
    Unsatisfiable,
    content_range,
    resolve_ranges,
)
from eagle_node.common.tracing import note
from eagle_node.common.values import Digest
from eagle_node.download.manager import DownloadManager, UncachedBlob
from eagle_node.proxy.pulls import Pulls, ResponseProgress
from eagle_node.proxy.reverse_proxy import Forward, credentials_of
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef, oci_error

log = logging.getLogger(__name__)


def none_match_fails(request: web.BaseRequest, etag: str) -> bool:
    """Whether ``If-None-Match`` names ``etag``, so that the answer is a 304 (RFC 9110 13.1.2).

    A list of tags, ``*`` and the weak form of a tag match as well; our tags hold no comma.
    """
    etags = ",".join(request.headers.getall(hdrs.IF_NONE_MATCH, ())).split(",")
    return any(each.strip().removeprefix("W/") in ("*", etag) for each in etags)


def head_response(headers: Mapping[str, str], size: int | None) -> web.StreamResponse:
    """The response to a HEAD. It has no ``Content-Length`` if the size is unknown."""
    response = web.StreamResponse(headers=headers)
    response.content_length = size
    return response


class BodyPart(Struct, frozen=True, kw_only=True):
    """One range of a response body, and the multipart header that precedes it."""

    before: bytes
    content: ByteRange


class Body(Struct, frozen=True, kw_only=True):
    parts: tuple[BodyPart, ...]
    after: bytes = b""

    @property
    def length(self) -> int:
        parts = sum(len(part.before) + part.content.length for part in self.parts)
        return parts + len(self.after)


def plain_body(content: ByteRange) -> Body:
    return Body(parts=(BodyPart(before=b"", content=content),))


def multipart_body(ranges: Sequence[ByteRange], size: int, content_type: str) -> tuple[str, Body]:
    """The ``Content-Type`` and the body of a multipart/byteranges response.

    The boundary is random, so an attacker cannot put it into a blob.
    """
    boundary = secrets.token_hex(16)
    parts = tuple(
        BodyPart(before=_header(boundary, each, size, content_type), content=each)
        for each in ranges
    )
    body = Body(parts=parts, after=f"\r\n--{boundary}--\r\n".encode())
    return f"multipart/byteranges; boundary={boundary}", body


def _header(boundary: str, part: ByteRange, size: int, content_type: str) -> bytes:
    return (
        f"\r\n--{boundary}\r\nContent-Type: {content_type}\r\n"
        f"Content-Range: {content_range(part, size)}\r\n\r\n"
    ).encode()


async def send_blob(
    request: web.BaseRequest,
    response: web.StreamResponse,
    reader: BlobReader,
    body: Body,
    progress: ResponseProgress,
) -> web.StreamResponse:
    """Send the headers of ``response``, then ``body``.

    After an error the connection is closed before Content-Length is reached. So the client sees
    that the body is incomplete, and resumes or fails.
    """
    response.content_length = body.length
    await response.prepare(request)
    transport = request.transport
    try:
        with reader.prefetching([part.content for part in body.parts]):
            for part in body.parts:
                if part.before:
                    await response.write(part.before)
                await _send_range(transport, response, reader, part.content, progress)
    except EagleError as error:
        log.warning(
            "blob %s: closed the client's connection before the end: %s", reader.digest, error
        )
        progress.error = str(error)
        if transport is not None:
            transport.close()
        return response
    await response.write_eof(body.after)
    return response


async def _send_range(
    transport: asyncio.Transport | None,
    response: web.StreamResponse,
    reader: BlobReader,
    wanted: ByteRange,
    progress: ResponseProgress,
) -> None:
    async with aclosing(reader.slices(wanted)) as slices:
        async for part in slices:
            sent = await send_slice(transport, response, part.file, part.offset, part.length)
            progress.served(reader.source, sent)
            if sent < part.length:
                raise Unavailable(f"a segment of {reader.digest} was truncated")


async def send_uncached(
    request: web.BaseRequest,
    response: web.StreamResponse,
    digest: Digest,
    uncached: UncachedBlob,
    byte_range: ByteRange,
    progress: ResponseProgress,
) -> web.StreamResponse:
    """Stream ``byte_range``.

    An error before the first byte is raised; a later one closes the connection.

    The last chunk of a whole blob is sent only after the digest is verified, so a client never
    receives a complete wrong body.
    """
    async with aclosing(uncached.chunks(byte_range)) as chunks:
        pending = await anext(chunks, b"")
        if not pending:
            raise Unavailable(f"received no bytes of {digest}")
        hashed = hashlib.sha256(pending)
        response.content_length = byte_range.length
        await response.prepare(request)
        try:
            async for chunk in chunks:
                hashed.update(chunk)
                await response.write(pending)
                progress.served("peers", len(pending))
                pending = chunk
            if byte_range.length == uncached.size and f"sha256:{hashed.hexdigest()}" != digest:
                progress.metrics.digest_mismatches.labels("peers").inc()
                raise DigestMismatch(
                    f"asked for {digest} but the bytes are sha256:{hashed.hexdigest()}"
                )
        except EagleError as error:
            log.warning("blob %s: closed the client's connection before the end: %s", digest, error)
            progress.error = str(error)
            if request.transport is not None:
                request.transport.close()
            return response
        await response.write(pending)
        progress.served("peers", len(pending))
    await response.write_eof()
    return response


FetchSize = Callable[[BlobRef, Credentials], Awaitable[int | None]]
"""Asks the registry itself for a blob's size, with the client's credentials."""


class BlobHandler:
    """GET and HEAD of blobs."""

    def __init__(
        self,
        manager: DownloadManager,
        authorizations: AuthorizationCache,
        metrics: Metrics,
        pulls: Pulls,
    ) -> None:
        self._pulls = pulls
        self._manager = manager
        self._authorizations = authorizations
        self._metrics = metrics

    async def head(
        self, request: web.BaseRequest, blob: BlobRef, fetch_size: FetchSize | None = None
    ) -> web.StreamResponse:
        """Respond with size and digest, without downloading the blob.

        ``fetch_size`` bypasses the cached authorization, unless the registry is unavailable.
        """
        note(blob.attributes)
        credentials = credentials_of(request)
        if fetch_size is not None:
            try:
                return head_response(_headers(blob), await fetch_size(blob, credentials))
            except Unavailable as error:
                log.info("%s; using the cached size of %s", error, blob)
        return head_response(_headers(blob), await self._manager.size(blob, credentials))

    def invalidate(self, blob: BlobRef, request: web.BaseRequest) -> None:
        self._authorizations.forget(blob, credentials_of(request))

    async def get(
        self, request: web.BaseRequest, blob: BlobRef, forward: Forward
    ) -> web.StreamResponse:
        """Serve the blob or its ranges. If the cache has no space, it is served without caching."""
        note(blob.attributes)
        with self._pulls.blob(request, blob) as progress:
            return await self._get(request, blob, forward, progress)

    async def _get(
        self, request: web.BaseRequest, blob: BlobRef, forward: Forward, progress: ResponseProgress
    ) -> web.StreamResponse:
        started = time.monotonic()
        headers = _headers(blob)
        if none_match_fails(request, headers[hdrs.ETAG]):
            await self._authorizations.check(blob, credentials_of(request))
            return web.Response(status=304, headers=headers)
        range_header = request.headers.get(hdrs.RANGE)
        if request.headers.get(hdrs.IF_RANGE, headers[hdrs.ETAG]) != headers[hdrs.ETAG]:
            range_header = None
        try:
            reader = await self._manager.open(
                blob, credentials_of(request), whole=_wants_whole(range_header)
            )
        except UnverifiedOrigin as error:
            log.info("%s; forwarding the request to the registry", error)
            return await forward(request)
        except NoSpace as error:
            log.warning("blob %s: served without caching: %s", blob.digest, error)
            self._metrics.fallbacks.labels("uncached").inc()
            uncached = await self._uncached(request, blob, range_header, headers, progress)
            if uncached is None:
                uncached = await forward(request)
                progress.forwarded("registry", uncached.body_length)
            return uncached
        try:
            wanted = resolve_ranges(range_header, reader.size)
            response, body = _response(wanted, reader.size, headers)
            self._metrics.first_byte_seconds.observe(time.monotonic() - started)
            return await send_blob(request, response, reader, body, progress)
        except Unsatisfiable:
            return _unsatisfiable(blob, reader.size)
        except TooManyRanges:
            raise Denied(
                f"more than {MAX_RANGES} ranges of {blob} in one request; ask for fewer at a time",
                status=400,
                code="SIZE_INVALID",
            ) from None
        finally:
            reader.close()

    async def _uncached(
        self,
        request: web.BaseRequest,
        blob: BlobRef,
        range_header: str | None,
        headers: dict[str, str],
        progress: ResponseProgress,
    ) -> web.StreamResponse | None:
        """Stream the blob from other nodes. Returns None if they cannot send it."""
        try:
            uncached = await self._manager.open_uncached(blob, credentials_of(request))
            if uncached is None:
                return None
            wanted = resolve_ranges(range_header, uncached.size)
            if wanted is not None and len(wanted) > 1:
                return None
            response, body = _response(wanted, uncached.size, headers)
            byte_range = body.parts[0].content
            return await send_uncached(
                request, response, blob.digest, uncached, byte_range, progress
            )
        except (Unavailable, Unsatisfiable, TooManyRanges) as error:
            log.info("blob %s: not available from other nodes: %s", blob, error)
            return None


def _headers(blob: BlobRef) -> dict[str, str]:
    return {
        hdrs.CONTENT_TYPE: "application/octet-stream",
        hdrs.ETAG: f'"{blob.digest}"',
        hdrs.ACCEPT_RANGES: "bytes",
        "Docker-Content-Digest": blob.digest,
        "Docker-Distribution-Api-Version": "registry/2.0",
    }


def _unsatisfiable(blob: BlobRef, size: int) -> web.Response:
    denial = Denied(f"{blob} has {size} bytes, none in this range", status=416, code="SIZE_INVALID")
    status, headers, body = oci_error(denial)
    headers |= {hdrs.CONTENT_RANGE: f"bytes */{size}", hdrs.ACCEPT_RANGES: "bytes"}
    return web.Response(status=status, headers=headers, body=body)


def _response(
    wanted: Sequence[ByteRange] | None, size: int, headers: dict[str, str]
) -> tuple[web.StreamResponse, Body]:
    if wanted is None:
        return web.StreamResponse(status=200, headers=headers), plain_body(ByteRange(0, size))
    if len(wanted) == 1:
        own_headers = {hdrs.CONTENT_RANGE: content_range(wanted[0], size)}
        return web.StreamResponse(status=206, headers=headers | own_headers), plain_body(wanted[0])
    media_type, body = multipart_body(wanted, size, headers[hdrs.CONTENT_TYPE])
    own_headers = {hdrs.CONTENT_TYPE: media_type}
    return web.StreamResponse(status=206, headers=headers | own_headers), body


def _wants_whole(range_header: str | None) -> bool:
    """Whether all of the blob will be read: no range, or ``bytes=0-`` as containerd 2.1 sends."""
    return range_header is None or range_header.replace(" ", "").lower() == "bytes=0-"
