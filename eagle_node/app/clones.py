"""Gives a cloned host an id of its own.

A clone cannot be recognised at its start: it may have the machine-id of its original, and a moved
host or a recreated pod has new addresses too. So an id changes only when gossip or a tracker shows
that two running nodes have it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator

from eagle_node.app.identity import keeps_id, replace_node_id
from eagle_node.app.parts import Parts
from eagle_node.common.errors import Finding, StartError, warning
from eagle_node.common.net import Address
from eagle_node.common.tasks import monotonic

log = logging.getLogger(__name__)
_POLL_S = 0.5
_MAX_WAIT_S = 60.0
"""How long running pulls delay the change of the id."""
_NO_REMEDY = "none is needed: this node takes a new id when no pull runs"


class CloneWatch:
    """Watches for other nodes with this node's id.

    Without ``may_replace`` it only reports them. A process replaces its id once, so that false
    reports cannot keep it restarting.
    """

    def __init__(self, parts: Parts, *, may_replace: bool) -> None:
        self._parts = parts
        self._may_replace = may_replace
        self.has_replaced = False
        self._own_addresses: set[Address] = set()
        """All that this node has had. To a tracker, a node that moves back looks like two."""
        self._original: Address | None = None
        """The node that keeps the id."""
        self._remedy = _NO_REMEDY

    async def until_replaced(self) -> None:
        """Return when a new id is stored, and the node is to be built again."""
        parts = self._parts
        has_news = asyncio.Event()
        parts.announcer.on_replies.append(has_news.set)
        if parts.own.cluster is not None:
            parts.own.cluster.on_duplicate.append(has_news.set)
        while (original := self._find_original()) is None:
            await has_news.wait()
            has_news.clear()
        self._original = original
        if not self._may_replace:
            self._remedy = "restart this node, which then takes a new id"
            await asyncio.Event().wait()
        deadline = monotonic() + _MAX_WAIT_S

        def is_due() -> bool:
            return parts.is_idle() or monotonic() > deadline

        while True:
            if is_due() and not self.has_replaced:
                await self._store_new_id()
            if is_due() and self.has_replaced:  # a client may have come during that write
                break
            await asyncio.sleep(_POLL_S)
        parts.begin_rebuild()
        log.warning("%s; this node starts again with a new id", self._describe(original))

    def problems(self) -> Iterator[Finding]:
        """A warning while another node has this node's id."""
        if self._original is not None:
            yield warning("node id", self._describe(self._original), self._remedy)
        elif others := self._parts.tracker.duplicates() - self._own_addresses:
            remedy = "that node takes a new id by itself; if not, see eagle-node status there"
            yield warning("node id", self._describe(min(others, key=str)), remedy)

    async def _store_new_id(self) -> None:
        parts = self._parts
        try:
            await asyncio.to_thread(replace_node_id, parts.config.data_dir, parts.own.host)
        except StartError as error:
            self._remedy = f"repair the disk, so that this node can take a new id: {error}"
        else:
            self._remedy = _NO_REMEDY
            self.has_replaced = True

    def _find_original(self) -> Address | None:
        own = self._parts.own
        address = Address(own.host, own.ports["peer"])
        self._own_addresses.add(address)
        others = self._parts.tracker.duplicates()
        if own.cluster is not None:
            others |= own.cluster.duplicates
        for other in others - self._own_addresses:
            if not keeps_id(own.node_id, address, other):
                return other
        return None

    def _describe(self, other: Address) -> str:
        shared = self._parts.own.node_id
        return f"the node at {other} has the id {shared} too: a data directory was copied"
