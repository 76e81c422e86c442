"""Asks the trackers which nodes have a blob, before a seeder turns to the origin."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import dropwhile

from msgspec import Struct

from eagle_node.common import clock
from eagle_node.common.errors import Unavailable
from eagle_node.common.tasks import SingleFlight
from eagle_node.common.values import Digest, NodeId
from eagle_node.download.own_node import OwnNode
from eagle_node.download.sources import FIRST_PLAN_S
from eagle_node.peer.health import SILENCE_S
from eagle_node.registry.names import BlobRef
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Holder, NodeInfo, PeerAddress

log = logging.getLogger(__name__)
TRACKER_S = FIRST_PLAN_S / 2
"""Time for a tracker to name holders, for which a cold blob waits. It is also the pause between
two requests for a plan while no tracker answers."""


async def find_holders(tracker: TrackerClient, digest: Digest, near: NodeInfo) -> list[Holder]:
    """The other nodes that have a blob or a part of it, the nearest first; none at a failure.

    The next tracker is asked if the first is silent, or if it is new and knows no whole copy.
    """
    order = tracker.order(digest)
    is_first_new = len(order) > 1 and tracker.is_new(order[0])
    found: list[Holder] = []
    for skipped in ((), order[:1]):
        try:
            async with clock.timeout(TRACKER_S, unless=clock.is_overloaded, max_s=SILENCE_S):
                found = list(await tracker.holders(digest, near, skipped)) or found
            if not is_first_new or any(each.segments is None for each in found):
                break
        except TimeoutError:
            log.debug("%s: a tracker has not named its holders in time", digest)
        except Unavailable as error:
            log.debug("%s: its holders are unknown: %s", digest, error)
            break
    return found


class _LookUp(Struct, frozen=True):
    """The holders that a tracker has named for the node ``near``."""

    near: NodeId
    holders: list[PeerAddress]


class HolderFinder:
    """Finds holders for this node's downloads and prefetches, and for the nodes that call it.

    Its methods raise nothing: without a tracker, they find none.
    """

    def __init__(self, tracker: TrackerClient, own: OwnNode) -> None:
        self._tracker = tracker
        self._own = own
        self._look_ups = SingleFlight[tuple[Digest, str], _LookUp]("look-up of holders")

    async def of_any_part(self, digest: Digest, near: NodeInfo) -> list[Holder]:
        """As `find_holders`, and without this node."""
        found = await find_holders(self._tracker, digest, near)
        may_dial = self._own.info().may_dial
        return [each for each in found if may_dial(each.peer)]

    async def of_whole(self, digest: Digest, near: NodeInfo) -> list[PeerAddress]:
        """The nodes that have all of a blob, the nearest first."""
        return _whole(await self.of_any_part(digest, near))

    async def to_call(self, blob: BlobRef, near: NodeInfo) -> list[PeerAddress]:
        """The nodes that may answer a call for all of ``blob``: first those that have it all.

        In a wave, all who ask at once learn from one look-up that the blob is cold. If it has
        holders, each node needs a look-up of its own, which names the nearest.
        """

        async def look_up() -> _LookUp:
            found = await self.of_any_part(blob.digest, near)
            return _LookUp(near.node_id, _whole(found) + self._former_seeders(blob, found))

        first = await self._look_ups.run((blob.digest, near.group), look_up)
        if first.near == near.node_id or not first.holders:
            return first.holders
        return (await look_up()).holders

    async def has_holder_in_zone(self, blob: BlobRef) -> bool:
        """Whether one of the nodes `to_call` is in this node's zone."""
        holders = await self.to_call(blob, self._own.info())
        return any(self._own.is_in_zone(each.node_id) for each in holders)

    def _former_seeders(self, blob: BlobRef, found: Sequence[Holder]) -> list[PeerAddress]:
        """The seeders that have a part of ``blob``, and rank after this node.

        Such a seeder may have begun to fetch the blob before this node was elected. If it has not,
        it refuses a call at once.
        """
        own = self._own
        parts = {each.peer.address: each.peer for each in found if each.segments is not None}
        if not (parts and own.has_elections):
            return []
        seeders = own.owners(blob.owner_key or blob.digest, blob.registry)
        later = dropwhile(lambda each: not own.is_self(each), seeders)
        return [parts[each] for each in later if each in parts]


def _whole(found: Sequence[Holder]) -> list[PeerAddress]:
    return [each.peer for each in found if each.segments is None]
