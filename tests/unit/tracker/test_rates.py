"""Bandwidth probes between nodes, and their effect on plans."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import pytest

from eagle_node.common.layout import layout_of
from eagle_node.tracker.messages import Announcement, MeasuredRate, NodeInfo, PlanRequest, pack
from eagle_node.tracker.nodes import MEASUREMENT_TTL_S, NodeRecord, Rings
from eagle_node.tracker.state import SLOW_NODE_DELAY_S
from eagle_node.tracker.trees import fan_out
from tests.unit.tracker.builders import BLOB, MIB, NOTHING, SEGMENTS, SIZE, Cluster, node, node_id

FAST, SLOW = 2_500_000, 625_000
"""Bytes/s."""


def number(other: str) -> int:
    """The number of a node."""
    return int(other, 16)


class Measured(Cluster):
    """Nodes 1 to ``count``, some with slow links, that probe as the tracker requests."""

    def __init__(self, count: int, slow: Iterable[int] = (), *, group: str = "") -> None:
        super().__init__()
        self.slow = set(slow)
        self.nodes = [
            node(n, host=f"10.0.0.{n * 37 % 251 + 1}", group=group, seeder=n == 1)
            for n in range(1, count + 1)
        ]
        for info in self.nodes:
            self.announce(Announcement(node=info))

    def rate(self, *ends: int) -> int:
        """The slower of two links."""
        return SLOW if self.slow & set(ends) else FAST

    def targets(self, info: NodeInfo) -> list[int]:
        """The nodes that the tracker wants this node to probe."""
        return [number(p.node_id) for p in self.machine.probe_targets(info.node_id, self.now)]

    def report(self, info: NodeInfo, others: Iterable[int], rate: int | None = None) -> None:
        """Report the results of a node's probes."""
        measured = tuple(
            MeasuredRate(
                node_id=node_id(other),
                rate=self.rate(number(info.node_id), other) if rate is None else rate,
            )
            for other in others
        )
        self.announce(Announcement(node=info, measured_rates=measured))

    def measure(self) -> None:
        """Run probes until the tracker requests no more."""
        while any(targets := [(info, self.targets(info)) for info in self.nodes]) and any(
            others for _, others in targets
        ):
            for info, others in targets:
                self.report(info, others)

    def pull(self, *infos: NodeInfo) -> None:
        """Nodes ask for the blob, one right after the other."""
        self.load(infos[0].group, BLOB)
        for info in infos:
            self.joins(info)

    def parents_of(self, infos: Sequence[NodeInfo]) -> set[int | None]:
        """The parents of all ``infos``."""
        return {parent for info in infos for parent in self.parents(info)}

    def by_speed(self) -> tuple[list[NodeInfo], list[NodeInfo]]:
        """The fast nodes beside the seeder, and the slow ones."""
        slow = [info for info in self.nodes if number(info.node_id) in self.slow]
        return [info for info in self.nodes[1:] if info not in slow], slow


def test_a_ring_has_the_nodes_of_a_zone() -> None:
    """A node's predecessors are listed nearest first, without the node itself."""
    rings = Rings()
    infos = [node(n, zone="a") for n in (5, 1, 9, 7)]
    for info in [*infos, node(3, zone="b"), node(4, zone="a", group="g")]:
        rings.add(info)
        rings.add(info)
    assert [number(other) for other in rings.before(infos[3], 2)] == [5, 1]
    assert [number(other) for other in rings.before(infos[1], 8)] == [9, 7, 5]
    assert not list(rings.before(node(3, zone="b"), 2))
    rings.discard(infos[0])
    rings.discard(infos[0])
    assert [number(other) for other in rings.before(infos[3], 2)] == [1, 9]


def test_every_node_measures_against_two_others() -> None:
    """It probes the same nodes again when the results are old."""
    cluster = Measured(6)
    assert cluster.targets(cluster.nodes[4]) == [4, 3]
    cluster.report(cluster.nodes[4], [4])
    assert cluster.targets(cluster.nodes[4]) == [3]
    cluster.measure()
    assert not any(cluster.targets(info) for info in cluster.nodes)
    cluster.now += MEASUREMENT_TTL_S
    for info in cluster.nodes:
        cluster.announce(Announcement(node=info))
    assert cluster.targets(cluster.nodes[4]) == [4, 3]


def test_a_node_that_seems_slow_is_measured_against_faster_ones() -> None:
    """Two slow neighbours make nobody slow."""
    cluster = Measured(9, slow=(3, 4))
    cluster.measure()
    cluster.pull(*cluster.nodes)
    fast, slow = cluster.by_speed()
    assert node(5).node_id in {info.node_id for info in fast}
    assert not cluster.parents_of(fast) & cluster.slow
    assert len(cluster.parents_of(slow) - cluster.slow) == 1


def test_downloading_nodes_take_no_part_in_probes() -> None:
    cluster = Measured(6)
    cluster.pull(cluster.nodes[3])
    assert cluster.targets(cluster.nodes[3]) == []
    assert cluster.targets(cluster.nodes[4]) == [3, 2]


def test_nodes_on_the_same_host_do_not_probe_each_other() -> None:
    cluster = Measured(6)
    beside = node(7, host=cluster.nodes[4].host)
    cluster.announce(Announcement(node=beside))
    assert cluster.targets(beside) == [6, 4]


def test_a_failed_probe_marks_no_node_as_slow() -> None:
    """The tracker names other targets instead."""
    cluster = Measured(8)
    cluster.measure()
    cluster.now += MEASUREMENT_TTL_S / 2
    cluster.report(cluster.nodes[4], [4, 3], rate=0)
    assert cluster.targets(cluster.nodes[4]) == [2, 1]
    cluster.pull(*cluster.nodes)
    assert 5 in cluster.parents_of([*cluster.nodes])


def test_probes_of_another_group_or_of_the_node_itself_are_ignored() -> None:
    cluster = Measured(4)
    for number_ in (8, 9):
        other = node(number_, group="g")
        cluster.announce(Announcement(node=other))
        cluster.report(other, [3, 77], rate=1)
    cluster.report(cluster.nodes[2], [3, 77], rate=1)
    cluster.pull(*cluster.nodes)
    assert 3 in cluster.parents_of(cluster.nodes)


@pytest.mark.parametrize("at_once", [True, False])
def test_probe_results_apply_to_new_and_running_waves(at_once: bool) -> None:
    """Fast nodes download from fast ones only."""
    cluster = Measured(16, slow=(2, 3, 9, 14))
    if at_once:
        cluster.measure()
        cluster.pull(*cluster.nodes)
    else:
        targets = [(info, cluster.targets(info)) for info in cluster.nodes]
        cluster.pull(*cluster.nodes)
        for info, others in targets:
            cluster.report(info, others)
    fast, slow = cluster.by_speed()
    assert not cluster.parents_of(fast) & cluster.slow
    assert cluster.parents_of(slow) - cluster.slow <= {number(info.node_id) for info in fast}


def test_one_fast_probe_overrides_all_slow_ones() -> None:
    cluster = Measured(12, slow=(7,))
    cluster.measure()
    cluster.pull(*cluster.nodes)
    fast, (misjudged,) = cluster.by_speed()
    assert 7 not in cluster.parents_of(fast)
    cluster.report(misjudged, [2], rate=FAST)
    late = node(13)
    cluster.joins(late)
    assert cluster.parents(late) == [7]


def test_a_limit_caps_the_measured_rate() -> None:
    cluster = Measured(12)
    cluster.measure()
    bounded = node(7, host=cluster.nodes[6].host, upload_rate=SLOW)
    infos = [*cluster.nodes[:6], bounded, *cluster.nodes[7:]]
    cluster.pull(*infos)
    assert 7 not in cluster.parents_of(infos)


def test_slow_nodes_form_parallel_groups() -> None:
    """Three groups at a quarter of the rate share the spare uplink of the last fast node."""
    assert fan_out(SLOW, FAST) == 3
    assert fan_out(1, FAST) == 4, "however slow"
    cluster = Measured(16, slow=(2, 3, 4, 5))
    cluster.measure()
    cluster.pull(*cluster.nodes)
    fast, slow = cluster.by_speed()
    (feeder,) = cluster.parents_of(slow) - cluster.slow
    assert feeder not in cluster.parents_of(fast)
    assert [cluster.parents(info) for info in slow].count([feeder]) == 3


def test_a_slow_holder_uploads_only_to_slow_nodes() -> None:
    """Fast nodes take the blob from a fast holder, or else from the seeder."""
    cluster = Measured(12, slow=(2, 3))
    cluster.measure()
    cluster.holds(cluster.nodes[0], have=NOTHING)
    cluster.holds(cluster.nodes[1])
    slow, first, second = cluster.nodes[2], cluster.nodes[5], cluster.nodes[6]
    cluster.pull(slow, first)
    assert cluster.parents(first) == [1]
    assert cluster.parents(slow) == [2]
    cluster.holds(cluster.nodes[7])
    cluster.pull(second)
    assert cluster.parents(second) == [8]


def test_the_fan_out_is_one_for_unknown_and_high_rates() -> None:
    assert fan_out(0, FAST) == 1
    assert fan_out(2 * FAST, FAST) == 1


def test_the_first_plan_of_a_slow_node_is_delayed() -> None:
    """So concurrent fast nodes are placed first. Small blobs have no delay."""
    cluster = Measured(12, slow=(7,))
    cluster.measure()
    cluster.load("", BLOB)

    def is_delayed(which: int, size: int = SIZE) -> bool:
        request = PlanRequest(node=cluster.nodes[which - 1], digest=BLOB, size=size)
        return cluster.machine.should_delay(request)

    assert SLOW_NODE_DELAY_S < 1.0
    assert is_delayed(7)
    assert not is_delayed(8)
    assert not is_delayed(7, size=MIB)
    cluster.joins(cluster.nodes[6])
    assert not is_delayed(7), "once it downloads it is answered at once"


def test_a_single_probe_marks_no_node_as_slow() -> None:
    """It does not show which of the two links is slow."""
    known = NodeRecord(node(1), 0.0)
    for is_inbound in (True, False):
        known.record_rate(node_id(2), SLOW, 0.0, is_inbound=is_inbound)
    assert known.rated == known.info
    known.record_rate(node_id(3), SLOW, 0.0, is_inbound=False)
    assert known.rated.upload_rate == SLOW
    known.record_rate(node_id(4), FAST, 0.0, is_inbound=True)
    assert known.rated.upload_rate == FAST
    known.record_rate(node_id(5), SLOW, MEASUREMENT_TTL_S, is_inbound=True)
    assert known.rated == known.info, "what is old counts no more"


@pytest.mark.parametrize(("rate", "feeds"), [(SLOW, False), (FAST, True)])
def test_fast_progress_overrides_a_slow_probe(rate: int, feeds: bool) -> None:
    """The node announces its progress during the wave. Later nodes download from it."""
    cluster = Measured(12, slow=(7,))
    cluster.measure()
    cluster.pull(*cluster.nodes)
    _, (misjudged,) = cluster.by_speed()
    for second in range(1, 12):
        cluster.now += 1.0
        cluster.holds(misjudged, have=pack(got(second * rate), SEGMENTS))
    late = node(13)
    cluster.joins(late)
    assert (7 in cluster.parents_of([late])) is feeds


def got(size: float) -> list[int]:
    """The complete segments after the given number of bytes."""
    return [segment.index for segment in layout_of(SIZE).segments if segment.stop <= size]
