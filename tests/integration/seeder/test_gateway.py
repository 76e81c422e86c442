"""Resolving file URLs to digests, with a scripted server and a real cache."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.metrics import total
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import client_credentials
from eagle_node.registry.files import FileDigest, FileRef, FileStore
from eagle_node.seeder.gateway import FileResolver
from eagle_node.upstream.upstreams import Upstreams
from tests.integration.download.builders import LocalNode, Nodes, local_nodes
from tests.integration.registry.builders import CONTENT as DATA
from tests.integration.registry.builders import at, client_for, well_behaved
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.origin import NAME, Handler, Origin, scripted_origin
from tests.support.process import run
from tests.support.waiting import until

FILE = FileRef(NAME, "/a.bin?token=secret")
FOUND = FileDigest(digest=digest_of(DATA), size=len(DATA))
LARGE = random_bytes(9 * MIB + 5)
Resolve = Callable[..., Coroutine[None, None, FileDigest]]


@asynccontextmanager
async def resolving(
    node: LocalNode, serve: Handler | bytes
) -> AsyncIterator[tuple[Resolve, Origin]]:
    """`FileResolver.digest_of` for a server that has a handler, or one file."""

    async def handle(request: web.Request) -> web.StreamResponse:
        return file_response(serve) if isinstance(serve, bytes) else await serve(request)

    async with (
        scripted_origin(handle) as origin,
        client_for(at(origin), metrics=node.metrics) as client,
        FileStore(None) as store,
    ):
        upstreams = Upstreams(client)
        authorizations = AuthorizationCache(upstreams, Config())
        resolver = FileResolver(upstreams, node.cache, authorizations, store, retries=2)

        async def resolve(file: FileRef, who: str | None = None) -> FileDigest:
            found = await resolver.digest_of(file, client_credentials(who))
            return FileDigest(digest=found.digest, size=found.size)

        yield resolve, origin


def file_response(data: bytes = DATA, version: int = 1) -> web.Response:
    headers = {"ETag": f'"{version}"', "Content-Length": str(len(data))}
    return web.Response(body=data, headers=headers)


def gets(origin: Origin) -> list[str | None]:
    """The ranges of all GETs."""
    return [seen.headers.get("Range") for seen in origin.requests if seen.method == "GET"]


async def test_a_caller_with_a_valid_signature_retries_after_anothers_denial(
    node: LocalNode,
) -> None:
    asked = asyncio.Event()
    joining = asyncio.Event()
    may_answer = asyncio.Event()

    async def serve(request: web.Request) -> web.Response:
        if request.method == "GET" and request.query["sig"] == "expiring":
            asked.set()
            await may_answer.wait()
            return web.Response(status=403)
        if request.query["sig"] == "good":
            joining.set()
        return file_response()

    async with resolving(node, serve) as (resolve, _):
        first = asyncio.create_task(resolve(FileRef(NAME, "/a.bin?sig=expiring")))
        await asked.wait()
        second = asyncio.create_task(resolve(FileRef(NAME, "/a.bin?sig=good")))
        await joining.wait()
        await asyncio.sleep(0.05)  # if the second caller joins later, it has nothing to retry
        may_answer.set()
        with pytest.raises(Denied):
            await first
        assert await second == FOUND


async def test_a_dropped_download_resumes_at_the_exact_byte(node: LocalNode) -> None:
    async def serve(request: web.Request) -> web.StreamResponse:
        if request.method == "HEAD" or "Range" in request.headers:
            return await well_behaved(request)
        answer = web.StreamResponse(headers={"Content-Length": str(len(DATA))})
        await answer.prepare(request)
        await answer.write(DATA[:70_000])
        await until(lambda: total(node.metrics.registry_bytes) == 70_000)
        answer.force_close()
        return answer

    async with resolving(node, serve) as (resolve, origin):
        assert await resolve(FILE) == FOUND
        assert gets(origin) == [None, "bytes=70000-"]


@pytest.mark.parametrize("has_validator", [True, False])
async def test_a_download_is_not_shared_with_a_token_for_other_content(
    node: LocalNode, has_validator: bool
) -> None:
    async def serve(request: web.Request) -> web.Response:
        token = request.query["token"]
        if request.method == "GET":
            await until(lambda: len(gets(origin)) == 2)
        return web.Response(text=token, headers={"ETag": token} if has_validator else {})

    async with resolving(node, serve) as (resolve, origin):
        found = await asyncio.gather(*(resolve(FileRef(NAME, f"/a?token={n}")) for n in "12"))
    assert [each.digest for each in found] == [digest_of(b"1"), digest_of(b"2")]


async def test_a_downloaded_file_is_cached_even_if_the_caller_leaves(node: LocalNode) -> None:
    digest = digest_of(LARGE)
    async with resolving(node, LARGE) as (resolve, _):
        finding = asyncio.create_task(resolve(FILE))
        await until(lambda: node.cache.has_any(digest), interval=0.001)
        finding.cancel()
        await until(lambda: digest in node.cache and not node.cache.is_in_use(digest))
    assert await node.cache.verify(digest)


async def test_a_file_that_changes_during_the_download_is_not_recorded(node: LocalNode) -> None:
    async def serve(_: web.Request) -> web.Response:
        return file_response(version=origin.methods.count("HEAD"))

    async with resolving(node, serve) as (resolve, origin):
        with pytest.raises(Unavailable, match="changed while it was read"):
            await resolve(FILE)
        assert len(node.cache) == node.cache.used == 0


async def test_a_file_with_a_new_validator_is_downloaded_again(node: LocalNode) -> None:
    versions: list[bytes] = []

    async def serve(_: web.Request) -> web.Response:
        return file_response(versions[-1], len(versions))

    async with resolving(node, serve) as (resolve, _):
        for data in (DATA, DATA[::-1]):
            versions.append(data)
            assert (await resolve(FILE)).digest == digest_of(data)


async def test_authorized_clients_get_the_last_digest_while_the_server_is_down(
    node: LocalNode,
) -> None:
    down = False

    async def serve(request: web.Request) -> web.Response:
        if down:
            return web.Response(status=503)
        if request.headers.get("Authorization") != "Bearer me":
            return web.Response(status=401)
        return file_response()

    async with resolving(node, serve) as (resolve, _):
        with pytest.raises(Denied):
            await resolve(FILE)
        assert await resolve(FILE, "Bearer me") == FOUND
        down = True
        assert await resolve(FILE, "Bearer me") == FOUND
        for file, who in ((FILE, "Bearer you"), (FileRef(NAME, "/b.bin"), "Bearer me")):
            with pytest.raises(Unavailable):
                await resolve(file, who)


@pytest.mark.parametrize("data", [DATA, b""], ids=["some", "empty"])
async def test_concurrent_callers_share_one_download(node: LocalNode, data: bytes) -> None:
    """Later callers need none while the file stays the same."""
    found = FileDigest(digest=digest_of(data), size=len(data))
    async with resolving(node, data) as (resolve, origin):
        assert await asyncio.gather(*(resolve(FILE) for _ in range(5))) == [found] * 5
        assert await resolve(FILE) == found
        assert gets(origin) == [None]
    assert (node.cache.blobs(), node.cache.used) == ({found.digest: len(data)}, len(data))


async def test_a_size_that_a_server_only_states_evicts_nothing(nodes: Nodes) -> None:
    async def serve(request: web.Request) -> web.StreamResponse:
        answer = web.StreamResponse(headers={"Content-Length": str(6 * MIB)})
        await answer.prepare(request)
        await answer.write(b"" if request.method == "HEAD" else DATA)
        answer.force_close()
        return answer

    node = await nodes.start(cache_size=12 * MIB)
    await node.add(LARGE)
    async with resolving(node, serve) as (resolve, _):
        with pytest.raises(Unavailable):
            await resolve(FILE)
    assert node.cache.blobs() == {digest_of(LARGE): len(LARGE)}


async def test_a_file_that_is_too_large_for_the_cache_is_resolved_and_evicts_nothing(
    nodes: Nodes,
) -> None:
    node = await nodes.start(cache_size=10 * MIB)
    await node.add(DATA)
    async with resolving(node, LARGE) as (resolve, _):
        assert (await resolve(FILE)).digest == digest_of(LARGE)
    assert (list(node.cache.blobs()), node.cache.used) == ([FOUND.digest], len(DATA))


@pytest.mark.parametrize("disk_mib", [6, 14], ids=["at the download", "at the copy"])
async def test_a_file_is_resolved_though_the_disk_is_full(tmp_path: Path, disk_mib: int) -> None:
    disk = tmp_path / "disk"
    await run(["mount", "--mkdir", "-t", "tmpfs", "-o", f"size={disk_mib}M", "tmpfs", str(disk)])
    try:
        async with local_nodes(disk) as nodes:
            node = await nodes.start()
            async with resolving(node, LARGE) as (resolve, _):
                assert (await resolve(FILE)).digest == digest_of(LARGE)
            assert (len(node.cache), node.cache.used) == (0, 0)
    finally:
        await run(["umount", "--lazy", str(disk)])
