"""When the parts of a node are told that a key was removed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from eagle_node.common.errors import NoSpace
from eagle_node.common.tasks import background
from eagle_node.security.cluster_key import KeyRing
from eagle_node.security.removal import KeyRemoval
from tests.support.waiting import until

OLD = KeyRing(primary=b"o" * 32)
NEW = KeyRing(primary=b"n" * 32)
BOTH = KeyRing(primary=NEW.primary, others=(OLD.primary,))


async def forgets_at_start(record: Path, keys: KeyRing | None) -> bool:
    has_forgotten = asyncio.Event()
    removal = KeyRemoval(record, keys)
    removal.subscribe(has_forgotten.set)
    await removal.start()
    return has_forgotten.is_set()


@pytest.mark.parametrize(
    ("before", "after", "forgets"),
    [
        (OLD, OLD, False),
        (OLD, BOTH, False),
        (None, OLD, False),
        (OLD, NEW, True),
        (BOTH, NEW, True),
        (OLD, None, True),
    ],
)
async def test_only_a_key_that_is_gone_counts_and_only_once(
    tmp_path: Path, before: KeyRing | None, after: KeyRing | None, forgets: bool
) -> None:
    record = tmp_path / "ids"
    assert not await forgets_at_start(record, before)
    assert await forgets_at_start(record, after) == forgets
    assert not await forgets_at_start(record, after)


async def test_a_damaged_record_may_have_named_any_key(tmp_path: Path) -> None:
    (tmp_path / "ids").write_bytes(b"\xff")
    assert await forgets_at_start(tmp_path / "ids", OLD)


async def test_a_key_that_was_added_while_the_node_ran_is_recorded(tmp_path: Path) -> None:
    record = tmp_path / "ids"
    removal = KeyRemoval(record, NEW)
    await removal.start()
    async with background(removal.run(), name="removal"):
        removal.use(BOTH)
        await until(lambda: OLD.key_id() in record.read_text())
    assert await forgets_at_start(record, NEW)


async def test_the_record_is_written_when_the_disk_works_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    record = tmp_path / "disk" / "ids"
    record.parent.mkdir()
    removal = KeyRemoval(record, NEW)
    await removal.start()
    away = record.parent.rename(tmp_path / "away")
    async with background(removal.run(), name="removal"):
        removal.use(BOTH)
        await until(lambda: "cannot write" in caplog.text)
        away.rename(record.parent)
        await until(lambda: OLD.key_id() in record.read_text())
    assert await forgets_at_start(record, NEW)


async def test_a_store_that_cannot_forget_hinders_no_other_and_is_told_again(
    tmp_path: Path,
) -> None:
    async def fail() -> None:
        raise NoSpace("the disk is full")

    record = tmp_path / "ids"
    await forgets_at_start(record, OLD)
    has_forgotten = asyncio.Event()
    removal = KeyRemoval(record, NEW)
    removal.subscribe(fail)
    removal.subscribe(has_forgotten.set)
    await removal.start()
    assert has_forgotten.is_set()
    assert await forgets_at_start(record, NEW)
