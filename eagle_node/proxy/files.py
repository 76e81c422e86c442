"""Serves files of any HTTPS server through the cluster, for ``eagle-node get URL``.

The request is ``GET /eagle/v1/file?url=URL&digest=sha256:…`` with the header ``X-Eagle-Node`` (any
value; browsers cannot send it without a CORS preflight). The URL's host is treated like a registry,
so plain HTTP needs ``--registry``. ``Authorization`` is forwarded to the server.

A client that does not know the digest resolves it first (`ResolveHandler`). This is trust on first
use: the node records the first digest, and refuses another one unless the request has
``accept=new``. The response has one JSON object per line: ``received`` each second during the first
download, then ``digest``, ``size`` and ``trust`` (``first``, ``recorded`` or ``new``), or ``error``
and ``status``.
"""

from __future__ import annotations

import json
import time
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing

from aiohttp import hdrs, web
from msgspec import Struct, field
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, DiskFailure, EagleError, Unavailable, is_outage
from eagle_node.common.metrics import Source
from eagle_node.common.net import raw_url
from eagle_node.common.text import format_size
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.config.values import RegistryConfig
from eagle_node.peer.protocol import Heartbeat
from eagle_node.peer.remote_registry import FileResolverApi
from eagle_node.proxy.blobs import credentials_for_name
from eagle_node.registry.endpoints import registries_by_origin
from eagle_node.registry.files import FetchedFile, FileDigest, FileRef, FileStore, TrustedDigest
from eagle_node.registry.names import BadName, authority_of, oci_error, parse_registry

PATH = "/eagle/v1/file"
RESOLVE_PATH = "/eagle/v1/resolve"
HEADER = "X-Eagle-Node"
_MAX_FETCHED = 256


def parse_url(
    query: Mapping[str, str],
    headers: Mapping[str, str],
    registries: Iterable[RegistryConfig],
    named_by: NamedBy = NamedBy.ANOTHER_HOST,
) -> tuple[FileRef, URL]:
    """The file in a request's ``url`` parameter. Raises `BadName`."""
    if HEADER not in headers:
        raise BadName(f"this path needs the header {HEADER}", code="DENIED", status=403)
    text = query.get("url", "")
    try:
        url = raw_url(text)
        if url.scheme not in ("http", "https") or not url.host or url.user or url.password:
            raise ValueError("not a file URL")
        if not url.raw_path_qs.isprintable() or len(text) > 4096:
            raise ValueError("invalid path")
    except ValueError as error:
        raise BadName(f"{text[:200]!r} is not an https URL without credentials") from error
    registry = registries_by_origin(registries).get(url.origin())
    if registry is None and url.scheme == "http":
        raise BadName(
            "plain HTTP must be configured: start the node with --registry "
            f"{authority_of(url)}={url.origin()}",
            code="DENIED",
            status=403,
        )
    return FileRef.of(registry or parse_registry(authority_of(url)), url, named_by), url


class ResolveHandler(Struct, frozen=True):
    """Resolves a URL to a digest."""

    resolver: FileResolverApi
    store: FileStore
    _fetched: BoundedDict[Digest, Source] = field(default_factory=lambda: BoundedDict(_MAX_FETCHED))

    def take_source(self, digest: Digest) -> Source | None:
        """The source of a file that `handle` has fetched. Only its first reader gets it."""
        return self._fetched.pop(digest, None)

    async def handle(self, request: web.BaseRequest, file: FileRef) -> web.StreamResponse:
        """Stream JSON lines. An error before the first line is raised."""
        response = web.StreamResponse(headers={hdrs.CONTENT_TYPE: "application/x-ndjson"})
        try:
            async with aclosing(self._lines(request, file)) as lines:
                async for line in lines:
                    await response.prepare(request)
                    await response.write(line)
        except EagleError as error:
            if not response.prepared:
                raise
            await response.write(_line(error=str(error), status=oci_error(error)[0]))
        await response.write_eof()
        return response

    async def _lines(self, request: web.BaseRequest, file: FileRef) -> AsyncGenerator[bytes]:
        trusted = await self.store.trusted(file.name)
        trust_new = request.query.get("accept") == "new"
        credentials = credentials_for_name(request, file)
        try:
            async with aclosing(self.resolver.resolve(file, credentials)) as replies:
                async for reply in replies:
                    if isinstance(reply, Heartbeat):
                        yield _line(received=reply.received)
                        continue
                    if isinstance(reply, FetchedFile):
                        self._fetched[reply.digest] = reply.source
                    trust = _check_trust(file, trusted, reply, trust_new=trust_new)
                    if trust != "recorded":
                        await self._record(file, reply)
                    yield _line(digest=reply.digest, size=reply.size, trust=trust)
        except EagleError as error:
            # The client is still authorized before it gets the first byte.
            is_failure = is_outage(error) or isinstance(error, DiskFailure)
            if not is_failure or trusted is None or trust_new:
                raise
            yield _line(digest=trusted.digest, size=trusted.size, trust="recorded")

    async def _record(self, file: FileRef, found: FileDigest) -> None:
        """Raises `Unavailable`. Without the record, a later change would go unnoticed."""
        now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
        record = TrustedDigest(digest=found.digest, size=found.size, at=now)
        try:
            await self.store.trust(file.name, record)
        except Unavailable as error:
            remedy = f"repair that, or give --digest {found.digest}"
            raise Unavailable(f"its digest cannot be recorded: {error}; {remedy}") from error


def _check_trust(
    file: FileRef, trusted: TrustedDigest | None, found: FileDigest, *, trust_new: bool
) -> str:
    """Why ``found`` is trusted: ``first``, ``recorded`` or ``new``. Raises `Denied` otherwise."""
    if trusted is None:
        return "first"
    if trusted.digest == found.digest:
        return "recorded"
    if trust_new:
        return "new"
    raise Denied(
        f"{file} has changed: at its first fetch through this node, on {trusted.at}, it was "
        f"{trusted.digest} ({format_size(trusted.size)}), now it is {found.digest} "
        f"({format_size(found.size)}); accept the new content with --trust-new, or ask for the "
        "old one with --digest",
        status=409,
        code="DENIED",
    )


def _line(**fields: object) -> bytes:
    return json.dumps(fields).encode() + b"\n"
