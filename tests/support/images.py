"""Images made of this system's own files: real content, the same bytes on every run here."""

from __future__ import annotations

import hashlib
import json
import platform
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.layers import Layer, system_files, write_layer, write_random_layer
from tests.support.process import run
from tests.support.registry import Registry

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"
PLAIN_LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Maps kernel architecture names to Go's (OCI image-spec, config.md)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Descriptor:
    """A blob or manifest of an image (OCI image-spec, descriptor.md)."""

    media_type: str
    digest: str
    size: int

    def to_json(self) -> dict[str, Any]:
        """The descriptor as manifests hold it."""
        return {"mediaType": self.media_type, "digest": self.digest, "size": self.size}


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """An image in an OCI layout, where it is named ``image``."""

    layout: Path
    manifest: Descriptor
    config: Descriptor
    layers: tuple[Descriptor, ...]

    @property
    def digest(self) -> str:
        """The manifest's digest."""
        return self.manifest.digest

    @property
    def source(self) -> str:
        """Its name for skopeo."""
        return f"oci:{self.layout}:image"

    @property
    def blobs(self) -> tuple[Descriptor, ...]:
        """Config and layers: what a pull fetches from ``/blobs/``."""
        return (self.config, *self.layers)

    @property
    def size(self) -> int:
        """Bytes of all blobs."""
        return sum(blob.size for blob in self.blobs)

    def content(self, blob: Descriptor) -> Path:
        """The file that holds a blob's bytes."""
        return _blobs(self.layout) / blob.digest.removeprefix("sha256:")


def files_image(
    layout: Path,
    layer_sizes: Sequence[int],
    *,
    seed: str = "a",
    compression: int = 1,
    cuts_files: bool = False,
) -> Image:
    """An image whose layers are at least ``layer_sizes`` bytes long, compressed, and little more.

    Layers differ from each other and from those of another ``seed``. ``compression`` is gzip's
    level; 0 stores, which is quick. With ``cuts_files`` no layer exceeds its size by a whole file.
    """
    _blobs(layout).mkdir(parents=True, exist_ok=True)
    files = system_files()
    layers = [
        write_layer(
            _blobs(layout),
            ((f"opt/{seed}/{number}{path}", path) for path in files),
            size=size,
            compression=compression,
            cuts_files=cuts_files,
        )
        for number, size in enumerate(layer_sizes)
    ]
    return _write_image(layout, layers)


def random_image(layout: Path, layer_sizes: Sequence[int], *, seed: str = "a") -> Image:
    """An image whose layers have exactly these sizes, whole tar blocks, and do not compress."""
    _blobs(layout).mkdir(parents=True, exist_ok=True)
    layers = [
        write_random_layer(_blobs(layout), size=size, seed=f"{seed}-{number}")
        for number, size in enumerate(layer_sizes)
    ]
    return _write_image(layout, layers)


def many_layers_image(
    layout: Path, *, count: int = 14, size: int = 4 << 20, seed: str = "many"
) -> Image:
    """An image of ``count`` layers from tiny to large, about ``size`` bytes together.

    Clients that unpack it copy all lower layers for each: that takes much longer than the pull.
    """
    weights = [1 + number * number % 17 for number in range(count)]
    sizes = [size * weight // sum(weights) for weight in weights]
    return files_image(layout, sizes, seed=seed)


def runnable_image(
    layout: Path, command: Sequence[str] = ("/bin/true",), *, padding: int = 0, seed: str = "a"
) -> Image:
    """An image whose command runs: a layer with the program and its shared libraries.

    With ``padding``, a second layer has so many random bytes, whole tar blocks.
    """
    _blobs(layout).mkdir(parents=True, exist_ok=True)
    listed = subprocess.run(["ldd", command[0]], capture_output=True, text=True, check=True)
    names = [command[0], *re.findall(r"(/\S+) \(0x", listed.stdout)]
    layers = [write_layer(_blobs(layout), [(name, Path(name)) for name in names])]
    if padding:
        layers.append(write_random_layer(_blobs(layout), size=padding, seed=seed))
    return _write_image(layout, layers, command=command)


async def push(image: Image, registry: Registry, repository: str, tag: str = "latest") -> str:
    """Push with skopeo and return the reference, ``host:port/repository:tag``; digests stay."""
    reference = f"{registry.address}/{repository}:{tag}"
    login = ["--dest-creds", registry.auth.login] if registry.auth else []
    await copy_image(image.source, f"docker://{reference}", *login, namespace=registry.namespace)
    return reference


async def copy_image(source: str, target: str, *flags: str, **options: Any) -> None:
    """``skopeo copy`` that keeps digests and trusts any server; `run` has the options."""
    insecure = ["--insecure-policy", "--src-tls-verify=false", "--dest-tls-verify=false"]
    argv = ["skopeo", "copy", "--quiet", "--preserve-digests", *insecure, *flags, source, target]
    await run(argv, timeout=300, **options)


def _write_image(
    layout: Path, layers: Sequence[Layer], *, command: Sequence[str] = ("/bin/true",)
) -> Image:
    """Config, manifest and index over ``layers`` that are in the layout already."""
    settings = {
        "architecture": ARCHITECTURES[platform.machine()],
        "os": "linux",
        "created": "1970-01-01T00:00:00Z",
        "config": {"Cmd": list(command)},
        "rootfs": {"type": "layers", "diff_ids": [layer.diff_id for layer in layers]},
    }
    config = _write_json(layout, CONFIG_TYPE, settings)
    descriptors = tuple(
        Descriptor(media_type=_layer_type(layer), digest=layer.digest, size=layer.size)
        for layer in layers
    )
    document = {"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config.to_json()}
    document["layers"] = [layer.to_json() for layer in descriptors]
    manifest = _write_json(layout, MANIFEST_TYPE, document)
    named = {**manifest.to_json(), "annotations": {"org.opencontainers.image.ref.name": "image"}}
    (layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [named]}))
    (layout / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))
    return Image(layout=layout, manifest=manifest, config=config, layers=descriptors)


def _layer_type(layer: Layer) -> str:
    return PLAIN_LAYER_TYPE if layer.digest == layer.diff_id else LAYER_TYPE


def _write_json(layout: Path, media_type: str, document: dict[str, Any]) -> Descriptor:
    content = json.dumps(document, separators=(",", ":")).encode()
    digest = hashlib.sha256(content).hexdigest()
    (_blobs(layout) / digest).write_bytes(content)
    return Descriptor(media_type=media_type, digest=f"sha256:{digest}", size=len(content))


def _blobs(layout: Path) -> Path:
    return layout / "blobs" / "sha256"
