"""Blobs, as an HTTP client sees them."""

from __future__ import annotations

import asyncio

import aiohttp
import pytest
from aiohttp import web

from eagle_node.common.errors import Denied, DigestMismatch, EagleError, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import by_label
from eagle_node.common.ranges import MAX_RANGES
from eagle_node.common.values import digest_of
from eagle_node.registry.names import BadName
from eagle_node.registry.responses import BlobPermission
from tests.integration.download.builders import CHUNK, blob_of, refusal
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.origin import NAME
from tests.support.waiting import until
from tests.unit.proxy.builders import RunningProxy, Start, blob_path, head, oci_error, read_response

SIZE = MIB + MIB // 4 + 1000
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
DIGEST = BLOB.digest
PATH = blob_path(DIGEST)
ETAG = f'"{DIGEST}"'
BOTH_ENDS = f"bytes=0-1,{SIZE - 2}-{SIZE - 1}"


async def origin(request: web.Request) -> web.StreamResponse:
    if request.headers.get("Authorization") == "Basic wrong":
        return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="r"'})
    return web.Response(body=DATA)


@pytest.fixture
async def cached(start: Start) -> RunningProxy:
    proxy = await start(origin)
    await proxy.node.add(DATA)
    return proxy


@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_a_blob_has_length_digest_etag_and_accept_ranges(
    cached: RunningProxy, method: str
) -> None:
    answer = await cached.get(PATH, method, Accept_Encoding="gzip, zstd")
    assert (answer.status, answer.body) == (200, DATA if method == "GET" else b"")
    assert answer.headers["Content-Length"] == str(SIZE)
    assert answer.headers["Content-Type"] == "application/octet-stream"
    assert answer.headers["Docker-Content-Digest"] == DIGEST
    assert (answer.headers["Accept-Ranges"], answer.headers["ETag"]) == ("bytes", ETAG)
    assert not answer.headers.keys() & {"Content-Encoding", "Transfer-Encoding"}


@pytest.mark.parametrize(
    ("ranges", "first", "last"),
    [
        ("500-1499", 500, 1499),
        ("500-", 500, SIZE - 1),
        ("-500", SIZE - 500, SIZE - 1),
        ("0-", 0, SIZE - 1),
        ("0-1", 0, 1),
        (f"{MIB - 6}-{MIB + 10}", MIB - 6, MIB + 10),
        (f"{SIZE - 1}-{SIZE + 5000}", SIZE - 1, SIZE - 1),
        ("10-19,15-29", 10, 29),
        ("20-29,10-20", 10, 29),
        (f"10-19,{SIZE}-", 10, 19),
        pytest.param(f"5-5{',5-5' * 100}", 5, 5, id="repeated"),
    ],
)
async def test_ranges_that_merge_into_one_are_a_206_of_exactly_these_bytes(
    cached: RunningProxy, ranges: str, first: int, last: int
) -> None:
    answer = await cached.get(PATH, Range=f"bytes={ranges}")
    assert (answer.status, answer.body) == (206, DATA[first : last + 1])
    assert answer.headers["Content-Range"] == f"bytes {first}-{last}/{SIZE}"
    assert answer.headers["Content-Length"] == str(last - first + 1)
    assert answer.headers["Content-Type"] == "application/octet-stream"


@pytest.mark.parametrize(("ranges", "is_whole"), [("0-", True), ("1-", False), ("0-1", False)])
async def test_only_the_range_that_containerd_always_sends_is_a_whole_download(
    proxy: RunningProxy, ranges: str, is_whole: bool
) -> None:
    """It needs no HEAD, and gets its last byte after the digest."""
    proxy.node.origins.add(DATA)
    assert (await proxy.get(PATH, Range=f"bytes={ranges}")).status == 206
    assert bool(proxy.node.origins.checked) != is_whole


async def test_several_ranges_are_one_multipart_response_with_a_content_length(
    cached: RunningProxy,
) -> None:
    answer = await cached.get(PATH, Range=f"bytes=0-1, {MIB - 5}-{MIB + 4}, -3", If_Range=ETAG)
    assert answer.parts() == [
        (f"bytes 0-1/{SIZE}", DATA[:2]),
        (f"bytes {MIB - 5}-{MIB + 4}/{SIZE}", DATA[MIB - 5 : MIB + 5]),
        (f"bytes {SIZE - 3}-{SIZE - 1}/{SIZE}", DATA[-3:]),
    ]
    assert answer.headers["Content-Length"] == str(len(answer.body))
    assert "Content-Range" not in answer.headers
    assert by_label(cached.metrics.served_bytes) == {"cache": 2 + 10 + 3}


@pytest.mark.parametrize("ranges", [f"{SIZE}-", f"{SIZE}-,{SIZE + 5}-{SIZE + 9}"])
async def test_ranges_beyond_the_end_are_a_416_with_the_size(
    cached: RunningProxy, ranges: str
) -> None:
    answer = await cached.get(PATH, Range=f"bytes={ranges}")
    assert oci_error(answer) == (416, "SIZE_INVALID")
    assert answer.headers["Content-Range"] == f"bytes */{SIZE}"
    assert not cached.node.cache.is_in_use(DIGEST)


async def test_too_many_ranges_are_a_400(cached: RunningProxy) -> None:
    """Lazy pullers then ask for one range at a time."""
    most = "bytes=" + ",".join(f"{3 * n}-{3 * n}" for n in range(MAX_RANGES))
    assert len((await cached.get(PATH, Range=most)).parts()) == MAX_RANGES
    assert oci_error(await cached.get(PATH, Range=f"{most},-1")) == (400, "SIZE_INVALID")


@pytest.mark.parametrize(
    "headers",
    [
        *({"Range": malformed} for malformed in ("bytes=0-1,x", "lines=0-1", "bytes=x-y")),
        {"Range": "bytes=1-2", "If_Range": "Wed, 21 Oct 2015 07:28:00 GMT"},
        {"Range": "bytes=1-2", "If_Range": f"W/{ETAG}"},
        {"Range": "bytes=0-1,5-6", "If_Range": '"another"'},
        {"If_None_Match": '"another"'},
    ],
)
async def test_a_malformed_range_or_another_etag_gets_the_whole_blob(
    cached: RunningProxy, headers: dict[str, str]
) -> None:
    """RFC 9110 14.2. ``If-Range`` is a strong comparison (13.1.5)."""
    answer = await cached.get(PATH, **headers)
    assert (answer.status, answer.body) == (200, DATA)


@pytest.mark.parametrize("etags", [ETAG, f"W/{ETAG}", f'"other", {ETAG}', "*"])
async def test_a_matching_etag_is_a_304_after_authorization(
    cached: RunningProxy, etags: str
) -> None:
    answer = await cached.get(PATH, If_None_Match=etags)
    assert (answer.status, answer.body, answer.headers["ETag"]) == (304, b"", ETAG)
    assert (await cached.get(PATH, If_None_Match=etags, Authorization="Basic wrong")).status == 401


async def test_the_head_of_a_push_bypasses_the_cache_unless_the_registry_is_down(
    start: Start,
) -> None:
    statuses = [404, 503]

    async def registry(_: web.Request) -> web.StreamResponse:
        return web.Response(status=statuses.pop(0))

    proxy = await start(registry)
    proxy.node.origins.add(DATA)
    path = f"/v2/{NAME}/team/app/blobs/{DIGEST}"
    assert (await proxy.get(path, "HEAD")).status == 404
    assert (await proxy.get(path, "HEAD")).headers["Content-Length"] == str(SIZE)


@pytest.mark.parametrize("size", [SIZE, None])
async def test_head_ignores_ranges_and_omits_an_unknown_size(
    proxy: RunningProxy, size: int | None
) -> None:
    """Range is defined for GET alone (RFC 9110 14.2): lazy pullers learn the size by a HEAD."""
    proxy.node.origins.head = BlobPermission(size=size)
    answer = await proxy.get(PATH, "HEAD", Range="bytes=0-1")
    assert (answer.status, answer.headers.get("Content-Length")) == (200, size and str(size))
    assert not answer.headers.keys() & {"Content-Range", "Transfer-Encoding"}
    assert proxy.node.origins.fetched == []


@pytest.mark.parametrize("headers", [{}, {"Range": "bytes=0-"}])
async def test_an_empty_blob_is_an_empty_200(proxy: RunningProxy, headers: dict[str, str]) -> None:
    proxy.node.origins.add(b"")
    answer = await proxy.get(blob_path(digest_of(b"")), **headers)
    assert (answer.status, answer.headers["Content-Length"], answer.body) == (200, "0", b"")


async def test_parallel_ranges_make_up_the_blob(cached: RunningProxy) -> None:
    step = SIZE // 16 + 1
    ranges = (f"bytes={start}-{start + step - 1}" for start in range(0, SIZE, step))
    answers = await asyncio.gather(*(cached.get(PATH, Range=each) for each in ranges))
    assert b"".join(answer.body for answer in answers) == DATA


async def test_one_connection_carries_many_requests(cached: RunningProxy) -> None:
    reader, writer = await cached.send(b"")
    last_bytes = {"0-1,5-6": 6, f"{MIB - 1}-{MIB}": MIB, "0-1,-2": SIZE - 1, "7-8": 8}
    for ranges, last in last_bytes.items():
        writer.write(head("GET", PATH, f"Range: bytes={ranges}"))
        answer = await read_response(reader)
        assert answer.status == 206
        assert DATA[last - 1 : last + 1] in answer.body


async def test_http_1_0_is_served_with_a_length(cached: RunningProxy) -> None:
    assert (await cached.raw(f"GET {PATH} HTTP/1.0\r\n\r\n".encode())).body == DATA


async def test_bytes_go_out_while_the_blob_arrives(proxy: RunningProxy) -> None:
    source = proxy.node.origins.add(DATA, hold_at=CHUNK)
    async with proxy.client.get(proxy.url + PATH) as answer:
        assert await answer.content.readexactly(CHUNK) == DATA[:CHUNK]
        source.may_send.set()
        assert await answer.read() == DATA[CHUNK:]
    await until(lambda: by_label(proxy.metrics.served_bytes) == {"registry": SIZE})


async def test_all_ranges_of_a_request_are_fetched_at_once(proxy: RunningProxy) -> None:
    source = proxy.node.origins.add(DATA, hold_at=0)
    client = asyncio.create_task(proxy.get(PATH, Range=BOTH_ENDS))
    await source.until(opened=2)
    source.may_send.set()
    assert [part for _, part in (await client).parts()] == [DATA[:2], DATA[-2:]]
    assert source.sent == layout_of(SIZE).piece_size + 1000


@pytest.mark.parametrize("ranges", ["bytes=0-", BOTH_ENDS])
async def test_an_error_half_way_is_an_incomplete_body(proxy: RunningProxy, ranges: str) -> None:
    """The connection closes short of Content-Length: clients resume, or fail, never accept it."""
    source = proxy.node.origins.add(DATA, hold_at=CHUNK)
    source.breaks = {0: 2 * CHUNK} | dict.fromkeys(range(1, 9), 1)
    source.break_with = refusal()
    async with proxy.client.get(proxy.url + PATH, headers={"Range": ranges}) as answer:
        await answer.content.readuntil(DATA[:2])
        source.may_send.set()
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()
    await until(lambda: not proxy.node.cache.is_in_use(DIGEST))


async def test_wrong_content_is_an_incomplete_body(proxy: RunningProxy) -> None:
    proxy.node.origins.add(DATA).data = bytes(SIZE)
    with pytest.raises(aiohttp.ClientPayloadError):
        await proxy.get(PATH)


async def test_a_cut_file_is_repaired_behind_the_response(cached: RunningProxy) -> None:
    (cached.node.cache.directory(DIGEST) / "data").write_bytes(DATA[:MIB])
    assert (await cached.get(PATH)).body == DATA
    assert cached.node.origins.sources[BLOB].sent == SIZE - MIB


async def test_a_range_of_untrusted_bytes_is_forwarded(start: Start) -> None:
    proxy = await start(origin)
    proxy.node.origins.add(DATA, hold_at=0)
    with await proxy.node.open(BLOB) as opened:
        opened.file.pieces.distrust()
        assert (await proxy.get(PATH, Range="bytes=0-1")).body == DATA
    assert proxy.origin.requests[-1].headers["Range"] == "bytes=0-1"


@pytest.mark.slow
async def test_a_disconnect_ends_the_wish_for_a_range(proxy: RunningProxy) -> None:
    proxy.node.origins.add(DATA, hold_at=CHUNK)
    async with proxy.client.get(proxy.url + PATH, headers={"Range": "bytes=1-"}) as answer:
        assert await answer.content.readexactly(1000) == DATA[1:1001]
        file = await proxy.node.file(BLOB)
    await until(lambda: not file.window.wanted())


async def test_a_disconnect_during_a_blocked_write_releases_the_blob(proxy: RunningProxy) -> None:
    data = random_bytes(20 * MIB, 1)
    digest = blob_of(data).digest
    await proxy.node.add(data)
    reader, writer = await proxy.send(head("GET", blob_path(digest)))
    await reader.readuntil(b"\r\n\r\n")
    assert proxy.node.cache.is_in_use(digest)
    writer.transport.abort()
    await until(lambda: not proxy.node.cache.is_in_use(digest))


async def test_a_disconnect_cancels_the_open_and_is_not_a_server_error(proxy: RunningProxy) -> None:
    source = proxy.node.origins.add(DATA)
    source.may_answer.clear()
    _, writer = await proxy.send(head("GET", PATH))
    await source.until(opened=1)
    writer.close()
    await proxy.until_disconnected("blob")


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (Denied("who?", status=401, code="UNAUTHORIZED", challenge="Bearer"), 401, "UNAUTHORIZED"),
        (Denied("gone", status=404, code="BLOB_UNKNOWN"), 404, "BLOB_UNKNOWN"),
        (Denied("no", status=429, code="TOOMANYREQUESTS", retry_after_s=7), 429, "TOOMANYREQUESTS"),
        (Unavailable("down"), 502, "UNAVAILABLE"),
        (DigestMismatch("bad"), 502, "DIGEST_INVALID"),
        (BadName("bad"), 400, "NAME_INVALID"),
    ],
)
async def test_errors_before_the_first_byte_are_oci_errors(
    proxy: RunningProxy, error: EagleError, status: int, code: str
) -> None:
    proxy.node.origins.add(DATA).refusals = dict.fromkeys(range(2), error)
    proxy.node.origins.head = error
    answer = await proxy.get(PATH)
    assert oci_error(answer) == (status, code)
    assert answer.headers.get("WWW-Authenticate") == vars(error).get("challenge")
    assert answer.headers.get("Retry-After") == ("7" if status == 429 else None)
    assert (await proxy.get(PATH, "HEAD")).status == status


async def test_a_blob_and_its_ranges_are_served_without_any_space(proxy: RunningProxy) -> None:
    proxy.node.cache.space.resize(1)
    proxy.node.origins.add(DATA)
    assert (await proxy.get(PATH, Range="bytes=5-2004")).body == DATA[5:2005]
    assert (await proxy.get(PATH)).body == DATA
    assert by_label(proxy.metrics.fallbacks) == {"uncached": 1}
