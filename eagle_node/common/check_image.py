"""A tiny image that only a node serves. Pulling it proves that a runtime uses the mirror.

Its repository is reserved in every registry. Each tag is a different image (one empty layer and a
config that contains the tag), so a runtime cannot answer from its own cache.
"""

from __future__ import annotations

import gzip
import platform
import re

from msgspec import Struct, json

from eagle_node.common.values import Digest, digest_of

REPOSITORY = "eagle-node/mirror-check"
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
PLACEHOLDER_REGISTRY = "mirror-check.eagle-node.invalid"
"""A registry that cannot exist (RFC 6761 6.4), for runtimes that mirror all registries."""

CHECK_AGENT = "eagle-node-check"
"""The ``User-Agent`` with which a check asks the node for other images. That is no pull."""

_EMPTY_TAR = bytes(1024)
"""The end-of-archive mark (POSIX pax): two blocks of zeros."""
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "i686": "386"}
"""Go's names (OCI image-spec, config.md) for the kernel's, where they differ."""


class CheckImage(Struct, frozen=True, kw_only=True):
    """One tag's image."""

    manifest: bytes
    config: bytes
    layer: bytes

    @property
    def blobs(self) -> dict[Digest, bytes]:
        """Config and layer by digest."""
        return {digest_of(self.config): self.config, digest_of(self.layer): self.layer}


def is_check_repository(name: str) -> bool:
    """Whether ``name`` is `REPOSITORY`. podman puts the path of a ``location`` before it."""
    return f"/{name}".endswith(f"/{REPOSITORY}")


def is_check_tag(tag: str) -> bool:
    """Whether ``tag`` is ``check-`` followed by 16 hex digits."""
    return bool(re.fullmatch("check-[0-9a-f]{16}", tag))


def check_image(tag: str) -> CheckImage:
    """The image of a tag, for this machine's architecture."""
    machine = platform.machine()
    layer = gzip.compress(_EMPTY_TAR, mtime=0)
    config = json.encode(
        {
            "architecture": _ARCHITECTURES.get(machine, machine),
            "os": "linux",
            "created": "1970-01-01T00:00:00Z",
            "config": {"Labels": {"eagle-node.check": tag}},
            "rootfs": {"type": "layers", "diff_ids": [digest_of(_EMPTY_TAR)]},
        }
    )
    manifest = json.encode(
        {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": _descriptor("application/vnd.oci.image.config.v1+json", config),
            "layers": [_descriptor("application/vnd.oci.image.layer.v1.tar+gzip", layer)],
        }
    )
    return CheckImage(manifest=manifest, config=config, layer=layer)


def _descriptor(media_type: str, content: bytes) -> dict[str, object]:
    return {"mediaType": media_type, "digest": digest_of(content), "size": len(content)}
