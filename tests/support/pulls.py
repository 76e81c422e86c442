"""Pulls by plain HTTP, as a container client makes them, without a client's own retries."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from yarl import URL

from eagle_node.common.values import Digest, NodeId
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, HeldBlob, NodeInfo
from tests.support import KIB, http
from tests.support.images import MANIFEST_TYPE, Image
from tests.support.node import Node
from tests.support.origin import NAME

REPOSITORY = "team/app"
AT_ONCE = 3
"""Blobs that a client fetches at a time (containerd's and dockerd's default)."""
PROBE_SIZE = 1 + 3 * 256 * KIB
"""The most bytes that one zone reads when an origin is measured (docs/sites.md)."""


def blob_url(node: Node, digest: str, *, repository: str = REPOSITORY, ns: str = NAME) -> str:
    """A blob's URL at a node's mirror."""
    return f"{node.proxy_url}/v2/{repository}/blobs/{digest}?ns={ns}"


def manifest_url(
    node: Node, reference: str, *, repository: str = REPOSITORY, ns: str = NAME
) -> str:
    """A manifest's URL at a node's mirror."""
    return f"{node.proxy_url}/v2/{repository}/manifests/{reference}?ns={ns}"


async def pull_blob(
    node: Node, digest: str, *, headers: Mapping[str, str] | None = None
) -> http.Download:
    """Pull a whole blob and verify its digest."""
    return await http.download(
        blob_url(node, digest), digest=digest, headers=headers, namespace=node.namespace
    )


async def pull_image(
    node: Node, image: Image, *, tag: str = "latest", headers: Mapping[str, str] | None = None
) -> None:
    """Manifest by tag, the same by digest, then all blobs, a few at a time; digests are checked."""
    accept = {"Accept": MANIFEST_TYPE, **(headers or {})}
    for reference in (tag, image.digest):
        url = manifest_url(node, reference)
        await http.download(url, digest=image.digest, headers=accept, namespace=node.namespace)
    await pull_blobs(node, [blob.digest for blob in image.blobs], headers)


async def pull_blobs(
    node: Node, digests: Sequence[str], headers: Mapping[str, str] | None = None
) -> None:
    """Pull blobs, a few at a time."""
    turn = asyncio.Semaphore(AT_ONCE)

    async def pull(digest: str) -> None:
        async with turn:
            await pull_blob(node, digest, headers=headers)

    async with asyncio.TaskGroup() as group:
        for digest in digests:
            group.create_task(pull(digest))


async def resolve_and_pull(
    node: Node,
    tag: str,
    digest: str,
    blobs: Sequence[str],
    headers: Mapping[str, str] | None = None,
) -> None:
    """Pull like containerd and podman: HEAD the tag, then GET tag, digest and all blobs."""
    head = await http.request("HEAD", manifest_url(node, tag), headers=headers)
    assert (head.status, head.headers["Docker-Content-Digest"]) == (200, digest)
    for reference in (tag, digest):
        await http.download(manifest_url(node, reference), digest=digest, headers=headers)
    await asyncio.gather(*(pull_blob(node, blob, headers=headers) for blob in blobs))


async def traffic(node: Node) -> dict[str, Any]:
    """The traffic part of a node's status."""
    return dict((await node.status())["traffic"])


async def metric(node: Node, name: str) -> float:
    """The sum of a metric over its labels."""
    headers = {"Accept-Encoding": "identity"}
    answer = await http.get(f"{node.api_url}/metrics", headers=headers, namespace=node.namespace)
    lines = answer.text.splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name))


async def until_traffic(node: Node, counter: str, count: int) -> None:
    """Wait until a counter of `traffic` has reached ``count`` bytes."""
    await node.until_status(lambda status: status["traffic"][counter] >= count)


async def refusal(url: str | URL, *, status: int, headers: Mapping[str, str] | None = None) -> str:
    """The message of an OCI error answer with this status; anything else fails."""
    answer = await http.get(url, headers=headers)
    assert answer.status == status, f"{url}: {answer.status}, not {status}: {answer.text[:300]}"
    error = answer.json()["errors"][0]
    assert error["code"].isupper()
    return str(error["message"])


async def announce(at: Node, digest: Digest, size: int, **ports: Any) -> None:
    """Make a node's tracker believe that a node on loopback has the blob."""
    node = NodeInfo(node_id=NodeId("1" * 32), host="127.0.0.1", **ports)
    blobs = (HeldBlob(digest=digest, size=size),)
    async with TrackerClient([at.tracker_url]) as tracker:
        await tracker.announce(Announcement(node=node, replaces_all=True, blobs=blobs))
