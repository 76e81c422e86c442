"""Removes the start-up taint, which keeps pods from a new host until its node is in use.

It runs apart from the DaemonSet. So the time limit holds even if our pod cannot start on a host,
and no host has the right to change Node objects. It has no state: replicas need no leader.
"""

from __future__ import annotations

import asyncio
import logging
from datetime import UTC, datetime

from lightkube import ApiError, AsyncClient
from lightkube.resources.core_v1 import Node
from lightkube.types import PatchType
from msgspec import Struct

from eagle_node.common.errors import Unavailable
from eagle_node.kubernetes.client import JOINED, MIRROR, pods_of, translated, true_conditions

log = logging.getLogger(__name__)
_POLL_S = 1.0
_WATCH_S = 600.0
"""The watch starts anew after this time, in case its connection was lost silently."""
_NEEDED = {"Ready", MIRROR, JOINED}


class TaintRemover(Struct, frozen=True, kw_only=True):
    """Watches all hosts, and polls our pods on the tainted ones."""

    client: AsyncClient
    key: str
    daemon_set: str
    timeout_s: float
    """It counts from the creation of the Node object, so a restart does not extend it."""
    _tainted: dict[str, Node] = {}

    async def run(self) -> None:
        """Run until cancelled. Failed calls are logged and repeated."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch())
            while True:
                for name, host in list(self._tainted.items()):
                    try:
                        with translated():
                            await self._consider(name, host)
                    except Unavailable as error:
                        log.warning("host %s: %s; trying again", name, error)
                await asyncio.sleep(_POLL_S)

    async def _watch(self) -> None:
        while True:
            try:
                with translated():
                    async with asyncio.timeout(_WATCH_S):
                        async for event, host in self.client.watch(Node):
                            self._note(event, host)
            except TimeoutError:
                continue
            except Unavailable as error:
                log.warning("cannot watch the hosts: %s; trying again", error)
                await asyncio.sleep(_POLL_S)

    def _note(self, event: str, host: Node) -> None:
        name = (host.metadata and host.metadata.name) or ""
        if event != "DELETED" and self._positions(host):
            self._tainted[name] = host
        else:
            self._tainted.pop(name, None)

    def _positions(self, host: Node) -> list[int]:
        taints = (host.spec and host.spec.taints) or []
        return [index for index, taint in enumerate(taints) if taint.key == self.key]

    async def _consider(self, name: str, host: Node) -> None:
        assert host.metadata is not None
        assert host.metadata.creationTimestamp is not None
        age_s = (datetime.now(UTC) - host.metadata.creationTimestamp).total_seconds()
        if age_s >= self.timeout_s:
            if await self._remove(name, host):
                text = "host %s: taint removed by the time limit; pulls may bypass its node"
                log.warning(text, name)
            return
        pods = await pods_of(self.client, self.daemon_set, host=name)
        if any(true_conditions(pod) >= _NEEDED for pod in pods) and await self._remove(name, host):
            log.info("host %s: taint removed after %.0f s: it pulls through its node", name, age_s)

    async def _remove(self, name: str, host: Node) -> bool:
        """Remove only our taint (RFC 6902). False: the host has changed; the watch will tell."""
        patch = []
        for index in reversed(self._positions(host)):
            patch.append({"op": "test", "path": f"/spec/taints/{index}/key", "value": self.key})
            patch.append({"op": "remove", "path": f"/spec/taints/{index}"})
        try:
            await self.client.patch(Node, name, patch, patch_type=PatchType.JSON)
        except ApiError as error:
            if error.status.code not in (404, 409, 422):
                raise
            if self._tainted.get(name) is host:
                del self._tainted[name]
            return False
        return True
