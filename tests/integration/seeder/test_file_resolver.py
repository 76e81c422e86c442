"""Resolving file URLs to digests, with a scripted server and a real cache."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.download.download import Download
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationMemory
from eagle_node.registry.credentials import NODE_CREDENTIALS, ClientCredentials
from eagle_node.registry.files import FileDigest, FileRef, FileStore
from eagle_node.seeder.gateway import FileResolver, LocalFile
from tests.integration.registry.origin import NAME, Handler, Origin, at, client_for, serving
from tests.integration.torrent.rig import Rig, rig
from tests.unit.cache.builders import MIB, content

DATA = content(300_000)
FILE = FileRef(NAME, "/a.bin?token=secret")
FOUND = FileDigest(digest=digest_of(DATA), size=len(DATA))


async def resolving(
    stack: AsyncExitStack, directory: Path, handler: Handler
) -> tuple[FileResolver, Origin, Rig]:
    """A resolver for a server that responds with ``handler``."""
    enter = stack.enter_async_context
    origin = await enter(serving(handler))
    client = await enter(client_for(at(origin)))
    node = await enter(rig(directory))
    resolver_of = FileResolver(
        registry_client=client,
        cache=node.cache,
        downloads=node.downloads,
        authorizations=AuthorizationCache(client, AuthorizationMemory(60.0, 1.0, 600.0)),
        store=await enter(FileStore(None)),
        config=Config(registry_retries=2),
    )
    return resolver_of, origin, node


def gets(origin: Origin) -> list[str | None]:
    """The ranges of all GETs."""
    return [seen.headers.get("Range") for seen in origin.seen if seen.method == "GET"]


async def test_concurrent_callers_share_one_download_until_the_file_changes(tmp_path: Path) -> None:

    async def serve(request: web.Request) -> web.Response:
        return web.Response(body=DATA, headers={"ETag": '"1"'})

    async with AsyncExitStack() as stack:
        resolver_of, origin, node = await resolving(stack, tmp_path, serve)
        assert (
            await asyncio.gather(*(resolver_of.digest_of(FILE, NODE_CREDENTIALS) for _ in range(5)))
            == [FOUND] * 5
        )
        assert await resolver_of.digest_of(FILE, NODE_CREDENTIALS) == FOUND
        assert gets(origin) == [None]
        reader = node.cache.open(FOUND.digest)
        assert reader is not None
        assert await reader.read() == DATA
        reader.close()
        assert node.cache.used == len(DATA)


async def test_a_caller_with_a_valid_signature_retries_after_anothers_denial(
    tmp_path: Path,
) -> None:
    asked, joining, may_answer = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def serve(request: web.Request) -> web.Response:
        if request.method == "GET" and request.query["sig"] == "expiring":
            asked.set()
            await may_answer.wait()
            return web.Response(status=403)
        if request.query["sig"] == "good":
            joining.set()
        return web.Response(body=DATA, headers={"ETag": '"1"'})

    async with AsyncExitStack() as stack:
        resolver_of, _, _ = await resolving(stack, tmp_path, serve)
        first = asyncio.create_task(
            resolver_of.digest_of(FileRef(NAME, "/a.bin?sig=expiring"), NODE_CREDENTIALS)
        )
        await asked.wait()
        second = asyncio.create_task(
            resolver_of.digest_of(FileRef(NAME, "/a.bin?sig=good"), NODE_CREDENTIALS)
        )
        await joining.wait()
        await asyncio.sleep(0.05)
        may_answer.set()
        with pytest.raises(Denied):
            await first
        assert await second == FOUND


async def test_a_dropped_download_resumes_at_the_exact_byte(tmp_path: Path) -> None:
    broken = False

    async def serve(request: web.Request) -> web.StreamResponse:
        nonlocal broken
        first = int(request.headers.get("Range", "bytes=0-")[6:-1])
        headers = {"ETag": '"1"', "Content-Length": str(len(DATA) - first)}
        if first:
            headers["Content-Range"] = f"bytes {first}-{len(DATA) - 1}/{len(DATA)}"
        answer = web.StreamResponse(status=206 if first else 200, headers=headers)
        await answer.prepare(request)
        if request.method == "GET":
            end = len(DATA) if broken else 100_000
            await answer.write(DATA[first:end])
            if not broken and request.transport is not None:
                broken = True
                request.transport.close()
        return answer

    async with AsyncExitStack() as stack:
        resolver_of, origin, _ = await resolving(stack, tmp_path, serve)
        assert await resolver_of.digest_of(FILE, NODE_CREDENTIALS) == FOUND
        assert gets(origin)[0] is None
        assert gets(origin)[1:] == ["bytes=100000-"]


async def test_a_downloaded_file_is_cached_even_if_the_caller_leaves(tmp_path: Path) -> None:
    data = content(8 * MIB)

    async def serve(request: web.Request) -> web.Response:
        return web.Response(body=data, headers={"ETag": '"1"'})

    async with AsyncExitStack() as stack:
        resolver_of, _, node = await resolving(stack, tmp_path, serve)
        loop, started = asyncio.get_running_loop(), asyncio.Event()

        def leave(_: Download) -> None:
            started.set()
            loop.call_soon(finding.cancel)

        node.downloads.on_start.append(leave)
        finding = asyncio.create_task(resolver_of.digest_of(FILE, NODE_CREDENTIALS))
        await started.wait()
        download = node.downloads.get(digest_of(data))
        assert download is not None
        with pytest.raises(asyncio.CancelledError):
            await finding
        await download.wait_finished()
        assert digest_of(data) in node.cache


async def test_a_truncated_or_closed_local_file_is_unavailable(tmp_path: Path) -> None:
    path = tmp_path / "held"
    path.write_bytes(DATA)
    with path.open("rb") as file:
        held = LocalFile(file, len(DATA))
    with held:
        async with held.open(7, None) as stream:
            assert b"".join([chunk async for chunk in stream.chunks]) == DATA[7:]
        os.truncate(path, 1000)
        with pytest.raises(Unavailable, match="was truncated"):
            await asyncio.wait_for(drained(held), 60)
    with pytest.raises(Unavailable, match="cannot read"):
        await drained(held)


async def drained(held: LocalFile) -> int:
    """Read a local file to its end."""
    async with held.open(0, None) as stream:
        return sum([len(chunk) async for chunk in stream.chunks])


async def test_a_file_that_changes_during_the_download_is_not_recorded(tmp_path: Path) -> None:
    resolved = 0

    async def serve(request: web.Request) -> web.Response:
        nonlocal resolved
        resolved += request.method == "HEAD"
        return web.Response(body=DATA, headers={"ETag": f'"{resolved}"'})

    async with AsyncExitStack() as stack:
        resolver_of, _, node = await resolving(stack, tmp_path, serve)
        with pytest.raises(Unavailable, match="changed while it was read"):
            await resolver_of.digest_of(FILE, NODE_CREDENTIALS)
        assert len(node.cache) == 0
        assert node.cache.used == 0


async def test_authorized_clients_get_the_last_digest_while_the_server_is_down(
    tmp_path: Path,
) -> None:
    down = False

    async def serve(request: web.Request) -> web.Response:
        if down:
            return web.Response(status=503)
        if request.headers.get("Authorization") != "Bearer me":
            return web.Response(status=401)
        return web.Response(body=DATA, headers={"ETag": '"1"'})

    async with AsyncExitStack() as stack:
        resolver_of, _, _ = await resolving(stack, tmp_path, serve)
        with pytest.raises(Denied):
            await resolver_of.digest_of(FILE, NODE_CREDENTIALS)
        assert await resolver_of.digest_of(FILE, ClientCredentials("Bearer me")) == FOUND
        down = True
        assert await resolver_of.digest_of(FILE, ClientCredentials("Bearer me")) == FOUND
        with pytest.raises(Unavailable):
            await resolver_of.digest_of(FILE, ClientCredentials("Bearer you"))
        with pytest.raises(Unavailable):
            await resolver_of.digest_of(FileRef(NAME, "/b.bin"), ClientCredentials("Bearer me"))


async def test_an_empty_file_is_resolved(tmp_path: Path) -> None:

    async def serve(request: web.Request) -> web.Response:
        return web.Response(body=b"", headers={"ETag": '"1"', "Content-Length": "0"})

    async with AsyncExitStack() as stack:
        resolver_of, _, _ = await resolving(stack, tmp_path, serve)
        assert await resolver_of.digest_of(FILE, NODE_CREDENTIALS) == FileDigest(
            digest=digest_of(b""), size=0
        )
