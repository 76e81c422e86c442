"""A dictionary whose entries expire."""

from __future__ import annotations

import weakref

from eagle_node.common.expiring import ExpiringDict
from tests.support.clock import ManualClock


def test_an_entry_is_absent_once_its_time_since_the_last_write_has_passed() -> None:
    clock = ManualClock()
    entries = ExpiringDict[str, int](10, 5.0, clock=clock.now)
    entries.set("long", 0, ttl_s=60)
    entries.update(renewed=1, read=2)
    clock.seconds = 4
    entries["renewed"] = 3
    assert entries["read"] == 2
    clock.seconds = 5
    assert list(entries.items()) == [("long", 0), ("renewed", 3)]
    assert len(entries) == 2
    assert "read" not in entries
    assert entries.pop("read", None) is None
    assert [entries.left_s(key) for key in ("renewed", "read", "unknown")] == [4, 0, 0]


def test_a_full_dictionary_evicts_the_oldest_write() -> None:
    entries = ExpiringDict[str, None](2)
    for key in "abac":
        entries[key] = None
    assert list(entries) == ["a", "c"]


def test_a_write_frees_expired_values() -> None:
    clock = ManualClock()
    entries = ExpiringDict[str, set[int]](10, 5.0, clock=clock.now)
    entries["old"] = set()
    old = weakref.ref(entries["old"])
    clock.seconds = 5
    entries["new"] = set()
    assert old() is None
