"""The events that a raft node handles, and the effects that it returns. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from msgspec import Struct

from eagle_node.cluster.fitness import MAX_GRACE_S
from eagle_node.cluster.lease_store import Candidate
from eagle_node.cluster.raft.messages import Message, PersistentState, Request, Response
from eagle_node.common.net import Address
from eagle_node.common.values import BoundedDict, NodeId

_MAX_GRACES = 10_000


class Ticked(Struct, frozen=True):
    """Time has passed."""


class Received(Struct, frozen=True):
    """A message has arrived from a node."""

    sender: NodeId
    message: Message


class MembersChanged(Struct, frozen=True):
    """Gossip has a new list of members, which replaces the former one."""

    members: tuple[Candidate, ...]
    """The live members that gossip reports, including this node."""


class PeerLost(Struct, frozen=True):
    """The other side closed the last connection with a node."""

    node: NodeId


class StopRequested(Struct, frozen=True):
    """This node is about to stop. It releases its leases and tries to transfer leadership."""


class SendMessage(Struct, frozen=True):
    """A message for another node; it may get lost."""

    target: NodeId
    address: Address | None
    """None to use only an existing connection."""
    message: Message


class LogMessage(Struct, frozen=True):
    """A line for the node's log. It is an effect, because the logic does no I/O."""

    text: str


Event = Ticked | Received | MembersChanged | PeerLost | StopRequested | Request
"""A `Request` is this node's own; a `Response` answers it."""
Effect = PersistentState | SendMessage | Response | LogMessage
"""A `PersistentState` must be on disk before any later effect is performed."""


class Outbox:
    """Collects the effects of one event in order, and knows the addresses of the members."""

    def __init__(self, node_id: NodeId) -> None:
        self.node_id = node_id
        self.members: Mapping[NodeId, Candidate] = {}
        """The live members. This node may still be missing."""
        self.grace_s = 0.0
        """This node's `Grace`."""
        self._graces: BoundedDict[NodeId, float] = BoundedDict(_MAX_GRACES)
        """Those of the members whose latest message had one."""
        self.effects: list[Effect] = []
        self.local: deque[Message] = deque()
        """Messages of this node to itself."""

    def others(self) -> list[NodeId]:
        """The live members without this node."""
        return [node for node in self.members if node != self.node_id]

    def grace_for(self, node: NodeId) -> float:
        """The seconds that are added to a timeout of ``node``; none if gossip has lost it."""
        if node not in self.members:
            return 0.0
        return max(self.grace_s, self._graces.get(node, 0.0))

    def note_grace(self, node: NodeId, grace_s: float) -> None:
        """Keep the grace that a member's message states."""
        if grace_s and node in self.members:
            self._graces[node] = min(grace_s, MAX_GRACE_S)
        else:
            self._graces.pop(node, None)

    def log(self, text: str) -> None:
        """Add a `LogMessage` to the effects."""
        self.effects.append(LogMessage(text))

    def send(self, target: NodeId, message: Message, address: Address | None = None) -> None:
        """Send a message to the address that gossip reports for ``target``, else to ``address``."""
        if target == self.node_id:
            self.local.append(message)
        else:
            known = self.members.get(target)
            self.effects.append(SendMessage(target, known.address if known else address, message))
