"""Files and documents of a Hugging Face hub."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from yarl import URL

from eagle_node.common.errors import Denied, DigestMismatch, EagleError, Unavailable, Unverifiable
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.text import printable
from eagle_node.common.values import Digest, Origin, digest_of
from eagle_node.hub.documents import FileInfo, HubFile, HubQuery, parse_etag
from eagle_node.hub.names import (
    ANY_DIGEST,
    FileRoute,
    is_commit,
    next_page,
    repository_of_file,
    repository_path_of_file,
    without_commit,
)
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.documents import DocumentQuery, Page
from eagle_node.registry.endpoints import same_origin
from eagle_node.registry.files import FileRef, FileState
from eagle_node.registry.names import BlobRef
from eagle_node.registry.redirects import next_url
from eagle_node.registry.responses import (
    MAX_MANIFEST,
    BlobPermission,
    Manifest,
    RequestedRange,
    check_content_type,
    content_coding,
    content_length,
    error_for_status,
)
from eagle_node.registry.servers import Resource
from eagle_node.registry.transport import Reply
from eagle_node.upstream.interface import ByteStream, Name

MAX_RANGE = 8 << 30
"""Bytes of one request. The hub's storage refuses to send more than some 50 GB at once."""
_MAX_PAGES = 256
_MAX_MESSAGE = 500


class HubUpstream(Struct, frozen=True):
    """The `Upstream` of ``…/ORG/NAME/resolve/COMMIT/PATH``.

    A `Denied` has the hub's own ``X-Error-Code`` and ``X-Error-Message``, which clients read.
    """

    client: RegistryClient
    max_range: int = MAX_RANGE

    def serves(self, name: Name) -> bool:
        """Whether ``name`` is a file at a commit."""
        return repository_of_file(name.url_path) is not None

    async def resolve(self, file: FileRef, credentials: Credentials) -> FileState:
        """The hub tells the digest of a file in LFS."""
        found, digest = await self._file(file, credentials)
        return FileState(size=found.size, validator=found.etag, digest=digest)

    async def check(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Ask with a HEAD. Raises `DigestMismatch` if the hub names another hash for the file."""
        found, digest = await self._file(blob, credentials)
        if _contradicts(found.etag, digest, blob):
            raise DigestMismatch(f"the hub has another hash for {blob.repository}: {found.etag}")
        return BlobPermission(size=found.size)

    def open(
        self, name: Name, credentials: Credentials, wanted: RequestedRange
    ) -> AbstractAsyncContextManager[ByteStream]:
        """Ask with a GET of at most `max_range` bytes. The reader resumes after them."""
        is_small = isinstance(name, FileRef) and name.git_blob is not None
        if not is_small:
            limit = wanted.start + self.max_range
            wanted = RequestedRange(wanted.start, min(wanted.stop or limit, limit))
        return self.client.open(_resource(name, credentials), wanted)

    def origin(self, blob: BlobRef, server: str) -> Origin:
        """One path at all commits. Not its repository: the README of a gated one is public."""
        return hub_origin(server, blob.url_path)

    def repository_of(self, blob: BlobRef) -> str | None:
        """A refusal of one file covers all files and commits."""
        return repository_path_of_file(blob.url_path)

    def recognize(self, query: DocumentQuery) -> HubQuery | None:
        """See `HubQuery.of`."""
        return HubQuery.of(query)

    async def document(self, query: DocumentQuery) -> Manifest:
        """Raises `Unverifiable` if it is too large, or describes a file in an unknown way."""
        assert isinstance(query, HubQuery)
        path = query.prefix + query.path
        resource = Resource(query.repository, path, query.path, query.credentials)
        if isinstance(route := query.route, FileRoute):
            info = await self._head(resource, route.path)
            return await Page(msgspec.json.encode(info)).pack()
        resource = replace(resource, quota="api")
        if query.is_page:
            return await (await self._page(resource, query.body)).pack()
        body = await self._joined_pages(resource, query.prefix)
        return Manifest(digest=digest_of(body), size=len(body), body=body)

    async def _file(self, name: Name, credentials: Credentials) -> tuple[HubFile, Digest | None]:
        """The file, and its `FileInfo.digest`."""
        try:
            info = await self._head(_resource(name, credentials), "")
        except Unverifiable as error:
            raise Unavailable(str(error)) from error
        if info.file is None:
            raise Denied(f"the hub has no file {name.url_path}", status=404, code="EntryNotFound")
        return info.file, info.digest

    async def _head(self, resource: Resource, path: str) -> FileInfo:
        """A redirect within the hub is followed. One to storage mostly tells all, and is not."""
        facts: dict[str, str] = {}
        seen: list[URL] = []
        follows = False
        while True:
            async with self.client.read("HEAD", resource, {}, follows=follows) as reply:
                facts = _facts_in(reply) | facts
                is_absent = reply.headers.get("X-Error-Code") == "EntryNotFound"
                if reply.status == 404 and is_absent and is_commit(facts.get("commit", "")):
                    return FileInfo(facts["commit"], None)
                if reply.status >= 400:
                    raise _error_of(reply, resource)
                if reply.status < 300 or follows or facts.keys() >= {"commit", "etag", "size"}:
                    break
                seen.append(reply.request.url)
                target = next_url(seen, reply.headers.get("Location", ""), may_leave_tls=True)
                follows = not same_origin(seen[0], target)
                if not follows:
                    resource = replace(resource, path=target.raw_path_qs)
        size = content_length({"Content-Length": facts.get("size", "")})
        etag = parse_etag(facts.get("etag", ""))
        commit = facts.get("commit", "")
        if size is None or size > MAX_SIZE or etag is None or not is_commit(commit):
            check_content_type(reply, resource.subject)
            raise Unverifiable(
                f"{reply.name} does not tell commit, hash and size of {resource.subject}: is it a "
                "hub (--hub-url)?"
            )
        xet_hash = facts.get("xet", "")
        return FileInfo(commit, HubFile(path=path, size=size, etag=etag, xet_hash=xet_hash))

    async def _page(self, resource: Resource, body: bytes = b"") -> Page:
        method = "POST" if body else "GET"
        headers = {"Content-Type": media_type_of(body)} if body else {}
        async with self.client.read(method, resource, headers, body=body or None) as reply:
            if reply.status != 200:
                raise _error_of(reply, resource)
            return await Page.read(reply, resource.subject)

    async def _joined_pages(self, resource: Resource, prefix: str) -> bytes:
        pages: dict[str, bytes] = {}
        while len(pages) < _MAX_PAGES:
            page = await self._page(resource)
            pages[resource.path] = page.body
            if sum(map(len, pages.values())) > MAX_MANIFEST:
                raise Unverifiable(f"{resource.subject} has more than {MAX_MANIFEST} bytes")
            if not page.next:
                return page.body if len(pages) == 1 else _joined(pages.values(), resource.subject)
            resource = replace(resource, path=next_page(page.next, prefix=prefix, read=pages))
        raise Unverifiable(f"{resource.subject} has more than {_MAX_PAGES} pages")


def media_type_of(body: bytes) -> str:
    """That of a read by POST, which clients send as JSON or as a form."""
    is_json = body.lstrip().startswith(b"{")
    return "application/json" if is_json else "application/x-www-form-urlencoded"


def hub_origin(server: str, url_path: str) -> Origin:
    """The origin of a hub's file at a commit."""
    name = server + without_commit(url_path)
    return Origin(f"hub:{hashlib.sha256(name.encode('utf-8', 'surrogateescape')).hexdigest()}")


def _contradicts(etag: str, digest: Digest | None, blob: BlobRef) -> bool:
    if blob.hub_etag:
        return etag != blob.hub_etag
    return digest is not None and blob.digest not in (digest, ANY_DIGEST)


def _resource(name: Name, credentials: Credentials) -> Resource:
    git_blob = name.git_blob if isinstance(name, FileRef) else None
    return Resource(
        name.repository,
        name.url_path,
        name.url_path,
        credentials,
        digest=name.digest if isinstance(name, BlobRef) else "",
        is_client_url=True,
        size=git_blob.size if git_blob else None,
        may_be_html=name.url_path.lower().endswith((".html", ".htm", ".xhtml")),
    )


def _facts_in(reply: Reply) -> dict[str, str]:
    """What a response says about the file. ``ETag`` and length of a redirect are its own."""
    names = {"commit": "X-Repo-Commit", "xet": "X-Xet-Hash"}
    names |= {"etag": "X-Linked-Etag", "size": "X-Linked-Size"}
    found = {key: reply.headers[name] for key, name in names.items() if name in reply.headers}
    if reply.status >= 300:
        return found
    own = {"etag": "ETag"}
    if not content_coding(reply.headers):
        own["size"] = "Content-Length"
    return {key: reply.headers.get(name, "") for key, name in own.items()} | found


def _joined(pages: Iterable[bytes], subject: str) -> bytes:
    try:
        lists = [msgspec.json.decode(page, type=list[msgspec.Raw]) for page in pages]
    except (msgspec.DecodeError, RecursionError) as error:
        raise Unavailable(f"the pages of {subject} are no lists: {error}") from error
    return msgspec.json.encode([entry for each in lists for entry in each])


def _error_of(reply: Reply, resource: Resource) -> EagleError:
    headers = reply.headers
    error = error_for_status(
        reply.status, headers, b"", reply.name, resource.subject, challenge=reply.challenge
    )
    if not isinstance(error, Denied):
        return error
    return Denied(
        printable(headers.get("X-Error-Message", ""))[:_MAX_MESSAGE] or str(error),
        status=error.status,
        code=printable(headers.get("X-Error-Code", ""))[:64] or error.code,
        challenge=error.challenge,
        retry_after_s=error.retry_after_s,
    )
