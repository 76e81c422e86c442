"""Caches which credentials may read which blobs.

A cached blob is served only to clients that the registry would serve it to. So the registry is
asked about each combination of repository, digest and credentials.

Permissions are also stored on disk. After a restart they are used only while the registry is
unavailable. The file contains no names or credentials: each row's key is a hash, keyed with a
secret of this node. Passwords go through scrypt first (RFC 7914), so they are hard to guess even
with the secret.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import secrets
import sqlite3
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NewType, Self

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import Denied, StartError, Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.sqlite import Database, OptionalStore
from eagle_node.common.tasks import Clock, SingleFlight, TaskSet, monotonic
from eagle_node.common.tracing import span
from eagle_node.common.values import BoundedDict, Origin
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    Anonymous,
    ClientCredentials,
    Credentials,
    NodeCredentials,
    identity_of,
)
from eagle_node.registry.files import origin_of
from eagle_node.registry.names import BlobRef, Repository

if TYPE_CHECKING:
    from eagle_node.registry.manifests import ManifestQuery
    from eagle_node.registry.responses import Manifest

DECISIVE_STATUSES = frozenset({401, 403, 404})
"""Statuses that deny the request. Other errors say nothing about permissions."""
REPOSITORY_REFUSALS = frozenset({401, 403})
"""Statuses that deny access to the whole repository."""
CLOCK_SLACK_S = 300.0
"""A stored permission is invalid if its time is further in the future than this."""
_BATCH_S = 1.0
_RENEW_S = 60.0
"""A permission is written to disk at most once in this time."""
_MAX_PERMISSIONS = 65536
_MAX_SLOW_HASHES = 1024
_KEY_SIZE = 32
_SCRYPT = {"n": 1 << 14, "r": 8, "p": 1, "maxmem": 64 << 20}
"""RFC 7914: 16 MiB and some 50 ms for each guess."""
_BlobAndReader = tuple[BlobRef | Repository, Credentials]


class StoredPermission(Struct, frozen=True, kw_only=True):
    """A permission that was read from disk."""

    size: int | None
    """Size of the blob, if known."""
    age_s: float


class _StoredDecision(Struct, frozen=True):
    """A pending write. For a blob, the time of the permission, or None to delete it.

    For a repository, the time of the denial.
    """

    decided_at: float | None
    size: int | None = None


_CREATE = (
    "CREATE TABLE word (name BLOB PRIMARY KEY, said_at REAL NOT NULL, size INTEGER) WITHOUT ROWID",
    "CREATE INDEX word_said ON word (said_at)",
)


_ADD_REFUSALS = (
    "CREATE TABLE refusal (name BLOB PRIMARY KEY, said_at REAL NOT NULL) WITHOUT ROWID",
)


_RENAME = (
    "ALTER TABLE word RENAME TO permission",
    "ALTER TABLE permission RENAME COLUMN said_at TO decided_at",
    "ALTER TABLE refusal RENAME COLUMN said_at TO decided_at",
)


class AuthorizationStore:
    """Stores permissions in ``directory``; an async context manager.

    It is only a cache. Times are wall-clock, because they outlive the process. Entries older than
    ``limit_s`` are deleted.
    """

    def __init__(self, directory: Path, limit_s: float, clock: Clock = time.time) -> None:
        self._directory = directory
        self._limit_s = limit_s
        self._clock = clock
        self._database = Database(directory / "rights.sqlite", (_CREATE, _ADD_REFUSALS, _RENAME))
        self._secret = b""
        self._pending: dict[_BlobAndReader, _StoredDecision] = {}
        self._noted: BoundedDict[_BlobAndReader, float] = BoundedDict(_MAX_PERMISSIONS)
        self._refused: BoundedDict[tuple[Repository, Credentials], float] = BoundedDict(
            _MAX_PERMISSIONS
        )
        self._slow: BoundedDict[str, bytes] = BoundedDict(_MAX_SLOW_HASHES)
        """scrypt hashes of passwords. Only the database thread uses them."""
        self._wake = asyncio.Event()
        self._memory = OptionalStore("registry permissions")
        self._tasks = TaskSet()

    async def __aenter__(self) -> Self:
        self._secret = await asyncio.to_thread(_secret_in, self._directory / "rights.key")
        await self._database.__aenter__()
        self._tasks.spawn(self._keep(), name="rights", essential=True)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._tasks.cancel()
        await self._flush()
        await self._database.__aexit__(*error)

    def allowed(
        self, blob: BlobRef, credentials: Credentials, size: int | None = None, age_s: float = 0.0
    ) -> None:
        """Record that the registry allowed ``credentials`` to read ``blob``, ``age_s`` ago."""
        question, decided_at = (blob, credentials), self._clock() - age_s
        noted_at = self._noted.get(question, -math.inf)
        refused_at = self._refused.get((blob.repository, credentials), -math.inf)
        if decided_at < refused_at or (noted_at > refused_at and decided_at < noted_at + _RENEW_S):
            return
        self._noted[question] = decided_at
        self._note(question, _StoredDecision(decided_at, size))

    def revoked(self, blob: BlobRef, credentials: Credentials) -> None:
        """Delete a permission."""
        self._noted.pop((blob, credentials), None)
        self._note((blob, credentials), _StoredDecision(None))

    def refused(self, blob: BlobRef, credentials: Credentials, status: int) -> None:
        """Record a denial. It revokes permissions as `AuthorizationMemory.revoke` does."""
        if status in DECISIVE_STATUSES:
            self.revoked(blob, credentials)
        if status in REPOSITORY_REFUSALS and not blob.url_path:
            now = self._clock()
            self._refused[blob.repository, credentials] = now
            self._note((blob.repository, credentials), _StoredDecision(now))

    async def recall(self, blob: BlobRef, *readers: Credentials) -> StoredPermission | None:
        """The first unexpired permission of any of ``readers``."""
        await self._flush()

        def work(connection: sqlite3.Connection) -> StoredPermission | None:
            for reader in readers:
                row: Any = connection.execute(
                    "SELECT decided_at, size FROM permission WHERE name = ? AND decided_at >="
                    " coalesce((SELECT decided_at FROM refusal WHERE name = ?), 0)",
                    (self._name(blob, reader), self._name(blob.repository, reader)),
                ).fetchone()
                if row is None:
                    continue
                age_s = self._clock() - row[0]
                if -CLOCK_SLACK_S <= age_s < self._limit_s:
                    return StoredPermission(size=row[1], age_s=max(0.0, age_s))
            return None

        return await self._memory.attempt(self._database.read(work))

    def _note(self, question: _BlobAndReader, note: _StoredDecision) -> None:
        self._pending[question] = note
        self._wake.set()

    async def _keep(self) -> None:
        while True:
            await self._wake.wait()
            await asyncio.sleep(_BATCH_S)
            await self._flush()

    async def _flush(self) -> None:
        self._wake.clear()
        pending, self._pending = self._pending, {}
        if not pending:
            return

        def work(connection: sqlite3.Connection) -> None:
            for (what, reader), note in pending.items():
                name = self._name(what, reader)
                if isinstance(what, Repository):
                    row = (name, note.decided_at)
                    connection.execute("INSERT OR REPLACE INTO refusal VALUES (?, ?)", row)
                    continue
                if note.decided_at is None:
                    connection.execute("DELETE FROM permission WHERE name = ?", (name,))
                    continue
                connection.execute(
                    "INSERT INTO permission VALUES (?, ?, ?) ON CONFLICT (name) DO UPDATE SET"
                    " decided_at = excluded.decided_at, size = coalesce(excluded.size, size)",
                    (name, note.decided_at, note.size),
                )
            connection.execute(
                "DELETE FROM permission WHERE decided_at < ? OR name IN"
                " (SELECT name FROM permission ORDER BY decided_at DESC LIMIT -1 OFFSET ?)",
                (self._clock() - self._limit_s, _MAX_PERMISSIONS),
            )
            connection.execute(
                "DELETE FROM refusal WHERE decided_at < ?", (self._clock() - self._limit_s,)
            )

        await self._memory.attempt(self._database.write(work))

    def _name(self, what: BlobRef | Repository, reader: Credentials) -> bytes:
        parts = (what.registry, what.name) if isinstance(what, Repository) else what.permission_key
        text = "\0".join(parts).encode("utf-8", "surrogateescape")
        question = hashlib.blake2b(text, key=self._secret)
        question.update(self._who(reader))
        return question.digest()[:_KEY_SIZE]

    def _who(self, reader: Credentials) -> bytes:
        """A stable identifier of credentials. Tokens cannot be guessed, so they skip scrypt."""
        match reader:
            case Anonymous():
                return b"\0anybody"
            case NodeCredentials():
                return b"\0this node"
            case ClientCredentials(authorization):
                return self._hashed(authorization)

    def _hashed(self, authorization: str) -> bytes:
        raw = authorization.encode("utf-8", "surrogateescape")
        if authorization[:7].lower() == "bearer ":
            return b"\0" + hashlib.blake2b(raw, key=self._secret).digest()
        if authorization not in self._slow:
            self._slow[authorization] = hashlib.scrypt(raw, salt=self._secret, **_SCRYPT)
        return b"\0" + self._slow[authorization]


def _secret_in(path: Path) -> bytes:
    """Read the key from ``path``, or create a random one that only this user can read."""
    try:
        found = path.read_bytes()
        if len(found) == _KEY_SIZE:
            return found
        path.unlink()
    except FileNotFoundError:
        pass
    except OSError as error:
        raise StartError(f"cannot read {path}: {error.strerror}") from error
    drawn = secrets.token_bytes(_KEY_SIZE)
    try:
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(file, "wb") as opened:
            opened.write(drawn)
    except OSError as error:
        raise StartError(f"cannot write {path}: {error.strerror}") from error
    return drawn


AuthorizationKey = NewType("AuthorizationKey", bytes)
"""A salted hash of credentials and repository, followed by one that includes the digest."""
_REPOSITORY = 16
"""Length of the key prefix that identifies credentials and repository."""


class BlobPermission(Struct, frozen=True, kw_only=True):
    """The permission to read a blob."""

    size: int | None
    """Size of the blob, if the registry sent it."""
    age_s: float = 0.0
    """Seconds since the registry gave the permission."""
    stale: bool = False
    """Whether it has expired, and is used because the registry is unavailable."""
    rate_limited: bool = False
    """Whether it is stale because of a rate limit. Other nodes should not retry then."""


class _Decision(Struct, frozen=True, kw_only=True):
    """The registry's last decision: a denial, or else a permission."""

    decided_at: float
    size: int | None = None
    refusal: Denied | None = None
    refusals: int = 0
    """Number of earlier denials for these credentials in this repository."""


_NEVER = (-math.inf, 0)


def _group(key: AuthorizationKey) -> bytes:
    """The prefix that all keys of the same credentials and repository share."""
    return key[:_REPOSITORY]


class AuthorizationMemory:
    """An LRU cache of ``limit`` registry decisions, backed by ``store``.

    A permission is valid for ``allow_ttl_s``, and for ``stale_limit_s`` while the registry is down.
    A denial is valid for ``deny_ttl_s`` and replaces the permission. A 401 or 403 revokes all
    earlier permissions of the credentials in the repository. Times are seconds of ``clock``.
    """

    def __init__(
        self,
        allow_ttl_s: float,
        deny_ttl_s: float,
        stale_limit_s: float,
        clock: Clock = monotonic,
        *,
        limit: int = 65536,
        store: AuthorizationStore | None = None,
    ) -> None:
        self._allow_ttl_s = allow_ttl_s
        self._deny_ttl_s = deny_ttl_s
        self._stale_limit_s = stale_limit_s
        self._clock = clock
        self._store = store
        self._salt = secrets.token_bytes(16)
        self._decisions: BoundedDict[AuthorizationKey, _Decision] = BoundedDict(limit)
        self._refused: BoundedDict[bytes, tuple[float, int]] = BoundedDict(limit)
        """Time of the last denial and number of denials, by `_group`."""

    def __len__(self) -> int:
        return len(self._decisions)

    def key(self, blob: BlobRef, credentials: Credentials) -> AuthorizationKey:
        """The cache key for ``blob`` and ``credentials``.

        A signed URL is a credential too, so its query is included.
        """
        # Each file URL has its own permissions.
        scope = blob.permission_key if blob.url_path else blob.permission_key[:2]
        hashed = self._hashed(*scope, credentials=credentials)
        group = hashed.digest()[:_REPOSITORY]
        hashed.update(blob.permission_key[2].encode())
        return AuthorizationKey(group + hashed.digest())

    def fingerprint(self, *parts: str, credentials: Credentials) -> AuthorizationKey:
        """A salted hash of ``parts`` and ``credentials``."""
        return AuthorizationKey(self._hashed(*parts, credentials=credentials).digest())

    def _hashed(self, *parts: str, credentials: Credentials) -> hashlib.blake2b:
        text = "\0".join((*parts, identity_of(credentials)))
        return hashlib.blake2b(text.encode("utf-8", "surrogateescape"), key=self._salt)

    def recall(self, blob: BlobRef, credentials: Credentials) -> BlobPermission | None:
        """The unexpired permission, or None on a cache miss. A cached denial raises `Denied`."""
        key = self.key(blob, credentials)
        decision = self._last(key)
        if decision is None:
            return None
        age_s = self._clock() - decision.decided_at
        if age_s >= (self._allow_ttl_s if decision.refusal is None else self._deny_ttl_s):
            return None
        self._decisions.move_to_end(key)
        if decision.refusal is not None:
            raise decision.refusal.copy()
        return BlobPermission(size=decision.size, age_s=age_s)

    async def recall_stale(self, blob: BlobRef, credentials: Credentials) -> BlobPermission | None:
        """A stale permission from memory or disk, for use while the registry is unavailable.

        An anonymous permission is valid for all clients, because any client can omit its
        credentials.
        """
        readers = dict.fromkeys((credentials, ANONYMOUS))
        for reader in readers:
            decision = self._last(self.key(blob, reader))
            if decision is None or decision.refusal is not None:
                continue
            age_s = self._clock() - decision.decided_at
            if age_s < self._stale_limit_s:
                return BlobPermission(size=decision.size, age_s=age_s, stale=True)
        kept = await self._store.recall(blob, *readers) if self._store is not None else None
        if kept is None:
            return None
        return BlobPermission(size=kept.size, age_s=kept.age_s, stale=True)

    def remember_allowed(
        self,
        blob: BlobRef,
        credentials: Credentials,
        size: int | None = None,
        *,
        age_s: float = 0.0,
    ) -> None:
        """Cache a permission that is ``age_s`` old.

        It does not replace a newer decision, or erase a known size.
        """
        if self._store is not None:
            self._store.allowed(blob, credentials, size, age_s)
        key, decided_at = self.key(blob, credentials), self._clock() - age_s
        known = self._decisions.get(key)
        refused_at, refusals = self._refused.get(_group(key), _NEVER)
        if refused_at > decided_at or (known is not None and known.decided_at > decided_at):
            return
        if size is None and known is not None:
            size = known.size
        self._decisions[key] = _Decision(decided_at=decided_at, size=size, refusals=refusals)

    def forget(self, blob: BlobRef, credentials: Credentials) -> None:
        """Invalidate the cached decision."""
        self._decisions.pop(self.key(blob, credentials), None)
        if self._store is not None:
            self._store.revoked(blob, credentials)

    def remember_denied(self, blob: BlobRef, credentials: Credentials, refusal: Denied) -> None:
        """Cache a denial if its status is 401, 403 or 404."""
        if refusal.status in DECISIVE_STATUSES:
            self._decisions[self.key(blob, credentials)] = _Decision(
                decided_at=self._clock(), refusal=refusal.copy()
            )
            self.revoke(blob, credentials, refusal)

    def revoke(self, blob: BlobRef, credentials: Credentials, refusal: Denied) -> None:
        """Revoke the permissions that ``refusal`` contradicts.

        Unlike `remember_denied`, this caches no denial: the next request goes to the registry.
        """
        if refusal.status not in DECISIVE_STATUSES:
            return
        if self._store is not None:
            self._store.refused(blob, credentials, refusal.status)
        key = self.key(blob, credentials)
        if refusal.status in REPOSITORY_REFUSALS:
            _, refusals = self._refused.get(_group(key), _NEVER)
            self._refused[_group(key)] = self._clock(), refusals + 1
        if (decision := self._decisions.get(key)) and decision.refusal is None:
            del self._decisions[key]

    def _last(self, key: AuthorizationKey) -> _Decision | None:
        """The last decision, unless it is a permission that a later denial has revoked."""
        decision = self._decisions.get(key)
        if decision is None or decision.refusal is not None:
            return decision
        _, refusals = self._refused.get(_group(key), _NEVER)
        return decision if decision.refusals == refusals else None


class RegistryApi:
    """Access to registries, directly or through a seeder."""

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Check that ``credentials`` may read ``blob``. Raises `Denied` or `Unavailable`."""
        raise NotImplementedError

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """Fetch a manifest. Raises `Denied` or `Unavailable`."""
        raise NotImplementedError

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see: a node without a login is anonymous."""
        return ANONYMOUS if credentials == NODE_CREDENTIALS else credentials

    def repository_changed(self, repository: Repository) -> None:
        """A client of this node has changed something in ``repository``."""


class AuthorizationCache:
    """Asks the registry whether a client may read a blob, and caches the decision."""

    def __init__(
        self,
        upstream: RegistryApi,
        memory: AuthorizationMemory,
        metrics: Metrics | None = None,
        *,
        aliases: Callable[[str], Sequence[str]] = lambda registry: (registry,),
    ) -> None:
        """``aliases`` returns all names of a registry, starting with its argument."""
        self._upstream = upstream
        self._aliases = aliases
        self._metrics = metrics
        self._memory = memory
        self._asking: SingleFlight[AuthorizationKey, BlobPermission] = SingleFlight("access check")
        self.recall = memory.recall
        self.remember_allowed = memory.remember_allowed

    def origins(self, blob: BlobRef) -> tuple[Origin, ...]:
        """All names of the blob's origin.

        The origin's permission is valid for a cached copy that came from one of them.
        """
        return tuple(origin_of(blob, each) for each in self._aliases(blob.repository.registry))

    async def effective_credentials(self, blob: BlobRef, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see. Decisions are cached under them."""
        return await self._upstream.effective_credentials(blob.repository.registry, credentials)

    async def check(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """The client's permission to read ``blob``. Raises `Denied` if the registry denies it.

        While the registry is down or rate-limits, a stale permission is returned. Without one,
        `Unavailable` or `Denied` with 429 is raised.
        """
        with span("access check", "internal", blob.attributes):
            credentials = await self.effective_credentials(blob, credentials)
            if (known := self._memory.recall(blob, credentials)) is not None:
                return known
            key = self._memory.key(blob, credentials)
            return await self._asking.run(key, lambda: self._ask(blob, credentials))

    def forget(self, blob: BlobRef, credentials: Credentials) -> None:
        """Invalidate the decision after this client has pushed or deleted ``blob``.

        Seeders may have cached the old decision, so they are bypassed for a while.
        """
        for reader in {credentials, ANONYMOUS}:
            self._memory.forget(blob, reader)
        self._upstream.repository_changed(blob.repository)

    async def _ask(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        try:
            found = await self._upstream.check_blob(blob, credentials)
            self._memory.remember_allowed(blob, credentials, found.size, age_s=found.age_s)
        except (Denied, Unavailable) as error:
            if isinstance(error, Denied):
                self._memory.remember_denied(blob, credentials, error)
                if error.status != 429:
                    raise
            stale = await self._memory.recall_stale(blob, credentials)
            if stale is None:
                raise
            found = replace(stale, rate_limited=isinstance(error, Denied))
        if found.stale and self._metrics is not None:
            self._metrics.stale_responses.labels("blob").inc()
        return found
