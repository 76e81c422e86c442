"""Malformed requests, and the check image."""

from __future__ import annotations

import re

import pytest

from eagle_node.common.check_image import REPOSITORY, check_image
from eagle_node.common.values import digest_of
from tests.support.origin import NAME
from tests.unit.proxy.builders import RunningProxy, Start, blob_path, head, oci_error

DIGEST = digest_of(b"blob")
CHECK, TAG = f"/v2/r.example/{REPOSITORY}", "check-0123456789abcdef"
BAD_NAME = 400, "NAME_INVALID"
BAD_NS = ("", f"http://{NAME}", f"{NAME}/../x", f"user:pw@{NAME}")
BAD_DIGESTS = (
    *(f"blobs/{each}" for each in (DIGEST[:-1], f"sha256:{'G' * 64}", f"Sha512:{'0' * 128}", "v1")),
    "manifests/sha256:12",
)


@pytest.mark.parametrize(
    ("target", "error", "reason"),
    [
        *((f"/v2/app/{rest}", (400, "DIGEST_INVALID"), "not a digest") for rest in BAD_DIGESTS),
        *((f"/v2/app/blobs/{DIGEST}?ns={ns}", BAD_NAME, "not a registry name") for ns in BAD_NS),
        (f"/v2/app/blobs/{DIGEST}?ns={NAME}:99999", BAD_NAME, "port out of range"),
        (f"/v2/APP/blobs/{DIGEST}", BAD_NAME, "not a repository name"),
        ("/v2/../../etc/passwd", BAD_NAME, "relative element"),
        *((f"/v2/{name}/blobs/{DIGEST}", BAD_NAME, "empty or a relative") for name in ("", "a//b")),
        *(
            (f"/v2/a{e}/blobs/{DIGEST}", BAD_NAME, "characters that")
            for e in ("%2f..%2fb", "/%2e%2e")
        ),
        (f"/v2/{'a' * 300}/blobs/{DIGEST}", BAD_NAME, "longer than 255"),
        (f"/v2/{'a/' * 2000}blobs/{DIGEST}", BAD_NAME, "longer than 2048"),
        (f"/v2/app/manifests/{'x' * 129}", (404, "MANIFEST_UNKNOWN"), "not a tag"),
        *((path, (404, "NAME_UNKNOWN"), "endpoint") for path in ("/", "/v1/_ping", "/v2/app/a/b")),
        *((url, BAD_NAME, "") for url in ("https://example.com/", "ftp://example.com/x")),
    ],
)
async def test_a_malformed_or_unknown_path_is_an_oci_error(
    proxy: RunningProxy,
    target: str,
    error: tuple[int, str],
    reason: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A client's mistake is not logged as a warning."""
    answer = await proxy.raw(head("GET", target))
    assert (oci_error(answer), caplog.records) == (error, [])
    assert reason in answer.text


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
        b"GET\r\n\r\n",
        *(head("GET", target) for target in ("*", "http:///x", "http://", "http://\u048ea/")),
        head("BREW", "/v2/"),
        b"GET /v2/ HTTP/9.9\r\n\r\n",
        b"GET /v2/ HTTP/1.1\r\nContent-Length: x\r\n\r\n",
        b"GET /v2/ HTTP/1.1\r\nno colon\r\n\r\n",
        b"GET /v2/\xff\xfe HTTP/1.1\r\nHost: localhost\r\n\r\n",
        pytest.param(b"GET /v2/ HTTP/1.1\r\nX: " + b"y" * 140_000 + b"\r\n\r\n", id="long"),
    ],
)
async def test_malformed_http_is_a_400(proxy: RunningProxy, request_bytes: bytes) -> None:
    assert (await proxy.raw(request_bytes)).status == 400
    assert (await proxy.get("/v2/")).status == 200


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "OPTIONS", "TRACE"])
async def test_an_unsupported_method_is_a_405(proxy: RunningProxy, method: str) -> None:
    assert oci_error(await proxy.get(blob_path(DIGEST), method)) == (405, "UNSUPPORTED")


async def tags(proxy: RunningProxy, repository: str = CHECK) -> list[str]:
    return list((await proxy.get(f"{repository}/tags/list")).json()["tags"])


async def test_the_check_image_is_served_and_its_pull_is_listed(proxy: RunningProxy) -> None:
    """Manifest, config and layer come from the node; then the tag is listed, for any registry."""
    manifest = await proxy.get(f"{CHECK}/manifests/{TAG}")
    assert manifest.headers["Docker-Content-Digest"] == digest_of(manifest.body)
    by_digest = await proxy.get(f"{CHECK}/manifests/{digest_of(manifest.body)}", "HEAD")
    assert by_digest.headers["Content-Length"] == str(len(manifest.body))
    for blob in (*manifest.json()["layers"], manifest.json()["config"]):
        assert await tags(proxy) == []
        answer = await proxy.get(f"{CHECK}/blobs/{blob['digest']}")
        assert digest_of(answer.body) == blob["digest"]
    assert await tags(proxy) == await tags(proxy, f"/v2/{REPOSITORY}") == [TAG]


@pytest.mark.parametrize("path", ["manifests/latest", f"blobs/{DIGEST}"])
async def test_other_tags_and_blobs_of_the_check_repository_are_not_served(
    proxy: RunningProxy, path: str
) -> None:
    await proxy.get(f"/v2/{REPOSITORY}/{path}?ns={NAME}")
    assert proxy.origin.requests or proxy.node.origins.fetched


async def test_the_list_of_check_tags_is_bounded(proxy: RunningProxy) -> None:
    pulled = [f"check-{number:016x}" for number in range(80)]
    for tag in pulled:
        await proxy.get(f"{CHECK}/manifests/{tag}")
        await proxy.get(f"{CHECK}/blobs/{digest_of(check_image(tag).config)}")
    assert await tags(proxy) == pulled[-64:]


@pytest.mark.parametrize("path", ["/api/models/org/name", "/org/name/resolve/main/config.json"])
async def test_a_client_of_a_hub_without_its_path_is_told_the_url(start: Start, path: str) -> None:
    proxy = await start()
    answer = await proxy.get(path, "HEAD")
    assert re.search(r"HF_ENDPOINT=http://127.0.0.1:\d+/hf$", answer.headers["X-Error-Message"])
