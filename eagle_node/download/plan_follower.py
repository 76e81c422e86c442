"""Gets a download's plan from the trackers, and follows its changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence

from eagle_node.cache.partial_blob import PartialBlob
from eagle_node.common.errors import Unavailable
from eagle_node.common.values import NodeId
from eagle_node.download.context import DownloadContext
from eagle_node.tracker.messages import PeerAddress, Plan, PlanRequest, UnreachablePeer
from eagle_node.tracker.nodes import COMPLAINT_TTL_S

log = logging.getLogger(__name__)

UNKNOWN_NODE = NodeId("")
"""The id of a seeder that no tracker has named."""
_REPLAN_S = 0.5
"""Seconds between attempts while no tracker answers."""
_REPLAN_PAUSE_S = 0.1
"""Minimum seconds between two changes of a plan, which are frequent at the start of a wave."""


class PlanFollower:
    """The planned parents of one download's stripes, and which of them have failed."""

    def __init__(self, context: DownloadContext) -> None:
        self._context = context
        self.known = asyncio.Event()
        """Set once a parent is known."""
        self.seeder = ""
        """The id of the seeder that sends the metainfo."""
        self._revision = ""
        self._stripes: Sequence[Sequence[PeerAddress]] = ((),)
        """By stripe: the parent, then fallbacks."""
        self._stalled: dict[NodeId, float] = {}
        """Parents that stalled, and when."""
        self._unreachable: dict[NodeId, float] = {}
        """Parents that were unreachable, and when."""

    @property
    def stripes(self) -> int:
        """How many parents share the segments."""
        return len(self._stripes)

    def planned(self, index: int) -> Sequence[PeerAddress]:
        """The parent of a stripe, or of a segment, then its fallbacks."""
        return self._stripes[index % len(self._stripes)]

    def mark_failed(self, parent: PeerAddress, *, is_unreachable: bool) -> None:
        """Report a failed parent in all plan requests within `COMPLAINT_TTL_S`.

        An unreachable one leaves the plan at once, because the trackers may be down too.
        """
        if is_unreachable:
            self._stripes = [[p for p in peers if p != parent] for peers in self._stripes]
        if parent.node_id != UNKNOWN_NODE:
            failed = self._unreachable if is_unreachable else self._stalled
            failed[parent.node_id] = self._context.clock()
            if is_unreachable:
                self._context.tracker.report_unreachable(parent.node_id)

    async def request(self, partial_blob: PartialBlob, *, parent_failed: bool) -> None:
        """Ask for a plan. If no tracker answers, the next peer replaces a failed parent."""
        try:
            self._apply(partial_blob, await self._context.tracker.plan(self._request(partial_blob)))
        except Unavailable as error:
            log.warning("tracker gave no peers for %s: %s", partial_blob.digest, error)
            if parent_failed:
                self._stripes = [(*peers[1:], *peers[:1]) for peers in self._stripes]

    async def changes(self, partial_blob: PartialBlob) -> AsyncIterator[None]:
        """Apply the tracker's changes of the plan, and yield after each."""
        while True:
            before = self._revision
            try:
                plan = await self._context.tracker.plan(
                    self._request(partial_blob, after=before), segments=partial_blob.have
                )
            except Unavailable:
                await asyncio.sleep(_REPLAN_S)
                continue
            if plan.revision != before:
                self._apply(partial_blob, plan)
                yield
            await asyncio.sleep(_REPLAN_PAUSE_S)

    def use_seeder(self, seeder: PeerAddress) -> None:
        """Without a plan the seeder is the only parent."""
        self._stripes = ((seeder,),)
        self.known.set()

    def _apply(self, partial_blob: PartialBlob, plan: Plan) -> None:
        """Use a plan for the segments that start from now on."""
        own = self._context.own_node.node_id
        if plan.stripes:
            self._stripes = [[p for p in peers if p.node_id != own] for peers in plan.stripes]
        self._revision = plan.revision
        if any(self._stripes):
            self.known.set()
        parents = {f"{peers[0].host}:{peers[0].port}" for peers in self._stripes if peers}
        named = ", ".join(sorted(parents)) or "nobody"
        log.debug("%s: parents: %s", partial_blob.digest, named)

    def _request(self, partial_blob: PartialBlob, *, after: str = "") -> PlanRequest:
        now = self._context.clock()
        oldest = now - COMPLAINT_TTL_S
        return PlanRequest(
            node=self._context.own_node.info(),
            digest=partial_blob.digest,
            size=partial_blob.layout.size,
            stalled=tuple(each for each, when in self._stalled.items() if when > oldest),
            unreachable=tuple(
                UnreachablePeer(node_id=each, ago_s=now - when)
                for each, when in self._unreachable.items()
                if when > oldest
            ),
            segments_done=len(partial_blob.have),
            ranges_only=not partial_blob.all_requested,
            seeder=self.seeder,
            known_revision=after,
        )
