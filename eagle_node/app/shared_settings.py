"""Keeps this node's copy of the cluster's settings and the lease store at the later revision.

A command changes the settings by writing the copy of its host. A lease store that has lost them,
as raft does when most voters are replaced, gets them back from any copy. So does one in which
they lack the MAC of a present cluster key.

Of two revisions with the same version, the one in the store stays: its command may have reported
success already. Each write is a compare-and-swap, because a node may not have heard of that one.
The store's also stays beside a copy that has a `SharedSettings.former_key` of its own.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterator, Mapping

from eagle_node.app.identity import stored_node_id
from eagle_node.cluster.cluster import Cluster
from eagle_node.common import ticks
from eagle_node.common.errors import EagleError, Finding, UsageError, warning
from eagle_node.common.files import file_version
from eagle_node.common.tasks import monotonic
from eagle_node.config.config import Config
from eagle_node.config.load import parse_shared
from eagle_node.config.shared import (
    FILE_NAME,
    SharedSettings,
    begun_revision,
    from_signed_chunks,
    read_settings,
    write_settings,
)
from eagle_node.security.cluster_key import ClusterKeyFile, KeyRing

log = logging.getLogger(__name__)
_TICK_S = 1.0
_KEY_LABEL = "cluster settings"
_REPAIR_AFTER_S = 5.0
"""A node waits so long before it repairs the store: another one may be writing."""
_MAX_JITTER_S = 25.0
"""A random wait follows, of up to a tick for each member, so that few nodes repair at once."""


class SettingsSync:
    """Run `run` as a task. It awaits ``on_change`` for the copy, and after each change of it."""

    def __init__(
        self,
        config: Config,
        node_id: str,
        cluster: Cluster,
        key_file: ClusterKeyFile,
        on_change: Callable[[], Awaitable[object]],
    ) -> None:
        self._data_dir = config.data_dir
        self._path = config.data_dir / FILE_NAME
        self._node_id = node_id
        self._cluster = cluster
        self._key_file = key_file
        self._keys = key_file.keys
        self._has_changed = False
        self._on_change = on_change
        self._file_version: tuple[int, ...] | None = None
        self._entries: Mapping[str, str] = {}
        self._publish_at = math.inf
        self._write_error = ""
        self._lacks_id = False
        self._latest = SharedSettings()
        """The latest version that the store has had. A node with a full disk may lose its store
        before it can save that, and one that was removed hears nothing of it again."""
        self.own = SharedSettings()
        """This node's copy."""
        self.stored = SharedSettings()
        """What the lease store has, as far as this node knows."""

    async def run(self) -> None:
        """Compare the copy with the lease store until cancelled."""
        while True:
            await self._read_copy()
            if (state := self._cluster.state) is not None:
                self._read_store(state.settings, self._key_file.keys)
            await self._adopt_latest()
            if not self.own.is_ahead_of(self.stored):
                self._publish_at = math.inf
            elif state is not None and state.is_available:
                await self._publish_when_due()
            await self._report_change()
            await ticks.sleep(_TICK_S)

    def problems(self) -> Iterator[Finding]:
        """The settings of the cluster that this node does not follow."""
        if self._write_error:
            text = f"the cluster's settings cannot be saved: {self._write_error}"
            yield warning("configuration", text, f"make room on the disk of {self._data_dir}")
        if self._lacks_id:
            text = f"the cluster's settings are not followed: {self._data_dir} lacks this node's id"
            yield warning("configuration", text, "let the node read its files, or restart it")
        for name, value in self.own.options.items():
            try:
                parse_shared(self.own, name, value, self._data_dir)
            except UsageError as error:
                text = f"a setting of the cluster is ignored: {error}"
                yield warning("configuration", text, "upgrade this host, or unset it")

    def verify(self, entries: Mapping[str, str]) -> SharedSettings:
        """The settings in the store's entries; none without the MAC of a present key."""
        keys = self._key_file.keys.ring()
        return from_signed_chunks(entries, (each.derive(_KEY_LABEL) for each in keys))

    def _read_store(self, entries: Mapping[str, str], keys: KeyRing) -> None:
        if (entries, keys) == (self._entries, self._keys):
            return
        if begun_revision(entries) > self.own.revision:
            self._publish_at = math.inf  # another node is writing, so the wait begins again
        elif keys != self._keys:
            self._publish_at = 0.0
        self._entries = dict(entries)
        self._keys = keys
        self.stored = self.verify(entries)
        if not self._latest.is_ahead_of(self.stored):
            self._latest = self.stored

    async def _read_copy(self) -> None:
        version = file_version(self._path)
        if version == self._file_version:
            return
        await self._wait_for_own_id()
        self._file_version = version
        self.own = await asyncio.to_thread(read_settings, self._data_dir)
        self._cluster.note_removed(self.own.removed)
        self._publish_at = 0.0
        self._has_changed = True

    async def _report_change(self) -> None:
        """A node that leaves must tell the cluster first: ``on_change`` ends its membership."""
        is_leaving = self._node_id in self.own.removed and self.own.revision > self._latest.revision
        if self._has_changed and not is_leaving:
            self._has_changed = False
            await self._on_change()

    async def _wait_for_own_id(self) -> bool:
        """After a ``join`` the copy belongs to another cluster, and waits for the next process.

        The id returns if a mount or another owner has only hidden it. True: it has waited.
        """
        while await asyncio.to_thread(stored_node_id, self._data_dir) != self._node_id:
            self._lacks_id = True
            await ticks.sleep(_TICK_S)
        has_waited = self._lacks_id
        self._lacks_id = False
        return has_waited

    async def _adopt_latest(self) -> None:
        """It also replaces a copy of the same version, which is damaged or has come second."""
        latest = self._latest
        if not latest.version or self.own.is_ahead_of(latest) or latest == self.own:
            self._write_error = ""
            return
        if await self._wait_for_own_id():
            return  # a command may have written a later copy meanwhile
        try:
            await asyncio.to_thread(write_settings, self._data_dir, latest)
        except OSError as error:
            self._write_error = str(error.strerror)
            return
        self._write_error = ""
        log.info("the cluster's settings are at version %d", latest.version)
        await self._read_copy()

    async def _publish_when_due(self) -> None:
        is_due = monotonic() >= self._publish_at
        if is_due or self._publish_at == math.inf:
            jitter_s = min(_TICK_S * len(self._cluster.members()), _MAX_JITTER_S)
            self._publish_at = monotonic() + _REPAIR_AFTER_S + random.uniform(0, jitter_s)
        if not is_due:
            return
        try:
            if not await self._publish():
                self._publish_at = 0.0
        except EagleError as error:
            log.warning("the cluster's settings are not sent yet: %s; trying again", error)

    async def _publish(self) -> bool:
        """Write the copy into the store; False if another node has written since it was read."""
        entries = dict(self._entries)
        for key, value in self.own.signed_chunks(self._keys.derive(_KEY_LABEL)).items():
            if entries.get(key) == value:
                continue
            if not await self._cluster.set_setting(key, value, expected=entries):
                return False
            entries[key] = value
        return True
