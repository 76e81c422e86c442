"""Gets a download's plan from the trackers, follows its changes, and reports failed parents."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from eagle_node.cache.blob_file import BlobFile
from eagle_node.common import patience
from eagle_node.common.errors import Unavailable
from eagle_node.common.tasks import background, monotonic
from eagle_node.common.values import NodeId
from eagle_node.download.own_node import OwnNode
from eagle_node.peer.health import SILENCE_S
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import PeerAddress, Plan, PlanRequest, UnreachablePeer
from eagle_node.tracker.nodes import COMPLAINT_TTL_S

log = logging.getLogger(__name__)
FIRST_PLAN_S = 1.0
"""How long the first plan may take. Then the seeder is the parent. A tracker that is alive gets
`SILENCE_S`: its link may be full, and more children would make the seeder's link fuller."""
_RETRY_S = 0.5
"""Seconds between attempts while no tracker answers."""
PAUSE_S = 0.1
"""Minimum seconds between two changes of a plan, which are frequent at the start of a wave."""


class PlanFollower:
    """The planned parents of one file. Run it as a task; the file's ``changed`` follows it."""

    def __init__(self, tracker: TrackerClient, own_node: OwnNode, file: BlobFile) -> None:
        self._tracker = tracker
        self._own_node = own_node
        self._file = file
        self.seeder = ""
        """The id of the node that has answered the call for the blob."""
        self.stripes: Sequence[Sequence[PeerAddress]] = ()
        """By stripe: the parent, then fallbacks. Empty while the first plan is waited for."""
        self.batch_size = 0
        """That of the latest `Plan`."""
        self._revision = ""
        self._stalled: dict[NodeId, float] = {}
        self._unreachable: dict[NodeId, float] = {}
        self._has_report = asyncio.Event()
        self._has_stripes = asyncio.Event()

    def report(self, parent: PeerAddress, *, is_unreachable: bool) -> None:
        """Ask for a plan without ``parent``. All requests name it for `COMPLAINT_TTL_S`."""
        failed = self._unreachable if is_unreachable else self._stalled
        failed[parent.node_id] = monotonic()
        self._has_report.set()

    async def run(self) -> None:
        """Follow the plan until cancelled."""
        is_expected = partial(self._tracker.expects_plan, self._file.digest)
        async with background(self._follow(), name="plans") as following:
            with suppress(TimeoutError):
                async with patience.timeout(FIRST_PLAN_S, unless=is_expected, max_s=SILENCE_S):
                    await self._has_stripes.wait()
            self._apply_none()
            await following

    async def _follow(self) -> None:
        while True:
            try:
                if (plan := await self._next_plan()) is not None:
                    self._apply(plan)
                    await asyncio.sleep(PAUSE_S)
            except Unavailable as error:
                if not self.stripes:
                    log.warning("tracker gave no peers for %s: %s", self._file.digest, error)
                self._apply_none()
                await asyncio.sleep(_RETRY_S)

    async def _next_plan(self) -> Plan | None:
        """A new plan; None if a report has interrupted the wait for it."""
        revision = "" if self._has_report.is_set() else self._revision
        self._has_report.clear()
        asking = self._tracker.plan(self._request(revision), segments_done=self._segments_done)
        async with (
            background(asking, name="plan") as answer,
            background(self._has_report.wait(), name="plan report") as report,
        ):
            await asyncio.wait([answer, report], return_when=asyncio.FIRST_COMPLETED)
            return answer.result() if answer.done() else None

    def _apply(self, plan: Plan) -> None:
        own = self._own_node.node_id
        stripes = [[peer for peer in peers if peer.node_id != own] for peers in plan.stripes]
        self.stripes = stripes or self.stripes or [()]
        if plan.revision != self._revision:
            parents = sorted({str(peers[0].address) for peers in self.stripes if peers})
            log.debug("%s: parents: %s", self._file.digest, ", ".join(parents) or "nobody")
        self._revision = plan.revision
        self.batch_size = plan.batch_size
        self._has_stripes.set()
        self._file.changed.notify()

    def _apply_none(self) -> None:
        if not self.stripes:
            self.stripes = [()]
            self._has_stripes.set()
            self._file.changed.notify()

    def _segments_done(self) -> int:
        return sum(1 for _ in self._file.layout.indexes_within(self._file.window.seen()))

    def _request(self, revision: str) -> PlanRequest:
        now = monotonic()
        oldest = now - COMPLAINT_TTL_S
        return PlanRequest(
            node=self._own_node.info(),
            digest=self._file.digest,
            size=self._file.size,
            stalled=tuple(each for each, when in self._stalled.items() if when > oldest),
            unreachable=tuple(
                UnreachablePeer(node_id=each, ago_s=now - when)
                for each, when in self._unreachable.items()
                if when > oldest
            ),
            seeder=self.seeder,
            known_revision=revision,
        )
