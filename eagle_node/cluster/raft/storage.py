"""Log, term, vote and snapshot on disk, safe from a power failure once a method has returned."""

from __future__ import annotations

import logging
import sqlite3
from pathlib import Path
from typing import Self

from msgspec import Struct

from eagle_node.cluster.raft.log import Persist
from eagle_node.cluster.raft.messages import (
    Count,
    Entry,
    Identity,
    MemberName,
    PersistentState,
    Record,
    Snapshot,
    node_of,
    parse,
    render,
)
from eagle_node.common.errors import Malformed
from eagle_node.common.sqlite import Damaged, Database
from eagle_node.common.values import NodeId

log = logging.getLogger(__name__)

_SUFFIXES = ("", "-wal", "-shm")


_CREATE = (
    "DROP TABLE IF EXISTS state",
    "DROP TABLE IF EXISTS entries",
    "CREATE TABLE state (name TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID",
    "CREATE TABLE entries (number INTEGER PRIMARY KEY, entry BLOB)",
)


FORMAT = 3
"""The version of the file format. An older file is emptied, and its node joins as a new member."""
MIGRATIONS = (_CREATE,) * FORMAT


class TermAndVote(Record, frozen=True):
    """Raft's currentTerm and votedFor."""

    term: Count = 0
    vote: MemberName | None = None


class Stored(Struct, frozen=True, kw_only=True):
    """The stored state of this node."""

    identity: Identity
    durable: PersistentState


class RaftStorage:
    """The raft database of one node. Without a path it is in memory, for tests.

    A damaged file, or another node's file, is renamed with a warning. The node then joins under a
    new member id, because its earlier votes are unknown. A file of a newer version raises
    `StartError`.
    """

    def __init__(self, path: Path | None, node_id: NodeId) -> None:
        self._path = path
        self._node_id = node_id
        self._database = Database(path, MIGRATIONS, durable=True)
        self._is_open = False

    async def __aenter__(self) -> Self:
        try:
            await self._open()
        except Damaged as error:
            self._set_aside(str(error))
            self._database = Database(self._path, MIGRATIONS, durable=True)
            await self._open()
        self._is_open = True
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._is_open:
            await self._database.__aexit__()

    async def reopen(self, *, aside: str = "") -> None:
        """Reopen the file after an error. ``aside`` is the reason to start with an empty one."""
        if self._is_open:
            self._is_open = False
            await self._database.__aexit__()
        if aside:
            self._set_aside(aside)
        self._database = Database(self._path, MIGRATIONS, durable=True)
        await self.__aenter__()

    async def load(self) -> Stored | None:
        """The stored state; None if the file is empty."""
        return await self._database.read(_load)

    async def persist(self, change: Persist) -> None:
        """Store what has changed, in one transaction."""
        await self._database.write(lambda tables: _persist(tables, change))

    async def probe(self) -> None:
        """Raise `NoSpace` unless there is room for a write."""

        def work(connection: sqlite3.Connection) -> None:
            connection.execute(
                "INSERT OR REPLACE INTO state VALUES ('probe', zeroblob(?))", (_PROBE_BYTES,)
            )

        def clean(connection: sqlite3.Connection) -> None:
            connection.execute("DELETE FROM state WHERE name = 'probe'")

        await self._database.write(work)
        await self._database.write(clean)

    async def _open(self) -> None:
        await self._database.__aenter__()
        try:
            stored = await self._database.read(_load)
            if stored is not None and node_of(stored.identity.member) != self._node_id:
                raise Damaged(f"{self._path} belongs to another node")
        except BaseException:
            await self._database.__aexit__()
            raise

    def _set_aside(self, reason: str) -> None:
        if self._path is None:
            return
        number = 1
        while (aside := self._path.with_name(f"{self._path.name}.damaged-{number}")).exists():
            number += 1
        for suffix in _SUFFIXES:
            file = self._path.with_name(self._path.name + suffix)
            if file.exists():
                file.rename(aside.with_name(aside.name + suffix))
        log.warning("%s; it is now %s, and this node joins as a new one", reason, aside)


_PROBE_BYTES = 64 << 10


def _put(connection: sqlite3.Connection, name: str, value: Record) -> None:
    connection.execute("INSERT OR REPLACE INTO state VALUES (?, ?)", (name, render(value)))


def _persist(connection: sqlite3.Connection, change: Persist) -> None:
    if change.identity is not None:
        connection.execute("DELETE FROM entries")
        connection.execute("DELETE FROM state")
        _put(connection, "identity", change.identity)
    _put(connection, "vote", TermAndVote(term=change.term, vote=change.vote))
    if change.snapshot is not None:
        _put(connection, "snapshot", change.snapshot)
        connection.execute("DELETE FROM entries WHERE number <= ?", (change.snapshot.index,))
    if change.keep_below is not None:
        connection.execute("DELETE FROM entries WHERE number >= ?", (change.keep_below,))
    connection.executemany(
        "INSERT INTO entries VALUES (?, ?)",
        [(entry.index, render(entry)) for entry in change.entries],
    )


def _load(connection: sqlite3.Connection) -> Stored | None:
    try:
        return _parsed(connection)
    except (Malformed, sqlite3.DatabaseError) as error:
        raise Damaged(f"the log of this node cannot be read: {error}") from error


def _parsed(connection: sqlite3.Connection) -> Stored | None:
    state = dict(connection.execute("SELECT name, value FROM state").fetchall())
    if "identity" not in state:
        return None
    if "snapshot" not in state:
        raise Malformed("there is no snapshot")
    snapshot = parse(state["snapshot"], Snapshot)
    held = parse(state["vote"], TermAndVote) if "vote" in state else TermAndVote()
    rows = connection.execute("SELECT entry FROM entries ORDER BY number")
    entries = tuple(parse(entry, Entry) for (entry,) in rows)
    first = snapshot.index + 1
    if [each.index for each in entries] != list(range(first, first + len(entries))):
        raise Malformed("entries are missing")
    return Stored(
        identity=parse(state["identity"], Identity),
        durable=PersistentState(term=held.term, vote=held.vote, snapshot=snapshot, entries=entries),
    )
