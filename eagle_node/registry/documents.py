"""Reads whose answers no digest names: lists of tags and referrers, and the documents of a hub.

They are cached and shared like the manifest of a tag. A kind of origin says which of its requests
are such reads, and may change the rules of `DocumentQuery` in a subclass.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import zlib
from collections.abc import Mapping, Sequence
from typing import ClassVar, Literal

import msgspec
from msgspec import Struct

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, Unavailable, Unverifiable
from eagle_node.common.values import Digest, digest_of
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.endpoints import next_link
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.redirects import next_url
from eagle_node.registry.responses import MAX_MANIFEST, Manifest, check_content_type, content_coding
from eagle_node.registry.transport import Reply

MAX_PATH = 4 << 10
"""Characters of a request's path and query. A cursor may have some hundred."""
MAX_QUESTION = 64 << 10
"""Bytes of the body of a read by POST."""
MAX_PAGE = 16 << 20
"""Bytes of a page. A hub names all files of a repository in one: some MiB for 100,000."""
_MAX_PACKED = MAX_PAGE + (64 << 10)
"""Bytes of a page with its headers."""
_IN_THREAD = 32 << 10
"""Compressing more bytes would hold the event loop for over a millisecond."""
_KEPT_HEADERS = ("Content-Type", "OCI-Filters-Applied", "X-Total-Count")
Revocation = Literal["nothing", "document", "repository"]


class DocumentQuery(Struct, frozen=True):
    """A client's request for a document. The rules here are those for the lists of a registry."""

    registry: str
    prefix: str
    """The path of the origin's base URL, unless its endpoint has it."""
    path: str
    """With the query; percent-encoded."""
    credentials: Credentials
    named_by: NamedBy = NamedBy.ANOTHER_HOST
    is_page: bool = True
    """Whether the answer is a packed `Page`. Else it is the bare body, with all pages joined."""
    body: bytes = b""
    """With a body the request is a POST."""
    no_cache: bool = False
    """Whether it is fetched again, also by a seeder."""
    stale_after_s: ClassVar[float] = math.inf
    """A stale answer replaces one that takes longer, even if the origin answers pings."""

    @property
    def repository(self) -> Repository:
        """The name that chooses its seeder, and under which it is stored."""
        name = self.path.partition("?")[0].removeprefix("/v2/").rsplit("/", 2)[0]
        return Repository(self.registry, name, self.named_by)

    @property
    def reference(self) -> str:
        """Its name in the repository. No tag has such a name."""
        if not self.is_page:
            return self.path
        return f"page {hashlib.sha256(self.path.encode() + b' ' + self.body).hexdigest()}"

    @property
    def is_immutable(self) -> bool:
        """Whether a stored answer stays right, so that only the permission is asked for again."""
        return False

    @property
    def branch(self) -> str:
        """The branch or tag whose content the answer describes; empty if there is none."""
        return ""

    def denies_branch(self, denial: Denied) -> bool:
        """Whether ``denial`` says that the `branch` does not exist."""
        return False

    def permission(self, digest: Digest) -> BlobRef:
        """The name under which the permission for the answer with this digest is cached."""
        return BlobRef(self.repository, digest, is_manifest=True)

    async def references(self, found: Manifest) -> Sequence[str]:
        """The names under which the answer is stored. Raises `Unavailable` if it is malformed."""
        return [self.reference]

    def revocation(self, denial: Denied) -> Revocation:
        """The permissions that ``denial`` ends. A client may pull images that it may not list."""
        return "document"

    def __str__(self) -> str:
        return f"{self.registry}{self.prefix}{self.path}"


class Page(Struct, frozen=True):
    """One response of an origin. Nodes store it, and pass it on, as the body of a `Manifest`."""

    body: bytes
    headers: Mapping[str, str] = {}
    """Those that describe the body."""
    next: str = ""
    """The URL of the next page at the origin; empty for the last one."""
    status: int = 200
    """404 where absence is an answer that clients need during an outage too."""

    @classmethod
    async def read(cls, reply: Reply, subject: str) -> Page:
        """The page in a 200. Raises `Unavailable`, or `Unverifiable` if it cannot be kept."""
        check_content_type(reply, subject)
        if coding := content_coding(reply.headers):
            raise Unverifiable(f"{reply.name} sent {subject} in Content-Encoding {coding[:40]}")
        body = await reply.read(MAX_PAGE, too_long=Unverifiable)
        link = next_link(reply.headers.getall("Link", ()))
        target = str(next_url([reply.request.url], link, may_leave_tls=True)) if link else ""
        kept = {name: reply.headers.get(name, "")[:255] for name in _KEPT_HEADERS}
        headers = {name: value for name, value in kept.items() if value and value.isprintable()}
        return cls(body, headers, target)

    def response_headers(self) -> dict[str, str]:
        """Those for a client. The link still leads to the origin."""
        link = {"Link": f'<{self.next}>; rel="next"'} if self.next else {}
        return {"Content-Type": "application/json", **self.headers, **link}

    async def pack(self) -> Manifest:
        """The compressed page. Raises `Unverifiable` if it is still too large."""
        plain = msgspec.msgpack.encode(self)
        if len(plain) < _IN_THREAD:
            packed = zlib.compress(plain, 1)
        else:
            packed = await asyncio.to_thread(zlib.compress, plain, 1)
        if len(packed) > MAX_MANIFEST:
            raise Unverifiable(f"a document has more than {MAX_MANIFEST} bytes when compressed")
        return Manifest(digest=digest_of(packed), size=len(packed), body=packed)

    @classmethod
    async def unpack(cls, found: Manifest) -> Page:
        """The inverse of `pack`. Raises `Unavailable` if ``found`` is no page."""
        decompress = zlib.decompressobj().decompress
        try:
            if len(found.body) < _IN_THREAD:
                plain = decompress(found.body, _MAX_PACKED)
            else:
                plain = await asyncio.to_thread(decompress, found.body, _MAX_PACKED)
            return msgspec.msgpack.decode(plain, type=cls)
        except (zlib.error, msgspec.DecodeError) as error:
            raise Unavailable(f"document {found.digest} is malformed: {error}") from error
