"""The rules of figure 2 of the Raft paper, by the numbers that it gives them, and extensions."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from eagle_node.cluster.raft.messages import (
    Append,
    AppendReply,
    ChangeVoters,
    Entry,
    InstallSnapshot,
    Noop,
    PersistentState,
    RaftMessage,
    RequestVote,
    SetSetting,
    Snapshot,
    TimeoutNow,
    VoteReply,
)
from eagle_node.cluster.raft.raft import Raft, RaftRole, Ready
from eagle_node.common.ticks import TICK_S
from tests.unit.cluster.raft.builders import TIMING, entry, member, voters

WRITE = SetSetting("k", "v")
AT = 15 * TICK_S
"""When the votes of an election arrive."""
HUGE = (1 << 63) - 1


def raft(*terms: int, term: int = 0, vote: int = 0, size: int = 3, me: int = 1) -> Raft:
    """A member whose log has entries of these terms from index 2 on."""
    stored = PersistentState(
        member(me),
        term=max((term, *terms)),
        vote=member(vote) if vote else None,
        snapshot=Snapshot(index=1, configuration=voters(*range(1, size + 1))),
        entries=tuple(entry(*each) for each in enumerate(terms, 2)),
    )
    return Raft(stored, TIMING, Random(1), now=0.0)


def deliver(target: Raft, message: RaftMessage, sender: int = 2, now: float = AT) -> Ready:
    target.receive(member(sender), message, now)
    ready = target.ready(now)
    target.check()
    return ready


def tick(target: Raft, now: float) -> Ready:
    target.tick(now)
    return target.ready(now)


def sent[M](ready: Ready, kind: type[M]) -> list[M]:
    return [message for _, message in ready.messages if isinstance(message, kind)]


def append(term: int, *new: Entry, prev: tuple[int, int] = (1, 0), commit: int = 1) -> Append:
    return Append(term, *prev, new, commit, round=1)


def vote(term: int, *, pre: bool = False) -> VoteReply:
    return VoteReply(term, granted=True, pre=pre, silence_s=1.0)


def grants(target: Raft, request: RequestVote, sender: int = 2, now: float = AT) -> bool:
    return sent(deliver(target, request, sender, now), VoteReply)[0].granted


def elect(target: Raft, *electors: int, pre_only: bool = False) -> Ready:
    """Time out, and get the votes of ``electors`` or of member 2; returns the last work."""
    tick(target, AT)
    for pre in (True,) if pre_only else (True, False):
        reply = vote(target.term + pre, pre=pre)
        for number in electors or (2,):
            ready = deliver(target, reply, number)
    return ready


def acknowledge(leader: Raft, index: int, *, broadcast: int = 1) -> Ready:
    """Member 2 stores everything up to ``index``."""
    return deliver(leader, AppendReply(leader.term, broadcast, success=True, index=index))


@pytest.fixture
def leader() -> Raft:
    """The leader of three in term 2. Its first entry, at index 3, is not committed yet."""
    elect(made := raft(1))
    return made


@pytest.mark.parametrize(
    ("terms", "message", "refusal"),
    [
        pytest.param((5,), append(4), (5, 0, 0), id="old term"),
        pytest.param((1,), append(1, prev=(5, 1)), (1, 3, 0), id="gap"),
        pytest.param((1, 2, 2, 2), append(3, prev=(5, 3)), (3, 3, 2), id="another term before"),
    ],
)
def test_append_1_and_2_a_refusal_says_where_to_continue(
    terms: tuple[int, ...], message: Append, refusal: tuple[int, int, int]
) -> None:
    (reply,) = sent(deliver(raft(*terms), message), AppendReply)
    assert not reply.success
    assert (reply.term, reply.index, reply.conflict_term) == refusal


def test_append_3_a_conflicting_entry_goes_with_all_after_it() -> None:
    stored = deliver(raft(1, 1, 1), append(2, entry(3, 2), prev=(2, 1))).persist
    assert stored is not None
    assert stored.entries == (entry(2, 1), entry(3, 2))


def test_append_3_a_late_message_removes_nothing() -> None:
    follower = raft(1, 1, 1)
    deliver(follower, append(1, entry(2, 1)))
    assert follower.log.last_index == 4


def test_append_4_new_entries_are_stored_before_the_reply() -> None:
    ready = deliver(raft(1), append(1, entry(3, 1), entry(4, 1), prev=(2, 1)))
    assert ready.persist is not None
    assert ready.persist.entries == (entry(2, 1), entry(3, 1), entry(4, 1))
    assert sent(ready, AppendReply) == [AppendReply(1, 1, True, index=4, accepts_idle=True)]


def test_append_5_commit_follows_the_leader_up_to_the_last_new_entry() -> None:
    follower = raft(1, 1, 1)
    deliver(follower, append(1, prev=(3, 1), commit=9))
    assert follower.commit == 3


def test_vote_1_an_old_term_gets_none() -> None:
    (reply,) = sent(deliver(raft(term=5), RequestVote(4, 9, 4)), VoteReply)
    assert (reply.granted, reply.term) == (False, 5)


def test_vote_2_one_vote_per_term_also_after_a_restart() -> None:
    voted = raft(term=5, vote=3)
    assert not grants(voted, RequestVote(5, 9, 4), sender=2)
    assert grants(voted, RequestVote(5, 9, 4), sender=3)


def test_vote_2_the_vote_is_stored_before_it_is_sent() -> None:
    ready = deliver(raft(), RequestVote(1, 1, 0))
    assert ready.persist is not None
    assert (ready.persist.term, ready.persist.vote) == (1, member(2))
    assert sent(ready, VoteReply)[0].granted


def test_vote_2_logs_are_compared_by_last_term_then_by_length() -> None:
    for last, granted in (((9, 1), False), ((2, 2), False), ((3, 2), True), ((2, 3), True)):
        assert grants(raft(1, 2), RequestVote(4, *last)) is granted


def test_all_1_committed_entries_are_applied_once_and_in_order() -> None:
    follower = raft(1, 1, 1)
    work = [deliver(follower, append(1, prev=(4, 1), commit=commit)) for commit in (3, 3, 4)]
    assert [each.index for ready in work for each, _ in ready.applied] == [2, 3, 4]


def test_all_2_a_newer_term_makes_a_follower(leader: Raft) -> None:
    deliver(leader, append(9), sender=3)
    assert (leader.role, leader.term) == (RaftRole.FOLLOWER, 9)


def test_followers_2_an_election_starts_after_the_timeout_and_not_before() -> None:
    follower = raft()
    deliver(follower, append(1))
    assert not sent(tick(follower, AT + 0.99), RequestVote)
    assert sent(tick(follower, AT + 1.6), RequestVote)


def test_candidates_1_a_new_term_an_own_vote_and_requests() -> None:
    ready = elect(raft(1, term=4), pre_only=True)
    assert ready.persist is not None
    assert (ready.persist.term, ready.persist.vote) == (5, member(1))
    assert ready.messages == [(member(number), RequestVote(5, 2, 1)) for number in (2, 3)]


@pytest.mark.parametrize(("electors", "leads"), [((2, 3), True), ((2,), False)])
def test_candidates_2_three_of_five_votes_make_a_leader(electors: tuple[int], leads: bool) -> None:
    elect(candidate := raft(1, size=5), *electors)
    assert (candidate.role is RaftRole.LEADER) is leads


def test_candidates_3_a_leader_of_the_term_is_followed() -> None:
    elect(candidate := raft(1), pre_only=True)
    deliver(candidate, append(2), sender=3)
    assert (candidate.role, candidate.leader) == (RaftRole.FOLLOWER, member(3))


def test_candidates_4_a_split_vote_is_followed_by_another_election() -> None:
    elect(candidate := raft(1), pre_only=True)
    assert sent(tick(candidate, AT + 1.0), RequestVote)[0] == RequestVote(3, 2, 1, pre=True)
    assert candidate.term == 2


def test_leaders_1_heartbeats_at_once_and_again() -> None:
    leader = raft(1)
    assert len(sent(elect(leader), Append)) == 2
    assert not sent(tick(leader, AT + 0.1), Append)
    assert len(sent(tick(leader, AT + 0.5), Append)) == 2


def test_leaders_2_a_command_is_applied_when_a_majority_stores_it(leader: Raft) -> None:
    assert leader.propose(WRITE, AT) == 4
    assert not leader.ready(AT).applied
    assert [each.index for each, _ in acknowledge(leader, 4).applied] == [2, 3, 4]


def test_leaders_3_stored_entries_are_not_sent_again(leader: Raft) -> None:
    acknowledge(leader, 3)
    assert [each.prev_index for each in sent(tick(leader, AT + 0.5), Append)] == [3, 2]


@pytest.mark.parametrize(("conflict_term", "previous"), [(2, 2), (1, 3)])
def test_leaders_3_a_conflict_skips_a_whole_term(conflict_term: int, previous: int) -> None:
    """Section 5.3: back to the leader's last entry of that term, or before all of the term."""
    elect(leader := raft(1, 1, 4, 4, 4))
    (message,) = sent(deliver(leader, AppendReply(5, 1, False, 3, conflict_term)), Append)
    assert (message.prev_index, message.prev_term) == (previous, 1)
    assert message.entries[0].index == previous + 1


def test_leaders_4_old_terms_commit_only_with_the_own_one() -> None:
    """Section 5.4.2, figure 8."""
    elect(leader := raft(1, 2))
    assert not acknowledge(leader, 3).applied
    applied = [each for each, _ in acknowledge(leader, 4).applied]
    assert applied == [entry(2, 1), entry(3, 2), Entry(4, 3, Noop())]


def test_a_pre_vote_changes_nothing() -> None:
    """Thesis 9.6: the reply has the requested term."""
    ready = deliver(raft(1, term=2), RequestVote(9, 2, 1, pre=True))
    assert ready.persist is None
    assert sent(ready, VoteReply)[0].term == 9


def test_a_follower_with_a_live_leader_votes_only_in_a_transfer_to_a_voter() -> None:
    """Thesis 4.2.3."""
    deliver(follower := raft(1), append(1, prev=(2, 1)))
    assert not grants(follower, RequestVote(9, 9, 9), sender=3, now=AT + 0.5)
    assert not grants(follower, RequestVote(9, 9, 9, transfer=True), sender=4, now=AT + 0.5)
    assert follower.term == 1
    assert grants(follower, RequestVote(9, 9, 9, transfer=True), sender=3, now=AT + 0.5)


@pytest.mark.parametrize(
    ("message", "sender"),
    [
        (AppendReply(9, 1, success=True, index=3), 4),
        (VoteReply(9, granted=False, pre=False, silence_s=0.0), 4),
        (append(2), 2),
        (TimeoutNow(2), 2),
    ],
)
def test_a_leader_ignores_non_voters_and_other_leaders_of_its_term(
    leader: Raft, message: RaftMessage, sender: int
) -> None:
    assert not deliver(leader, message, sender).messages
    assert (leader.role, leader.term) == (RaftRole.LEADER, 2)


def test_a_leader_without_a_majority_resigns_before_a_lease_can_move(leader: Raft) -> None:
    """Thesis 6.2."""
    for silence_s, role in ((1.5, RaftRole.LEADER), (1.7, RaftRole.FOLLOWER)):
        tick(leader, AT + silence_s)
        assert leader.role is role


def test_a_read_waits_for_a_majority_that_answers_a_later_broadcast(leader: Raft) -> None:
    """Thesis 6.4."""
    assert leader.leadership is not None
    wanted, age_s = leader.leadership.read_round(AT + 0.2, max_age_s=0.1)
    assert age_s == 0
    acknowledge(leader, 3)
    assert leader.leadership.confirmed_round() < wanted
    tick(leader, AT + 0.5)
    acknowledge(leader, 3, broadcast=2)
    assert leader.leadership.confirmed_round() >= wanted


def test_a_read_shares_a_fresh_round_and_learns_its_age(leader: Raft) -> None:
    assert leader.leadership is not None
    number, age_s = leader.leadership.read_round(AT + 0.05, max_age_s=0.1)
    assert number == 1
    assert age_s == pytest.approx(0.05)


def test_a_slow_follower_gets_each_of_many_writes_once(leader: Raft) -> None:
    confirmed = AppendReply(2, 1, True, leader.log.last_index)
    writes = [SetSetting(key, "v") for key in "abc"]
    for write in writes:
        leader.propose(write, AT)
    appends = sent(deliver(leader, confirmed), Append)
    assert [each.command for message in appends for each in message.entries] == writes


def idle_leader(leader: Raft, replies: dict[int, bool]) -> Raft:
    """After the next broadcast. ``replies`` tells who has answered, and accepts idle ones."""
    for sender, accepts_idle in replies.items():
        reply = AppendReply(2, 1, True, leader.log.last_index, accepts_idle=accepts_idle)
        deliver(leader, reply, sender)
    tick(leader, AT + TICK_S)
    return leader


@pytest.mark.parametrize(
    ("replies", "ticks"), [({2: True, 3: True}, 2), ({2: True, 3: False}, 1), ({2: True}, 1)]
)
def test_a_broadcast_is_idle_only_if_all_have_answered_and_accept_that(
    leader: Raft, replies: dict[int, bool], ticks: int
) -> None:
    """A voter of release 0.2.0 would start an election in the longer pause."""
    assert idle_leader(leader, replies).due == pytest.approx(AT + (1 + ticks) * TICK_S)


@pytest.mark.parametrize("is_write", [False, True])
def test_a_read_or_a_write_ends_an_idle_pause(leader: Raft, is_write: bool) -> None:
    assert idle_leader(leader, {2: True, 3: True}).leadership is not None
    if is_write:
        leader.propose(WRITE, AT + 0.7)
    elif leader.leadership is not None:
        leader.leadership.read_round(AT + 0.7, max_age_s=0.1)
    assert leader.due == pytest.approx(AT + 2 * TICK_S)


def test_after_an_idle_broadcast_a_follower_waits_a_tick_longer() -> None:
    follower = raft()
    deliver(follower, replace(append(1), is_idle=True))
    assert follower.due > AT + TIMING.idle_broadcast_s
    assert not tick(follower, AT + TIMING.election_min_s + TICK_S - 0.01).messages
    assert sent(tick(follower, AT + TIMING.election_max_s + TICK_S), RequestVote)


def test_a_follower_refuses_proposals() -> None:
    assert raft().propose(WRITE, 0.0) is None


def test_voters_change_one_at_a_time_and_after_the_first_commit(leader: Raft) -> None:
    """Thesis 4.1."""
    four, five = ChangeVoters(voters(1, 2, 3, 4)), ChangeVoters(voters(1, 2, 3, 4, 5))
    assert leader.propose(four, AT) is None
    acknowledge(leader, 3)
    assert leader.propose(five, AT) is None
    assert leader.propose(four, AT) == 4
    assert leader.log.configuration == four.configuration
    assert leader.propose(five, AT) is None


def test_a_truncated_configuration_is_not_in_force() -> None:
    """Section 6."""
    follower, four = raft(1), voters(1, 2, 3, 4)
    deliver(follower, append(1, Entry(3, 1, ChangeVoters(four)), prev=(2, 1)))
    assert follower.log.configuration == four
    deliver(follower, append(2, entry(3, 2), prev=(2, 1)), sender=3)
    assert follower.log.configuration == voters(1, 2, 3)


def test_the_successor_starts_an_election_at_once(leader: Raft) -> None:
    """Thesis 3.10: a transfer first updates its log. The leader rejects proposals meanwhile."""
    leader.transfer([member(2)], AT)
    assert leader.propose(WRITE, AT) is None
    assert not sent(leader.ready(AT), TimeoutNow)
    (timeout,) = sent(acknowledge(leader, 3), TimeoutNow)
    ready = deliver(raft(1, 2, me=2), timeout, sender=1)
    assert sent(ready, RequestVote)[0] == RequestVote(3, 3, 2, transfer=True)


def test_a_follower_that_is_far_behind_gets_a_snapshot() -> None:
    """Section 7. The entry after the snapshot stays."""
    elect(leader := raft(*[1] * TIMING.compact_after))
    index = leader.log.last_index
    leader.propose(WRITE, AT)
    stored = acknowledge(leader, index).persist
    assert stored is not None
    assert (stored.snapshot.index, stored.entries) == (index, (Entry(index + 1, 2, WRITE),))
    (message,) = sent(deliver(leader, AppendReply(2, 1, False, 1), sender=3), InstallSnapshot)
    ready = deliver(follower := raft(me=3), message, sender=1)
    assert ready.persist is not None
    assert ready.persist.snapshot == stored.snapshot
    assert (follower.commit, follower.state) == (index, leader.state)
    assert sent(ready, AppendReply)[0].index == index


def test_a_snapshot_that_conflicts_with_the_log_replaces_all_of_it() -> None:
    deliver(follower := raft(1, 1, 1), InstallSnapshot(2, Snapshot(3, 2, voters(1, 2, 3)), round=1))
    assert (follower.log.last_index, follower.log.last_term) == (3, 2)


def test_a_late_snapshot_reverts_nothing() -> None:
    deliver(follower := raft(1, 1, 1), append(1, prev=(4, 1), commit=4))
    deliver(follower, InstallSnapshot(1, Snapshot(2, 1, voters(1, 2, 3)), round=2))
    assert (follower.commit, follower.log.last_index) == (4, 4)


def test_a_new_leader_knows_when_its_voters_last_heard_another(leader: Raft) -> None:
    """That time bounds the leases of the earlier leader."""
    assert leader.leadership is not None
    assert AT - 1.0 <= leader.leadership.contact_at <= AT - 0.9


@pytest.mark.parametrize(
    "message",
    [
        append(HUGE),
        RequestVote(HUGE, 9, 1),
        VoteReply(HUGE, granted=False, pre=False, silence_s=1e9),
        AppendReply(HUGE, 0, success=False, index=0),
        InstallSnapshot(1, Snapshot(HUGE, configuration=voters(2)), round=1),
        InstallSnapshot(1, Snapshot(9), round=1),
        append(1, entry(7, 1)),
        append(1, entry(2, 5)),
        append(1, entry(2, 1), entry(2, 1)),
    ],
)
def test_invalid_messages_change_nothing(message: RaftMessage) -> None:
    """They have huge terms or indices, gaps, or no voters. The member can still lead afterwards."""
    target = raft(1)
    assert deliver(target, message, now=0.1) == Ready(None, [], [])
    elect(target)
    assert (target.role, target.term, target.log.last_index) == (RaftRole.LEADER, 2, 3)
