"""The rules of figure 2 of the Raft paper, one test each, by the numbers that it gives them."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from eagle_node.cluster.raft.messages import (
    Append,
    AppendReply,
    ChangeVoters,
    ClusterState,
    Configuration,
    InstallSnapshot,
    Noop,
    RaftMessage,
    RequestVote,
    SetSetting,
    Snapshot,
    TimeoutNow,
    VoteReply,
)
from eagle_node.cluster.raft.raft import Raft, RaftRole
from tests.unit.cluster.raft.builders import (
    ELECTED_AT,
    append,
    campaign,
    deliver,
    elect,
    entry,
    grant,
    member,
    raft,
    request_vote,
    sent,
    tick,
    voter,
)

WRITE = SetSetting(key="k", value="v")
AT = ELECTED_AT


def ok(target: Raft, match: int, *, round_: int | None = None) -> AppendReply:
    """A follower stores everything up to ``match``."""
    assert target.leadership is not None
    return AppendReply(
        term=target.term,
        success=True,
        match=match,
        conflict_index=0,
        conflict_term=0,
        round=target.leadership.round if round_ is None else round_,
    )


# AppendEntries, receiver


def test_append_1_an_old_term_is_refused() -> None:
    """AppendEntries 1: a leader of an older term gets false, and the newer term."""
    reply = sent(deliver(raft(term=5), 2, append(4)), AppendReply)[0]
    assert (reply.success, reply.term) == (False, 5)


def test_append_2_a_gap_is_refused() -> None:
    """AppendEntries 2: without an entry at prevLogIndex, false, and where the log ends."""
    reply = sent(deliver(raft(1), 2, append(1, prev=(5, 1))), AppendReply)[0]
    assert (reply.success, reply.conflict_index, reply.conflict_term) == (False, 3, 0)


def test_append_2_another_term_before_is_refused() -> None:
    """AppendEntries 2: with another term at prevLogIndex, false, and where that term begins."""
    reply = sent(deliver(raft(1, 2, 2, 2), 2, append(3, prev=(5, 3))), AppendReply)[0]
    assert (reply.success, reply.conflict_index, reply.conflict_term) == (False, 3, 2)


def test_append_3_a_conflicting_entry_goes_with_all_after_it() -> None:
    """AppendEntries 3: an entry of another term at the same index ends the log there."""
    follower = raft(1, 1, 1)
    ready = deliver(follower, 2, append(2, entry(3, 2), prev=(2, 1)))
    assert follower.log.since(2) == (entry(2, 1), entry(3, 2))
    persist = ready.persist
    assert persist is not None
    assert (persist.keep_below, persist.entries) == (3, (entry(3, 2),))


def test_append_3_an_old_message_removes_nothing() -> None:
    """AppendEntries 3: entries after those that agree stay: the message may be late."""
    follower = raft(1, 1, 1)
    deliver(follower, 2, append(1, entry(2, 1)))
    assert follower.log.last_index == 4


def test_append_4_new_entries_are_stored_before_the_answer() -> None:
    """AppendEntries 4: what is not in the log is appended, and durable before the answer goes."""
    ready = deliver(raft(1), 2, append(1, entry(3, 1), entry(4, 1), prev=(2, 1)))
    assert ready.persist is not None
    assert ready.persist.entries == (entry(3, 1), entry(4, 1))
    assert sent(ready, AppendReply)[0].match == 4


def test_append_5_commit_follows_the_leader_up_to_the_last_new_entry() -> None:
    """AppendEntries 5: commitIndex becomes the smaller of leaderCommit and the last new entry."""
    follower = raft(1, 1, 1)
    deliver(follower, 2, append(1, prev=(3, 1), commit=9))
    assert follower.commit == 3


# RequestVote, receiver


def test_vote_1_an_old_term_gets_none() -> None:
    """RequestVote 1: a candidate of an older term gets no vote."""
    reply = sent(deliver(raft(term=5), 2, request_vote(4, (9, 4))), VoteReply)[0]
    assert (reply.granted, reply.term) == (False, 5)


def test_vote_2_one_vote_per_term() -> None:
    """RequestVote 2: a member votes for one candidate per term, also after a restart."""
    voted = raft(term=5, vote=3)
    assert not sent(deliver(voted, 2, request_vote(5, (9, 4))), VoteReply)[0].granted
    assert sent(deliver(voted, 3, request_vote(5, (9, 4))), VoteReply)[0].granted


def test_vote_2_the_vote_is_durable_before_it_is_sent() -> None:
    """RequestVote 2: votedFor is stored first."""
    ready = deliver(raft(), 2, request_vote(1, (1, 0)))
    assert ready.persist is not None
    assert (ready.persist.term, ready.persist.vote) == (1, member(2))
    assert sent(ready, VoteReply)[0].granted


def test_vote_2_only_for_logs_at_least_as_new() -> None:
    """RequestVote 2: by last term first, then by length (5.4.1)."""
    for last, granted in (((9, 1), False), ((2, 2), False), ((3, 2), True), ((2, 3), True)):
        reply = sent(deliver(raft(1, 2), 2, request_vote(4, last)), VoteReply)[0]
        assert reply.granted is granted


# All servers


def test_all_1_what_is_committed_is_applied_once_and_in_order() -> None:
    """All servers 1: entries between lastApplied and commitIndex are applied."""
    follower = raft(1, 1, 1)
    applied = [
        entry.index
        for commit in (3, 3, 4)
        for entry, _ in deliver(follower, 2, append(1, prev=(4, 1), commit=commit)).applied
    ]
    assert applied == [2, 3, 4]


def test_all_2_a_newer_term_makes_a_follower() -> None:
    """All servers 2: any message of a newer term ends candidacy and leadership."""
    leader = raft(1)
    elect(leader)
    deliver(leader, 3, append(9), AT)
    assert leader.role is RaftRole.FOLLOWER
    assert leader.term == 9
    assert leader.leadership is None


# Followers


def test_followers_1_they_answer_leaders_and_candidates() -> None:
    """Followers 1: each request gets an answer."""
    assert sent(deliver(raft(), 2, append(1)), AppendReply)
    assert sent(deliver(raft(), 2, request_vote(1, (1, 0))), VoteReply)


def test_followers_2_silence_makes_a_candidate() -> None:
    """Followers 2: an election timeout without a leader or a vote; not before."""
    follower = raft()
    deliver(follower, 2, append(1), 0.5)
    roles = [_role_after(follower, 0.5 + step * 0.05) for step in range(40)]
    assert set(roles[:20]) == {RaftRole.FOLLOWER}
    assert roles[-1] is not RaftRole.FOLLOWER


def _role_after(target: Raft, now: float) -> RaftRole:
    tick(target, now)
    return target.role


# Candidates


def test_candidates_1_a_new_term_an_own_vote_and_requests() -> None:
    """Candidates 1: currentTerm grows, the own vote is stored, all others are asked."""
    candidate = raft(1, term=4)
    campaign(candidate)
    assert candidate.term == 4
    ready = deliver(candidate, 2, grant(5, pre=True), 3.0)
    assert ready.persist is not None
    assert (ready.persist.term, ready.persist.vote) == (5, member(1))
    assert {target for target, _ in ready.messages} == {member(2), member(3)}
    assert len(sent(ready, RequestVote)) == 2


def test_candidates_2_a_majority_makes_a_leader() -> None:
    """Candidates 2: three of five votes, the own one included, and not two."""
    candidate = raft(1, size=5)
    elect(candidate, voters=(2, 3))
    assert candidate.role is RaftRole.LEADER
    other = raft(1, size=5)
    elect(other, voters=(2,))
    assert other.role is not RaftRole.LEADER


def test_candidates_3_a_leader_of_the_term_is_followed() -> None:
    """Candidates 3: AppendEntries of a leader of this term ends the candidacy."""
    candidate = raft(1)
    campaign(candidate)
    deliver(candidate, 2, grant(2, pre=True), 3.0)
    assert candidate.role is RaftRole.CANDIDATE
    deliver(candidate, 3, append(2), 3.1)
    assert (candidate.role, candidate.leader) == (RaftRole.FOLLOWER, member(3))


def test_candidates_4_a_split_vote_is_followed_by_another_election() -> None:
    """Candidates 4: it starts another election after the election timeout."""
    candidate = raft(1)
    campaign(candidate)
    deliver(candidate, 2, grant(2, pre=True), 3.0)
    assert candidate.role is RaftRole.CANDIDATE
    campaign(candidate, since=3.0)
    assert candidate.term == 2


# Leaders


def test_leaders_1_heartbeats_at_once_and_again() -> None:
    """Leaders 1: all followers get AppendEntries after the election, and before their timeout."""
    leader = raft(1)
    assert len(sent(elect(leader), Append)) == 2
    assert not sent(tick(leader, AT + 0.1), Append)
    assert len(sent(tick(leader, AT + 0.4), Append)) == 2


def test_leaders_2_a_command_is_answered_once_it_is_applied() -> None:
    """Leaders 2: it is appended and sent on; it is applied only when a majority stores it."""
    leader = raft(1)
    elect(leader)
    assert leader.propose(WRITE, AT) == 4
    assert not leader.ready(AT).applied
    ready = deliver(leader, 2, ok(leader, 4), AT)
    assert [entry.index for entry, _ in ready.applied] == [2, 3, 4]


def test_leaders_3_a_follower_gets_what_it_lacks() -> None:
    """Leaders 3: entries from nextIndex on; success raises nextIndex and matchIndex."""
    leader = raft(1)
    elect(leader)
    leader.propose(WRITE, AT)
    deliver(leader, 2, ok(leader, 4), AT)
    assert leader.leadership is not None
    progress = leader.leadership.progress[member(2)]
    assert (progress.match, progress.next) == (4, 5)


def test_leaders_3_a_conflict_lowers_next_index() -> None:
    """Leaders 3: after a failure it tries earlier: a whole term earlier at a time (5.3)."""
    leader = raft(1, 1, 4, 4, 4, term=4)
    elect(leader)
    refusal = AppendReply(
        term=leader.term,
        success=False,
        match=0,
        conflict_index=3,
        conflict_term=2,
        round=1,
    )
    message = sent(deliver(leader, 2, refusal, AT), Append)[0]
    assert (message.prev_index, message.prev_term) == (2, 1)
    assert message.entries[0] == entry(3, 1)


def test_leaders_4_old_terms_commit_only_with_the_own_one() -> None:
    """Leaders 4: a majority commits entries of the current term only (5.4.2, figure 8)."""
    leader = raft(1, 2)
    elect(leader)
    assert not deliver(leader, 2, ok(leader, 3), AT).applied
    ready = deliver(leader, 2, ok(leader, 4), AT)
    applied = [entry for entry, _ in ready.applied]
    assert [each.index for each in applied] == [2, 3, 4]
    assert applied[-1].command == Noop()


# Beyond figure 2


def test_a_pre_vote_changes_nothing() -> None:
    """Thesis 9.6: the receiver stores nothing, and replies with the requested term."""
    asked = raft(1, term=2)
    request = RequestVote(term=9, last_index=2, last_term=1, pre=True)
    ready = deliver(asked, 2, request)
    assert ready.persist is None
    assert sent(ready, VoteReply)[0].term == 9
    assert asked.term == 2


def test_a_follower_with_a_live_leader_grants_no_vote() -> None:
    """Thesis 4.2.3: it also keeps its term, except in a leadership transfer."""
    led_follower = raft(1)
    deliver(led_follower, 2, append(1, prev=(2, 1)), 0.5)
    assert not sent(deliver(led_follower, 3, request_vote(9, (9, 9)), 1.0), VoteReply)[0].granted
    assert led_follower.term == 1
    wanted = request_vote(9, (9, 9), transfer=True)
    assert sent(deliver(led_follower, 3, wanted, 1.0), VoteReply)[0].granted


def test_a_non_voter_cannot_disrupt_the_leader() -> None:
    """Thesis 4.2.3: neither a claimed leadership transfer nor a newer term has an effect."""
    led_follower = raft(1)
    deliver(led_follower, 2, append(1, prev=(2, 1)), 0.5)
    wanted = request_vote(9, (9, 9), transfer=True)
    assert not sent(deliver(led_follower, 4, wanted, 1.0), VoteReply)[0].granted
    leader = raft(1)
    elect(leader)
    deliver(leader, 4, replace(ok(leader, 3), term=9), AT)
    deliver(leader, 4, VoteReply(term=9, granted=False, pre=False, silence_s=0.0), AT)
    assert leader.role is RaftRole.LEADER


def test_a_leader_without_a_majority_resigns() -> None:
    """Thesis 6.2: after an election timeout of silence, and before any lease can move."""
    leader = raft(1)
    elect(leader)
    for step in range(1, 100):
        tick(leader, AT + step * 0.05)
        if leader.role is not RaftRole.LEADER:
            break
    assert 1.5 < step * 0.05 < 2.0


def test_a_read_waits_for_a_majority_that_answers_later() -> None:
    """Thesis 6.4: an answer to an earlier broadcast proves nothing; one that follows does."""
    leader = raft(1)
    elect(leader)
    deliver(leader, 2, ok(leader, 3), AT)
    assert leader.leadership is not None
    wanted = leader.read()
    assert wanted is not None
    deliver(leader, 2, ok(leader, 3, round_=1), AT + 0.02)
    assert leader.leadership.confirmed_round(leader.configuration) < wanted
    tick(leader, AT + 0.4)
    deliver(leader, 2, ok(leader, 3), AT + 0.41)
    assert leader.leadership.confirmed_round(leader.configuration) >= wanted


def test_a_follower_refuses_proposals_and_reads() -> None:
    """Nothing is forwarded at this level."""
    assert raft().propose(WRITE, 0.0) is None
    assert raft().read() is None


def test_voters_change_one_at_a_time() -> None:
    """Thesis 4.1: two at once are refused, and so is a change before this term has committed."""
    leader = raft(1)
    elect(leader)
    four = Configuration(voters=tuple(voter(n) for n in (1, 2, 3, 4)))
    five = Configuration(voters=tuple(voter(n) for n in (1, 2, 3, 4, 5)))
    assert leader.propose(ChangeVoters(configuration=four), AT) is None
    deliver(leader, 2, ok(leader, 3), AT)
    assert leader.propose(ChangeVoters(configuration=five), AT) is None
    assert leader.propose(ChangeVoters(configuration=four), AT) == 4
    assert leader.configuration == four
    assert leader.propose(ChangeVoters(configuration=five), AT) is None


def test_a_truncated_configuration_is_not_in_force() -> None:
    """Section 6: the latest one in the log counts; if it goes, the one before does."""
    follower = raft(1)
    four = Configuration(voters=tuple(voter(n) for n in (1, 2, 3, 4)))
    change = entry(3, 1).__class__(index=3, term=1, command=ChangeVoters(configuration=four))
    deliver(follower, 2, append(1, change, prev=(2, 1)))
    assert follower.configuration == four
    deliver(follower, 3, append(2, entry(3, 2), prev=(2, 1)), 3.0)
    assert len(follower.configuration.voters) == 3


def test_the_successor_starts_an_election_at_once() -> None:
    """Thesis 3.10: a transfer first updates its log. The leader rejects proposals meanwhile."""
    leader = raft(1)
    elect(leader)
    leader.transfer(member(2), AT)
    assert leader.propose(WRITE, AT) is None
    assert sent(deliver(leader, 2, ok(leader, 3), AT), TimeoutNow)
    transfer_target = raft(1, 2, me=2)
    deliver(transfer_target, 1, append(2, prev=(3, 2)))
    request = sent(deliver(transfer_target, 1, TimeoutNow(term=2), 0.2), RequestVote)[0]
    assert (request.term, request.pre, request.transfer) == (3, False, True)


def test_a_follower_that_is_far_behind_gets_a_snapshot() -> None:
    """Section 7: entries that are compacted away are replaced by the state after them."""
    leader = raft(1)
    elect(leader)
    deliver(leader, 2, ok(leader, 3), AT)
    leader.compact()
    persist = leader.ready(AT).persist
    assert persist is not None
    assert persist.snapshot is not None
    assert persist.snapshot.index == 3
    lost = AppendReply(
        term=leader.term, success=False, match=0, conflict_index=1, conflict_term=0, round=1
    )
    message = sent(deliver(leader, 3, lost, AT), InstallSnapshot)[0]
    follower = raft(me=3)
    ready = deliver(follower, 1, message)
    assert ready.persist is not None
    assert ready.persist.snapshot == message.snapshot
    assert follower.commit == 3
    assert sent(ready, AppendReply)[0].match == 3


def test_a_late_snapshot_reverts_nothing() -> None:
    """Section 7: entries that are committed after the snapshot stay."""
    follower = raft(1, 1, 1)
    deliver(follower, 2, append(1, prev=(4, 1), commit=4))
    old = Snapshot(index=2, term=1, configuration=follower.configuration)
    deliver(follower, 2, InstallSnapshot(term=1, snapshot=old, round=2))
    assert (follower.commit, follower.log.last_index) == (4, 4)


def test_a_new_leader_knows_when_its_voters_last_heard_another() -> None:
    """The last contact of the electing quorum bounds the leases of the earlier leader."""
    candidate = raft(1)
    campaign(candidate)
    deliver(candidate, 2, grant(2, pre=True), 3.0)
    deliver(candidate, 2, grant(2, silence_s=1.0), 3.0)
    assert candidate.leadership is not None
    assert 2.0 <= candidate.leadership.contact_at <= 2.1


NO_LEADER_SENDS = (
    append((1 << 63) - 1),
    request_vote((1 << 63) - 1, (9, 1)),
    VoteReply(term=(1 << 63) - 1, granted=False, pre=False, silence_s=1e9),
    AppendReply(
        term=(1 << 63) - 1, success=False, match=0, conflict_index=0, conflict_term=0, round=0
    ),
    InstallSnapshot(
        term=1,
        snapshot=Snapshot(
            index=(1 << 63) - 1,
            configuration=Configuration(voters=(voter(2),)),
            state=ClusterState(),
        ),
        round=1,
    ),
    InstallSnapshot(term=1, snapshot=Snapshot(index=9), round=1),
    append(1, entry(7, 1)),
    append(1, entry(2, 5)),
    append(1, entry(2, 1), entry(2, 1)),
)


@pytest.mark.parametrize("message", NO_LEADER_SENDS, ids=lambda each: type(each).__name__)
def test_invalid_messages_change_nothing(message: RaftMessage) -> None:
    """They have huge terms or indices, gaps, or no voters. The member can still lead afterwards."""
    member_ = raft(1)
    ready = deliver(member_, 2, message)
    assert (ready.persist, *ready.messages, *ready.applied) == (None,)
    elect(member_)
    assert member_.role is RaftRole.LEADER
    assert member_.term == 2
    assert member_.log.last_index == 3
