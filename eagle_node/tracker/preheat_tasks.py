"""Preheat tasks that wait at a tracker for their target nodes. No I/O.

Nodes dial trackers, so this reaches nodes behind firewalls as well. The owner renews its task, and
gets the targets' reports each time. A target learns of a task from the reply to an announcement,
and then reports until it is done.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import PreheatTask, TaskReport

KEEP_S = 30.0
"""How long a preheat task stays that its owner does not renew."""
MAX_TASKS = 256
MAX_BLOBS = 65_536
"""Blobs of all preheat tasks together; an image has some ten."""


def owner_of(preheat_task_id: str) -> NodeId:
    """The node whose job a preheat task is."""
    return NodeId(preheat_task_id.rpartition("-")[0])


class _Entry(Struct):
    """A preheat task at the tracker."""

    preheat_task: PreheatTask
    due: float
    """Forgotten then, unless it is renewed."""
    reports: dict[NodeId, TaskReport] = {}

    def waits_for(self, node: NodeId) -> bool:
        report = self.reports.get(node)
        return report is None or not report.ended


class PreheatTasks:
    """The preheat tasks of one tracker.

    Targets that fail ``is_known`` are left out until a later renewal, so invented ones cost
    nothing. Invariant: ``_of_node`` has exactly each target's tasks; only targets have reports.
    """

    def __init__(self, is_known: Callable[[NodeId], bool]) -> None:
        self._is_known = is_known
        self._entries: dict[str, _Entry] = {}
        self._of_node: dict[NodeId, dict[str, _Entry]] = {}

    def add(self, preheat_task: PreheatTask, now: float) -> Mapping[NodeId, TaskReport] | None:
        """Add or renew a task; returns its targets' reports, or None if there are too many."""
        self.expire(now)
        before = self._entries.get(preheat_task.id)
        blobs = sum(
            len(entry.preheat_task.blobs) for entry in self._entries.values() if entry is not before
        )
        if before is None and len(self._entries) >= MAX_TASKS:
            return None
        if blobs + len(preheat_task.blobs) > MAX_BLOBS:
            return None
        reports = before.reports if before is not None else {}
        self.withdraw(preheat_task.id)
        targets = tuple(
            node for node in dict.fromkeys(preheat_task.targets) if self._is_known(node)
        )
        kept = {node: reports[node] for node in targets if node in reports}
        entry = _Entry(replace(preheat_task, targets=targets), now + KEEP_S, kept)
        self._entries[preheat_task.id] = entry
        for node in targets:
            self._of_node.setdefault(node, {})[preheat_task.id] = entry
        return reports

    def withdraw(self, preheat_task_id: str) -> None:
        """Remove a task."""
        entry = self._entries.pop(preheat_task_id, None)
        for node in entry.preheat_task.targets if entry is not None else ():
            del self._of_node[node][preheat_task_id]
            if not self._of_node[node]:
                del self._of_node[node]

    def claim(self, node: NodeId, reports: Iterable[TaskReport], now: float) -> list[PreheatTask]:
        """Take a node's reports; the preheat tasks that wait for it, done or not.

        Those that it has reported on come without their blobs, which it knows.
        """
        self.expire(now)
        mine, reported = self._of_node.get(node, {}), set[str]()
        for report in reports:
            if report.preheat_task in mine:
                mine[report.preheat_task].reports[node] = report
                reported.add(report.preheat_task)
        return [
            replace(
                entry.preheat_task,
                targets=(node,),
                blobs=() if preheat_task_id in reported else entry.preheat_task.blobs,
            )
            for preheat_task_id, entry in mine.items()
        ]

    def waits_for(self, node: NodeId) -> bool:
        """Whether a node has something to do that it has not ended."""
        return any(entry.waits_for(node) for entry in self._of_node.get(node, {}).values())

    def expire(self, now: float) -> None:
        """Forget what nobody has renewed."""
        for preheat_task_id in [each for each, entry in self._entries.items() if entry.due < now]:
            self.withdraw(preheat_task_id)

    def check(self) -> None:
        """Assert the invariant."""
        for preheat_task_id, entry in self._entries.items():
            assert entry.reports.keys() <= set(entry.preheat_task.targets)
            assert all(
                self._of_node[node][preheat_task_id] is entry for node in entry.preheat_task.targets
            )
        count = sum(len(entry.preheat_task.targets) for entry in self._entries.values())
        assert count == sum(map(len, self._of_node.values()))
        assert all(self._of_node.values())
