"""Blobs and manifests from origins that behave, and from those that do not."""

from __future__ import annotations

import gzip
import zlib
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, DigestMismatch, Unavailable, Unverifiable
from eagle_node.common.metrics import Metrics, by_label, total
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import digest_of
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.files import FileRef, FileState
from eagle_node.registry.images import parse_image, resolve_image
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import MAX_MANIFEST, OCI_INDEX, RequestedRange
from eagle_node.registry.transport import USER_AGENT
from eagle_node.upstream.web import WebUpstream
from tests.integration.content import documents
from tests.integration.registry.builders import (
    BLOB,
    CONTENT,
    Servers,
    check,
    chunked,
    get_only,
    joined,
    manifest,
    read,
    respond,
    well_behaved,
)
from tests.support import http
from tests.support.node import eagle_node
from tests.support.origin import NAME

SIZE = len(CONTENT)
PACKED = gzip.compress(CONTENT[:1000]) + gzip.compress(CONTENT[1000:])
SIGNED = FileRef(NAME, "/models/a.bin?X-Amz-Signature=1")


@pytest.mark.parametrize(
    ("start", "stop"), [(0, None), (7, None), (0, 10), (7, 8), (100_000, 10**9)]
)
async def test_a_range_takes_one_request(servers: Servers, start: int, stop: int | None) -> None:
    origin, client = await servers.connect()
    async with client.open_blob(BLOB, start=start, stop=stop) as stream:
        assert await joined(stream.chunks()) == CONTENT[start:stop]
    assert (stream.size, stream.start, stream.ignores_range) == (SIZE, start, False)
    [seen] = origin.requests
    assert (seen.method, seen.path) == ("GET", BLOB.path)
    assert ("Range" in seen.headers) == bool(start or stop)
    assert (seen.headers["Accept-Encoding"], seen.headers["User-Agent"]) == ("identity", USER_AGENT)


async def test_requests_and_bytes_are_counted_and_limited(servers: Servers) -> None:
    """The download limit counts TCP's headers too."""
    metrics, limit = Metrics(), RateLimit(20 * SIZE)
    _, client = await servers.connect(metrics=metrics, download=limit)
    assert await check(client) == SIZE
    await read(client)
    await read(client, start=1000)
    assert by_label(metrics.registry_requests) == {"HEAD": 1, "GET": 2}
    assert total(metrics.registry_bytes) == 2 * SIZE - 1000
    assert 2 * SIZE < limit.taken < 2.1 * SIZE


async def test_a_stream_reports_that_the_server_ignored_the_range(servers: Servers) -> None:
    _, client = await servers.connect(respond(body=CONTENT))
    async with client.open_blob(BLOB, start=10, stop=20) as stream:
        assert (stream.ignores_range, await joined(stream.chunks())) == (True, CONTENT)


@pytest.mark.parametrize(
    ("status", "headers", "body", "reason"),
    [
        (206, {"Content-Range": "bytes 0-9/100"}, b"12345", "sent bytes 0-9 of 100"),
        (206, {}, b"12345", "without the requested range"),
        (206, {"Content-Range": "bytes 5-9/99", "Content-Encoding": "gzip"}, b"12345", "encoded"),
        (200, {"Content-Encoding": "br"}, b"x", "in Content-Encoding br"),
        (200, {"Content-Encoding": "gzip"}, b"plain text", "damaged"),
        (200, {"Content-Encoding": "gzip"}, PACKED[:-9], "truncated"),
        (503, {}, b'{"errors": [{"message": "on fire"}]}', r"test answered 503 .*: on fire"),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else None,
)
async def test_an_unusable_response_is_unavailable(
    servers: Servers, status: int, headers: dict[str, str], body: bytes, reason: str
) -> None:
    _, client = await servers.connect(respond(status, headers, body))
    with pytest.raises(Unavailable, match=reason):
        await read(client, start=5, stop=10)


@pytest.mark.parametrize("media_type", ["text/html; charset=utf-8", "TEXT/HTML"])
async def test_a_web_page_is_a_blob_only_with_the_size_from_the_manifest(
    servers: Servers, media_type: str
) -> None:
    """Captive portals answer 200 to everything, which must not count as a permission."""
    _, client = await servers.connect(respond(200, {"Content-Type": media_type}, CONTENT))
    for attempt in (read, check, manifest):
        with pytest.raises(Unavailable, match="web page"):
            await attempt(client)
    client.remember_size(BLOB.digest, SIZE)
    assert (await read(client), await check(client)) == (CONTENT, SIZE)


@pytest.mark.parametrize(
    ("coding", "body", "size"),
    [
        pytest.param("gzip", PACKED, SIZE, id="gzip"),
        pytest.param("gzip", PACKED, None, id="of unknown size"),
        pytest.param("deflate", zlib.compress(CONTENT), SIZE, id="deflate"),
        pytest.param("gzip", CONTENT, SIZE, id="by mistake"),
    ],
)
async def test_an_encoded_body_is_decoded_unless_it_has_the_manifests_size(
    servers: Servers, coding: str, body: bytes, size: int | None
) -> None:
    _, client = await servers.connect(respond(200, {"Content-Encoding": coding}, body))
    if size is not None:
        client.remember_size(BLOB.digest, size)
    assert await read(client) == CONTENT


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (401, "UNAUTHORIZED"),
        (403, "DENIED"),
        (404, "BLOB_UNKNOWN"),
        (416, "RANGE_INVALID"),
        (429, "TOOMANYREQUESTS"),
        (451, "UNSUPPORTED"),
    ],
)
async def test_a_4xx_is_a_denial_with_its_headers(servers: Servers, status: int, code: str) -> None:
    headers = {"Retry-After": "30", "WWW-Authenticate": 'Digest realm="r"'}
    headers["Docker-Distribution-Api-Version"] = "registry/2.0"
    _, client = await servers.connect(respond(status, headers), clock=lambda: 0.0)
    for attempt in (read, check):
        with pytest.raises(Denied, match=rf"origin\.test answered {status}") as caught:
            await attempt(client)
        assert (caught.value.status, caught.value.code) == (status, code)
        assert caught.value.challenge == ('Digest realm="r"' if status == 401 else None)
        assert caught.value.retry_after_s == (30 if status == 429 else None)


async def test_a_rate_limit_blocks_only_its_repository(servers: Servers) -> None:
    origin, client = await servers.connect(respond(429, {"Retry-After": "600"}))
    other = BlobRef(Repository(BLOB.registry, "other"), BLOB.digest)
    for blob, requests in ((BLOB, 1), (BLOB, 1), (other, 2)):
        with pytest.raises(Denied):
            await check(client, blob=blob)
        assert len(origin.requests) == requests


async def test_a_rate_limit_of_a_list_blocks_no_pull_and_no_other_repository(
    tmp_path: Path,
) -> None:
    async def handle(request: web.Request) -> web.StreamResponse:
        if request.path == "/v2/busy/tags/list":
            return web.Response(status=429, headers={"Retry-After": "600"})
        if "/blobs/" in request.path:
            return web.Response(body=CONTENT)
        return web.json_response({"name": "other", "tags": ["v1"]})

    paths = ("busy/tags/list", f"busy/blobs/{BLOB.digest}", "other/tags/list")
    async with (
        http.web_server(web.get("/{path:.*}", handle)) as url,
        eagle_node(tmp_path, f"--registry={NAME}={url}") as node,
    ):
        answers = [await http.get(f"{node.proxy_url}/v2/{each}?ns={NAME}") for each in paths]
    assert [each.status for each in answers] == [429, 200, 200]


async def test_a_wait_until_a_date_counts_from_the_registrys_clock(servers: Servers) -> None:
    headers = {"Date": "Sat, 21 Nov 2026 10:00:00 GMT"}
    headers["Retry-After"] = "Sat, 21 Nov 2026 10:00:05 GMT"
    _, client = await servers.connect(respond(429, headers))
    with pytest.raises(Denied) as caught:
        await read(client)
    assert caught.value.retry_after_s == 5


async def test_the_size_of_a_chunked_body_comes_from_a_head(servers: Servers) -> None:
    async def handle(request: web.Request) -> web.StreamResponse:
        if request.method == "HEAD":
            return web.Response(body=CONTENT)
        return await chunked(request, CONTENT[: int(request.headers["Authorization"])])

    _, client = await servers.connect(handle)
    assert await read(client, str(SIZE)) == CONTENT
    with pytest.raises(Unavailable, match=f"5000 of {SIZE} bytes"):
        await read(client, "5000")


@pytest.mark.parametrize(("size", "gets"), [(SIZE, 1), (None, 2), (5000, 3)])
async def test_a_chunked_blob_is_read_twice_without_the_right_size_from_its_manifest(
    servers: Servers, size: int | None, gets: int
) -> None:
    origin, client = await servers.connect(chunked)
    if size is not None:
        client.remember_size(BLOB.digest, size)
    if size == 5000:
        with pytest.raises(Unavailable, match="sends more than 5000 bytes"):
            await read(client)
    assert await read(client) == CONTENT
    assert origin.methods.count("GET") == gets


@pytest.mark.parametrize("status", [400, 403, 405, 501])
async def test_a_url_signed_for_get_is_checked_with_get(servers: Servers, status: int) -> None:
    """A registry's own denial of a HEAD is final, unless it does not know the method."""
    origin, client = await servers.connect(get_only(status))
    assert await WebUpstream(client).resolve(SIGNED, ANONYMOUS) == FileState(
        size=SIZE, validator='"1"'
    )
    assert (await WebUpstream(client).check(SIGNED.blob(BLOB.digest), ANONYMOUS)).size == SIZE
    assert {seen.headers.get("Range") for seen in origin.requests} == {None, "bytes=0-0"}
    if status in (405, 501):
        assert await check(client) == SIZE
        return
    with pytest.raises(Denied, match=f"answered {status}"):
        await check(client)
    assert origin.methods == ["HEAD", "GET", "HEAD", "GET", "HEAD"]


async def test_a_signed_url_is_denied_if_head_and_get_are_denied(servers: Servers) -> None:
    origin, client = await servers.connect(respond(403))
    with pytest.raises(Denied, match="answered 403"):
        await WebUpstream(client).resolve(SIGNED, ANONYMOUS)
    assert origin.methods == ["HEAD", "GET"]


async def test_a_signed_url_without_a_size_fails_after_three_requests(servers: Servers) -> None:
    origin, client = await servers.connect(get_only(403, lambda request: chunked(request, b"")))
    with pytest.raises(Unavailable, match="does not report the size"):
        await WebUpstream(client).open(SIGNED, ANONYMOUS, RequestedRange()).__aenter__()
    assert origin.methods == ["GET", "HEAD", "GET"]
    assert (await WebUpstream(client).resolve(SIGNED, ANONYMOUS)).size is None


async def test_a_manifest_must_have_the_requested_and_reported_digest(servers: Servers) -> None:
    origin, client = await servers.connect(respond(200, {"Docker-Content-Digest": BLOB.digest}))
    for reference in ("v1", digest_of(b"another")):
        with pytest.raises(DigestMismatch):
            await manifest(client, reference)
    assert origin.requests[0].headers["Accept"] == "a/b, c/d"


async def test_a_manifest_has_at_most_4_mib_with_or_without_a_length(servers: Servers) -> None:
    async def handle(request: web.Request) -> web.StreamResponse:
        body = bytes(MAX_MANIFEST + (not request.path.endswith("largest")))
        return (
            await chunked(request, body) if "chunked" in request.path else web.Response(body=body)
        )

    _, client = await servers.connect(handle)
    assert (await manifest(client, "largest")).size == 4 << 20
    for reference, reason in (("sized", "at most 4194304"), ("chunked", "more than 4194304")):
        with pytest.raises(Unverifiable, match=reason):
            await manifest(client, reference)


async def test_an_unexpected_304_is_an_error(servers: Servers) -> None:
    _, client = await servers.connect(respond(304))
    with pytest.raises(Unavailable, match="304"):
        await manifest(client)


async def test_a_config_that_is_larger_than_its_descriptor_is_not_read(servers: Servers) -> None:
    async def handle(request: web.Request) -> web.StreamResponse:
        if "/blobs/" in request.path:
            return web.Response(body=CONTENT)
        config = {"mediaType": "config", "digest": BLOB.digest, "size": 2}
        return web.json_response({"config": config, "layers": []})

    image, metrics = parse_image("team/app", default_registry=NAME), Metrics()
    _, client = await servers.connect(handle, metrics=metrics)
    with pytest.raises(Unavailable, match="its descriptor says 2"):
        await resolve_image(client, image, platform="a/b", credentials=ANONYMOUS, strict=True)
    assert total(metrics.registry_bytes) < 1000


@pytest.mark.parametrize("status", [404, 500])
@pytest.mark.parametrize("failing", ["index", "manifest", "config"])
@pytest.mark.parametrize("just_pushed", [False, True])
async def test_each_part_of_an_image_that_was_just_pushed_is_asked_for_again(
    servers: Servers, status: int, failing: str, just_pushed: bool
) -> None:
    """The index names no platform, so the config is read too."""
    image = documents.image("pushed")
    index = documents.index(OCI_INDEX, documents.descriptor(image.media_type, image.body))
    parts = {"index": index.body, "manifest": image.body, "config": image.blobs[0]}
    failures = {failing: status}

    async def handle(request: web.Request) -> web.StreamResponse:
        part = next((n for n in parts if request.path.endswith(digest_of(parts[n]))), "index")
        return web.Response(status=failures.pop(part, 200), body=parts[part])

    _, client = await servers.connect(handle)
    name = parse_image("team/app", default_registry=NAME)
    resolving = resolve_image(
        client, name, platform="linux/amd64", credentials=ANONYMOUS, just_pushed=just_pushed
    )
    if just_pushed:
        assert [each.digest for each in (await resolving).blobs] == [*map(digest_of, image.blobs)]
    else:
        with pytest.raises(Denied if status == 404 else Unavailable):
            await resolving
    assert not failures


async def test_ranges_go_straight_to_the_storage_until_it_refuses(servers: Servers) -> None:
    signatures = ["first"]

    async def sign(_: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": f"{storage.url}/?{signatures[-1]}"})

    async def store(request: web.Request) -> web.StreamResponse:
        is_valid = request.query_string == signatures[-1]
        return await (well_behaved if is_valid else respond(403))(request)

    storage = await servers.serve(store)
    registry, client = await servers.connect(sign)
    assert await read(client) == CONTENT
    assert await read(client, start=5, stop=9) == CONTENT[5:9]
    assert len(registry.requests) == 1
    await read(client, "Bearer another", start=5)
    assert len(registry.requests) == 2, "each client needs its own permission"
    signatures.append("second")
    assert await read(client, start=7) == CONTENT[7:]
    assert len(registry.requests) == 3
    assert set(storage.authorizations) == {None}


async def test_a_connection_serves_the_next_blob_only_after_a_whole_body(servers: Servers) -> None:
    ports = []

    async def handle(request: web.Request) -> web.Response:
        assert request.transport is not None
        ports.append(request.transport.get_extra_info("peername")[1])
        return web.Response(body=bytes(20 << 20))

    _, client = await servers.connect(handle)
    await read(client)
    async with client.open_blob(BLOB):
        pass
    await read(client)
    assert ports[0] == ports[1] != ports[2]
