"""An image at a scripted origin, and pulls of it by plain HTTP."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence

from tests.support import KIB, http
from tests.support.images import MANIFEST_TYPE
from tests.support.node import Node
from tests.support.origin import Origin
from tests.support.pulls import manifest_url, pull_blob


class ScriptedImage:
    """A manifest under a tag, and its blobs. By default one is a torrent and one is inline."""

    def __init__(self, origin: Origin, tag: str, sizes: Sequence[int] = (400 * KIB, 3 * KIB)):
        self.tag = tag
        self.blobs = [origin.add_random(size, seed=f"{tag}-{n}") for n, size in enumerate(sizes)]
        layers = [
            {"mediaType": "layer", "digest": blob, "size": size}
            for blob, size in zip(self.blobs, sizes, strict=True)
        ]
        body = json.dumps({"mediaType": MANIFEST_TYPE, "layers": layers}).encode()
        self.digest = origin.add_manifest(tag, body)
        origin.add_manifest(self.digest, body)
        self.names = [tag, self.digest, *self.blobs]
        """All references that the origin may be asked for."""

    async def manifest(
        self, node: Node, reference: str, headers: Mapping[str, str] | None = None
    ) -> http.Download:
        """Fetch the manifest through a node and verify its digest."""
        url = manifest_url(node, reference)
        return await http.download(url, digest=self.digest, headers=headers)

    async def pull(self, node: Node) -> list[str | None]:
        """Pull by tag, by digest, then the blobs. Return both manifests' ``Warning`` headers."""
        manifests = [await self.manifest(node, each) for each in (self.tag, self.digest)]
        await asyncio.gather(*(pull_blob(node, blob) for blob in self.blobs))
        return [each.headers.get("Warning") for each in manifests]
