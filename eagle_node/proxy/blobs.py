"""GET and HEAD of blobs: ranges, conditions, and bytes to the client's socket.

A thread writes the body to the client's socket. On intercepted connections the event loop has to
encrypt it. The other handlers share the functions that read a request.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence

from aiohttp import hdrs, web
from msgspec import Struct, field

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, EagleError, Unavailable, Unverifiable
from eagle_node.common.http_server import client_of
from eagle_node.common.metrics import Metrics, Source
from eagle_node.common.ranges import (
    MAX_RANGES,
    ByteRange,
    TooManyRanges,
    Unsatisfiable,
    content_range,
    resolve_ranges,
)
from eagle_node.common.response_body import BodyWriter, sending
from eagle_node.common.threads import start_thread
from eagle_node.common.tracing import note
from eagle_node.download.manager import DownloadManager
from eagle_node.download.reader import BlobReader
from eagle_node.proxy.pulls import Pulls, ResponseProgress
from eagle_node.proxy.tickets import Tickets
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    Credentials,
    client_credentials,
)
from eagle_node.registry.files import FileRef
from eagle_node.registry.names import BlobRef, oci_error
from eagle_node.registry.redirects import ALLOW_PLAIN_STORAGE, Downgrade

log = logging.getLogger(__name__)
API_VERSION = {"Docker-Distribution-Api-Version": "registry/2.0"}
LOGIN = web.RequestKey[Credentials]("login")
"""What the request's token stands for, if this node has issued it (`proxy.logins`)."""
_TICKET = "ticket"
_TICKET_S = 600.0
_OLLAMA = re.compile(r"ollama/(?:v?([0-9]{1,9})\.([0-9]{1,9}))?")
_LAST_OLLAMA_WITH_PROXY = (0, 34)
"""ollama 0.40.3 ignores ``HTTPS_PROXY`` for the bytes of blobs. 0.34.4 does not."""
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
    on_request: Callable[[BlobRef, Credentials, bool], None]
    """Called for each GET, with whether it is for the whole blob."""
    _tickets: Tickets[tuple[BlobRef, Credentials]] = field(
        default_factory=lambda: Tickets(_TICKET_S)
    )

    async def head(
        self, request: web.BaseRequest, blob: BlobRef, registry: RegistryClient | None = None
    ) -> web.StreamResponse:
        """Respond with size and digest, without downloading the blob.

        If there is a ``registry``, cached answers are used only while it is unavailable.
        """
        note(blob.attributes)
        credentials = credentials_for_name(request, blob)
        if registry is not None:
            try:
                size = await registry.size_at_registry(blob, credentials)
                return head_response(_headers(blob), size)
            except Unavailable as error:
                log.info("%s; using the cached size of %s", error, blob)
        return head_response(_headers(blob), await self.manager.size(blob, credentials))

    async def get(
        self,
        request: web.BaseRequest,
        blob: BlobRef,
        forward: Forward,
        fetched_from: Source | None = None,
    ) -> web.StreamResponse:
        """Serve the blob or its ranges. See `ResponseProgress.fetched_from`."""
        note(blob.attributes)
        ranges = range_header(request, blob.digest)
        # containerd 2.1 sends "bytes=0-" with every request.
        is_whole = ranges is None or ranges.replace(" ", "").lower() == "bytes=0-"
        with self.pulls.blob(request, blob, is_whole=is_whole) as progress:
            progress.fetched_from = fetched_from
            credentials = self._credentials_for(request, blob)
            if none_match_fails(request, blob.digest):
                await self.authorizations.check(blob, credentials)
                return web.Response(status=304, headers=_headers(blob))
            self.on_request(blob, credentials, is_whole)
            wish = await self.manager.request(blob, credentials, is_whole=is_whole)
            try:
                async with sending(request, origin_to_ask(self.manager, blob)):
                    with await BlobReader.open(self.manager, wish) as reader:
                        return await self._send(request, blob, credentials, reader, progress)
            except Unverifiable as error:
                log.info("%s; forwarding the request to the registry", error)
            except Downgrade:  # podman does not fall back once it has the manifest
                why = "its registry redirects to storage without TLS"
                self.pulls.not_shared(str(blob.repository), why, ALLOW_PLAIN_STORAGE)
            return progress.forwarded(await forward())

    async def _send(
        self,
        request: web.BaseRequest,
        blob: BlobRef,
        credentials: Credentials,
        reader: BlobReader,
        progress: ResponseProgress,
    ) -> web.StreamResponse:
        ranges = range_header(request, blob.digest)
        try:
            response, body = _response(blob, reader.size, resolve_ranges(ranges, reader.size))
        except Unsatisfiable:
            return _unsatisfiable(blob, reader.size)
        except TooManyRanges:
            why = f"more than {MAX_RANGES} ranges of {blob} in one request; ask for fewer"
            raise Denied(f"{why} at a time", status=400, code="SIZE_INVALID") from None
        if ranges is None and _ollama_version(request):
            response.headers[hdrs.LOCATION] = self._location(request, blob, credentials)
        async with reader.fetching([each for each in body if isinstance(each, ByteRange)]):
            return await _send_blob(request, response, reader, body, progress)

    def _location(self, request: web.BaseRequest, blob: BlobRef, credentials: Credentials) -> str:
        """Where ollama gets its ranges. It needs that even with a 200, and sends no credentials."""
        ticket = self._tickets.issue((blob, credentials), client_of(request))
        return str(request.rel_url.update_query({_TICKET: ticket}))

    def _credentials_for(self, request: web.BaseRequest, blob: BlobRef) -> Credentials:
        named, credentials = self._tickets.use(request.query.get(_TICKET, "")) or (None, None)
        return credentials if named == blob and credentials else credentials_for_name(request, blob)


def origin_to_ask(manager: DownloadManager, blob: BlobRef) -> str:
    """The origin on which the pace of a response depends; empty for a cache hit."""
    return "" if manager.cache.is_whole(blob.digest) else blob.registry


def downloads_without_proxy(request: web.BaseRequest) -> bool:
    """Whether a proxy's client only asks where a blob is, and gets the bytes there directly."""
    return _ollama_version(request) > _LAST_OLLAMA_WITH_PROXY


def _ollama_version(request: web.BaseRequest) -> tuple[int, ...]:
    """Major and minor version; empty for other clients."""
    found = _OLLAMA.match(request.headers.get(hdrs.USER_AGENT, ""))
    return (int(found[1] or 0), int(found[2] or 0)) if found else ()


async def _send_blob(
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
    await response.prepare(request)
    try:
        async with BodyWriter(request, response) as client:
            progress.is_writing = client.is_writing

            def write(data: memoryview, source: Source) -> None:
                progress.note_ready()
                client.write(data)
                progress.served(source, len(data))

            def send_file(descriptor: int, run: ByteRange, source: Source) -> int:
                progress.note_ready()
                count = client.send_file(descriptor, run)
                progress.served(source, count)
                return count

            for part in body:
                if client.has_backlog:
                    await client.pause()
                if isinstance(part, bytes):
                    await start_thread(client.write, memoryview(part))
                else:
                    await reader.send(part, write, send_file, body=client)
    except EagleError as error:
        break_off(request, reader, progress, error)
    return response


def break_off(
    request: web.BaseRequest, reader: BlobReader, progress: ResponseProgress, error: EagleError
) -> None:
    """Close the client's connection before the end of the body."""
    log.warning("blob %s: closed the client's connection before the end: %s", reader.digest, error)
    progress.fail(error)
    if request.transport is not None:
        request.transport.close()


def client_location(request: web.BaseRequest) -> NamedBy:
    """Whether the client runs on this host or on another one."""
    return NamedBy.peer(request.get_extra_info("peername"))


def credentials_of(request: web.BaseRequest) -> Credentials:
    """The credentials of the request's client; without any, those of this node."""
    if LOGIN in request:
        return request[LOGIN]
    return client_credentials(request.headers.get(hdrs.AUTHORIZATION))


def credentials_for_name(request: web.BaseRequest, name: BlobRef | FileRef) -> Credentials:
    """As `credentials_of`, but this node's login opens no URL: that could be a token service's."""
    credentials = credentials_of(request)
    return ANONYMOUS if name.url_path and credentials == NODE_CREDENTIALS else credentials


def may_push(request: web.BaseRequest) -> bool:
    """Whether the request may be the existence check of a push, which must not be cached.

    containerd sends ``ns`` to mirrors, and uses mirrors only for pulls.
    """
    return request.method == hdrs.METH_HEAD and "ns" not in request.query


def match_fails(request: web.BaseRequest, etag: str) -> bool:
    """Whether ``If-Match`` names only other content, so the answer is a 412 (RFC 9110 13.1.1)."""
    named = _etags(request, hdrs.IF_MATCH)
    return bool(named) and named.isdisjoint(("*", f'"{etag}"'))


def none_match_fails(request: web.BaseRequest, etag: str) -> bool:
    """Whether ``If-None-Match`` names ``etag``, so that the answer is a 304 (RFC 9110 13.1.2)."""
    return not _etags(request, hdrs.IF_NONE_MATCH).isdisjoint(("*", f'"{etag}"', f'W/"{etag}"'))


def _etags(request: web.BaseRequest, header: str) -> set[str]:
    """The entries of a header's list. The node's own tags hold no comma."""
    entries = ",".join(request.headers.getall(header, ())).split(",")
    return {each.strip() for each in entries} - {""}


def head_response(headers: Mapping[str, str], size: int | None) -> web.StreamResponse:
    """The response to a HEAD. It has no ``Content-Length`` if the size is unknown."""
    response = web.StreamResponse(headers=headers)
    response.content_length = size
    return response


def range_header(request: web.BaseRequest, etag: str) -> str | None:
    """``Range``, unless ``If-Range`` names other content (RFC 9110 13.1.5)."""
    is_same = request.headers.get(hdrs.IF_RANGE) in (None, f'"{etag}"')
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
