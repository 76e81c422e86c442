"""The cache of manifests, tags and other documents. Their origin decides who may read them."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.budget import DocumentCache, current_budget
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    EagleError,
    Unavailable,
    Unverifiable,
    is_outage,
)
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.sqlite import AnswerStore, OptionalStore, parsing_rows, row_checksum
from eagle_node.common.tasks import Clock, SingleFlight, monotonic
from eagle_node.common.values import Digest, digest_of, parse_digest
from eagle_node.registry.authorization import (
    DENIAL_STATUSES,
    AuthorizationCache,
    ManifestQuery,
    denies_repository,
)
from eagle_node.registry.credentials import salted_hash
from eagle_node.registry.documents import DocumentQuery, Revocation
from eagle_node.registry.names import REFERRERS_TAG, BlobRef, Repository
from eagle_node.registry.responses import (
    MANIFESTS,
    OCI_INDEX,
    OCI_MANIFEST,
    BlobPermission,
    Manifest,
    accepted,
    is_same_response,
)

log = logging.getLogger(__name__)
MAX_BYTES = 256 << 20
"""Total size of the stored manifests. Most have a few KiB."""
_MIN_BYTES = 16 << 20
_MAX_TAGS = 250_000
"""A repository of 100,000 files that cannot be listed has one or two for each."""
_TAG_BYTES = 512
"""A longer row counts as several tags, because clients choose its length by ``Accept``."""
_MAX_QUEUED = 4
_MAX_RESPONSES = 32
"""Responses that are stored per tag. Runtimes send different ``Accept`` headers."""


def manifest_bytes(cache_limit: int) -> int:
    """The share of ``cache_limit`` for manifests, a sixteenth. A limit of 0 means unlimited."""
    share = max(_MIN_BYTES, cache_limit // 16)
    return min(cache_limit, MAX_BYTES, share) if cache_limit else MAX_BYTES


class TagResponse(Struct, frozen=True):
    """What a registry has answered for a tag. The answer may depend on ``Accept``."""

    digest: Digest
    media_type: str
    """Empty if the registry sent none."""
    accepts: frozenset[str]
    """The media types that were accepted: see `responses.accepted`."""


_SCHEMA = (
    *(f"DROP TABLE IF EXISTS {old}" for old in ("manifest", "tag", "came_from")),
    "CREATE TABLE manifest (digest TEXT PRIMARY KEY, media_type TEXT NOT NULL,"
    " body BLOB NOT NULL, used INTEGER NOT NULL, size INTEGER NOT NULL)",
    "CREATE INDEX manifest_used ON manifest (used, size)",  # sums sizes without reading bodies
    "CREATE TABLE came_from (digest TEXT, registry TEXT, PRIMARY KEY (digest, registry))"
    " WITHOUT ROWID",
    "CREATE TRIGGER forget_origins AFTER DELETE ON manifest"
    " BEGIN DELETE FROM came_from WHERE digest = old.digest; END",
    "CREATE TABLE tag_answer (registry TEXT, repository TEXT, tag TEXT, accepts TEXT,"
    " digest TEXT NOT NULL, media_type TEXT NOT NULL, used INTEGER NOT NULL,"
    " PRIMARY KEY (registry, repository, tag, accepts)) WITHOUT ROWID",
    "CREATE INDEX tag_answer_used ON tag_answer (used)",
)
_CREATE_CHECKSUMS = ("CREATE TABLE checksum (digest TEXT PRIMARY KEY, crc INTEGER) WITHOUT ROWID",)
"""Of each manifest's media type."""
_NOTE_USE = "UPDATE manifest SET used = (SELECT max(used) + 1 FROM manifest) WHERE digest = ?"


class ManifestStore(AnswerStore):
    """Stores manifests and tags. A database error counts as a cache miss.

    It holds at most ``max_bytes()`` of manifests, and evicts the least recently used entries.
    A changed limit counts from the next `put` on.
    """

    MIGRATIONS = ((), (), (), _SCHEMA, _CREATE_CHECKSUMS)
    """Version 4 drops the tables of all earlier ones: manifests are fetched again."""
    SET_UP = (
        "PRAGMA temp_store = MEMORY",
        "CREATE TEMP TABLE total AS SELECT coalesce(sum(size), 0) AS bytes FROM manifest",
        "CREATE TEMP TRIGGER add_size AFTER INSERT ON main.manifest"
        " BEGIN UPDATE total SET bytes = bytes + new.size; END",
        "CREATE TEMP TRIGGER subtract_size AFTER DELETE ON main.manifest"
        " BEGIN UPDATE total SET bytes = bytes - old.size; END",
    )
    """A running total: the sum of a full store takes 10 ms. ``OR REPLACE`` would not subtract."""
    FORGET = ("DELETE FROM tag_answer", "DELETE FROM manifest", "DELETE FROM checksum")
    """A digest proves the body of a manifest, but neither its media type nor its registry."""

    def __init__(
        self, path: Path | None, *, max_bytes: Callable[[], int] = lambda: MAX_BYTES
    ) -> None:
        super().__init__(path)
        self._max_bytes = max_bytes
        self._optional = OptionalStore("manifests")
        self._turns = WeakValueDictionary[str, asyncio.Semaphore]()
        self.on_size: list[Callable[[int], None]] = []
        """Called with the total size after a manifest was stored."""
        self.on_tag: list[Callable[[Repository, str, Digest], None]] = []
        """Called with each answer that `tag` has stored."""

    async def get(self, digest: Digest, registry: str) -> Manifest | None:
        """A manifest by digest; None as well if ``registry`` has never sent it."""

        def work(connection: sqlite3.Connection) -> Manifest | None:
            row = connection.execute(
                "SELECT media_type, body FROM manifest WHERE digest = ?"
                " AND EXISTS (SELECT 1 FROM came_from WHERE digest = manifest.digest"
                " AND registry = ?)",
                (digest, registry),
            ).fetchone()
            if row is None:
                return None
            media_type, body = row
            query = "SELECT 1 FROM checksum WHERE digest = ? AND crc <> ?"
            is_mistyped = connection.execute(query, (digest, row_checksum(media_type))).fetchone()
            if is_mistyped or not isinstance(body, bytes) or digest_of(body) != digest:
                log.warning("manifest %s: it is damaged on disk, and fetched again", digest)
                connection.execute("DELETE FROM manifest WHERE digest = ?", (digest,))
                return None
            with suppress(sqlite3.OperationalError):  # a full disk can still be read
                connection.execute(_NOTE_USE, (digest,))
            return Manifest(
                digest=digest, media_type=media_type, size=len(body), body=body, source="cache"
            )

        return await self._in_turn(registry, partial(self.read, work), is_read=True)

    async def put(self, manifest: Manifest, registry: str) -> None:
        """Store a verified manifest from ``registry``, and evict others above the limit."""
        max_bytes = self._max_bytes()
        if len(manifest.body) > max_bytes:
            return

        def work(connection: sqlite3.Connection) -> int:
            connection.execute(
                "INSERT INTO manifest (digest, media_type, body, size, used)"
                " VALUES (?, ?, ?, ?, (SELECT coalesce(max(used), 0) + 1 FROM manifest))"
                " ON CONFLICT (digest) DO UPDATE SET"
                " media_type = excluded.media_type, body = excluded.body, used = excluded.used",
                (manifest.digest, manifest.media_type, manifest.body, len(manifest.body)),
            )
            connection.execute(
                "INSERT OR IGNORE INTO came_from VALUES (?, ?)", (manifest.digest, registry)
            )
            connection.execute(
                "INSERT OR REPLACE INTO checksum VALUES (?, ?)",
                (manifest.digest, row_checksum(manifest.media_type)),
            )
            (total,) = connection.execute("SELECT bytes FROM total").fetchone()
            with parsing_rows():
                while total > max_bytes:
                    digest, size = connection.execute(
                        "DELETE FROM manifest WHERE used = (SELECT min(used) FROM manifest)"
                        " RETURNING digest, size"
                    ).fetchone()
                    connection.execute("DELETE FROM checksum WHERE digest = ?", (digest,))
                    total -= size
                return int(total)

        if (total := await self._in_turn(registry, partial(self.write, work))) is not None:
            for callback in self.on_size:
                callback(total)

    async def tag(self, repository: Repository, tag: str, result: TagResponse) -> None:
        """Store a tag's digest for one set of accepted media types."""
        accepts = " ".join(sorted(result.accepts))
        row = (repository.registry, repository.name, tag, accepts, result.digest, result.media_type)
        weight = 1 + sum(map(len, row)) // _TAG_BYTES
        insert = (
            "INSERT OR REPLACE INTO tag_answer"
            " SELECT ?, ?, ?, ?, ?, ?, coalesce(max(used), 0) + ? FROM tag_answer"
        )
        trim = (
            "DELETE FROM tag_answer WHERE used IN (SELECT used FROM tag_answer"
            " WHERE registry = ? AND repository = ? AND tag = ? ORDER BY +used DESC"
            " LIMIT -1 OFFSET ?)"
        )
        evict = "DELETE FROM tag_answer WHERE used <= (SELECT max(used) FROM tag_answer) - ?"
        write = partial(
            self._execute,
            (insert, [(*row, weight)]),
            (trim, [(*row[:3], _MAX_RESPONSES)]),
            (evict, [(_MAX_TAGS,)]),
        )
        await self._in_turn(repository.registry, write)
        for callback in self.on_tag:
            callback(repository, tag, result.digest)

    async def untag(self, repository: Repository) -> None:
        """Delete all tags of ``repository``."""
        delete = "DELETE FROM tag_answer WHERE registry = ? AND repository = ?"
        row = (repository.registry, repository.name)
        await self._in_turn(repository.registry, partial(self._execute, (delete, [row])))

    async def tagged(self, repository: Repository, tag: str) -> list[TagResponse]:
        """The last response for a tag per set of accepted media types, newest first."""
        read = partial(
            self._rows,
            tuple[Digest, str, str],
            "SELECT digest, media_type, accepts FROM tag_answer"
            " WHERE registry = ? AND repository = ? AND tag = ? ORDER BY used DESC LIMIT ?",
            repository.registry,
            repository.name,
            tag,
            _MAX_RESPONSES,
        )
        rows = await self._in_turn(repository.registry, read, is_read=True)
        return [
            TagResponse(digest, media_type, frozenset(accepts.split()))
            for digest, media_type, accepts in rows or ()
        ]

    async def _in_turn[T](
        self, registry: str, use: Callable[[], Awaitable[T]], *, is_read: bool = False
    ) -> T | None:
        """The database's queue has few uses of each registry, so a flood delays no other.

        None if the store fails, or if its answers were withdrawn while ``use`` waited.
        """
        withdrawn = self._withdrawn
        async with self._turns.setdefault(registry, asyncio.Semaphore(_MAX_QUEUED)):
            if self._withdrawn != withdrawn:
                return None
            return await self._optional.attempt(use(), is_read=is_read)


Query = ManifestQuery | DocumentQuery
_DOCUMENTS = ""
"""It stands for all documents of a repository where a reference is expected."""
_MAX_RECENT = 1024
"""Responses that are cached for ``tag_ttl_s``. Each has a few KiB."""
_TOO_LARGE_S = 600.0
"""A bare document that is too large is not fetched again for this time. It rarely shrinks."""
_CHANGED_S = 600.0
"""A manifest bypasses the cache for this long after a push or delete through this node.

It is longer than the default ``--authorization-ttl``.
"""
_UNKNOWN = digest_of(b"unknown")
"""It stands for the digest of an answer that this node has never had. No permission has it."""


class ManifestCache:
    """Serves manifests and other documents. Equal concurrent requests share one to the source.

    What never changes, such as a digest, is served from the store while the client's permission is
    cached. Anything else goes to the source; the response is reused for ``tag_ttl_s``, and a
    denial for at most ``--denial-ttl``.

    A stored manifest is revalidated with HEAD, because pull limits count only GETs. While the
    source is unavailable, takes too long or limits requests, the client's last response is served
    stale.
    """

    def __init__(
        self,
        authorizations: AuthorizationCache,
        store: ManifestStore,
        *,
        tag_ttl_s: float = 0.0,
        clock: Clock = monotonic,
    ) -> None:
        self._source = authorizations.source
        self._store = store
        self.authorizations = authorizations
        self._tag_ttl_s = tag_ttl_s
        self._recent = ExpiringDict[bytes, Manifest | Denied | str](
            _MAX_RECENT, tag_ttl_s, clock=clock, kind=DocumentCache
        )
        """The source's last responses; a text is why a document is too large."""
        self._in_flight = SingleFlight[tuple[bytes, bool, bool, bool], Manifest](
            "manifest", repeat_after_s=authorizations.timeout_s, is_stale=lambda found: found.stale
        )
        self._written = ExpiringDict[tuple[Repository, str], None](
            _MAX_RECENT, _CHANGED_S, clock=clock
        )

    def invalidate(self, repository: Repository, reference: str) -> None:
        """After a push or delete of ``reference``, bypass the cache for it, and for lists."""
        self._source.repository_changed(repository)
        self._written[repository, reference] = None
        self._written[repository, _DOCUMENTS] = None

    async def discard(self, repository: Repository) -> None:
        """Delete the tags and documents of a repository, after its origin has contradicted one."""
        await self._store.untag(repository)
        self._source.repository_changed(repository)

    async def get(self, query: Query) -> Manifest:
        """The manifest or document.

        Raises `Denied`, `Unavailable`, `DigestMismatch` for a wrong digest, or `Unverifiable` if
        the origin must answer the client itself.
        """
        if _is_referrers_list(query) and (query.repository, _DOCUMENTS) in self._written:
            raise Unverifiable(f"a client that has just pushed may replace {query}")
        return await self.authorizations.imports.answer(query, partial(self._from_origin, query))

    async def _from_origin(self, query: Query) -> Manifest:
        repository = query.repository
        credentials = await self._source.effective_credentials(query.registry, query.credentials)
        query = replace(query, credentials=credentials)
        name = query.reference if isinstance(query, ManifestQuery) else _DOCUMENTS
        if (repository, name) in self._written:
            query = replace(query, no_cache=True)
        if (found := await self._immutable(query)) is not None:
            return found
        parts = (query.registry, repository.name, query.reference, *sorted(_accepts(query)))
        key = salted_hash(*parts, credentials=credentials)
        recent = self._get_recent(key, query)
        if recent is not None and (found := await self._with_body(query, recent)):
            return found
        accepts_mirror = isinstance(query, ManifestQuery) and query.accepts_mirror
        flight = (key, _is_head(query), query.no_cache, accepts_mirror)
        fresh = self._in_flight.run(flight, partial(self._fetch, key, query))
        stale = partial(self._stale, query)
        return await self.authorizations.wait(repository, fresh, stale, query.stale_after_s)

    async def needs_login(self, query: Query) -> bool:
        """Whether the answer is stored, but this client was not allowed to read it."""
        credentials = await self._source.effective_credentials(query.registry, query.credentials)
        if not await self._is_stored(query):
            return False
        return await self._stale(replace(query, credentials=credentials)) is None

    async def or_absent(
        self, query: ManifestQuery, fresh: Coroutine[Any, Any, Manifest]
    ) -> Manifest:
        """The outcome of ``fresh``. In an outage, a signature's last 404 is a stale answer too.

        Clients take a 404 for an image without signatures, but fail at any other error. `get`
        leaves this out, because other nodes would take a seeder's stale 404 for a fresh one.
        """
        if not _is_for_referrers(query):
            return await fresh
        absent = partial(self._stale_404, query, f"registry {query.registry} is slow to answer")
        try:
            found: Manifest | Denied = await self.authorizations.wait(
                query.repository, fresh, absent
            )
        except EagleError as error:
            if is_outage(error) and (denial := await self._stale_404(query, str(error))):
                raise denial from error
            raise
        if isinstance(found, Denied):
            raise found
        return found

    async def _stale_404(self, query: ManifestQuery, cause: str) -> Denied | None:
        """The 404 that this client got within ``--stale-if-error``, unless the tag has appeared."""
        if (query.repository, query.reference) in self._written:
            return None
        credentials = await self._source.effective_credentials(query.registry, query.credentials)
        if await self.authorizations.get_stale(_absence(query), credentials) is None:
            return None
        for digest in await self._last_digests(query, any_accept=True):
            if await self.authorizations.get_stale(_confirmation(query, digest), credentials):
                return None  # the 404 has revoked earlier confirmations, so this one is newer
        why = f"{cause}; it had no manifest {query} when it last answered"
        return Denied(why, status=404, code="MANIFEST_UNKNOWN")

    async def _immutable(self, query: Query) -> Manifest | None:
        """The stored answer, if it never changes and the client's permission is cached."""
        if not _is_immutable(query) or query.no_cache:
            return None
        for digest in await self._last_digests(query):
            permission = self.authorizations.get(query.permission(digest), query.credentials)
            if found := await self._stored(query, digest, permission):
                return found
        return None

    async def _fetch(self, key: bytes, query: Query) -> Manifest:
        recent = self._get_recent(key, query)
        if recent is not None and (recent.body or _is_head(query)):
            return recent  # an equal request has ended since the caller looked
        try:
            result, references = await self._ask_source(query)
        except Unverifiable as error:
            if isinstance(query, DocumentQuery) and not query.is_page:
                self._recent.set(key, str(error), ttl_s=_TOO_LARGE_S)
            raise
        except (Unavailable, Denied) as error:
            if isinstance(error, Denied) and error.status != 429:
                if not _is_head(query) or error.status in DENIAL_STATUSES:  # a GET may work
                    ttl_s = min(self._tag_ttl_s, self.authorizations.denial_ttl_s)
                    self._recent.set(key, error.copy(), ttl_s=ttl_s)
                await self._record_denial(query, error)
                raise
            if found := await self._stale(query):
                return replace(found, rate_limited=isinstance(error, Denied))
            raise
        if isinstance(query, ManifestQuery):
            verify_manifest(query, result)
        own = await self._stale(query) if result.stale else None
        if own is not None and own.digest != result.digest and own.age_s < result.age_s:
            return replace(own, rate_limited=result.rate_limited)  # the seeder has missed a push
        if result.digest is not None:
            async with current_budget().documents.charged(query.registry, len(result.body)):
                await self._save(query, result, result.digest, references)
        if not result.stale:
            self._recent[key] = result
        return result

    async def _ask_source(self, query: Query) -> tuple[Manifest, Sequence[str]]:
        """The source's answer, and the names under which it is stored."""
        found = await self._from_source(query)
        if isinstance(query, DocumentQuery):
            return replace(found, digest=digest_of(found.body)), await query.references(found)
        return found, [] if query.is_digest else [query.reference]

    async def _from_source(self, query: Query) -> Manifest:
        """An answer that is newer than the client's last denial here.

        The seeders are asked again before the origin, which may serve only them.
        """
        if isinstance(query, DocumentQuery):
            found = await self._source.document(query)
        else:
            found = await self._revalidate(query) or await self._source.manifest(query)
        if not (found.age_s and await self._was_denied_since(query, found)):
            return found
        if query.no_cache or found.stale:
            return await self._source.fetch_at_origin(query)
        if isinstance(query, ManifestQuery):
            query = replace(query, accepts_mirror=True)
        return await self._from_source(replace(query, no_cache=True))

    async def _was_denied_since(self, query: Query, found: Manifest) -> bool:
        """Whether the client was denied the repository, or the tag, after a seeder's answer."""
        digest = found.digest or digest_of(found.body)
        name = query.permission(digest)
        if await self.authorizations.was_denied_within(name, query.credentials, found.age_s):
            return True
        return found.stale and await self._tag_age_s(query, digest, found.age_s) is None

    async def _stale(self, query: Query) -> Manifest | None:
        """The last answer that this client was allowed to read."""
        for digest in await self._last_digests(query):
            name = query.permission(digest)
            permission = await self.authorizations.get_stale(name, query.credentials)
            found = await self._stored(query, digest, permission)
            if found is None:
                continue
            tag_age_s = await self._tag_age_s(query, digest, self.authorizations.max_stale_s)
            if tag_age_s is not None:
                return replace(found, stale=True, age_s=max(found.age_s, tag_age_s))
        return None

    async def _tag_age_s(self, query: Query, digest: Digest, max_s: float) -> float | None:
        """The time since a tag or branch has led to ``digest``, or else ``max_s``; at most that.

        None if the client has got a 404 for the tag or branch since then.
        """
        if _is_immutable(query):
            return 0.0
        last = await self.authorizations.get_stale(_confirmation(query, digest), query.credentials)
        age_s = max_s if last is None else min(last.age_s, max_s)
        if _tag_of(query):
            # An anonymous client's 404 may hide a private tag.
            may_be_private = last is not None and isinstance(query, ManifestQuery)
            absence = await self.authorizations.get_stale(
                _absence(query), query.credentials, with_anonymous=not may_be_private
            )
            if absence is not None and absence.age_s < age_s:
                return None
        return age_s

    async def _revalidate(self, query: ManifestQuery) -> Manifest | None:
        """The stored manifest, if a HEAD confirms it. None: a GET is needed.

        A denied HEAD is repeated as GET, whose body contains the reason.
        """
        if _is_head(query) or not await self._is_stored(query):
            return None
        head = replace(query, method="HEAD")
        try:
            result = await self._source.manifest(head)
        except Denied as error:
            if error.status == 429:
                raise
            return None
        verify_manifest(head, result)
        return await self._with_body(query, result)

    async def _is_stored(self, query: Query) -> bool:
        for digest in await self._last_digests(query):
            if await self._store.get(digest, query.registry) is not None:
                return True
        return False

    async def _with_body(self, query: Query, result: Manifest) -> Manifest | None:
        """Add the stored body to ``result`` if ``query`` needs one. None: it must be fetched."""
        if result.body or _is_head(query):
            return result
        if result.digest is None:
            return None
        stored = await self._store.get(result.digest, query.registry)
        if stored and stored.media_type not in MANIFESTS and result.media_type in MANIFESTS:
            return None  # it came with a wrong Content-Type
        return stored and replace(
            result, media_type=stored.media_type, size=stored.size, body=stored.body, source="cache"
        )

    async def _stored(
        self, query: Query, digest: Digest, permission: BlobPermission | None
    ) -> Manifest | None:
        """The stored answer, if there is a permission and it came from this registry."""
        if permission is None:
            return None
        stored = await self._store.get(digest, query.registry)
        return stored and replace(stored, age_s=permission.age_s)

    async def _record_denial(self, query: Query, denial: Denied) -> None:
        """Revoke what ``denial`` ends, and record the 404 for a tag or branch.

        To revoke the digest's permission is not enough, because pulls by other names renew it.
        """
        digests = await self._last_digests(query, any_accept=True)
        if await self._may_concern_accept(query, digests, denial):
            return
        self._revoke(query, digests, denial)
        if await self._is_absence_needed(query, denial, is_stored=bool(digests)):
            for digest in digests:
                self.authorizations.revoke(_confirmation(query, digest), query.credentials, denial)
            self.authorizations.put_allowed(_absence(query), query.credentials)

    async def _may_concern_accept(
        self, query: Query, digests: Sequence[Digest], denial: Denied
    ) -> bool:
        """Whether ``denial`` may only mean that ``Accept`` names none of the stored manifests.

        distribution answers 404 for an OCI manifest then, also to ``*/*``. Only a GET tells why.
        """
        if denial.status != 404 or not (digests and isinstance(query, ManifestQuery)):
            return False
        if not _is_head(query):
            return "accept header does not support" in str(denial)
        unnamed = {OCI_MANIFEST, OCI_INDEX} - _accepts(query)
        stored = [await self._store.get(digest, query.registry) for digest in digests]
        return all(each is not None and each.media_type in unnamed for each in stored)

    async def _is_absence_needed(self, query: Query, denial: Denied, *, is_stored: bool) -> bool:
        """Whether ``denial`` says that a tag or branch does not exist, and an outage needs that.

        A branch has many documents, so another one may be stored. The 404s for unknown branches
        would displace permissions.
        """
        if denial.status != 404 or not _tag_of(query):
            return False
        if isinstance(query, DocumentQuery):
            return query.denies_branch(denial) and (is_stored or await self._knows_branch(query))
        return is_stored or _is_for_referrers(query)

    async def _knows_branch(self, query: DocumentQuery) -> bool:
        return bool(await self._store.tagged(query.repository, _branch_reference(query)))

    def _revoke(self, query: Query, digests: Sequence[Digest], denial: Denied) -> None:
        """Revoke the client's permissions for ``digests``.

        The 404 for an unknown tag revokes nothing. On a full disk, any revocation ends all stored
        permissions.
        """
        match _revocation(query, denial):
            case "nothing":
                return
            case "document" if denial.status in DENIAL_STATUSES:
                denial = Denied(str(denial), status=404, code="")  # it covers no other name
        if not digests and denies_repository(denial):
            digests = [_UNKNOWN]
        for digest in digests:
            self.authorizations.revoke(query.permission(digest), query.credentials, denial)

    async def _last_digests(self, query: Query, any_accept: bool = False) -> list[Digest]:
        """The requested digest, or the tag's stored digests that match ``Accept``, newest first."""
        if isinstance(query, ManifestQuery) and query.is_digest:
            return [parse_digest(query.reference)]
        accepts = _accepts(query)
        return [
            each.digest
            for each in await self._store.tagged(query.repository, query.reference)
            if any_accept or is_same_response(accepts, each.media_type, each.accepts)
        ]

    async def _save(
        self, query: Query, result: Manifest, digest: Digest, references: Sequence[str]
    ) -> None:
        has_name = bool(references) or isinstance(query, ManifestQuery)
        if has_name and result.body and result.source != "cache":
            await self._store.put(result, query.registry)
        name = query.permission(digest)
        self.authorizations.put_allowed(name, query.credentials, age_s=result.age_s)
        if not _is_immutable(query):
            confirmation = _confirmation(query, digest)
            self.authorizations.put_allowed(confirmation, query.credentials, age_s=result.age_s)
        response = TagResponse(digest, result.media_type, _accepts(query))
        for reference in references:
            await self._store.tag(query.repository, reference, response)
        if (
            isinstance(query, DocumentQuery)
            and query.branch
            and not await self._knows_branch(query)
        ):
            await self._store.tag(query.repository, _branch_reference(query), response)

    def _get_recent(self, key: bytes, query: Query) -> Manifest | None:
        if query.no_cache:
            return None
        outcome = self._recent.get(key)
        if isinstance(outcome, Denied):
            raise outcome.copy()
        if isinstance(outcome, str):
            raise Unverifiable(outcome)
        age_s = self._tag_ttl_s - self._recent.left_s(key)
        return outcome and replace(outcome, age_s=outcome.age_s + age_s)


def _is_immutable(query: Query) -> bool:
    return query.is_digest if isinstance(query, ManifestQuery) else query.is_immutable


def _confirmation(query: Query, digest: Digest) -> BlobRef:
    """The name of a permission that opens nothing, and only dates the answer for a tag or branch.

    That of the digest cannot, because pulls by other names renew it.
    """
    name = f"{query.reference}@{digest}".encode("utf-8", "surrogateescape")
    return BlobRef(query.repository, digest_of(name), is_manifest=True)


def _tag_of(query: Query) -> str:
    """The tag or branch that ``query`` names; empty if it names none."""
    if isinstance(query, DocumentQuery):
        return query.branch
    return "" if query.is_digest else query.reference


def _branch_reference(query: DocumentQuery) -> str:
    """A name in the store that only says that a document of the branch has been stored."""
    return f"branch {query.branch}"


def _absence(query: Query) -> BlobRef:
    """The name of a permission that opens nothing, and only dates a 404 for a tag or branch."""
    name = f"no {_tag_of(query)}".encode("utf-8", "surrogateescape")
    return BlobRef(query.repository, digest_of(name), is_manifest=True)


def _is_for_referrers(query: Query) -> bool:
    """Whether it names a tag under which clients look for signatures and other referrers."""
    return isinstance(query, ManifestQuery) and bool(REFERRERS_TAG.fullmatch(query.reference))


def _is_referrers_list(query: Query) -> bool:
    """Whether it names the index that a client extends after its push of a referrer.

    An older copy would drop other referrers (OCI distribution-spec, "Pushing manifests with
    subject").
    """
    return _is_for_referrers(query) and "." not in query.reference


def _revocation(query: Query, denial: Denied) -> Revocation:
    """What ``denial`` ends. A registry with a list of allowed tags may forbid only signatures."""
    if isinstance(query, DocumentQuery):
        return query.revocation(denial)
    return "document" if denial.status == 403 and _is_for_referrers(query) else "repository"


def _is_head(query: Query) -> bool:
    return isinstance(query, ManifestQuery) and query.method == "HEAD"


def _accepts(query: Query) -> frozenset[str]:
    return accepted(query.accept) if isinstance(query, ManifestQuery) else frozenset()


def verify_manifest(query: ManifestQuery, result: Manifest) -> None:
    """Raise `DigestMismatch` unless the body matches the requested and the reported digest.

    Raises `Unavailable` if the response to a GET is empty.
    """
    named = parse_digest(query.reference) if query.is_digest else result.digest
    found = digest_of(result.body) if result.body else result.digest
    if query.method != "HEAD" and not result.body:
        raise Unavailable(f"empty response for manifest {query}")
    if found != result.digest or (named is not None and found not in (named, None)):
        raise DigestMismatch(f"manifest {query} has digest {found} when {named} was expected")
