"""SQLite files: each behind one thread, with migrations. A damaged file is replaced."""

from __future__ import annotations

import asyncio
import logging
import os
import sqlite3
import threading
import zlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self

import msgspec

from eagle_node.common import clock
from eagle_node.common.errors import DatabaseFull, Malformed, Overloaded, StartError, Unavailable
from eagle_node.common.files import exists, set_aside, sync_directory, sync_file
from eagle_node.common.tasks import TaskSet, retrieve_error
from eagle_node.common.threads import start_thread

if TYPE_CHECKING:
    from sqlite_utils import Database as Tables

log = logging.getLogger(__name__)
_DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_SIGNS_OF_DAMAGE = (
    "no such ",
    "has no column named",
    "values were supplied",
    "ON CONFLICT clause does not match",
    "already exists",
    "NOT NULL constraint failed",
    "unsupported file format",
    "malformed JSON",
    "Could not decode to UTF-8",
)
"""SQLite has no checksums. A wrong byte in the header, the schema or a row causes these errors."""
_ERRORS = (sqlite3.Error, UnicodeDecodeError)
"""Python cannot decode an error message of SQLite that quotes a damaged schema."""
_PRIMARY_CODE = 0xFF
"""Bits of an extended result code that hold the primary one (sqlite.org/rescode.html)."""
_WRITE_VERSION_AT = 18
"""Offset in the header. Above 2, SQLite refuses all writes (sqlite.org/fileformat.html, 1.3.3)."""
_VERSIONS = 1 << 16
"""``PRAGMA user_version`` is the schema's version, plus this for each of the latest migrations that
have only added tables or indexes. A release that lacks only those can use the file."""
_ADDITIONS = ("CREATE TABLE ", "CREATE INDEX ")
_MIN_FREE_BYTES = 256 << 10
"""Disk space needed to open a database: the WAL, its index and a few pages."""
_MIN_FREE_INODES = 3
"""For a database, its WAL and the WAL's index."""
Migration = Sequence[str]
"""Statements that change the schema from one version to the next."""


class Damaged(StartError):
    """The database file is corrupt."""


class BadContent(sqlite3.DatabaseError):
    """A database holds what no node has written. Work raises it to have its file set aside."""


class _TooNew(BadContent):
    """A newer release has changed tables that this one uses."""


class _File:
    """What the connections to one file share."""

    def __init__(self) -> None:
        self.generation = 0
        """How often the file was replaced."""
        self.lock = threading.Lock()
        """Held while a connection is opened, or the file is replaced."""


class Database:
    """A SQLite file whose every use runs in one thread, in order, each in one transaction.

    ``migrations`` is append-only: a file at version ``n`` (``PRAGMA user_version``) gets those
    after the n-th, each in one transaction with its number. A file of a newer version is used if
    the unknown migrations have only added tables or indexes; else it is treated like a damaged one.
    SQLite's own errors are `DatabaseFull` when the disk is full, else `Unavailable`; while opening
    they are `StartError`.

    A damaged file is set aside when the damage is noticed. The work then runs on an empty one.

    To open or migrate a file takes disk space. If a full disk prevents that, a read-only copy in
    memory serves reads, and writes raise `DatabaseFull`. The first use with room opens the file.

    ``durable``: a write that has returned survives a power failure (``synchronous = FULL``), every
    page is checked at the start, and no other process may use the file meanwhile. Otherwise a power
    failure may undo the last writes. A durable file is never replaced: opening raises `Damaged`.

    ``prepare`` is called with each new connection.
    """

    def __init__(
        self,
        path: Path | None,
        migrations: Sequence[Migration],
        *,
        durable: bool = False,
        prepare: Callable[[sqlite3.Connection], None] | None = None,
    ) -> None:
        self._path = path
        self._name = ":memory:" if path is None else str(path)
        self._durable = durable
        self._migrations = migrations
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="sqlite")
        self._prepare = prepare
        self._file = _File()
        self._first = self
        """Another one for a `second_connection`."""
        self._connection: sqlite3.Connection
        self._opened: int | None = None
        """The generation of the file that the connection has. None: there is no connection yet."""
        self._is_copy = False

    @property
    def is_copy(self) -> bool:
        """Whether the connection has a read-only copy instead of the file."""
        return self._is_copy

    @property
    def generation(self) -> int:
        """How often the file was replaced by an empty one."""
        return self._file.generation

    def second_connection(
        self, *, prepare: Callable[[sqlite3.Connection], None] | None = None
    ) -> Database:
        """Another `Database` of this file. If one of them replaces the file, the other follows.

        While this one has a copy, the other reads that too. Its own would take memory and go stale.
        """
        other = Database(self._path, self._migrations, prepare=prepare)
        other._file = self._file
        other._first = self
        return other

    async def __aenter__(self) -> Self:
        try:
            if not self._first.is_copy:
                await self._in_thread(self._open)
        except BaseException:
            self._thread.shutdown()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._in_thread(self._close)
        finally:
            self._thread.shutdown()

    async def write[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run ``work`` in a ``BEGIN IMMEDIATE`` transaction, rolled back if it raises.

        It also runs if the caller is cancelled.
        """

        def transaction(connection: sqlite3.Connection) -> T:
            with connection:
                connection.execute("BEGIN IMMEDIATE")
                return work(connection)

        queued = self._in_thread(partial(self._run, transaction))
        queued.add_done_callback(retrieve_error)
        await asyncio.wait([queued])
        return await self._result(queued)

    async def read[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run ``work`` without a transaction. It is dropped if the caller is cancelled first."""
        if self._first is not self and self._first.is_copy:
            return await self._first.read(work)
        return await self._result(self._in_thread(partial(self._run, work)))

    async def sync(self) -> None:
        """Make the writes so far outlast a power loss, if the disk allows that.

        It syncs the write-ahead log in another thread, so no query waits for it. SQLite has no
        locks on that file, which its close would release.
        """
        if self._path is not None:
            with suppress(OSError, Overloaded):
                await start_thread(sync_file, Path(f"{self._path}-wal"))
                await start_thread(sync_directory, self._path.parent)

    async def _result[T](self, queued: asyncio.Future[T]) -> T:
        try:
            return await queued
        except sqlite3.Error as error:
            code = getattr(error, "sqlite_errorcode", None)
            if code == sqlite3.SQLITE_FULL or (code == sqlite3.SQLITE_READONLY and self._is_copy):
                raise DatabaseFull(f"the disk is full: cannot write {self._name}") from error
            raise Unavailable(f"{self._name}: {error}") from error

    def _in_thread[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(self._thread, work)

    def _run[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        self._follow_file()
        try:
            return work(self._connection)
        except _ERRORS as error:
            if self._durable or self._path is None or not _is_damage(error):
                raise
            try:
                self._set_aside(error)
            except OSError as failure:
                raise Unavailable(f"{self._name}: {error}; {failure.strerror}") from failure
        self._follow_file()
        return work(self._connection)

    def _follow_file(self) -> None:
        """Open the file again if it was replaced, or if the disk has room for it now."""
        if self._opened != self._file.generation:
            self._close()
            self._connect()
        elif self._is_copy and not self._is_disk_full():
            self._replace_copy()

    def _replace_copy(self) -> None:
        """Open the file. The copy stays if that fails."""
        copy = self._connection
        try:
            with self._file.lock:
                self._connect_to(is_copy=False)
        except sqlite3.OperationalError as error:
            if not self._is_lack_of_space(error):
                raise
        else:
            copy.close()

    def _close(self) -> None:
        if self._opened is not None:
            self._connection.close()

    def _set_aside(self, error: Exception) -> None:
        assert self._path is not None
        with self._file.lock:
            if self._opened in (None, self._file.generation):  # else another connection has done it
                state = "incompatible" if isinstance(error, _TooNew) else "damaged"
                set_aside(self._path, str(error), suffixes=("-wal", "-shm"), state=state)
                self._file.generation += 1

    def _open(self) -> None:
        try:
            try:
                if self._path is not None and self._first is self:
                    _check_header(self._path)
                self._connect()
            except _ERRORS as error:
                if self._path is None or not _is_damage(error):
                    raise
                if self._durable:
                    raise Damaged(f"the database {self._name} cannot be read: {error}") from error
                self._set_aside(error)
                self._connect()
        except (sqlite3.Error, OSError) as error:
            remedy = "check its owner and mode, remove it,"
            if self._is_disk_full():
                remedy = "its disk is full: make room there,"
            raise StartError(
                f"cannot use the database {self._name}: {error}; {remedy} or choose another "
                "--data-dir"
            ) from error

    def _is_lack_of_space(self, error: sqlite3.Error) -> bool:
        """SQLite does not always say so: while it opens a file, it reports an I/O error."""
        code = getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE
        if code in (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN):
            return self._is_disk_full()
        return code == sqlite3.SQLITE_FULL

    def _is_disk_full(self) -> bool:
        if self._path is None:
            return False
        try:
            disk = os.statvfs(self._path.parent)
        except OSError:
            return False
        lacks_inodes = disk.f_files > 0 and disk.f_favail < _MIN_FREE_INODES  # btrfs counts none
        return lacks_inodes or disk.f_bavail * disk.f_frsize < _MIN_FREE_BYTES

    def _connect(self) -> None:
        with self._file.lock:
            try:
                self._connect_to(is_copy=False)
            except sqlite3.OperationalError as error:
                if self._first is not self or not self._is_lack_of_space(error):
                    raise
                self._connect_to(is_copy=True)
            self._opened = self._file.generation

    def _connect_to(self, *, is_copy: bool) -> None:
        name = ":memory:" if is_copy else self._name
        with ExitStack() as stack:
            connection = sqlite3.connect(name, isolation_level=None, check_same_thread=False)
            stack.callback(connection.close)
            if is_copy:
                _copy_file(Path(self._name), connection)
            self._migrate(connection)
            if self._prepare is not None:
                self._prepare(connection)
            if is_copy:
                connection.execute("PRAGMA query_only = ON")
            self._connection = connection
            self._is_copy = is_copy
            stack.pop_all()

    def _migrate(self, connection: sqlite3.Connection) -> None:
        """Check the file and migrate it."""
        execute = connection.execute
        if self._durable:  # without shared memory, which a full disk could not back
            execute("PRAGMA locking_mode = EXCLUSIVE")
        (user_version,) = execute("PRAGMA user_version").fetchone()
        oldest, version = schema_versions(user_version)
        if not 0 <= oldest <= version:
            raise BadContent(f"its schema has the version {user_version}")
        known = len(self._migrations)
        if oldest > known:
            raise _TooNew(f"a newer eagle-node wrote schema {version}, and this one knows {known}")
        additions = version - oldest
        execute("PRAGMA journal_mode = WAL")
        execute(f"PRAGMA synchronous = {'FULL' if self._durable else 'NORMAL'}")
        if self._durable:
            (found,) = execute("PRAGMA integrity_check(1)").fetchone()
            if found != "ok":
                raise Damaged(f"the database {self._name} is damaged: {found}")
        for number, statements in enumerate(self._migrations[version:], version + 1):
            is_addition = number > 1 and all(each.startswith(_ADDITIONS) for each in statements)
            additions = additions + 1 if is_addition else 0
            record = f"PRAGMA user_version = {additions * _VERSIONS + number}"
            with connection:
                for each in ("BEGIN IMMEDIATE", *statements, record):
                    execute(each)


def schema_versions(user_version: int) -> tuple[int, int]:
    """The oldest version of a schema whose release can use a file, and the file's own version."""
    additions, version = divmod(user_version, _VERSIONS)
    return version - additions, version


def _check_header(path: Path) -> None:
    """No connection may have the file open: closing it here would release that one's locks."""
    with suppress(OSError), path.open("rb") as file:
        file.seek(_WRITE_VERSION_AT)
        if file.read(1) > b"\x02":
            raise BadContent("its header is wrong")


def _copy_file(path: Path, target: sqlite3.Connection) -> None:
    """Copy a database, if it exists. It needs no disk space."""
    if not exists(path):
        return
    # A reader creates a missing WAL, unless the file is immutable (sqlite.org/wal.html, 5).
    query = "" if exists(Path(f"{path}-wal")) else "?immutable=1"
    with closing(sqlite3.connect(path.absolute().as_uri() + query, uri=True)) as source:
        source.execute("PRAGMA locking_mode = EXCLUSIVE")  # keeps the WAL's index in memory
        source.execute("PRAGMA user_version")  # raises if it is locked; the backup would wait
        source.backup(target)


def _is_damage(error: Exception) -> bool:
    """Whether ``error`` shows that the content of a file is wrong."""
    if isinstance(error, BadContent | UnicodeDecodeError):
        return True
    if getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE in _DAMAGED:
        return True
    return any(sign in str(error) for sign in _SIGNS_OF_DAMAGE)


@contextmanager
def parsing_rows() -> Iterator[None]:
    """Raise `BadContent` if the block cannot parse the rows that it was given."""
    try:
        yield
    except (ValueError, TypeError, LookupError, Malformed, msgspec.DecodeError) as error:
        raise BadContent(f"a row cannot be read: {error}") from error


def select[T](
    connection: sqlite3.Connection, kind: type[T], query: str, *values: object
) -> list[T]:
    """The rows of a query, each a tuple of the type ``kind``. Raises `BadContent` for others."""
    rows = connection.execute(query, values).fetchall()
    with parsing_rows():
        return [msgspec.convert(row, kind, builtin_types=(bytes,)) for row in rows]


def row_checksum(*values: object) -> int:
    """The CRC-32 of columns that no digest proves. SQLite does not notice a changed value.

    Stores keep it in a table of its own, so that older releases can use the file. Their rows have
    none, and are accepted.
    """
    return zlib.crc32(msgspec.msgpack.encode(values))


def tables(connection: sqlite3.Connection) -> Tables:
    """Wrap a connection in sqlite-utils. Not for hot paths: the import takes 0.1 s."""
    from sqlite_utils import Database as Tables

    return Tables(connection)


Statement = tuple[str, Sequence[tuple[object, ...]]]
"""SQL, and the rows of values that it runs with, once each."""


class TableStore(Database):
    """Tables in one SQLite file; an async context manager. ``path`` None: in memory.

    Every method of a store is one transaction; errors are those of `Database`.
    """

    MIGRATIONS: ClassVar[Sequence[Migration]]
    SET_UP: ClassVar[Sequence[str]] = ()
    """Statements that each new connection runs after the migrations."""

    def __init__(self, path: Path | None) -> None:
        super().__init__(path, self.MIGRATIONS, prepare=self._set_up)

    def _set_up(self, connection: sqlite3.Connection) -> None:
        for statement in self.SET_UP:
            connection.execute(statement)

    async def _rows[T](self, kind: type[T], query: str, *values: object) -> list[T]:
        return await self.read(lambda connection: select(connection, kind, query, *values))

    async def _parsed_rows[T](
        self, kind: type[tuple[Any, ...]], query: str, parse: Callable[..., T]
    ) -> list[T]:
        """``parse(*row)`` for each row. A row that it cannot parse counts as damage."""

        def work(connection: sqlite3.Connection) -> list[T]:
            rows = select(connection, kind, query)
            with parsing_rows():
                return [parse(*row) for row in rows]

        return await self.read(work)

    async def _row[T](self, kind: type[T], query: str, *values: object) -> T | None:
        return next(iter(await self._rows(kind, query, *values)), None)

    async def _execute(self, *statements: Statement) -> None:
        def work(connection: sqlite3.Connection) -> None:
            for statement, rows in statements:
                connection.executemany(statement, rows)

        await self.write(work)


class AnswerStore(TableStore):
    """A `TableStore` with answers of other nodes, which can all be withdrawn."""

    FORGET: ClassVar[Sequence[str]]
    """The statements that delete them."""

    def __init__(self, path: Path | None) -> None:
        super().__init__(path)
        self._withdrawn = 0
        """Calls of `forget`."""
        self._forgotten = 0
        """How many of them the file has followed. Only the database thread changes it."""

    def forget(self) -> Awaitable[None]:
        """Withdraw the answers now. The result deletes them, or raises `Unavailable`.

        Each other use of the store deletes them first, or fails.
        """
        self._withdrawn += 1
        return self.read(lambda _: None)

    def _run[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        withdrawn = self._withdrawn
        if withdrawn != self._forgotten:
            super()._run(self._delete_answers)
            self._forgotten = withdrawn
        return super()._run(work)

    def _delete_answers(self, connection: sqlite3.Connection) -> None:
        with connection:
            for statement in ("BEGIN IMMEDIATE", *self.FORGET):
                connection.execute(statement)
        connection.execute("PRAGMA wal_checkpoint")  # or a power failure may bring them back


_BEHIND_S = 1.0
"""Rows collect for this time. A transaction costs as much CPU time as a small file's download."""


class WriteBehind[K, T]:
    """Collects rows that a crash may lose, and passes them to ``write`` together."""

    def __init__(self, write: Callable[[list[tuple[K, T]]], Awaitable[object]]) -> None:
        self._write = write
        self._tasks = TaskSet()
        self.rows: dict[K, T] = {}
        """Those that ``write`` has not got yet."""

    def add(self, key: K, value: T) -> None:
        """Have the row written soon."""
        if not self.rows:
            self._tasks.spawn(self._flush_later(), name="write behind")
        self.rows[key] = value

    async def aclose(self) -> None:
        """Write what is left."""
        await self._tasks.cancel()
        await self.flush()

    async def flush(self) -> None:
        """Write the rows now."""
        rows = list(self.rows.items())
        self.rows.clear()
        if rows:
            await self._write(rows)

    async def _flush_later(self) -> None:
        await asyncio.sleep(_BEHIND_S)
        await self.flush()


_ANSWER_S = 3.0
"""A request waits so long for a store that it can do without. A busy disk syncs in less."""


class OptionalStore:
    """Ignores failures of a store that the node can run without, as on a full or stalled disk.

    The first failure and the recovery are logged; ``what`` names the data there.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._is_working = True
        self._overdue: asyncio.Future[Any] | None = None
        """A use that has not ended in time. Until it does, the store is left alone."""

    async def attempt[T](self, use: Awaitable[T], *, is_read: bool = False) -> T | None:
        """The result of ``use``, or None if the store fails.

        A read proves no recovery: it succeeds on a full disk too.
        """
        if self._overdue is not None and not self._overdue.done():
            if isinstance(use, Coroutine):
                use.close()
            return None
        running = asyncio.ensure_future(use)
        running.add_done_callback(retrieve_error)
        try:
            with suppress(TimeoutError):
                async with clock.timeout(_ANSWER_S):
                    await asyncio.wait([running])
            if not running.done():
                self._overdue = running
                raise Unavailable(f"the disk has not answered for {_ANSWER_S:g} s")
            result = running.result()
        except Unavailable as error:
            if self._is_working:
                log.warning("cannot save %s: %s", self._what, error)
            self._is_working = False
            return None
        if not self._is_working and not is_read:
            log.info("saving %s again", self._what)
            self._is_working = True
        return result
