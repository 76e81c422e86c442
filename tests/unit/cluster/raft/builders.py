"""Builders for members, logs and messages."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import TypeVar

from eagle_node.cluster.lease_store import Candidate
from eagle_node.cluster.raft.messages import (
    Append,
    Configuration,
    Entry,
    MemberId,
    PersistentState,
    RaftMessage,
    RequestVote,
    SetSetting,
    Snapshot,
    Voter,
    VoteReply,
)
from eagle_node.cluster.raft.raft import Raft, RaftRole, Ready
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId

TIMING = RaftTiming()
ELECTED_AT = 7.0
M = TypeVar("M")


def member(number: int) -> MemberId:
    """The member id of node ``number``."""
    return MemberId(f"{number:032x}-00000000")


def voter(number: int) -> Voter:
    """The same with its address."""
    return Voter(member=member(number), host=f"192.0.2.{number}", port=7947)


def node(number: int, **labels: object) -> Candidate:
    """A member of the cluster."""
    return Candidate(
        node_id=NodeId(f"{number:032x}"),
        address=Address(f"192.0.2.{number}", 7947),
        **labels,  # type: ignore[arg-type]
    )


def entry(index: int, term: int) -> Entry:
    """An entry whose content names its position."""
    return Entry(index=index, term=term, command=SetSetting(key="k", value=f"{index}.{term}"))


def entries(*terms: int, first: int = 2) -> tuple[Entry, ...]:
    """Entries of these terms."""
    return tuple(entry(index, term) for index, term in enumerate(terms, first))


def raft(*terms: int, term: int = 0, vote: int | None = None, size: int = 3, me: int = 1) -> Raft:
    """A member whose log holds entries of these terms after the first snapshot."""
    configuration = Configuration(voters=tuple(voter(n) for n in range(1, size + 1)))
    durable = PersistentState(
        term=max((term, *terms)),
        vote=member(vote) if vote else None,
        snapshot=Snapshot(index=1, configuration=configuration),
        entries=entries(*terms),
    )
    return Raft(me=member(me), durable=durable, timing=TIMING, rng=Random(1), now=0.0)


def deliver(target: Raft, sender: int, message: RaftMessage, now: float = 0.1) -> Ready:
    """Deliver a message and return the resulting work."""
    target.receive(member(sender), message, now)
    ready = target.ready(now)
    target.check()
    return ready


def tick(target: Raft, now: float) -> Ready:
    """Tick and return the resulting work."""
    target.tick(now)
    return target.ready(now)


def sent(ready: Ready, kind: type[M]) -> list[M]:
    """The messages of one kind."""
    return [message for _, message in ready.messages if isinstance(message, kind)]


def append(term: int, *new: Entry, prev: tuple[int, int] = (1, 0), commit: int = 1) -> Append:
    """An AppendEntries."""
    return Append(
        term=term,
        prev_index=prev[0],
        prev_term=prev[1],
        entries=new,
        commit=commit,
        round=1,
    )


def request_vote(term: int, last: tuple[int, int], *, transfer: bool = False) -> RequestVote:
    """A RequestVote of a candidate whose log ends at (index, term)."""
    return RequestVote(term=term, last_index=last[0], last_term=last[1], transfer=transfer)


def grant(term: int, *, pre: bool = False, silence_s: float = 1.0) -> VoteReply:
    """A vote."""
    return VoteReply(term=term, granted=True, pre=pre, silence_s=silence_s)


def campaign(target: Raft, *, since: float = 0.0) -> None:
    """Tick until the election timeout."""
    now = since
    while target.role is not RaftRole.PRE_CANDIDATE:
        now += TIMING.tick_s
        assert now < since + 3.0
        tick(target, now)


def elect(target: Raft, *, voters: Sequence[int] = (2,)) -> Ready:
    """Let a member win an election at `ELECTED_AT`; returns the work after the last vote."""
    campaign(target)
    for number in voters:
        deliver(target, number, grant(target.term + 1, pre=True), ELECTED_AT)
    for number in voters:
        ready = deliver(target, number, grant(target.term), ELECTED_AT)
    return ready
