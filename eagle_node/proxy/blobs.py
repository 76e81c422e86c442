"""GET and HEAD of blobs: ranges, conditions, and bytes to the client's socket.

The kernel copies files to the socket (sendfile). On intercepted connections bytes must be
encrypted, so they go through memory. The other handlers share the functions that read a request.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager

from aiohttp import hdrs, web
from msgspec import Struct

from eagle_node.cache.reader import BlobReader, UnverifiedOrigin
from eagle_node.common.dial import NamedBy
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
from eagle_node.download.manager import DownloadManager
from eagle_node.proxy.pulls import Pulls, ResponseProgress
from eagle_node.registry.authorization import AuthorizationCache, RegistryApi
from eagle_node.registry.credentials import Credentials, client_credentials
from eagle_node.registry.names import BlobRef, oci_error

log = logging.getLogger(__name__)
API_VERSION = {"Docker-Distribution-Api-Version": "registry/2.0"}
Forward = Callable[[], Awaitable[web.StreamResponse]]
"""Forwards the current request to its server."""
Body = Sequence[bytes | ByteRange]
"""Ranges of a blob, and the delimiters of a multipart response between them."""


class BlobHandler(Struct, frozen=True):
    """GET and HEAD of blobs."""

    manager: DownloadManager
    authorizations: AuthorizationCache
    metrics: Metrics
    pulls: Pulls

    async def head(
        self, request: web.BaseRequest, blob: BlobRef, registry: RegistryApi | None = None
    ) -> web.StreamResponse:
        """Respond with size and digest, without downloading the blob.

        If there is a ``registry``, cached answers are used only while it is unavailable.
        """
        note(blob.attributes)
        credentials = credentials_of(request)
        if registry is not None:
            try:
                permission = await registry.check_blob(blob, credentials)
                return head_response(_headers(blob), permission.size)
            except Unavailable as error:
                log.info("%s; using the cached size of %s", error, blob)
        return head_response(_headers(blob), await self.manager.size(blob, credentials))

    async def get(
        self, request: web.BaseRequest, blob: BlobRef, forward: Forward
    ) -> web.StreamResponse:
        """Serve the blob or its ranges. If the cache has no space, it is served without caching."""
        note(blob.attributes)
        with self.pulls.blob(request, blob) as progress:
            started, credentials = time.monotonic(), credentials_of(request)
            if none_match_fails(request, blob.digest):
                await self.authorizations.check(blob, credentials)
                return web.Response(status=304, headers=_headers(blob))
            ranges = _range_header(request, blob)
            # containerd 2.1 sends "bytes=0-" with every request.
            whole = ranges is None or ranges.replace(" ", "").lower() == "bytes=0-"
            try:
                reader = await self.manager.open(blob, credentials, whole=whole)
            except UnverifiedOrigin as error:
                log.info("%s; forwarding the request to the registry", error)
                return await forward()
            except NoSpace as error:
                log.warning("blob %s: served without caching: %s", blob.digest, error)
                self.metrics.fallbacks.labels("uncached").inc()
                sent = await self._send_uncached(request, blob, progress)
                return progress.forwarded(await forward()) if sent is None else sent
            try:
                response, body = _response(blob, reader.size, resolve_ranges(ranges, reader.size))
                self.metrics.first_byte_seconds.observe(time.monotonic() - started)
                return await send_blob(request, response, reader, body, progress)
            except Unsatisfiable:
                return _unsatisfiable(blob, reader.size)
            except TooManyRanges:
                why = f"more than {MAX_RANGES} ranges of {blob} in one request; ask for fewer"
                raise Denied(f"{why} at a time", status=400, code="SIZE_INVALID") from None
            finally:
                reader.close()

    async def _send_uncached(
        self, request: web.BaseRequest, blob: BlobRef, progress: ResponseProgress
    ) -> web.StreamResponse | None:
        """Stream the blob or one range from other nodes. Returns None if they cannot send it."""
        try:
            uncached = await self.manager.open_uncached(blob, credentials_of(request))
            if uncached is None:
                return None
            wanted = resolve_ranges(_range_header(request, blob), uncached.size)
            if wanted is not None and len(wanted) > 1:
                return None
            response, _ = _response(blob, uncached.size, wanted)
            byte_range = wanted[0] if wanted else ByteRange(0, uncached.size)
            digest = blob.digest if byte_range.length == uncached.size else None
            async with aclosing(uncached.chunks(byte_range)) as chunks:
                if not (first := await anext(chunks, b"")):
                    raise Unavailable(f"received no bytes of {blob.digest}")
                await response.prepare(request)
                with _closing_after_error(request, blob.digest, progress):
                    await _send_chunks(response, first, chunks, digest, progress)
                return response
        except (Unavailable, Unsatisfiable, TooManyRanges) as error:
            log.info("blob %s: not available from other nodes: %s", blob, error)
            return None


async def send_blob(
    request: web.BaseRequest,
    response: web.StreamResponse,
    reader: BlobReader,
    body: Body,
    progress: ResponseProgress,
) -> web.StreamResponse:
    """Send the headers of ``response``, then ``body``."""
    await response.prepare(request)
    transport, ranges = request.transport, [part for part in body if isinstance(part, ByteRange)]
    with _closing_after_error(request, reader.digest, progress), reader.prefetching(ranges):
        for part in body:
            if isinstance(part, bytes):
                await response.write(part)
                continue
            async with aclosing(reader.slices(part)) as slices:
                async for each in slices:
                    sent = await send_slice(
                        transport, response, each.file, each.offset, each.length
                    )
                    progress.served(reader.source, sent)
                    if sent < each.length:
                        raise Unavailable(f"a segment of {reader.digest} was truncated")
        await response.write_eof()
    return response


async def _send_chunks(
    response: web.StreamResponse,
    pending: bytes,
    chunks: AsyncIterator[bytes],
    digest: Digest | None,
    progress: ResponseProgress,
) -> None:
    """Send ``pending``, then ``chunks``.

    The last chunk is sent only after ``digest`` is verified, so a client never receives a complete
    wrong body.
    """
    hashed = hashlib.sha256(pending)
    async for chunk in chunks:
        hashed.update(chunk)
        await response.write(pending)
        progress.served("peers", len(pending))
        pending = chunk
    found = f"sha256:{hashed.hexdigest()}"
    if digest is not None and found != digest:
        progress.metrics.digest_mismatches.labels("peers").inc()
        raise DigestMismatch(f"asked for {digest} but the bytes are {found}")
    await response.write_eof(pending)
    progress.served("peers", len(pending))


@contextmanager
def _closing_after_error(
    request: web.BaseRequest, digest: Digest, progress: ResponseProgress
) -> Iterator[None]:
    """After an error, close the connection before Content-Length is reached.

    So the client sees that the body is incomplete, and resumes or fails.
    """
    try:
        yield
    except EagleError as error:
        log.warning("blob %s: closed the client's connection before the end: %s", digest, error)
        progress.error = str(error)
        if request.transport is not None:
            request.transport.close()


def client_location(request: web.BaseRequest) -> NamedBy:
    """Whether the client runs on this host or on another one."""
    return NamedBy.peer(request.get_extra_info("peername"))


def credentials_of(request: web.BaseRequest) -> Credentials:
    return client_credentials(request.headers.get(hdrs.AUTHORIZATION))


def may_push(request: web.BaseRequest) -> bool:
    """Whether the request may be the existence check of a push, which must not be cached.

    containerd sends ``ns`` to mirrors, and uses mirrors only for pulls.
    """
    return request.method == hdrs.METH_HEAD and "ns" not in request.query


def none_match_fails(request: web.BaseRequest, digest: Digest) -> bool:
    """Whether ``If-None-Match`` names ``digest``, so that the answer is a 304 (RFC 9110 13.1.2).

    A list of tags, ``*`` and the weak form of a tag match as well; our tags hold no comma.
    """
    etags = ",".join(request.headers.getall(hdrs.IF_NONE_MATCH, ())).split(",")
    return any(each.strip().removeprefix("W/") in ("*", f'"{digest}"') for each in etags)


def head_response(headers: Mapping[str, str], size: int | None) -> web.StreamResponse:
    """The response to a HEAD. It has no ``Content-Length`` if the size is unknown."""
    response = web.StreamResponse(headers=headers)
    response.content_length = size
    return response


def _range_header(request: web.BaseRequest, blob: BlobRef) -> str | None:
    """``Range``, unless ``If-Range`` names other content (RFC 9110 13.1.5)."""
    is_same = request.headers.get(hdrs.IF_RANGE) in (None, f'"{blob.digest}"')
    return request.headers.get(hdrs.RANGE) if is_same else None


def _headers(blob: BlobRef) -> dict[str, str]:
    return {
        hdrs.CONTENT_TYPE: "application/octet-stream",
        hdrs.ETAG: f'"{blob.digest}"',
        hdrs.ACCEPT_RANGES: "bytes",
        "Docker-Content-Digest": blob.digest,
        **API_VERSION,
    }


def _unsatisfiable(blob: BlobRef, size: int) -> web.Response:
    denial = Denied(f"{blob} has {size} bytes, none in this range", status=416, code="SIZE_INVALID")
    status, headers, body = oci_error(denial)
    headers |= {hdrs.CONTENT_RANGE: f"bytes */{size}", hdrs.ACCEPT_RANGES: "bytes"}
    return web.Response(status=status, headers=headers, body=body)


def _response(
    blob: BlobRef, size: int, wanted: Sequence[ByteRange] | None
) -> tuple[web.StreamResponse, Body]:
    """The response for these ranges of a blob; None is all of it."""
    headers = _headers(blob)
    body: Body = wanted or [ByteRange(0, size)]
    if wanted is not None and len(wanted) == 1:
        headers[hdrs.CONTENT_RANGE] = content_range(wanted[0], size)
    elif wanted is not None:
        headers[hdrs.CONTENT_TYPE], body = _multipart(wanted, size, headers[hdrs.CONTENT_TYPE])
    response = web.StreamResponse(status=200 if wanted is None else 206, headers=headers)
    response.content_length = sum(len(p) if isinstance(p, bytes) else p.length for p in body)
    return response, body


def _multipart(ranges: Sequence[ByteRange], size: int, content_type: str) -> tuple[str, Body]:
    """The ``Content-Type`` and the body of a multipart/byteranges response.

    The boundary is random, so an attacker cannot put it into a blob.
    """
    boundary = secrets.token_hex(16)
    body: list[bytes | ByteRange] = []
    for each in ranges:
        fields = f"Content-Type: {content_type}\r\nContent-Range: {content_range(each, size)}"
        body += f"\r\n--{boundary}\r\n{fields}\r\n\r\n".encode(), each
    body.append(f"\r\n--{boundary}--\r\n".encode())
    return f"multipart/byteranges; boundary={boundary}", body
