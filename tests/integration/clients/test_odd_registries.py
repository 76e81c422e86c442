"""The node accepts the odd responses that containerd accepts."""

from __future__ import annotations

import asyncio
import gzip
import json
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from yarl import URL

from eagle_node.common.values import digest_of
from tests.support import KIB
from tests.support.clients import Route, containerd
from tests.support.images import CONFIG_TYPE, LAYER_TYPE, MANIFEST_TYPE
from tests.support.node import eagle_node
from tests.support.origin import NAME
from tests.support.process import CommandFailed

TOKEN = "t" * (100 * KIB)


@dataclass
class Exchange:
    """A request, and the right response, which an oddity changes."""

    method: str
    url: URL
    request: str
    """Its whole head."""
    status: str = "200 OK"
    headers: list[str] = field(default_factory=list)
    body: bytes = b""
    before: str = ""
    line_end: str = "\r\n"

    def replace(self, status: str, *headers: str) -> None:
        self.status = status
        self.headers = list(headers)
        self.body = b""

    def encode(self) -> bytes:
        lines = [f"HTTP/1.1 {self.status}", f"Content-Length: {len(self.body)}", *self.headers]
        head = self.before + self.line_end.join([*lines, "", ""])
        return head.encode() + (b"" if self.method == "HEAD" else self.body)


def with_headers(*lines: str) -> Callable[[Exchange], None]:
    return lambda exchange: exchange.headers.extend(lines)


def redirected(times: int, query: str) -> Callable[[Exchange], None]:
    def change(exchange: Exchange) -> None:
        if (hop := int(exchange.url.query.get("hop", 0))) < times:
            exchange.replace("307 Moved", f"Location: {exchange.url.path}?hop={hop + 1}&{query}")

    return change


def long_token_without_scope(exchange: Exchange) -> None:
    if TOKEN not in exchange.request:
        realm = exchange.url.with_path("/token")
        exchange.replace("401 Unauthorized", f'WWW-Authenticate: Bearer realm="{realm}"')


def long_token_of_the_client(exchange: Exchange) -> None:
    if TOKEN not in exchange.request:
        realm = exchange.url.with_path("/private")
        exchange.replace("401 Unauthorized", f'WWW-Authenticate: Bearer realm="{realm}"')


def no_head(exchange: Exchange) -> None:
    if exchange.method == "HEAD":
        exchange.replace("405 Method Not Allowed")


def no_digest(exchange: Exchange) -> None:
    del exchange.headers[1:]


def other_digest(exchange: Exchange) -> None:
    if "sha256:" in exchange.url.path:
        exchange.headers[1] = f"Docker-Content-Digest: {digest_of(b'')}"


def compressed_manifest(exchange: Exchange) -> None:
    if exchange.method == "GET" and "/manifests/" in exchange.url.path:
        exchange.body = gzip.compress(exchange.body)
        exchange.headers.append("Content-Encoding: gzip")


ODDITIES: dict[str, Callable[[Exchange], None]] = {
    "long-header": with_headers(f"X-Long: {'x' * 100 * KIB}"),
    "many-headers": with_headers(*(f"X-{number}: {'x' * KIB}" for number in range(400))),
    "repeated-headers": with_headers(
        *["Server: a", "ETag: 1", f"Content-Type: {MANIFEST_TYPE}"] * 2
    ),
    "folded-header": with_headers("X-Folded: a", " b"),
    "utf8-header": with_headers("X-Name: \u00e4"),
    "no-reason": lambda each: setattr(each, "status", "200"),
    "bare-newlines": lambda each: setattr(each, "line_end", "\n"),
    "early-hints": lambda each: setattr(each, "before", "HTTP/1.1 103 Early Hints\r\n\r\n"),
    "long-redirect": redirected(1, f"sig={'s' * 60 * KIB}"),
    "many-redirects": redirected(9, ""),
    "unescaped-redirect": redirected(1, "name=\u00e4"),
    "token-without-scope": long_token_without_scope,
    "token-of-the-client": long_token_of_the_client,
    "no-head": no_head,
    "no-digest": no_digest,
    "other-digest": other_digest,
    "compressed-manifest": compressed_manifest,
}


def content_of(repository: str) -> dict[str, bytes]:
    """The image of ``repository``, by tag and digest."""
    config = json.dumps({"name": repository}).encode()
    layer = repository.encode() * KIB
    document = {
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": {"mediaType": CONFIG_TYPE, "digest": digest_of(config), "size": len(config)},
        "layers": [{"mediaType": LAYER_TYPE, "digest": digest_of(layer), "size": len(layer)}],
    }
    manifest = json.dumps(document).encode()
    return {"latest": manifest} | {digest_of(each): each for each in (manifest, config, layer)}


def answer(exchange: Exchange) -> None:
    """The last element of the repository names the oddity."""
    path = exchange.url.path
    if path == "/token" and "scope" not in exchange.url.query:
        exchange.replace("400 Bad Request")
    elif path == "/private" and "Authorization: Basic" not in exchange.request:
        exchange.replace("401 Unauthorized")
    elif path in ("/token", "/private"):
        exchange.replace("404 Not Found" if exchange.method == "POST" else "200 OK")
        exchange.body = json.dumps({"token": TOKEN}).encode()
    elif path != "/v2/":
        repository, _, reference = path.removeprefix("/v2/").rsplit("/", 2)
        exchange.body = content_of(repository)[reference]
        digest = digest_of(exchange.body)
        exchange.headers = [f"Content-Type: {MANIFEST_TYPE}", f"Docker-Content-Digest: {digest}"]
        ODDITIES[repository.rpartition("/")[2]](exchange)


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    host, port = writer.get_extra_info("sockname")
    with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            request = (await reader.readuntil(b"\r\n\r\n")).decode()
            method, target, _ = request.split(" ", 2)
            await reader.readexactly(
                int(request.partition("Content-Length:")[2].partition("\r")[0] or 0)
            )
            exchange = Exchange(method, URL(f"http://{host}:{port}{target}"), request)
            answer(exchange)
            writer.write(exchange.encode())


@pytest.mark.slow
async def test_what_containerd_fetches_directly_it_fetches_through_the_node(tmp_path: Path) -> None:
    """It has no way around the node."""
    failures: dict[str, str] = {}
    async with await asyncio.start_server(serve, "127.0.0.1", 0, limit=1 << 20) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with eagle_node(tmp_path / "node", f"--registry={NAME}=http://{address}") as node:
            direct = Route(name="direct.test", mirror=address)
            mirrored = Route(name=NAME, mirror=node.proxy_address)
            async with containerd(tmp_path / "containerd", direct, mirrored) as client:
                for oddity in ODDITIES:
                    for name in ("direct.test", NAME):
                        try:
                            await client.fetch(f"{name}/{name}/{oddity}:latest", user="a:b")
                        except CommandFailed as error:
                            failures[f"{oddity} at {name}"] = str(error)[-300:]
    assert not failures, json.dumps(failures, indent=1)
