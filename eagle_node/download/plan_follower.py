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
"""Of a seeder that no tracker has named."""
_REPLAN_S = 0.5
"""Until the trackers are asked again when none answers."""
_REPLAN_PAUSE_S = 0.1
"""Between two changes of a plan, at the least: a wave that forms changes it often."""


class PlanFollower:
    """The planned parents of one download's stripes, and which of them have failed."""

    def __init__(self, context: DownloadContext) -> None:
        self._context = context
        self.known = asyncio.Event()
        """Set once there is somebody to download from."""
        self.seeder = ""
        """The id of the seeder that sends the metainfo."""
        self._revision = ""
        self._stripes: Sequence[Sequence[PeerAddress]] = ((),)
        """By stripe: the parent, then fallbacks."""
        self._failed: dict[NodeId, float] = {}
        """Parents that stalled, and when."""
        self._gone: dict[NodeId, float] = {}
        """Parents that were unreachable, and when."""

    @property
    def stripes(self) -> int:
        """How many parents share the segments."""
        return len(self._stripes)

    def planned(self, index: int) -> Sequence[PeerAddress]:
        """The parent of a stripe, or of a segment, then its fallbacks."""
        return self._stripes[index % len(self._stripes)]

    def mark_failed(self, parent: PeerAddress, *, gone: bool) -> None:
        """Have the trackers know for `COMPLAINT_TTL_S` that a parent has failed.

        One that is gone leaves the plan: no tracker may be there to name another.
        """
        if gone:
            self._stripes = [[p for p in peers if p != parent] for peers in self._stripes]
        if parent.node_id != UNKNOWN_NODE:
            (self._gone if gone else self._failed)[parent.node_id] = self._context.clock()
            if gone:
                self._context.tracker.report_unreachable(parent.node_id)

    async def request(self, partial_blob: PartialBlob, *, parent_failed: bool) -> None:
        """Ask for a plan; where no tracker answers, a parent that failed gives way to the next."""
        try:
            self._apply(partial_blob, await self._context.tracker.plan(self._request(partial_blob)))
        except Unavailable as error:
            log.warning("tracker gave no peers for %s: %s", partial_blob.digest, error)
            if parent_failed:
                self._stripes = [(*peers[1:], *peers[:1]) for peers in self._stripes]

    async def changes(self, partial_blob: PartialBlob) -> AsyncIterator[None]:
        """Take over what a tracker changes in the plan; yields after each change."""
        while True:
            before = self._revision
            try:
                plan = await self._context.tracker.plan(
                    self._request(partial_blob, after=before), done=lambda: len(partial_blob.have)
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
        """Segments that are started from here on have the plan's parents."""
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
        return PlanRequest(
            node=self._context.own_node.info(),
            digest=partial_blob.digest,
            size=partial_blob.layout.size,
            stalled=tuple(
                each for each, when in self._failed.items() if now - when < COMPLAINT_TTL_S
            ),
            unreachable=tuple(
                UnreachablePeer(node_id=each, ago_s=now - when)
                for each, when in self._gone.items()
                if now - when < COMPLAINT_TTL_S
            ),
            segments_done=len(partial_blob.have),
            ranges_only=not partial_blob.all_requested,
            seeder=self.seeder,
            known_revision=after,
        )
