"""Caches which credentials may read which blobs.

A cached blob is served only to clients that the registry would serve it to. So the registry is
asked about each combination of repository, digest and credentials.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any, ClassVar, NewType, Protocol

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import Denied, Unavailable, Unverifiable
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, SingleFlight, monotonic
from eagle_node.common.tracing import span
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.config.config import Config
from eagle_node.registry.authenticator import DEFAULT_LIFETIME_S
from eagle_node.registry.authorization_store import (
    MAX_PERMISSIONS,
    AuthorizationStore,
    RepositoryOf,
    Scope,
    Subject,
    no_repository,
)
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
    salted_hash,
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
_MAX_TOKENS = 1024
_RENEW_S = 60.0
"""A permission is written to disk at most once in this time, which is little of a stale one's."""
AuthorizationKey = NewType("AuthorizationKey", bytes)
"""A salted hash of credentials and repository, followed by one that includes the digest."""
_GROUP = slice(16)
"""The part of a key that identifies credentials and scope."""


def denies_repository(denial: Denied) -> bool:
    """Whether ``denial`` covers the whole repository, and not only the name that was requested."""
    return denial.status in _REPOSITORY_DENIALS or denial.code == _HIDDEN_REPOSITORY


class ManifestQuery(ImageReference, frozen=True):
    """A client's request for a manifest."""

    method: str
    """GET or HEAD."""
    accept: tuple[str, ...] = ()
    """Values of ``Accept``, in their order; they choose between the forms of a tag's manifest."""
    credentials: Credentials = NODE_CREDENTIALS
    no_cache: bool = False
    """Whether caches are bypassed, as for ``Cache-Control: no-cache``."""
    accepts_mirror: bool = False
    """Whether ``no_cache`` bypasses only the caches of nodes, and not the registry's mirrors."""
    stale_after_s: ClassVar[float] = math.inf

    def permission(self, digest: Digest) -> BlobRef:
        """The name under which the permission for the manifest with this digest is cached."""
        return BlobRef(self.repository, digest, is_manifest=True)


class RegistryApi(Protocol):
    """Access to registries, directly or through a seeder."""

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Check that ``credentials`` may read ``blob``. Raises `Denied` or `Unavailable`."""

    async def recheck_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """As `check_blob`, but the seeders are told not to answer from their caches.

        One still does in an outage, or if it has release 0.3.0.
        """
        return await self.check_blob(blob, credentials)

    async def check_at_origin(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """As `check_blob`, but no seeder is asked."""
        return await self.check_blob(blob, credentials)

    async def manifest(self, query: ManifestQuery) -> Manifest:
        """Fetch a manifest. Raises `Denied` or `Unavailable`."""

    async def document(self, query: DocumentQuery) -> Manifest:
        """Fetch another document. Raises `Denied`, `Unavailable` or `Unverifiable`."""
        raise Unverifiable(f"{query}: only manifests are fetched here")

    async def fetch_at_origin(self, query: ManifestQuery | DocumentQuery) -> Manifest:
        """As `manifest` or `document`, but no seeder is asked."""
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


class _Token(Struct, frozen=True):
    """What this node has seen when a token was issued."""

    login: Credentials
    expires_at: float
    """Infinite if the token service has not said it."""


class RepositoryDenials:
    """When each client was last denied a repository. All caches of a node share one record.

    A ``group`` is a `salted_hash` of credentials and repository.
    """

    def __init__(self, limit: int = MAX_PERMISSIONS) -> None:
        self.count = 0
        self._limit = limit
        self._last = BoundedDict[bytes, tuple[float, int]](limit)
        self._evicted = (-math.inf, 0)

    def add(self, group: bytes, now: float) -> None:
        """Record a denial."""
        if len(self._last) == self._limit and group not in self._last:
            _, self._evicted = self._last.popitem(last=False)
        self.count += 1
        self._last[group] = now, self.count

    def last(self, group: bytes) -> tuple[float, int]:
        """The time of the last denial, and the `count` after it.

        For a group without an entry it is the last evicted one, so no revoked permission returns.
        """
        return self._last.get(group, self._evicted)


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
        repository_of: RepositoryOf = no_repository,
        imports: Imports = NO_IMPORTS,
        clock: Clock = monotonic,
        limit: int = MAX_PERMISSIONS,
        denials: RepositoryDenials | None = None,
    ) -> None:
        self.source = source
        self.wait = wait
        self.imports = imports
        self.max_stale_s = config.stale_if_error
        self.denial_ttl_s = config.denial_ttl
        self.timeout_s = config.registry_timeout
        self._repository_of = repository_of
        self._config = config
        self._store = store
        self._metrics = metrics
        self._clock = clock
        self._in_flight = SingleFlight[tuple[Subject, bool], BlobPermission](
            "authorization check", repeat_after_s=self.timeout_s, is_stale=lambda found: found.stale
        )
        self._decisions = BoundedDict[AuthorizationKey, _Decision](limit)
        self._denials = denials or RepositoryDenials(limit)
        self._tokens = BoundedDict[bytes, _Token](_MAX_TOKENS)
        """By a hash of registry and token."""
        self._token_scopes = ExpiringDict[bytes, None](_MAX_TOKENS, clock=clock)
        """Hashes of each unexpired token with a repository for which it was requested."""

    async def effective_credentials(self, blob: BlobRef, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see. Decisions are cached under them."""
        return await self.source.effective_credentials(blob.registry, credentials)

    async def check(
        self,
        blob: BlobRef,
        credentials: Credentials,
        stale_after_s: float = math.inf,
        *,
        no_cache: bool = False,
    ) -> BlobPermission:
        """The client's permission to read ``blob``. Raises `Denied` if the registry denies it.

        A stale permission is returned if the registry is down, limits requests, or takes longer
        than ``stale_after_s``. Without one, `Unavailable` or `Denied` with 429 is raised.
        With ``no_cache`` no cached decision counts, except as a stale one.
        """
        with span("authorization check", "internal", blob.attributes):
            credentials = await self.effective_credentials(blob, credentials)
            if not no_cache and (known := self.get(blob, credentials)) is not None:
                return known
            ask = partial(self._ask, blob, credentials, no_cache=no_cache)
            fresh = self._in_flight.run(((blob, credentials), no_cache), ask)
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
        lifetime_s: float | None,
    ) -> None:
        """From now on, the permissions and revocations of ``token`` are those of ``login`` too.

        Until it expires, it has the login's stale permissions in ``repositories``: a token service
        may answer while its registry is down. ``lifetime_s`` is None if the service states none.
        """
        key = salted_hash(registry, credentials=token)
        self._tokens[key] = _Token(login, self._clock() + (lifetime_s or math.inf))
        for name in repositories:
            scope = self._token_scope(Repository(registry, name), token)
            self._token_scopes.set(scope, None, ttl_s=lifetime_s or DEFAULT_LIFETIME_S)

    def _token_scope(self, repository: Repository, token: Credentials) -> bytes:
        return salted_hash(*repository.permission_key, credentials=token)

    def login_of(self, blob: BlobRef, credentials: Credentials) -> Credentials | None:
        """The login for which a token of the blob's registry was issued; None if it is unknown."""
        token = self._token(blob, credentials)
        return None if token is None else token.login

    def _token(self, blob: BlobRef, credentials: Credentials) -> _Token | None:
        if not self._tokens or blob.url_path:
            return None
        return self._tokens.get(salted_hash(blob.registry, credentials=credentials))

    def _has_token_expired(self, blob: BlobRef, credentials: Credentials, denial: Denied) -> bool:
        """Whether that is the cause of ``denial``, which then says nothing about the login."""
        if "error=" in (challenge := denial.challenge or ""):
            return 'error="invalid_token"' in challenge  # RFC 6750 section 3.1
        token = self._token(blob, credentials)
        return denial.status == 401 and token is not None and self._clock() >= token.expires_at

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

    async def _ask(
        self, blob: BlobRef, credentials: Credentials, *, no_cache: bool
    ) -> BlobPermission:
        try:
            found = await self._from_source(blob, credentials, no_cache=no_cache)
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

    async def _from_source(
        self, blob: BlobRef, credentials: Credentials, *, no_cache: bool
    ) -> BlobPermission:
        """A permission that is newer than the client's last denial here.

        The seeders are asked again before the origin, which may serve only them.
        """
        check = self.source.recheck_blob if no_cache else self.source.check_blob
        found = await check(blob, credentials)
        if not await self.was_denied_within(blob, credentials, found.age_s):
            return found
        if no_cache or found.stale:
            return await self.source.check_at_origin(blob, credentials)
        return await self._from_source(blob, credentials, no_cache=True)

    def key(self, blob: BlobRef, credentials: Credentials) -> AuthorizationKey:
        """The cache key. A signed URL is a credential too, so its query is included."""
        scope = Scope.of(blob, self._repository_of)
        group = salted_hash(*scope.permission_key, credentials=credentials)
        whole = salted_hash(*blob.permission_key, credentials=credentials)
        return AuthorizationKey(group[_GROUP] + whole)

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

    async def get_stale(
        self, blob: BlobRef, credentials: Credentials, *, with_anonymous: bool = True
    ) -> BlobPermission | None:
        """A stale permission from memory or disk, for use while the registry is unavailable.

        An anonymous permission is valid for all clients, because any client can omit its
        credentials.
        """
        identities = {credentials: None}
        if with_anonymous:
            identities[ANONYMOUS] = None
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
        self._decisions[key] = _Decision(decided_at, size, None, self._denials.count, stored_at)

    def revoke(self, blob: BlobRef, credentials: Credentials, denial: Denied) -> None:
        """Revoke the permissions that ``denial`` contradicts. The denial itself is not cached."""
        if denial.status not in DENIAL_STATUSES:
            return
        is_expired = self._has_token_expired(blob, credentials, denial)
        if not is_expired and (login := self.login_of(blob, credentials)) is not None:
            self.revoke(blob, login, denial)
        if is_expired:
            self._token_scopes.pop(self._token_scope(blob.repository, credentials), None)
        is_of_repository = denies_repository(denial)
        if self._store is not None:
            self._store.revoke(blob, credentials, with_repository=is_of_repository)
        key = self.key(blob, credentials)
        if is_of_repository:
            self._denials.add(key[_GROUP], self._clock())
        if (decision := self._decisions.get(key)) and decision.denial is None:
            del self._decisions[key]

    async def was_denied_within(
        self, blob: BlobRef, credentials: Credentials, age_s: float
    ) -> bool:
        """Whether the client was denied the blob's repository in the last ``age_s``.

        That ends a seeder's answer of this age. The seeder may never have heard of the denial.
        """
        if self._has_denial_within(blob, credentials, age_s):
            return True
        if self._store is None:
            return False
        identities = self._with_login(blob, credentials)
        return await self._store.was_denied_before_start(blob, identities, age_s)

    def may_have_been_denied(self, blob: BlobRef, credentials: Credentials, age_s: float) -> bool:
        """As `was_denied_within`, without a read: any denial of a former process counts."""
        is_on_disk = self._store is not None and self._store.has_denial_before_start(age_s)
        return is_on_disk or self._has_denial_within(blob, credentials, age_s)

    def _has_denial_within(self, blob: BlobRef, credentials: Credentials, age_s: float) -> bool:
        keys = (self.key(blob, each) for each in self._with_login(blob, credentials))
        return any(self._is_revoked(key, self._clock() - age_s) for key in keys)

    def _with_login(self, blob: BlobRef, credentials: Credentials) -> list[Credentials]:
        login = self.login_of(blob, credentials)
        return [credentials] if login is None else [credentials, login]

    def _is_revoked(self, key: AuthorizationKey, decided_at: float) -> bool:
        """Whether the repository was denied after a permission of that time."""
        denied_at, _ = self._denials.last(key[_GROUP])
        return denied_at > decided_at

    def _last(self, key: AuthorizationKey) -> _Decision | None:
        """The last decision, unless it is a permission that a later denial has revoked."""
        decision = self._decisions.get(key)
        if decision is None or decision.denial is not None:
            return decision
        _, number = self._denials.last(key[_GROUP])
        return decision if number <= decision.denials else None
