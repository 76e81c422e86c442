"""Uploads, deletes and lists through a node. No stale response follows a write."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import aiohttp
import pytest
import pytest_asyncio
from yarl import URL

from eagle_node.common.values import digest_of
from tests.support import http
from tests.support.images import MANIFEST_TYPE
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME
from tests.support.registry import Registry, docker_registry

LAYER, CONFIG = b"layer " * 50_000, b"{}"
OCTETS = {"Content-Type": "application/octet-stream"}


ELSEWHERE = "[2001:db8::5]:5000"
"""Another name of the same registry."""


pytestmark = pytest.mark.asyncio(loop_scope="module")

Pushing = tuple[Registry, Node, aiohttp.ClientSession]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pushing(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pushing]:
    """A registry, a node with a seeder, and a client. Each test uses its own repositories."""
    directory = tmp_path_factory.mktemp("push")
    async with docker_registry(directory / "registry") as registry, AsyncExitStack() as stack:
        flags = (*registry.flags, "--registry", f"{ELSEWHERE}={registry.url}")
        seeder = await stack.enter_async_context(eagle_node(directory / "seeder", *flags))
        node = await stack.enter_async_context(eagle_node(directory / "node", *flags, *seeder.pins))
        yield registry, node, await stack.enter_async_context(http.client())


def _url(node: Node, path: str, **query: str) -> URL:
    return URL(f"{node.proxy_url}/v2/{path}").with_query({"ns": NAME, **query})


async def _upload(
    session: aiohttp.ClientSession, node: Node, repository: str, content: bytes, *, chunks: int = 0
) -> str:
    """Upload a blob, monolithic or chunked. Returns its location."""
    async with session.post(_url(node, f"{repository}/blobs/uploads/")) as begun:
        assert begun.status == 202
        where = URL(node.proxy_url).join(URL(begun.headers["Location"], encoded=True))
    size = -(-len(content) // max(1, chunks))
    for start in range(0, len(content) if chunks else 0, size):
        part = content[start : start + size]
        headers = {**OCTETS, "Content-Range": f"{start}-{start + len(part) - 1}"}
        async with session.patch(where, data=part, headers=headers) as sent:
            assert (sent.status, await sent.read()) == (202, b"")
            where = URL(node.proxy_url).join(URL(sent.headers["Location"], encoded=True))
    rest = b"" if chunks else content
    where = where.update_query(digest=digest_of(content))
    async with session.put(where, data=rest, headers=OCTETS) as ended:
        assert ended.status == 201, await ended.text()
        assert ended.headers["Docker-Content-Digest"] == digest_of(content)
        return str(URL(node.proxy_url).join(URL(ended.headers["Location"], encoded=True)))


def _manifest(**additions: str) -> bytes:
    def described(kind: str, content: bytes) -> dict[str, object]:
        return {"mediaType": kind, "digest": digest_of(content), "size": len(content)}

    return json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": described("application/vnd.oci.image.config.v1+json", CONFIG),
            "layers": [described("application/vnd.oci.image.layer.v1.tar", LAYER)],
            "annotations": additions,
        }
    ).encode()


async def _put(
    session: aiohttp.ClientSession, node: Node, repository: str, tag: str, body: bytes
) -> None:
    headers = {"Content-Type": MANIFEST_TYPE}
    url = _url(node, f"{repository}/manifests/{tag}")
    async with session.put(url, data=body, headers=headers) as answer:
        assert answer.status == 201, await answer.text()
        assert answer.headers["Docker-Content-Digest"] == digest_of(body)


async def _status(session: aiohttp.ClientSession, method: str, url: URL | str) -> int:
    async with session.request(method, url, headers={"Accept": MANIFEST_TYPE}) as answer:
        return answer.status


async def test_monolithic_chunked_and_mounted_uploads_are_visible_at_once(pushing: Pushing) -> None:
    registry, node, session = pushing
    layer = _url(node, f"team/app/blobs/{digest_of(LAYER)}")
    assert await _status(session, "HEAD", layer) == 404
    where = await _upload(session, node, "team/app", LAYER, chunks=3)
    assert await _status(session, "HEAD", layer) == 200
    await http.download(where, digest=digest_of(LAYER))
    await _upload(session, node, "team/app", CONFIG)
    tagged = _url(node, "team/app/manifests/v1")
    assert await _status(session, "GET", tagged) == 404
    for number in ("one", "two"):
        body = _manifest(number=number)
        await _put(session, node, "team/app", "v1", body)
        headers = {"Accept": MANIFEST_TYPE}
        await http.download(str(tagged), digest=digest_of(body), headers=headers)
    mount = _url(node, "team/copy/blobs/uploads/", mount=digest_of(LAYER), **{"from": "team/app"})
    assert await _status(session, "POST", mount) == 201
    copied = _url(node, f"team/copy/blobs/{digest_of(LAYER)}")
    assert await _status(session, "GET", copied) == 200
    agents = {each.agent for each in await registry.accesses() if each.method == "PATCH"}
    assert len(agents) == 1


async def test_a_push_through_the_forward_proxy_invalidates_cached_tags_and_denials(
    pushing: Pushing,
) -> None:
    registry, node, session = pushing

    def at_registry(path: str) -> str:
        return f"{registry.url}/v2/{path}"

    async def reported(path: str) -> set[str]:
        """The digests that a tag has, asked in both ways."""
        found = set()
        for url, proxy in ((_url(node, path), None), (at_registry(path), node.proxy_url)):
            async with session.get(url, proxy=proxy, headers={"Accept": MANIFEST_TYPE}) as got:
                assert got.status == 200
                found.add(got.headers["Docker-Content-Digest"])
        return found

    layer = f"forward/app/blobs/{digest_of(LAYER)}"
    assert await _status(session, "HEAD", _url(node, layer)) == 404
    for content in (LAYER, CONFIG):
        uploads = at_registry("forward/app/blobs/uploads/")
        async with session.post(uploads, proxy=node.proxy_url) as begun:
            where = URL(begun.headers["Location"], encoded=True)
        where = where.update_query(digest=digest_of(content))
        async with session.put(where, data=content, proxy=node.proxy_url) as ended:
            assert ended.status == 201, await ended.text()
    assert await _status(session, "HEAD", _url(node, layer)) == 200
    tagged, headers = "forward/app/manifests/v1", {"Content-Type": MANIFEST_TYPE}
    for number in ("one", "two"):
        body = _manifest(number=number)
        put = session.put(at_registry(tagged), data=body, headers=headers, proxy=node.proxy_url)
        async with put as answer:
            assert answer.status == 201, await answer.text()
        assert await reported(tagged) == {digest_of(body)}
    gone = f"forward/app/manifests/{digest_of(body)}"
    assert await reported(gone) == {digest_of(body)}
    async with session.delete(at_registry(gone), proxy=node.proxy_url) as answer:
        assert answer.status == 202
    assert await _status(session, "GET", _url(node, gone)) == 404


async def test_deleted_content_is_not_served_from_the_cache(pushing: Pushing) -> None:
    _, node, session = pushing
    for content in (LAYER, CONFIG):
        await _upload(session, node, "deleted/app", content)
    body = _manifest()
    await _put(session, node, "deleted/app", "v1", body)
    manifest = _url(node, f"deleted/app/manifests/{digest_of(body)}")
    layer = _url(node, f"deleted/app/blobs/{digest_of(LAYER)}")
    for url in (manifest, layer):
        assert await _status(session, "GET", url) == 200
        assert await _status(session, "DELETE", url) == 202
        assert await _status(session, "GET", url) == 404
    upload = _url(node, "deleted/app/blobs/uploads/")
    async with session.post(upload) as begun:
        where = URL(node.proxy_url).join(URL(begun.headers["Location"], encoded=True))
    assert await _status(session, "DELETE", where) == 204
    assert await _status(session, "GET", where) == 404


async def test_a_registry_at_an_ipv6_address(pushing: Pushing) -> None:
    """A literal with a port is a name like any other, in ``ns`` and in the path."""
    _, node, session = pushing
    base = URL(node.proxy_url)
    for path, query in (
        ("/v2/ipv6/app/blobs/uploads/", {"ns": ELSEWHERE}),
        ("/v2/[2001:DB8:0::5]:5000/ipv6/app/blobs/uploads/", {}),
    ):
        async with session.post(base.join(URL(path, encoded=True)).with_query(query)) as begun:
            assert begun.status == 202, await begun.text()
            where = base.join(URL(begun.headers["Location"], encoded=True))
        assert where.query["ns"] == ELSEWHERE
        where = where.update_query(digest=digest_of(LAYER))
        async with session.put(where, data=LAYER, headers=OCTETS) as ended:
            assert ended.status == 201
    got = base.with_path(f"/v2/ipv6/app/blobs/{digest_of(LAYER)}").with_query(ns=ELSEWHERE)
    await http.download(str(got), digest=digest_of(LAYER))
