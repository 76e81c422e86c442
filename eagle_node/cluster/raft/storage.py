"""Log, term, vote and snapshot on disk, safe from a power failure once a method has returned."""

from __future__ import annotations

import itertools
import logging
import os
import sqlite3
import zlib
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import msgspec

from eagle_node.cluster.raft.log import is_consecutive
from eagle_node.cluster.raft.messages import PersistentState, node_of, parse
from eagle_node.common.errors import Malformed
from eagle_node.common.files import exists
from eagle_node.common.sqlite import Damaged, Database
from eagle_node.common.values import NodeId

log = logging.getLogger(__name__)
_FORMAT = 4
"""The version of the file format. An older file is emptied, and its node joins as a new member."""
_CREATE = (
    "DROP TABLE IF EXISTS state",
    "DROP TABLE IF EXISTS entries",
    "CREATE TABLE state (name TEXT PRIMARY KEY, value BLOB)",
)
_PROBE_BYTES = 64 << 10


class RaftStorage:
    """The raft database of one node. Its errors are those of `Database`."""

    def __init__(self, path: Path, node_id: NodeId) -> None:
        self._path = path
        self._node_id = node_id
        self._stack = AsyncExitStack()

    async def open(self) -> None:
        """Open the file, also again after an error. A damaged or foreign file is set aside."""
        try:
            await self._connect()
            await self.load()
        except Damaged as error:
            await self.set_aside(str(error))
            await self._connect()

    async def aclose(self) -> None:
        """Close the file if it is open; `open` may follow."""
        await self._stack.aclose()

    async def set_aside(self, reason: str) -> None:
        """Close and rename the file. The node needs a new member id: its votes are unknown."""
        await self.aclose()
        names = (Path(f"{self._path}.damaged-{number}") for number in itertools.count(1))
        aside = next(each for each in names if not exists(each))
        for suffix in ("", "-wal", "-shm"):
            with suppress(FileNotFoundError):
                os.rename(f"{self._path}{suffix}", f"{aside}{suffix}")
        log.warning("%s; it is now %s, and this node joins as a new one", reason, aside)

    async def load(self) -> PersistentState | None:
        """The stored state; None if the file is empty. Raises `Damaged`."""
        return await self._database.read(self._load)

    async def persist(self, state: PersistentState) -> None:
        """Replace the stored state. It is on disk when this returns."""
        encoded = msgspec.msgpack.encode(state)
        await self._put(raft=encoded, checksum=_checksum(encoded))

    async def probe(self) -> None:
        """Raise `DatabaseFull` unless there is room for a write."""
        await self._put(probe=bytes(_PROBE_BYTES))
        await self._put(probe=b"")

    async def _connect(self) -> None:
        await self.aclose()
        database = Database(self._path, (_CREATE,) * _FORMAT, durable=True)
        self._database = await self._stack.enter_async_context(database)

    async def _put(self, **values: bytes) -> None:
        statement = "INSERT OR REPLACE INTO state VALUES (?, ?)"
        await self._database.write(
            lambda tables: tables.executemany(statement, values.items()).rowcount
        )

    def _load(self, connection: sqlite3.Connection) -> PersistentState | None:
        try:
            rows = dict(connection.execute("SELECT name, CAST(value AS BLOB) FROM state"))
            if rows.keys() <= {"probe"}:
                return None
            encoded = rows.get("raft") or b""
            if "checksum" in rows and rows["checksum"] != _checksum(encoded):
                raise Malformed("its checksum is wrong")
            stored: PersistentState = parse(encoded, PersistentState)
            if not is_consecutive(stored.snapshot.index, stored.snapshot.term, stored.entries):
                raise Malformed("entries are missing")
        except (Malformed, sqlite3.DatabaseError) as error:
            raise Damaged(f"the log of this node cannot be read: {error}") from error
        if node_of(stored.member) != self._node_id:
            raise Damaged(f"{self._path} belongs to another node")
        return stored


def _checksum(encoded: bytes) -> bytes:
    """SQLite does not notice a changed value, and a voter with a wrong term could vote twice."""
    return zlib.crc32(encoded).to_bytes(4)
