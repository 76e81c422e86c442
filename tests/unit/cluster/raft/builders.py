"""Builders for members and entries."""

from __future__ import annotations

from typing import Any

from eagle_node.cluster.lease_store import Candidate
from eagle_node.cluster.raft.messages import Configuration, Entry, MemberId, SetSetting, Voter
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId

TIMING = RaftTiming()


def node_id(number: int) -> NodeId:
    return NodeId(f"{number:032x}")


def member(number: int) -> MemberId:
    return MemberId(f"{node_id(number)}-00000000")


def voter(number: int) -> Voter:
    return Voter(member(number), f"192.0.2.{number}", 7947)


def voters(*numbers: int) -> Configuration:
    return Configuration(tuple(map(voter, numbers)))


def node(number: int, **fields: Any) -> Candidate:
    return Candidate(node_id(number), Address(f"192.0.2.{number}", 7947), **fields)


def entry(index: int, term: int) -> Entry:
    """An entry whose content names its position."""
    return Entry(index, term, SetSetting("k", f"{index}.{term}"))
