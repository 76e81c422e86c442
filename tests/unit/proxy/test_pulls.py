"""Each pull is reported once, however many requests it has."""

from __future__ import annotations

import json
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web

from eagle_node.api.schema import ImagePull
from eagle_node.cli.run import JsonLines
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import digest_of
from eagle_node.proxy.pulls import NODE_STOPPED, Pulls
from eagle_node.registry.names import BlobRef, Repository
from tests.integration.content.documents import descriptor
from tests.support.origin import NAME
from tests.support.waiting import until
from tests.unit.cache.builders import ingest
from tests.unit.proxy.builders import RunningProxy, Start, blob_path, manifest_path

CONFIG, LAYER = b"{}" * 50, b"layer" * 1000
TYPE = "application/vnd.oci.image.manifest.v1+json"
NAMED = {"config": descriptor("c", CONFIG), "layers": [descriptor("l", LAYER)]}
MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": TYPE, **NAMED}).encode()
INDEX = json.dumps({"schemaVersion": 2, "manifests": [descriptor(TYPE, MANIFEST)]}).encode()
BY_DIGEST = manifest_path(digest_of(MANIFEST))
CONFIG_PATH, LAYER_PATH = blob_path(digest_of(CONFIG)), blob_path(digest_of(LAYER))
BLOB = BlobRef(Repository(NAME, "team/app"), digest_of(LAYER))
REQUEST: Any = SimpleNamespace(remote="127.0.0.1", headers={})


async def registry(request: web.Request) -> web.StreamResponse:
    """An index under the tag 1.2, and the manifest that it names."""
    bodies = {"1.2": INDEX, digest_of(INDEX): INDEX, digest_of(MANIFEST): MANIFEST}
    body = bodies.get(request.path.rpartition("/")[2])
    if body is None:
        return web.Response(status=404)
    headers = {"Docker-Content-Digest": digest_of(body), "Content-Type": TYPE}
    return web.Response(body=body, headers=headers)


@pytest.fixture
async def proxy(start: Start, caplog: pytest.LogCaptureFixture) -> RunningProxy:
    proxy = await start(registry)
    proxy.client.headers["User-Agent"] = "containerd/v2.1.0 (linux; amd64)"
    for data in (CONFIG, LAYER):
        await ingest(proxy.cache, data)
    caplog.set_level("INFO", "eagle_node.proxy.pulls")
    return proxy


async def pull(proxy: RunningProxy, *paths: str) -> ImagePull:
    """Request ``paths``, and return the only pull that is reported."""
    for path in paths:
        await proxy.get(path)
    (reported,) = await until(lambda: proxy.pulled)
    return reported


async def test_a_pull_is_one_line(proxy: RunningProxy, caplog: pytest.LogCaptureFixture) -> None:
    """By tag, by digest, from the index to the manifest, then each blob, as containerd does."""
    await proxy.get(manifest_path("1.2"), "HEAD")
    for path in (manifest_path(digest_of(INDEX)), BY_DIGEST, CONFIG_PATH):
        await proxy.get(path)
    for half in ("0-2499", "2500-"):
        assert not proxy.pulled
        await proxy.get(LAYER_PATH, Range=f"bytes={half}")
    found = await pull(proxy)
    assert (found.image, found.error) == (f"{NAME}/team/app:1.2", "")
    assert (found.client, found.agent) == ("127.0.0.1", "containerd/v2.1.0")
    assert found.served_from.cache == len(CONFIG) + len(LAYER)
    assert found.served_from.registry == len(INDEX) + len(MANIFEST)
    (record,) = caplog.records
    assert json.loads(JsonLines().format(record))["pull"]["image"] == found.image
    assert f"pulled {found.image} for 127.0.0.1 (containerd/v2.1.0): 5.5 KiB in " in record.message


async def test_a_pull_of_some_layers_ends_when_the_client_is_idle(proxy: RunningProxy) -> None:
    found = await pull(proxy, BY_DIGEST, CONFIG_PATH)
    assert found.image == f"{NAME}/team/app@{digest_of(MANIFEST)}"
    assert (found.served_from.cache, found.error) == (len(CONFIG), "")


async def test_a_failed_pull_is_reported_with_its_reason(
    proxy: RunningProxy, caplog: pytest.LogCaptureFixture
) -> None:
    found = await pull(proxy, manifest_path("9.9"))
    assert "9.9" in found.error
    (line,) = caplog.messages
    assert line == f"pull failed: {found.image} for 127.0.0.1 ({found.agent}): {found.error}"


async def test_a_successful_retry_clears_the_failure(proxy: RunningProxy) -> None:
    await proxy.cache.drop(digest_of(LAYER))
    statuses = [(await proxy.get(path)).status for path in (BY_DIGEST, CONFIG_PATH, LAYER_PATH)]
    assert statuses == [200, 200, 502]
    await ingest(proxy.cache, LAYER)
    assert (await pull(proxy, LAYER_PATH)).error == ""


async def test_lazy_reads_are_not_reported_as_pulls(proxy: RunningProxy) -> None:
    await proxy.get(LAYER_PATH, Range="bytes=10-20")
    assert (await pull(proxy, BY_DIGEST)).served_from.cache == 0


async def test_a_pull_that_the_shutdown_aborts_fails_even_if_another_range_succeeds() -> None:
    reported: list[ImagePull] = []
    pulls = Pulls(Metrics(), reported.append)
    with pulls.blob(REQUEST, BLOB), suppress(ConnectionError), pulls.blob(REQUEST, BLOB):
        pulls.stop()
        raise ConnectionResetError
    pulls.close()
    assert [each.error for each in reported] == [NODE_STOPPED]


async def test_closing_fails_pulls_with_active_requests() -> None:
    reported: list[ImagePull] = []
    pulls = Pulls(Metrics(), reported.append)
    with pulls.blob(REQUEST, BLOB):
        pulls.close()
    assert [each.error for each in reported] == [NODE_STOPPED]
