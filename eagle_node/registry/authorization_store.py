"""Stores permissions and denials on disk.

After a restart, permissions are used only while the registry is unavailable. The file contains no
names or credentials: each row's key is a hash, keyed with a secret of this node. Passwords go
through scrypt first (RFC 7914), so they are hard to guess even with the secret.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import secrets
import sqlite3
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

from msgspec import Struct

from eagle_node.common.errors import StartError, Unavailable
from eagle_node.common.files import set_aside, write_atomically
from eagle_node.common.sqlite import AnswerStore, OptionalStore, select
from eagle_node.common.tasks import Clock, TaskSet
from eagle_node.common.values import BoundedDict
from eagle_node.registry.credentials import ANONYMOUS, ClientCredentials, Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import BlobPermission

MAX_PERMISSIONS = 65536
RepositoryOf = Callable[[BlobRef], str | None]
"""The name of the repository of a blob that has a URL; None if the URL stands alone."""


def no_repository(_: BlobRef) -> None:
    """The `RepositoryOf` of a node without hubs."""


class Scope(Struct, frozen=True):
    """All that a refusal of the whole repository covers."""

    permission_key: tuple[str, ...]

    @classmethod
    def of(cls, blob: BlobRef, repository_of: RepositoryOf) -> Scope:
        """An image's repository; a model with all files, commits and documents; else one URL.

        A hub ignores the case of names.
        """
        name = repository_of(blob) if blob.url_path else blob.repository.name
        if name is not None:
            return cls((blob.registry, name.lower()))
        return cls(blob.permission_key)


Subject = tuple[BlobRef | Scope, Credentials]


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
_INDEX_REFUSALS = ("CREATE INDEX refusal_decided ON refusal (decided_at)",)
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

    MIGRATIONS = (_SCHEMA, _INDEX_REFUSALS)
    FORGET = ("DELETE FROM permission",)

    def __init__(
        self,
        directory: Path,
        limit_s: float,
        clock: Clock = time.time,
        repository_of: RepositoryOf = no_repository,
    ) -> None:
        super().__init__(directory / "permissions.sqlite")
        self._repository_of = repository_of
        self._key_file = _KeyFile(directory / "permissions.key")
        self._limit_s = limit_s
        self._clock = clock
        self._secret = b""
        self._pending: dict[Subject, tuple[float | None, int | None]] = {}
        """For a blob: time and size of its permission, or no time to delete it. For a scope:
        the time of its denial."""
        self._failed_at = -math.inf
        """When a revocation was last not written. It may concern any earlier permission."""
        self._saved_failed_at = -math.inf
        """The one that the key file has."""
        self._has_unsynced_revocation = False
        self._last_denial_before_start = -math.inf
        self._dropped_before = -math.inf
        """Before this time every client counts as denied: a full table has dropped those rows."""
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
        latest = self._rows(tuple[float], "SELECT decided_at FROM refusal ORDER BY 1 DESC LIMIT 1")
        for (decided_at,) in await self._optional.attempt(latest, is_read=True) or ():
            self._last_denial_before_start = decided_at
        dropped = await self._optional.attempt(self.read(_oldest_kept_refusal), is_read=True)
        self._dropped_before = dropped or -math.inf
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
            self._pending[Scope.of(blob, self._repository_of), credentials] = self._clock(), None
        self._wake.set()

    def forget(self) -> Awaitable[None]:
        """Withdraw all permissions, also those that are not written yet."""
        self._pending = {
            subject: row for subject, row in self._pending.items() if isinstance(subject[0], Scope)
        }
        return super().forget()

    async def get(self, blob: BlobRef, *identities: Credentials) -> BlobPermission | None:
        """The first unexpired permission of any of ``identities``. It is always stale."""
        query = (
            "SELECT decided_at, size FROM permission WHERE name = ? AND decided_at >="
            " coalesce((SELECT decided_at FROM refusal WHERE name = ?), 0)"
        )

        def work(connection: sqlite3.Connection) -> list[_Row]:
            scope = Scope.of(blob, self._repository_of)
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

    def has_denial_before_start(self, age_s: float) -> bool:
        """Whether a former process has stored any denial in the last ``age_s``."""
        return self._clock() - age_s < self._last_denial_before_start

    async def was_denied_before_start(
        self, blob: BlobRef, identities: Iterable[Credentials], age_s: float
    ) -> bool:
        """Whether a former process has stored a denial of the repository in the last ``age_s``.

        Most ages begin after all of those, and cost no read.
        """
        if not self.has_denial_before_start(age_s):
            return False
        since = self._clock() - age_s
        if since < self._dropped_before:
            return True

        def work(connection: sqlite3.Connection) -> bool:
            scope = Scope.of(blob, self._repository_of)
            query = "SELECT 1 FROM refusal WHERE name = ? AND decided_at > ?"
            names = (self._row_key(scope, each) for each in identities)
            return any(connection.execute(query, (name, since)).fetchone() for name in names)

        return bool(await self._optional.attempt(self.read(work), is_read=True))

    async def _flush_periodically(self) -> None:
        while True:
            if not self._has_unsynced_revocation:
                await self._wake.wait()
            await asyncio.sleep(_BATCH_S)
            await self._flush()
            await self._save_failure()
            if self._has_unsynced_revocation:
                self._has_unsynced_revocation = False
                await self.sync()

    async def _flush(self) -> None:
        self._wake.clear()
        pending = self._pending
        self._pending = {}

        def work(connection: sqlite3.Connection) -> sqlite3.Cursor:
            ((latest,),) = connection.execute("SELECT coalesce(max(decided_at), 0) FROM permission")
            for (resource, identity), (at, size) in pending.items():
                name = self._row_key(resource, identity)
                if isinstance(resource, Scope):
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
            oldest = max(
                self._clock() - self._limit_s, self._failed_at, _oldest_kept_refusal(connection)
            )
            connection.execute(
                "DELETE FROM permission WHERE decided_at < ? OR name IN"
                " (SELECT name FROM permission ORDER BY decided_at DESC LIMIT -1 OFFSET ?)",
                (oldest, MAX_PERMISSIONS),
            )
            return connection.execute("DELETE FROM refusal WHERE decided_at < ?", (oldest,))

        has_failed = bool(pending) and await self._optional.attempt(self.write(work)) is None
        has_revocation = any(
            at is None or isinstance(resource, Scope) for (resource, _), (at, _) in pending.items()
        )
        if has_revocation:
            self._has_unsynced_revocation = True
            self._wake.set()
        if has_failed and has_revocation:
            self._failed_at = max(self._failed_at, self._clock())

    async def _save_failure(self) -> None:
        """Write a new `_failed_at`. No request waits for that, because the disk may stall."""
        if (failed_at := self._failed_at) == self._saved_failed_at:
            return

        def save() -> None:
            self._key_file.save_failure(failed_at)
            self._saved_failed_at = failed_at

        await self._optional_key_file.attempt(asyncio.to_thread(save))

    def _row_key(self, resource: BlobRef | Scope, identity: Credentials) -> bytes:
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


def _oldest_kept_refusal(connection: sqlite3.Connection) -> float:
    """The time of the oldest of the newest `MAX_PERMISSIONS` refusals; -inf if there are fewer."""
    query = "SELECT decided_at FROM refusal ORDER BY 1 DESC LIMIT 1 OFFSET ?"
    row = connection.execute(query, (MAX_PERMISSIONS - 1,)).fetchone()
    return row[0] if row else -math.inf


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
            write_atomically(path, secret, mode=0o600, is_durable=True)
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
