"""A small registry (OCI distribution-spec, "Pulling") with one image of random bytes."""

from __future__ import annotations

import asyncio
import hashlib
import json
import tarfile
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web
from msgspec import Struct

from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.ranges import Unsatisfiable, resolve_range
from eagle_node.common.values import Digest, digest_of

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"
SHARES = (0.45, 0.25, 0.15, 0.1, 0.05)
"""The size of each layer, as a fraction of the image."""


class Blob(Struct, frozen=True, kw_only=True):
    """A layer or config, as a file."""

    media_type: str
    digest: Digest
    size: int
    path: Path

    @property
    def descriptor(self) -> dict[str, Any]:
        """OCI image-spec, descriptor.md."""
        return {"mediaType": self.media_type, "digest": self.digest, "size": self.size}


class DemoImage(Struct, frozen=True, kw_only=True):
    """A manifest and the blobs that it names."""

    manifest: bytes
    blobs: tuple[Blob, ...]
    """The config, then the layers."""

    @property
    def digest(self) -> Digest:
        return digest_of(self.manifest)

    @property
    def size(self) -> int:
        """Bytes of all blobs."""
        return sum(blob.size for blob in self.blobs)


def build_image(directory: Path, size: int) -> DemoImage:
    """An image of about ``size`` random bytes, its blobs in ``directory``."""
    layers = [
        _write_layer(directory / f"layer-{number}", int(size * share))
        for number, share in enumerate(SHARES)
    ]
    config = _write_config(directory / "config", [layer.digest for layer in layers])
    manifest = {
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": config.descriptor,
        "layers": [layer.descriptor for layer in layers],
    }
    return DemoImage(manifest=_encoded(manifest), blobs=(config, *layers))


def _write_layer(path: Path, size: int) -> Blob:
    """A tar with one file."""
    entry = tarfile.TarInfo(f"demo/{path.name}")
    entry.size, entry.mode = size, 0o644
    with tarfile.open(path, "w") as tar, Path("/dev/urandom").open("rb") as content:
        tar.addfile(entry, content)
    return _blob(path, LAYER_TYPE)


def _write_config(path: Path, diff_ids: Sequence[Digest]) -> Blob:
    """``diff_ids`` are those of the layers: as they are not compressed, their own digests."""
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {},
        "rootfs": {"type": "layers", "diff_ids": list(diff_ids)},
    }
    path.write_bytes(_encoded(config))
    return _blob(path, CONFIG_TYPE)


def _blob(path: Path, media_type: str) -> Blob:
    with path.open("rb") as file:
        digest = Digest("sha256:" + hashlib.file_digest(file, "sha256").hexdigest())
    return Blob(media_type=media_type, digest=digest, size=path.stat().st_size, path=path)


def _encoded(document: object) -> bytes:
    return json.dumps(document, indent=1).encode()


REPOSITORY = "demo/image"
TAG = "latest"
_CHUNK = 256 * 1024


class DemoRegistry:
    """Serves ``image`` as ``demo/image:latest``."""

    def __init__(self, image: DemoImage) -> None:
        self._image = image
        self._blobs = {blob.digest: blob for blob in image.blobs}
        self.address = Address("127.0.0.1", 0)
        """Where it listens, while it is served."""
        self.sent: Counter[Digest] = Counter()
        """Bytes sent of each blob."""

    @property
    def url(self) -> str:
        return f"http://{self.address}"

    @asynccontextmanager
    async def served(self) -> AsyncIterator[None]:
        """Serve on a free port of loopback while the block lasts."""
        app = web.Application()
        app.router.add_get("/v2/", self._ping)
        app.router.add_get(f"/v2/{REPOSITORY}/manifests/{{reference}}", self._manifest)
        app.router.add_get(f"/v2/{REPOSITORY}/blobs/{{digest}}", self._blob)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        await runner.setup()
        try:
            listener = listen_tcp(self.address, flag="a free port")
            self.address = bound_address(listener)
            await web.SockSite(runner, listener).start()
            yield
        finally:
            await runner.cleanup()

    async def _ping(self, _: web.Request) -> web.Response:
        return web.json_response({})

    async def _manifest(self, request: web.Request) -> web.Response:
        if request.match_info["reference"] not in (TAG, self._image.digest):
            return _unknown("MANIFEST_UNKNOWN", "this registry holds one image only")
        headers = {"Content-Type": MANIFEST_TYPE, "Docker-Content-Digest": self._image.digest}
        return web.Response(body=self._image.manifest, headers=headers)

    async def _blob(self, request: web.Request) -> web.StreamResponse:
        blob = self._blobs.get(Digest(request.match_info["digest"]))
        if blob is None:
            return _unknown("BLOB_UNKNOWN", "this registry holds one image only")
        try:
            part = resolve_range(request.headers.get("Range"), blob.size)
        except Unsatisfiable:
            return web.Response(status=416, headers={"Content-Range": f"bytes */{blob.size}"})
        start, stop = (part.start, part.stop) if part else (0, blob.size)
        headers = {
            "Content-Type": "application/octet-stream",
            "Content-Length": str(stop - start),
            "Accept-Ranges": "bytes",
            "Docker-Content-Digest": blob.digest,
        }
        if part:
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{blob.size}"
        response = web.StreamResponse(status=206 if part else 200, headers=headers)
        await response.prepare(request)
        if request.method != "HEAD":
            await self._send(response, blob, start, stop)
        return response

    async def _send(self, response: web.StreamResponse, blob: Blob, start: int, stop: int) -> None:
        with blob.path.open("rb") as file:
            file.seek(start)
            while start < stop:
                chunk = await asyncio.to_thread(file.read, min(_CHUNK, stop - start))
                await response.write(chunk)
                self.sent[blob.digest] += len(chunk)
                start += len(chunk)


def _unknown(code: str, message: str) -> web.Response:
    return web.json_response({"errors": [{"code": code, "message": message}]}, status=404)
