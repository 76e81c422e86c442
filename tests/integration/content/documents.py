"""Manifests of every kind, with arbitrary blobs."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from typing import Any

from eagle_node.common.values import digest_of
from eagle_node.registry.responses import DOCKER_MANIFEST, OCI_MANIFEST
from tests.support.registry import Registry
from tests.support.upload import upload_blob, upload_manifest

OCI_CONFIG = "application/vnd.oci.image.config.v1+json"
OCI_LAYER = "application/vnd.oci.image.layer.v1.tar"
DOCKER_CONFIG = "application/vnd.docker.container.image.v1+json"
DOCKER_LAYER = "application/vnd.docker.image.rootfs.diff.tar"
SIGNATURE = "application/vnd.example.signature"
EMPTY = b"{}"
"""The content of ``application/vnd.oci.empty.v1+json`` (OCI image-spec, manifest.md)."""
MAGIC = {"gzip": b"\x1f\x8b\x08\x00", "zstd": b"\x28\xb5\x2f\xfd"}


def descriptor(media_type: str, content: bytes, **fields: Any) -> dict[str, Any]:
    """The descriptor of ``content``."""
    named = {"mediaType": media_type, "digest": digest_of(content), "size": len(content)}
    return named | fields


@dataclass(frozen=True, slots=True)
class Document:
    """A manifest as bytes, and the blobs that it names."""

    media_type: str
    body: bytes
    blobs: tuple[bytes, ...] = ()

    async def push(self, registry: Registry, repository: str, tag: str = "") -> None:
        """Blobs, then the manifest under ``tag`` (default: its digest)."""
        for blob in self.blobs:
            await upload_blob(registry, repository, blob)
        await upload_manifest(registry, repository, self.body, self.media_type, tag)


def image(
    seed: str, *, docker: bool = False, compression: str = "gzip", architecture: str = "amd64"
) -> Document:
    """An image of one layer; gzip or zstd by its first bytes and its media type."""
    layer = MAGIC[compression] + random.Random(seed).randbytes(300_000)
    config = json.dumps({"architecture": architecture, "os": "linux", "seed": seed}).encode()
    if docker:
        kind = f"{DOCKER_LAYER}.{compression}"
        return _manifest(DOCKER_MANIFEST, (DOCKER_CONFIG, config), (kind, layer))
    return _manifest(OCI_MANIFEST, (OCI_CONFIG, config), (f"{OCI_LAYER}+{compression}", layer))


def artifact(kind: str, config_type: str, *layers: tuple[str, bytes], **fields: Any) -> Document:
    """A manifest that is no image: Helm's charts, what ORAS pushes, in-toto statements."""
    fields["annotations"] = {"org.opencontainers.image.title": kind}
    return _manifest(OCI_MANIFEST, (config_type, EMPTY), *layers, artifactType=kind, **fields)


def referring(subject: Document, content: bytes) -> Document:
    """A signature, by its ``subject`` field."""
    config_type, named = "application/vnd.oci.empty.v1+json", descriptor(OCI_MANIFEST, subject.body)
    return artifact(SIGNATURE, config_type, (SIGNATURE, content), subject=named)


def index(media_type: str, *entries: dict[str, Any]) -> Document:
    """An index or a manifest list."""
    document = {"schemaVersion": 2, "mediaType": media_type, "manifests": list(entries)}
    return Document(media_type=media_type, body=json.dumps(document, indent=3).encode())


def entry(document: Document, architecture: str, **fields: Any) -> dict[str, Any]:
    """What an index holds of a manifest."""
    platform = {"os": "unknown" if architecture == "unknown" else "linux"}
    platform["architecture"] = architecture
    return descriptor(document.media_type, document.body, platform=platform, **fields)


def _manifest(media_type: str, *blobs: tuple[str, bytes], **fields: Any) -> Document:
    """A manifest of a config and layers, each given by media type and content."""
    config, *layers = (descriptor(*blob) for blob in blobs)
    document = {"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": layers}
    body = json.dumps(document | fields, indent=1).encode()
    return Document(media_type, body, tuple(content for _, content in blobs))
