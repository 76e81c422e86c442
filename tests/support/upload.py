"""Uploads blobs and manifests to a registry unchanged."""

from __future__ import annotations

import io
from functools import partial

from eagle_node.common.values import Digest, digest_of
from tests.support import http
from tests.support.registry import Registry


async def upload_blob(
    registry: Registry, repository: str, data: bytes, *, digest: str | None = None
) -> Digest:
    """Upload a blob in one request. ``digest`` overrides the sha256."""
    named = Digest(digest or digest_of(data))
    request = partial(http.request, namespace=registry.namespace)
    begun = await request("POST", f"{registry.url}/v2/{repository}/blobs/uploads/")
    location = begun.headers["Location"]
    url = f"{location}{'&' if '?' in location else '?'}digest={named}"
    answer = await request("PUT", url, data=io.BytesIO(data))
    assert answer.status == 201, answer.text
    return named


async def upload_manifest(
    registry: Registry, repository: str, document: bytes, media_type: str, reference: str = ""
) -> Digest:
    """Put a manifest under a tag, or under its digest."""
    digest = digest_of(document)
    url = f"{registry.url}/v2/{repository}/manifests/{reference or digest}"
    headers = {"Content-Type": media_type}
    answer = await http.request(
        "PUT", url, data=document, headers=headers, namespace=registry.namespace
    )
    assert answer.status == 201, answer.text
    return digest
