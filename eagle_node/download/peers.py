"""What all downloads from other nodes work with, and their questions to the trackers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Protocol

from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile
from eagle_node.common import clock
from eagle_node.common.errors import Unavailable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.threads import Signal
from eagle_node.common.values import Digest
from eagle_node.download.download import Download
from eagle_node.download.holders import TRACKER_S, HolderFinder
from eagle_node.download.nearest_zones import NearestZones
from eagle_node.download.own_node import OwnNode
from eagle_node.download.sources import Choice, Sources, Timeouts
from eagle_node.peer.client import SeederClient
from eagle_node.peer.protocol import Header, Root
from eagle_node.peer.receiver import Receiver
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import CredentialForwarding, Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import PeerAddress, PlanRequest

log = logging.getLogger(__name__)
PAUSE_S = 0.1
"""Minimum seconds between two changes of a plan, which are frequent at the start of a wave."""


class TorrentParents(Struct, frozen=True):
    """The parents of a torrent are those of ``choice``."""

    choice: Choice
    report: Callable[[PeerAddress, Unavailable], None]
    """Gives a parent up."""


class Torrents(Protocol):
    """The BitTorrent transport."""

    async def download(
        self,
        download: Download,
        file: BlobFile,
        header: Header,
        root: Root,
        credentials: Credentials,
        parents: TorrentParents,
    ) -> None:
        """Fill an empty file with the blob that the node of ``header`` has whole.

        ``root`` is that of the first segment.
        Raises `Unavailable` if the rest has to come otherwise, and the errors of the file.
        """


class Peers(Struct, frozen=True, kw_only=True):
    """This node's ways to other nodes."""

    own_node: OwnNode
    client: SeederClient
    receiver: Receiver
    tracker: TrackerClient
    holders: HolderFinder
    forwarding: CredentialForwarding
    authorizations: AuthorizationCache
    metrics: Metrics
    timeouts: Timeouts
    parallel_segments: int
    torrents: Torrents | None = None
    replicas_of: Callable[[BlobRef], Sequence[Address]] = lambda _: ()
    """The other nodes that should hold an imported blob."""
    nearest_zones: NearestZones | None = None
    known_size: Callable[[Digest], int | None] = lambda _: None
    """The size that a manifest has named for a blob."""

    @property
    def can_stream(self) -> bool:
        """Whether whole blobs can come without roots. BitTorrent needs them."""
        return self.receiver.can_stream and self.torrents is None

    def starts_without_plan(self, digest: Digest, seeder: PeerAddress) -> bool:
        """Whether ``seeder`` is in this zone and the tracker is not. Its line may be full."""
        own = self.own_node
        if own.zones() is None or not own.is_in_zone(seeder.node_id):
            return False
        return any(map(own.is_remote_tracker, self.tracker.order(digest)[:1]))

    def dialable(self, peers: Sequence[PeerAddress]) -> list[PeerAddress]:
        """Those of ``peers`` that are other nodes, at addresses where a node can be."""
        return list(filter(self.own_node.info().may_dial, peers))


class BlobRoles(Struct, frozen=True):
    """The `Roles` for ``blob``. Nodes that must not learn its name are left out."""

    peers: Peers
    blob: BlobRef

    def seeders(self) -> Sequence[Address]:
        """See `Roles.seeders`. An imported blob has none: its holders are called."""
        if self.peers.authorizations.imports.has(self.blob):
            return []
        return self.permitted(self.peers.own_node.owners(self._key, self.blob.registry))

    def fallback_seeders(self) -> Sequence[Address]:
        """See `Roles.fallback_seeders`."""
        return self.permitted(self.peers.own_node.fallback_seeders(self._key))

    def is_self(self, seeder: Address) -> bool:
        """See `Roles.is_self`."""
        return self.peers.own_node.is_self(seeder)

    def has_elections(self) -> bool:
        """See `Roles.has_elections`."""
        return self.peers.own_node.has_elections

    def expects_plan(self) -> bool:
        """See `Roles.expects_plan`."""
        return self.peers.tracker.expects_plan(self.blob.digest)

    def permitted(self, nodes: Sequence[Address]) -> list[Address]:
        """Those of ``nodes`` that may see the blob's name."""
        return [each for each in nodes if self.peers.forwarding.may_see_name(each, self.blob)]

    @property
    def _key(self) -> str:
        return self.blob.owner_key or self.blob.digest


async def follow_plan(
    peers: Peers, file: BlobFile, sources: Sources, choice: Choice, changed: Signal
) -> None:
    """Tell ``choice`` the plan and each change of it, and fire ``changed``; until cancelled.

    Each request has the complaints of ``sources``. All but the first are long polls.
    """
    own = peers.own_node
    revision = ""

    def segments_done() -> int:
        return sum(1 for _ in file.layout.indexes_within(file.window.seen()))

    while True:
        stalled, unreachable = sources.complaints(clock.now())
        request = PlanRequest(
            node=own.info(),
            digest=file.digest,
            size=file.size,
            stalled=stalled,
            unreachable=unreachable,
            seeder=choice.latest_node_id,
            known_revision=revision,
        )
        try:
            plan = await peers.tracker.plan(request, segments_done=segments_done)
        except Unavailable as error:
            if not choice.has_plan:
                log.warning("tracker gave no peers for %s: %s", file.digest, error)
                choice.note_plan(())
                changed.notify()
            await asyncio.sleep(TRACKER_S)
            continue
        if plan.revision != revision and plan.stripes:
            parents = sorted({str(each[0].address) for each in plan.stripes if each})
            log.debug("%s: parents: %s", file.digest, ", ".join(parents) or "nobody")
        revision = plan.revision
        choice.note_plan(plan.stripes, plan.batch_size)
        changed.notify()
        await asyncio.sleep(PAUSE_S)
