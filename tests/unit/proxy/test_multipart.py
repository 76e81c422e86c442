"""Several ranges in one request, as lazy pullers ask for them."""

from __future__ import annotations

import asyncio
import email
import email.message
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from eagle_node.cache.partial_blob import BLOCK
from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import by_label
from eagle_node.common.ranges import MAX_RANGES, ByteRange
from eagle_node.common.values import digest_of
from eagle_node.registry.credentials import NODE_CREDENTIALS
from tests.unit.cache.builders import MIB, add_segments, content, ingest
from tests.unit.proxy.rig import Rig, oci_code, proxying

SIZE = 3 * MIB + 1000
DATA = content(SIZE)
DIGEST = digest_of(DATA)


async def origin(_: web.Request) -> web.StreamResponse:
    """Never asked for bytes here."""
    return web.Response(status=200)


@pytest.fixture
async def proxy(tmp_path: Path) -> AsyncIterator[Rig]:
    async with proxying(tmp_path, origin) as rig:
        yield rig


@pytest.fixture
async def cached(proxy: Rig) -> Rig:
    await ingest(proxy.cache, DATA)
    return proxy


def parts_of(headers: Mapping[str, str], body: bytes) -> dict[str, bytes]:
    """Content by Content-Range, as the standard library's MIME parser reads it."""
    head = f"Content-Type: {headers['Content-Type']}\r\n\r\n".encode()
    parsed = email.message_from_bytes(head + body)
    assert parsed.get_content_type() == "multipart/byteranges"
    found: dict[str, bytes] = {}
    for part in parsed.get_payload():
        assert isinstance(part, email.message.Message)
        assert part.get_content_type() == "application/octet-stream"
        payload = part.get_payload(decode=True)
        assert isinstance(payload, bytes)
        found[str(part["Content-Range"])] = payload
    return found


async def get(rig: Rig, header: str) -> tuple[aiohttp.ClientResponse, bytes]:
    """An answer with its body."""
    async with rig.client.get(rig.blob(DIGEST), headers={"Range": header}) as answer:
        return answer, await answer.read()


async def test_several_ranges_are_one_multipart_response_with_a_content_length(cached: Rig) -> None:
    answer, body = await get(cached, f"bytes=0-1, {MIB - 5}-{MIB + 4}, -3")
    assert answer.status == 206
    assert answer.headers["Content-Length"] == str(len(body))
    assert "Content-Range" not in answer.headers
    assert parts_of(answer.headers, body) == {
        f"bytes 0-1/{SIZE}": DATA[:2],
        f"bytes {MIB - 5}-{MIB + 4}/{SIZE}": DATA[MIB - 5 : MIB + 5],
        f"bytes {SIZE - 3}-{SIZE - 1}/{SIZE}": DATA[-3:],
    }
    assert by_label(cached.metrics.served_bytes) == {"cache": 2 + 10 + 3}
    assert cached.manager.asked == [(NODE_CREDENTIALS, False)]


@pytest.mark.parametrize(
    ("header", "first", "last"),
    [
        ("bytes=10-19,15-29", 10, 29),
        ("bytes=20-29,10-20", 10, 29),
        (f"bytes=10-19,{SIZE}-", 10, 19),
        (f"bytes=5-5{',5-5' * 100}", 5, 5),
    ],
)
async def test_ranges_that_merge_into_one_are_a_plain_206(
    cached: Rig, header: str, first: int, last: int
) -> None:
    answer, body = await get(cached, header)
    assert answer.status == 206
    assert answer.headers["Content-Range"] == f"bytes {first}-{last}/{SIZE}"
    assert body == DATA[first : last + 1]


async def test_ranges_that_are_all_beyond_the_end_are_a_416(cached: Rig) -> None:
    answer, _ = await get(cached, f"bytes={SIZE}-,{SIZE + 5}-{SIZE + 9}")
    assert (answer.status, answer.headers["Content-Range"]) == (416, f"bytes */{SIZE}")


async def test_too_many_ranges_are_refused(cached: Rig) -> None:
    """With the 400 upon which lazy pullers ask for one range at a time."""
    header = "bytes=" + ",".join(f"{3 * n}-{3 * n}" for n in range(MAX_RANGES + 1))
    answer, body = await get(cached, header)
    assert (answer.status, oci_code(body)) == (400, "SIZE_INVALID")
    answer, body = await get(cached, header.rpartition(",")[0])
    assert answer.status == 206
    assert len(parts_of(answer.headers, body)) == MAX_RANGES


async def test_if_range_applies_to_several_ranges_too(cached: Rig) -> None:
    headers = {"Range": "bytes=0-1,5-6", "If-Range": '"another"'}
    async with cached.client.get(cached.blob(DIGEST), headers=headers) as answer:
        assert (answer.status, await answer.read()) == (200, DATA)


async def test_all_ranges_of_a_partial_blob_are_requested_at_once(proxy: Rig) -> None:
    partial_blob = await proxy.cache.begin(DIGEST, SIZE)
    last = partial_blob.layout.segments[-1].index
    header = {"Range": f"bytes=0-1,{SIZE - 2}-{SIZE - 1}"}
    async with proxy.client.get(proxy.blob(DIGEST), headers=header) as answer:
        while not partial_blob.requests:
            await partial_blob.wait_changed()
        assert partial_blob.missing_ranges() == [ByteRange(0, BLOCK)]
        assert partial_blob.missing() == [last]  # of less than a block
        await add_segments(proxy.cache, partial_blob, DATA, [last, 0])
        parts = parts_of(answer.headers, await answer.read())
    assert list(parts.values()) == [DATA[:2], DATA[-2:]]
    assert not partial_blob.requests


async def test_a_failed_range_ends_the_body_without_the_final_boundary(proxy: Rig) -> None:
    partial_blob = await proxy.cache.begin(DIGEST, SIZE)
    await add_segments(proxy.cache, partial_blob, DATA, [0])
    header = {"Range": f"bytes=0-1,{SIZE - 2}-{SIZE - 1}"}
    async with proxy.client.get(proxy.blob(DIGEST), headers=header) as answer:
        await answer.content.readuntil(DATA[:2])
        partial_blob.fail(Unavailable("gone"))
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()


async def test_the_connection_is_good_for_the_next_request(cached: Rig) -> None:
    """Multipart, plain, multipart on one connection."""
    path = cached.blob(DIGEST).removeprefix(cached.url)
    reader, writer = await asyncio.open_connection(cached.address.host, cached.address.port)
    for wanted in ("0-1,5-6", "7-8", "0-1,-1"):
        request = f"GET {path} HTTP/1.1\r\nHost: localhost\r\nRange: bytes={wanted}\r\n\r\n"
        writer.write(request.encode())
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        assert head.startswith("http/1.1 206")
        length = int(head.partition("content-length: ")[2].partition("\r\n")[0])
        assert len(await reader.readexactly(length)) == length
    writer.close()
