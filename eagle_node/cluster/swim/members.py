"""The member list and the queue of updates to gossip (SWIM, section 4).

Changes come from datagrams, from push-pulls and from this node's probes.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import assert_never

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.swim.messages import (
    BUCKETS,
    MAX_ACCUSERS,
    MAX_MEMBERS,
    Alive,
    Dead,
    Left,
    Member,
    MemberState,
    NodeMetadata,
    PushPull,
    RawId,
    Suspect,
    Update,
    encode,
)
from eagle_node.cluster.swim.timing import Suspicion, SwimTiming
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId


class MemberJoined(Struct, frozen=True):
    """A node has become a live member."""

    member: Member


class MemberUpdated(Struct, frozen=True):
    """A member has new metadata, is suspected, or has refuted a suspicion."""

    member: Member
    before: Member


class MemberGone(Struct, frozen=True):
    """A member is dead or has left; `member.state` says which."""

    member: Member


class DuplicateId(Struct, frozen=True):
    """Another process uses this node's id: its data directory was copied.

    Other members know one of the two only; which one may differ between them.
    """

    node_id: NodeId
    ours: Address
    theirs: Address


class Alone(Struct, frozen=True):
    """No join address answers and no member is known. The node keeps trying."""

    addresses: frozenset[Address]


class ClusterFound(Struct, frozen=True):
    """The first other member is known (again)."""

    member: Member


Change = MemberJoined | MemberUpdated | MemberGone | DuplicateId | Alone | ClusterFound

START_SHIFT = 32
"""The low bits of an incarnation count changes within one process. The high bits count starts."""
MAX_STARTS = 1 << 20
MAX_AHEAD = MAX_STARTS << (START_SHIFT + 1)
"""By how much an incarnation may exceed the one that others know."""
_MAX_SKIPPED = 8
"""A packet counts as full after this many updates did not fit."""


class BroadcastQueue:
    """At most one update of each member: a newer one replaces the older.

    Invariant: a member is in exactly one level, and `_levels[n]` holds updates sent n times.
    """

    def __init__(self) -> None:
        self._levels: list[dict[RawId, tuple[Update, int]]] = []
        self._level_of: dict[RawId, int] = {}

    def __len__(self) -> int:
        return len(self._level_of)

    def put(self, update: Update) -> None:
        """Queue ``update``. It replaces an earlier update about the same member."""
        self.drop(update.id)
        self._place(0, update, len(encode(update)))

    def drop(self, node_id: RawId) -> None:
        """Remove the queued update about a member."""
        level = self._level_of.pop(node_id, None)
        if level is not None:
            del self._levels[level][node_id]

    def take(self, free_bytes: int, transmissions: int) -> tuple[Update, ...]:
        """Select updates that fit into ``free_bytes``: the least sent first, then the newest.

        An update is dropped after it has been selected ``transmissions`` times.
        """
        taken: list[tuple[int, Update, int]] = []
        skipped = 0
        for level, update, size in self._in_order():
            if size <= free_bytes:
                taken.append((level, update, size))
                free_bytes -= size
            elif (skipped := skipped + 1) >= _MAX_SKIPPED:
                break
        for level, update, size in taken:
            self.drop(update.id)
            if level + 1 < transmissions:
                self._place(level + 1, update, size)
        return tuple(update for _, update, _ in taken)

    def check(self) -> None:
        """Assert the invariant."""
        placed = {node_id: n for n, level in enumerate(self._levels) for node_id in level}
        assert placed == self._level_of
        assert sum(map(len, self._levels)) == len(placed)

    def _in_order(self) -> Iterator[tuple[int, Update, int]]:
        for number, level in enumerate(self._levels):
            for update, size in reversed(level.values()):
                yield number, update, size

    def _place(self, level: int, update: Update, size: int) -> None:
        while len(self._levels) <= level:
            self._levels.append({})
        self._levels[level][update.id] = (update, size)
        self._level_of[update.id] = level


def _toggle(checksums: list[int], member: Member) -> None:
    """Add a live member to the checksum of its bucket, or remove it again."""
    if member.state.live:
        digest = hashlib.blake2s(member.id + member.incarnation.to_bytes(8), digest_size=4)
        checksums[member.id[-1]] ^= int.from_bytes(digest.digest())


class Table:
    """The other members by id, and their probe order.

    Invariants: ``_order`` holds the live members, each once; ``_departed`` the others.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._members: dict[RawId, Member] = {}
        self._order: list[RawId] = []
        self._cursor = 0
        self._checksums = [0] * BUCKETS
        self._departed: dict[RawId, float] = {}
        """When each member died or left, oldest first."""
        self._never_alive: set[RawId] = set()
        """The departed members that this node never saw alive."""

    def __len__(self) -> int:
        return len(self._members)

    def get(self, node_id: RawId) -> Member | None:
        """The member with this id, if it is known."""
        return self._members.get(node_id)

    @property
    def by_id(self) -> Mapping[RawId, Member]:
        """A live view of all members, including the departed ones."""
        return MappingProxyType(self._members)

    @property
    def live_count(self) -> int:
        """How many are alive or suspect."""
        return len(self._order)

    @property
    def dead(self) -> Sequence[Member]:
        """The dead members, without those that left."""
        members = (self._members[node_id] for node_id in self._departed)
        return [member for member in members if member.state is MemberState.DEAD]

    def addresses(self) -> set[Address]:
        """The addresses of the live members."""
        return {self._members[node_id].address for node_id in self._order}

    def checksums(self, own: Member) -> tuple[int, ...]:
        """The checksum of each bucket: ids and incarnations of ``own`` and the live members."""
        checksums = self._checksums.copy()
        _toggle(checksums, own)
        return tuple(checksums)

    def put(self, member: Member, now: float) -> None:
        """Add or replace a member."""
        known = self._members.get(member.id)
        self._members[member.id] = member
        if known is not None:
            _toggle(self._checksums, known)
        _toggle(self._checksums, member)
        was_live = known is not None and known.state.live
        if member.state.live and not was_live:
            self._departed.pop(member.id, None)
            self._never_alive.discard(member.id)
            self._order.append(member.id)
        elif not member.state.live and (was_live or known is None):
            if was_live:
                self._remove(member.id)
            self._departed[member.id] = now

    def put_never_alive(self, member: Member, now: float) -> None:
        """Remember a departed member that this node never saw alive.

        Push-pulls omit it. Otherwise nodes would keep teaching it to each other and never forget
        it.
        """
        self.put(member, now)
        self._never_alive.add(member.id)

    def seen_alive(self) -> Iterator[Member]:
        """All members except those from `put_never_alive`."""
        if not self._never_alive:
            return iter(self._members.values())
        return (each for each in self._members.values() if each.id not in self._never_alive)

    def has_room(self) -> bool:
        """Whether another member fits. A full table drops the member that departed first."""
        if len(self._members) >= MAX_MEMBERS and self._departed:
            self._drop(next(iter(self._departed)))
        return len(self._members) < MAX_MEMBERS

    def next_target(self) -> Member | None:
        """The next member to probe. Each round probes all members in a new random order (4.3)."""
        if not self._order:
            return None
        order = self._order
        position = self._cursor % len(order)
        drawn = self._rng.randrange(position, len(order))  # one step of a Fisher-Yates shuffle
        order[position], order[drawn] = order[drawn], order[position]
        self._cursor = position + 1
        return self._members[order[position]]

    def sample(self, count: int, *, but: RawId | None = None) -> list[Member]:
        """Up to ``count`` random live members, without ``but``."""
        picked = self._rng.sample(self._order, min(count + 1, len(self._order)))
        return [self._members[node_id] for node_id in picked if node_id != but][:count]

    def recently_dead(self, since: float) -> Iterator[Member]:
        """The members that died after ``since``, the latest first."""
        for node_id, ended in reversed(self._departed.items()):
            if ended < since:
                return
            if self._members[node_id].state is MemberState.DEAD:
                yield self._members[node_id]

    def forget(self, before: float) -> None:
        """Drop the members that departed before ``before``."""
        for node_id, ended in list(self._departed.items()):
            if ended >= before:
                return
            self._drop(node_id)

    def check(self) -> None:
        """Assert the invariants."""
        live = {node_id for node_id, member in self._members.items() if member.state.live}
        assert len(self._order) == len(live)
        assert set(self._order) == live
        assert self._departed.keys() == self._members.keys() - live
        assert list(self._departed.values()) == sorted(self._departed.values())
        assert self._never_alive <= self._departed.keys()

    def _drop(self, node_id: RawId) -> None:
        del self._departed[node_id], self._members[node_id]
        self._never_alive.discard(node_id)

    def _remove(self, node_id: RawId) -> None:
        place = self._order.index(node_id)
        del self._order[place]
        if place < self._cursor:
            self._cursor -= 1


class PendingChanges(Struct):
    """Changes of the member list that `SwimNode` has not handled yet."""

    changes: list[Change] = []
    suspicions: set[RawId] = set()
    """The members whose suspicion started, ended or got a new deadline."""
    refutations: int = 0
    """The number of suspicions that this node has refuted."""
    conflicting_addresses: list[Address] = []
    """Other addresses that were reported for this node's id."""
    reported_dead: list[Member] = []
    """Live members that a push-pull reported dead."""


_NO_CHANGES = PendingChanges()


class MemberList:
    """This node, the other members, and the queued updates.

    Invariants: exactly the suspects have a suspicion; this node is not in the table; its
    incarnation never falls.
    """

    def __init__(self, own: Member, *, timing: SwimTiming, rng: random.Random) -> None:
        self._timing = timing
        self.own = own
        self.table = Table(rng)
        self.broadcasts = BroadcastQueue()
        self.suspicions: dict[RawId, Suspicion] = {}
        self._pending = PendingChanges()
        self.broadcasts.put(Alive(own))

    @property
    def size(self) -> int:
        """Live members, this node among them."""
        return self.table.live_count + 1

    @property
    def has_left(self) -> bool:
        """Whether this node has left."""
        return self.own.state is MemberState.LEFT

    def take_pending(self) -> PendingChanges | None:
        """The changes since the last call; None if there are none."""
        if self._pending == _NO_CHANGES:
            return None
        pending, self._pending = self._pending, PendingChanges()
        return pending

    def set_metadata(self, meta: NodeMetadata) -> None:
        """Change this node's metadata."""
        if meta != self.own.meta and not self.has_left:
            self._announce_alive(self.own.incarnation + 1, meta)

    def leave(self) -> None:
        """This node leaves."""
        self.own = replace(self.own, state=MemberState.LEFT)
        self.broadcasts.put(Left(self.own.id, self.own.incarnation))

    def ping_failed(self, node_id: RawId, now: float) -> None:
        """This node's own probe of a member has failed."""
        member = self.table.get(node_id)
        if member is not None and member.state.live:
            self._suspect(Suspect(node_id, member.incarnation, (self.own.id,)), now)

    def process_ended(self, member: Member, now: float) -> None:
        """Declare a member dead whose process has ended, unless it has a newer incarnation."""
        known = self.table.get(member.id)
        if known is not None and known.state.live and known.address == member.address:
            self._end(Dead(member.id, member.incarnation), MemberState.DEAD, now)

    def suspicion_expired(self, node_id: RawId, now: float) -> None:
        """Declare a suspect dead."""
        self._end(Dead(node_id, self.table.by_id[node_id].incarnation), MemberState.DEAD, now)

    def apply_update(self, update: Update, now: float) -> None:
        """Apply an update if it is newer than the known state."""
        reported = update.member if isinstance(update, Alive) else update
        if not self._is_plausible(update.id, reported.incarnation):
            return
        if update.id == self.own.id:
            self._apply_to_self(update)
            return
        match update:
            case Alive(member):
                self._alive(member, now)
            case Suspect():
                self._suspect(update, now)
            case Dead():
                self._end(update, MemberState.DEAD, now)
            case Left():
                self._end(update, MemberState.LEFT, now)
            case _:
                assert_never(update)

    def merge(self, push_pull: PushPull, now: float, *, is_joining: bool = False) -> None:
        """Merge the members of a push-pull.

        A live member that is reported dead is only suspected, so that it can refute. After a
        partition each side has declared the other dead. A joining node does not gossip the members,
        because the cluster knows them already.
        """
        newcomer = is_joining or not self.table.live_count
        for member in push_pull.members:
            node_id, incarnation = member.id, member.incarnation
            update: Update
            match member.state:
                case MemberState.ALIVE:
                    update = Alive(member)
                case MemberState.LEFT:
                    update = Left(node_id, incarnation)
                case MemberState.DEAD if not self._is_live(node_id):
                    update = Dead(node_id, incarnation)
                case _:
                    update = Suspect(node_id, incarnation, (push_pull.sender,))
            if member.state is MemberState.DEAD and isinstance(update, Suspect):
                self._note_reported_dead(node_id)
            if node_id != self.own.id and self.table.get(node_id) is None:
                self._add_unknown(member, now)
            self.apply_update(update, now)
            if newcomer and node_id != self.own.id:
                self.broadcasts.drop(node_id)

    def own_table(self, checksums: Sequence[int] = ()) -> tuple[Member, ...]:
        """The members to send in a push-pull, this node first.

        Buckets that have the other side's ``checksums`` are omitted.
        """
        if len(checksums) != BUCKETS:
            return (self.own, *self.table.seen_alive())
        differs = [a != b for a, b in zip(self.table.checksums(self.own), checksums, strict=True)]
        others = self.table.seen_alive() if any(differs) else ()
        return (self.own, *(each for each in others if differs[each.id[-1]]))

    def about(self, receiver: RawId) -> Update | None:
        """The update that ``receiver`` may need to refute (Lifeguard, section 4.C: buddy
        system)."""
        member = self.table.get(receiver)
        if member is None:
            return None
        match member.state:
            case MemberState.ALIVE:
                return None
            case MemberState.SUSPECT:
                accusers = self.suspicions[receiver].accusers
                return Suspect(receiver, member.incarnation, accusers)
            case MemberState.DEAD:
                return Dead(receiver, member.incarnation)
            case MemberState.LEFT:
                return Left(receiver, member.incarnation)
            case _:
                assert_never(member.state)

    def check(self) -> None:
        """Assert the invariants."""
        self.table.check()
        self.broadcasts.check()
        suspects = {
            node_id
            for node_id, member in self.table.by_id.items()
            if member.state is MemberState.SUSPECT
        }
        assert suspects == self.suspicions.keys()
        assert self.own.id not in self.table.by_id

    def _is_plausible(self, node_id: RawId, incarnation: int) -> bool:
        """Whether an incarnation is plausible. One near the maximum could not be refuted."""
        own = self.own if node_id == self.own.id else self.table.get(node_id)
        return incarnation <= (own.incarnation if own is not None else 0) + MAX_AHEAD

    def _note_reported_dead(self, node_id: RawId) -> None:
        if (known := self.table.get(node_id)) is not None:
            self._pending.reported_dead.append(known)

    def _is_live(self, node_id: RawId) -> bool:
        """Whether a node is a live member. This node always is."""
        member = self.table.get(node_id)
        return node_id == self.own.id or (member is not None and member.state.live)

    def _apply_to_self(self, update: Update) -> None:
        """Handle an update about this node. A wrong one is refuted with a higher incarnation."""
        if self.has_left:
            return
        own = self.own
        match update:
            case Alive(member):
                if member.address != own.address:
                    self._pending.conflicting_addresses.append(member.address)
                elif member.precedence >= own.precedence and member != own:
                    self._announce_alive(member.incarnation + 1, own.meta)
            case Suspect() | Dead() | Left():
                if update.incarnation >= own.incarnation:
                    self._pending.refutations += isinstance(update, Suspect)
                    self._announce_alive(update.incarnation + 1, own.meta)
                else:
                    self.broadcasts.put(Alive(own))
            case _:
                assert_never(update)

    def _announce_alive(self, incarnation: int, meta: NodeMetadata) -> None:
        self.own = replace(self.own, incarnation=incarnation, meta=meta)
        self.broadcasts.put(Alive(self.own))

    def _add_unknown(self, member: Member, now: float) -> None:
        """Add an unknown member from a push-pull. A suspect is added as alive."""
        if not self.table.has_room() or not self._is_plausible(member.id, member.incarnation):
            return
        if member.state.live:
            self._alive(replace(member, state=MemberState.ALIVE), now)
        else:
            self.table.put_never_alive(member, now)

    def _alive(self, member: Member, now: float) -> None:
        known = self.table.get(member.id)
        if known is None:
            if not self.table.has_room():
                return
        elif member.precedence <= known.precedence:
            return
        elif known.state.live and member.address != known.address:
            return  # The id stays with the old address while that answers probes.
        self._store(member, known, now)
        self.broadcasts.put(Alive(member))

    def _suspect(self, suspect: Suspect, now: float) -> None:
        known = self.table.get(suspect.id)
        precedence = suspect.incarnation, MemberState.SUSPECT
        if known is None or precedence < known.precedence:
            return
        if precedence == known.precedence:
            suspicion = self.suspicions[suspect.id]
            if not suspicion.confirm(suspect.accusers):
                return
            self._pending.suspicions.add(suspect.id)
        else:
            suspicion = self._suspicion(suspect.accusers, now)
            changed = replace(known, state=MemberState.SUSPECT, incarnation=suspect.incarnation)
            self._store(changed, known, now)
            self.suspicions[suspect.id] = suspicion
        self.broadcasts.put(replace(suspect, accusers=suspicion.accusers))

    def _end(self, update: Dead | Left, state: MemberState, now: float) -> None:
        known = self.table.get(update.id)
        if known is None or (update.incarnation, state) <= known.precedence:
            return
        self._store(replace(known, state=state, incarnation=update.incarnation), known, now)
        self.broadcasts.put(update)

    def _suspicion(self, accusers: Sequence[RawId], now: float) -> Suspicion:
        """Start a suspicion. A small cluster needs fewer confirmations."""
        min_s, max_s = self._timing.suspicion_bounds(self.size)
        return Suspicion(
            wanted=max(0, min(self._timing.confirmations, MAX_ACCUSERS - 1, self.size - 2)),
            min_s=min_s,
            max_s=max_s,
            accusers=accusers,
            now=now,
        )

    def _store(self, member: Member, before: Member | None, now: float) -> None:
        """Store a member's new state and record the change."""
        self.table.put(member, now)
        if self.suspicions.pop(member.id, None) or member.state is MemberState.SUSPECT:
            self._pending.suspicions.add(member.id)
        was_live = before is not None and before.state.live
        if not member.state.live:
            if was_live:
                self._pending.changes.append(MemberGone(member))
        elif before is None or not was_live:
            self._pending.changes.append(MemberJoined(member))
        elif (before.state, before.meta) != (member.state, member.meta):
            self._pending.changes.append(MemberUpdated(member, before))
