"""Chooses the node that is asked for a blob's roots, and its replacement when it fails.

The order is: the seeders that rank before this node; nodes that have the whole blob; a seeder that
is being elected; two other members, the same for all nodes, so that one goes to the origin for all.
A seeder that lacks the blob refers to its holders at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from itertools import takewhile
from typing import Protocol

from msgspec import Struct

from eagle_node.common import patience
from eagle_node.common.dial import is_peer
from eagle_node.common.errors import EagleError, Unavailable, Unreachable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import Digest
from eagle_node.download.download import Download
from eagle_node.download.own_node import OwnNode
from eagle_node.download.plan import PlanFollower
from eagle_node.peer.client import SeederClient
from eagle_node.peer.protocol import Header, Root
from eagle_node.peer.receiver import Receiver
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import CredentialForwarding, Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Holder, NodeInfo, PeerAddress

log = logging.getLogger(__name__)
ELECTION_S = 8.0
"""How long a download waits for a new seeder. An election takes 3 s, and 6 s without a leader."""
MAX_HOLDERS = 3
"""Holders that are tried for one purpose."""
_LOOKUP_S = 0.5
"""Time for a tracker to name holders. A cold blob waits for it."""
_LATE_LOOKUP_S = 5.0
"""The same while this node is late."""
_RETRY_S = 1.0
"""During an election the unreachable seeders are asked again at this interval."""
_POLL_S = 0.1


class NotShared(Unavailable):
    """No other node can be asked for this blob. That is no failure."""


class Torrents(Protocol):
    """The BitTorrent transport."""

    async def download(
        self,
        download: Download,
        header: Header,
        root: Root,
        credentials: Credentials,
        plan: PlanFollower,
    ) -> None:
        """Fill an empty file with the blob that the node of ``header`` has whole.

        ``root`` is that of the first segment.
        Raises `Unavailable` if the rest has to come otherwise, and the errors of the file.
        """


class Peers(Struct, frozen=True, kw_only=True):
    """What all downloads from other nodes work with."""

    own_node: OwnNode
    client: SeederClient
    receiver: Receiver
    tracker: TrackerClient
    forwarding: CredentialForwarding
    authorizations: AuthorizationCache
    metrics: Metrics
    window: int
    """``--parallel-segments``."""
    torrents: Torrents | None = None
    election_s: float = ELECTION_S

    @property
    def can_stream(self) -> bool:
        """Whether whole blobs can come without roots. BitTorrent needs them."""
        return self.receiver.can_stream and self.torrents is None

    def owners(self, blob: BlobRef) -> list[Address]:
        """All seeders that may fetch ``blob`` for this node, in the order to ask them."""
        owners = self.own_node.owners(blob.owner_key or blob.digest)
        return [each for each in owners if self.forwarding.may_see_name(each, blob)]

    def fallback_seeders(self, blob: BlobRef) -> list[Address]:
        """The members that may fetch ``blob`` for this node if no seeder does, in order."""
        members = self.own_node.fallback_seeders(blob.owner_key or blob.digest)
        return [each for each in members if self.forwarding.may_see_name(each, blob)]

    def dialable(self, peers: Sequence[PeerAddress]) -> list[PeerAddress]:
        """Those of ``peers`` that are other nodes, at addresses where a node can be."""
        own = self.own_node
        return [p for p in peers if p.node_id != own.node_id and is_peer(p.host, own.host)]


async def find_holders(tracker: TrackerClient, digest: Digest, near: NodeInfo) -> list[Holder]:
    """The other nodes that have a blob or a part of it, the nearest first; none at a failure."""
    try:
        async with patience.timeout(_LOOKUP_S, unless=patience.is_late, max_s=_LATE_LOOKUP_S):
            holders = await tracker.holders(digest, near)
    except (Unavailable, TimeoutError) as error:
        log.debug("%s: its holders are unknown: %s", digest, error)
        return []
    return [each for each in holders if each.peer.node_id != near.node_id]


class RootSource(Struct, frozen=True):
    """A node that is asked for roots."""

    address: Address
    is_holder: bool = False
    """It is not asked as a seeder, so it fetches nothing."""

    def __str__(self) -> str:
        return f"{'node' if self.is_holder else 'seeder'} {self.address}"


class _Election(Struct, frozen=True):
    """The wait for a new seeder."""

    until: float
    received: int
    """The download's bytes at its start. Only more bytes begin a new wait: an answer does not."""


class Seeders:
    """The order of the nodes that one download asks."""

    def __init__(self, peers: Peers, download: Download) -> None:
        self._peers = peers
        self._download = download
        self._blob = download.request.blob
        self._failed: dict[RootSource, EagleError] = {}
        """The latest last."""
        self._holders: list[RootSource] | None = None
        """None until a seeder has referred to them, or a tracker was asked."""
        self._election: _Election | None = None
        self._fallbacks: list[Address] | None = None
        """None until all seeders have failed."""

    @property
    def accepts_referral(self) -> bool:
        """Whether no holder was tried yet."""
        return self._holders is None

    @property
    def has_own_turn(self) -> bool:
        """Whether this node is a seeder, to which others turn after those that it has asked."""
        return any(map(self._peers.own_node.is_self, self._owners()))

    def has_role(self, source: RootSource) -> bool:
        """Whether a node that is asked as a seeder still is one."""
        return source.is_holder or source.address in self._owners()

    def refer(self, holders: Sequence[PeerAddress]) -> None:
        """Ask these nodes next."""
        addresses = (each.address for each in self._peers.dialable(holders))
        named = [
            each for each in addresses if self._peers.forwarding.may_see_name(each, self._blob)
        ]
        self._holders = [RootSource(each, is_holder=True) for each in named[:MAX_HOLDERS]]

    def failed(self, source: RootSource, error: EagleError) -> None:
        """Do not ask ``source`` again, unless it was unreachable and nobody else is left."""
        self._failed.pop(source, None)
        self._failed[source] = error

    async def next(self, *, may_use_holders: bool) -> RootSource:
        """The node to ask. Raises `Unavailable` if none is left, `NotShared` if there was none."""
        retry_at = monotonic() + _RETRY_S
        while True:
            owners = self._owners()
            before = list(takewhile(lambda each: not self._peers.own_node.is_self(each), owners))
            seeders = [RootSource(each) for each in self._peers.client.health.live_first(before)]
            holders = (self._holders or []) if may_use_holders else []
            for source in (*holders, *seeders):
                if source not in self._failed:
                    return source
            if may_use_holders and self._holders is None:
                await self._look_up_holders()
                continue
            if not self._awaits_election():
                self._turn_to_fallbacks()
                continue
            if monotonic() >= retry_at and (retried := self._to_retry(seeders)):
                return retried
            await asyncio.sleep(_POLL_S)

    async def _look_up_holders(self) -> None:
        peers = self._peers
        found = await find_holders(peers.tracker, self._blob.digest, peers.own_node.info())
        asked = {each.address for each in self._failed}
        whole = [each.peer for each in found if each.segments is None]
        self.refer([each for each in whole if each.address not in asked])

    def _owners(self) -> list[Address]:
        return [*self._peers.owners(self._blob), *(self._fallbacks or ())]

    def _last_error(self) -> EagleError | None:
        failures = reversed(self._failed.items())
        return next((error for source, error in failures if not source.is_holder), None)

    def _awaits_election(self) -> bool:
        """Whether a new seeder is worth waiting for."""
        if self.has_own_turn or self._fallbacks is not None:
            return False
        if not (isinstance(self._last_error(), Unreachable) and self._peers.own_node.has_elections):
            return False
        received = self._download.received
        if self._election is None or self._election.received != received:
            self._election = _Election(monotonic() + self._peers.election_s, received)
        return monotonic() < self._election.until

    def _turn_to_fallbacks(self) -> None:
        """Raises if they were asked already, or if it is this node's turn."""
        error = self._last_error()
        if error is None:
            raise NotShared(
                "this node is its seeder" if self.has_own_turn else "no seeder is known"
            )
        if self.has_own_turn or self._fallbacks is not None:
            raise Unavailable(
                f"{error}; no new seeder was elected" if self._election else str(error)
            )
        self._fallbacks = self._peers.fallback_seeders(self._blob)

    def _to_retry(self, seeders: Sequence[RootSource]) -> RootSource | None:
        """The seeder that has been unreachable longest. It may have restarted."""
        unreachable = (
            each for each, error in self._failed.items() if isinstance(error, Unreachable)
        )
        source = next((each for each in unreachable if each in seeders), None)
        if source is not None:
            del self._failed[source]
        return source
