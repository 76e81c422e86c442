"""The events that a raft node handles, and the effects that it returns. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from eagle_node.cluster.lease_store import Candidate
from eagle_node.cluster.raft.log import Persist
from eagle_node.cluster.raft.messages import Message, Request, Response
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId


class Ticked(Struct, frozen=True):
    """Time has passed."""


class Received(Struct, frozen=True, kw_only=True):
    """A message of another node."""

    sender: NodeId
    message: Message


class MembersChanged(Struct, frozen=True, kw_only=True):
    """The members that gossip reports, including this node."""

    members: tuple[Candidate, ...]


class PeerLost(Struct, frozen=True, kw_only=True):
    """The other side closed the last connection with a node."""

    node: NodeId


class StopRequested(Struct, frozen=True):
    """This node is about to stop. It releases its leases and tries to transfer leadership."""


Event = Ticked | Received | MembersChanged | PeerLost | StopRequested | Request
"""A `Request` is this node's own; a `Response` answers it."""


class SendMessage(Struct, frozen=True, kw_only=True):
    """A message for another node; it may get lost."""

    target: NodeId
    address: Address | None
    """The target's address; None to use only an existing connection."""
    message: Message


class LogMessage(Struct, frozen=True, kw_only=True):
    """A line for the program's log."""

    text: str


Effect = Persist | SendMessage | Response | LogMessage


class Outbox:
    """Collects the effects of one event in order, and knows the addresses of the members.

    A message to the node itself is queued, not sent.
    """

    def __init__(self, me: NodeId) -> None:
        self.members: Mapping[NodeId, Candidate] = {}
        """The members that gossip last reported. This node may still be missing."""
        self._me = me
        self._effects: list[Effect] = []
        self._local: list[Message] = []

    def others(self) -> list[Candidate]:
        """Members that are alive, without this node."""
        return [each for node, each in self.members.items() if each.alive and node != self._me]

    def add(self, effect: Effect) -> None:
        """Append an effect."""
        self._effects.append(effect)

    def note(self, text: str) -> None:
        """Append a log line."""
        self.add(LogMessage(text=text))

    def send(self, target: NodeId, message: Message, address: Address | None = None) -> None:
        """Send a message to the address that gossip reports for ``target``.

        ``address`` is the fallback for an unknown node. Without any address only an existing
        connection is used.
        """
        if target == self._me:
            self._local.append(message)
            return
        known = self.members.get(target)
        where = known.address if known is not None else address
        self.add(SendMessage(target=target, address=where, message=message))

    def next_local(self) -> Message | None:
        """The oldest message of this node to itself; None: there is none."""
        return self._local.pop(0) if self._local else None

    def drain(self) -> Sequence[Effect]:
        """Return and clear the effects."""
        effects, self._effects = self._effects, []
        return effects

    def check(self) -> None:
        """Assert that nothing has been left."""
        assert not self._local
        assert not self._effects
