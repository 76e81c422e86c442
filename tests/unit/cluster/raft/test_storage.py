"""Raft storage and its failures."""

from __future__ import annotations

import sqlite3
from pathlib import Path

import pytest

from eagle_node.cluster.raft.log import Persist
from eagle_node.cluster.raft.messages import (
    ClusterId,
    Configuration,
    Identity,
    PersistentState,
    Snapshot,
)
from eagle_node.cluster.raft.storage import RaftStorage, Stored
from eagle_node.common.errors import NoSpace, StartError
from eagle_node.common.values import NodeId
from tests.unit.cluster.raft.builders import entries, entry, member, voter

NODE = NodeId(f"{1:032x}")
IDENTITY = Identity(member=member(1), cluster_id=ClusterId(cluster="c" * 32, created_ms=5))
SNAPSHOT = Snapshot(index=1, configuration=Configuration(voters=(voter(1), voter(2))))
BEGUN = Persist(identity=IDENTITY, snapshot=SNAPSHOT)


def change(*, keep_below: int | None = None, snapshot: Snapshot | None = None) -> Persist:
    new = entries(3, 3, first=keep_below) if keep_below else ()
    return Persist(term=3, vote=member(2), keep_below=keep_below, entries=new, snapshot=snapshot)


async def test_everything_outlives_a_restart(tmp_path: Path) -> None:
    """Identity, term, vote, snapshot and entries; a conflicting tail is replaced."""
    path = tmp_path / "raft.sqlite"
    async with RaftStorage(path, NODE) as storage:
        assert await storage.load() is None
        await storage.persist(BEGUN)
        await storage.persist(change(keep_below=2))
        await storage.persist(change(keep_below=3))
    async with RaftStorage(path, NODE) as storage:
        durable = PersistentState(
            term=3,
            vote=member(2),
            snapshot=SNAPSHOT,
            entries=(entry(2, 3), entry(3, 3), entry(4, 3)),
        )
        assert await storage.load() == Stored(identity=IDENTITY, durable=durable)


async def test_a_snapshot_replaces_the_entries_that_it_covers(tmp_path: Path) -> None:
    """Those after it stay."""
    later = Snapshot(index=2, term=3, configuration=SNAPSHOT.configuration)
    async with RaftStorage(tmp_path / "f", NODE) as storage:
        await storage.persist(BEGUN)
        await storage.persist(change(keep_below=2))
        await storage.persist(change(snapshot=later))
        stored = await storage.load()
    assert stored is not None
    assert stored.durable.snapshot == later
    assert stored.durable.entries == (entry(3, 3),)


async def test_a_file_of_an_older_format_is_emptied(tmp_path: Path) -> None:
    """Its node joins as a new one."""
    path = tmp_path / "raft.sqlite"
    connection = sqlite3.connect(path)
    connection.execute("CREATE TABLE state (name TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID")
    connection.execute("""INSERT INTO state VALUES ('identity', '["a-0",null]')""")
    connection.execute("PRAGMA user_version = 2")
    connection.commit()
    connection.close()
    async with RaftStorage(path, NODE) as storage:
        assert await storage.load() is None
        await storage.persist(BEGUN)
        assert await storage.load() is not None


def corrupt_header(path: Path) -> None:
    path.write_bytes(b"nonsense" * 1000)


def corrupt_pages(path: Path) -> None:
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * (size - 4096))


def corrupt_entries(path: Path) -> None:
    connection = sqlite3.connect(path)
    connection.execute("DELETE FROM entries WHERE number = 2")
    connection.commit()
    connection.close()


@pytest.mark.parametrize("corrupt", [corrupt_header, corrupt_pages, corrupt_entries])
async def test_a_damaged_file_is_set_aside(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, corrupt: object
) -> None:
    """It is renamed with a warning, and its content is not used."""
    path = tmp_path / "raft.sqlite"
    async with RaftStorage(path, NODE) as storage:
        await storage.persist(BEGUN)
        await storage.persist(change(keep_below=2))
    assert callable(corrupt)
    corrupt(path)
    async with RaftStorage(path, NODE) as storage:
        assert await storage.load() is None
    assert (tmp_path / "raft.sqlite.damaged-1").exists()
    assert "damaged-1" in caplog.text


async def test_a_log_that_does_harm_is_set_aside_while_the_node_runs(tmp_path: Path) -> None:
    """The file is kept, and an empty one takes its place; without a reason it is opened again."""
    path = tmp_path / "raft.sqlite"
    async with RaftStorage(path, NODE) as storage:
        await storage.persist(BEGUN)
        await storage.reopen()
        assert await storage.load() is not None
        await storage.reopen(aside="it does harm")
        assert await storage.load() is None
        await storage.persist(BEGUN)
    assert (tmp_path / "raft.sqlite.damaged-1").exists()


async def test_another_nodes_file_is_set_aside(tmp_path: Path) -> None:
    """Its votes are not this node's votes."""
    async with RaftStorage(tmp_path / "f", NODE) as storage:
        await storage.persist(BEGUN)
    async with RaftStorage(tmp_path / "f", NodeId("f" * 32)) as storage:
        assert await storage.load() is None


async def test_a_newer_version_is_refused(tmp_path: Path) -> None:
    """The file stays unchanged, and the error names the remedy."""
    path = tmp_path / "f"
    async with RaftStorage(path, NODE) as storage:
        await storage.persist(BEGUN)
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA user_version = 99")
    connection.close()
    with pytest.raises(StartError, match="newer eagle-node"):
        await RaftStorage(path, NODE).__aenter__()
    assert path.exists()


async def test_a_full_disk_keeps_what_was_stored(tmp_path: Path) -> None:
    """The failed write is rolled back. Writes succeed again when there is space."""
    async with RaftStorage(tmp_path / "f", NODE) as storage:
        await storage.persist(BEGUN)
        database = storage._database  # noqa: SLF001
        await database.read(lambda connection: connection.execute("PRAGMA max_page_count = 1"))
        with pytest.raises(NoSpace, match="disk is full"):
            await storage.probe()
        stored = await storage.load()
        assert stored is not None
        assert stored.durable.entries == ()
        await database.read(lambda connection: connection.execute("PRAGMA max_page_count = 9999"))
        await storage.probe()
        await storage.persist(change(keep_below=2))


async def test_writes_are_synchronous(tmp_path: Path) -> None:
    """FULL (2): each commit reaches the disk before it returns."""
    async with RaftStorage(tmp_path / "f", NODE) as storage:
        database = storage._database  # noqa: SLF001
        level = await database.read(
            lambda connection: connection.execute("PRAGMA synchronous").fetchone()[0]
        )
        assert level == 2
