"""Blobs from origins that behave, and from those that do not."""

from __future__ import annotations

import asyncio
import gzip
import zlib
from contextlib import suppress

import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, NoResponse, Unavailable
from eagle_node.common.metrics import Metrics, by_label, total
from eagle_node.common.tasks import RateLimit
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.authorization import BlobPermission
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import ANONYMOUS, NODE_CREDENTIALS
from eagle_node.registry.files import FileRef, FileState
from eagle_node.registry.images import parse_image, resolve_image
from eagle_node.registry.responses import BlobStream
from tests.integration.registry.origin import (
    BLOB,
    CLOSING,
    CONTENT,
    NAME,
    USER_AGENT,
    at,
    client_for,
    read,
    serving,
    well_behaved,
)


@pytest.mark.parametrize(
    ("start", "stop"), [(0, None), (7, None), (0, 10), (7, 10), (100_000, 10**9)]
)
async def test_a_blob_or_range_takes_one_request_and_reports_the_total_size(
    start: int, stop: int | None
) -> None:
    async with (
        serving(well_behaved) as origin,
        client_for(at(origin)) as client,
        client.open_blob(BLOB, start=start, stop=stop) as stream,
    ):
        body = b"".join([chunk async for chunk in stream.chunks()])
        assert (stream.size, stream.start) == (len(CONTENT), start)
    assert body == CONTENT[start:stop]
    [seen] = origin.seen
    assert (seen.method, seen.target) == ("GET", BLOB.path)
    assert seen.headers["Accept-Encoding"] == "identity"
    assert seen.headers["User-Agent"] == USER_AGENT


async def test_a_head_returns_the_size_without_a_body() -> None:
    metrics = Metrics()
    async with serving(well_behaved) as origin, client_for(at(origin), metrics=metrics) as client:
        assert await client.check_blob(BLOB, NODE_CREDENTIALS) == BlobPermission(size=len(CONTENT))
    assert [seen.method for seen in origin.seen] == ["HEAD"]
    assert total(metrics.registry_bytes) == 0


async def test_requests_and_bytes_are_counted() -> None:
    """Each by its method, and what came of the body."""
    metrics = Metrics()
    async with serving(well_behaved) as origin, client_for(at(origin), metrics=metrics) as client:
        await client.check_blob(BLOB, NODE_CREDENTIALS)
        await read(client)
        await read(client, start=1000)
    assert by_label(metrics.registry_requests) == {"HEAD": 1, "GET": 2}
    assert total(metrics.registry_bytes) == 2 * len(CONTENT) - 1000


async def test_the_download_limit_holds() -> None:
    """Bytes are taken from the node's budget before they are handed on, with their headers'."""
    budget = RateLimit(10 * len(CONTENT))
    async with serving(well_behaved) as origin, client_for(at(origin), download=budget) as client:
        await read(client)
    assert len(CONTENT) < budget.taken < 1.05 * len(CONTENT)


async def test_a_stream_reports_that_the_server_ignored_the_range() -> None:

    async def whole(_: web.Request) -> web.Response:
        return web.Response(body=CONTENT)

    async with serving(whole) as origin, client_for(at(origin)) as client:
        async with client.open_blob(BLOB, start=10, stop=20) as stream:
            assert stream.ignores_range
            assert b"".join([chunk async for chunk in stream.chunks()]) == CONTENT
        async with client.open_blob(BLOB) as stream:
            assert not stream.ignores_range


@pytest.mark.parametrize(
    ("headers", "reason"),
    [
        ({"Content-Range": "bytes 0-9/100"}, "sent bytes 0-9 of 100"),
        ({"Content-Range": "bytes 5-9/*"}, "without the requested range"),
        ({}, "without the requested range"),
    ],
)
async def test_a_wrong_range_is_not_used(headers: dict[str, str], reason: str) -> None:
    """Its bytes would be spliced in at the wrong place."""

    async def wrong(_: web.Request) -> web.Response:
        return web.Response(status=206, body=CONTENT[:5], headers=headers)

    async with serving(wrong) as origin, client_for(at(origin)) as client:
        with pytest.raises(Unavailable, match=reason):
            await read(client, start=5, stop=10)


async def test_a_login_page_is_neither_a_blob_nor_a_permission() -> None:
    """Captive portals answer 200 to everything."""

    async def portal(_: web.Request) -> web.Response:
        return web.Response(text="<h1>Welcome to the hotel</h1>", content_type="text/html")

    async with serving(portal) as origin, client_for(at(origin)) as client:
        with pytest.raises(Unavailable, match="web page"):
            await read(client)
        with pytest.raises(Unavailable, match="web page"):
            await client.check_blob(BLOB, NODE_CREDENTIALS)


async def test_an_html_response_with_the_size_from_the_manifest_is_a_blob() -> None:

    async def page(_: web.Request) -> web.Response:
        return web.Response(body=CONTENT, content_type="text/html")

    async with serving(page) as origin, client_for(at(origin)) as client:
        client.remember_size(BLOB.digest, len(CONTENT))
        assert await read(client) == CONTENT
        assert (await client.check_blob(BLOB, NODE_CREDENTIALS)).size == len(CONTENT)


PACKED = gzip.compress(CONTENT[:1000]) + gzip.compress(CONTENT[1000:])


@pytest.mark.parametrize(
    ("coding", "body", "size"),
    [
        ("gzip", PACKED, len(CONTENT)),
        ("gzip", PACKED, None),
        ("deflate", zlib.compress(CONTENT), len(CONTENT)),
        ("gzip", CONTENT, len(CONTENT)),
    ],
    ids=["gzip", "of unknown size", "deflate", "by mistake"],
)
async def test_an_encoded_body_is_decoded(coding: str, body: bytes, size: int | None) -> None:
    """The exception is a body that already has the size from the manifest."""

    async def encoded(_: web.Request) -> web.Response:
        return web.Response(body=body, headers={"Content-Encoding": coding})

    async with serving(encoded) as origin, client_for(at(origin)) as client:
        if size is not None:
            client.remember_size(BLOB.digest, size)
        assert await read(client) == CONTENT


@pytest.mark.parametrize(
    ("coding", "body", "reason"),
    [
        ("br", b"x", "in Content-Encoding br"),
        ("gzip", CONTENT, "damaged"),
        ("gzip", PACKED[:-9], "truncated"),
    ],
)
async def test_an_undecodable_body_is_an_error_that_names_the_coding(
    coding: str, body: bytes, reason: str
) -> None:

    async def encoded(_: web.Request) -> web.Response:
        return web.Response(body=body, headers={"Content-Encoding": coding})

    async with serving(encoded) as origin, client_for(at(origin)) as client:
        with pytest.raises(Unavailable, match=reason):
            await read(client)


@pytest.mark.parametrize(
    ("status", "code"),
    [(401, "UNAUTHORIZED"), (403, "DENIED"), (404, "BLOB_UNKNOWN"), (429, "TOOMANYREQUESTS")],
)
async def test_a_denial_has_the_registrys_challenge_and_retry_after(status: int, code: str) -> None:

    async def refuse(_: web.Request) -> web.Response:
        headers = {"Retry-After": "30", "WWW-Authenticate": 'Digest realm="r"'}
        return web.Response(status=status, headers=headers)

    async with serving(refuse) as origin, client_for(at(origin)) as client:
        for attempt in (read(client), client.check_blob(BLOB, NODE_CREDENTIALS)):
            with pytest.raises(Denied) as caught:
                await attempt
            assert (caught.value.status, caught.value.code) == (status, code)
            assert caught.value.challenge == ('Digest realm="r"' if status == 401 else None)
            assert caught.value.retry_after == ("30" if status == 429 else None)


async def test_a_5xx_is_unavailable_with_the_registrys_message() -> None:

    async def failure(_: web.Request) -> web.Response:
        return web.json_response(
            {"errors": [{"code": "UNKNOWN", "message": "disk on fire"}]}, status=503
        )

    async with serving(failure) as origin, client_for(at(origin)) as client:
        with pytest.raises(Unavailable, match=r"origin\.test answered 503 .*: disk on fire"):
            await read(client)


async def test_a_truncated_body_yields_its_bytes_and_reports_their_number() -> None:

    async def truncated(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        response.content_length = len(CONTENT)
        await response.prepare(request)
        await response.write(CONTENT[:5000])
        assert request.transport is not None
        request.transport.close()
        return response

    came = bytearray()

    async def collect(stream: BlobStream) -> None:
        async for chunk in stream.chunks():
            came.extend(chunk)

    async with (
        serving(truncated) as origin,
        client_for(at(origin)) as client,
        client.open_blob(BLOB) as stream,
    ):
        with pytest.raises(Unavailable, match=rf"5000 of {len(CONTENT)} bytes"):
            await collect(stream)
    assert came == CONTENT[:5000]


async def test_a_stalled_body_times_out_after_its_last_byte() -> None:

    async def stalling(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        response.content_length = len(CONTENT)
        await response.prepare(request)
        await response.write(CONTENT[:5000])
        await request[CLOSING].wait()
        return response

    async with serving(stalling) as origin, client_for(at(origin), timeout_s=0.3) as client:
        with pytest.raises(Unavailable, match=r"no data for 0\.3 s; received 5000 of"):
            await read(client)


async def test_a_server_that_sends_no_headers_times_out() -> None:

    async def silent(request: web.Request) -> web.StreamResponse:
        await request[CLOSING].wait()
        return web.Response()

    async with serving(silent) as origin, client_for(at(origin), timeout_s=0.3) as client:
        with pytest.raises(Unavailable, match=r"registry origin\.test: no data for 0\.3 s"):
            await client.check_blob(BLOB, NODE_CREDENTIALS)


async def test_a_server_that_answers_no_ping_times_out_early() -> None:

    async def silent(request: web.Request) -> web.StreamResponse:
        await request[CLOSING].wait()
        return web.Response()

    async with (
        serving(silent) as origin,
        client_for(at(origin), timeout_s=600, ping_after_s=0.05) as client,
    ):
        with pytest.raises(NoResponse, match=r"registry origin\.test: no data for 0\.1 s"):
            await client.check_blob(BLOB, NODE_CREDENTIALS)


async def test_a_slow_server_that_answers_pings_is_waited_for() -> None:
    """A pull-through cache fetches the blob before it responds."""
    pinged = asyncio.Event()

    async def slow(request: web.Request) -> web.StreamResponse:
        if request.path == "/v2/":
            pinged.set()
            return web.Response(status=401)
        await pinged.wait()
        return web.Response(body=CONTENT)

    async with serving(slow) as origin, client_for(at(origin), ping_after_s=0.5) as client:
        assert (await client.check_blob(BLOB, NODE_CREDENTIALS)).size == len(CONTENT)


async def test_the_size_of_a_chunked_body_comes_from_a_head() -> None:

    async def chunked(request: web.Request) -> web.StreamResponse:
        if request.method == "HEAD":
            return web.Response(body=CONTENT)
        response = web.StreamResponse()
        response.enable_chunked_encoding()
        await response.prepare(request)
        await response.write(CONTENT[: 5000 if "Cut" in request.headers["Authorization"] else None])
        return response

    async with serving(chunked) as origin, client_for(at(origin)) as client:
        assert await read(client, authorization="Whole x") == CONTENT
        with pytest.raises(Unavailable, match=rf"5000 of {len(CONTENT)} bytes"):
            await read(client, authorization="Cut x")


@pytest.mark.parametrize(("reported", "gets"), [(len(CONTENT), 1), (None, 2), (5000, 3)])
async def test_a_chunked_blob_has_the_size_of_its_manifest(reported: int | None, gets: int) -> None:
    """If the size is unknown or wrong, the body is read twice."""

    async def chunked(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        response.enable_chunked_encoding()
        await response.prepare(request)
        if request.method == "GET":
            await response.write(CONTENT)
        return response

    async with serving(chunked) as origin, client_for(at(origin)) as client:
        if reported is not None:
            client.remember_size(BLOB.digest, reported)
        if reported == 5000:
            with pytest.raises(Unavailable, match="sends more than 5000 bytes"):
                await read(client)
        assert await read(client) == CONTENT
        assert [seen.method for seen in origin.seen].count("GET") == gets


@pytest.mark.parametrize("status", [400, 403, 405, 501])
async def test_a_url_that_is_signed_for_get_is_checked_with_get(status: int) -> None:
    """A registry's own denial of a HEAD is final."""

    async def get_only(request: web.Request) -> web.StreamResponse:
        if request.method == "HEAD":
            return web.Response(status=status)
        response = await well_behaved(request)
        response.headers["ETag"] = '"1"'
        return response

    file = FileRef(NAME, "/models/a.bin?X-Amz-Signature=1")
    async with serving(get_only) as origin, client_for(at(origin)) as client:
        state = await client.file_state(file, ANONYMOUS)
        assert state == FileState(size=len(CONTENT), validator='"1"')
        info = await client.check_blob(file.blob(BLOB.digest), ANONYMOUS)
        assert info == BlobPermission(size=len(CONTENT))
        assert {seen.headers.get("Range") for seen in origin.seen} == {None, "bytes=0-0"}
        origin.seen.clear()
        with pytest.raises((Denied, Unavailable), match=f"answered {status}"):
            await client.check_blob(BLOB, ANONYMOUS)
        assert [seen.method for seen in origin.seen] == ["HEAD"]


async def test_a_signed_url_is_denied_if_head_and_get_are_denied() -> None:

    async def refuse(_: web.Request) -> web.Response:
        return web.Response(status=403)

    async with serving(refuse) as origin, client_for(at(origin)) as client:
        with pytest.raises(Denied, match="answered 403"):
            await client.file_state(FileRef(NAME, "/a.bin?X-Amz-Signature=1"), ANONYMOUS)
    assert [seen.method for seen in origin.seen] == ["HEAD", "GET"]


async def test_a_signed_url_without_a_size_fails_after_three_requests() -> None:

    async def chunked(request: web.Request) -> web.StreamResponse:
        if request.method == "HEAD":
            return web.Response(status=403)
        response = web.StreamResponse()
        response.enable_chunked_encoding()
        await response.prepare(request)
        return response

    file = FileRef(NAME, "/a.bin?X-Amz-Signature=1")
    async with serving(chunked) as origin, client_for(at(origin)) as client, asyncio.timeout(5):
        with pytest.raises(Unavailable, match="does not report the size"):
            async with client.open_file(file, start=0, credentials=ANONYMOUS):
                pass
        assert [seen.method for seen in origin.seen] == ["GET", "HEAD", "GET"]
        assert await client.file_state(file, ANONYMOUS) == FileState(size=None, validator="")


async def test_a_refused_connection_names_registry_and_reason() -> None:
    """So does a name that does not resolve."""
    async with serving(well_behaved) as origin:
        closed = at(origin)
    nowhere = RegistryConfig(name="nowhere.test", url="http://nowhere.invalid")
    async with client_for(closed, nowhere) as client:
        with pytest.raises(Unavailable, match=r"registry origin\.test: cannot connect: .*refused"):
            await read(client)
        with pytest.raises(Unavailable, match=r"nowhere\.test: host name nowhere\.invalid"):
            async with client.forward("GET", "nowhere.test", "/v2/", {}, None, NODE_CREDENTIALS):
                pass


async def test_a_dropped_keep_alive_connection_is_retried() -> None:
    """Servers close idle connections at the moment when they are used next."""
    connections = 0

    async def one_each(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n")
        await writer.drain()
        with suppress(asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
        writer.close()
        await writer.wait_closed()

    async with await asyncio.start_server(one_each, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with client_for(RegistryConfig(name=NAME, url=url)) as client:
            for _ in range(2):
                assert await client.check_blob(BLOB, NODE_CREDENTIALS) == BlobPermission(size=3)
    assert connections == 2


async def test_a_response_that_is_not_http_is_unavailable() -> None:

    async def garbage(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"SSH-2.0-OpenSSH_9.2\r\n\r\n")
        writer.close()
        await writer.wait_closed()

    async with await asyncio.start_server(garbage, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with client_for(RegistryConfig(name=NAME, url=url)) as client:
            with pytest.raises(Unavailable, match=r"registry origin\.test"):
                await client.check_blob(BLOB, NODE_CREDENTIALS)


async def test_outages_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """A line when it breaks and a line when it recovers, not one for each request."""
    caplog.set_level("INFO", "eagle_node.registry")
    async with serving(well_behaved) as origin:
        config, port = at(origin), int(origin.host.rpartition(":")[2])
    async with client_for(config) as client:
        for _ in range(3):
            with pytest.raises(Unavailable):
                await read(client)
        async with serving(well_behaved, port=port):
            await read(client)
            await read(client)
    assert caplog.messages == [
        "registry origin.test: cannot connect: Connection refused",
        f"127.0.0.1:{port} answers again",
    ]


async def test_a_cancelled_read_closes_its_connection() -> None:
    left = asyncio.Event()

    async def endless(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\nfirst bytes")
        assert await reader.read() == b""
        left.set()
        writer.close()

    async with await asyncio.start_server(endless, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        arrived = asyncio.Event()

        async def reading(client: RegistryClient) -> None:
            async with client.open_blob(BLOB) as stream:
                async for _ in stream.chunks():
                    arrived.set()

        async with client_for(RegistryConfig(name=NAME, url=url)) as client:
            reader = asyncio.create_task(reading(client))
            await arrived.wait()
            reader.cancel()
            await left.wait()
            await asyncio.wait([reader])
    assert reader.cancelled()


async def test_a_config_that_is_larger_than_its_descriptor_is_not_read() -> None:
    async def registry(request: web.Request) -> web.StreamResponse:
        if "/blobs/" in request.path:
            return web.Response(body=CONTENT)
        config = {"mediaType": "config", "digest": BLOB.digest, "size": 2}
        return web.json_response({"config": config, "layers": []})

    image, metrics = parse_image("team/app", default_registry=NAME), Metrics()
    async with serving(registry) as origin, client_for(at(origin), metrics=metrics) as client:
        with pytest.raises(Unavailable, match="its descriptor says 2"):
            await resolve_image(
                client, image, platform="linux/amd64", credentials=ANONYMOUS, strict=True
            )
    assert total(metrics.registry_bytes) < 1000
