"""Registry clients in this process, and handlers for the origins that they call."""

from __future__ import annotations

import json
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from aiohttp import web

from eagle_node.common.dial import DialPolicy
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import client_credentials
from eagle_node.registry.names import BlobRef, Repository, parse_reference
from eagle_node.registry.responses import Manifest
from eagle_node.storage import conformance
from tests.support.origin import NAME, Handler, Origin, scripted_origin
from tests.support.registry import Registry, TlsFiles

CONTENT = bytes(range(256)) * 400
BLOB = BlobRef(Repository(NAME, "team/app"), digest_of(CONTENT))


def client_for(
    *registries: RegistryConfig,
    config: Config | None = None,
    timeout_s: float = 3600,
    **options: Any,
) -> RegistryClient:
    """A client of ``registries``, or of those in ``config``. A slow machine causes no ping."""
    defaults = {"metrics": Metrics(), "download": RateLimit(0), "targets": DialPolicy()}
    options = {**defaults, "ping_after_s": 3600, **options}
    config = replace(config or Config(registry=registries), registry_timeout=timeout_s)
    return RegistryClient(config, **options)


def at(origin: Origin | Registry) -> RegistryConfig:
    """The server under `NAME`."""
    return RegistryConfig(name=NAME, url=origin.url)


def with_login(directory: Path, registry: RegistryConfig, **entry: str) -> Config:
    """The configuration of a node that has ``entry`` in its ``config.json``."""
    (directory / "config.json").write_text(json.dumps({"auths": {NAME: entry}}))
    return Config(registry=(registry,), docker_config=directory / "config.json")


def server_context(tls: TlsFiles) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tls.certificate, tls.key)
    return context


async def well_behaved(request: web.Request) -> web.StreamResponse:
    """The blob, with ranges, as RFC 9110 has it."""
    if "Range" not in request.headers:
        return web.Response(body=CONTENT)
    part, first = CONTENT[request.http_range], request.http_range.start
    headers = {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(CONTENT)}"}
    return web.Response(status=206, body=part, headers=headers | {"ETag": '"1"'})


async def chunked(request: web.Request, body: bytes = CONTENT) -> web.StreamResponse:
    """A response without a length."""
    response = web.StreamResponse()
    response.enable_chunked_encoding()
    await response.prepare(request)
    if request.method == "GET":
        await response.write(body)
    return response


def respond(status: int = 200, headers: Mapping[str, str] = {}, body: bytes = b"") -> Handler:
    async def handle(_: web.Request) -> web.Response:
        return web.Response(status=status, headers=headers, body=body)

    return handle


def redirect(location: str, status: int = 307) -> Handler:
    return respond(status, {"Location": location})


def get_only(status: int, handler: Handler = well_behaved) -> Handler:
    """A server that refuses a HEAD with ``status``."""
    return lambda request: (respond(status) if request.method == "HEAD" else handler)(request)


class Servers(AsyncExitStack):
    """Starts origins and clients that run until the test ends."""

    async def serve(self, handler: Handler = well_behaved, **options: Any) -> Origin:
        return await self.enter_async_context(scripted_origin(handler, **options))

    async def client(self, *registries: RegistryConfig, **options: Any) -> RegistryClient:
        return await self.enter_async_context(client_for(*registries, **options))

    async def connect(
        self, handler: Handler = well_behaved, **options: Any
    ) -> tuple[Origin, RegistryClient]:
        origin = await self.serve(handler)
        return origin, await self.client(at(origin), **options)


async def joined(chunks: AsyncIterator[bytes]) -> bytes:
    return b"".join([chunk async for chunk in chunks])


async def read(client: RegistryClient, authorization: str | None = None, **interval: int) -> bytes:
    credentials = client_credentials(authorization)
    async with client.open_blob(BLOB, credentials=credentials, **interval) as stream:
        return await joined(stream.chunks())


async def check(
    client: RegistryClient, authorization: str | None = None, blob: BlobRef = BLOB
) -> int | None:
    """The size in the blob's permission."""
    return (await client.check_blob(blob, client_credentials(authorization))).size


async def manifest(client: RegistryClient, reference: str = "v1") -> Manifest:
    query = ManifestQuery(BLOB.repository, parse_reference(reference), "GET", ("a/b", "c/d"))
    return await client.manifest(query)


async def push_blob(
    client: RegistryClient, blob: BlobRef, authorization: str | None = None
) -> None:
    """Push `CONTENT` by the two-step upload of the distribution-spec, as a client would."""
    path, own = f"/v2/{blob.repository.name}/blobs/uploads/", client_credentials(authorization)
    async with client.forward("POST", NAME, path, {}, None, own) as reply:
        assert reply.status == 202
    path, body = f"{reply.headers['Location']}&digest={blob.digest}", conformance.chunked(CONTENT)
    headers = {"Content-Length": str(len(CONTENT)), "Content-Type": "application/octet-stream"}
    async with client.forward("PUT", NAME, path, headers, body, own) as reply:
        assert reply.status == 201
