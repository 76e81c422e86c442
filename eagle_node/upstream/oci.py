"""Blobs and lists of registries (OCI distribution-spec, "Pulling blobs", "Content discovery")."""

from __future__ import annotations

import re
from contextlib import AbstractAsyncContextManager

from msgspec import Struct
from msgspec.structs import replace
from yarl import URL

from eagle_node.common.errors import Denied
from eagle_node.common.values import Digest, Origin
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.documents import MAX_PATH, DocumentQuery, Page
from eagle_node.registry.files import FileRef, FileState
from eagle_node.registry.names import BlobRef, Repository, oci_error
from eagle_node.registry.responses import BlobPermission, Manifest, RequestedRange
from eagle_node.registry.servers import Resource
from eagle_node.upstream.interface import ByteStream, Name

_BLOB_PATH = re.compile(r"/v2/([a-z0-9._/-]+)/blobs/(sha256:[0-9a-f]{64})")
_LIST_PATH = re.compile(
    r"/v2/(?:[a-z0-9][a-z0-9._-]*/)+(?:tags/list|referrers/sha256:[0-9a-f]{64})"
    r"(?:\?[!-~]*)?"
)


class OciUpstream(Struct, frozen=True):
    """The `Upstream` of blobs that are named by repository and digest, or by such a URL."""

    client: RegistryClient

    def serves(self, name: Name) -> bool:
        """Whether ``name`` is in a repository."""
        if isinstance(name, BlobRef):
            return not name.url_path
        return _BLOB_PATH.fullmatch(name.url_path) is not None

    async def resolve(self, file: FileRef, credentials: Credentials) -> FileState:
        """The digest in the URL, which never changes."""
        blob = _blob_of(file)
        permission = await self.check(blob, credentials)
        return FileState(size=permission.size, validator=blob.digest, digest=blob.digest)

    async def check(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Ask with a HEAD."""
        return await self.client.check_blob(blob, credentials)

    def open(
        self, name: Name, credentials: Credentials, wanted: RequestedRange
    ) -> AbstractAsyncContextManager[ByteStream]:
        """Ask with a GET, and follow the registry to its storage."""
        blob = _blob_of(name)
        return self.client.open_blob(
            blob, start=wanted.start, stop=wanted.stop, credentials=credentials
        )

    def origin(self, blob: BlobRef, server: str) -> Origin:
        """The registry, whatever the repository: it has verified the digest of each push."""
        return Origin(server)

    def repository_of(self, blob: BlobRef) -> None:
        """A URL that a client names stands alone."""

    def recognize(self, query: DocumentQuery) -> DocumentQuery | None:
        """A page of tags or of referrers."""
        is_plain = query.is_page and not query.prefix and not query.body
        return (
            query
            if is_plain and _LIST_PATH.fullmatch(query.path) and len(query.path) <= MAX_PATH
            else None
        )

    async def document(self, query: DocumentQuery) -> Manifest:
        """A 404 for referrers is an answer: it tells clients to look for a tag instead.

        Raises `Denied`, `Unavailable` or `Unverifiable`.
        """
        path = query.path.partition("?")[0]
        is_referrers = path.rsplit("/", 2)[1] == "referrers"
        # oras takes NAME_UNKNOWN for a missing repository, and would not look for the tag.
        not_found = "UNSUPPORTED" if is_referrers else "NAME_UNKNOWN"
        quota = f"lists of {query.repository.name}"
        resource = Resource(
            query.repository, query.path, str(query), query.credentials, quota=quota
        )
        try:
            async with self.client.read("GET", resource, {}) as reply:
                if reply.status != 200:
                    await self.client.raise_for_status(reply, resource, not_found)
                page = await Page.read(reply, resource.subject)
            following = URL(page.next, encoded=True)
            if following.raw_path == reply.request.url.raw_path:  # also behind a redirect
                url = self.client.endpoints.of(query.registry).url(path, following.raw_query_string)
                page = replace(page, next=str(url))
        except Denied as error:
            if error.status != 404 or not is_referrers:
                raise
            status, _, body = oci_error(error)
            page = Page(body, status=status)
        return await page.pack()


def _blob_of(name: Name) -> BlobRef:
    if isinstance(name, BlobRef):
        return name
    found = _BLOB_PATH.fullmatch(name.url_path)
    assert found is not None
    return BlobRef(Repository(name.registry, found[1], name.named_by), Digest(found[2]))
