"""Raft storage and its failures."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, closing
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from eagle_node.cluster.raft.messages import ClusterId, PersistentState, Snapshot
from eagle_node.cluster.raft.storage import RaftStorage
from eagle_node.common.errors import DatabaseFull
from tests.unit.cluster.raft.builders import entry, member, node_id, voters

SNAPSHOT = Snapshot(index=1, configuration=voters(1, 2))
STORED = PersistentState(member(1), ClusterId("c" * 32, 5), 3, member(2), SNAPSHOT, (entry(2, 3),))


@pytest.fixture
async def storage(tmp_path: Path) -> AsyncIterator[RaftStorage]:
    """It has `STORED`."""
    async with aclosing(RaftStorage(tmp_path / "raft", node_id(1))) as made:
        await made.open()
        assert await made.load() is None
        await made.persist(STORED)
        yield made


def execute(path: Path, statement: str, *values: object) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(statement, values)


def overwrite(path: Path, *, has_checksum: bool = False, **fields: object) -> None:
    """Files of earlier releases have no checksum."""
    encoded = msgspec.msgpack.encode(replace(STORED, **fields))
    execute(path, "UPDATE state SET value = ? WHERE name = 'raft'", encoded)
    if not has_checksum:
        execute(path, "DELETE FROM state WHERE name = 'checksum'")


async def pragma(storage: RaftStorage, text: str) -> object:
    database = storage._database  # noqa: SLF001
    return await database.read(lambda connection: connection.execute(f"PRAGMA {text}").fetchone())


async def test_the_state_outlives_a_restart_and_a_power_failure(storage: RaftStorage) -> None:
    assert await pragma(storage, "synchronous") == (2,), "FULL"
    await storage.open()
    assert await storage.load() == STORED


async def test_a_file_of_an_older_format_is_emptied(storage: RaftStorage) -> None:
    await pragma(storage, "user_version = 3")
    await storage.open()
    assert await storage.load() is None


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda path: path.write_bytes(b"nonsense" * 1000), id="header"),
        pytest.param(lambda p: p.write_bytes(p.read_bytes()[:4096] + b"\xff" * 8192), id="pages"),
        pytest.param(lambda path: overwrite(path, term=-1), id="invalid value"),
        pytest.param(lambda path: overwrite(path, entries=(entry(3, 3),)), id="missing entry"),
        pytest.param(lambda path: overwrite(path, member=member(2)), id="another node's"),
        pytest.param(lambda path: overwrite(path, has_checksum=True, term=4), id="another term"),
    ],
)
async def test_a_damaged_file_is_set_aside_with_a_warning(
    storage: RaftStorage,
    damage: Callable[[Path], None],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    await storage.aclose()
    damage(tmp_path / "raft")
    await storage.open()
    assert await storage.load() is None
    assert (tmp_path / "raft.damaged-1").exists()
    assert "damaged-1" in caplog.text


async def test_each_file_that_is_set_aside_is_kept(storage: RaftStorage, tmp_path: Path) -> None:
    for number in (1, 2):
        await storage.set_aside("it does harm")
        await storage.open()
        assert await storage.load() is None
        await storage.persist(STORED)
        assert (tmp_path / f"raft.damaged-{number}").exists()


async def test_a_full_disk_keeps_what_was_stored(storage: RaftStorage) -> None:
    """Writes succeed again when there is space."""
    await pragma(storage, "max_page_count = 1")
    with pytest.raises(DatabaseFull, match="disk is full"):
        await storage.probe()
    assert await storage.load() == STORED
    await pragma(storage, "max_page_count = 9999")
    await storage.probe()
