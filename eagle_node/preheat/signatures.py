"""Caches the signatures of an image that is preheated or kept.

With ``use-sigstore-attachments``, podman and CRI-O read the tag ``sha256-….sig`` at each pull. They
fail if they get neither its manifest nor a 404 (containers-registries.d(5)).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress

from msgspec.structs import replace

from eagle_node.common import clock
from eagle_node.common.errors import Denied, EagleError
from eagle_node.common.values import Digest, digest_hex
from eagle_node.download.manager import DownloadManager
from eagle_node.peer.health import MAX_SILENCE_S
from eagle_node.registry.authorization import DENIAL_STATUSES, ManifestQuery
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.images import manifest_content, resolve_as_runtime
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import BlobRef, ImageReference, Repository, Tag
from eagle_node.registry.responses import MANIFESTS

log = logging.getLogger(__name__)
_MAX_BYTES = 4 << 20
"""For the blobs of one manifest's signatures together. podman reads none that is larger."""


async def cache_signatures(
    manifests: ManifestCache,
    manager: DownloadManager,
    image: ImageReference,
    subjects: Iterable[Digest],
    credentials: Credentials,
) -> list[Digest]:
    """Prepare the signatures of the manifests ``subjects`` for an outage, or that there are none.

    Returns the signatures' blobs. It raises nothing, because most clients need no signature.
    The caller renews the permissions for the image's blobs afterwards.
    """
    blobs: list[BlobRef] = []
    if not manifests.authorizations.max_stale_s:
        return []
    try:
        async with clock.timeout(MAX_SILENCE_S):
            for subject in subjects:
                blobs += await _signature_blobs(
                    manifests, manager, image.repository, subject, credentials
                )
            for blob in blobs:
                await manager.fetch(blob, credentials)
            await manifests.authorizations.renew(blobs, credentials)
    except (EagleError, TimeoutError) as error:
        why = str(error) or f"they have not arrived within {MAX_SILENCE_S:g} s"
        log.info("%s: its signatures may be missing in an outage: %s", image, why)
        if isinstance(error, Denied) and error.status in DENIAL_STATUSES:
            with suppress(EagleError):  # the denial has revoked the image's permissions too
                await resolve_as_runtime(manifests, image, credentials, no_cache=True)
    return [blob.digest for blob in blobs]


async def _signature_blobs(
    manifests: ManifestCache,
    manager: DownloadManager,
    repository: Repository,
    subject: Digest,
    credentials: Credentials,
) -> list[BlobRef]:
    """HEAD comes first: most images have no signature, and pull limits count only GETs."""
    tag = Tag(f"sha256-{digest_hex(subject)}.sig")
    head = ManifestQuery(repository, tag, "HEAD", MANIFESTS, credentials)
    try:
        await manifests.or_absent(head, manifests.get(head))
    except Denied as error:
        if error.status == 404:
            return []
        raise
    manifest = await manifests.get(replace(head, method="GET"))
    blobs = []
    total_bytes = 0
    for named in manifest_content(manifest.body).blobs:
        blob = BlobRef(repository, named.digest)
        size = await _real_size(manager, blob, credentials)
        total_bytes += named.size if size is None else size
        if total_bytes > _MAX_BYTES:
            return []
        blobs.append(blob)
    return blobs


async def _real_size(
    manager: DownloadManager, blob: BlobRef, credentials: Credentials
) -> int | None:
    """The size in the cache, else at the registry. Whoever pushes a manifest can name any size."""
    if blob.digest in manager.cache:
        return manager.cache.size(blob.digest)
    return await manager.size(blob, credentials)
