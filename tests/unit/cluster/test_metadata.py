"""The metadata of a node."""

from __future__ import annotations

import pytest

from eagle_node.cluster.cluster import candidate_of, node_metadata, seen_vips
from eagle_node.cluster.swim.messages import Member, NodeMetadata, RawId
from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.config.config import Config
from eagle_node.config.load import load
from eagle_node.config.values import Role

PORTS = {"proxy": 43002, "torrent": 61007, "seeder": 55008, "tracker": 6969, "raft": 7947}


def config(**flags: str) -> Config:
    """The configuration from these flags and ``join``."""
    given = {name.replace("_", "-"): [text] for name, text in {"join": "a", **flags}.items()}
    return load(given, file=None, environment={})


def with_metadata(meta: NodeMetadata) -> Member:
    """A member with this metadata."""
    return Member(id=RawId(bytes(16)), address=Address("10.0.0.1", 7946), meta=meta)


def test_an_auto_node_may_get_every_role_except_the_virtual_ip() -> None:
    """The virtual IP needs ``--vip``. The proxy port is not gossiped."""
    meta = node_metadata(config(zone="z"), PORTS, roles=[Role.SEEDER])
    assert meta.roles == ("peer", "proxy", "seeder")
    assert (meta.excluded_roles, meta.fixed_roles) == (("vip",), ())
    assert meta.seeder_port == 55008
    candidate = candidate_of(with_metadata(meta), joined_at=7.0)
    assert candidate is not None
    assert candidate.address == Address("10.0.0.1", 7947)
    assert [role for role in ("seeder", "tracker", "vip") if candidate.can(role)] == [
        "seeder",
        "tracker",
    ]


def test_a_list_of_roles_fixes_them_and_excludes_the_rest() -> None:
    """The leader gives such a node its lease, and no other one."""
    meta = node_metadata(config(role="proxy,peer,seeder"), PORTS, roles=())
    assert meta.fixed_roles == ("seeder",)
    assert meta.excluded_roles == ("tracker", "vip")


def test_excluded_roles_are_gossiped() -> None:
    """``--exclude-role`` reaches the leader."""
    meta = node_metadata(config(exclude_role="voter,tracker", vip="10.0.0.9/24"), PORTS, roles=())
    assert meta.excluded_roles == ("tracker", "voter")
    candidate = candidate_of(with_metadata(meta), joined_at=0.0)
    assert candidate is not None
    assert candidate.can("vip")
    assert not candidate.can("tracker")
    assert "voter" in candidate.excluded_roles


def test_the_link_rate_is_gossiped() -> None:
    """The upload limit caps it. The leader gives no roles to slow nodes."""
    rates = [
        node_metadata(settings, PORTS, roles=(), link_rate=measured).upload_rate
        for settings in (config(), config(upload_limit="1MB"))
        for measured in (0, 500_000, 2_000_000)
    ]
    assert rates == [0, 500_000, 2_000_000, 1_000_000, 500_000, 1_000_000]
    reported = NodeMetadata(raft_port=7947, upload_rate=500_000)
    candidate = candidate_of(with_metadata(reported), joined_at=0.0)
    assert candidate is not None
    assert candidate.upload_rate == 500_000


def test_a_member_without_a_raft_port_uses_etcd() -> None:
    """A member that uses another lease store is not a candidate."""
    member = with_metadata(NodeMetadata())
    assert candidate_of(member, joined_at=0.0) is None
    assert candidate_of(member, joined_at=0.0, in_raft=False) is not None


def test_different_virtual_ips_are_seen() -> None:
    """Each address is listed with the nodes that are configured with it."""
    one, other = with_metadata(NodeMetadata(vip="10.0.0.9")), with_metadata(NodeMetadata())
    assert seen_vips({NodeId("a"): one, NodeId("b"): other}) == {"10.0.0.9": [NodeId("a")]}


def test_an_oversized_label_is_refused() -> None:
    """The error names the flags."""
    with pytest.raises(UsageError, match="shorten --name, --zone"):
        node_metadata(
            config(zone="z" * 250, rack="r" * 250, name="n" * 250),
            PORTS,
            roles=(),
        )
