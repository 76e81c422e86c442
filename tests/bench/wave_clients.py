"""The clients of a wave's nodes: plain HTTP, or containerd with its content store."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import aiohttp

from tests.support import http
from tests.support.clients import Route
from tests.support.clients.containerd import Containerd, containerd
from tests.support.images import Image
from tests.support.process import CommandFailed

REGISTRY = "origin.test"
REPOSITORY = "wave/image"
REFERENCE = f"{REGISTRY}/{REPOSITORY}:latest"


class PullFailed(Exception):
    """A client did not get the image, or not the right bytes."""


class Client(Protocol):
    """Pulls the image once."""

    async def pull(self) -> float | None:
        """Pull all layers or raise `PullFailed`. Return the time of the first byte, if known."""
        ...

    async def verify(self) -> None:
        """Verify the stored content outside the timing, or raise `PullFailed`."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """Where a client runs, and what it pulls from."""

    directory: Path
    """For the client's files; made when needed."""
    namespace: str
    address: str
    """``host:port`` of a node's proxy, or of the origin."""


@asynccontextmanager
async def client(runtime: str, image: Image, place: Place) -> AsyncIterator[Client]:
    """``http`` or ``containerd``, with nothing pulled yet."""
    if runtime == "http":
        yield HttpClient(image, place)
        return
    route = Route(name=REGISTRY, mirror=place.address)
    async with containerd(place.directory, route, namespace=place.namespace) as running:
        yield ContainerdClient(running, image)


class HttpClient:
    """Fetches all layers at once by digest and hashes them as they come."""

    def __init__(self, image: Image, place: Place) -> None:
        self._digests = [layer.digest for layer in image.layers]
        self._base = f"http://{place.address}/v2/{REPOSITORY}/blobs"
        self._namespace = place.namespace

    async def pull(self) -> float:
        """All layers, with the right digests."""
        fetches = [asyncio.ensure_future(self._fetch(each)) for each in self._digests]
        try:
            return min(await asyncio.gather(*fetches))
        except (aiohttp.ClientError, TimeoutError, http.BadAnswer, OSError) as error:
            raise PullFailed(f"{type(error).__name__}: {error}") from None
        finally:
            for fetch in fetches:
                fetch.cancel()

    async def verify(self) -> None:
        """Do nothing: the pull verified the digests and stored no content."""

    async def _fetch(self, digest: str) -> float:
        hasher, url, first_byte = hashlib.sha256(), f"{self._base}/{digest}", 0.0
        async with http.client(namespace=self._namespace) as session, session.get(url) as answer:
            if answer.status != 200:
                raise http.BadAnswer(f"{url}: {answer.status}: {await answer.text()}")
            async for chunk in answer.content.iter_any():
                first_byte = first_byte or time.monotonic()
                hasher.update(chunk)
        if f"sha256:{hasher.hexdigest()}" != digest:
            raise http.BadAnswer(f"{url}: wrong digest")
        return first_byte


class ContainerdClient:
    """Pulls manifest, config and layers by tag into containerd's content store."""

    def __init__(self, running: Containerd, image: Image) -> None:
        self._containerd = running
        self._digests = {image.digest, *(blob.digest for blob in image.blobs)}

    async def pull(self) -> None:
        """The whole image, not unpacked; containerd checks the digests that it commits."""
        try:
            await self._containerd.fetch(REFERENCE, timeout=3600)
        except CommandFailed as error:
            lines = str(error).splitlines()
            raise PullFailed(f"containerd: {lines[-1] if lines else error}") from None

    async def verify(self) -> None:
        """Hash the content store's files: the manifest, the config and each layer are there."""
        missing = self._digests - await asyncio.to_thread(self._containerd.stored)
        if missing:
            raise PullFailed(f"not in containerd's content store: {', '.join(sorted(missing))}")
