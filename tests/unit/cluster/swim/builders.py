"""Drives one `SwimNode` without a network."""

from __future__ import annotations

import random
from collections.abc import Sequence

from eagle_node.cluster.swim.members import Change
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
    Contact,
    Effect,
    Notify,
    PacketArrived,
    PushPullArrived,
    SendDatagram,
    SwimNode,
    TimerExpired,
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


def someone(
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


class Bench:
    """One node, its clock, and its recorded effects."""

    def __init__(self, members: int = 0, *, timings: SwimTiming | None = None) -> None:
        self.now = 100.0
        self.machine = SwimNode(
            someone(0),
            timings=timings or SwimTiming(),
            rng=random.Random(1),
            instance=7,
            now=self.now,
        )
        self.sent: list[tuple[float, SendDatagram]] = []
        self.changes: list[Change] = []
        self.contacts: list[Address] = []
        others = tuple(someone(number) for number in range(1, members + 1))
        if others:
            self.perform(
                self.machine.handle(PushPullArrived(PushPull(node_id(1), 8, others), None), 100.0)
            )
            self.changes.clear()

    def perform(self, effects: Sequence[Effect]) -> None:
        """Record the effects."""
        self.machine.check()
        for effect in effects:
            match effect:
                case SendDatagram():
                    self.sent.append((self.now, effect))
                case Notify(change):
                    self.changes.append(change)
                case Contact(where):
                    self.contacts.append(where)

    def apply_update(self, sender: int, *updates: Update, message: Message | None = None) -> None:
        """A packet from the ``sender``-th node arrives."""
        packet = Packet(node_id(sender), message, updates)
        self.perform(self.machine.handle(PacketArrived(packet, address(sender)), self.now))

    def exchange(self, sender: int, *members: Member) -> None:
        """A push-pull with the ``sender``-th node."""
        told = PushPull(node_id(sender), 8, members)
        self.perform(self.machine.handle(PushPullArrived(told, None), self.now))

    def run(self, seconds: float) -> None:
        """Let time pass, without a stall."""
        end = self.now + seconds
        while self.machine.due <= end:
            self.now = max(self.now, self.machine.due)
            self.perform(self.machine.handle(TimerExpired(), self.now))
        self.now = end

    def stall(self, seconds: float) -> None:
        """Advance the clock while the process is stalled."""
        self.now += seconds
        self.perform(self.machine.handle(TimerExpired(), self.now))

    def messages(self, kind: type[Message], since: float = 0.0) -> list[tuple[float, SendDatagram]]:
        """The sent messages of one kind."""
        return [
            (at, send)
            for at, send in self.sent
            if isinstance(send.packet.message, kind) and at >= since
        ]

    def state(self, number: int) -> MemberState:
        """The state of node ``number`` in the member list."""
        return self.machine.members()[node_id(number)].state

    def updates(self) -> list[Update]:
        """All updates that were sent, in order."""
        return [update for _, send in self.sent for update in send.packet.updates]


def alive(number: int, incarnation: int = 1, zone: str = "") -> Alive:
    """An alive update about node ``number``."""
    return Alive(someone(number, incarnation=incarnation, zone=zone))
