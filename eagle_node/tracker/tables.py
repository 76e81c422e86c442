"""The tracker's tables and their statements, the same in SQLite and PostgreSQL.

The functions here run in a database thread. Queries return one row with a long text: for each row
a thread releases the GIL, and a busy event loop returns it up to milliseconds later. A text
that cannot be parsed raises `BadContent`.
"""

from __future__ import annotations

import re
import sqlite3
from array import array
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import batched, chain, groupby, islice
from pathlib import Path
from struct import unpack
from typing import Annotated, Any, Protocol, Self

import msgspec
from msgspec import Meta, Struct

from eagle_node.common.sqlite import BadContent, Database, parsing_rows
from eagle_node.common.values import Digest, NodeId
from eagle_node.tracker.messages import MAX_BLOBS, Announcement, NodeInfo, decode, encode
from eagle_node.tracker.nodes import location_of

MAX_NEAR = 32
"""Holders that a look-up reads on each side of a location."""
UNKNOWN = -1
"""The checksum of a node that has moved. No node sends it, so a full announcement follows."""
OVERHEAD = 32
"""What an update, and each offer in it, takes beside its blobs; in holdings."""
_MAX_ROWS = 1000
"""Rows of one statement: SQLite takes 32,766 values."""
_NODES_PER_STEP = 32
"""Nodes whose updates are merged between two statements, while the thread holds the GIL."""

SCHEMA = (
    "CREATE TABLE node (number INTEGER PRIMARY KEY, id TEXT NOT NULL UNIQUE, info TEXT NOT NULL,"
    " checksum BIGINT NOT NULL DEFAULT 0, version BIGINT NOT NULL DEFAULT 0)",
    "CREATE TABLE node_blobs (node BIGINT PRIMARY KEY, location BIGINT, blobs TEXT NOT NULL)",
    "CREATE TABLE holding (blob BIGINT, location BIGINT, node BIGINT, segments TEXT NOT NULL,"
    " PRIMARY KEY (blob, location, node)) WITHOUT ROWID",
)
"""``blob``: see `blob_keys`. ``location``: see `location_of`. ``segments``: a bitmap in hex, empty
for a complete blob. ``version`` grows with each write of a node. ``node_blobs`` lists a node's
blobs as JSON; a second index on ``holding`` would double the writes."""

NODES = (
    "SELECT group_concat('[' || info || ',' || number || ',' || checksum || ',' || version || ']',"
    " ',') FROM node"
)
SAVE_NODES = (
    "INSERT INTO node (id, info) {} ON CONFLICT (id)"
    " DO UPDATE SET info = excluded.info, version = node.version + 1"
)
READ_NODES = (
    "SELECT group_concat('\"' || id || '\":[' || number || ',' || checksum || ',' || version"
    " || coalesce(',' || location || ',' || blobs, '') || ']', ',')"
    " FROM node LEFT JOIN node_blobs ON node = number WHERE id IN ({})"
)
SAVE_CHECKSUMS = (
    "WITH given (node, value) AS ({}) UPDATE node SET checksum = value FROM given"
    " WHERE number = given.node"
)
SAVE_BLOBS = (
    "INSERT INTO node_blobs (node, location, blobs) {} ON CONFLICT (node)"
    " DO UPDATE SET location = excluded.location, blobs = excluded.blobs"
)
SAVE_HOLDINGS = (
    "INSERT INTO holding (blob, location, node, segments) {} ORDER BY 1"
    " ON CONFLICT (blob, location, node)"
    " DO UPDATE SET segments = excluded.segments WHERE holding.segments <> excluded.segments"
)
"""Sorted by blob, so that a batch writes each page once."""
DROP_HOLDINGS = "DELETE FROM holding WHERE blob IN ({}) AND location = ? AND node = ?"
DROP_NODE = "DELETE FROM node WHERE id = ? AND version = ? RETURNING number"
DROP_BLOBS = "DELETE FROM node_blobs WHERE node = ? RETURNING location, blobs"
_SIDE = (
    "coalesce((SELECT group_concat(node || ':' || segments, ' ') FROM"
    " (SELECT node, segments FROM holding WHERE blob = wanted AND location {} near"
    f" ORDER BY location {{}} LIMIT {MAX_NEAR}) AS side), '')"
)
_AROUND = f"{_SIDE.format('<', 'DESC')} || ' ' || {_SIDE.format('>=', 'ASC')}"
HOLDERS = (
    "WITH given (number, wanted, near) AS ({})"
    f" SELECT group_concat(number || ' ' || {_AROUND}, ',') FROM given"
)
"""Takes the same time for a blob with 64 holders and for one with 100,000."""
_HOLDINGS = re.compile(r"[0-9]+(?: +[0-9]+:[0-9a-f]*)* *")
"""What `HOLDERS` returns for one look-up: its number, and its holdings."""
_BITMAP = re.compile(r":([^ ]+)")
COUNT_HOLDERS = (
    "SELECT count(*) FROM (SELECT 1 FROM holding WHERE blob IN ({}) AND segments = ''"
    " GROUP BY node HAVING count(*) = ?) AS complete"
)

_BlobKey = Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
Offer = str
"""What a node has of a blob: the column ``segments``."""
LookUp = tuple[int, int]
"""The columns ``blob`` and ``location``."""


class SqlConnection(Protocol):
    """A connection within a transaction. Statements are in SQLite's dialect."""

    def execute(self, query: str, values: Sequence[Any] = (), /) -> Iterable[tuple[Any, ...]]:
        """Run a statement; its rows."""

    def execute_with(
        self, query: str, rows: Sequence[tuple[Any, ...]], /, *values: object
    ) -> list[tuple[Any, ...]]:
        """Run a statement with a table of ``rows`` in the place of its braces."""

    def save_holdings(self, groups: Sequence[tuple[str, int, int, str]], /) -> None:
        """Run `SAVE_HOLDINGS`. A group is a JSON array of blobs, and the other four columns."""


class Engine(Protocol):
    """A database that runs work in a thread; `Unavailable` when it cannot."""

    is_shared: bool
    """Whether other trackers write to the same tables."""
    max_batch: int
    """Holdings that one transaction should write."""

    @property
    def generation(self) -> int:
        """How often damaged tables were replaced by empty ones."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *_: object) -> None: ...

    async def read[T](self, work: Callable[[SqlConnection], T]) -> T:
        """Run ``work``, which only reads."""

    async def write[T](self, work: Callable[[SqlConnection], T]) -> T:
        """Run ``work`` in a transaction."""

    async def look_up(self, look_ups: Sequence[LookUp]) -> list[list[str]]:
        """Run `find_holders`. It does not queue behind a long `read`."""


class QueuedUpdate(Struct, frozen=True, gc=False):
    """An announcement that waits to be written, at 8 bytes for each blob."""

    previous: int | None
    """The checksum that it applies to; None for a full announcement."""
    checksum: int
    blobs: Mapping[Offer, Sequence[int]]
    removed: Sequence[int]
    size: int
    """Its memory, in holdings."""
    resync: bool

    @classmethod
    def of(cls, announcement: Announcement) -> Self:
        """The compact form of an announcement. Blobs beyond `MAX_BLOBS` are dropped."""
        digests: dict[bytes | None, list[Digest]] = defaultdict(list)
        for blob in announcement.blobs[:MAX_BLOBS]:
            digests[blob.segments].append(blob.digest)
        blobs = {(bits or b"").hex(): blob_keys(each) for bits, each in digests.items()}
        removed = blob_keys(announcement.removed[:MAX_BLOBS])
        size = sum(OVERHEAD + len(bits) // 8 + len(keys) for bits, keys in blobs.items())
        previous = None if announcement.replaces_all else announcement.previous
        size += OVERHEAD + len(removed)
        return cls(previous, announcement.checksum, blobs, removed, size, announcement.resync)


class NodeRow(Struct, array_like=True, gc=False):
    """A node's rows in ``node`` and ``node_blobs``."""

    number: int
    checksum: int
    version: int
    location: int | None = None
    blobs: tuple[_BlobKey, ...] = ()


def blob_keys(digests: Iterable[Digest]) -> Sequence[int]:
    """The first 64 bits of each digest. A collision only makes a node ask a peer in vain."""
    prefixes = bytes.fromhex("".join([digest[7:23] for digest in digests]))
    return array("q", unpack(f">{len(prefixes) // 8}q", prefixes))


def find_holders(connection: SqlConnection, look_ups: Sequence[LookUp]) -> list[list[str]]:
    """For each blob and location, the holdings around it as ``node:segments``."""
    rows = connection.execute_with(HOLDERS, [(n, *each) for n, each in enumerate(look_ups)])
    found: list[list[str]] = [[] for _ in look_ups]
    for (text,) in rows:
        for answer in text.split(","):
            has_half_byte = any(len(each) % 2 for each in _BITMAP.findall(answer))
            if has_half_byte or not _HOLDINGS.fullmatch(answer):
                raise BadContent("a row of the table holding cannot be read")
            number, *holdings = answer.split()
            with parsing_rows():
                found[int(number)] = holdings
    return found


def save_nodes(
    connection: SqlConnection, nodes: Iterable[tuple[NodeInfo, Sequence[QueuedUpdate]]]
) -> dict[NodeId, NodeRow]:
    """Write nodes and their updates; returns their rows without the blobs."""
    saved: dict[NodeId, NodeRow] = {}
    groups: list[tuple[str, int, int, str]] = []
    # All trackers lock nodes in the same order, so they do not deadlock.
    for some in batched(
        sorted(nodes, key=lambda each: each[0].node_id), _NODES_PER_STEP, strict=False
    ):
        connection.execute_with(SAVE_NODES, [(info.node_id, _json(info)) for info, _ in some])
        ((text,),) = connection.execute_with(READ_NODES, [(info.node_id,) for info, _ in some])
        with parsing_rows():
            by_id = decode(f"{{{text}}}".encode(), dict[NodeId, NodeRow])
            rows = [by_id[info.node_id] for info, _ in some]
        changed = []
        for (info, updates), before in zip(some, rows, strict=True):
            row, added = _merge(before, updates, location_of(info))
            saved[info.node_id] = NodeRow(row.number, row.checksum, row.version)
            if row is not before and row.location is not None:
                changed.append(row)
                kept = row.blobs if row.location == before.location else ()
                _drop(connection, before.number, before.location, {*before.blobs}.difference(kept))
                groups += [(_json(b), row.location, row.number, o) for o, b in added.items()]
        connection.execute_with(SAVE_CHECKSUMS, [(row.number, row.checksum) for row in changed])
        lists = [(row.number, row.location, _json(row.blobs)) for row in changed]
        connection.execute_with(SAVE_BLOBS, lists)
    if groups:
        connection.save_holdings(groups)
    return saved


def drop_nodes(connection: SqlConnection, versions: Iterable[tuple[NodeId, int]]) -> None:
    """Delete nodes and their holdings. A node stays if another tracker has written it since."""
    for version in sorted(versions):
        for (number,) in list(connection.execute(DROP_NODE, version)):
            for location, blobs in list(connection.execute(DROP_BLOBS, (number,))):
                with parsing_rows():
                    keys = msgspec.json.decode(blobs, type=list[_BlobKey])
                _drop(connection, number, location, keys)


def _merge(
    row: NodeRow, updates: Iterable[QueuedUpdate], location: int
) -> tuple[NodeRow, Mapping[Offer, list[int]]]:
    """A node's row after ``updates`` (``row`` itself if none applies), and the holdings to write.

    An update that another tracker has written does not apply again.
    """
    offers: dict[int, Offer | None] = dict.fromkeys(row.blobs)
    checksum = row.checksum if row.location in (None, location) else UNKNOWN
    stored_at = row.location
    has_changed = checksum != row.checksum
    for update in updates:
        if update.previous is None:
            if checksum and update.checksum == checksum and not update.resync:
                continue
            offers = {}
            stored_at = location
        elif update.previous != checksum:
            continue
        for blob in update.removed:
            offers.pop(blob, None)
        for offer, blobs in update.blobs.items():
            offers |= dict.fromkeys(blobs, offer)
        checksum = update.checksum
        has_changed = True
    if not has_changed:
        return row, {}
    added: dict[Offer, list[int]] = defaultdict(list)
    for new, run in groupby(islice(offers, MAX_BLOBS), offers.get):
        if new is not None:
            added[new] += run
    location = location if stored_at is None else stored_at
    return NodeRow(row.number, checksum, row.version, location, tuple(offers)[:MAX_BLOBS]), added


def _drop(
    connection: SqlConnection, node: int, location: int | None, blobs: Collection[int]
) -> None:
    connection.execute_with(DROP_HOLDINGS, [(blob,) for blob in blobs], location, node)


def _json(value: object) -> str:
    return encode(value).decode()


_OLD_TABLES = ("torrent", "holding", "blob", "node", "node_blobs")
_VERSIONS_1_TO_7 = ((),) * 7
_VERSION_8 = (*(f"DROP TABLE IF EXISTS {table}" for table in _OLD_TABLES), *SCHEMA)
MIGRATIONS = (*_VERSIONS_1_TO_7, _VERSION_8)
"""Version 8 drops the tables of all earlier ones: nodes announce their blobs again."""
_READ_CACHE_KIB = 32 << 10
"""Holds the inner pages of 20 million holdings."""


class SqliteEngine:
    """A SQLite file, or memory without a ``path``. Reads of a file do not wait for writes."""

    is_shared = False
    max_batch = 4_000_000

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._writer = Database(path, MIGRATIONS, prepare=self._prepare)
        self._reader = self._writer
        self._look_up_reader = self._writer
        if path is not None:
            self._reader = self._writer.second_connection()
            self._look_up_reader = self._writer.second_connection(prepare=_enlarge_cache)

    @property
    def generation(self) -> int:
        """How often a damaged file was replaced by an empty one."""
        return self._writer.generation

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            for database in dict.fromkeys((self._writer, self._reader, self._look_up_reader)):
                await stack.enter_async_context(database)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def read[T](self, work: Callable[[SqlConnection], T]) -> T:
        """Run ``work``, which only reads. A database in a file has its own connection for that."""
        return await self._reader.read(lambda connection: work(_SqliteConnection(connection)))

    async def write[T](self, work: Callable[[SqlConnection], T]) -> T:
        """Run ``work`` in the writer's thread, as one transaction."""
        return await self._writer.write(lambda connection: work(_SqliteConnection(connection)))

    async def look_up(self, look_ups: Sequence[LookUp]) -> list[list[str]]:
        """Run `find_holders`. A database in a file has its own connection for that.

        Even a read of cached pages needs a thread. It writes to the mapped index of the WAL, which
        blocks while the disk stalls (sqlite.org/walformat.html, read marks).
        """
        return await self._look_up_reader.read(
            lambda connection: find_holders(_SqliteConnection(connection), look_ups)
        )

    def _prepare(self, connection: sqlite3.Connection) -> None:
        """Have large batches sorted in the data directory: a container may have no other.

        Sorting in memory takes twice as long, and 300 bytes for each holding. Two more threads save
        a third of the time.
        """
        if self._path is not None:
            directory = str(self._path.parent).replace("'", "''")
            with suppress(UnicodeEncodeError):
                connection.execute(f"PRAGMA temp_store_directory = '{directory}'")
        connection.execute("PRAGMA threads = 2")
        connection.execute(f"PRAGMA journal_size_limit = {16 << 20}")
        connection.execute("CREATE TEMP TABLE staged (blobs, location, node, segments)")


def _enlarge_cache(connection: sqlite3.Connection) -> None:
    connection.execute(f"PRAGMA cache_size = -{_READ_CACHE_KIB}")


class _SqliteConnection:
    def __init__(self, connection: sqlite3.Connection) -> None:
        self.execute = connection.execute

    def execute_with(
        self, query: str, rows: Sequence[tuple[Any, ...]], /, *values: object
    ) -> list[tuple[Any, ...]]:
        found: list[tuple[Any, ...]] = []
        for some in batched(rows, _MAX_ROWS, strict=False):
            row = f"({', '.join('?' * len(some[0]))})"
            table = "VALUES " + ", ".join([row] * len(some))
            found += self.execute(query.format(table), [*chain(*some), *values])
        return found

    def save_holdings(self, groups: Sequence[tuple[str, int, int, str]], /) -> None:
        self.execute_with("INSERT INTO staged {}", groups)
        rows = "SELECT value, location, node, segments FROM staged, json_each(blobs)"
        self.execute(SAVE_HOLDINGS.format(rows))
        self.execute("DELETE FROM staged")
