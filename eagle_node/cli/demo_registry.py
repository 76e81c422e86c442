"""A small registry (OCI distribution-spec, "Pulling") with one image of random bytes."""

from __future__ import annotations

import asyncio
import hashlib
import json
import tarfile
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from aiohttp import web

from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest, digest_of

REPOSITORY = "demo/image"
TAG = "latest"
_MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
_CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
_LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"
_SHARES = (0.45, 0.25, 0.15, 0.1, 0.05)
"""The size of each layer, as a fraction of the image."""


class DemoRegistry:
    """Writes an image of about ``size`` bytes into ``directory``, and serves it.

    ``shares`` are the sizes of its layers. With a ``rate``, it sends so many bytes/s in all.
    """

    def __init__(
        self, directory: Path, size: int, *, shares: Sequence[float] = _SHARES, rate: int = 0
    ) -> None:
        self._limit = RateLimit(rate)
        self._paths: dict[str, Path] = {}
        self.sizes: dict[Digest, int] = {}
        """Bytes of each layer and of the config."""
        self.sent: Counter[Digest] = Counter()
        """Bytes of each blob that were requested."""
        layers = [
            self._add(_write_layer(directory / f"layer-{number}", int(size * share)), _LAYER_TYPE)
            for number, share in enumerate(shares)
        ]
        rootfs = {"type": "layers", "diff_ids": list(self.sizes)}  # the layers are not compressed
        config = {"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs}
        (directory / "config").write_text(json.dumps(config))
        blobs = {"config": self._add(directory / "config", _CONFIG_TYPE), "layers": layers}
        self._manifest = json.dumps({"schemaVersion": 2, "mediaType": _MANIFEST_TYPE, **blobs})
        self.digest = digest_of(self._manifest.encode())
        self.size = sum(self.sizes.values())

    def _add(self, path: Path, media_type: str) -> dict[str, object]:
        """Add a blob. Returns its descriptor (OCI image-spec, descriptor.md)."""
        with path.open("rb") as file:
            digest = Digest("sha256:" + hashlib.file_digest(file, "sha256").hexdigest())
        self._paths[digest] = path
        self.sizes[digest] = path.stat().st_size
        return {"mediaType": media_type, "digest": digest, "size": self.sizes[digest]}

    @asynccontextmanager
    async def served(self) -> AsyncIterator[str]:
        """Serve on a free port of loopback while the block lasts. Yields the base URL."""
        app = web.Application()
        app.router.add_get("/v2/", self._ping)
        app.router.add_get(f"/v2/{REPOSITORY}/manifests/{{reference}}", self._get_manifest)
        app.router.add_get(f"/v2/{REPOSITORY}/blobs/{{digest}}", self._get_blob)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()

    async def _ping(self, _: web.Request) -> web.Response:
        return web.json_response({})

    async def _get_manifest(self, request: web.Request) -> web.Response:
        if request.match_info["reference"] not in (TAG, self.digest):
            return _unknown("MANIFEST_UNKNOWN")
        headers = {"Content-Type": _MANIFEST_TYPE, "Docker-Content-Digest": self.digest}
        return web.Response(body=self._manifest.encode(), headers=headers)

    async def _get_blob(self, request: web.Request) -> web.StreamResponse:
        digest = Digest(request.match_info["digest"])
        if (size := self.sizes.get(digest)) is None:
            return _unknown("BLOB_UNKNOWN")
        if request.method == "GET" and self._limit.rate:
            return await self._send_slowly(request, digest)
        if request.method == "GET":
            self.sent[digest] += len(range(size)[request.http_range])
        return web.FileResponse(self._paths[digest], headers={"Docker-Content-Digest": digest})

    async def _send_slowly(self, request: web.Request, digest: Digest) -> web.StreamResponse:
        size = self.sizes[digest]
        wanted = range(size)[request.http_range]
        response = web.StreamResponse(headers={"Docker-Content-Digest": digest})
        response.content_length = len(wanted)
        if "Range" in request.headers:
            response.set_status(206)
            response.headers["Content-Range"] = f"bytes {wanted.start}-{wanted.stop - 1}/{size}"
        step = self._limit.step(size)
        with suppress(ConnectionError), self._paths[digest].open("rb") as file:
            await response.prepare(request)
            file.seek(wanted.start)
            for start in wanted[::step]:
                data = await asyncio.to_thread(file.read, min(step, wanted.stop - start))
                await self._limit.take(len(data))
                await response.write(data)
                self.sent[digest] += len(data)
        return response


def _write_layer(path: Path, size: int) -> Path:
    """Write a tar with one file."""
    entry = tarfile.TarInfo(f"demo/{path.name}")
    entry.size = size
    with tarfile.open(path, "w") as tar, Path("/dev/urandom").open("rb") as content:
        tar.addfile(entry, content)
    return path


def _unknown(code: str) -> web.Response:
    error = {"code": code, "message": "this registry holds one image only"}
    return web.json_response({"errors": [error]}, status=404)
