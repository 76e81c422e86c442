"""The cluster's settings in the entries of a lease store."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cluster.raft.messages import MAX_TEXT
from eagle_node.common.errors import UsageError
from eagle_node.config.shared import (
    SharedSettings,
    certificate_name,
    from_chunks,
    from_signed_chunks,
    parse_settings,
    read_settings,
    write_settings,
)


def keeping(count: int, before: SharedSettings | None = None) -> SharedSettings:
    names = [f"registry.example/team/app-{number}" for number in range(count)]
    return (before or SharedSettings()).changed(options={"keep": names})


@given(st.lists(st.text(max_size=60), max_size=20))
def test_any_settings_fit_the_store_and_come_back(names: list[str]) -> None:
    settings = SharedSettings().changed(options={"keep": names})
    chunks = settings.chunks()
    assert all(each.isprintable() and len(each.encode()) <= MAX_TEXT for each in chunks.values())
    assert from_chunks({"seeders": "3", **chunks}) == settings


def test_settings_that_are_half_written_count_as_none() -> None:
    old = keeping(100)
    new = keeping(101, old)
    entries = old.chunks()
    *first, last = new.chunks().items()
    for key, value in first:
        entries[key] = value
        assert from_chunks(entries).version == 0
    assert from_chunks(entries | dict([last])) == new
    shorter = keeping(1, new)
    assert from_chunks(entries | shorter.chunks()) == shorter


@given(st.dictionaries(st.sampled_from(["config/0", "config/1"]), st.text()))
def test_other_entries_count_as_none(entries: dict[str, str]) -> None:
    assert from_chunks(entries).version == 0


def test_only_settings_with_the_mac_of_a_present_key_count() -> None:
    settings = keeping(100)
    entries = settings.signed_chunks(b"key")
    assert from_signed_chunks(entries, [b"new", b"key"]) == settings
    assert from_signed_chunks(entries, [b"new"]).version == 0
    assert from_signed_chunks(settings.chunks(), [b"key"]).version == 0
    assert from_signed_chunks(entries | keeping(1, settings).chunks(), [b"key"]).version == 0


def test_no_member_can_write_the_last_revision() -> None:
    for version in (10**9 - 1, int(time.time()), 10**10 - 1, 2**63 - 1):
        planted = parse_settings(f'{{"version": {version}}}')
        assert parse_settings(keeping(1, planted).text()).revision > planted.revision


def test_settings_with_a_path_for_a_registry_count_as_none() -> None:
    """``join`` runs as root, and makes directories of these names."""
    text = SharedSettings().changed(registries=("r.example",)).text()
    assert parse_settings(text).version == 1
    assert parse_settings(text.replace("r.example", "../../cron.d")).version == 0


def test_only_a_change_makes_a_later_revision() -> None:
    first = keeping(1)
    assert keeping(1, first) is first
    assert SharedSettings().revision < first.revision < keeping(2, first).revision
    with pytest.raises(UsageError, match="would exceed"):
        keeping(5000)


def test_a_certificate_goes_with_the_last_table_that_names_it() -> None:
    table = {"name": "r", "ca-file": certificate_name("pem")}
    settings = SharedSettings().changed(options={"registry": [table]}, certificates=("pem",))
    assert settings.certificates == ("pem",)
    assert settings.changed(options={}).certificates == ()


def test_a_revision_that_nodes_could_not_read_is_refused() -> None:
    """Python passes a byte of an argument that is not UTF-8 as a lone surrogate."""
    with pytest.raises(UsageError, match="UTF-8"):
        SharedSettings().changed(options={"hub-url": "https://hub.example/\udce4"})


def test_a_copy_stays_whole_while_several_write_it(tmp_path: Path) -> None:
    """The node writes it, and so does each command."""
    revisions = [keeping(count) for count in range(1, 50)]

    def write_and_read(settings: SharedSettings) -> SharedSettings:
        write_settings(tmp_path, settings)
        return read_settings(tmp_path)

    with ThreadPoolExecutor(4) as writers:
        assert all(each in revisions for each in writers.map(write_and_read, revisions))
