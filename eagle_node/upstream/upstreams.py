"""Chooses the kind of origin for a name."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from eagle_node.common.values import Origin
from eagle_node.hub.names import HubQuery
from eagle_node.hub.upstream import HubUpstream
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.upstream.interface import ByteSource, Name, Upstream
from eagle_node.upstream.oci import OciUpstream
from eagle_node.upstream.web import WebUpstream

T = TypeVar("T")


class Upstreams(RegistryApi):
    """Asks the origins of all kinds directly. It raises as an `Upstream` does."""

    def __init__(self, client: RegistryClient) -> None:
        self._client = client
        self._hub = HubUpstream(client)
        self._kinds: list[Upstream] = [self._hub, OciUpstream(client), WebUpstream(client)]
        """The first that serves a name is used. Put a new kind first: the last two serve all."""

    def of(self, name: Name) -> Upstream:
        """The kind of ``name``."""
        return next(kind for kind in self._kinds if kind.serves(name))

    def origins(self, blob: BlobRef) -> tuple[Origin, ...]:
        """All names of the blob's origin. Its permission opens a copy that came from any."""
        kind = self.of(blob)
        servers = self._client.endpoints.aliases(blob.registry)
        return tuple(kind.origin(blob, server) for server in servers)

    def source(self, name: Name, credentials: Credentials) -> ByteSource:
        """The bytes of ``name``, as this client gets them."""
        return partial(self.of(name).open, name, credentials)

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """See `Upstream.check`."""
        return await self.of(blob).check(blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """Only registries have manifests."""
        return await self._client.manifest(query)

    async def hub_document(self, query: HubQuery) -> Manifest:
        """See `HubUpstream.document`."""
        return await self._hub.document(query)

    async def fresh_or_stale(
        self,
        repository: Repository,
        fresh: Coroutine[Any, Any, T],
        stale: Callable[[], Awaitable[T | None]],
    ) -> T:
        """See `RegistryApi.fresh_or_stale`."""
        return await self._client.fresh_or_stale(repository, fresh, stale)

    def is_slow(self, registry: str) -> bool:
        """See `RegistryClient.is_slow`."""
        return self._client.is_slow(registry)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials that the origin will see."""
        return await self._client.effective_credentials(registry, credentials)
