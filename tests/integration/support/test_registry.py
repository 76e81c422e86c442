"""The registry of the tests asks for what it is told to ask for, and accounts for what it sent."""

from __future__ import annotations

from pathlib import Path

from tests.support import http
from tests.support.images import files_image, push
from tests.support.registry import docker_registry

MIB = 1 << 20


async def test_registry_counts_partial_answers(tmp_path: Path) -> None:
    """Ranges count as requests of the blob, with the bytes that they sent."""
    image = files_image(tmp_path / "image", [MIB])
    blob = image.layers[0]
    async with docker_registry(tmp_path / "registry") as registry:
        await push(image, registry, "app")
        url = f"{registry.url}/v2/app/blobs/{blob.digest}"
        part = await http.download(url, headers={"Range": "bytes=0-99"}, status=206)
        whole = await http.download(url, digest=blob.digest)
        assert (part.bytes, whole.bytes) == (100, blob.size)
        assert await registry.blob_requests() == {blob.digest: 2}
        assert await registry.blob_bytes() == {blob.digest: blob.size + 100}
