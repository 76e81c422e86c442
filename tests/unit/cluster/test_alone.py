"""The findings of a node that is alone."""

from __future__ import annotations

import pytest

from eagle_node.cluster.cluster import why_alone
from eagle_node.cluster.discovery import TargetStatus
from eagle_node.cluster.swim.service import JoinFailure
from eagle_node.common.net import Address
from eagle_node.config.values import DnsTarget, HostTarget, JoinTarget, MdnsTarget

THERE = Address("192.0.2.7", 7946)
SILENT = JoinFailure("Connection refused", "start it", is_foreign=False)
FOREIGN = JoinFailure("a node with another cluster key", "give both the same")
DNS = DnsTarget(name="nodes.example", port=7946)


def target_status(target: JoinTarget, *addresses: Address, last_error: str = "") -> TargetStatus:
    """A join target with these addresses."""
    return TargetStatus(target=target, addresses=frozenset(addresses), last_error=last_error)


@pytest.mark.parametrize("target", [HostTarget(address=THERE), DNS])
@pytest.mark.parametrize("why", [SILENT, FOREIGN])
def test_an_address_that_does_not_answer_is_named(target: JoinTarget, why: JoinFailure) -> None:
    """The finding has the reason and the remedy."""
    (finding,) = why_alone([target_status(target, THERE)], {THERE: why})
    assert str(THERE) in finding.text
    assert why.reason in finding.text
    assert finding.remedy == why.remedy


def test_the_first_node_has_no_findings() -> None:
    """Its own address, an empty local network and an unfinished dial are normal."""
    statuses = [target_status(HostTarget(address=THERE)), target_status(MdnsTarget())]
    assert why_alone(statuses, {}) == []
    assert why_alone([target_status(HostTarget(address=THERE), THERE)], {}) == []


def test_a_stale_mdns_record_is_no_finding() -> None:
    """Records outlive a node that was killed; one with another key is a mistake."""
    statuses = [target_status(MdnsTarget(), THERE)]
    assert why_alone(statuses, {THERE: SILENT}) == []
    assert len(why_alone(statuses, {THERE: FOREIGN})) == 1


def test_an_unassigned_virtual_ip_is_no_finding() -> None:
    """The first node of a cluster takes it."""
    statuses = [target_status(HostTarget(address=THERE), THERE)]
    assert why_alone(statuses, {THERE: SILENT}, vip=THERE.host) == []


def test_a_name_without_addresses_is_named() -> None:
    """The remedy is in DNS."""
    (finding,) = why_alone([target_status(DNS, last_error="the name has no addresses")], {})
    assert "--join dns:nodes.example:7946: the name has no addresses" in finding.text
    assert "nodes.example" in finding.remedy


def test_many_addresses_are_one_finding() -> None:
    """A name may stand for hundreds of nodes."""
    addresses = [Address(f"192.0.2.{n}", 7946) for n in range(1, 200)]
    (finding,) = why_alone([target_status(DNS, *addresses)], dict.fromkeys(addresses, SILENT))
    assert "and 196 more" in finding.text
