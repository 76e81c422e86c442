"""The addresses of a few members, on disk: a node finds them when its join targets are gone.

A node saves its successors on the ring of node ids (as in Chord). So the files of all nodes connect
the cluster, and one member's change rewrites only a few of them. Dead members count, because they
may only be cut off. A member that has left does not: it dials the others when it returns.

This needs a cluster key. Without one, an address that has passed to a node of another cluster
would merge both clusters.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from pathlib import Path

import msgspec

from eagle_node.cluster.swim.messages import Member, MemberState
from eagle_node.cluster.swim.service import JoinFailure
from eagle_node.common import json
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import Finding, Overloaded, warning
from eagle_node.common.files import set_aside, write_atomically
from eagle_node.common.net import Address, parse_address
from eagle_node.common.threads import Signal, start_thread
from eagle_node.config.values import JoinTarget

log = logging.getLogger(__name__)
_SUCCESSORS = 4
"""So many live members are saved, and so many dead ones. Each costs a push-pull at the start."""
REJOIN_OR_REMOVE = (
    "on each host that has missed a rotation: eagle-node join --force ADDRESS TOKEN; for a host "
    "that is gone for good: eagle-node remove NAME"
)
"""The remedy if former members reject this node."""


class _Content(msgspec.Struct, frozen=True):
    join: frozenset[str]
    members: frozenset[str]


def successors(own: Member, members: Collection[Member]) -> frozenset[Address]:
    """The addresses of the next live members after ``own``, and of the next dead ones."""

    def position(member: Member) -> tuple[bool, bytes]:
        return member.id < own.id, member.id

    others = [each for each in members if each.address != own.address]
    live = (each for each in others if each.state.live)
    dead = (each for each in others if each.state is MemberState.DEAD)
    return frozenset(
        member.address
        for group in (live, dead)
        for member in heapq.nsmallest(_SUCCESSORS, group, key=position)
    )


class SavedMembers:
    """The file at ``path``. Call `load`, and then run `run` as a task. Disk errors are logged.

    A file counts only if it was written with one of the targets in ``join``. An operator who
    replaces all of them moves the node to another cluster.
    """

    def __init__(self, path: Path, join: Iterable[JoinTarget]) -> None:
        self._path = path
        self._join = frozenset(map(str, join))
        self._unheard: frozenset[Address] = frozenset()
        """Addresses from the file, of which gossip has said nothing yet."""
        self._successors: frozenset[Address] | None = None
        """None until the first `update`, unless the file says that all others have left."""
        self._changed = Signal()
        self._write_error = ""

    @property
    def addresses(self) -> frozenset[Address]:
        """Where to look for the cluster, beside the join targets."""
        return self._unheard.union(self._successors or ())

    @property
    def have_all_left(self) -> bool:
        """Whether this node has known other members, and each of them has left."""
        return self._successors is not None and not self.addresses

    def problems(self) -> Iterator[Finding]:
        """A warning while the latest write has failed."""
        if self._write_error:
            text = f"the members are not saved for the next start: {self._write_error}"
            remedy = "make room on that disk, or repair it; the node retries"
            yield warning("cluster", text, remedy)

    def why_alone(self, failures: Mapping[Address, JoinFailure]) -> list[Finding]:
        """For a node that is alone: a warning if a saved member rejects it, or was never heard."""
        failed = self._rejecting(failures) or self._unheard & failures.keys()
        if (address := min(failed, key=str, default=None)) is None:
            return []
        why = failures[address]
        text = f"this node is alone: no saved member answers, such as {address} ({why.reason})"
        remedy = f"{why.remedy}; if it is the only host now, delete {self._path} and restart it"
        return [warning("cluster", text, remedy)]

    def why_split(self, failures: Mapping[Address, JoinFailure]) -> list[Finding]:
        """For a node that is not alone: a warning if it `is_rejected`.

        Hosts that have missed the same rotation form a cluster that looks healthy. Neither side
        knows which of them that is.
        """
        if not self.is_rejected(failures):
            return []
        address = min(self._rejecting(failures), key=str)
        reason = failures[address].reason
        text = f"the cluster is split: former members such as {address} are outside it ({reason})"
        return [warning("cluster", text, REJOIN_OR_REMOVE)]

    def is_rejected(self, failures: Mapping[Address, JoinFailure]) -> bool:
        """Whether several saved members reject this node, as after a missed rotation.

        One alone proves nothing: it may be the one that has missed it.
        """
        return len(self._rejecting(failures)) > 1

    def _rejecting(self, failures: Mapping[Address, JoinFailure]) -> set[Address]:
        return {each for each in self.addresses & failures.keys() if failures[each].is_foreign}

    async def load(self, own_host: str) -> None:
        """Read the file, and keep the addresses that a node at ``own_host`` may dial.

        After a move, the unheard ones of before count too. Nodes that start before their network
        meet at provisional addresses, and save only those.
        """
        self._successors = None
        try:
            join, found = await start_thread(self._read)
        except (OSError, Overloaded) as error:
            log.warning("cannot read the saved members: %s; only --join finds the cluster", error)
            return
        if join & self._join:
            known = self._unheard | found
            self._unheard = frozenset(each for each in known if is_peer(each.host, own_host))
            if join == self._join and not known:
                self._successors = frozenset()

    def update(
        self, own: Member, members: Collection[Member], removed: Set[str] = frozenset()
    ) -> None:
        """Follow a change of ``members``, which include the departed ones.

        A dead member whose id is in ``removed`` counts as one that has left.
        """
        if self._unheard:
            self._unheard -= {each.address for each in members}
        staying = [each for each in members if each.state.live or each.node_id not in removed]
        self._successors = successors(own, staying)
        self._changed.notify()

    def retry_save(self) -> None:
        """Have a write that has failed repeated."""
        if self._write_error:
            self._changed.notify()

    async def run(self) -> None:
        """Write each change until cancelled."""
        written = None
        async for _ in self._changed.changes():
            wanted = self._successors or self._unheard  # an empty file says that all have left
            if self._successors is None or (wanted == written and not self._write_error):
                continue
            try:
                await start_thread(self._write, wanted)
            except (OSError, Overloaded) as error:
                if not self._write_error:
                    log.warning("cannot save the members: %s; a restart may need --join", error)
                self._write_error = str(error)
            else:
                written = wanted
                self._write_error = ""

    def _read(self) -> tuple[frozenset[str], set[Address]]:
        """The file's join targets and members."""
        try:
            content = json.decode(self._path.read_bytes(), _Content)
            return content.join, set(map(parse_address, content.members))
        except FileNotFoundError:
            return frozenset(), set()
        except ValueError:
            set_aside(self._path, "it holds no list of addresses")
            return frozenset(), set()

    def _write(self, addresses: Iterable[Address]) -> None:
        content = _Content(join=self._join, members=frozenset(map(str, addresses)))
        encoded = msgspec.json.encode(content, order="deterministic")
        write_atomically(self._path, encoded, mode=0o600, is_durable=True)
