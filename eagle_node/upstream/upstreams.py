"""Chooses the kind of origin for a name."""

from __future__ import annotations

from functools import partial

from eagle_node.common.errors import Unverifiable
from eagle_node.common.values import Digest, Origin
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.documents import DocumentQuery
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.upstream.interface import ByteSource, DocumentUpstream, Name, Upstream
from eagle_node.upstream.oci import OciUpstream
from eagle_node.upstream.web import WebUpstream


class Upstreams(RegistryApi):
    """Asks the origins of all kinds directly. It raises as an `Upstream` does."""

    def __init__(self, client: RegistryClient, *kinds: Upstream) -> None:
        """``kinds`` come before registries and web servers, which together serve all names."""
        self._client = client
        self._kinds: list[Upstream] = [*kinds, OciUpstream(client), WebUpstream(client)]
        self._with_documents = [each for each in self._kinds if isinstance(each, DocumentUpstream)]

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

    def repository_of(self, blob: BlobRef) -> str | None:
        """See `Upstream.repository_of`."""
        return self.of(blob).repository_of(blob)

    def recognize(self, query: DocumentQuery) -> DocumentQuery:
        """``query`` with the rules of its kind. Raises `Unverifiable` if it is no read of any."""
        return self._reader_of(query)[1]

    async def document(self, query: DocumentQuery) -> Manifest:
        """See `DocumentUpstream.document`."""
        kind, recognized = self._reader_of(query)
        return await kind.document(recognized)

    def _reader_of(self, query: DocumentQuery) -> tuple[DocumentUpstream, DocumentQuery]:
        for kind in self._with_documents:
            if (recognized := kind.recognize(query)) is not None:
                return kind, recognized
        raise Unverifiable(f"{str(query)[:200]!r} is not a read that nodes share")

    def is_slow(self, registry: str) -> bool:
        """See `RegistryClient.is_slow`."""
        return self._client.is_slow(registry)

    def note_wrong_bytes(self, digest: Digest) -> None:
        """See `Servers.note_wrong_bytes`."""
        self._client.note_wrong_bytes(digest)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials that the origin will see."""
        return await self._client.effective_credentials(registry, credentials)
