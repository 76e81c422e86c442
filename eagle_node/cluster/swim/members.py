"""The member list and the queue of updates to gossip (SWIM, section 4)."""

from __future__ import annotations

import hashlib
import random
from bisect import bisect, insort
from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.swim.messages import (
    BUCKETS,
    MAX_MEMBERS,
    Alive,
    Dead,
    Left,
    Member,
    MemberState,
    RawId,
    Suspect,
    Update,
    encode,
)
from eagle_node.cluster.swim.timing import Suspicion, SwimTiming

_MAX_SKIPPED = 8
"""A packet counts as full after this many updates did not fit."""


class MemberJoined(Struct, frozen=True):
    """A node has become a live member."""

    member: Member


class MemberUpdated(Struct, frozen=True):
    """A member has new metadata, has restarted, is suspected, or has refuted a suspicion."""

    member: Member
    before: Member


class MemberGone(Struct, frozen=True):
    """A member is dead or has left; `member.state` says which."""

    member: Member


Change = MemberJoined | MemberUpdated | MemberGone


def change_of(before: Member | None, member: Member) -> Change | None:
    """What the rest of the program learns of a member's new entry."""
    if before is None or not before.state.live:
        return MemberJoined(member) if member.state.live else None
    if not member.state.live:
        return MemberGone(member)
    return None if member == before else MemberUpdated(member, before)


class MemberList:
    """The other members, their probe order, and the timeouts of the suspects."""

    def __init__(self, timing: SwimTiming, rng: random.Random) -> None:
        self._timing = timing
        self._rng = rng
        self.by_id: dict[RawId, Member] = {}
        """All members, including the departed ones."""
        self.live: list[RawId] = []
        """The members that are alive or suspect, in the order of probes."""
        self.suspicions: dict[RawId, Suspicion] = {}
        self.revision = 0
        """It grows with each new or changed entry."""
        self._cursor = 0
        self._ring: list[RawId] = []
        """The ids of ``live``, sorted."""
        self._checksums = [0] * BUCKETS
        self._departed: dict[RawId, float] = {}
        """When each member died or left, oldest first."""
        self._never_alive: set[RawId] = set()
        """The departed members that this node never saw alive."""

    def apply(self, update: Update, now: float) -> Update | None:
        """Apply an update; returns the update to gossip, or None if it is nothing new."""
        known = self.by_id.get(update.id)
        precedence = (update.incarnation, update.state)
        if known is None:
            if not isinstance(update, Alive) or not self._make_room():
                return None
            self._put(update.member, now)
        elif precedence <= known.precedence:
            if not isinstance(update, Suspect) or precedence != known.precedence:
                return None
        elif not isinstance(update, Alive):
            self._put(replace(known, state=update.state, incarnation=update.incarnation), now)
        elif known.state.live and update.member.address != known.address:
            return None  # The id stays with the old address while that answers probes.
        else:
            self._put(update.member, now)
        if isinstance(update, Suspect):
            is_new = self.suspicions[update.id].accuse(update.accusers)
            return self.accusation(update.id) if is_new else None
        return update

    def add_departed(self, member: Member, now: float) -> None:
        """Remember a departed member that this node never saw alive.

        Push-pulls omit it. Otherwise nodes would keep sending it to each other and never forget it.
        """
        if self._make_room():
            self._put(member, now)
            self._never_alive.add(member.id)

    def forget(self, before: float) -> None:
        """Drop the members that departed before ``before``."""
        for node_id in [each for each, since in self._departed.items() if since < before]:
            self._drop(node_id)

    def accusation(self, node_id: RawId) -> Update | None:
        """The update that a member may need to refute; None if it is alive or unknown."""
        member = self.by_id.get(node_id)
        if member is None or member.state is MemberState.ALIVE:
            return None
        if member.state is MemberState.SUSPECT:
            return Suspect(node_id, member.incarnation, self.suspicions[node_id].accusers)
        if member.state is MemberState.DEAD:
            return Dead(node_id, member.incarnation)
        return Left(node_id, member.incarnation)

    def next_target(self) -> Member:
        """The next member to probe. Each round probes all members in a new random order (4.3)."""
        order = self.live
        position = self._cursor % len(order)
        drawn = self._rng.randrange(position, len(order))  # one step of a Fisher-Yates shuffle
        order[position], order[drawn] = order[drawn], order[position]
        self._cursor = position + 1
        return self.by_id[order[position]]

    def partner(self, own_id: RawId, turn: int) -> Member:
        """The live member that is paired with ``own_id``, as in a round-robin tournament.

        Members that use the same ``turn`` choose each other, but for one if their number is odd.
        Random targets would leave a third of them without a probe (SWIM, section 3.1).
        """
        size = len(self._ring) + 1
        own = bisect(self._ring, own_id)
        other = (turn - own) % size
        if other == own:
            other = (own + size // 2) % size
        return self.by_id[self._ring[other if other < own else other - 1]]

    def sample(self, count: int, *, but: RawId | None = None) -> list[Member]:
        """Up to ``count`` random live members, without ``but``."""
        picked = self._rng.sample(self.live, min(count + 1, len(self.live)))
        return [self.by_id[node_id] for node_id in picked if node_id != but][:count]

    def dead(self, since: float = float("-inf")) -> Iterator[Member]:
        """The members that died after ``since``, the latest first."""
        for node_id, departed in reversed(self._departed.items()):
            if departed < since:
                return
            if self.by_id[node_id].state is MemberState.DEAD:
                yield self.by_id[node_id]

    def departed(self) -> list[Member]:
        """The last member of each address that has no live one. So a reinstalled host counts once.

        A member that this node never saw alive counts as earlier than those that it saw.
        """
        if not self._departed:
            return []
        in_order = sorted(self._departed, key=lambda node_id: node_id not in self._never_alive)
        last = {self.by_id[node_id].address: self.by_id[node_id] for node_id in in_order}
        for node_id in self.live:
            last.pop(self.by_id[node_id].address, None)
        return list(last.values())

    def checksums(self, own: Member) -> tuple[int, ...]:
        """The checksum of each bucket: ids and incarnations of ``own`` and the live members."""
        checksums = self._checksums.copy()
        _toggle(checksums, own)
        return tuple(checksums)

    def for_push_pull(self, own: Member, checksums: Sequence[int] = ()) -> tuple[Member, ...]:
        """``own``, then the members of the buckets that differ from another side's checksums."""
        others = (each for each in self.by_id.values() if each.id not in self._never_alive)
        if len(checksums) != BUCKETS:
            return (own, *others)
        differs = [a != b for a, b in zip(self.checksums(own), checksums, strict=True)]
        return (own, *(each for each in others if differs[each.id[-1]])) if any(differs) else (own,)

    def check(self) -> None:
        """Assert that the indexes agree with the members."""
        members = self.by_id.values()
        assert (
            self._ring
            == sorted(self.live)
            == sorted(each.id for each in members if each.state.live)
        )
        assert self.suspicions.keys() == {m.id for m in members if m.state is MemberState.SUSPECT}
        assert self._never_alive <= self._departed.keys() == self.by_id.keys() - self.live
        assert list(self._departed.values()) == sorted(self._departed.values())

    def _put(self, member: Member, now: float) -> None:
        known = self.by_id.get(member.id)
        self.by_id[member.id] = member
        self.revision += 1
        if known is not None:
            _toggle(self._checksums, known)
        _toggle(self._checksums, member)
        self.suspicions.pop(member.id, None)
        if member.state is MemberState.SUSPECT:
            self.suspicions[member.id] = Suspicion(self._timing, len(self.live) + 1, now)
        was_live = known is not None and known.state.live
        if not member.state.live:
            self._departed.setdefault(member.id, now)
            if was_live:
                position = self.live.index(member.id)
                del self.live[position]
                self._ring.remove(member.id)
                if position < self._cursor:
                    self._cursor -= 1
        elif not was_live:
            self._departed.pop(member.id, None)
            self._never_alive.discard(member.id)
            self.live.append(member.id)
            insort(self._ring, member.id)

    def _make_room(self) -> bool:
        """Whether another member fits. A full list drops the member that departed first."""
        if len(self.by_id) >= MAX_MEMBERS and self._departed:
            self._drop(next(iter(self._departed)))
        return len(self.by_id) < MAX_MEMBERS

    def _drop(self, node_id: RawId) -> None:
        del self._departed[node_id], self.by_id[node_id]
        self._never_alive.discard(node_id)


def _toggle(checksums: list[int], member: Member) -> None:
    """Add a live member to the checksum of its bucket, or remove it again."""
    if member.state.live:
        digest = hashlib.blake2s(member.id + member.incarnation.to_bytes(8), digest_size=4)
        checksums[member.id[-1]] ^= int.from_bytes(digest.digest())


class BroadcastQueue:
    """At most one update of each member: a newer one replaces the older."""

    def __init__(self) -> None:
        self._levels: dict[int, dict[RawId, tuple[Update, int]]] = defaultdict(dict)
        """The updates and their sizes, by how often they were sent; ascending."""
        self._level_of: dict[RawId, int] = {}

    def __len__(self) -> int:
        return len(self._level_of)

    def put(self, update: Update) -> None:
        """Queue ``update``."""
        self.drop(update.id)
        self._place(0, update, len(encode(update)))

    def drop(self, node_id: RawId) -> None:
        """Remove the queued update about a member."""
        if (level := self._level_of.pop(node_id, None)) is not None:
            del self._levels[level][node_id]

    def take(self, free_bytes: int, transmissions: int) -> list[Update]:
        """Select updates that fit into ``free_bytes``: the least sent first, then the newest.

        An update is dropped after it has been selected ``transmissions`` times.
        """
        taken = []
        skipped = 0
        queued = (each for level in self._levels.values() for each in reversed(level.values()))
        for update, size in queued:
            if size <= free_bytes:
                taken.append((update, size))
                free_bytes -= size
            elif (skipped := skipped + 1) >= _MAX_SKIPPED:
                break
        for update, size in taken:
            level = self._level_of[update.id] + 1
            self.drop(update.id)
            if level < transmissions:
                self._place(level, update, size)
        return [update for update, _ in taken]

    def check(self) -> None:
        """Assert that each update is in exactly one level."""
        placed = [(node_id, number) for number, level in self._levels.items() for node_id in level]
        assert sorted(placed) == sorted(self._level_of.items())

    def _place(self, level: int, update: Update, size: int) -> None:
        self._levels[level][update.id] = update, size
        self._level_of[update.id] = level
