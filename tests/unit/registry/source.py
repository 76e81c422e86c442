"""A scripted registry behind the caches, with a settable clock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from msgspec.structs import replace

from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
)
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest

ALICE, BOB = ClientCredentials("Basic a"), ClientCredentials("Basic b")
DOWN = Unavailable("down")
MANIFEST = Manifest(digest=digest_of(b"{}"), media_type="a/b", size=2, body=b"{}")
CONFIG = Config(authorization_ttl=300.0, denial_ttl=10.0, stale_if_error=3600.0)


def denied(status: int) -> Denied:
    return Denied(f"answered {status}", status=status, code="X", challenge="Basic", retry_after_s=1)


async def outcome(result: Awaitable[BlobPermission | Manifest]) -> str | int:
    """``fresh``, ``stale``, ``down``, or the status of a denial."""
    try:
        return "stale" if (await result).stale else "fresh"
    except Denied as error:
        return error.status
    except Unavailable as error:
        return str(error)


class Source(RegistryApi):
    """Allows everything until ``error`` is set, and records the method of each request."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.error: EagleError | None = None
        self.permission = BlobPermission(size=4)
        self.response = MANIFEST
        self.has_login = False
        self.knows_head = True
        self.methods: list[str] = []
        self.changed: list[Repository] = []

    def clock(self) -> float:
        return self.now

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        return ANONYMOUS if credentials == NODE_CREDENTIALS and not self.has_login else credentials

    def repository_changed(self, repository: Repository) -> None:
        self.changed.append(repository)

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        return await self._answer("HEAD", self.permission)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        found = await self._answer(query.method, self.response)
        if query.method == "HEAD" and not self.knows_head:
            raise denied(405)
        return replace(found, body=b"") if query.method == "HEAD" else found

    async def _answer[T](self, method: str, result: T) -> T:
        self.methods.append(method)
        await asyncio.sleep(0)
        if self.error is not None:
            raise self.error
        return result
