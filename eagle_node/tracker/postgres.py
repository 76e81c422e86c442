"""PostgreSQL in the place of SQLite; its driver comes with the extra ``eagle-node[postgresql]``."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Self

from eagle_node.common import clock
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.net import first_line
from eagle_node.common.sqlite import BadContent
from eagle_node.common.threads import started_executor
from eagle_node.tracker.messages import TrackerAddress, encode
from eagle_node.tracker.tables import SAVE_HOLDINGS, SCHEMA, LookUp, SqlConnection, find_holders

if TYPE_CHECKING:
    import psycopg

_TABLES = "eagle_node_5"
"""The schema. Each change of the tables gets a new one, so that releases run side by side."""
_CONNECTIONS = 4
_ANSWER_S = 10.0
_DIALECT = {
    "INTEGER PRIMARY KEY": "BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY",
    " WITHOUT ROWID": "",
    "group_concat": "string_agg",
    "?": "%s",
}
"""SQLite's words in the statements, and PostgreSQL's."""
_SETTINGS = (
    f"-c search_path={_TABLES} -c synchronous_commit=off"
    # Every query has an index; the statistics of a table that grows fast would hide that.
    " -c jit=off -c enable_seqscan=off"
    # A frozen tracker must not keep its locks, nor an abandoned statement its connection.
    " -c idle_in_transaction_session_timeout=10s -c statement_timeout=12s"
)
_NO_POOLER = "give --tracker-store the address of the server itself, not that of a pooler"
_TRACKERS = (
    "CREATE TABLE tracker (host TEXT, port INTEGER, expires TIMESTAMPTZ, PRIMARY KEY (host, port))"
)
_REGISTER = (
    "INSERT INTO tracker VALUES (?, ?, now() + make_interval(secs => ?))"
    " ON CONFLICT (host, port) DO UPDATE SET expires = excluded.expires"
)


class PostgresEngine:
    """The `Engine` for the database at ``url``. Each use connects again if it has to.

    `Unavailable` names what is wrong; `UsageError` when the driver is not installed.
    """

    is_shared = True
    generation = 0
    max_batch = 25_000

    def __init__(self, url: str) -> None:
        self._url = url
        self._threads = started_executor(_CONNECTIONS, "postgresql")
        self._connections: dict[int, _PostgresConnection] = {}
        """By thread."""

    async def __aenter__(self) -> Self:
        try:
            import psycopg  # noqa: F401
        except ImportError as error:
            raise UsageError(
                "--tracker-store needs the driver of PostgreSQL, which is not installed here: pip "
                f"install 'eagle-node[postgresql]', or leave out --tracker-store; {error}"
            ) from error
        return self

    async def __aexit__(self, *_: object) -> None:
        self._interrupt()
        await asyncio.to_thread(self._threads.shutdown)
        for connection in self._connections.values():
            connection.raw.close()

    async def read[T](self, work: Callable[[SqlConnection], T]) -> T:
        """Run ``work``, which only reads, in a thread and outside a transaction."""
        return await self._submit(work, is_transaction=False)

    async def write[T](self, work: Callable[[SqlConnection], T]) -> T:
        """Run ``work`` in a thread, as one transaction."""
        return await self._submit(work, is_transaction=True)

    async def look_up(self, look_ups: Sequence[LookUp]) -> list[list[str]]:
        """`find_holders`, on any free connection."""
        return await self.read(partial(find_holders, look_ups=look_ups))

    async def register_tracker(
        self, own: TrackerAddress | None, ttl_s: float
    ) -> list[TrackerAddress]:
        """List ``own`` for ``ttl_s``; returns all listed trackers."""

        def work(connection: SqlConnection) -> list[TrackerAddress]:
            if own is not None:
                connection.execute(_REGISTER, (own.host, own.port, ttl_s))
            connection.execute("DELETE FROM tracker WHERE expires < now()")
            rows = connection.execute("SELECT host, port FROM tracker ORDER BY 1, 2")
            return [TrackerAddress(*row) for row in rows]

        return await self.read(work)

    async def _submit[T](self, work: Callable[[SqlConnection], T], *, is_transaction: bool) -> T:
        loop = asyncio.get_running_loop()
        try:
            async with clock.timeout(_ANSWER_S):
                return await loop.run_in_executor(self._threads, self._use, work, is_transaction)
        except TimeoutError:
            self._interrupt()
            raise Unavailable(f"PostgreSQL: no answer within {_ANSWER_S:g} s") from None

    def _use[T](self, work: Callable[[SqlConnection], T], is_transaction: bool) -> T:
        """Run ``work`` on this thread's connection, and once more on a new one if that fails.

        The server may have ended the connection since its last use, or aborted the transaction.
        """
        import psycopg

        thread = threading.get_ident()
        while True:
            existing = self._connections.get(thread)
            try:
                connection = existing or self._connect(thread)
                with connection.raw.transaction() if is_transaction else nullcontext():
                    return work(connection)
            except BadContent as error:
                raise Unavailable(f"PostgreSQL, schema {_TABLES}: {error}") from error
            except (psycopg.Error, UnicodeError) as error:  # the latter: a malformed host
                if thread in self._connections:
                    self._connections.pop(thread).raw.close()
                if existing is None:
                    text = f"PostgreSQL: {first_line(str(error))}"
                    raise Unavailable(text + _hint(error)) from error

    def _connect(self, thread: int) -> _PostgresConnection:
        """A connection for this thread, to a database that has the tables."""
        import psycopg

        given = psycopg.conninfo.conninfo_to_dict(self._url).get("options", "")
        options = f"{given} {_SETTINGS}"
        raw = psycopg.connect(self._url, autocommit=True, connect_timeout=3, options=options)
        connection = _PostgresConnection(raw)
        self._connections[thread] = connection
        if raw.execute("SHOW search_path").fetchall() != [(_TABLES,)]:
            # Statements would use the tables of another release, or of another program.
            raise psycopg.OperationalError("the startup parameter 'options' was dropped")
        with raw.transaction():
            raw.execute("SELECT pg_advisory_xact_lock(hashtext('eagle-node'))")
            if raw.execute("SELECT to_regclass('node')").fetchall() == [(None,)]:
                raw.execute(f"CREATE SCHEMA IF NOT EXISTS {_TABLES}".encode())
                for statement in (*SCHEMA, _TRACKERS):
                    connection.execute(statement)
        return connection

    def _interrupt(self) -> None:
        """Make all threads fail that wait for an answer."""
        import psycopg

        for connection in tuple(self._connections.values()):
            with (
                suppress(OSError, psycopg.Error),
                socket.socket(fileno=os.dup(connection.raw.fileno())) as duplicate,
            ):
                duplicate.shutdown(socket.SHUT_RDWR)


def _hint(error: Exception) -> str:
    """The way out of a failure, as the end of its sentence; empty if none is known."""
    from psycopg.errors import DuplicateTable, UndefinedTable

    if isinstance(error, DuplicateTable | UndefinedTable):
        return f"; a table was dropped; trackers make all anew after DROP SCHEMA {_TABLES} CASCADE"
    return f"; {_NO_POOLER}" if "startup parameter" in str(error) else ""


class _PostgresConnection:
    """A `SqlConnection` to PostgreSQL."""

    def __init__(self, raw: psycopg.Connection) -> None:
        self.raw = raw

    def execute(self, query: str, values: Sequence[Any] = (), /) -> Iterable[tuple[Any, ...]]:
        cursor = self.raw.execute(_translated(query), values)
        return cursor if cursor.description else ()

    def execute_with(
        self, query: str, rows: Sequence[tuple[Any, ...]], /, *values: object
    ) -> list[tuple[Any, ...]]:
        if not rows:
            return []
        # One value of JSON: the driver takes longer to convert arrays than the server to answer.
        columns = ", ".join(
            f"(value ->> {at})::{'text' if isinstance(each, str) else 'bigint'}"
            for at, each in enumerate(rows[0])
        )
        table = f"SELECT {columns} FROM jsonb_array_elements(?::jsonb)"
        # As a join, the planner compares each given blob with each row of a small table.
        query = query.replace("blob IN ({})", "blob = ANY (ARRAY({}))")
        return list(self.execute(query.format(table), [encode(rows).decode(), *values]))

    def save_holdings(self, groups: Sequence[tuple[str, int, int, str]], /) -> None:
        rows = (
            "SELECT json_array_elements_text(blobs::json)::bigint, location, node, segments"
            " FROM ({}) AS staged (blobs, location, node, segments)"
        )
        self.execute_with(SAVE_HOLDINGS.format(rows), groups)


@lru_cache
def _translated(query: str) -> bytes:
    for sqlite, postgres in _DIALECT.items():
        query = query.replace(sqlite, postgres)
    return query.encode()
