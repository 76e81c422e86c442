"""`Database` on real files, and `OptionalStore`."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from eagle_node.common.errors import DatabaseFull, StartError, Unavailable
from eagle_node.common.sqlite import Database, OptionalStore
from eagle_node.common.tasks import background
from tests.unit.common.virtual_time import run_virtually

MAKE_FIRST = ("CREATE TABLE first (value INTEGER PRIMARY KEY)",)
MAKE_SECOND = ("CREATE TABLE second (value INTEGER)",)
FAIL_HALFWAY = ("CREATE TABLE half (value INTEGER)", "no statement")


def values(connection: sqlite3.Connection) -> list[int]:
    return [row[0] for row in connection.execute("SELECT value FROM first ORDER BY value")]


def names(connection: sqlite3.Connection) -> list[str]:
    return [row[0] for row in connection.execute("SELECT name FROM sqlite_master ORDER BY name")]


def insert(*numbers: int) -> Any:
    rows = [(number,) for number in numbers]
    return lambda connection: connection.executemany("INSERT INTO first VALUES (?)", rows)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "test.sqlite"


@pytest.fixture
async def database() -> AsyncIterator[Database]:
    async with Database(None, (MAKE_FIRST,)) as in_memory:
        yield in_memory


async def test_each_migration_runs_once_and_completely_or_not_at_all(path: Path) -> None:
    async with Database(path, (MAKE_FIRST,)) as database:
        await database.write(insert(1))
    with pytest.raises(StartError, match="syntax error"):
        await Database(path, (MAKE_FIRST, FAIL_HALFWAY)).__aenter__()
    for _ in range(2):
        async with Database(path, (MAKE_FIRST, MAKE_SECOND)) as database:
            assert await database.read(values) == [1]
            assert await database.read(names) == ["first", "second"]


async def test_a_newer_file_is_used_if_it_only_has_more_tables(path: Path) -> None:
    async with Database(path, (MAKE_FIRST, MAKE_SECOND)) as newer:
        await newer.write(insert(1))
    async with Database(path, (MAKE_FIRST,)) as older:
        await older.write(insert(2))
    async with Database(path, (MAKE_FIRST, MAKE_SECOND)) as newer:
        assert await newer.read(values) == [1, 2]


async def test_a_newer_file_with_a_changed_table_is_set_aside(path: Path) -> None:
    changed = (MAKE_FIRST, ("ALTER TABLE first ADD COLUMN more",), MAKE_SECOND)
    async with Database(path, changed):
        pass
    async with Database(path, (MAKE_FIRST,)) as older:
        assert await older.read(names) == ["first"]
    async with Database(path.with_name(f"{path.name}.incompatible"), changed) as kept:
        assert await kept.read(names) == ["first", "second"]


def rewrite(path: Path, damage: Callable[[bytes], bytes]) -> None:
    path.write_bytes(damage(path.read_bytes()))


def overwritten(offset: int, new: bytes) -> Callable[[bytes], bytes]:
    return lambda old: old[:offset] + new + old[offset + len(new) :]


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda _: b"x" * 8192, id="no database"),
        pytest.param(lambda old: old[:6000], id="cut"),
        pytest.param(overwritten(0, bytes(4096)), id="first page"),
        pytest.param(overwritten(4096, b"\xff" * 40_000), id="later pages"),
        pytest.param(overwritten(18, b"\x03"), id="write version"),
        pytest.param(overwritten(47, b"\x40"), id="file format"),
        pytest.param(overwritten(60, b"\x40"), id="high version"),
        pytest.param(overwritten(63, b"\x00"), id="low version"),
        pytest.param(lambda old: old.replace(b"value", b"vblue"), id="name of a column"),
        pytest.param(lambda old: old.replace(b"TABLE", b"T\xc1BLE"), id="schema is not UTF-8"),
    ],
)
async def test_a_damaged_file_is_set_aside_and_made_again(
    path: Path, damage: Callable[[bytes], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    async with Database(path, (MAKE_FIRST,)) as database:
        await database.write(insert(*range(5000)))
    rewrite(path, damage)
    async with Database(path, (MAKE_FIRST,)) as database:
        assert await database.read(values) == []
        await database.write(insert(1))
        assert await database.read(values) == [1]
    (line,) = caplog.messages
    assert f"{path}.damaged" in line
    assert path.with_suffix(".sqlite.damaged").stat().st_size


async def test_a_missing_directory_is_a_start_error(path: Path) -> None:
    with pytest.raises(StartError, match=r"test\.sqlite"):
        await Database(path / "missing" / "file", (MAKE_FIRST,)).__aenter__()


async def test_both_connections_use_the_file_that_replaces_a_damaged_one(path: Path) -> None:
    """The old connection's end does not take the new file's WAL."""
    async with Database(path, (MAKE_FIRST,)) as database:
        await database.write(insert(*range(5000)))
    async with Database(path, (MAKE_FIRST,)) as one, one.second_connection() as other:
        rewrite(path, overwritten(4096, b"\xff" * 40_000))
        await one.write(insert(7))
        assert await other.read(values) == [7]
        assert path.with_suffix(".sqlite-wal").exists()
        assert one.generation == other.generation == 1


@pytest.mark.parametrize(
    ("statement", "error", "text"),
    [
        ("\ud800", UnicodeError, "surrogate"),
        ("INSERT INTO first VALUES (1)", Unavailable, "UNIQUE"),
        ("CREATE TABLE large AS SELECT zeroblob(1000000)", DatabaseFull, "disk is full"),
    ],
)
async def test_a_transaction_that_fails_leaves_nothing(
    database: Database, statement: str, error: type[Exception], text: str
) -> None:
    def work(connection: sqlite3.Connection) -> None:
        connection.execute("PRAGMA max_page_count = 8")
        insert(1)(connection)
        connection.execute(statement)

    with pytest.raises(error, match=text):
        await database.write(work)
    await database.write(insert(2))
    assert await database.read(values) == [2]


async def test_concurrent_writes_lose_no_update(database: Database) -> None:
    def increment(connection: sqlite3.Connection) -> None:
        insert(len(values(connection)))(connection)

    await asyncio.gather(*(database.write(increment) for _ in range(50)))
    assert await database.read(values) == list(range(50))


async def test_a_cancellation_drops_a_queued_read_but_no_write(database: Database) -> None:
    may_end, has_read = threading.Event(), threading.Event()
    async with (
        background(database.read(lambda _: may_end.wait()), name="first"),
        background(database.read(lambda _: has_read.set()), name="reading"),
        background(database.write(insert(1)), name="writing"),
    ):
        await asyncio.sleep(0)
    may_end.set()
    assert (await database.read(values), has_read.is_set()) == ([1], False)


async def test_an_optional_store_logs_failure_and_recovery_once(
    database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    store = OptionalStore("numbers")
    results = [await store.attempt(database.write(insert(n))) for n in (1, 1, 1, 2, 3)]
    assert [result is not None for result in results] == [True, False, False, True, True]
    failure = "cannot save numbers: :memory:: UNIQUE constraint failed: first.value"
    assert caplog.messages == [failure, "saving numbers again"]


def test_an_optional_store_that_stalls_is_left_alone_until_it_answers() -> None:
    async def attempts() -> list[str | None]:
        store = OptionalStore("numbers")
        results = [await store.attempt(asyncio.sleep(60, "late"))]
        results.append(await store.attempt(asyncio.sleep(0, "skipped")))
        assert asyncio.get_running_loop().time() < 5
        await asyncio.sleep(60)
        return [*results, await store.attempt(asyncio.sleep(0, "saved"))]

    assert run_virtually(attempts()) == [None, None, "saved"]
