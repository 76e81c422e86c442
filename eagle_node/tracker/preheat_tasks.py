"""Preheat tasks that wait at a tracker for their target nodes. No I/O.

Nodes dial trackers, so this reaches nodes behind firewalls as well. The owner renews its task, and
gets the targets' reports each time. A target learns of a task from the reply to an announcement,
and then reports until it is done.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.values import NodeId
from eagle_node.tracker.messages import PreheatTask, TaskReport

KEEP_S = 30.0
"""How long a task stays that its owner does not renew."""
MAX_TASKS = 256
MAX_BLOBS = 65_536
"""Blobs of all tasks together; an image has some ten."""


def owner_of(task_id: str) -> NodeId:
    """The node whose job a task is."""
    return NodeId(task_id.rpartition("-")[0])


class _WaitingTask(Struct):
    task: PreheatTask
    expires: float
    reports: dict[NodeId, TaskReport]


class PreheatTasks:
    """The preheat tasks of one tracker.

    Targets that are not among ``nodes`` are left out until a renewal: invented ones cost nothing.
    """

    def __init__(self, nodes: Container[NodeId]) -> None:
        self._nodes = nodes
        self._by_id: dict[str, _WaitingTask] = {}
        self._by_target: dict[NodeId, dict[str, _WaitingTask]] = {}

    @property
    def target_count(self) -> int:
        """The nodes that have a task, done or not."""
        return len(self._by_target)

    def add(self, task: PreheatTask, now: float) -> Mapping[NodeId, TaskReport] | None:
        """Add or renew a task; returns its targets' reports, or None if there are too many."""
        self.expire(now)
        others = [each.task for each in self._by_id.values() if each.task.id != task.id]
        if len(others) >= MAX_TASKS or sum(len(t.blobs) for t in (*others, task)) > MAX_BLOBS:
            return None
        reports = self._by_id[task.id].reports if task.id in self._by_id else {}
        self.cancel(task.id)
        targets = tuple(node for node in dict.fromkeys(task.targets) if node in self._nodes)
        kept = {node: reports[node] for node in targets if node in reports}
        self._by_id[task.id] = _WaitingTask(replace(task, targets=targets), now + KEEP_S, kept)
        for node in targets:
            self._by_target.setdefault(node, {})[task.id] = self._by_id[task.id]
        return reports

    def cancel(self, task_id: str) -> None:
        """Remove a task, if it is here."""
        waiting = self._by_id.pop(task_id, None)
        if waiting is None:
            return
        for node in waiting.task.targets:
            del self._by_target[node][task_id]
            if not self._by_target[node]:
                del self._by_target[node]

    def claim(self, node: NodeId, reports: Iterable[TaskReport], now: float) -> list[PreheatTask]:
        """Take a node's reports; returns its tasks, done or not.

        Those that it has reported on come without their blobs, which it knows.
        """
        self.expire(now)
        latest = {report.preheat_task: report for report in reports}
        tasks = []
        for task_id, waiting in self._by_target.get(node, {}).items():
            if task_id in latest:
                waiting.reports[node] = latest[task_id]
            blobs = () if task_id in latest else waiting.task.blobs
            tasks.append(replace(waiting.task, targets=(node,), blobs=blobs))
        return tasks

    def waits_for(self, node: NodeId) -> bool:
        """Whether a node has a task that it has not ended."""
        tasks = self._by_target.get(node, {}).values()
        return any(node not in each.reports or not each.reports[node].ended for each in tasks)

    def expire(self, now: float) -> None:
        """Remove the tasks that were not renewed."""
        for task_id in [each for each, waiting in self._by_id.items() if waiting.expires < now]:
            self.cancel(task_id)
