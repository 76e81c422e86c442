"""Which nodes a job is for, and when it has ended."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from eagle_node.api.schema import PreheatTarget
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.values import NodeId
from eagle_node.preheat.jobs import MAX_HISTORY_TARGETS, MIN_HISTORY, JobStore, excess_jobs
from eagle_node.preheat.targets import (
    MISSING_TIMEOUT_S,
    STALL_TIMEOUT_S,
    JobProgress,
    parse_selection,
)
from eagle_node.tracker.messages import TaskReport, decode, encode
from tests.support.fake_node import JOBS
from tests.unit.tracker.builders import node, number_of

NODES = [node(n, zone="ab"[n % 2], group="g" if n == 9 else "", seeder=n < 2) for n in range(10)]


def chosen(text: str, key: str = "image") -> list[int]:
    """Numbers of the nodes that a selection means."""
    return [number_of(each.node_id) for each in parse_selection(text).of(NODES, group="", key=key)]


def test_each_selection_matches_its_nodes_in_the_same_group() -> None:
    assert chosen("all") == chosen("100%") == list(range(9))
    assert chosen("seeders") == [0, 1]
    assert chosen("zone=a") == [0, 2, 4, 6, 8]
    assert chosen("zone=") == []
    assert chosen("node=10.0.0.3") == chosen(f"node={3:032x}") == [3]


def test_a_node_is_selected_by_the_short_id_that_status_prints() -> None:
    one = replace(NODES[0], node_id=NodeId("c0ffee12" * 4))
    for text, selected in (("c0ffee12c0ff", [one]), ("c0f", [])):
        assert parse_selection(f"node={text}").of([one, *NODES], group="", key="") == selected


def test_a_percentage_is_rounded_up_and_depends_on_the_image() -> None:
    assert len(chosen("50%")) == 5
    assert len(chosen("1%")) == 1
    assert chosen("30%") == chosen("30%")
    assert len({tuple(chosen("10%", f"image {number}")) for number in range(50)}) > 3


@pytest.mark.parametrize("text", ["", "ALL", "zone", "0%", "101%", "1.5%", "-1%", "%", "all=1"])
def test_an_invalid_selection_lists_the_valid_forms(text: str) -> None:
    with pytest.raises(UsageError, match="none of all, seeders, zone=NAME, node=NAME and N%"):
        parse_selection(text)


@pytest.mark.parametrize(
    ("ended", "live", "now", "error"),
    [
        (True, set(), MISSING_TIMEOUT_S + 1, "1 of 1 nodes failed; host: it has not verified"),
        (False, set(), MISSING_TIMEOUT_S + 1, "1 of 1 nodes failed; host: the node is gone"),
        (False, None, STALL_TIMEOUT_S + 2, "no node has reported progress"),
    ],
)
def test_a_job_fails_if_a_target_is_incomplete_gone_or_stalled(
    ended: bool, live: set[NodeId] | None, now: float, error: str
) -> None:
    target = PreheatTarget(node="a", address="host", state="pending", blobs=0, have_bytes=0)
    progress = JobProgress([target], blobs=2, now=0.0)
    report = TaskReport(preheat_task="t", blobs=1, have_bytes=1, ended=ended)
    progress.update({NodeId("a"): report}, None, 1.0)
    progress.update({}, live, now)
    with pytest.raises(Unavailable, match=error):
        progress.has_succeeded(now)


def test_a_job_whose_targets_have_all_left_has_not_succeeded() -> None:
    progress = JobProgress([], blobs=2, now=0.0)
    progress.add(NODES, 0.0)
    progress.discard({each.node_id for each in NODES})
    with pytest.raises(Unavailable, match="all of its nodes have left"):
        progress.has_succeeded(0.0)


def test_a_job_does_not_stall_while_its_target_downloads_for_another() -> None:
    node = NodeId("a" * 32)
    target = PreheatTarget(node=node, address="10.0.0.1", state="running", blobs=0, have_bytes=0)
    progress = JobProgress([target], blobs=2, now=0.0)
    report = partial(TaskReport, preheat_task="a-1", blobs=0, have_bytes=0)
    progress.update({node: report(is_queued=True)}, {node}, 2 * STALL_TIMEOUT_S)
    assert not progress.has_succeeded(2 * STALL_TIMEOUT_S)
    progress.update({node: report()}, {node}, 4 * STALL_TIMEOUT_S)
    with pytest.raises(Unavailable, match="no node has reported progress"):
        progress.has_succeeded(4 * STALL_TIMEOUT_S)


def test_a_tracker_takes_the_report_on_a_model_that_is_larger_than_any_blob() -> None:
    report = TaskReport(preheat_task="a-1", blobs=163, have_bytes=2 * MAX_SIZE, ended=True)
    assert decode(encode(report), TaskReport) == report


@pytest.mark.parametrize(
    ("targets", "kept"), [(10, 30), (2500, 20), (MAX_HISTORY_TARGETS, MIN_HISTORY)]
)
def test_the_history_has_fewer_jobs_if_they_have_many_targets(targets: int, kept: int) -> None:
    running = replace(JOBS[0], id=0, state="running", targets=JOBS[0].targets[:1] * targets)
    ended = [replace(running, id=number, state="failed") for number in range(1, 31)]
    assert sorted(excess_jobs([running, *ended])) == list(range(1, 31 - kept))


async def test_the_store_drops_the_jobs_that_are_not_kept() -> None:
    async with JobStore(None) as store:
        for number, kept in ((1, [1]), (2, [1, 2]), (3, [1, 3])):
            await store.save([replace(JOBS[0], id=number)], kept)
        assert [job.id for job in await store.load()] == [1, 3]
