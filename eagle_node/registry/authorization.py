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
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, NewType, Protocol, Self

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import Denied, StartError, Unavailable, Unverifiable
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.files import set_aside, write_atomically
from eagle_node.common.metrics import Metrics
from eagle_node.common.sqlite import AnswerStore, OptionalStore, select
from eagle_node.common.tasks import Clock, SingleFlight, TaskSet, monotonic
from eagle_node.common.tracing import span
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.config.config import Config
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
    identity_of,
)
from eagle_node.registry.documents import DocumentQuery
from eagle_node.registry.names import BlobRef, ImageReference, Repository
from eagle_node.registry.responses import BlobPermission, Manifest

DENIAL_STATUSES = frozenset({401, 403, 404})
"""Statuses that deny the request. Other errors say nothing about permissions."""
_REPOSITORY_DENIALS = frozenset({401, 403})
"""Statuses that deny access to the whole repository."""
_HIDDEN_REPOSITORY = "RepoNotFound"
"""The code of a hub's 404 for a token that may not see a private repository."""
_MAX_PERMISSIONS = 65536
_MAX_TOKENS = 1024
_RENEW_S = 60.0
"""A permission is written to disk at most once in this time, which is little of a stale one's."""
AuthorizationKey = NewType("AuthorizationKey", bytes)
"""A salted hash of credentials and repository, followed by one that includes the digest."""
_GROUP = slice(16)
"""The part of a key that identifies credentials and scope."""
RepositoryOf = Callable[[BlobRef], str | None]
"""The name of the repository of a blob that has a URL; None if the URL stands alone."""


def _no_repository(_: BlobRef) -> None:
    return None


def denies_repository(denial: Denied) -> bool:
    """Whether ``denial`` covers the whole repository, and not only the name that was requested."""
    return denial.status in _REPOSITORY_DENIALS or denial.code == _HIDDEN_REPOSITORY


class _Scope(Struct, frozen=True):
    """All that a refusal of the whole repository covers."""

    permission_key: tuple[str, ...]

    @classmethod
    def of(cls, blob: BlobRef, repository_of: RepositoryOf) -> _Scope:
        """An image's repository; a model with all files, commits and documents; else one URL.

        A hub ignores the case of names.
        """
        name = repository_of(blob) if blob.url_path else blob.repository.name
        if name is not None:
            return cls((blob.registry, name.lower()))
        return cls(blob.permission_key)


_Subject = tuple[BlobRef | _Scope, Credentials]


class ManifestQuery(ImageReference, frozen=True):
    """A client's request for a manifest."""

    method: str
    """GET or HEAD."""
    accept: tuple[str, ...] = ()
    """Values of ``Accept``, in their order; they choose between the forms of a tag's manifest."""
    credentials: Credentials = NODE_CREDENTIALS
    no_cache: bool = False
    """Whether caches are bypassed, as for ``Cache-Control: no-cache``."""
    stale_after_s: ClassVar[float] = math.inf

    def permission(self, digest: Digest) -> BlobRef:
        """The name under which the permission for the manifest with this digest is cached."""
        return BlobRef(self.repository, digest, is_manifest=True)


class RegistryApi(Protocol):
    """Access to registries, directly or through a seeder."""

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Check that ``credentials`` may read ``blob``. Raises `Denied` or `Unavailable`."""

    async def check_at_origin(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """As `check_blob`, but no seeder answers from its cache."""
        return await self.check_blob(blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """Fetch a manifest. Raises `Denied` or `Unavailable`."""

    async def document(self, query: DocumentQuery) -> Manifest:
        """Fetch another document. Raises `Denied`, `Unavailable` or `Unverifiable`."""
        raise Unverifiable(f"{query}: only manifests are fetched here")

    async def fetch_at_origin(self, query: ManifestQuery | DocumentQuery) -> Manifest:
        """As `manifest` or `document`, but no seeder answers from its cache."""
        if isinstance(query, DocumentQuery):
            return await self.document(query)
        return await self.manifest(query)

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see: a node without a login is anonymous."""
        return ANONYMOUS if credentials == NODE_CREDENTIALS else credentials

    def repository_changed(self, repository: Repository) -> None:
        """A client of this node has changed something in ``repository``."""
        return


class Imports:
    """The names whose content an operator has chosen, whatever their origin says. Here: none."""

    def size_of(self, blob: BlobRef) -> int | None:
        """The size of a blob that an import has under this name; None for any other."""
        return None

    def has(self, blob: BlobRef) -> bool:
        """Whether an import has the blob under this name, so that every client may read it."""
        return self.size_of(blob) is not None

    def has_revision(self, query: DocumentQuery) -> bool:
        """Whether ``query`` is about an imported revision of a model."""
        return False

    async def answer(
        self, query: ManifestQuery | DocumentQuery, ask_origin: Callable[[], Awaitable[Manifest]]
    ) -> Manifest:
        """The imported manifest or document, or else the outcome of ``ask_origin``."""
        return await ask_origin()


NO_IMPORTS = Imports()


class StaleWait(Protocol):
    """Decides when a stale answer replaces one that takes long: see `Waiter.fresh_or_stale`."""

    async def __call__[T](
        self,
        repository: Repository,
        fresh: Coroutine[Any, Any, T],
        stale: Callable[[], Awaitable[T | None]],
        limit_s: float = math.inf,
        /,
    ) -> T:
        """The outcome of ``fresh``, or that of ``stale``."""


async def _wait_for_fresh[T](_: Repository, fresh: Coroutine[Any, Any, T], /, *__: object) -> T:
    return await fresh


class _Decision(Struct, frozen=True):
    """The registry's last decision: a denial, or else a permission."""

    decided_at: float
    size: int | None = None
    denial: Denied | None = None
    denials: int = 0
    """Number of earlier denials of any repository. A denial with a higher number is newer."""
    stored_at: float = -math.inf
    """The time of the permission that is on disk."""


class AuthorizationCache:
    """Asks ``source`` whether a client may read a blob. Caches the last ``limit`` decisions.

    A permission is valid for ``--authorization-ttl``, and for ``--stale-if-error`` while the
    registry is down. A denial is valid for ``--denial-ttl`` and replaces the permission. A 401 or
    403 revokes all earlier permissions of the credentials in the repository, also in a hub's.
    """

    def __init__(
        self,
        source: RegistryApi,
        config: Config,
        store: AuthorizationStore | None = None,
        metrics: Metrics | None = None,
        *,
        wait: StaleWait = _wait_for_fresh,
        repository_of: RepositoryOf = _no_repository,
        imports: Imports = NO_IMPORTS,
        clock: Clock = monotonic,
        limit: int = _MAX_PERMISSIONS,
    ) -> None:
        self.source = source
        self.wait = wait
        self.imports = imports
        self.max_stale_s = config.stale_if_error
        self._repository_of = repository_of
        self._config = config
        self._store = store
        self._metrics = metrics
        self._clock = clock
        self._limit = limit
        self._in_flight = SingleFlight[_Subject, BlobPermission]("authorization check")
        self._salt = secrets.token_bytes(16)
        self._decisions = BoundedDict[AuthorizationKey, _Decision](limit)
        self._denied = BoundedDict[bytes, tuple[float, int]](limit)
        """Time and number of the last denial of a repository, by `_GROUP`."""
        self._evicted_denial = (-math.inf, 0)
        """The last denial that `_denied` has evicted. It counts for every group without an entry,
        so that no revoked permission returns."""
        self._denials = 0
        self._logins = BoundedDict[bytes, Credentials](_MAX_TOKENS)
        """The login for which each token was issued, by a hash of registry and token."""
        self._token_scopes = ExpiringDict[bytes, None](_MAX_TOKENS, clock=clock)
        """Hashes of each unexpired token with a repository for which it was requested."""

    async def effective_credentials(self, blob: BlobRef, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see. Decisions are cached under them."""
        return await self.source.effective_credentials(blob.registry, credentials)

    async def check(
        self, blob: BlobRef, credentials: Credentials, stale_after_s: float = math.inf
    ) -> BlobPermission:
        """The client's permission to read ``blob``. Raises `Denied` if the registry denies it.

        A stale permission is returned if the registry is down, limits requests, or takes longer
        than ``stale_after_s``. Without one, `Unavailable` or `Denied` with 429 is raised.
        """
        with span("authorization check", "internal", blob.attributes):
            credentials = await self.effective_credentials(blob, credentials)
            if (known := self.get(blob, credentials)) is not None:
                return known
            subject = (blob, credentials)
            fresh = self._in_flight.run(subject, lambda: self._ask(*subject))
            stale = partial(self.get_stale, blob, credentials)
            found = await self.wait(blob.repository, fresh, stale, stale_after_s)
        if found.stale and self._metrics is not None:
            self._metrics.stale_responses.labels("blob").inc()
        return found

    async def renew(self, blobs: Iterable[BlobRef], credentials: Credentials) -> None:
        """Prepare cached blobs for an outage, though nobody reads them now.

        Only a permission with less than half of ``--stale-if-error`` left costs a request. The
        first failure ends it. Raises the error of `check` if that blob then has no permission.
        """
        if not self.max_stale_s:
            return
        for blob in blobs:
            identity = await self.effective_credentials(blob, credentials)
            last = await self.get_stale(blob, identity)
            is_due = last is None or last.age_s >= self.max_stale_s / 2
            if is_due and (await self.check(blob, credentials)).stale:
                return

    def token_issued(
        self,
        registry: str,
        token: ClientCredentials,
        login: Credentials,
        repositories: Iterable[str],
        lifetime_s: float,
    ) -> None:
        """From now on, the permissions and revocations of ``token`` are those of ``login`` too.

        Until it expires, it has the login's stale permissions in ``repositories``: a token service
        may answer while its registry is down.
        """
        self._logins[self.salted(registry, credentials=token).digest()] = login
        for name in repositories:
            scope = self._token_scope(Repository(registry, name), token)
            self._token_scopes.set(scope, None, ttl_s=lifetime_s)

    def _token_scope(self, repository: Repository, token: Credentials) -> bytes:
        return self.salted(*repository.permission_key, credentials=token).digest()

    def login_of(self, blob: BlobRef, credentials: Credentials) -> Credentials | None:
        """The login for which a token of the blob's registry was issued; None if it is unknown."""
        if not self._logins or blob.url_path:
            return None
        return self._logins.get(self.salted(blob.registry, credentials=credentials).digest())

    def forget(self, blob: BlobRef, credentials: Credentials) -> None:
        """Invalidate the decision after this client has pushed or deleted ``blob``.

        Seeders may have cached the old decision, so they are bypassed for a while.
        """
        for identity in {credentials, ANONYMOUS}:
            self._decisions.pop(self.key(blob, identity), None)
            if self._store is not None:
                self._store.revoke(blob, identity)
        self.source.repository_changed(blob.repository)

    def forget_all(self) -> None:
        """Drop all decisions in memory. What a denial has revoked stays revoked."""
        self._decisions.clear()

    async def _ask(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        try:
            found = await self.source.check_blob(blob, credentials)
            if await self.was_denied_within(blob, credentials, found.age_s):
                found = await self.source.check_at_origin(blob, credentials)
            self.put_allowed(blob, credentials, found.size, age_s=found.age_s)
        except (Denied, Unavailable) as error:
            if isinstance(error, Denied):
                if error.status in DENIAL_STATUSES:
                    denial = _Decision(decided_at=self._clock(), denial=error.copy())
                    self._decisions[self.key(blob, credentials)] = denial
                    self.revoke(blob, credentials, error)
                if error.status != 429:
                    raise
            stale = await self.get_stale(blob, credentials)
            if stale is None:
                raise
            found = replace(stale, rate_limited=isinstance(error, Denied))
        return found

    def key(self, blob: BlobRef, credentials: Credentials) -> AuthorizationKey:
        """The cache key. A signed URL is a credential too, so its query is included."""
        scope = _Scope.of(blob, self._repository_of)
        group = self.salted(*scope.permission_key, credentials=credentials)
        whole = self.salted(*blob.permission_key, credentials=credentials)
        return AuthorizationKey(group.digest()[_GROUP] + whole.digest())

    def salted(self, *parts: str, credentials: Credentials) -> hashlib.blake2b:
        """A salted hash of ``parts`` and ``credentials``."""
        text = "\0".join((*parts, identity_of(credentials)))
        return hashlib.blake2b(text.encode("utf-8", "surrogateescape"), key=self._salt)

    def get(self, blob: BlobRef, credentials: Credentials) -> BlobPermission | None:
        """The unexpired permission, or None on a cache miss. A cached denial raises `Denied`."""
        if (size := self.imports.size_of(blob)) is not None:
            return BlobPermission(size=size)
        key = self.key(blob, credentials)
        if (decision := self._last(key)) is None:
            return None
        age_s = self._clock() - decision.decided_at
        config = self._config
        if age_s >= (config.authorization_ttl if decision.denial is None else config.denial_ttl):
            return None
        self._decisions.move_to_end(key)
        if decision.denial is not None:
            raise decision.denial.copy()
        return BlobPermission(size=decision.size, age_s=age_s)

    async def get_stale(self, blob: BlobRef, credentials: Credentials) -> BlobPermission | None:
        """A stale permission from memory or disk, for use while the registry is unavailable.

        An anonymous permission is valid for all clients, because any client can omit its
        credentials.
        """
        identities = dict.fromkeys((credentials, ANONYMOUS))
        login = self.login_of(blob, credentials)
        scope = self._token_scope(blob.repository, credentials)
        if login is not None and scope in self._token_scopes:
            identities[login] = None
        for identity in identities:
            decision = self._last(self.key(blob, identity))
            if decision is None or decision.denial is not None:
                continue
            if (age_s := self._clock() - decision.decided_at) < self._config.stale_if_error:
                return BlobPermission(size=decision.size, age_s=age_s, stale=True)
        return await self._store.get(blob, *identities) if self._store is not None else None

    def put_allowed(
        self, blob: BlobRef, credentials: Credentials, size: int | None = None, age_s: float = 0.0
    ) -> None:
        """Cache a permission that is ``age_s`` old. A newer decision and a known size stay."""
        if self.imports.has(blob):
            return  # the origin has not given it, and it must end with the import
        if (login := self.login_of(blob, credentials)) is not None:
            self.put_allowed(blob, login, size, age_s)
        key = self.key(blob, credentials)
        decided_at = self._clock() - age_s
        known = self._decisions.get(key)
        if self._is_revoked(key, decided_at) or (
            known is not None and known.decided_at > decided_at
        ):
            return
        if size is None and known is not None:
            size = known.size
        stored_at = last.stored_at if (last := self._last(key)) else -math.inf
        if self._store is not None and decided_at >= stored_at + _RENEW_S:
            self._store.allowed(blob, credentials, size, age_s)
            stored_at = decided_at
        self._decisions[key] = _Decision(decided_at, size, None, self._denials, stored_at)

    def revoke(self, blob: BlobRef, credentials: Credentials, denial: Denied) -> None:
        """Revoke the permissions that ``denial`` contradicts. The denial itself is not cached."""
        if denial.status not in DENIAL_STATUSES:
            return
        is_expired = 'error="invalid_token"' in (denial.challenge or "")  # RFC 6750 section 3.1
        if not is_expired and (login := self.login_of(blob, credentials)) is not None:
            self.revoke(blob, login, denial)
        if is_expired:
            self._token_scopes.pop(self._token_scope(blob.repository, credentials), None)
        is_of_repository = denies_repository(denial)
        if self._store is not None:
            self._store.revoke(blob, credentials, with_repository=is_of_repository)
        key = self.key(blob, credentials)
        if is_of_repository:
            if len(self._denied) == self._limit and key[_GROUP] not in self._denied:
                _, self._evicted_denial = self._denied.popitem(last=False)
            self._denials += 1
            self._denied[key[_GROUP]] = self._clock(), self._denials
        if (decision := self._decisions.get(key)) and decision.denial is None:
            del self._decisions[key]

    async def was_denied_within(
        self, blob: BlobRef, credentials: Credentials, age_s: float
    ) -> bool:
        """Whether the client was denied the blob's repository in the last ``age_s``.

        That ends a seeder's answer of this age. The seeder may never have heard of the denial.
        """
        identities = [credentials]
        if (login := self.login_of(blob, credentials)) is not None:
            identities.append(login)
        decided_at = self._clock() - age_s
        if any(self._is_revoked(self.key(blob, each), decided_at) for each in identities):
            return True
        if self._store is None:
            return False
        return await self._store.was_denied_before_start(blob, identities, age_s)

    def _is_revoked(self, key: AuthorizationKey, decided_at: float) -> bool:
        """Whether the repository was denied after a permission of that time."""
        denied_at, _ = self._denied.get(key[_GROUP], self._evicted_denial)
        return denied_at > decided_at

    def _last(self, key: AuthorizationKey) -> _Decision | None:
        """The last decision, unless it is a permission that a later denial has revoked."""
        decision = self._decisions.get(key)
        if decision is None or decision.denial is not None:
            return decision
        _, number = self._denied.get(key[_GROUP], self._evicted_denial)
        return decision if number <= decision.denials else None


CLOCK_SLACK_S = 300.0
"""A stored permission from further in the future is invalid. Kerberos allows the same skew."""
_BATCH_S = 1.0
"""Permissions collect for this time, so that those of one pull share a transaction."""
_KEY_SIZE = 32
_SCRYPT = {"n": 1 << 14, "r": 8, "p": 1, "maxmem": 64 << 20}
"""RFC 7914: 16 MiB and some 50 ms for each guess."""
_SCHEMA = (
    "CREATE TABLE permission (name BLOB PRIMARY KEY, decided_at REAL NOT NULL, size INTEGER)"
    " WITHOUT ROWID",
    "CREATE INDEX permission_decided ON permission (decided_at)",
    "CREATE TABLE refusal (name BLOB PRIMARY KEY, decided_at REAL NOT NULL) WITHOUT ROWID",
)
_REFUSE = (
    "INSERT INTO refusal VALUES (?, max(?, ?)) ON CONFLICT (name) DO UPDATE SET"
    " decided_at = max(excluded.decided_at, decided_at)"
)
"""A refusal is dated after all that was stored before it, also if the clock was set back."""


class _Row(NamedTuple):
    """A stored permission."""

    decided_at: float
    size: int | None


class AuthorizationStore(AnswerStore):
    """Stores permissions in ``directory``.

    It is only a cache. Times are wall-clock, because they outlive the process. Entries older than
    ``limit_s`` are deleted.
    """

    MIGRATIONS = (_SCHEMA,)
    FORGET = ("DELETE FROM permission",)

    def __init__(
        self,
        directory: Path,
        limit_s: float,
        clock: Clock = time.time,
        repository_of: RepositoryOf = _no_repository,
    ) -> None:
        super().__init__(directory / "permissions.sqlite")
        self._repository_of = repository_of
        self._key_file = _KeyFile(directory / "permissions.key")
        self._limit_s = limit_s
        self._clock = clock
        self._secret = b""
        self._pending: dict[_Subject, tuple[float | None, int | None]] = {}
        """For a blob: time and size of its permission, or no time to delete it. For a scope:
        the time of its denial."""
        self._failed_at = -math.inf
        """When a revocation was last not written. It may concern any earlier permission."""
        self._saved_failed_at = -math.inf
        """The one that the key file has."""
        self._last_denial_before_start = -math.inf
        self._password_hashes = BoundedDict[bytes, bytes](1024)
        """Only the database thread uses them."""
        self._wake = asyncio.Event()
        self._optional = OptionalStore("registry permissions")
        self._optional_key_file = OptionalStore("the time of a revocation")
        self._tasks = TaskSet()

    async def __aenter__(self) -> Self:
        self._secret, self._failed_at = await asyncio.to_thread(self._key_file.load)
        self._saved_failed_at = self._failed_at
        await super().__aenter__()
        if self._failed_at > self._clock():  # the clock was set back, so any row may be older
            with suppress(Unavailable):
                await self.forget()
                self._failed_at = self._clock()
                self._wake.set()
        latest = self._rows(tuple[float], "SELECT coalesce(max(decided_at), 0) FROM refusal")
        for (decided_at,) in await self._optional.attempt(latest, is_read=True) or ():
            self._last_denial_before_start = decided_at
        self._tasks.spawn(self._flush_periodically(), name="authorization-store", essential=True)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._tasks.cancel()
        await self._flush()
        await self._save_failure()
        await super().__aexit__(*error)

    def allowed(
        self, blob: BlobRef, credentials: Credentials, size: int | None = None, age_s: float = 0.0
    ) -> None:
        """Record that the registry allowed ``credentials`` to read ``blob``, ``age_s`` ago.

        A newer permission on disk stays, unless it is from the future.
        """
        self._pending[blob, credentials] = self._clock() - age_s, size
        self._wake.set()

    def revoke(
        self, blob: BlobRef, credentials: Credentials, *, with_repository: bool = False
    ) -> None:
        """Delete a permission, or all earlier ones in its repository."""
        self._pending[blob, credentials] = None, None
        if with_repository:
            self._pending[_Scope.of(blob, self._repository_of), credentials] = self._clock(), None
        self._wake.set()

    def forget(self) -> Awaitable[None]:
        """Withdraw all permissions, also those that are not written yet."""
        self._pending = {
            subject: row for subject, row in self._pending.items() if isinstance(subject[0], _Scope)
        }
        return super().forget()

    async def get(self, blob: BlobRef, *identities: Credentials) -> BlobPermission | None:
        """The first unexpired permission of any of ``identities``. It is always stale."""
        query = (
            "SELECT decided_at, size FROM permission WHERE name = ? AND decided_at >="
            " coalesce((SELECT decided_at FROM refusal WHERE name = ?), 0)"
        )

        def work(connection: sqlite3.Connection) -> list[_Row]:
            scope = _Scope.of(blob, self._repository_of)
            keys = ((self._row_key(blob, i), self._row_key(scope, i)) for i in identities)
            return [row for each in keys for row in select(connection, _Row, query, *each)]

        await self._flush()
        rows = await self._optional.attempt(self.read(work), is_read=True)
        if rows is None:
            return None
        for decided_at, size in rows:
            age_s = self._clock() - decided_at
            if decided_at > self._failed_at and -CLOCK_SLACK_S <= age_s < self._limit_s:
                return BlobPermission(size=size, age_s=max(0.0, age_s), stale=True)
        return None

    async def was_denied_before_start(
        self, blob: BlobRef, identities: Iterable[Credentials], age_s: float
    ) -> bool:
        """Whether a former process has stored a denial of the repository in the last ``age_s``.

        Most ages begin after all of those, and cost no read.
        """
        since = self._clock() - age_s
        if since >= self._last_denial_before_start:
            return False

        def work(connection: sqlite3.Connection) -> bool:
            scope = _Scope.of(blob, self._repository_of)
            query = "SELECT 1 FROM refusal WHERE name = ? AND decided_at > ?"
            names = (self._row_key(scope, each) for each in identities)
            return any(connection.execute(query, (name, since)).fetchone() for name in names)

        return bool(await self._optional.attempt(self.read(work), is_read=True))

    async def _flush_periodically(self) -> None:
        while True:
            await self._wake.wait()
            await asyncio.sleep(_BATCH_S)
            await self._flush()
            await self._save_failure()

    async def _flush(self) -> None:
        self._wake.clear()
        pending = self._pending
        self._pending = {}

        def work(connection: sqlite3.Connection) -> sqlite3.Cursor:
            ((latest,),) = connection.execute("SELECT coalesce(max(decided_at), 0) FROM permission")
            for (resource, identity), (at, size) in pending.items():
                name = self._row_key(resource, identity)
                if isinstance(resource, _Scope):
                    connection.execute(_REFUSE, (name, at, math.nextafter(latest, math.inf)))
                elif at is None:
                    connection.execute("DELETE FROM permission WHERE name = ?", (name,))
                else:
                    connection.execute(
                        "INSERT INTO permission VALUES (?, ?, ?) ON CONFLICT (name) DO UPDATE SET"
                        " decided_at = max(excluded.decided_at, iif(decided_at > ?, 0, decided_at))"
                        ", size = coalesce(excluded.size, size)",
                        (name, at, size, self._clock()),
                    )
            oldest = max(self._clock() - self._limit_s, self._failed_at)
            connection.execute(
                "DELETE FROM permission WHERE decided_at < ? OR name IN"
                " (SELECT name FROM permission ORDER BY decided_at DESC LIMIT -1 OFFSET ?)",
                (oldest, _MAX_PERMISSIONS),
            )
            return connection.execute("DELETE FROM refusal WHERE decided_at < ?", (oldest,))

        has_failed = bool(pending) and await self._optional.attempt(self.write(work)) is None
        has_revocation = any(
            at is None or isinstance(resource, _Scope) for (resource, _), (at, _) in pending.items()
        )
        if has_failed and has_revocation:
            self._failed_at = max(self._failed_at, self._clock())
            self._wake.set()

    async def _save_failure(self) -> None:
        """Write a new `_failed_at`. No request waits for that, because the disk may stall."""
        if (failed_at := self._failed_at) == self._saved_failed_at:
            return

        def save() -> None:
            self._key_file.save_failure(failed_at)
            self._saved_failed_at = failed_at

        await self._optional_key_file.attempt(asyncio.to_thread(save))

    def _row_key(self, resource: BlobRef | _Scope, identity: Credentials) -> bytes:
        text = "\0".join(resource.permission_key).encode("utf-8", "surrogateescape")
        keyed = hashlib.blake2b(text + b"\0" + self._identity(identity), key=self._secret)
        return keyed.digest()[:_KEY_SIZE]

    def _identity(self, identity: Credentials) -> bytes:
        """A stable identifier of credentials. Tokens cannot be guessed, so they skip scrypt."""
        if not isinstance(identity, ClientCredentials):
            return b"anybody" if identity == ANONYMOUS else b"this node"
        raw = identity.authorization.encode("utf-8", "surrogateescape")
        if raw[:7].lower() == b"bearer ":
            return hashlib.blake2b(raw, key=self._secret).digest()
        if raw not in self._password_hashes:
            self._password_hashes[raw] = hashlib.scrypt(raw, salt=self._secret, **_SCRYPT)
        return self._password_hashes[raw]


class _KeyFile:
    """The secret of the stored permissions, then the time at which a revocation was last lost.

    The time is in milliseconds, and absent at first. It shares the secret's block, so a full disk
    takes it, unless the file system copies on write. Both methods block.
    """

    _TIME_SIZE = 8

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self) -> tuple[bytes, float]:
        """The secret, and the time in seconds or 0. Raises `StartError`.

        A missing or damaged file is made anew, with a random secret that only this user can read.
        """
        path = self._path
        try:
            with suppress(FileNotFoundError):
                found = path.read_bytes()
                if len(found) in (_KEY_SIZE, _KEY_SIZE + self._TIME_SIZE):
                    return found[:_KEY_SIZE], int.from_bytes(found[_KEY_SIZE:]) / 1000
                set_aside(path, f"it has {len(found)} bytes instead of {_KEY_SIZE}")
            secret = secrets.token_bytes(_KEY_SIZE)
            write_atomically(path, secret, mode=0o600)
        except OSError as error:
            raise StartError(f"cannot use {path}: {error.strerror}") from error
        return secret, 0.0

    def save_failure(self, failed_at: float) -> None:
        """Write the time in place. Raises `Unavailable`."""
        try:
            with self._path.open("r+b", buffering=0) as file:
                file.seek(_KEY_SIZE)
                file.write(math.ceil(failed_at * 1000).to_bytes(self._TIME_SIZE))
                os.fsync(file.fileno())
        except OSError as error:
            raise Unavailable(f"{self._path}: {error.strerror}") from error
