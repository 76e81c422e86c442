"""The dashboard's copy of the node's state."""

from __future__ import annotations

import pytest
from eagle_tui import frame
from eagle_tui.node_state import STALE_S, ConnectionState, NodeState
from eagle_tui.pages import events, node, transfers
from eagle_tui.text import image_name, plain
from msgspec.structs import replace

from eagle_node.api.schema import Event, Readiness
from tests.tui.fleet import Fleet

READY = Readiness(ready=True, reasons=())


@pytest.fixture
async def model() -> NodeState:
    """The state after one poll at second 100."""
    made, fleet = NodeState(url="http://127.0.0.1:43003"), Fleet()
    made.reached(await fleet.status(), READY, 100.0)
    made.transfers = (await fleet.transfers()).transfers
    made.history = await fleet.history()
    made.blobs = replace(made.blobs, blobs=tuple(fleet.blobs_now), total=40)
    made.jobs = tuple(fleet.jobs)
    return made


def event(kind: str, **parts: object) -> Event:
    """An event with one part."""
    blank = Event(id="x-1", time="2026-11-21T09:00:00.000Z", kind=kind, subject="", text="")
    return replace(blank, **parts)


async def test_the_connection_goes_from_live_to_slow_to_lost(model: NodeState) -> None:
    assert model.connection_state(100.0) is ConnectionState.LIVE
    assert model.connection_state(100.0 + STALE_S) is ConnectionState.SLOW
    model.lost("connection refused", "09:30:00")
    model.lost("no answer in time", "09:31:00")
    assert model.connection_state(100.0) is ConnectionState.LOST
    assert model.lost_since == "09:30:00"
    status = model.status
    assert status is not None
    model.reached(status, READY, 200.0)
    assert model.connection_state(200.0) is ConnectionState.LIVE
    assert not model.lost_since


async def test_the_banner_shows_age_and_reason_of_a_lost_connection(model: NodeState) -> None:
    assert not frame.banner(model, 100.0)
    model.lost("connection refused", "09:30:00")
    output = plain(frame.banner(model, 142.0))
    assert "not reachable since 09:30:00" in output
    assert "42 s old" in output
    assert "connection refused" in output
    assert "not reachable" in plain([frame.top_bar(model, 142.0, 80)])


async def test_old_rates_are_not_shown(model: NodeState) -> None:
    assert node.title_in(model, 100.0).endswith("/s")
    assert node.title_in(model, 100.0 + STALE_S) == "–"
    row = model.transfers[0]
    assert "MiB/s" in plain([transfers.summary_line(row, 80, fresh=True)])
    assert "MiB/s" not in plain([transfers.summary_line(row, 80, fresh=False)])


async def test_events_update_the_state(model: NodeState) -> None:
    """Members, leases, transfers, blobs, jobs and settings follow their events."""
    assert model.status is not None
    member = replace(model.status.cluster.members[3], state="dead")
    model.apply_event(event("member-dead", member=member))
    assert model.status.cluster.members[3].state == "dead"
    lease = replace(model.status.cluster.leases[3], holder="n9", epoch=6)
    model.apply_event(event("lease-changed", lease=lease))
    assert model.status.cluster.leases[3].holder == "n9"
    row = replace(model.transfers[0], have_bytes=1)
    model.apply_event(event("download-progress", transfer=row, id=""))
    assert model.transfers[0].have_bytes == 1
    model.apply_event(event("download-failed", transfer=replace(row, receivers=())))
    assert row.digest not in {each.digest for each in model.transfers}
    blob = model.blobs.blobs[0]
    model.apply_event(event("blob-evicted", blob=blob))
    assert blob not in model.blobs.blobs
    assert model.blobs.total == 39
    model.apply_event(event("preheat-changed", job=replace(model.jobs[0], id=9)))
    assert [job.id for job in model.jobs] == [9, 8, 7]
    model.apply_event(event("preheat-changed", job=model.jobs[0], id=""))
    output = [each.kind for each in model.events]
    assert (output.count("download-progress"), output.count("preheat-changed")) == (0, 1)


async def test_a_member_that_has_left_is_forgotten(model: NodeState) -> None:
    """A dead member stays listed."""
    assert model.status is not None
    left = replace(model.status.cluster.members[4], state="left")
    model.apply_event(event("member-left", member=left))
    assert left.id not in {member.id for member in model.status.cluster.members}


async def test_the_tree_shows_sources_and_receivers(model: NodeState) -> None:
    row = next(each for each in model.transfers if each.source == "peers" and each.receivers)
    output = plain(transfers.tree(row, model, 100.0, 120, 12)).splitlines()
    assert "─▶ us-1-web-0002" in output[0]
    for peer in row.sources:
        assert any(line.lstrip().startswith(model.name_of(peer.node)) for line in output)
    for peer in row.receivers:
        assert any(f"▶ {model.name_of(peer.node)} ↑" in line for line in output)


async def test_a_large_tree_is_truncated(model: NodeState) -> None:
    row = model.transfers[0]
    crowded = replace(row, receivers=row.receivers * 30)
    output = transfers.tree(crowded, model, 100.0, 80, 6)
    assert len(output) == 6
    assert f"and {len(crowded.receivers) - 5} more" in plain(output)


@pytest.mark.parametrize(
    ("image", "cells", "expected"),
    [
        ("ghcr.io/acme/checkout:1.2", 25, "ghcr.io/acme/checkout:1.2"),
        ("ghcr.io/acme/checkout:1.2", 24, "…/acme/checkout:1.2"),
        ("ghcr.io/acme/checkout:1.2", 16, "…/checkout:1.2"),
        ("ghcr.io/acme/checkout:1.2", 9, "chec…:1.2"),
        (f"quay.io/a/b@sha256:{'4' * 64}", 30, "quay.io/a/b@444444444444…"),
    ],
)
def test_a_long_image_name_drops_the_registry_first(image: str, cells: int, expected: str) -> None:
    assert image_name(image, cells) == expected


def test_a_failed_pull_is_shown_at_level_error() -> None:
    assert events.matches(event("image-failed"), "", "error")
    assert not events.matches(event("image-pulled"), "", "error")
