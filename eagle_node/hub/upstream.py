"""Files and documents of a Hugging Face hub."""

from __future__ import annotations

import hashlib
import re
from contextlib import AbstractAsyncContextManager

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from yarl import URL

from eagle_node.common.errors import Denied, DigestMismatch, EagleError, Unavailable, Unverifiable
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.text import printable
from eagle_node.common.values import Origin, digest_of
from eagle_node.hub.names import (
    ANY_DIGEST,
    HubFile,
    HubQuery,
    is_commit,
    parse_etag,
    repository_of_file,
    without_commit,
)
from eagle_node.registry.client import RegistryClient, Resource
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.endpoints import next_link, same_origin
from eagle_node.registry.files import FileRef, FileState
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import (
    MAX_MANIFEST,
    BlobPermission,
    Manifest,
    RequestedRange,
    check_content_type,
    content_length,
    error_for_status,
)
from eagle_node.registry.transport import Reply, next_url
from eagle_node.upstream.interface import ByteStream, Name

MAX_RANGE = 8 << 30
"""Bytes of one request. The hub's storage refuses to send more than some 50 GB at once."""
_MAX_PAGES = 256
_MAX_MESSAGE = 500
_RESET = re.compile(r"\bt=([0-9]{1,5})\b")
"""Seconds until a limit ends, in ``RateLimit`` (draft-ietf-httpapi-ratelimit-headers)."""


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
        _, found = await self.head(file, credentials)
        return FileState(size=found.size, validator=found.etag, digest=found.digest)

    async def check(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Ask with a HEAD. Raises `DigestMismatch` if the hub names another hash for the file."""
        _, found = await self.head(blob, credentials)
        if _contradicts(found, blob):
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

    async def head(self, name: Name, credentials: Credentials) -> tuple[str, HubFile]:
        """The commit of a file at any revision, and the file without its path.

        The redirect to storage tells all, and is not followed. Those within the hub are.
        """
        resource = _resource(name, credentials)
        headers: dict[str, str] = {}
        seen: list[URL] = []
        while True:
            async with self.client.read("HEAD", resource, {}, follows=False) as reply:
                if reply.status >= 400:
                    raise _error_of(reply, resource)
                seen.append(reply.request.url)
                headers = _linked(reply) | headers
                if reply.status < 300 or "size" in headers:
                    break
                target = next_url(seen, reply.headers.get("Location", ""), may_leave_tls=True)
                if not same_origin(seen[0], target):
                    break
                resource = replace(resource, path=target.raw_path_qs)
        size = content_length({"Content-Length": headers.get("size", "")})
        etag = parse_etag(headers.get("etag", ""))
        commit = headers.get("commit", "")
        if size is None or size > MAX_SIZE or etag is None or not is_commit(commit):
            raise Unavailable(
                f"{reply.name} does not tell commit, hash and size of {resource.subject}: is it a "
                "hub (--hub-url)?"
            )
        return commit, HubFile(path="", size=size, etag=etag, xet_hash=headers.get("xet", ""))

    async def document(self, query: HubQuery) -> Manifest:
        """A document, with all pages of a list. Raises `Unverifiable` if it is too large."""
        resource = Resource(
            query.repository, query.prefix + query.path, query.path, query.credentials
        )
        pages: list[bytes] = []
        seen: list[URL] = []
        while len(pages) < _MAX_PAGES:
            async with self.client.read("GET", resource, {}) as reply:
                if reply.status != 200:
                    raise _error_of(reply, resource)
                check_content_type(reply, resource.subject)
                room = MAX_MANIFEST - sum(map(len, pages))
                pages.append(await reply.read(room, too_long=Unverifiable))
                seen = [reply.request.url]
                link = next_link(reply.headers.getall("Link", ()))
            if link is None:
                body = pages[0] if len(pages) == 1 else _joined(pages, reply.name)
                return Manifest(digest=digest_of(body), size=len(body), body=body)
            resource = replace(resource, path=next_url(seen, link, may_leave_tls=True).raw_path_qs)
        raise Unverifiable(f"{query} has more than {_MAX_PAGES} pages")


def hub_origin(server: str, url_path: str) -> Origin:
    """The origin of a hub's file at a commit."""
    name = server + without_commit(url_path)
    return Origin(f"hub:{hashlib.sha256(name.encode('utf-8', 'surrogateescape')).hexdigest()}")


def _contradicts(found: HubFile, blob: BlobRef) -> bool:
    if blob.hub_etag:
        return found.etag != blob.hub_etag
    return found.digest is not None and blob.digest not in (found.digest, ANY_DIGEST)


def _resource(name: Name, credentials: Credentials) -> Resource:
    digest = name.digest if isinstance(name, BlobRef) else ""
    return Resource(name.repository, name.url_path, name.url_path, credentials, digest, True)


def _linked(reply: Reply) -> dict[str, str]:
    """What a response says about the file. ``ETag`` and length of a redirect are its own."""
    names = {"commit": "X-Repo-Commit", "xet": "X-Xet-Hash"}
    names |= {"etag": "X-Linked-Etag", "size": "X-Linked-Size"}
    found = {key: reply.headers[name] for key, name in names.items() if name in reply.headers}
    if reply.status >= 300:
        return found
    own = {"etag": "ETag", "size": "Content-Length"}
    return {key: reply.headers.get(name, "") for key, name in own.items()} | found


def _joined(pages: list[bytes], source: str) -> bytes:
    try:
        lists = [msgspec.json.decode(page, type=list[msgspec.Raw]) for page in pages]
    except (msgspec.DecodeError, RecursionError) as error:
        raise Unavailable(f"{source} sent pages that are no lists: {error}") from error
    return msgspec.json.encode([entry for each in lists for entry in each])


def _error_of(reply: Reply, resource: Resource) -> EagleError:
    headers = reply.headers
    error = error_for_status(
        reply.status, headers, b"", reply.name, resource.subject, challenge=reply.challenge
    )
    if not isinstance(error, Denied):
        return error
    reset = _RESET.search(headers.get("RateLimit", "")) if error.status == 429 else None
    return Denied(
        printable(headers.get("X-Error-Message", ""))[:_MAX_MESSAGE] or str(error),
        status=error.status,
        code=printable(headers.get("X-Error-Code", ""))[:64] or error.code,
        challenge=error.challenge,
        retry_after=error.retry_after or (reset[1] if reset else None),
    )
