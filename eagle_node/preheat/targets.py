"""The target nodes of a preheat job: which they are, and how far each has come. No I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.api.schema import PreheatTarget
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.values import NodeId, rendezvous
from eagle_node.tracker.messages import NodeInfo, TaskReport

ENDED = ("succeeded", "failed", "cancelled")
"""The final states of a job, and of a target."""
STALL_TIMEOUT_S = 1800.0
"""A job fails after this time without progress. Harbor has the same timeout."""
MISSING_TIMEOUT_S = 60.0
"""A target fails if no tracker knows it for this long. A restart takes less."""
_SHORT_ID = 8
"""Digits of the shortest id that commands print."""


class Selection(Struct, frozen=True, kw_only=True):
    """The target nodes: ``all``, ``seeders``, ``zone=NAME``, ``node=ID`` or ``N%``."""

    text: str
    seeders: bool = False
    zone: str | None = None
    node: str | None = None
    """IP address, id, or as much of the id as ``status`` prints."""
    percent: int = 100

    def of(self, nodes: Sequence[NodeInfo], *, group: str, key: str) -> list[NodeInfo]:
        """The selected nodes of ``group``, sorted by id.

        ``N%`` selects at least one node, by rendezvous hashing on ``key``.
        """
        found = {
            node.node_id: node
            for node in nodes
            if node.group == group
            and (node.seeder or not self.seeders)
            and self.zone in (None, node.zone)
            and self._names(node)
        }
        count = -(-len(found) * self.percent // 100)
        return [found[node_id] for node_id in sorted(rendezvous(key, found)[:count])]

    def _names(self, node: NodeInfo) -> bool:
        if self.node is None or self.node in (node.node_id, node.host):
            return True
        return len(self.node) >= _SHORT_ID and node.node_id.startswith(self.node)


def parse_selection(text: str) -> Selection:
    """Parse a selection. Raises `UsageError`, which lists the valid forms."""
    match text.partition("="):
        case ("all", "", ""):
            return Selection(text=text)
        case ("seeders", "", ""):
            return Selection(text=text, seeders=True)
        case ("zone", "=", zone):
            return Selection(text=text, zone=zone)
        case ("node", "=", node) if node:
            return Selection(text=text, node=node)
    if (found := re.fullmatch("([0-9]{1,3})%", text)) and 1 <= int(found[1]) <= 100:
        return Selection(text=text, percent=int(found[1]))
    raise UsageError(
        f"nodes: {text[:80]!r} is none of all, seeders, zone=NAME, node=NAME and N% (1% to 100%)"
    )


class JobProgress:
    """The state of a job's targets, which need ``blobs`` blobs each. No I/O."""

    def __init__(self, targets: Sequence[PreheatTarget], blobs: int, now: float) -> None:
        self.targets = {NodeId(each.node): each for each in targets}
        self._blobs = blobs
        self._seen_at = dict.fromkeys(self.targets, now)
        self._progressed_at = now

    def add(self, nodes: Sequence[NodeInfo], now: float) -> None:
        """Make those of ``nodes`` targets that are none yet."""
        for each in nodes:
            if each.node_id not in self.targets:
                self._seen_at[each.node_id] = now
                self.targets[each.node_id] = PreheatTarget(
                    node=each.node_id, address=each.host, state="pending", blobs=0, have_bytes=0
                )

    def discard(self, nodes: Collection[str]) -> None:
        """These nodes are no targets any more, and their outcomes do not count."""
        self.targets = {node: each for node, each in self.targets.items() if node not in nodes}

    def update(
        self, reports: Mapping[NodeId, TaskReport], live: Collection[NodeId] | None, now: float
    ) -> None:
        """Apply a poll; ``live`` is None if no tracker has answered.

        Earlier reports stay valid if a tracker restarts and loses them. A target that is busy with
        another task counts as progressing, because its downloads have deadlines of their own.
        """
        for node, before in self.targets.items():
            target = self._reported(before, reports[node]) if node in reports else before
            if live is not None and node in live:
                self._seen_at[node] = now
            elif live is not None and now - self._seen_at[node] > MISSING_TIMEOUT_S:
                gone = replace(target, state="failed", error="the node is gone")
                target = target if target.state in ENDED else gone
            is_queued = node in reports and reports[node].is_queued and target.state not in ENDED
            if target != before or is_queued:
                self.targets[node] = target
                self._progressed_at = now

    def waiting(self, reports: Mapping[NodeId, TaskReport]) -> str:
        """What the targets wait for, as `PreheatJob.waiting` says it."""
        running = [node for node, each in self.targets.items() if each.state == "running"]
        reported = [reports[node] for node in running if node in reports]
        counts = {
            "the hub's quota": sum(each.is_rate_limited for each in reported),
            "the downloads of another job": sum(each.is_queued for each in reported),
        }
        return "; ".join(
            f"waiting for {cause} on {count} of {len(self.targets)} nodes"
            for cause, count in counts.items()
            if count
        )

    def has_succeeded(self, now: float) -> bool:
        """Whether every target has every blob. Raises `Unavailable` if the job has failed."""
        targets = self.targets.values()
        if not targets:
            raise Unavailable("all of its nodes have left the cluster")
        if not all(target.state in ENDED for target in targets):
            if now - self._progressed_at > STALL_TIMEOUT_S:
                raise Unavailable(f"no node has reported progress for {STALL_TIMEOUT_S:.0f} s")
            return False
        if failed := [target for target in targets if target.state == "failed"]:
            first = f"{failed[0].address}: {failed[0].error}"
            raise Unavailable(f"{len(failed)} of {len(targets)} nodes failed; {first}")
        return True

    def _reported(self, target: PreheatTarget, report: TaskReport) -> PreheatTarget:
        error = report.error
        if report.ended and report.blobs < self._blobs:
            error = error or "it has not verified every blob"
        state = ("failed" if error else "succeeded") if report.ended else "running"
        return replace(
            target, state=state, error=error, blobs=report.blobs, have_bytes=report.have_bytes
        )
