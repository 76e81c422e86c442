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
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import aclosing
from typing import Any

from aiohttp import hdrs, web
from msgspec import Struct
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.net import raw_url
from eagle_node.common.text import format_size
from eagle_node.common.values import parse_digest
from eagle_node.config.values import RegistryConfig
from eagle_node.proxy.reverse_proxy import credentials_of
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.endpoints import registries_by_origin
from eagle_node.registry.files import FileDigest, FileRef, FileStore, TrustedDigest
from eagle_node.registry.names import BadName, BlobRef, authority_of, oci_error, parse_registry
from eagle_node.rpc.messages import HeartbeatEvent
from eagle_node.rpc.remote_registry import FileResolverApi

PATH = "/eagle/v1/file"
HEADER = "X-Eagle-Node"


class FileRequest(Struct, frozen=True):
    """The requested file as a blob, and its URL."""

    blob: BlobRef
    url: URL


def parse_file(
    query: Mapping[str, str],
    headers: Mapping[str, str],
    registries: Iterable[RegistryConfig],
    named_by: NamedBy = NamedBy.ANOTHER_HOST,
) -> FileRequest:
    """The file and digest in a request. Raises `BadName` or `BadDigest`."""
    file, url = parse_url(query, headers, registries, named_by)
    return FileRequest(file.blob(parse_digest(query.get("digest", ""))), url)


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


RESOLVE_PATH = "/eagle/v1/resolve"


class ResolveHandler:
    """Resolves a URL to a digest. ``wall_clock`` returns seconds since the epoch."""

    def __init__(
        self,
        resolver: FileResolverApi,
        store: FileStore,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._resolver = resolver
        self._store = store
        self._wall_clock = wall_clock

    async def handle(self, request: web.BaseRequest, file: FileRef) -> web.StreamResponse:
        """Stream JSON lines. An error before the first line is raised."""
        trust_new = request.query.get("accept") == "new"
        credentials = credentials_of(request)
        response: web.StreamResponse | None = None
        try:
            async with aclosing(self._lines(file, credentials, trust_new=trust_new)) as lines:
                async for line in lines:
                    if response is None:
                        response = web.StreamResponse(
                            headers={hdrs.CONTENT_TYPE: "application/x-ndjson"}
                        )
                        await response.prepare(request)
                    await response.write(_line(line))
        except EagleError as error:
            if response is None:
                raise
            await response.write(_line({"error": str(error), "status": oci_error(error)[0]}))
        assert response is not None, "the stream ends with a digest or an error"
        await response.write_eof()
        return response

    async def _lines(
        self, file: FileRef, credentials: Credentials, *, trust_new: bool
    ) -> AsyncGenerator[dict[str, Any], None]:
        trusted = await self._store.trusted(file.name)
        try:
            async with aclosing(self._resolver.resolve(file, credentials)) as replies:
                async for reply in replies:
                    match reply:
                        case HeartbeatEvent(received=received):
                            yield {"received": received}
                        case FileDigest() as found:
                            trust = check_trust(file, trusted, found, trust_new=trust_new)
                            if trust != "recorded":
                                await self._store.trust(file.name, self._now(found))
                            yield {"digest": found.digest, "size": found.size, "trust": trust}
        except Unavailable:
            # The client is still authorized before it gets the first byte.
            if trusted is None or trust_new:
                raise
            yield {"digest": trusted.digest, "size": trusted.size, "trust": "recorded"}

    def _now(self, found: FileDigest) -> TrustedDigest:
        at = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(self._wall_clock()))
        return TrustedDigest(digest=found.digest, size=found.size, at=at)


def check_trust(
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


def _line(document: dict[str, Any]) -> bytes:
    return json.dumps(document).encode() + b"\n"
