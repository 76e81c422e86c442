"""Each pull is reported once, however many requests it has."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from eagle_node.api.schema import ImagePull
from eagle_node.cli.run import JsonLines
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import digest_of
from eagle_node.proxy.pulls import Pulls
from eagle_node.registry.names import BlobRef, Repository
from tests.integration.registry.origin import NAME, serving
from tests.support.waiting import until
from tests.unit.cache.builders import ingest
from tests.unit.proxy.rig import Rig, proxying

CONFIG, LAYER = b"{}" * 50, b"layer" * 1000
TYPE = "application/vnd.oci.image.manifest.v1+json"
MANIFEST = json.dumps(
    {
        "schemaVersion": 2,
        "mediaType": TYPE,
        "config": {"mediaType": "c", "digest": digest_of(CONFIG), "size": len(CONFIG)},
        "layers": [{"mediaType": "l", "digest": digest_of(LAYER), "size": len(LAYER)}],
    }
).encode()
INDEX = json.dumps(
    {
        "schemaVersion": 2,
        "manifests": [{"mediaType": TYPE, "digest": digest_of(MANIFEST), "size": len(MANIFEST)}],
    }
).encode()
AGENT = {"User-Agent": "containerd/v2.1.0 (linux; amd64)"}


async def registry(request: web.Request) -> web.StreamResponse:
    """An index under the tag 1.2, and the manifest that it names."""
    bodies = {"1.2": INDEX, digest_of(INDEX): INDEX, digest_of(MANIFEST): MANIFEST}
    body = bodies.get(request.path.rpartition("/")[2])
    if body is None:
        return web.Response(status=404)
    headers = {"Docker-Content-Digest": digest_of(body), "Content-Type": TYPE}
    return web.Response(body=body, headers=headers)


@pytest.fixture
async def proxy(tmp_path: Path) -> AsyncIterator[Rig]:
    async with proxying(tmp_path, registry) as rig:
        await ingest(rig.cache, CONFIG)
        await ingest(rig.cache, LAYER)
        yield rig


async def ask(proxy: Rig, url: str, *, method: str = "GET", **headers: str) -> int:
    """Status of the answer, which is read to its end."""
    async with proxy.client.request(method, url, headers={**AGENT, **headers}) as answer:
        await answer.read()
        return answer.status


async def reported(proxy: Rig) -> ImagePull:
    """The only reported pull."""

    async def is_reported() -> bool:
        return bool(proxy.pulled)

    await until(is_reported, what="the pull to be reported")
    (pull,) = proxy.pulled
    return pull


async def test_a_pull_is_one_line(proxy: Rig, caplog: pytest.LogCaptureFixture) -> None:
    """By tag, by digest, from the index to the manifest, then each blob, as containerd does."""
    caplog.set_level(logging.INFO)
    await ask(proxy, proxy.manifest("1.2"), method="HEAD")
    await ask(proxy, proxy.manifest(digest_of(INDEX)))
    await ask(proxy, proxy.manifest(digest_of(MANIFEST)))
    await ask(proxy, proxy.blob(digest_of(CONFIG)))
    assert not proxy.pulled
    half = len(LAYER) // 2
    await ask(proxy, proxy.blob(digest_of(LAYER)), Range=f"bytes=0-{half - 1}")
    await ask(proxy, proxy.blob(digest_of(LAYER)), Range=f"bytes={half}-")
    pull = await reported(proxy)
    assert (pull.image, pull.error) == (f"{NAME}/team/app:1.2", "")
    assert (pull.client, pull.agent) == ("127.0.0.1", "containerd/v2.1.0")
    assert pull.served_from.cache == len(CONFIG) + len(LAYER)
    assert pull.served_from.registry == len(INDEX) + len(MANIFEST)
    (record,) = [each for each in caplog.records if each.getMessage().startswith("pulled ")]
    line = record.getMessage()
    assert json.loads(JsonLines().format(record))["pull"]["image"] == pull.image
    assert f"pulled {NAME}/team/app:1.2 for 127.0.0.1 (containerd/v2.1.0): 5.5 KiB in " in line


async def test_a_pull_of_some_layers_ends_when_the_client_is_idle(proxy: Rig) -> None:
    await ask(proxy, proxy.manifest(digest_of(MANIFEST)))
    await ask(proxy, proxy.blob(digest_of(CONFIG)))
    pull = await reported(proxy)
    assert pull.image == f"{NAME}/team/app@{digest_of(MANIFEST)}"
    assert (pull.served_from.cache, pull.error) == (len(CONFIG), "")


async def test_a_failed_pull_is_reported_with_its_reason(
    proxy: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    assert await ask(proxy, proxy.manifest("9.9")) == 404
    pull = await reported(proxy)
    assert "9.9" in pull.error
    (line,) = [each for each in caplog.messages if each.startswith("pull failed: ")]
    assert pull.error in line


async def test_a_successful_retry_clears_the_failure(proxy: Rig) -> None:
    await ask(proxy, proxy.manifest(digest_of(MANIFEST)))
    await ask(proxy, proxy.blob(digest_of(CONFIG)))
    await proxy.cache.drop(digest_of(LAYER))
    assert await ask(proxy, proxy.blob(digest_of(LAYER))) >= 500
    await ingest(proxy.cache, LAYER)
    await ask(proxy, proxy.blob(digest_of(LAYER)))
    assert (await reported(proxy)).error == ""


async def test_a_pull_that_the_shutdown_aborts_is_reported_as_failed() -> None:
    """This holds even if another range of the same blob succeeds later."""
    reported: list[ImagePull] = []
    pulls = Pulls(Metrics(), reported.append)
    blob = BlobRef(Repository(NAME, "team/app"), digest_of(LAYER))
    is_cut, both = asyncio.Event(), asyncio.Barrier(2)

    async def answer(request: web.Request) -> web.StreamResponse:
        with pulls.blob(request, blob) as sent:
            await both.wait()
            sent.served("cache", 10)
            if request.path == "/cut":
                pulls.stop()
                is_cut.set()
                raise ConnectionResetError
            await is_cut.wait()
            return web.Response()

    async with serving(answer) as node, aiohttp.ClientSession() as client:

        async def get(path: str) -> None:
            with suppress(aiohttp.ClientError):
                async with client.get(node.url + path) as got:
                    await got.read()

        await asyncio.gather(get("/cut"), get("/whole"))
    pulls.close()
    assert [each.error for each in reported] == ["this node was stopped"]


async def test_closing_fails_pulls_with_active_requests() -> None:
    reported: list[ImagePull] = []
    pulls = Pulls(Metrics(), reported.append)
    blob = BlobRef(Repository(NAME, "team/app"), digest_of(LAYER))

    async def answer(request: web.Request) -> web.StreamResponse:
        with pulls.blob(request, blob):
            pulls.close()
        return web.Response()

    async with (
        serving(answer) as node,
        aiohttp.ClientSession() as client,
        client.get(node.url) as got,
    ):
        assert got.status == 200
    assert [each.error for each in reported] == ["this node was stopped"]


async def test_lazy_reads_are_not_reported_as_pulls(proxy: Rig) -> None:
    await ask(proxy, proxy.blob(digest_of(LAYER)), Range="bytes=10-20")
    await ask(proxy, proxy.manifest(digest_of(MANIFEST)))
    await reported(proxy)
    assert len(proxy.pulled) == 1
