"""Bandwidth probes between nodes, and their effect on plans."""

from __future__ import annotations

import pytest

from eagle_node.tracker.messages import MeasuredRate
from eagle_node.tracker.nodes import MEASUREMENT_TTL_S, NodeRecord
from tests.unit.tracker.builders import (
    NOTHING,
    Tracker,
    first_bytes,
    node,
    node_id,
    number_of,
    request,
)

FAST, SLOW = 2_500_000, 625_000
"""Bytes/s."""


class Site(Tracker):
    """A seeder and the nodes 2 to ``count``, some with slow links, that probe as they are told."""

    def __init__(self, count: int, *slow: int, is_measured: bool = True) -> None:
        super().__init__()
        self.all, self.slow = range(1, count + 1), set(slow)
        self.fast = [number for number in self.all[1:] if number not in slow]
        for number in self.all:
            self.announce(node(number, seeder=number == 1))
        while is_measured and any(map(self.targets, self.all)):
            for number, targets in [(number, self.targets(number)) for number in self.all]:
                self.report(number, *targets)

    def targets(self, number: int) -> list[int]:
        targets = self.state.probe_targets(node_id(number), self.now)
        return [number_of(peer.node_id) for peer in targets]

    def report(self, number: int, *peers: int, rate: int | None = None) -> None:
        """Report probes: at ``rate``, or at that of the slower link."""
        rates = {p: SLOW if self.slow & {number, p} else FAST for p in peers}
        measured = [
            MeasuredRate(node_id=node_id(p), rate=rates[p] if rate is None else rate) for p in peers
        ]
        self.announce(number, measured_rates=tuple(measured))


def test_a_node_probes_its_two_predecessors_and_again_when_the_results_are_old() -> None:
    site = Site(6, is_measured=False)
    assert (site.targets(5), site.targets(1), site.targets(77)) == ([4, 3], [6, 5], [])
    site.report(5, 4)
    assert site.targets(5) == [3]
    site.report(5, 3)
    assert site.targets(5) == []
    site.now += MEASUREMENT_TTL_S
    assert site.targets(5) == [4, 3]


@pytest.mark.parametrize("difference", [{"zone": "b"}, {"group": "g"}, {"host": node(5).host}])
def test_nodes_of_another_zone_or_group_or_of_the_same_host_are_not_probed(
    difference: dict[str, str],
) -> None:
    site = Site(6, is_measured=False)
    site.announce(node(4, **difference))
    assert site.targets(5) == [3, 2]
    assert 5 not in site.targets(4)


def test_downloading_nodes_take_no_part_in_probes() -> None:
    site = Site(6, is_measured=False)
    site.join(4)
    assert (site.targets(4), site.targets(5)) == ([], [3, 2])


def test_a_failed_probe_gets_other_targets_and_makes_no_node_slow() -> None:
    site = Site(8)
    site.report(5, 4, 3, rate=0)
    assert site.targets(5) == [2, 1]
    site.join(*site.fast)
    assert site.parents(6) == [5]


def test_probes_of_another_group_or_of_the_node_itself_are_ignored() -> None:
    site = Site(4, is_measured=False)
    for reporter in (node(8, group="g"), node(9, group="g"), node(3)):
        site.announce(reporter)
        site.report(number_of(reporter.node_id), 3, 77, rate=1)
    assert site.state.nodes.by_id[node_id(3)].measured == {}


def test_a_rate_is_the_best_recent_probe_once_two_peers_are_measured() -> None:
    """A single peer does not show which of the two links is slow."""
    record = NodeRecord(node(1), 0.0)
    for peer, rate, now, is_inbound, known in (
        (2, SLOW, 0.0, True, 0),
        (2, SLOW, 0.0, False, 0),
        (3, SLOW, 0.0, False, SLOW),
        (4, FAST, 0.0, True, FAST),
        (5, SLOW, MEASUREMENT_TTL_S, True, 0),
    ):
        record.record_rate(node_id(peer), rate, now, is_inbound=is_inbound)
        assert record.rate == known


def test_a_node_with_two_slow_predecessors_probes_faster_ones() -> None:
    site = Site(9, 3, 4)
    site.join(*site.all)
    assert site.parents(*site.fast) == [1, 2, 5, 6, 7, 8]


@pytest.mark.parametrize("is_measured", [True, False])
def test_probe_results_apply_to_new_and_running_waves(is_measured: bool) -> None:
    """Fast nodes download from fast ones only. Three slow groups share one spare uplink."""
    site = Site(16, 2, 3, 9, 14, is_measured=is_measured)
    targets = {number: site.targets(number) for number in site.all}
    site.join(*site.all)
    for number, peers in targets.items():
        site.report(number, *peers)
    assert not set(site.parents(*site.fast)) & site.slow
    sources = [parent for parent in site.parents(*site.slow) if parent not in site.slow]
    assert set(sources) <= set(site.fast)
    assert not is_measured or sources == [16] * 3


def test_one_fast_probe_overrides_all_slow_ones() -> None:
    site = Site(12, 7)
    site.join(*site.all)
    assert 7 not in site.parents(*site.fast)
    site.report(7, 2, rate=FAST)
    assert site.peers(13)[0][0] == 7


@pytest.mark.parametrize("rate", [SLOW, FAST])
def test_fast_progress_overrides_a_slow_probe(rate: int) -> None:
    site = Site(12, 7)
    site.join(*site.all)
    for second in range(1, 12):
        site.now = second
        site.holds(7, segments=first_bytes(site.now * rate))
    assert (site.peers(13)[0][0] == 7) is (rate == FAST)


def test_a_limit_caps_the_measured_rate() -> None:
    site = Site(12)
    site.announce(node(7, upload_rate=SLOW))
    site.join(*site.all)
    assert 7 not in site.parents(*site.all)


def test_a_slow_holder_uploads_only_to_slow_nodes() -> None:
    """Fast nodes take the blob from a fast holder, or else from the seeder."""
    site = Site(12, 2, 3)
    site.holds(1, segments=NOTHING)
    site.holds(2)
    site.join(3, 6)
    site.holds(8)
    site.join(7)
    assert site.parents(3, 6, 7) == [2, 1, 8]


def test_only_the_first_plan_of_a_slow_node_for_a_large_blob_is_delayed() -> None:
    """So concurrent fast nodes are placed first."""
    site = Site(12, 7)
    requests = request(7), request(8), request(77), request(7, size=1 << 20)
    assert list(map(site.state.should_delay, requests)) == [True, False, False, False]
    site.join(7)
    assert not site.state.should_delay(request(7))
