"""Files of web servers, named by their URLs."""

from __future__ import annotations

import hashlib
from contextlib import AbstractAsyncContextManager

from msgspec import Struct

from eagle_node.common.values import Origin, digest_hex
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.files import FileRef, FileState
from eagle_node.registry.names import BlobRef, file_name
from eagle_node.registry.responses import BlobPermission, RequestedRange
from eagle_node.registry.servers import Resource
from eagle_node.upstream.interface import ByteStream, Name


class WebUpstream(Struct, frozen=True):
    """The `Upstream` of any URL. Its server knows no digests."""

    client: RegistryClient

    def serves(self, name: Name) -> bool:
        """Whether ``name`` has a URL."""
        return bool(name.url_path)

    async def resolve(self, file: FileRef, credentials: Credentials) -> FileState:
        """Size and validator."""
        return await self.client.state(_resource(file, credentials))

    async def check(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Ask with a HEAD, or with a GET of one byte if the URL is signed for that."""
        state = await self.client.state(_resource(blob, credentials))
        return BlobPermission(size=state.size)

    def open(
        self, name: Name, credentials: Credentials, wanted: RequestedRange
    ) -> AbstractAsyncContextManager[ByteStream]:
        """Ask with a GET."""
        return self.client.open(_resource(name, credentials), wanted)

    def origin(self, blob: BlobRef, server: str) -> Origin:
        """The single file: a server may have files of many owners.

        The query is ignored if the path contains the digest.
        """
        path = blob.url_path.partition("?")[0]
        name = file_name(server, path if digest_hex(blob.digest) in path else blob.url_path)
        hashed = hashlib.sha256(name.encode("utf-8", "surrogateescape"))
        return Origin(f"url:{hashed.hexdigest()}")

    def repository_of(self, blob: BlobRef) -> None:
        """Each URL stands alone."""


def _resource(name: Name, credentials: Credentials) -> Resource:
    if isinstance(name, FileRef):
        subject, digest, version = f"file {name}", "", name.version
    else:
        subject, digest, version = f"blob {name}", name.digest, None
    return Resource(
        name.repository,
        name.url_path,
        subject,
        credentials,
        digest,
        is_client_url=True,
        version=version,
    )
