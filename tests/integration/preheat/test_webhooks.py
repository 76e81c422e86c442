"""Push notifications and Harbor's preheat requests at a real node."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import re
from pathlib import Path
from typing import Any

from yarl import URL

from eagle_node.api.client import ApiClient
from tests.support import http
from tests.support.images import Image, many_layers_image, push
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, pull_image
from tests.support.registry import Notify, docker_registry, free_port
from tests.support.waiting import until

MIB = 1 << 20
TOKEN = "s3cret"
HEADERS = {"Authorization": f"Bearer {TOKEN}"}


def flags(tmp_path: Path, registry_port: int, webhook_port: int) -> tuple[str, ...]:
    """Of a node that listens for webhooks, with a token."""
    token = tmp_path / "token"
    token.write_text(TOKEN + "\n")
    return (
        *("--registry", f"{NAME}=http://127.0.0.1:{registry_port}", "--announce-interval", "4"),
        *("--webhook-listen", f"127.0.0.1:{webhook_port}", "--webhook-token-file", str(token)),
    )


async def succeeded(node: Node, *, jobs: int) -> None:
    """Wait until so many jobs have succeeded."""
    async with ApiClient(node.api_url) as api:

        async def fact() -> bool:
            found = (await api.preheat_jobs()).jobs
            assert not [job.error for job in found if job.state == "failed"]
            return [job.state for job in found] == ["succeeded"] * jobs

        await until(fact, what=f"{jobs} jobs", timeout=60, interval=0.2)


async def post(url: str, document: object, headers: dict[str, str]) -> tuple[int, Any]:
    """Status and document of the answer."""
    async with (
        http.client() as session,
        session.post(url, json=document, headers=headers) as reported,
    ):
        return reported.status, await reported.json(content_type=None)


async def invalid_requests_start_no_job(base: str, node: Node) -> None:
    """A request without the token, or for an unknown registry, starts no job."""
    args = {"type": "image", "url": "http://169.254.169.254/v2/a/b/manifests/c"}
    order = {"type": "preheat", "args": args}
    for path in ("/oapi/v1/jobs", "/v1/notifications", "/v1/harbor", "/registry/notifications"):
        assert (await post(base + path, order, {}))[0] == 401
    status, problem = await post(f"{base}/oapi/v1/jobs", order, HEADERS)
    assert status == 400
    assert "169.254.169.254 is not a configured registry" in problem["detail"]
    body = json.dumps(order).encode()
    for secret, answer in ((TOKEN, 400), ("another", 401)):
        made = hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()
        signed = {"X-Hub-Signature-256": f"sha256={made}"}
        async with (
            http.client() as session,
            session.post(f"{base}/oapi/v1/jobs", data=body, headers=signed) as reported,
        ):
            assert reported.status == answer
    async with ApiClient(node.api_url) as api:
        assert (await api.preheat_jobs()).jobs == ()


async def a_flood_does_not_block_senders(base: str) -> None:
    """Unauthenticated requests, also with invalid UTF-8, are rate-limited separately."""
    url = f"{base}/oapi/v1/jobs"
    for field in (b"X-Hub-Signature-256: sha256=\xe9", b"Authorization: Bearer \xe9"):
        assert set(await _statuses(base, field, count=150)) <= {b"401", b"429"}
    assert (await post(url, {}, HEADERS))[0] == 400


async def _statuses(base: str, field: bytes, *, count: int) -> list[bytes]:
    """The answers to so many requests with a header as these bytes."""
    where = URL(base)
    reader, writer = await asyncio.open_connection(where.host, where.port)
    request = b"POST /oapi/v1/jobs HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n" + field
    writer.write((request + b"\r\n\r\n") * (count - 1) + request + b"\r\nConnection: close\r\n\r\n")
    answers = await reader.read()
    writer.close()
    return re.findall(rb"HTTP/1\.1 (\d+)", answers)


async def test_a_push_warms_the_seeders_before_anybody_pulls(tmp_path: Path) -> None:
    """The registry sends each blob once, to the seeder; a wave on other nodes costs it none."""
    image = many_layers_image(tmp_path / "image", count=5, size=5 * MIB)
    ports = free_port(), free_port()
    notify = Notify(
        url=f"http://127.0.0.1:{ports[1]}/v1/notifications", authorization=f"Bearer {TOKEN}"
    )
    options = flags(tmp_path, *ports)
    async with (
        docker_registry(tmp_path / "registry", port=ports[0], notify=notify) as registry,
        eagle_node(tmp_path / "a", *options) as seeder,
        eagle_node(tmp_path / "b", *options[:4], *seeder.pins) as other,
    ):
        await push(image, registry, REPOSITORY)
        await succeeded(seeder, jobs=1)
        sent = await registry.blob_bytes()
        assert sent == {blob.digest: blob.size for blob in image.blobs}
        await pull_image(other, image)
        await pull_image(seeder, image)
        assert await registry.blob_bytes() == sent


async def test_harbor_sees_the_true_job_state_and_needs_the_token(tmp_path: Path) -> None:
    """A job is PENDING until all nodes have verified all blobs, then SUCCESS or FAILURE."""
    image: Image = many_layers_image(tmp_path / "image", count=3, size=2 * MIB)
    ports = free_port(), free_port()
    async with (
        docker_registry(tmp_path / "registry", port=ports[0]) as registry,
        eagle_node(tmp_path / "a", *flags(tmp_path, *ports)) as node,
    ):
        await push(image, registry, REPOSITORY)
        await invalid_requests_start_no_job(f"http://127.0.0.1:{ports[1]}", node)
        await a_flood_does_not_block_senders(f"http://127.0.0.1:{ports[1]}")
        base = f"http://127.0.0.1:{ports[1]}/oapi/v1/jobs"

        async def ended(tag: str) -> dict[str, Any]:
            url = f"{registry.url}/v2/{REPOSITORY}/manifests/{tag}"
            args = {"type": "image", "url": url, "headers": {}, "scope": "all_peers"}
            status, job = await post(base, {"type": "preheat", "args": args}, HEADERS)
            assert (status, job["state"]) == (200, "PENDING")
            seen: list[dict[str, Any]] = []

            async def fact() -> bool:
                job_url = f"{base}/{job['id']}"
                async with (
                    http.client() as session,
                    session.get(job_url, headers=HEADERS) as answer,
                ):
                    seen.append(await answer.json())
                return bool(seen[-1]["state"] != "PENDING")

            await until(fact, what="the end of Harbor's job", timeout=60, interval=0.2)
            return seen[-1]

        done = await ended("latest")
        assert done["state"] == "SUCCESS"
        (result,) = done["result"]["job_states"][0]["results"]
        assert [task["ip"] for task in result["success_tasks"]] == ["127.0.0.1"]
        assert result["failure_tasks"] == []
        async with ApiClient(node.api_url) as api:
            assert (await api.blobs()).total == len(image.blobs)
        failed = await ended("absent")
        assert failed["state"] == "FAILURE"
        assert "absent" in failed["result"]["job_states"][0]["error"]
