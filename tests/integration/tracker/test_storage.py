"""The holdings table behaves the same in SQLite and PostgreSQL."""

from __future__ import annotations

import asyncio
import random
import re
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace

from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import MAX_SIZE, segment_count
from eagle_node.common.values import Digest
from eagle_node.tracker import tables
from eagle_node.tracker.messages import (
    MAX_BLOBS,
    Announcement,
    HeldBlob,
    NodeInfo,
    checksum_of,
    pack,
)
from eagle_node.tracker.postgres import PostgresEngine
from eagle_node.tracker.state import Holding
from eagle_node.tracker.storage import MAX_QUEUED, HolderStorage
from eagle_node.tracker.tables import Engine, SqliteEngine
from tests.support.faults import Fault, link
from tests.support.node import eagle_node, problems
from tests.support.postgres import PROGRAMS, Postgres, pgbouncer, postgres
from tests.support.process import run
from tests.support.registry import free_port
from tests.unit.tracker.builders import BLOB, NOTHING, blob, holds, node, node_id, number_of

FULL = replace(holds(node(1), full=True), checksum=7)
KEEPALIVE = Announcement(node=node(1), previous=7, checksum=7)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server() -> AsyncIterator[Postgres]:
    """One server for all tests."""
    async with postgres() as running:
        yield running


@pytest.fixture
async def url(server: Postgres, tmp_path: Path) -> str:
    """Of an empty database in PostgreSQL."""
    return await server.make_database(tmp_path.name)


@pytest.fixture(params=["sqlite", "postgresql"])
async def engine(request: pytest.FixtureRequest, server: Postgres, tmp_path: Path) -> Engine:
    """An empty database."""
    if request.param == "postgresql":
        return PostgresEngine(await server.make_database(tmp_path.name))
    return SqliteEngine(tmp_path / "tracker.sqlite")


@pytest.fixture
async def table(engine: Engine) -> AsyncIterator[HolderStorage]:
    async with HolderStorage(engine) as storage:
        yield storage


async def store(table: HolderStorage, *announcements: Announcement) -> None:
    """Write each announcement before the next one."""
    for each in announcements:
        await table.apply(each)
        await table.flush()


async def look_up(
    table: HolderStorage, digest: Digest = BLOB, near: NodeInfo | None = None
) -> list[Holding]:
    """Asks again while a busy machine misses the short timeout of look-ups."""
    while True:
        try:
            return await table.holders(digest, near or node(0, zone="z0", rack="r0"))
        except Unavailable as error:
            if "no answer within" not in str(error):
                raise
        await asyncio.sleep(0.05)


async def holders(table: HolderStorage, digest: Digest = BLOB) -> dict[int, bytes | None]:
    """The holders of a blob by number, after the queue is written."""
    await table.flush()
    return {number_of(row.node_id): row.segments for row in await look_up(table, digest)}


async def counts(table: HolderStorage, engine: Engine) -> tuple[int, ...]:
    """Stored nodes and holdings, after the queue is written."""
    await table.flush()
    query = "SELECT (SELECT count(*) FROM node), (SELECT count(*) FROM holding)"
    return (await engine.read(lambda connection: list(connection.execute(query))))[0]


async def test_the_latest_segments_of_a_holding_are_stored(table: HolderStorage) -> None:
    for segments in (NOTHING, None, NOTHING):
        await store(table, holds(node(1), segments=segments))
        (row,) = await look_up(table)
        assert (row.node_id, row.segments) == (node_id(1), segments)
    assert await holders(table, blob("other")) == {}


async def test_only_nodes_with_all_blobs_of_an_image_are_counted(table: HolderStorage) -> None:
    a, b, c, d = map(blob, "abcd")
    await store(table, holds(node(1), a, b), holds(node(2), a, b, c), holds(node(3), a))
    await store(table, holds(node(3), b, segments=NOTHING))
    images = {a}, {a, b}, {a, b, c}, {d}
    assert [await table.count_holders(each) for each in images] == [3, 2, 1, 0]


async def test_forgetting_a_node_deletes_only_its_rows(
    table: HolderStorage, engine: Engine
) -> None:
    await store(table, holds(node(1), blob("a"), blob("b")), holds(node(2), blob("b")))
    table.forget([node_id(1)])
    assert await counts(table, engine) == (1, 1)
    assert await holders(table, blob("b")) == {2: None}


async def test_trackers_that_share_a_database_agree(url: str) -> None:
    """Both get the same changes, and each misses some. Two keepalives repair the table."""
    rng, digests = random.Random(1), [blob(str(number)) for number in range(8)]
    held: dict[int, dict[Digest, HeldBlob]] = {number: {} for number in range(10)}

    async def send(table: HolderStorage, number: int, announcement: Announcement) -> None:
        if await table.apply(announcement):
            blobs = tuple(held[number].values())
            await table.apply(replace(announcement, replaces_all=True, blobs=blobs, removed=()))

    async def live(number: int) -> None:
        for _ in range(20):
            added, dropped = rng.sample(digests, 2)
            info = node(number, rack=rng.choice("aaab"))
            change = holds(info, added, segments=rng.choice([None, NOTHING]))
            previous = checksum_of(held[number])
            held[number].pop(dropped, None)
            held[number][added] = change.blobs[0]
            checksum = checksum_of(held[number])
            change = replace(change, removed=(dropped,), previous=previous, checksum=checksum)
            await asyncio.gather(*(send(t, number, change) for t in both if rng.random() < 0.7))
        for table in both * 2:
            await send(table, number, Announcement(node=info, checksum=checksum))
            await table.flush()

    both = [HolderStorage(PostgresEngine(url)) for _ in range(2)]
    async with both[0], both[1]:
        await asyncio.gather(*map(live, held))
        for digest in digests:
            right = {n: blobs[digest].segments for n, blobs in held.items() if digest in blobs}
            assert [await holders(table, digest) for table in both] == [right, right]
        assert [table.queued for table in both] == [0, 0]


async def test_a_node_stays_while_it_calls_one_tracker(url: str) -> None:
    """If another tracker deletes it all the same, it is asked for a full announcement."""
    one, other = (HolderStorage(PostgresEngine(url)) for _ in range(2))
    async with one, other:
        for order, left in (((one, other), {1: None}), ((other, one), {})):
            for table in order:
                await store(table, FULL)
            one.forget([node_id(1)])
            await one.flush()
            assert await holders(other) == left
        await store(other, KEEPALIVE)
        assert await other.apply(KEEPALIVE)


async def test_database_errors_give_the_cause_but_no_password(server: Postgres) -> None:
    for url, message in (
        (server.url(password="wr0ng"), "password authentication failed"),
        (server.url("none"), 'database "none" does not exist'),
        (f"postgresql://x:wr0ng@127.0.0.1:{free_port()}/x", "Connection refused"),
        ("postgresql://x:wr0ng@a..test/x", "label empty"),
    ):
        async with HolderStorage(PostgresEngine(url)) as table:
            with pytest.raises(Unavailable, match=message) as caught:
                await table.load_nodes()
            assert "wr0ng" not in str(caught.value)


@pytest.mark.parametrize("name", ["holding", "node"])
async def test_a_dropped_table_is_an_error_whose_remedy_works(url: str, name: str) -> None:
    async with PostgresEngine(url) as engine:
        await engine.write(lambda each: each.execute(f"DROP TABLE {name}"))
    async with PostgresEngine(url) as engine:
        with pytest.raises(Unavailable, match="DROP SCHEMA") as caught:
            await engine.read(lambda each: list(each.execute(f"SELECT * FROM {name}")))
        remedy = str(caught.value).partition(" after ")[2]
        await run([str(PROGRAMS / "psql"), url, "--command", remedy])
        assert await engine.read(lambda each: list(each.execute(f"SELECT * FROM {name}"))) == []


async def test_missing_privileges_are_reported_each_time(server: Postgres, url: str) -> None:
    await server.execute("CREATE ROLE guest LOGIN PASSWORD 'guest'")
    guest = url.replace("postgres:secret", "guest:guest")
    async with HolderStorage(PostgresEngine(guest)) as refused:
        for _ in range(2):
            with pytest.raises(Unavailable, match="permission denied"):
                await refused.load_nodes()
        async with HolderStorage(PostgresEngine(url)) as table:
            assert await table.load_nodes() == []


async def test_the_options_in_a_url_apply_unless_the_tracker_sets_them(url: str) -> None:
    query = "SELECT current_setting('work_mem'), current_setting('jit')"
    async with PostgresEngine(f"{url}?options=-cwork_mem%3D7MB%20-cjit%3Don") as engine:
        assert await engine.read(lambda each: list(each.execute(query))) == [("7MB", "off")]


@pytest.mark.parametrize("ignored", ["", "options"], ids=["refuses", "drops"])
async def test_no_table_is_made_behind_a_pooler_that_does_not_pass_the_settings_on(
    server: Postgres, url: str, ignored: str, tmp_path: Path
) -> None:
    async with (
        pgbouncer(server, tmp_path, f"ignore_startup_parameters = {ignored}") as pooler,
        HolderStorage(PostgresEngine(pooler.url(tmp_path.name))) as table,
    ):
        for _ in range(2):
            with pytest.raises(Unavailable, match="not that of a pooler"):
                await table.load_nodes()
    query = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
    async with PostgresEngine(url) as engine:
        assert await engine.read(lambda each: list(each.execute(query))) == []


async def test_a_database_that_comes_back_is_used_again(server: Postgres, url: str) -> None:
    """Look-ups fail meanwhile. Announcements wait in the queue."""
    async with link(server.port) as way:
        url = url.replace(f":{server.port}/", f":{way.port}/")
        async with HolderStorage(PostgresEngine(url)) as table:
            for fault, message in (
                (Fault.DOWN, "Connection refused"),
                (Fault.SILENT, "no answer within|timeout expired"),
            ):
                await table.flush()
                await way.set(fault)
                await table.apply(holds(node(1), blob(message)))
                with pytest.raises(Unavailable, match=message):
                    await (look_up(table) if fault is Fault.DOWN else table.holders(BLOB, node(2)))
                await way.set(Fault.NONE)
                assert await holders(table, blob(message)) == {1: None}


async def test_only_the_first_look_up_waits_for_a_query_that_hangs(
    server: Postgres, url: str
) -> None:
    async with link(server.port) as way:
        url = url.replace(f":{server.port}/", f":{way.port}/")
        async with HolderStorage(PostgresEngine(url)) as table:
            await look_up(table)
            await way.set(Fault.SILENT)
            with pytest.raises(Unavailable, match="no answer within"):
                await table.holders(BLOB, node(2))
            await asyncio.sleep(0.3)  # the query began a moment after the look-up
            with pytest.raises(Unavailable, match="no answer within"):
                table.holders(BLOB, node(2)).send(None)  # it raises before its first wait
            await way.set(Fault.NONE)
            assert await look_up(table) == []


async def test_a_look_up_reads_only_the_nearest_of_many_holders(table: HolderStorage) -> None:
    """The own rack comes first, also a node that has moved there."""
    nodes = [node(n, zone=f"z{n % 3}", rack=f"r{n % 60}") for n in range(300)]
    await asyncio.gather(*(table.apply(replace(FULL, node=each)) for each in nodes))
    moved = node(1, zone="z0", rack="r0")
    assert await table.apply(replace(KEEPALIVE, node=moved))
    await store(table, replace(FULL, node=moved))
    found = [number_of(row.node_id) for row in await look_up(table)]
    assert found[:6] == [0, 1, 60, 120, 180, 240]
    assert all(number % 3 == 0 for number in found[6 : tables.MAX_NEAR])
    assert len(found) <= 2 * tables.MAX_NEAR
    assert await table.count_holders({BLOB}) == 300


async def test_all_nodes_of_a_zone_get_the_holders_of_another_in_one_order(
    table: HolderStorage,
) -> None:
    await store(table, *(replace(FULL, node=node(number)) for number in range(4)))
    for number in range(8, 12):
        found = await look_up(table, near=node(number, zone="b"))
        assert [number_of(row.node_id) for row in found] == [0, 1, 2, 3]


async def test_a_lost_change_is_noticed(table: HolderStorage) -> None:
    """The tracker asks for a full announcement, also if another change has come since."""
    assert await table.apply(KEEPALIVE)
    assert not await table.apply(FULL)
    assert not await table.apply(KEEPALIVE)
    assert not await table.apply(replace(holds(node(1), blob("b")), previous=7, checksum=8))
    assert await table.apply(replace(holds(node(1), blob("d")), previous=9, checksum=10))
    assert await table.apply(replace(KEEPALIVE, previous=10, checksum=10))


async def test_a_resync_restores_rows_that_the_checksum_hides(
    table: HolderStorage, engine: Engine
) -> None:
    await store(table, FULL)
    await engine.write(lambda connection: list(connection.execute("DELETE FROM holding")))
    await table.apply(replace(FULL, resync=True))
    assert await holders(table) == {1: None}


async def test_a_move_is_remembered_through_a_restart(table: HolderStorage) -> None:
    moved = replace(KEEPALIVE, node=node(1, zone="b"))
    await store(table, FULL, moved)
    await table.load_nodes()
    assert await table.apply(moved)


async def test_a_full_queue_defers_announcements() -> None:
    """The node is asked again once there is room. The queue is written only in the block."""
    table = HolderStorage(SqliteEngine(None))
    bitmaps = (pack([index], segment_count(MAX_SIZE)) for index in range(8192))
    blobs = (HeldBlob(digest=BLOB, size=MAX_SIZE, segments=each) for each in bitmaps)
    large = Announcement(node=node(2), blobs=tuple(blobs))
    while table.queued < MAX_QUEUED:
        await table.apply(large)
    assert not await table.apply(FULL)
    table.forget([node_id(2)])
    async with table:
        assert await holders(table) == {}
        assert await table.apply(KEEPALIVE)


async def test_a_node_holds_a_limited_number_of_blobs(table: HolderStorage, engine: Engine) -> None:
    """Earlier holdings stay, until a full announcement omits them."""
    digests = [blob(str(n)) for n in range(MAX_BLOBS + 10)]
    for some in (digests[:10], digests):
        await table.apply(holds(node(1), *some))
    assert (await counts(table, engine))[1] == MAX_BLOBS
    await table.apply(holds(node(1), digests[0], digests[-1], segments=NOTHING))
    assert await holders(table, digests[0]) == {1: NOTHING}
    assert await holders(table, digests[-1]) == {}
    await table.apply(holds(node(1), *digests[:100], full=True))
    assert await counts(table, engine) == (1, 100)


async def test_postgresql_deletes_holdings_without_a_join(url: str) -> None:
    """A nested loop over thousands of deleted rows takes seconds."""
    query = f"EXPLAIN {tables.DROP_HOLDINGS}"
    async with PostgresEngine(url) as engine:
        steps = await engine.read(lambda each: each.execute_with(query, [(1,), (2,)], 0, 0))
    assert not re.search("Join|Nested Loop", str(steps))


@pytest.mark.parametrize(
    ("name", "row"),
    [
        ("HOLDERS", "(?, ?, ?)"),
        ("SAVE_CHECKSUMS", "(?, ?)"),
        *((name, "(?)") for name in ("READ_NODES", "DROP_NODE", "DROP_HOLDINGS", "COUNT_HOLDERS")),
    ],
)
async def test_every_query_uses_an_index(name: str, row: str) -> None:
    query = getattr(tables, name).format(f"VALUES {row}, {row}")
    values = (None,) * query.count("?")
    async with SqliteEngine(None) as engine:
        steps = await engine.read(
            lambda connection: list(connection.execute(f"EXPLAIN QUERY PLAN {query}", values))
        )
    # Constants, given values (so named since SQLite 3.46) and the digests asked for are no tables.
    small = ("CONSTANT", "VALUES", "complete", "given", "side")
    scans = [text for *_, text in steps if text.startswith("SCAN")]
    assert not [text for text in scans if not any(each in text for each in small)]


async def test_the_tables_of_an_earlier_release_are_replaced(tmp_path: Path) -> None:
    with closing(sqlite3.connect(path := tmp_path / "tracker.sqlite")) as old:
        old.executescript(";".join(tables.SCHEMA).replace("segments", "have"))
        old.execute("PRAGMA user_version = 6")
    async with HolderStorage(SqliteEngine(path)) as table:
        await table.apply(FULL)
        assert await holders(table) == {1: None}


async def test_nodes_announce_again_after_damage_while_the_tracker_runs(tmp_path: Path) -> None:
    path = tmp_path / "tracker.sqlite"
    async with HolderStorage(SqliteEngine(path)) as table:
        await store(table, FULL)
    async with HolderStorage(SqliteEngine(path)) as table:
        await table.load_nodes()
        assert not await table.apply(KEEPALIVE)
        content = path.read_bytes()
        path.write_bytes(content[:4096].ljust(len(content), b"\xff"))
        assert await look_up(table) == []
        assert await table.apply(KEEPALIVE)
        await store(table, FULL)
        assert [each.node_id for each in await look_up(table)] == [node_id(1)]


@pytest.mark.parametrize("segments", ["f,f", ",9", "f", "fg", "ff ff"])
@pytest.mark.parametrize("engine", ["postgresql"], indirect=True)
async def test_a_damaged_row_in_postgresql_fails_only_its_look_ups(
    table: HolderStorage, engine: Engine, segments: str
) -> None:
    await store(table, holds(node(1), full=True))
    damage = "UPDATE holding SET segments = ?"
    await engine.write(lambda connection: connection.execute(damage, [segments]))
    await store(table, holds(node(2), blob("intact"), full=True))
    async with asyncio.timeout(10):
        with pytest.raises(Unavailable, match="cannot be read"):
            await look_up(table)
        assert await holders(table, blob("intact")) == {2: None}


async def test_status_names_a_database_until_it_works(server: Postgres, tmp_path: Path) -> None:
    async with eagle_node(tmp_path, f"--tracker-store={server.url('later')}") as tracker:
        await tracker.until_status(problems)
        (problem,) = problems(await tracker.status())
        assert (problem["level"], problem["subject"]) == ("warning", "tracker")
        assert 'database "later" does not exist' in problem["text"]
        await server.make_database("later")
        await tracker.until_status(lambda status: not problems(status))
