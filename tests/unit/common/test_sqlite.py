"""Rules of `Database`, on real files."""

from __future__ import annotations

import asyncio
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from eagle_node.common.errors import NoSpace, StartError, Unavailable
from eagle_node.common.sqlite import Database

MAKE_FIRST = ("CREATE TABLE first (value INTEGER PRIMARY KEY)",)
MAKE_SECOND = ("CREATE TABLE second (value INTEGER)",)
FAIL_HALFWAY = ("CREATE TABLE half (value INTEGER)", "CREATE TABLE half (value INTEGER)")


def values(connection: sqlite3.Connection) -> list[int]:
    return [row[0] for row in connection.execute("SELECT value FROM first ORDER BY value")]


def names(connection: sqlite3.Connection) -> list[str]:
    return [row[0] for row in connection.execute("SELECT name FROM sqlite_master ORDER BY name")]


def insert(*numbers: int) -> Any:
    return lambda connection: connection.executemany(
        "INSERT INTO first VALUES (?)", [(number,) for number in numbers]
    )


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "test.sqlite"


def files(directory: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in directory.iterdir()}


def version_of(path: Path) -> int:
    connection = sqlite3.connect(path)
    try:
        return int(connection.execute("PRAGMA user_version").fetchone()[0])
    finally:
        connection.close()


async def test_each_migration_runs_once(path: Path) -> None:
    """A file keeps its rows and gets only the migrations that it has not seen."""
    async with Database(path, (MAKE_FIRST,)) as database:
        await database.write(insert(1))
    async with Database(path, (MAKE_FIRST, MAKE_SECOND)) as database:
        assert await database.read(values) == [1]
        assert await database.read(names) == ["first", "second"]
    assert version_of(path) == 2


async def test_a_failed_migration_leaves_the_file_at_its_version(path: Path) -> None:
    """A migration and its number are one transaction, so that it can be tried again."""
    async with Database(path, (MAKE_FIRST,)):
        pass
    with pytest.raises(StartError, match="half already exists"):
        await Database(path, (MAKE_FIRST, FAIL_HALFWAY)).__aenter__()
    assert version_of(path) == 1
    async with Database(path, (MAKE_FIRST, MAKE_SECOND)) as database:
        assert await database.read(names) == ["first", "second"]


async def test_a_newer_file_is_refused_and_unchanged(path: Path) -> None:
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA user_version = 7")
    connection.close()
    before = files(path.parent)
    with pytest.raises(StartError, match=r"newer eagle-node \(schema 7"):
        await Database(path, (MAKE_FIRST,)).__aenter__()
    assert files(path.parent) == before


@pytest.mark.parametrize("content", [b"no database at all, however long " * 100, b"x" * 8192])
def test_a_file_that_is_not_a_database_is_a_start_error(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(StartError, match=r"test\.sqlite.*remove it"):
        asyncio.run(Database(path, (MAKE_FIRST,)).__aenter__())


async def test_a_missing_directory_is_a_start_error(path: Path) -> None:
    with pytest.raises(StartError, match=r"test\.sqlite"):
        await Database(path / "missing" / "file", (MAKE_FIRST,)).__aenter__()


async def test_corrupt_pages_raise_unavailable(path: Path) -> None:
    async with Database(path, (MAKE_FIRST,)) as database:
        await database.write(insert(*range(5000)))
    with path.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * 40_000)
    async with Database(path, (MAKE_FIRST,)) as database:
        with pytest.raises(Unavailable, match=r"test\.sqlite"):
            await database.read(values)


async def test_a_transaction_that_raises_leaves_nothing(path: Path) -> None:
    """Rolled back; the next one works."""

    def work(connection: sqlite3.Connection) -> None:
        insert(1)(connection)
        raise KeyError("changed my mind")

    async with Database(path, (MAKE_FIRST,)) as database:
        with pytest.raises(KeyError):
            await database.write(work)
        await database.write(insert(2))
        assert await database.read(values) == [2]


async def test_a_violated_constraint_leaves_nothing(path: Path) -> None:
    """The rows before the one that fails are rolled back with it."""
    async with Database(path, (MAKE_FIRST,)) as database:
        with pytest.raises(Unavailable, match="UNIQUE"):
            await database.write(insert(1, 2, 1))
        assert await database.read(values) == []


async def test_a_full_disk_raises_no_space(path: Path) -> None:

    def fill(connection: sqlite3.Connection) -> None:
        connection.execute("PRAGMA max_page_count = 8")
        insert(*range(100_000))(connection)

    async with Database(path, (MAKE_FIRST,)) as database:
        with pytest.raises(NoSpace, match="disk is full"):
            await database.write(fill)
        assert await database.read(values) == []
        await database.write(insert(3))


async def test_writes_are_serialized(path: Path) -> None:
    """Concurrent read-modify-write transactions lose no update."""

    def increment(connection: sqlite3.Connection) -> None:
        count = len(values(connection))
        insert(count)(connection)

    async with Database(path, (MAKE_FIRST,)) as database:
        await asyncio.gather(*(database.write(increment) for _ in range(50)))
        assert await database.read(values) == list(range(50))


async def test_a_cancelled_writer_wrote_all_or_nothing(path: Path) -> None:
    """Cancelling does not stop the thread in the middle of a transaction."""
    async with Database(path, (MAKE_FIRST,)) as database:
        writing = asyncio.create_task(database.write(insert(*range(20_000))))
        await asyncio.sleep(0)
        writing.cancel()
        await asyncio.wait([writing])
        assert len(await database.read(values)) in (0, 20_000)


async def test_without_a_path_the_database_is_in_memory() -> None:
    async with Database(None, (MAKE_FIRST,)) as database:
        await database.write(insert(1))
        assert await database.read(values) == [1]
