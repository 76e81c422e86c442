"""Caches the signatures of an image that is preheated or kept.

With ``use-sigstore-attachments``, podman and CRI-O read the tag ``sha256-….sig`` at each pull. They
fail if they get neither its manifest nor a 404 (containers-registries.d(5)).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from msgspec.structs import replace

from eagle_node.common.errors import Denied, EagleError
from eagle_node.common.values import Digest, digest_hex
from eagle_node.download.manager import DownloadManager
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.images import manifest_content
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import BlobRef, Repository, Tag
from eagle_node.registry.responses import MANIFESTS

log = logging.getLogger(__name__)
_MAX_BYTES = 4 << 20
"""For the blobs of one manifest's signatures together. podman reads none that is larger."""


async def cache_signatures(
    manifests: ManifestCache,
    manager: DownloadManager,
    repository: Repository,
    subjects: Iterable[Digest],
    credentials: Credentials,
) -> list[Digest]:
    """Prepare the signatures of the manifests ``subjects`` for an outage, or that there are none.

    Returns the signatures' blobs. It raises nothing, because most clients need no signature.
    """
    blobs: list[BlobRef] = []
    if not manifests.authorizations.max_stale_s:
        return []
    try:
        for subject in subjects:
            blobs += await _signature_blobs(manifests, repository, subject, credentials)
        for blob in blobs:
            await manager.fetch(blob, credentials)
    except EagleError as error:
        log.info("%s: its signatures may be missing in an outage: %s", repository, error)
    await manifests.authorizations.renew(blobs, credentials)
    return [blob.digest for blob in blobs]


async def _signature_blobs(
    manifests: ManifestCache, repository: Repository, subject: Digest, credentials: Credentials
) -> list[BlobRef]:
    """HEAD comes first: most images have no signature, and pull limits count only GETs."""
    tag = Tag(f"sha256-{digest_hex(subject)}.sig")
    head = ManifestQuery(repository, tag, "HEAD", MANIFESTS, credentials)
    try:
        await manifests.get(head)
    except Denied as error:
        if error.status == 404:
            return []
        raise
    manifest = await manifests.get(replace(head, method="GET"))
    blobs = manifest_content(manifest.body).blobs
    if sum(blob.size for blob in blobs) > _MAX_BYTES:
        return []
    return [BlobRef(repository, blob.digest) for blob in blobs]
