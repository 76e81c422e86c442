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
from eagle_node.common.check_image import CHECK_AGENT
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    DiskFailure,
    NoSpace,
    Overloaded,
    Unavailable,
)
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import digest_of
from eagle_node.proxy.pulls import NODE_STOPPED, Pulls
from eagle_node.registry.images import manifest_content
from eagle_node.registry.names import BlobRef, ImageReference, Repository, Tag
from tests.integration.content.documents import descriptor
from tests.support.origin import NAME
from tests.support.waiting import until
from tests.unit.proxy.builders import RunningProxy, Start, blob_path, manifest_path

CONFIG, LAYER = b"{}" * 50, b"layer" * 1000
TYPE = "application/vnd.oci.image.manifest.v1+json"
NAMED = {"config": descriptor("c", CONFIG), "layers": [descriptor("l", LAYER)]}
MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": TYPE, **NAMED}).encode()
INDEX = json.dumps({"schemaVersion": 2, "manifests": [descriptor(TYPE, MANIFEST)]}).encode()
BY_DIGEST = manifest_path(digest_of(MANIFEST))
CONFIG_PATH, LAYER_PATH = blob_path(digest_of(CONFIG)), blob_path(digest_of(LAYER))
IMAGE = ImageReference(Repository(NAME, "team/app"), Tag("1.2"))
BLOB = BlobRef(IMAGE.repository, digest_of(LAYER))
REQUEST: Any = SimpleNamespace(remote="127.0.0.1", headers={}, path="/v2/")


async def registry(request: web.Request) -> web.StreamResponse:
    """An index under the tag 1.2, and the manifest that it names."""
    bodies = {"1.2": INDEX, digest_of(INDEX): INDEX, digest_of(MANIFEST): MANIFEST}
    body = bodies[request.path.rpartition("/")[2]]
    headers = {"Docker-Content-Digest": digest_of(body), "Content-Type": TYPE}
    return web.Response(body=body, headers=headers)


@pytest.fixture
async def proxy(start: Start) -> RunningProxy:
    proxy = await start(registry)
    proxy.client.headers["User-Agent"] = "containerd/v2.1.0 (linux; amd64)"
    for data in (CONFIG, LAYER):
        await proxy.node.add(data)
    return proxy


async def test_a_pull_is_one_line(proxy: RunningProxy, caplog: pytest.LogCaptureFixture) -> None:
    """By tag, by digest, from the index to the manifest, then each blob, as containerd does."""
    caplog.set_level("INFO", "eagle_node.proxy.pulls")
    await proxy.get(manifest_path("1.2"), "HEAD")
    for path in (manifest_path(digest_of(INDEX)), BY_DIGEST, CONFIG_PATH):
        await proxy.get(path)
    for half in ("0-2499", "2500-"):
        assert not proxy.pulled
        await proxy.get(LAYER_PATH, Range=f"bytes={half}")
    (found,) = await until(lambda: proxy.pulled)
    assert (found.image, found.error) == (f"{NAME}/team/app:1.2", "")
    assert (found.client, found.agent) == ("127.0.0.1", "containerd/v2.1.0")
    assert found.served_from.cache == len(CONFIG) + len(LAYER)
    assert found.served_from.registry == len(INDEX) + len(MANIFEST)
    (record,) = caplog.records
    assert json.loads(JsonLines().format(record))["pull"]["image"] == found.image
    assert f"pulled {found.image} for 127.0.0.1 (containerd/v2.1.0): 5.5 KiB in " in record.message


async def test_a_successful_retry_clears_the_failure(proxy: RunningProxy) -> None:
    await proxy.node.cache.space.drop(digest_of(LAYER))
    proxy.node.origins.add(LAYER).refusals = dict.fromkeys(range(2), Unavailable("down"))
    statuses = [(await proxy.get(path)).status for path in (BY_DIGEST, CONFIG_PATH, LAYER_PATH)]
    assert statuses == [200, 200, 502]
    await proxy.get(LAYER_PATH)
    (found,) = await until(lambda: proxy.pulled)
    assert (found.image, found.error) == (f"{NAME}/team/app@{digest_of(MANIFEST)}", "")


def new_pulls() -> tuple[Pulls, list[ImagePull]]:
    """Pulls that are idle as soon as the test waits, and their reports."""
    reported: list[ImagePull] = []
    return Pulls(Metrics(), reported.append, idle_s=0.01), reported


@pytest.mark.parametrize(
    ("error", "remedies"),
    [
        (NoSpace("it is full"), ["make room on the disk, or raise --cache-size"]),
        (DiskFailure("it is full"), ["make room on the disk, or repair it"]),
        (Overloaded("no memory"), ["try again when this node has fewer requests"]),
        (
            DigestMismatch("other bytes"),
            ["try again; if it stays wrong, have the origin or its proxy repaired"],
        ),
        (ConnectionResetError(), []),
    ],
)
async def test_a_failed_pull_has_the_remedy_for_its_error_unless_the_client_has_left(
    error: Exception, remedies: list[str]
) -> None:
    pulls, _ = new_pulls()
    reported: list[str] = []
    pulls.on_failed.append(lambda _, failure: reported.append(failure.remedy))
    with pytest.raises(type(error)), pulls.blob(REQUEST, BLOB):
        raise error
    pulls.close()
    assert reported == remedies


@pytest.mark.parametrize("is_whole", [False, True], ids=["resumed", "started over"])
async def test_only_the_whole_blob_repairs_a_pull_that_has_got_wrong_bytes(is_whole: bool) -> None:
    """containerd resumes a response that was broken off, and then refuses the layer."""
    ended: list[ImagePull] = []
    pulls = Pulls(Metrics(), ended.append)
    with pulls.manifest(REQUEST, IMAGE) as progress:
        progress.served("registry", len(MANIFEST))
    with pulls.blob(REQUEST, BLOB) as progress:
        progress.served("registry", len(LAYER) - 1)
        progress.fail(DigestMismatch("wrong bytes"))
    with pulls.blob(REQUEST, BLOB, is_whole=is_whole) as progress:
        progress.served("registry", len(LAYER) if is_whole else 1)
    pulls.close()
    assert [each.error for each in ended] == ["" if is_whole else "wrong bytes"]


async def test_a_failed_pull_is_reported_though_the_client_pulls_the_image_again() -> None:
    pulls, reported = new_pulls()
    for has_failed in (True, False):
        with pulls.manifest(REQUEST, IMAGE) as progress:
            progress.served("registry", len(MANIFEST))
        with pulls.blob(REQUEST, BLOB) as progress:
            progress.served("registry", 1)
            if has_failed:
                progress.fail(Unavailable("down"))
    assert [each.error for each in reported] == ["down", ""]


async def test_a_pull_of_some_layers_ends_when_the_client_is_idle() -> None:
    pulls, reported = new_pulls()
    with pulls.manifest(REQUEST, IMAGE) as progress:
        progress.add_manifest(digest_of(MANIFEST), manifest_content(MANIFEST))
        progress.served("registry", len(MANIFEST))
    with pulls.blob(REQUEST, BLOB) as progress:
        progress.served("cache", len(LAYER))
    assert not reported
    (found,) = await until(lambda: reported)
    assert (found.image, found.served_from.cache, found.error) == (str(IMAGE), len(LAYER), "")


async def test_a_failed_pull_is_reported_with_its_reason(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "eagle_node.proxy.pulls")
    pulls, _ = new_pulls()
    with suppress(Unavailable), pulls.manifest(REQUEST, IMAGE):
        raise Unavailable("down")
    assert await until(lambda: caplog.messages) == [f"pull failed: {IMAGE} for 127.0.0.1: down"]


@pytest.mark.parametrize(("status", "is_failure"), [(404, False), (429, True)])
async def test_an_image_without_signatures_is_no_failure(status: int, is_failure: bool) -> None:
    pulls, reported = new_pulls()
    signature = ImageReference(IMAGE.repository, Tag(f"sha256-{'a' * 64}.sig"))
    with suppress(Denied), pulls.manifest(REQUEST, signature):
        raise Denied("no", status=status, code="")
    await until(lambda: pulls.is_idle)
    assert bool(reported) is is_failure


@pytest.mark.parametrize(
    ("headers", "status", "is_failure"),
    [
        ({"User-Agent": CHECK_AGENT}, 404, False),
        ({}, 401, False),
        ({"Authorization": "Basic x"}, 401, True),
        ({}, 404, True),
    ],
)
async def test_a_check_is_no_pull_and_a_challenge_is_no_failure(
    headers: dict[str, str], status: int, is_failure: bool
) -> None:
    pulls, reported = new_pulls()
    request: Any = SimpleNamespace(remote="127.0.0.1", headers=headers, path="/v2/")
    with suppress(Denied), pulls.manifest(request, IMAGE):
        raise Denied("refused", status=status, code="DENIED")
    pulls.close()
    assert [each.error for each in reported] == ["refused"] * is_failure


async def test_lazy_reads_are_not_reported_as_pulls() -> None:
    pulls, reported = new_pulls()
    with pulls.blob(REQUEST, BLOB) as progress:
        progress.served("cache", 10)
    with pulls.manifest(REQUEST, IMAGE) as progress:
        progress.served("registry", 20)
    pulls.close()
    assert [each.served_from.total for each in reported] == [20]


async def test_a_pull_that_the_shutdown_aborts_fails_even_if_another_range_succeeds() -> None:
    pulls, reported = new_pulls()
    with pulls.blob(REQUEST, BLOB), suppress(ConnectionError), pulls.blob(REQUEST, BLOB):
        pulls.stop()
        raise ConnectionResetError
    pulls.close()
    assert [each.error for each in reported] == [NODE_STOPPED.text]


async def test_closing_fails_pulls_with_active_requests() -> None:
    pulls, reported = new_pulls()
    with pulls.blob(REQUEST, BLOB):
        pulls.close()
    assert [each.error for each in reported] == [NODE_STOPPED.text]
