"""A real server of each kind of origin. A new kind adds one function, and its entry in `KINDS`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

from aiohttp import web
from msgspec import Struct

from eagle_node.common.values import digest_of
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.files import FileRef
from eagle_node.registry.names import BlobRef, Repository
from tests.integration.registry.builders import CONTENT, at, client_for, push_blob
from tests.support import http
from tests.support.hub import running_hub
from tests.support.origin import NAME
from tests.support.registry import Credentials, docker_registry

OWNER = Credentials(user="owner", password="secret")
"""Only this user may read."""
DIGEST = digest_of(CONTENT)
ABSENT = digest_of(b"absent")


class Server(Struct, frozen=True, kw_only=True):
    """A running origin that has `CONTENT`."""

    config: RegistryConfig
    blob: BlobRef
    file: FileRef
    """The URL of the same bytes."""
    absent: FileRef
    """A URL of this kind that the server does not have."""


@asynccontextmanager
async def registry(directory: Path) -> AsyncIterator[Server]:
    """Debian's docker-registry."""
    blob = BlobRef(Repository(NAME, "team/app"), DIGEST)
    async with docker_registry(directory, auth=OWNER) as running:
        async with client_for(at(running)) as client:
            await push_blob(client, blob, OWNER.header)
        yield Server(
            config=at(running),
            blob=blob,
            file=FileRef(NAME, blob.path),
            absent=FileRef(NAME, f"/v2/team/app/blobs/{ABSENT}"),
        )


@asynccontextmanager
async def web_server(directory: Path) -> AsyncIterator[Server]:
    """aiohttp's server of static files, behind basic authentication."""

    async def answer(request: web.Request) -> web.StreamResponse:
        if request.headers.get("Authorization") != OWNER.header:
            raise web.HTTPUnauthorized(headers={"WWW-Authenticate": 'Basic realm="files"'})
        return web.FileResponse(directory / request.match_info["name"])

    (directory / "model.bin").write_bytes(CONTENT)
    file = FileRef(NAME, "/files/model.bin")
    async with http.web_server(web.get("/files/{name}", answer)) as url:
        yield Server(
            config=RegistryConfig(name=NAME, url=url),
            blob=file.blob(DIGEST),
            file=file,
            absent=FileRef(NAME, "/files/absent.bin"),
        )


@asynccontextmanager
async def hub(_: Path) -> AsyncIterator[Server]:
    """The tests' own Hugging Face hub, with a gated model."""
    async with running_hub() as running:
        running.readers.add(OWNER.header)
        commit = running.commit("team/model", {"model.bin": CONTENT}, access="gated")
        file = FileRef(NAME, f"/team/model/resolve/{commit}/model.bin")
        yield Server(
            config=RegistryConfig(name=NAME, url=running.url),
            blob=file.blob(DIGEST),
            file=file,
            absent=FileRef(NAME, f"/team/model/resolve/{commit}/absent.bin"),
        )


KINDS: dict[str, Callable[[Path], AbstractAsyncContextManager[Server]]] = {
    "hub": hub,
    "oci": registry,
    "web": web_server,
}
