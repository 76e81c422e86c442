"""Blobs, as an HTTP client sees them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, DigestMismatch, NoSpace, Unavailable
from eagle_node.common.metrics import by_label
from eagle_node.common.values import digest_of
from eagle_node.registry.credentials import NODE_CREDENTIALS
from eagle_node.registry.names import BadName
from tests.integration.registry.origin import NAME
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, add_segments, content, ingest, write_segment
from tests.unit.proxy.rig import Rig, ScriptedUncachedBlob, oci_code, proxying, raw

SIZE = 3 * MIB + 1000
DATA = content(SIZE)
DIGEST = digest_of(DATA)
ETAG = f'"{DIGEST}"'
DENIED = Denied("who are you", status=401, code="UNAUTHORIZED", challenge='Bearer realm="r"')


async def origin(request: web.Request) -> web.StreamResponse:
    """Serves the blob to clients without credentials or with the right ones."""
    if request.headers.get("Authorization") == "Basic wrong":
        return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="r"'})
    return web.Response(body=DATA)


@pytest.fixture
async def proxy(tmp_path: Path) -> AsyncIterator[Rig]:
    async with proxying(tmp_path, origin) as rig:
        yield rig


@pytest.fixture
async def cached(proxy: Rig) -> Rig:
    await ingest(proxy.cache, DATA)
    return proxy


async def test_a_whole_blob_is_a_200_with_length_digest_etag_and_accept_ranges(cached: Rig) -> None:
    headers = {"Accept-Encoding": "gzip, zstd"}
    async with cached.client.get(cached.blob(DIGEST), headers=headers) as answer:
        assert answer.status == 200
        assert answer.headers["Content-Length"] == str(SIZE)
        assert answer.headers["Content-Type"] == "application/octet-stream"
        assert answer.headers["Docker-Content-Digest"] == DIGEST
        assert answer.headers["Accept-Ranges"] == "bytes"
        assert answer.headers["ETag"] == ETAG
        assert not answer.headers.keys() & {"Content-Encoding", "Transfer-Encoding"}
        assert await answer.read() == DATA
    assert cached.manager.asked == [(NODE_CREDENTIALS, True)]
    cached.manager.size_of = SIZE
    async with cached.client.head(cached.blob(DIGEST)):
        assert by_label(cached.metrics.served_bytes) == {"cache": SIZE}


@pytest.mark.parametrize(
    ("header", "first", "last"),
    [
        ("bytes=500-1499", 500, 1499),
        ("bytes=500-", 500, SIZE - 1),
        ("bytes=-500", SIZE - 500, SIZE - 1),
        ("bytes=0-", 0, SIZE - 1),
        ("bytes=0-1", 0, 1),
        (f"bytes=1048570-{MIB + 10}", MIB - 6, MIB + 10),
        (f"bytes={SIZE - 1}-{SIZE + 5000}", SIZE - 1, SIZE - 1),
    ],
)
async def test_a_range_is_a_206_of_exactly_these_bytes(
    cached: Rig, header: str, first: int, last: int
) -> None:
    """Content-Range and Content-Length agree with the body."""
    async with cached.client.get(cached.blob(DIGEST), headers={"Range": header}) as answer:
        assert answer.status == 206
        assert answer.headers["Content-Range"] == f"bytes {first}-{last}/{SIZE}"
        assert answer.headers["Content-Length"] == str(last - first + 1)
        assert answer.headers["Content-Type"] == "application/octet-stream"
        assert await answer.read() == DATA[first : last + 1]


@pytest.mark.parametrize(
    ("header", "whole"),
    [
        (None, True),
        ("bytes=0-", True),
        ("bytes=0-1", False),
        ("bytes=5-", False),
    ],
)
async def test_only_a_request_for_all_bytes_downloads_the_whole_blob(
    cached: Rig, header: str | None, whole: bool
) -> None:
    """containerd 2.1 sends ``bytes=0-`` with every GET."""
    headers = {"Range": header} if header else {}
    async with cached.client.get(cached.blob(DIGEST), headers=headers) as answer:
        await answer.read()
    assert cached.manager.asked == [(NODE_CREDENTIALS, whole)]


async def test_a_range_beyond_the_end_is_a_416(cached: Rig) -> None:
    """With the size that there is, and an error that a registry's client can read."""
    headers = {"Range": f"bytes={SIZE}-"}
    async with cached.client.get(cached.blob(DIGEST), headers=headers) as answer:
        assert answer.status == 416
        assert answer.headers["Content-Range"] == f"bytes */{SIZE}"
        assert oci_code(await answer.read()) == "SIZE_INVALID"
    assert await cached.cache.drop(DIGEST)


@pytest.mark.parametrize("header", ["bytes=0-1,x", "lines=0-1", "bytes=x-y"])
async def test_a_range_that_is_malformed_is_ignored(cached: Rig, header: str) -> None:
    """The whole is a correct answer to it (RFC 9110 14.2)."""
    async with cached.client.get(cached.blob(DIGEST), headers={"Range": header}) as answer:
        assert answer.status == 200
        assert await answer.read() == DATA


@pytest.mark.parametrize(
    ("condition", "status"),
    [(ETAG, 206), ('"another"', 200), ("Wed, 21 Oct 2015 07:28:00 GMT", 200), (f"W/{ETAG}", 200)],
)
async def test_if_range_gives_the_range_of_the_same_blob_only(
    cached: Rig, condition: str, status: int
) -> None:
    """A strong comparison (RFC 9110 13.1.5)."""
    headers = {"Range": "bytes=1-2", "If-Range": condition}
    async with cached.client.get(cached.blob(DIGEST), headers=headers) as answer:
        assert answer.status == status
        assert await answer.read() == (DATA[1:3] if status == 206 else DATA)


@pytest.mark.parametrize("condition", [ETAG, f"W/{ETAG}", f'"other", {ETAG}', "*"])
async def test_a_matching_etag_is_a_304_after_authorization(cached: Rig, condition: str) -> None:
    url, headers = cached.blob(DIGEST), {"If-None-Match": condition}
    async with cached.client.get(url, headers=headers) as answer:
        assert (answer.status, await answer.read()) == (304, b"")
        assert answer.headers["ETag"] == ETAG
    assert cached.manager.asked == []
    headers["Authorization"] = "Basic wrong"
    async with cached.client.get(url, headers=headers) as answer:
        assert answer.status == 401


async def test_another_etag_gets_the_blob(cached: Rig) -> None:
    headers = {"If-None-Match": '"another"'}
    async with cached.client.get(cached.blob(DIGEST), headers=headers) as answer:
        assert (answer.status, await answer.read()) == (200, DATA)


async def test_head_returns_the_size_without_a_download(proxy: Rig) -> None:
    proxy.manager.size_of = SIZE
    for _ in range(2):
        async with proxy.client.head(proxy.blob(DIGEST)) as answer:
            assert answer.status == 200
            assert answer.headers["Content-Length"] == str(SIZE)
            assert answer.headers["Docker-Content-Digest"] == DIGEST
            assert answer.headers["Accept-Ranges"] == "bytes"
    assert proxy.manager.asked == []


async def test_the_head_of_a_push_bypasses_the_cache_unless_the_registry_is_down(
    tmp_path: Path,
) -> None:
    statuses = [404, 503]

    async def registry(request: web.Request) -> web.StreamResponse:
        return web.Response(status=statuses.pop(0))

    async with proxying(tmp_path, registry) as proxy:
        proxy.manager.size_of = SIZE
        url = f"{proxy.url}/v2/{NAME}/team/app/blobs/{DIGEST}"
        async with proxy.client.head(url) as answer:
            assert answer.status == 404
        async with proxy.client.head(url) as answer:
            assert (answer.status, answer.headers["Content-Length"]) == (200, str(SIZE))


async def test_head_has_no_ranges(proxy: Rig) -> None:
    """Range is defined for GET alone (RFC 9110 14.2): lazy pullers learn the size by a HEAD."""
    proxy.manager.size_of = SIZE
    async with proxy.client.head(proxy.blob(DIGEST), headers={"Range": "bytes=0-1"}) as answer:
        assert (answer.status, answer.headers["Content-Length"]) == (200, str(SIZE))
        assert "Content-Range" not in answer.headers


async def test_head_omits_an_unknown_content_length(proxy: Rig) -> None:
    async with proxy.client.head(proxy.blob(DIGEST)) as answer:
        assert answer.status == 200
        assert "Content-Length" not in answer.headers
        assert "Transfer-Encoding" not in answer.headers


@pytest.mark.parametrize("headers", [{}, {"Range": "bytes=0-"}])
async def test_an_empty_blob_is_an_empty_200(proxy: Rig, headers: dict[str, str]) -> None:
    """Whatever range is asked for."""
    digest = await ingest(proxy.cache, b"")
    async with proxy.client.get(proxy.blob(digest), headers=headers) as answer:
        assert (answer.status, answer.headers["Content-Length"]) == (200, "0")
        assert await answer.read() == b""


async def test_bytes_go_out_while_the_blob_arrives(proxy: Rig) -> None:
    """The client has the first part before the second one is here."""
    partial_blob = await proxy.cache.begin(DIGEST, SIZE)
    verifier = asyncio.create_task(partial_blob.verify())
    async with proxy.client.get(proxy.blob(DIGEST)) as answer:
        write_segment(partial_blob, DATA, 0, count=1000)
        partial_blob.bytes_written(0, 1000)
        assert await answer.content.readexactly(1000) == DATA[:1000]
        await add_segments(proxy.cache, partial_blob, DATA)
        assert await answer.read() == DATA[1000:]
    await verifier
    await proxy.cache.commit(partial_blob, b"le")


@pytest.mark.parametrize("error", [Unavailable("gone"), DigestMismatch("bad")])
async def test_an_error_half_way_is_an_incomplete_body(
    proxy: Rig, error: Unavailable | DigestMismatch
) -> None:
    """The connection closes short of Content-Length: clients resume, or fail, never accept it."""
    partial_blob = await proxy.cache.begin(DIGEST, SIZE)
    await add_segments(proxy.cache, partial_blob, DATA, [0])
    async with proxy.client.get(proxy.blob(DIGEST)) as answer:
        first = partial_blob.layout.segments[0].stop
        assert await answer.content.readexactly(first) == DATA[:first]
        partial_blob.fail(error)
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()
    assert not partial_blob.requests
    assert partial_blob.readers == 0


async def test_a_truncated_file_is_an_incomplete_body(cached: Rig) -> None:
    path = cached.cache.directory(DIGEST).segment(1)
    await asyncio.to_thread(path.write_bytes, DATA[MIB : MIB + 10])
    async with asyncio.timeout(60), cached.client.get(cached.blob(DIGEST)) as answer:
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()


async def test_a_disconnect_releases_a_partial_blob_and_its_request(proxy: Rig) -> None:
    partial_blob = await proxy.cache.begin(DIGEST, SIZE)
    await add_segments(proxy.cache, partial_blob, DATA, [0])
    answer = await proxy.client.get(proxy.blob(DIGEST))
    assert await answer.content.readexactly(1000) == DATA[:1000]
    assert partial_blob.readers == 1
    answer.close()
    async with asyncio.timeout(60):
        while partial_blob.readers or partial_blob.requests:
            await partial_blob.wait_changed()


async def test_a_disconnect_during_a_blocked_write_releases_the_blob(
    cached: Rig,
) -> None:
    reader, writer = await asyncio.open_connection(cached.address.host, cached.address.port)
    big = content(40 * MIB, 1)
    digest = await ingest(cached.cache, big)
    path = cached.blob(digest).removeprefix(cached.url)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    await reader.readuntil(b"\r\n\r\n")
    await cached.manager.was_asked.wait()
    assert not await cached.cache.drop(digest)
    writer.transport.abort()
    await until(lambda: cached.cache.drop(digest), what="the pin to go")


async def test_a_disconnect_cancels_the_open_and_is_not_a_server_error(
    proxy: Rig,
) -> None:
    proxy.manager.may_open.clear()
    asking = asyncio.create_task(proxy.client.get(proxy.blob(DIGEST)))
    await proxy.manager.was_asked.wait()
    asking.cancel()
    async with asyncio.timeout(60):
        await proxy.manager.cancelled.wait()
    (requests,) = proxy.metrics.requests.collect()
    counted = {(sample.labels["status"], sample.value) for sample in requests.samples}
    assert ("499", 1.0) in counted


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (DENIED, 401, "UNAUTHORIZED"),
        (Denied("gone", status=404, code="BLOB_UNKNOWN"), 404, "BLOB_UNKNOWN"),
        (
            Denied("slow", status=429, code="TOOMANYREQUESTS", retry_after="7"),
            429,
            "TOOMANYREQUESTS",
        ),
        (Unavailable("down"), 502, "UNAVAILABLE"),
        (DigestMismatch("bad"), 502, "DIGEST_INVALID"),
        (BadName("bad"), 400, "NAME_INVALID"),
    ],
)
async def test_errors_before_the_first_byte_are_oci_errors(
    proxy: Rig, error: Denied | Unavailable, status: int, code: str
) -> None:
    """GET tells the reason, HEAD the same status without a body."""
    proxy.manager.error = error
    async with proxy.client.get(proxy.blob(DIGEST)) as answer:
        assert answer.status == status
        assert answer.content_type == "application/json"
        assert oci_code(await answer.read()) == code
        if status == 401:
            assert answer.headers["WWW-Authenticate"] == 'Bearer realm="r"'
        if status == 429:
            assert answer.headers["Retry-After"] == "7"
    async with proxy.client.head(proxy.blob(DIGEST)) as answer:
        assert (answer.status, await answer.read()) == (status, b"")


async def test_without_space_the_request_is_forwarded_to_the_registry(proxy: Rig) -> None:
    proxy.manager.error = NoSpace("the disk is full")
    async with proxy.client.get(proxy.blob(DIGEST)) as answer:
        assert (answer.status, await answer.read()) == (200, DATA)
    assert by_label(proxy.metrics.fallbacks) == {"uncached": 1}
    assert len(proxy.cache) == 0


async def test_without_space_blobs_and_ranges_are_streamed_from_other_nodes(proxy: Rig) -> None:
    proxy.manager.error = NoSpace("the disk is full")
    proxy.manager.passed = ScriptedUncachedBlob(size=SIZE, data=DATA)
    async with proxy.client.get(proxy.blob(DIGEST)) as answer:
        assert (answer.status, await answer.read()) == (200, DATA)
        assert answer.content_length == SIZE
    async with proxy.client.get(proxy.blob(DIGEST), headers={"Range": "bytes=5-2004"}) as answer:
        assert (answer.status, await answer.read()) == (206, DATA[5:2005])
    assert by_label(proxy.metrics.served_bytes)["peers"] == SIZE + 2000
    assert proxy.origin.seen == []
    assert len(proxy.cache) == 0


@pytest.mark.parametrize(
    "passed",
    [
        ScriptedUncachedBlob(size=SIZE, data=bytes(SIZE)),
        ScriptedUncachedBlob(size=SIZE, data=DATA[:5000], error=Unavailable("they are gone")),
    ],
)
async def test_a_short_or_corrupt_uncached_stream_is_an_incomplete_body(
    proxy: Rig, passed: ScriptedUncachedBlob
) -> None:
    proxy.manager.error = NoSpace("the disk is full")
    proxy.manager.passed = passed
    async with proxy.client.get(proxy.blob(DIGEST)) as answer:
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()


async def test_an_uncached_stream_falls_back_to_the_registry_before_its_first_byte(
    proxy: Rig,
) -> None:
    proxy.manager.error = NoSpace("the disk is full")
    proxy.manager.passed = ScriptedUncachedBlob(size=SIZE, data=b"", error=Unavailable("no seeder"))
    async with proxy.client.get(proxy.blob(DIGEST)) as answer:
        assert (answer.status, await answer.read()) == (200, DATA)
    assert proxy.origin.seen


async def test_parallel_ranges_make_up_the_blob(cached: Rig) -> None:
    """Some clients fetch a layer in pieces over several connections."""
    step = SIZE // 16 + 1

    async def part(start: int) -> bytes:
        headers = {"Range": f"bytes={start}-{start + step - 1}"}
        async with cached.client.get(cached.blob(DIGEST), headers=headers) as answer:
            assert answer.status == 206
            return await answer.read()

    parts = await asyncio.gather(*(part(start) for start in range(0, SIZE, step)))
    assert b"".join(parts) == DATA


async def test_one_connection_carries_many_requests(cached: Rig) -> None:
    path = cached.blob(DIGEST).removeprefix(cached.url)
    reader, writer = await asyncio.open_connection(cached.address.host, cached.address.port)
    for start in (0, MIB - 1, SIZE - 2):
        request = (
            f"GET {path} HTTP/1.1\r\nHost: localhost\r\nRange: bytes={start}-{start + 1}\r\n\r\n"
        )
        writer.write(request.encode())
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 206")
        assert await reader.readexactly(2) == DATA[start : start + 2]
    writer.close()


async def test_http_1_0_is_served_too(cached: Rig) -> None:
    """With a length, and without keep-alive."""
    path = cached.blob(DIGEST).removeprefix(cached.url)
    status, headers, body = await raw(cached, f"GET {path} HTTP/1.0\r\n\r\n".encode())
    assert (status, body) == (200, DATA)
    assert headers["content-length"] == str(SIZE)
