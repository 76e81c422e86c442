"""Mirror requests that the node forwards to the registry."""

from __future__ import annotations

import asyncio
import gzip

import pytest
from aiohttp import web

from eagle_node.common.values import digest_of
from tests.support.layers import random_bytes
from tests.support.origin import NAME
from tests.unit.proxy.builders import RunningProxy, Start, head

TAGS, UPLOADS = "/v2/team/app/tags/list", "/v2/team/app/blobs/uploads/"


@pytest.mark.parametrize("path", ["/v2/", "/v2"])
async def test_ping_is_answered_without_the_origin(proxy: RunningProxy, path: str) -> None:
    answer = await proxy.get(path)
    assert (answer.status, proxy.origin.requests) == (200, [])
    assert answer.headers["Docker-Distribution-Api-Version"] == "registry/2.0"


async def test_a_tag_list_is_forwarded_without_the_registrys_name(proxy: RunningProxy) -> None:
    assert (await proxy.get(f"{TAGS}?ns={NAME}&n=5")).text == f"{TAGS}?n=5"


@pytest.mark.parametrize("headers", [{}, {"Content-Encoding": "gzip"}])
async def test_an_upload_is_forwarded_with_its_body_unchanged(
    proxy: RunningProxy, headers: dict[str, str]
) -> None:
    body = gzip.compress(random_bytes(300_000))
    await proxy.request("POST", f"{UPLOADS}?ns={NAME}&mount=x", data=body, headers=headers)
    seen = proxy.origin.requests[-1]
    assert (seen.method, seen.path, seen.body) == ("POST", f"{UPLOADS}?mount=x", body)


@pytest.mark.parametrize(
    ("source", "forwarded"),
    [(f"{NAME}/other", "other"), ("other", "other"), ("else.test/other", "else.test/other")],
)
async def test_a_mount_names_the_other_repository_as_the_registry_does(
    proxy: RunningProxy, source: str, forwarded: str
) -> None:
    """Clients that put the registry into the path put it before both repositories."""
    answer = await proxy.get(f"/v2/{NAME}/team/app/blobs/uploads/?mount=x&from={source}", "POST")
    assert answer.text == f"{UPLOADS}?mount=x&from={forwarded}"


async def test_an_origin_that_ends_early_is_an_incomplete_body(start: Start) -> None:
    async def broken(_: web.Request) -> web.StreamResponse:
        response = web.Response(body=b"half", headers={"Content-Length": "1000"})
        response.force_close()
        return response

    with pytest.raises(asyncio.IncompleteReadError) as caught:
        await (await start(broken)).raw(head("GET", f"{TAGS}?ns={NAME}"))
    assert caught.value.expected == 1000
    assert b"half".startswith(caught.value.partial)  # aiohttp drops what came with the error


async def test_a_body_without_a_length_reaches_a_client_of_http_1_0(start: Start) -> None:
    """nginx speaks it to the node by default."""

    async def chunked(_: web.Request) -> web.StreamResponse:
        response = web.Response(body=b"all")
        response.enable_chunked_encoding()
        return response

    proxy = await start(chunked)
    for fields in ([], ["Connection: keep-alive"]):
        request = head("GET", f"/v2/_catalog?ns={NAME}", *fields)
        reader, _ = await proxy.send(request.replace(b"HTTP/1.1", b"HTTP/1.0"))
        assert await reader.readline() == b"HTTP/1.0 200 OK\r\n"
        async with asyncio.timeout(30):
            assert (await reader.read()).endswith(b"\r\n\r\nall")


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", f"/v2/_catalog?ns={NAME}"),
        ("GET", f"{UPLOADS}1?ns={NAME}"),
        ("DELETE", f"{UPLOADS}1?ns={NAME}"),
        ("GET", "{origin}/v2/"),
    ],
)
async def test_no_header_of_a_client_can_change_the_registrys_challenge(
    proxy: RunningProxy, method: str, target: str
) -> None:
    """Some registries build the address of their token service from such headers."""
    fields = ("X-Forwarded-Host: other.test", "Forwarded: host=other.test", "Accept: text/plain")
    await proxy.raw(head(method, target.format(origin=proxy.origin.url), *fields))
    (seen,) = proxy.origin.requests
    assert "other.test" not in str(seen.headers)
    assert seen.headers["Accept"] == "text/plain"


async def test_a_trace_is_not_forwarded(proxy: RunningProxy) -> None:
    """A company's proxy would show its password in the response."""
    response = await proxy.raw(head("TRACE", f"{proxy.origin.url}/"))
    assert (response.status, proxy.origin.requests) == (405, [])


async def test_after_a_push_only_the_registry_answers_for_a_list_of_referrers(start: Start) -> None:
    """The client would write an older list, or an empty one, over the registry's."""
    status = 404

    async def registry(request: web.Request) -> web.Response:
        code = {"errors": [{"code": "MANIFEST_UNKNOWN"}]}
        return web.json_response(code, status=201 if request.method == "PUT" else status)

    proxy = await start(registry)
    manifests = f"/v2/{NAME}/team/app/manifests"
    listed = f"{manifests}/sha256-{'0' * 64}"
    assert (await proxy.get(listed)).status == 404
    status = 503
    assert (await proxy.get(listed)).status == 404
    await proxy.request("PUT", f"{manifests}/{digest_of(b'{}')}", data=b"{}")
    assert (await proxy.get(listed)).status == 503
