"""Manifests and tags: the registry decides who gets them, and its answers are kept in SQLite."""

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
from eagle_node.registry.responses import Manifest, accepted, is_same_answer


class ManifestQuery(Struct, frozen=True, kw_only=True):
    """Which manifest, in which form, and for whom."""

    repository: Repository
    reference: Reference
    method: str
    """GET or HEAD."""
    accept: tuple[str, ...] = ()
    """Values of ``Accept``, in their order; they choose between the forms of a tag's manifest."""
    credentials: Credentials = NODE_CREDENTIALS
    no_cache: bool = False
    """Whether nothing that is remembered will do; the client said ``Cache-Control: no-cache``."""

    @property
    def is_digest(self) -> bool:
        """Whether the reference pins the content."""
        return looks_like_digest(self.reference)

    def __str__(self) -> str:
        return f"{self.repository}{'@' if self.is_digest else ':'}{self.reference}"


MAX_BYTES = 256 << 20
"""Of manifests that are kept; most have a few KiB."""
_MIN_BYTES = 16 << 20
_SHARE = 16
"""One byte in so many of the cache's limit is for manifests."""
_MAX_TAGS = 50_000
_MAX_RESPONSES = 32
"""Answers for one tag that are looked at: runtimes differ in what they accept."""


def manifest_bytes(cache_limit: int) -> int:
    """Bytes of manifests that are kept beside blobs within ``cache_limit``; 0: there is none."""
    if not cache_limit:
        return MAX_BYTES
    return min(cache_limit, MAX_BYTES, max(_MIN_BYTES, cache_limit // _SHARE))


class TagResponse(Struct, frozen=True, kw_only=True):
    digest: Digest
    media_type: str
    """Empty if it was not told."""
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
"""What can be summed up without reading the manifests, and which tag was used last."""


_ADD_ACCEPTED = (
    "CREATE TABLE tag_answer (registry TEXT, repository TEXT, tag TEXT, accepts TEXT,"
    " digest TEXT NOT NULL, media_type TEXT NOT NULL, used INTEGER NOT NULL,"
    " PRIMARY KEY (registry, repository, tag, accepts)) WITHOUT ROWID",
    "INSERT INTO tag_answer SELECT registry, repository, tag, '', tag.digest, media_type,"
    " tag.used FROM tag JOIN manifest ON manifest.digest = tag.digest",
    "DROP TABLE tag",
    "CREATE INDEX tag_answer_used ON tag_answer (used)",
)
"""A registry's answer for a tag depends on what the client accepts."""


class ManifestStore(TableStore):
    """The tables: a memory, so that no request fails for them.

    At most ``max_bytes`` of manifests are kept; the least recently used go first, so do tags.
    """

    MIGRATIONS = (_CREATE, _ADD_ORIGINS, _ADD_SIZES, _ADD_ACCEPTED)

    def __init__(self, path: Path | None, *, max_bytes: int = MAX_BYTES) -> None:
        super().__init__(path)
        self._max_bytes = max_bytes
        self._memory = OptionalStore("manifests")
        self.on_size: list[Callable[[int], None]] = []
        """Called with the bytes of all manifests when one was kept."""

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
        """Keep what ``registry`` has sent, and drop the least recently used beyond the limit."""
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

    async def tag(self, repository: Repository, tag: str, answer: TagResponse) -> None:
        """Remember what a tag names for clients that accept the same."""
        accepts = " ".join(sorted(answer.accepts))
        row = (repository.registry, repository.name, tag, accepts, answer.digest, answer.media_type)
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
        """What the registry last answered for a tag, by what was accepted; the latest first."""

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
"""Answers that are remembered for a moment; each is a manifest of a few KiB."""
_CHANGED_S = 600.0
"""How long a manifest is asked for anew that was pushed or deleted through this node; longer than
a permission is remembered by default."""


class _Recent(Struct, frozen=True):
    until: float
    outcome: Manifest | Denied


class ManifestCache:
    """Answers for manifests, each asked for once however many ask for it at the time.

    By digest: from the store once the registry has permitted it to this reader, while that is
    remembered. By tag: from the source each time, or from its last answer to this reader for
    ``tag_ttl_s``, a refusal likewise. A HEAD asks whether the stored manifest is still the answer,
    since registries that limit pulls count only GETs. While the source cannot answer, or limits our
    rate, what was last said to this reader counts within the memory's stale limit.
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
        self._asking: SingleFlight[tuple[AuthorizationKey, str, bool], Manifest] = SingleFlight(
            "manifest"
        )
        self._written: BoundedDict[tuple[Repository, str], float] = BoundedDict(_MAX_RECENT)

    def changed(self, repository: Repository, reference: str) -> None:
        self._source.repository_changed(repository)
        self._written[repository, reference] = self._clock() + _CHANGED_S

    async def get(self, query: ManifestQuery) -> Manifest:
        """The manifest; raises `Denied`, `Unavailable`, or `DigestMismatch` for wrong bytes."""
        reader = await self._source.effective_credentials(
            query.repository.registry, query.credentials
        )
        query = replace(query, credentials=reader)
        if self._written.get((query.repository, query.reference), 0.0) > self._clock():
            query = replace(query, no_cache=True)
        if query.is_digest and not query.no_cache:
            digest = parse_digest(query.reference)
            grant = self._memory.recall(_blob(query, digest), query.credentials)
            kept = await self._kept(query, digest, grant)
            if kept is not None:
                return kept
        key = self._key(query)
        if not query.no_cache and (recent := self._recall(key)) is not None:
            found = await self._with_body(query, recent)
            if found is not None:
                return found
        question = (key, query.method, query.no_cache)
        return await self._asking.run(question, lambda: self._ask(key, query))

    async def _ask(self, key: AuthorizationKey, query: ManifestQuery) -> Manifest:
        try:
            answer = await self._unchanged(query) or await self._source.manifest(query)
        except (Unavailable, Denied) as error:
            if isinstance(error, Denied) and error.status != 429:
                self._note(key, error)
                await self._void(query, error)
                raise
            return await self._stale(query, error)
        verify_manifest(query, answer)
        await self._keep(query, answer)
        if not answer.stale:
            self._note(key, answer)
        return answer

    async def _unchanged(self, query: ManifestQuery) -> Manifest | None:
        """The stored manifest, if a HEAD says that it is still the answer; None: a GET is needed.

        What a HEAD is refused is asked for by GET, whose answer tells the reason.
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

    async def _with_body(self, query: ManifestQuery, answer: Manifest) -> Manifest | None:
        """``answer`` as the answer to ``query``; None if its body is missing here as well."""
        if answer.body or query.method == "HEAD":
            return answer
        if answer.digest is None or not answer.authorizes:
            return None
        stored = await self._store.get(answer.digest, query.repository.registry)
        if stored is None:
            return None
        return replace(
            answer,
            media_type=stored.media_type,
            size=len(stored.body),
            body=stored.body,
            source="cache",
        )

    async def _void(self, query: ManifestQuery, refusal: Denied) -> None:
        """What this reader was permitted before counts no more, by the tag and by its digests."""
        if query.is_digest:
            digests = [parse_digest(query.reference)]
        else:
            tagged = await self._store.tagged(query.repository, query.reference)
            digests = [each.digest for each in tagged]
        # Where no digest is known, the repository has to be remembered as refused nevertheless.
        for digest in digests or [digest_of(b"")]:
            self._memory.revoke(_blob(query, digest), query.credentials, refusal)

    async def _last_digests(self, query: ManifestQuery) -> list[Digest]:
        """What was asked for by digest, or what the registry has answered for the tag.

        The latest first; without answers that only clients get who accept other media types.
        """
        if query.is_digest:
            return [parse_digest(query.reference)]
        accepts = accepted(query.accept)
        return [
            each.digest
            for each in await self._store.tagged(query.repository, query.reference)
            if is_same_answer(accepts, media_type=each.media_type, accepted_then=each.accepts)
        ]

    async def _keep(self, query: ManifestQuery, answer: Manifest) -> None:
        if answer.digest is None:
            return
        if answer.body and answer.source != "cache":
            await self._store.put(
                StoredManifest(
                    digest=answer.digest, media_type=answer.media_type, body=answer.body
                ),
                query.repository.registry,
            )
        if answer.authorizes:
            self._memory.remember_allowed(
                _blob(query, answer.digest), query.credentials, age_s=answer.age_s
            )
        if not query.is_digest:
            response = TagResponse(
                digest=answer.digest,
                media_type=answer.media_type,
                accepts=accepted(query.accept),
            )
            await self._store.tag(query.repository, query.reference, response)

    async def _stale(self, query: ManifestQuery, error: EagleError) -> Manifest:
        """What the registry said before it went away; its failure when there is nothing."""
        for digest in await self._last_digests(query):
            grant = await self._memory.recall_stale(_blob(query, digest), query.credentials)
            kept = await self._kept(query, digest, grant)
            if kept is not None:
                return replace(kept, stale=True, rate_limited=isinstance(error, Denied))
        raise error

    async def _kept(
        self, query: ManifestQuery, digest: Digest, grant: BlobPermission | None
    ) -> Manifest | None:
        """The stored manifest, if this registry has sent it: its permission opens no other's."""
        if grant is None:
            return None
        stored = await self._store.get(digest, query.repository.registry)
        if stored is None:
            return None
        return Manifest(
            digest=digest,
            media_type=stored.media_type,
            size=len(stored.body),
            body=stored.body,
            age_s=grant.age_s,
            source="cache",
        )

    def _recall(self, key: AuthorizationKey) -> Manifest | None:
        recent = self._recent.get(key)
        if recent is None or recent.until <= self._clock():
            return None
        if isinstance(recent.outcome, Denied):
            raise recent.outcome.copy()
        age_s = self._tag_ttl_s - (recent.until - self._clock())
        return replace(recent.outcome, age_s=recent.outcome.age_s + age_s)

    def _note(self, key: AuthorizationKey, outcome: Manifest | Denied) -> None:
        if self._tag_ttl_s <= 0:
            return
        now = self._clock()
        kept = outcome.copy() if isinstance(outcome, Denied) else outcome
        self._recent[key] = _Recent(now + self._tag_ttl_s, kept)
        while next(iter(self._recent.values())).until <= now:
            self._recent.popitem(last=False)

    def _key(self, query: ManifestQuery) -> AuthorizationKey:
        where = (query.repository.registry, query.repository.name, query.reference)
        return self._memory.fingerprint(
            *where, *sorted(accepted(query.accept)), credentials=query.credentials
        )


def _blob(query: ManifestQuery, digest: Digest) -> BlobRef:
    return BlobRef(query.repository, digest, is_manifest=True)


def verify_manifest(query: ManifestQuery, answer: Manifest) -> None:
    """`DigestMismatch` unless the body has the digest that it is sent under and asked for by."""
    named = parse_digest(query.reference) if query.is_digest else answer.digest
    found = digest_of(answer.body) if answer.body else answer.digest
    if query.method != "HEAD" and not answer.body:
        raise Unavailable(f"an empty answer for manifest {query}")
    if found != answer.digest or (named is not None and found not in (named, None)):
        raise DigestMismatch(f"manifest {query} came as {found} when {named} was expected")
