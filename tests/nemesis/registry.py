"""A registry whose images are made on demand. Those below ``private/`` need a password."""

from __future__ import annotations

import asyncio
import base64
import json
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from aiohttp import web

from eagle_node.common.values import Digest
from tests.nemesis.periods import Periods
from tests.support import KIB, MIB, http
from tests.support.images import CONFIG_TYPE, LAYER_TYPE, MANIFEST_TYPE
from tests.support.netns import Host
from tests.support.origin import Behaviour, Origin

USER = "reader:harmless"
LOGIN = {"Authorization": f"Basic {base64.b64encode(USER.encode()).decode()}"}
RATE = 2_000_000
"""Bytes/s of one connection, so that faults strike in the middle of downloads."""
_LAYER_SIZES = ((100, 30 * KIB), (100 * KIB, 900 * KIB), (MIB, 6 * MIB))


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """A tagged image."""

    repository: str
    tag: str
    digest: Digest
    config: Digest
    base: Digest
    """A layer that other images have too."""
    layers: tuple[Digest, ...]
    """Its own layers, the largest last."""

    @property
    def is_private(self) -> bool:
        """Whether it needs `LOGIN`."""
        return self.repository.startswith("private/")

    def __str__(self) -> str:
        return f"{self.repository}:{self.tag}"


class Registry(Origin):
    """An origin that counts its bytes. Faults change its attributes."""

    def __init__(self, host: Host, seed: int) -> None:
        super().__init__()
        self.machine = host
        self.images: list[Image] = []
        self.outages = Periods()
        """When a direct pull would fail."""
        self.delay_s = 0.0
        """The wait before each answer."""
        self.is_failing = False
        """Whether it answers 503."""
        self._random = random.Random(f"images {seed}")
        self._bases = [self._add_blob(2 * MIB) for _ in range(3)]

    def add_image(self) -> Image:
        """A new image: a shared layer, and a small, a medium and a large one."""
        draw = self._random
        config = self.add(json.dumps({"config": {"Cmd": [draw.randbytes(8).hex()]}}).encode())
        base = draw.choice(self._bases)
        layers = tuple(self._add_blob(draw.randint(*sizes)) for sizes in _LAYER_SIZES)
        document = {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self._descriptor(CONFIG_TYPE, config),
            "layers": [self._descriptor(LAYER_TYPE, each) for each in (base, *layers)],
        }
        manifest = json.dumps(document).encode()
        tag = f"v{len(self.images)}"
        digest = self.add_manifest(tag, manifest)
        self.add_manifest(digest, manifest)
        for reference in (tag, digest):
            self.always(reference, Behaviour(headers={"Docker-Content-Digest": digest}))
        repository = f"{draw.choice(('public', 'private'))}/app{draw.randrange(4)}"
        image = Image(
            repository=repository, tag=tag, digest=digest, config=config, base=base, layers=layers
        )
        self.images.append(image)
        return image

    def copies(self, *images: Image) -> float:
        """The bytes that it has sent of the images' own layers, to the size of those."""
        pulled = [each for image in images for each in image.layers if self.sent(each)]
        return sum(map(self.sent, pulled)) / max(1, sum(len(self.content(e)) for e in pulled))

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Answer one request, as the current faults say."""
        await asyncio.sleep(self.delay_s)
        if self.is_failing:
            return web.Response(status=503)
        is_allowed = request.headers.get("Authorization") == LOGIN["Authorization"]
        if request.path.startswith("/v2/private/") and not is_allowed:
            errors = {"errors": [{"code": "UNAUTHORIZED", "message": "log in"}]}
            challenge = {"WWW-Authenticate": 'Basic realm="nemesis"'}
            return web.json_response(errors, status=401, headers=challenge)
        return await super().serve(request)

    def _add_blob(self, size: int) -> Digest:
        digest = self.add(self._random.randbytes(size))
        self.always(digest, Behaviour(rate=RATE))
        return digest

    def _descriptor(self, media_type: str, digest: Digest) -> dict[str, object]:
        return {"mediaType": media_type, "digest": digest, "size": len(self.content(digest))}


@asynccontextmanager
async def registry_on(host: Host, seed: int) -> AsyncIterator[Registry]:
    """A running registry without images."""
    registry = Registry(host, seed)
    route = web.route("*", "/{path:.*}", registry.serve)
    async with http.web_server(route, namespace=host.namespace) as url:
        registry.url = url.replace("127.0.0.1", host.address)
        yield registry
