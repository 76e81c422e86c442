"""The cache of manifests and tags in SQLite. The registry decides who may read them."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import Denied, DigestMismatch, EagleError, Unavailable
from eagle_node.common.sqlite import OptionalStore, TableStore
from eagle_node.common.tasks import Clock, SingleFlight, monotonic
from eagle_node.common.values import BoundedDict, Digest, digest_of, looks_like_digest, parse_digest
from eagle_node.registry.authorization import (
    AuthorizationKey,
    AuthorizationMemory,
    BlobPermission,
    RegistryApi,
)
from eagle_node.registry.credentials import NODE_CREDENTIALS, Credentials
from eagle_node.registry.names import BlobRef, Reference, Repository
from eagle_node.registry.responses import Manifest, accepted, is_same_response


class ManifestQuery(Struct, frozen=True, kw_only=True):
    """A client's request for a manifest."""

    repository: Repository
    reference: Reference
    method: str
    """GET or HEAD."""
    accept: tuple[str, ...] = ()
    """Values of ``Accept``, in their order; they choose between the forms of a tag's manifest."""
    credentials: Credentials = NODE_CREDENTIALS
    no_cache: bool = False
    """Whether caches are bypassed, as for ``Cache-Control: no-cache``."""

    @property
    def is_digest(self) -> bool:
        return looks_like_digest(self.reference)

    def __str__(self) -> str:
        return f"{self.repository}{'@' if self.is_digest else ':'}{self.reference}"


MAX_BYTES = 256 << 20
"""Total size of the stored manifests. Most have a few KiB."""
_MIN_BYTES = 16 << 20
_SHARE = 16
"""Manifests may use the cache's limit divided by this."""
_MAX_TAGS = 50_000
_MAX_RESPONSES = 32
"""Stored responses that are read per tag. Runtimes send different ``Accept`` headers."""


def manifest_bytes(cache_limit: int) -> int:
    """The share of ``cache_limit`` for manifests. A limit of 0 means unlimited."""
    if not cache_limit:
        return MAX_BYTES
    return min(cache_limit, MAX_BYTES, max(_MIN_BYTES, cache_limit // _SHARE))


class TagResponse(Struct, frozen=True, kw_only=True):
    digest: Digest
    media_type: str
    """Empty if the registry sent none."""
    accepts: frozenset[str]
    """The media types that were accepted: see `responses.accepted`."""


class StoredManifest(Struct, frozen=True, kw_only=True):
    """A manifest whose bytes have been verified."""

    digest: Digest
    media_type: str
    body: bytes


_CREATE = (
    "CREATE TABLE manifest (digest TEXT PRIMARY KEY, media_type TEXT NOT NULL,"
    " body BLOB NOT NULL, used INTEGER NOT NULL)",
    "CREATE INDEX manifest_used ON manifest (used)",
    "CREATE TABLE tag (registry TEXT, repository TEXT, tag TEXT, digest TEXT NOT NULL,"
    " PRIMARY KEY (registry, repository, tag)) WITHOUT ROWID",
)


_ADD_ORIGINS = (
    "CREATE TABLE came_from (digest TEXT, registry TEXT, PRIMARY KEY (digest, registry))"
    " WITHOUT ROWID",
    "CREATE TRIGGER forget_origins AFTER DELETE ON manifest"
    " BEGIN DELETE FROM came_from WHERE digest = old.digest; END",
)


_ADD_SIZES = (
    "ALTER TABLE manifest ADD COLUMN size INTEGER NOT NULL DEFAULT 0",
    "UPDATE manifest SET size = length(body)",
    "DROP INDEX manifest_used",
    "CREATE INDEX manifest_used ON manifest (used, size)",
    "ALTER TABLE tag ADD COLUMN used INTEGER NOT NULL DEFAULT 0",
    "CREATE INDEX tag_used ON tag (used)",
)
"""Sizes can be summed without reading the bodies, and tags get an LRU order."""


_ADD_ACCEPTED = (
    "CREATE TABLE tag_answer (registry TEXT, repository TEXT, tag TEXT, accepts TEXT,"
    " digest TEXT NOT NULL, media_type TEXT NOT NULL, used INTEGER NOT NULL,"
    " PRIMARY KEY (registry, repository, tag, accepts)) WITHOUT ROWID",
    "INSERT INTO tag_answer SELECT registry, repository, tag, '', tag.digest, media_type,"
    " tag.used FROM tag JOIN manifest ON manifest.digest = tag.digest",
    "DROP TABLE tag",
    "CREATE INDEX tag_answer_used ON tag_answer (used)",
)
"""A registry's response for a tag depends on ``Accept``."""


class ManifestStore(TableStore):
    """Stores manifests and tags. A database error counts as a cache miss.

    It holds at most ``max_bytes`` of manifests, and evicts the least recently used entries.
    """

    MIGRATIONS = (_CREATE, _ADD_ORIGINS, _ADD_SIZES, _ADD_ACCEPTED)

    def __init__(self, path: Path | None, *, max_bytes: int = MAX_BYTES) -> None:
        super().__init__(path)
        self._max_bytes = max_bytes
        self._memory = OptionalStore("manifests")
        self.on_size: list[Callable[[int], None]] = []
        """Called with the total size after a manifest was stored."""

    async def get(self, digest: Digest, registry: str) -> StoredManifest | None:
        """A manifest by digest; None as well if ``registry`` has never sent it."""

        def work(connection: sqlite3.Connection) -> StoredManifest | None:
            row: Any = connection.execute(
                "UPDATE manifest SET used = (SELECT max(used) + 1 FROM manifest) WHERE digest = ?"
                " AND EXISTS (SELECT 1 FROM came_from WHERE digest = manifest.digest"
                " AND registry = ?) RETURNING media_type, body",
                (digest, registry),
            ).fetchone()
            return row and StoredManifest(digest=digest, media_type=row[0], body=row[1])

        return await self._memory.attempt(self._database.write(work))

    async def put(self, manifest: StoredManifest, registry: str) -> None:
        """Store a manifest from ``registry``, and evict others if the limit is exceeded."""
        if len(manifest.body) > self._max_bytes:
            return

        def work(connection: sqlite3.Connection) -> int:
            connection.execute(
                "INSERT OR REPLACE INTO manifest (digest, media_type, body, size, used)"
                " SELECT ?, ?, ?, ?, coalesce(max(used), 0) + 1 FROM manifest",
                (manifest.digest, manifest.media_type, manifest.body, len(manifest.body)),
            )
            connection.execute(
                "INSERT OR IGNORE INTO came_from VALUES (?, ?)", (manifest.digest, registry)
            )
            (total,) = connection.execute("SELECT sum(size) FROM manifest").fetchone()
            while total > self._max_bytes:
                (size,) = connection.execute(
                    "DELETE FROM manifest WHERE used = (SELECT min(used) FROM manifest)"
                    " RETURNING size"
                ).fetchone()
                total -= size
            return int(total)

        total = await self._memory.attempt(self._database.write(work))
        for callback in self.on_size if total is not None else ():
            callback(total or 0)

    async def tag(self, repository: Repository, tag: str, result: TagResponse) -> None:
        """Store a tag's digest for one set of accepted media types."""
        accepts = " ".join(sorted(result.accepts))
        row = (repository.registry, repository.name, tag, accepts, result.digest, result.media_type)
        await self._memory.attempt(
            self._execute(
                (
                    "INSERT OR REPLACE INTO tag_answer"
                    " SELECT ?, ?, ?, ?, ?, ?, coalesce(max(used), 0) + 1 FROM tag_answer",
                    [row],
                ),
                (
                    "DELETE FROM tag_answer WHERE used <= (SELECT max(used) FROM tag_answer) - ?",
                    [(_MAX_TAGS,)],
                ),
            )
        )

    async def tagged(self, repository: Repository, tag: str) -> list[TagResponse]:
        """The last response for a tag per set of accepted media types, newest first."""

        rows = await self._memory.attempt(
            self._rows(
                "SELECT digest, media_type, accepts FROM tag_answer"
                " WHERE registry = ? AND repository = ? AND tag = ? ORDER BY used DESC LIMIT ?",
                *(repository.registry, repository.name, tag, _MAX_RESPONSES),
            )
        )
        return [
            TagResponse(
                digest=Digest(digest), media_type=media_type, accepts=frozenset(text.split())
            )
            for digest, media_type, text in rows or ()
        ]


_MAX_RECENT = 1024
"""Responses that are cached for ``tag_ttl_s``. Each has a few KiB."""
_CHANGED_S = 600.0
"""A manifest bypasses the cache for this long after a push or delete through this node.

It is longer than the default ``--authorization-ttl``.
"""


class _Recent(Struct, frozen=True):
    until: float
    outcome: Manifest | Denied


class ManifestCache:
    """Serves manifests. Equal concurrent requests share one request to the source.

    A digest is served from the store while the client's permission is cached. A tag goes to the
    source; the response or denial is reused for ``tag_ttl_s``. A stored manifest is revalidated
    with HEAD, because pull limits count only GETs. While the source is unavailable or rate-limits,
    the client's last response is served stale.
    """

    def __init__(
        self,
        source: RegistryApi,
        store: ManifestStore,
        memory: AuthorizationMemory,
        *,
        tag_ttl_s: float = 0.0,
        clock: Clock = monotonic,
    ) -> None:
        self._source = source
        self._store = store
        self._memory = memory
        self._tag_ttl_s = tag_ttl_s
        self._clock = clock
        self._recent: BoundedDict[AuthorizationKey, _Recent] = BoundedDict(_MAX_RECENT)
        self._in_flight: SingleFlight[tuple[AuthorizationKey, str, bool], Manifest] = SingleFlight(
            "manifest"
        )
        self._written: BoundedDict[tuple[Repository, str], float] = BoundedDict(_MAX_RECENT)

    def invalidate(self, repository: Repository, reference: str) -> None:
        self._source.repository_changed(repository)
        self._written[repository, reference] = self._clock() + _CHANGED_S

    async def get(self, query: ManifestQuery) -> Manifest:
        """The manifest. Raises `Denied`, `Unavailable`, or `DigestMismatch` for a wrong digest."""
        credentials = await self._source.effective_credentials(
            query.repository.registry, query.credentials
        )
        query = replace(query, credentials=credentials)
        if self._written.get((query.repository, query.reference), 0.0) > self._clock():
            query = replace(query, no_cache=True)
        if query.is_digest and not query.no_cache:
            digest = parse_digest(query.reference)
            permission = self._memory.get(_blob(query, digest), query.credentials)
            cached = await self._stored(query, digest, permission)
            if cached is not None:
                return cached
        key = self._key(query)
        if not query.no_cache and (recent := self._get_recent(key)) is not None:
            found = await self._with_body(query, recent)
            if found is not None:
                return found
        flight = (key, query.method, query.no_cache)
        return await self._in_flight.run(flight, lambda: self._fetch(key, query))

    async def _fetch(self, key: AuthorizationKey, query: ManifestQuery) -> Manifest:
        try:
            result = await self._revalidate(query) or await self._source.manifest(query)
        except (Unavailable, Denied) as error:
            if isinstance(error, Denied) and error.status != 429:
                self._put_recent(key, error)
                await self._revoke(query, error)
                raise
            return await self._stale(query, error)
        verify_manifest(query, result)
        await self._save(query, result)
        if not result.stale:
            self._put_recent(key, result)
        return result

    async def _revalidate(self, query: ManifestQuery) -> Manifest | None:
        """The stored manifest, if a HEAD confirms it. None: a GET is needed.

        A denied HEAD is repeated as GET, whose body contains the reason.
        """
        if query.method == "HEAD":
            return None
        for digest in await self._last_digests(query):
            if await self._store.get(digest, query.repository.registry) is not None:
                break
        else:
            return None
        try:
            head = await self._source.manifest(replace(query, method="HEAD"))
        except Denied as error:
            if error.status == 429:
                raise
            return None
        verify_manifest(replace(query, method="HEAD"), head)
        return await self._with_body(query, head)

    async def _with_body(self, query: ManifestQuery, result: Manifest) -> Manifest | None:
        """Add the stored body to ``result`` if ``query`` needs one. None: it is not stored."""
        if result.body or query.method == "HEAD":
            return result
        if result.digest is None or not result.authorizes:
            return None
        stored = await self._store.get(result.digest, query.repository.registry)
        if stored is None:
            return None
        return replace(
            result,
            media_type=stored.media_type,
            size=len(stored.body),
            body=stored.body,
            source="cache",
        )

    async def _revoke(self, query: ManifestQuery, denial: Denied) -> None:
        """Revoke the client's permissions for the digest, or for all digests of the tag."""
        if query.is_digest:
            digests = [parse_digest(query.reference)]
        else:
            tagged = await self._store.tagged(query.repository, query.reference)
            digests = [each.digest for each in tagged]
        # The denial of the repository is recorded even if no digest is known.
        for digest in digests or [digest_of(b"")]:
            self._memory.revoke(_blob(query, digest), query.credentials, denial)

    async def _last_digests(self, query: ManifestQuery) -> list[Digest]:
        """The requested digest, or the tag's stored digests that match ``Accept``, newest first."""
        if query.is_digest:
            return [parse_digest(query.reference)]
        accepts = accepted(query.accept)
        return [
            each.digest
            for each in await self._store.tagged(query.repository, query.reference)
            if is_same_response(accepts, media_type=each.media_type, accepted_then=each.accepts)
        ]

    async def _save(self, query: ManifestQuery, result: Manifest) -> None:
        if result.digest is None:
            return
        if result.body and result.source != "cache":
            await self._store.put(
                StoredManifest(
                    digest=result.digest, media_type=result.media_type, body=result.body
                ),
                query.repository.registry,
            )
        if result.authorizes:
            self._memory.put_allowed(
                _blob(query, result.digest), query.credentials, age_s=result.age_s
            )
        if not query.is_digest:
            response = TagResponse(
                digest=result.digest,
                media_type=result.media_type,
                accepts=accepted(query.accept),
            )
            await self._store.tag(query.repository, query.reference, response)

    async def _stale(self, query: ManifestQuery, error: EagleError) -> Manifest:
        """The stale manifest. Raises ``error`` if there is none that the client may read."""
        for digest in await self._last_digests(query):
            permission = await self._memory.get_stale(_blob(query, digest), query.credentials)
            cached = await self._stored(query, digest, permission)
            if cached is not None:
                return replace(cached, stale=True, rate_limited=isinstance(error, Denied))
        raise error

    async def _stored(
        self, query: ManifestQuery, digest: Digest, permission: BlobPermission | None
    ) -> Manifest | None:
        """The stored manifest, if there is a permission and it came from this registry."""
        if permission is None:
            return None
        stored = await self._store.get(digest, query.repository.registry)
        if stored is None:
            return None
        return Manifest(
            digest=digest,
            media_type=stored.media_type,
            size=len(stored.body),
            body=stored.body,
            age_s=permission.age_s,
            source="cache",
        )

    def _get_recent(self, key: AuthorizationKey) -> Manifest | None:
        recent = self._recent.get(key)
        if recent is None or recent.until <= self._clock():
            return None
        if isinstance(recent.outcome, Denied):
            raise recent.outcome.copy()
        age_s = self._tag_ttl_s - (recent.until - self._clock())
        return replace(recent.outcome, age_s=recent.outcome.age_s + age_s)

    def _put_recent(self, key: AuthorizationKey, outcome: Manifest | Denied) -> None:
        if self._tag_ttl_s <= 0:
            return
        now = self._clock()
        cached = outcome.copy() if isinstance(outcome, Denied) else outcome
        self._recent[key] = _Recent(now + self._tag_ttl_s, cached)
        while next(iter(self._recent.values())).until <= now:
            self._recent.popitem(last=False)

    def _key(self, query: ManifestQuery) -> AuthorizationKey:
        where = (query.repository.registry, query.repository.name, query.reference)
        return self._memory.fingerprint(
            *where, *sorted(accepted(query.accept)), credentials=query.credentials
        )


def _blob(query: ManifestQuery, digest: Digest) -> BlobRef:
    return BlobRef(query.repository, digest, is_manifest=True)


def verify_manifest(query: ManifestQuery, result: Manifest) -> None:
    """Raise `DigestMismatch` unless the body matches the requested and the reported digest."""
    named = parse_digest(query.reference) if query.is_digest else result.digest
    found = digest_of(result.body) if result.body else result.digest
    if query.method != "HEAD" and not result.body:
        raise Unavailable(f"empty response for manifest {query}")
    if found != result.digest or (named is not None and found not in (named, None)):
        raise DigestMismatch(f"manifest {query} has digest {found} when {named} was expected")
