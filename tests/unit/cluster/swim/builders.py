"""Drives one `SwimNode` without a network."""

from __future__ import annotations

import random
from collections.abc import Sequence

from eagle_node.cluster.swim.members import Change, MemberGone, MemberJoined, MemberUpdated
from eagle_node.cluster.swim.messages import (
    Alive,
    Member,
    MemberState,
    Message,
    NodeMetadata,
    Packet,
    PushPull,
    RawId,
    Update,
)
from eagle_node.cluster.swim.node import (
    Effect,
    SendDatagram,
    StartPushPull,
    SwimNode,
)
from eagle_node.cluster.swim.timing import SwimTiming
from eagle_node.common.net import Address

OWN = RawId(bytes(16))


def node_id(number: int) -> RawId:
    """The id of node ``number``. Node 0 is the one under test."""
    return RawId(number.to_bytes(16))


def address(number: int) -> Address:
    """The address of node ``number``."""
    return Address(f"10.0.0.{number + 1}", 7946)


def make_member(
    number: int, *, incarnation: int = 1, state: MemberState = MemberState.ALIVE, zone: str = ""
) -> Member:
    """The ``number``-th node."""
    return Member(
        id=node_id(number),
        address=address(number),
        incarnation=incarnation,
        state=state,
        meta=NodeMetadata(zone=zone),
    )


class Driver:
    """One node, its clock, and its recorded effects."""

    def __init__(self, members: int = 0, *, timing: SwimTiming | None = None) -> None:
        self.now = 100.0
        self.swim = SwimNode(
            make_member(0),
            timing=timing or SwimTiming(),
            rng=random.Random(1),
            instance=7,
            now=self.now,
        )
        self.sent: list[tuple[float, SendDatagram]] = []
        self.changes: list[Change] = []
        self.dialled: list[Address] = []
        others = tuple(make_member(number) for number in range(1, members + 1))
        if others:
            self.perform(self.swim.merge(PushPull(node_id(1), 8, others), None, 100.0))
            self.changes.clear()

    def perform(self, effects: Sequence[Effect]) -> None:
        """Record the effects."""
        self.swim.check()
        for effect in effects:
            match effect:
                case SendDatagram():
                    self.sent.append((self.now, effect))
                case MemberJoined() | MemberUpdated() | MemberGone():
                    self.changes.append(effect)
                case StartPushPull(where):
                    self.dialled.append(where)

    def apply_update(self, sender: int, *updates: Update, message: Message | None = None) -> None:
        """A packet from the ``sender``-th node arrives."""
        packet = Packet(node_id(sender), message, updates)
        self.perform(self.swim.receive(packet, address(sender), self.now))

    def push_pull(self, sender: int, *members: Member) -> None:
        """A push-pull with the ``sender``-th node."""
        reported = PushPull(node_id(sender), 8, members)
        self.perform(self.swim.merge(reported, None, self.now))

    def run(self, seconds: float) -> None:
        """Let time pass, without a stall."""
        end = self.now + seconds
        while self.swim.due <= end:
            self.now = max(self.now, self.swim.due)
            self.perform(self.swim.tick(self.now))
        self.now = end

    def stall(self, seconds: float) -> None:
        """Advance the clock while the process is stalled."""
        self.now += seconds
        self.perform(self.swim.tick(self.now))

    def messages(self, kind: type[Message], since: float = 0.0) -> list[tuple[float, SendDatagram]]:
        """The sent messages of one kind."""
        return [
            (at, send)
            for at, send in self.sent
            if isinstance(send.packet.message, kind) and at >= since
        ]

    def state(self, number: int) -> MemberState:
        """The state of node ``number`` in the member list."""
        return self.swim.members()[node_id(number)].state

    def updates(self) -> list[Update]:
        """All updates that were sent, in order."""
        return [update for _, send in self.sent for update in send.packet.updates]


def alive(number: int, incarnation: int = 1, zone: str = "") -> Alive:
    """An alive update about node ``number``."""
    return Alive(make_member(number, incarnation=incarnation, zone=zone))
