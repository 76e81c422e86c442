"""The dashboard's copy of the node's state."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from eagle_tui import frame
from eagle_tui.node_state import STALE_S, NodeState, Wanted
from eagle_tui.pages.transfers import tree
from eagle_tui.text import plain
from msgspec.structs import replace

from eagle_node.api.client import ApiClient
from eagle_node.api.schema import Blobs, Event
from tests.support.fake_node import JOBS, SETTINGS, FakeNode
from tests.support.simulated_wave import node_id

FAKE = FakeNode()
TRANSFER = FAKE.transfer_rows[1]


@pytest.fixture
def clock() -> list[float]:
    return [100.0]


@pytest.fixture
async def state(clock: list[float]) -> AsyncIterator[NodeState]:
    """After the first status."""
    async with FakeNode() as node, ApiClient(node.url) as api:
        made = NodeState(api, Wanted(), lambda: clock[0])
        await made.fetch_status()
        yield made


def event(kind: str, **parts: object) -> Event:
    return replace(Event(id="x-1", kind=kind, subject="", text=""), **parts)


def test_old_data_is_marked_and_has_no_rates(state: NodeState, clock: list[float]) -> None:
    clock[0] += STALE_S - 0.1
    assert (state.if_fresh("1 B/s"), frame.banner(state, 80)) == ("1 B/s", [])
    clock[0] = 100.0 + STALE_S
    assert state.if_fresh("1 B/s") == "–"
    assert plain(*frame.banner(state, 80)) == " ▲ slow answers: what you see is 6 s old"
    assert "data from 6 s ago" in plain(frame.top_bar(state, 80))


def test_a_dead_member_stays_and_one_that_has_left_is_forgotten(state: NodeState) -> None:
    state.apply(event("member-dead", member=replace(FAKE.members[3], state="dead")))
    state.apply(event("member-left", member=replace(FAKE.members[4], state="left")))
    assert state.members[node_id(3)].state == "dead"
    assert node_id(4) not in state.members | dict(state.names)


def test_events_update_leases_jobs_settings_and_blobs(state: NodeState) -> None:
    blob, lease = next(iter(FAKE.blob_rows.values())), replace(state.leases["vip"], holder="n9")
    state.blobs, state.settings = Blobs(blobs=(blob,)), {SETTINGS[0].key: SETTINGS[0]}
    state.apply(event("lease-changed", lease=lease))
    state.apply(event("preheat-changed", job=JOBS[0]))
    state.apply(event("setting-changed", setting=replace(SETTINGS[0], value="1")))
    state.apply(event("blob-changed", blob=replace(blob, pinned=True)))
    assert (state.leases["vip"], state.jobs) == (lease, {8: JOBS[0]})
    assert (state.settings["upload-limit"].value, state.blobs.blobs[0].pinned) == ("1", True)


def test_a_transfer_is_listed_until_it_ends_and_has_no_receivers(state: NodeState) -> None:
    """Progress does not enter the list of events."""
    for each in (event("download-progress", id=""), event("download-finished")):
        state.apply(replace(each, transfer=TRANSFER))
        assert state.transfers == {TRANSFER.digest: TRANSFER}
    state.apply(event("download-failed", transfer=replace(TRANSFER, receivers=())))
    assert state.transfers == {}
    assert [each.kind for each in state.events] == ["download-finished", "download-failed"]


def test_the_tree_shows_sources_and_receivers(state: NodeState) -> None:
    lines = [plain(each).lstrip() for each in tree(state, TRANSFER, 120, 12)]
    assert "─▶ us-1-web-0002" in lines[0]
    for peer, line in zip(TRANSFER.sources, lines, strict=False):
        assert line.startswith(f"{state.name_of(peer.node)} ↓")
    for peer, line in zip(TRANSFER.receivers, lines, strict=True):
        assert f"▶ {state.name_of(peer.node)} ↑" in line


def test_a_large_tree_is_truncated(state: NodeState) -> None:
    lines = tree(state, replace(TRANSFER, receivers=TRANSFER.receivers[:1] * 30), 80, 6)
    assert len(lines) == 6
    assert plain(lines[-1]).endswith("and 25 more")
