"""Push notifications and Harbor's preheat requests at a real node."""

from __future__ import annotations

import asyncio
import hmac
import io
import json
import platform
import re
import signal
import socket
from base64 import b64encode
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from eagle_node.api.client import ApiClient
from eagle_node.common.values import digest_of
from eagle_node.preheat.targets import ENDED
from eagle_node.registry.responses import OCI_INDEX
from tests.integration.content import documents
from tests.support import http, write
from tests.support.images import ARCHITECTURES, Image, many_layers_image, push
from tests.support.node import eagle_node
from tests.support.pulls import REPOSITORY, manifest_url, pull_image
from tests.support.registry import Notify, free_port
from tests.support.site import site
from tests.support.waiting import until_value

TOKEN = "s3cret"
HEADERS = {"Authorization": f"Bearer {TOKEN}"}
JOBS = "/oapi/v1/jobs"


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return many_layers_image(tmp_path / "image", count=3, size=3 << 20)


@pytest.fixture
def base() -> str:
    """The URL of the webhook listener."""
    return f"http://127.0.0.1:{free_port()}"


def flags(directory: Path, base: str) -> tuple[str, ...]:
    (token := directory / "token").write_text(f"{TOKEN}\n")
    return "--webhook-listen", base.removeprefix("http://"), "--webhook-token-file", str(token)


def preheat_request(url: str) -> dict[str, Any]:
    return {"type": "preheat", "args": {"type": "image", "url": url, "scope": "all_peers"}}


async def notify_of(base: str, image: documents.Document, url: str, tag: str = "") -> http.Response:
    """Send distribution's event for a push to the registry at ``url``."""
    named = {"repository": REPOSITORY, "tag": tag, "digest": digest_of(image.body)}
    event = {"action": "push", "target": named | {"mediaType": image.media_type, "url": url}}
    endpoint = f"{base}/v1/notifications"
    return await http.request("POST", endpoint, json={"events": [event]}, headers=HEADERS)


async def test_a_push_warms_the_seeders_before_anybody_pulls(
    tmp_path: Path, image: Image, base: str
) -> None:
    """The registry sends each blob once, to the seeder; a wave on other nodes costs it none."""
    notify = Notify(url=f"{base}/v1/notifications", authorization=f"Bearer {TOKEN}")
    async with site(tmp_path, "--announce-interval", "4", notify=notify) as here:
        seeder = await here.node("a", *flags(tmp_path, base))
        other = await here.node("b", *seeder.pins)
        await push(image, here.registry, REPOSITORY)
        await until_value(
            partial(seeder.api, "/v1/preheat"),
            lambda found: {job["state"] for job in found["jobs"]} == {"succeeded"},
        )
        once = {blob.digest: blob.size for blob in image.blobs}
        for node in (other, seeder):
            assert await here.registry.blob_bytes() == once
            await pull_image(node, image)
        assert await here.registry.blob_bytes() == once


async def test_a_push_preheats_no_other_platform_and_no_build_cache(
    tmp_path: Path, base: str
) -> None:
    """The registry notifies of each manifest. That of a signature's fallback tag is an index."""
    own = ARCHITECTURES[platform.machine()]
    images = {each: documents.image(each, architecture=each) for each in (own, "s390x")}
    index = documents.index(OCI_INDEX, *(documents.entry(images[each], each) for each in images))
    signature = documents.referring(images[own], b"signature")
    referrers = documents.index(
        OCI_INDEX, documents.descriptor(signature.media_type, signature.body)
    )
    stage = (documents.OCI_LAYER, b"stage")
    cache = documents.artifact("cache", "application/vnd.buildkit.cacheconfig.v0", stage)
    states = dict.fromkeys([images[own], index, signature], "succeeded")
    states |= dict.fromkeys([images["s390x"], referrers, cache], "cancelled")
    notify = Notify(url=f"{base}/v1/notifications", authorization=f"Bearer {TOKEN}")
    async with site(tmp_path, notify=notify) as here:
        node = await here.node("a", *flags(tmp_path, base))
        for document in (*images.values(), index, signature, referrers, cache):
            await document.push(here.registry, REPOSITORY)
        found = await until_value(
            partial(node.api, "/v1/preheat"),
            lambda now: sum(job["state"] in ENDED for job in now["jobs"]) == len(states),
        )
        outcomes = {job["image"].partition("@")[2]: job["state"] for job in found["jobs"]}
        expected = {digest_of(each.body): state for each, state in states.items()}
        assert outcomes == expected, [job["error"] for job in found["jobs"]]
        other_config, _ = images["s390x"].blobs
        sent = (*images[own].blobs, *signature.blobs, other_config)
        assert set(await here.registry.blob_bytes()) == set(map(digest_of, sent))


async def test_a_job_that_resumes_after_a_crash_preheats_no_other_platform(
    tmp_path: Path, base: str
) -> None:
    """The jobs wait for the manifest, which is pushed only while the node is down."""
    other = documents.image("other", architecture="s390x")
    async with site(tmp_path) as here:
        node = await here.node("a", *flags(tmp_path, base))
        await notify_of(base, other, here.registry.url)
        async with ApiClient(node.api_url) as api:
            await api.preheat((await api.preheat_job(1)).image, platform="linux/riscv64")
        await node.kill()
        await other.push(here.registry, REPOSITORY)
        await node.start()
        found = await until_value(
            partial(node.api, "/v1/preheat"),
            lambda now: all(job["state"] in ENDED for job in now["jobs"]),
        )
        assert {job["id"]: job["state"] for job in found["jobs"]} == {1: "cancelled", 2: "failed"}


@pytest.mark.slow
async def test_harbor_sees_the_true_job_state(tmp_path: Path, image: Image, base: str) -> None:
    """A job is PENDING until all nodes have verified all blobs, then SUCCESS or FAILURE."""

    async def ended(tag: str) -> tuple[str, Any]:
        request = preheat_request(f"{here.registry.url}/v2/{REPOSITORY}/manifests/{tag}")
        job = (await http.request("POST", base + JOBS, json=request, headers=HEADERS)).json()
        assert job["state"] == "PENDING"
        read = partial(http.get_json, f"{base}/t/{TOKEN}{JOBS}/{job['id']}")
        job = await until_value(read, lambda now: now["state"] != "PENDING", interval=0.2)
        return job["state"], job["result"]["job_states"][0]

    async with site(tmp_path, "--announce-interval", "4", image=image) as here:
        node = await here.node("a", *flags(tmp_path, base))
        state, details = await ended("latest")
        (result,) = details["results"]
        assert (state, result["failure_tasks"]) == ("SUCCESS", [])
        tasks = [(task["hostname"], task["ip"]) for task in result["success_tasks"]]
        assert tasks == [((await node.status())["node"]["id"], "127.0.0.1")]
        assert (await node.api("/v1/blobs"))["total"] == len(image.blobs)
        state, details = await ended("absent")
        assert (state, "absent" in details["error"]) == ("FAILURE", True)


async def test_a_job_needs_the_token_and_a_configured_registry(tmp_path: Path, base: str) -> None:
    body = json.dumps(preheat_request("http://169.254.169.254/v2/a/b/manifests/c")).encode()
    async with eagle_node(tmp_path, *flags(tmp_path, base)) as node:
        for path in (JOBS, "/v1/notifications", "/v1/harbor", "/registry/notifications"):
            assert (await http.request("POST", base + path, data=body)).status == 401
        assert node.log().count("webhook from 127.0.0.1: nothing is preheated") == 1
        for token, status, text in ((TOKEN, 400, "254 is not a configured"), ("x", 401, "token")):
            signature = hmac.new(token.encode(), body, "sha256").hexdigest()
            basic = b64encode(f"user:{token}".encode()).decode()
            for headers in (
                *({"Authorization": each} for each in (f"Bearer {token}", f"Basic {basic}", token)),
                {"X-Hub-Signature-256": f"sha256={signature}"},
            ):
                answer = await http.request("POST", base + JOBS, data=body, headers=headers)
                assert (answer.status, text in answer.text) == (status, True)
        assert (await node.api("/v1/preheat"))["jobs"] == []


async def test_a_flood_without_the_token_does_not_block_senders(tmp_path: Path, base: str) -> None:
    """Its headers are not UTF-8."""
    async with eagle_node(tmp_path, *flags(tmp_path, base)):
        for field in (b"X-Hub-Signature-256: sha256=\xe9", b"Authorization: Bearer \xe9"):
            reader, writer = await asyncio.open_connection("127.0.0.1", URL(base).port)
            head = b"POST /oapi/v1/jobs HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n" + field
            writer.write((head + b"\r\n\r\n") * 149 + head + b"\r\nConnection: close\r\n\r\n")
            assert set(re.findall(rb"HTTP/1\.1 (\d+)", await reader.read())) <= {b"401", b"429"}
            writer.close()
        assert (await http.request("POST", base + JOBS, json={}, headers=HEADERS)).status == 400


@pytest.mark.parametrize(("count", "size"), [(300, 0), (300, 10_000), (1, 2 << 20)])
async def test_no_event_of_a_pull_is_refused(
    tmp_path: Path, base: str, count: int, size: int
) -> None:
    """A registry repeats a refused event, and those of pushes wait behind it."""
    pull = json.dumps({"events": [{"action": "pull"}], "padding": "x" * size}).encode()
    async with eagle_node(tmp_path, *flags(tmp_path, base)):
        post = partial(http.request, "POST", f"{base}/v1/notifications", headers=HEADERS)
        posts = (post(data=io.BytesIO(pull)) for _ in range(count))
        assert {each.status for each in await asyncio.gather(*posts)} == {202}


async def test_a_push_is_refused_while_its_registry_waits_to_be_applied(
    tmp_path: Path, base: str
) -> None:
    """So the registry repeats it. A job for a registry that never answers keeps the node busy."""
    table = '[[registry]]\nname = "r.example"\nurl = "{}"\n'.format
    with socket.create_server(("127.0.0.1", 0)) as silent:
        old_url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        config = write(tmp_path / "config.toml", table(old_url))
        new_url = f"http://127.0.0.1:{free_port()}"
        async with (
            eagle_node(tmp_path, "--config", str(config), *flags(tmp_path, base)) as node,
            ApiClient(node.api_url) as api,
        ):
            notify = partial(notify_of, base, documents.image("app"), new_url)
            assert (await notify()).json() == {"jobs": []}
            write(config, f'blob-store = "none://x"\n{table(new_url)}')
            node.process.signal(signal.SIGHUP)
            await node.until_logged("continues as before")
            assert (await notify()).status == 202, "a refused configuration is not waited for"
            job = await api.preheat("r.example/app")
            write(config, table(new_url))
            node.process.signal(signal.SIGHUP)
            await until_value(notify, lambda answer: answer.status == 503)
            await api.cancel_preheat(job.id)
            await node.until_logged("starts again")


async def test_a_pushed_tag_is_served_in_an_outage(tmp_path: Path, base: str) -> None:
    """A late event, for a tag that has moved or is gone, fetches its image and moves no tag."""
    former, latest = documents.image("former"), documents.image("latest")
    async with site(tmp_path, "--tag-ttl=0") as here:
        node = await here.node("a", *flags(tmp_path, base))
        for each in (former, latest):
            await each.push(here.registry, REPOSITORY, "1.2")
        for each, tag in ((latest, "1.2"), (former, "1.2"), (former, "deleted")):
            (job,) = (await notify_of(base, each, here.registry.url, tag)).json()["jobs"]
            read = partial(node.api, f"/v1/preheat/{job}")
            await until_value(read, lambda now: now["state"] == "succeeded")
        assert len(await here.registry.blob_bytes()) == len(former.blobs + latest.blobs)
        await here.registry.process.kill()
        accept = {"Accept": latest.media_type}
        for reference, image in (("1.2", latest), (digest_of(former.body), former)):
            assert (
                await http.get(manifest_url(node, reference), headers=accept)
            ).body == image.body


async def test_a_cached_404_fails_no_job_whose_webhook_was_early(
    tmp_path: Path, image: Image, base: str
) -> None:
    async with site(tmp_path, "--tag-ttl=60") as here:
        node = await here.node("a", *flags(tmp_path, base))
        request = preheat_request(f"{here.registry.url}/v2/{REPOSITORY}/manifests/{image.digest}")
        job = (await http.request("POST", base + JOBS, json=request, headers=HEADERS)).json()
        await push(image, here.registry, REPOSITORY)
        read = partial(node.api, f"/v1/preheat/{job['id']}")
        job = await until_value(read, lambda now: now["state"] in ("succeeded", "failed"))
        assert job["state"] == "succeeded"
