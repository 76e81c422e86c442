"""Malformed and forwarded requests, and the check image."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from eagle_node.common.check_image import REPOSITORY, check_image, is_check_tag
from eagle_node.common.values import digest_of
from tests.integration.registry.origin import NAME
from tests.unit.cache.builders import content
from tests.unit.proxy.rig import Rig, oci_code, proxying, raw

DIGEST = digest_of(b"blob")


async def origin(request: web.Request) -> web.StreamResponse:
    """Echoes the request."""
    body = await request.read()
    return web.json_response(
        {"method": request.method, "path": request.raw_path, "sent": len(body)}
    )


@pytest.fixture
async def proxy(tmp_path: Path) -> AsyncIterator[Rig]:
    async with proxying(tmp_path, origin) as rig:
        yield rig


async def test_ping_is_answered_without_the_origin(proxy: Rig) -> None:
    """A mirror is there whether its registries are or not."""
    for path in ("/v2/", "/v2"):
        async with proxy.client.get(proxy.url + path) as answer:
            assert answer.status == 200
            assert answer.headers["Docker-Distribution-Api-Version"] == "registry/2.0"
    assert proxy.origin.seen == []


@pytest.mark.parametrize(
    ("target", "status", "code"),
    [
        ("/v2/app/blobs/sha256:short", 400, "DIGEST_INVALID"),
        ("/v2/APP/blobs/" + DIGEST, 400, "NAME_INVALID"),
        (f"/v2/app/blobs/{DIGEST}?ns=http://evil", 400, "NAME_INVALID"),
        (f"/v2/app/blobs/{DIGEST}?ns=", 400, "NAME_INVALID"),
        ("/v2/../../etc/passwd", 400, "NAME_INVALID"),
        ("/v2/a%2f..%2fb/blobs/" + DIGEST, 400, "NAME_INVALID"),
        ("/v2//blobs/" + DIGEST, 400, "NAME_INVALID"),
        ("/v2/" + "a/" * 2000 + "blobs/" + DIGEST, 400, "NAME_INVALID"),
        ("/v2/app/manifests/" + "x" * 129, 404, "MANIFEST_UNKNOWN"),
        ("/", 404, "NAME_UNKNOWN"),
        ("/v1/_ping", 404, "NAME_UNKNOWN"),
        ("/v2/app/unknown/thing", 404, "NAME_UNKNOWN"),
        ("https://example.com/", 400, "NAME_INVALID"),
        ("ftp://example.com/x", 400, "NAME_INVALID"),
    ],
)
async def test_a_malformed_or_unknown_path_is_an_oci_error(
    proxy: Rig, target: str, status: int, code: str
) -> None:
    request = f"GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    answered, headers, body = await raw(proxy, request.encode())
    assert (answered, oci_code(body)) == (status, code)
    assert headers["content-type"] == "application/json"


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET * HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET http:///x HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET http:// HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET http://\xd2\x8ea/ HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"BREW /v2/ HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /v2/ HTTP/9.9\r\n\r\n",
        b"GET /v2/ HTTP/1.1\r\nContent-Length: x\r\n\r\n",
        b"GET /v2/ HTTP/1.1\r\nno colon\r\n\r\n",
        b"GET /v2/\xff\xfe HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /v2/ HTTP/1.1\r\nHost: localhost\r\nX: " + b"y" * 100_000 + b"\r\n\r\n",
    ],
)
async def test_malformed_http_is_a_400(proxy: Rig, request_bytes: bytes) -> None:
    status, _, _ = await raw(proxy, request_bytes)
    assert status == 400
    async with proxy.client.get(f"{proxy.url}/v2/") as answer:
        assert answer.status == 200


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "OPTIONS", "TRACE"])
async def test_an_unsupported_method_is_a_405(proxy: Rig, method: str) -> None:
    url = proxy.blob(DIGEST)
    async with proxy.client.request(method, url) as answer:
        assert answer.status == 405
        assert oci_code(await answer.read()) == "UNSUPPORTED"


async def test_uploads_and_tag_lists_are_forwarded(proxy: Rig) -> None:
    body = content(300_000)
    url = f"{proxy.url}/v2/team/app/blobs/uploads/?ns={NAME}&mount=x"
    async with proxy.client.post(url, data=body) as answer:
        assert await answer.json() == {
            "method": "POST",
            "path": "/v2/team/app/blobs/uploads/?mount=x",
            "sent": len(body),
        }
    async with proxy.client.get(f"{proxy.url}/v2/team/app/tags/list?ns={NAME}&n=5") as answer:
        assert (await answer.json())["path"] == "/v2/team/app/tags/list?n=5"


@pytest.mark.parametrize(
    ("source", "reported"),
    [(f"{NAME}/other", "other"), ("other", "other"), ("else.test/other", "else.test/other")],
)
async def test_a_mount_names_the_other_repository_as_the_registry_does(
    proxy: Rig, source: str, reported: str
) -> None:
    """Clients that put the registry into the path put it before both repositories."""
    url = f"{proxy.url}/v2/{NAME}/team/app/blobs/uploads/?mount=x&from={source}"
    async with proxy.client.post(url) as answer:
        path = (await answer.json())["path"]
    assert path == f"/v2/team/app/blobs/uploads/?mount=x&from={reported}"


async def test_an_origin_that_ends_early_is_an_incomplete_body(tmp_path: Path) -> None:

    async def broken(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": "1000"})
        await response.prepare(request)
        await response.write(b"half")
        assert request.transport is not None
        request.transport.close()
        return response

    request = f"GET /v2/team/app/tags/list?ns={NAME} HTTP/1.1\r\nHost: localhost\r\n\r\n"
    async with proxying(tmp_path, broken) as proxy:
        with pytest.raises(asyncio.IncompleteReadError) as caught:
            await raw(proxy, request.encode())
    assert (caught.value.partial, caught.value.expected) == (b"half", 1000)


TAG = "check-0123456789abcdef"


async def refusing(request: web.Request) -> web.Response:
    """An origin that has nothing."""
    return web.Response(status=404)


async def test_the_check_image_is_served_and_its_pull_is_listed(tmp_path: Path) -> None:
    """Manifest, config and layer come from the node; then the tag is listed, for any registry."""
    async with proxying(tmp_path, refusing) as rig:
        base = f"{rig.url}/v2/r.example/{REPOSITORY}"
        async with rig.client.get(f"{base}/manifests/{TAG}") as answer:
            manifest = json.loads(body := await answer.read())
            assert answer.headers["Docker-Content-Digest"] == digest_of(body)
        async with rig.client.head(f"{base}/manifests/{digest_of(body)}") as answer:
            assert answer.headers["Content-Length"] == str(len(body))
        for descriptor in (*manifest["layers"], manifest["config"]):
            assert await tags(rig.client, base) == []
            async with rig.client.get(f"{base}/blobs/{descriptor['digest']}") as answer:
                assert digest_of(await answer.read()) == descriptor["digest"]
        assert await tags(rig.client, base) == [TAG]
        assert await tags(rig.client, f"{rig.url}/v2/{REPOSITORY}") == [TAG]


async def test_other_tags_and_blobs_of_the_check_repository_go_to_the_registry(
    tmp_path: Path,
) -> None:
    async with proxying(tmp_path, refusing) as rig:
        for path in ("manifests/latest", f"blobs/sha256:{'0' * 64}"):
            async with rig.client.get(f"{rig.url}/v2/{REPOSITORY}/{path}?ns=x.example") as answer:
                assert answer.status in (404, 502)
    assert not is_check_tag("latest")


async def test_the_list_of_check_tags_is_bounded(tmp_path: Path) -> None:
    async with proxying(tmp_path, refusing) as rig:
        base = f"{rig.url}/v2/r.example/{REPOSITORY}"
        for number in range(80):
            tag = f"check-{number:016x}"
            async with rig.client.get(f"{base}/manifests/{tag}"):
                pass
            async with rig.client.get(f"{base}/blobs/{digest_of(check_image(tag).config)}"):
                pass
        found = await tags(rig.client, base)
    assert len(found) == 64
    assert found[-1] == f"check-{79:016x}"


async def tags(client: aiohttp.ClientSession, base: str) -> list[str]:
    """What the node says has been pulled."""
    async with client.get(f"{base}/tags/list") as answer:
        listed: list[str] = (await answer.json())["tags"]
    return listed


async def test_a_compressed_request_body_is_forwarded_as_it_is(proxy: Rig) -> None:
    import gzip

    body = gzip.compress(bytes(5000))
    url = f"{proxy.url}/v2/team/app/blobs/uploads/?ns={NAME}"
    async with proxy.client.post(url, data=body, headers={"Content-Encoding": "gzip"}):
        assert proxy.origin.seen[-1].body == body
