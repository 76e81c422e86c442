"""Uploads and deletes through a node. No stale response follows a write."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from yarl import URL

from eagle_node.common.values import digest_of
from tests.integration.content.documents import descriptor
from tests.support import http
from tests.support.images import CONFIG_TYPE, MANIFEST_TYPE, PLAIN_LAYER_TYPE
from tests.support.node import Node, problems
from tests.support.origin import NAME
from tests.support.registry import Registry
from tests.support.site import Site, site

pytestmark = pytest.mark.asyncio(loop_scope="module")

LAYER, CONFIG = b"layer " * 50_000, b"{}"
BLOB = f"blobs/{digest_of(LAYER)}"
ELSEWHERE = "[2001:db8::5]:5000"
"""Another name of the same registry."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site[Registry]]:
    """Each test uses its own repositories."""
    async with site(tmp_path_factory.mktemp("push")) as made:
        yield made


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(here: Site[Registry]) -> Node:
    """A node with a seeder."""
    return (await here.nodes("a", "b", flags=[f"--registry={ELSEWHERE}={here.registry.url}"]))[1]


class Client:
    """Requests for one repository, at a node's mirror or through its forward proxy."""

    def __init__(self, base: str, *, proxy: str | None = None, ns: str = NAME) -> None:
        self._base, self._proxy = base, proxy
        self._query = {"ns": ns} if ns and not proxy else {}

    def url(self, path: str) -> URL:
        return URL(f"{self._base}/{path}", encoded=True).update_query(self._query)

    async def ask(self, method: str, at: URL | str, status: int, **options: Any) -> http.Response:
        url = at if isinstance(at, URL) else self.url(at)
        options.setdefault("headers", {"Accept": MANIFEST_TYPE})
        answer = await http.request(method, url, proxy=self._proxy, **options)
        assert answer.status == status, answer.text
        return answer

    async def follow(self, method: str, at: URL | str, status: int, **options: Any) -> URL:
        """The ``Location`` of the answer."""
        answer = await self.ask(method, at, status, **options)
        return self.url("").join(URL(answer.headers["Location"], encoded=True))

    async def upload(self, content: bytes, *, chunk: int = 0) -> URL:
        """Upload a blob, monolithic or in chunks of this size; its location."""
        at = await self.follow("POST", "blobs/uploads/", 202)
        for start in range(0, len(content), chunk) if chunk else ():
            headers = {"Content-Range": f"{start}-{start + chunk - 1}"}
            at = await self.follow("PATCH", at, 202, data=content[start:][:chunk], headers=headers)
        at = at.update_query(digest=digest_of(content))
        answer = await self.ask("PUT", at, 201, data=b"" if chunk else content)
        assert answer.headers["Docker-Content-Digest"] == digest_of(content)
        return at.join(URL(answer.headers["Location"], encoded=True))

    async def put(self, tag: str, **annotations: str) -> str:
        """Upload a manifest of `CONFIG` and `LAYER`; its digest."""
        config, layer = descriptor(CONFIG_TYPE, CONFIG), descriptor(PLAIN_LAYER_TYPE, LAYER)
        document = {"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "annotations": annotations}
        body = json.dumps(document | {"config": config, "layers": [layer]}).encode()
        headers = {"Content-Type": MANIFEST_TYPE}
        answer = await self.ask("PUT", f"manifests/{tag}", 201, data=body, headers=headers)
        assert answer.headers["Docker-Content-Digest"] == digest_of(body)
        return digest_of(body)

    async def digest(self, at: URL | str) -> str:
        """The digest of what a GET returns."""
        return digest_of((await self.ask("GET", at, 200)).body)


async def test_monolithic_chunked_and_mounted_uploads_are_visible_at_once(
    here: Site[Registry], node: Node
) -> None:
    app, copy = (Client(f"{node.proxy_url}/v2/team/{name}") for name in ("app", "copy"))
    await app.ask("HEAD", BLOB, 404)
    location = await app.upload(LAYER, chunk=len(LAYER) // 3)
    await app.ask("HEAD", BLOB, 200)
    assert await app.digest(location) == digest_of(LAYER)
    await app.upload(CONFIG)
    await app.ask("GET", "manifests/v1", 404)
    for number in ("one", "two"):
        assert await app.put("v1", number=number) == await app.digest("manifests/v1")
    await copy.ask("POST", f"blobs/uploads/?mount={digest_of(LAYER)}&from=team/app", 201)
    await copy.ask("GET", BLOB, 200)
    assert len({a.agent for a in await here.registry.accesses() if a.method == "PATCH"}) == 1


async def test_a_push_through_the_forward_proxy_invalidates_cached_tags_and_denials(
    here: Site[Registry], node: Node
) -> None:
    mirror = Client(f"{node.proxy_url}/v2/forward/app")
    proxied = Client(f"{here.registry.url}/v2/forward/app", proxy=node.proxy_url)
    await mirror.ask("HEAD", BLOB, 404)
    for content in (LAYER, CONFIG):
        await proxied.upload(content)
    await mirror.ask("HEAD", BLOB, 200)
    for number in ("one", "two"):
        digest = await proxied.put("v1", number=number)
        for path in ("manifests/v1", f"manifests/{digest}"):
            assert await mirror.digest(path) == await proxied.digest(path) == digest
    await proxied.ask("DELETE", f"manifests/{digest}", 202)
    await mirror.ask("GET", f"manifests/{digest}", 404)


async def test_deleted_content_is_not_served_from_the_cache(node: Node) -> None:
    app = Client(f"{node.proxy_url}/v2/deleted/app")
    for content in (LAYER, CONFIG):
        await app.upload(content)
    for path in (f"manifests/{await app.put('v1')}", BLOB):
        for method, status in (("GET", 200), ("DELETE", 202), ("GET", 404)):
            await app.ask(method, path, status)
    upload = await app.follow("POST", "blobs/uploads/", 202)
    await app.ask("DELETE", upload, 204)
    await app.ask("GET", upload, 404)


async def test_an_ipv6_address_is_a_registrys_name_in_ns_and_in_the_path(node: Node) -> None:
    by_ns = Client(f"{node.proxy_url}/v2/ipv6/app", ns=ELSEWHERE)
    by_path = Client(f"{node.proxy_url}/v2/[2001:DB8:0::5]:5000/ipv6/app", ns="")
    for client in (by_ns, by_path):
        assert (await client.follow("POST", "blobs/uploads/", 202)).query["ns"] == ELSEWHERE
        await client.upload(LAYER)
    assert await by_ns.digest(BLOB) == digest_of(LAYER)


async def test_an_image_that_is_pushed_or_resolves_again_is_no_failed_pull(
    here: Site[Registry],
) -> None:
    """A push asks for its manifest first. A runtime that has the manifest sends only a HEAD."""
    node = await here.node("reporting", "--tag-ttl=0")
    direct = Client(f"{here.registry.url}/v2/reported/app", ns="")
    proxied = Client(f"{here.registry.url}/v2/reported/app", proxy=node.proxy_url)
    for content in (LAYER, CONFIG):
        await direct.upload(content)
    await proxied.ask("HEAD", "manifests/quick", 404)
    await proxied.put("quick")
    for tag in ("slow", "elsewhere"):
        await proxied.ask("HEAD", f"manifests/{tag}", 404)
    await node.until_logged(f"pull failed: {NAME}/reported/app:elsewhere")
    await proxied.put("slow")
    failed = [each["subject"] for each in problems(await node.status())]
    assert failed == [f"image {NAME}/reported/app:elsewhere"]
    await direct.put("elsewhere")
    await proxied.ask("HEAD", "manifests/elsewhere", 200)
    await node.until_status(lambda status: not problems(status))
