"""Has a node forget what other nodes have said, when a key is removed. The whole rule is here.

Nodes do not prove who they are, only that they have a key. So a removal ends the word of all
members. A part that keeps anything which neither an origin nor a digest has proved subscribes:

    key_removal.subscribe(store.forget)

A file records the ids of the keys on which the stored answers may rest. So a key that was removed
while the node was stopped counts too. `connections` ends the connections of a removed key.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

from eagle_node.common.errors import DiskFailure, Unavailable
from eagle_node.common.files import write_atomically
from eagle_node.common.tasks import wait_for_event
from eagle_node.security.cluster_key import KeyRing

log = logging.getLogger(__name__)
Forget = Callable[[], Awaitable[None] | None]
"""It is called more than once for a removal, and until its result raises no `Unavailable`."""
REPEAT_S = 5.0
"""The parts forget once more after so long. An answer may have been on its way to a store, or come
from a seeder that reads its own key file a moment later."""
_UNKNOWN = "unknown"
"""The id of the keys that an unreadable record has named. No key ring has it."""


class KeyRemoval:
    """Tells its subscribers that a key was removed. Await `start`, then `run` it as a task.

    ``path`` is the record in the data directory; ``keys`` is None for a node without a key.
    """

    def __init__(self, path: Path, keys: KeyRing | None) -> None:
        self._path = path
        self._accepted = key_ids(keys)
        self._recorded: frozenset[str] = frozenset()
        self._subscribers: list[Forget] = []
        self.on_forgotten: list[Callable[[], None]] = []
        """Called once all subscribers have forgotten for the last time. Later answers stay."""
        self._has_changed = asyncio.Event()
        self._is_due = False
        self._has_write_failed = False

    def subscribe(self, forget: Forget) -> None:
        """Call ``forget`` in the event loop after each removal.

        A part that keeps answers on disk subscribes before `start`.
        """
        self._subscribers.append(forget)

    async def former_key(self) -> str:
        """Before `start`: a key id of the last run, if the node has only other keys; or empty."""
        recorded = await asyncio.to_thread(_read_ids, self._path)
        has_only_others = bool(self._accepted) and recorded.isdisjoint(self._accepted)
        return min(recorded, default="") if has_only_others else ""

    async def start(self) -> None:
        """Follow the changes since the node last ran. The node must not serve before this."""
        self._recorded = await asyncio.to_thread(_read_ids, self._path)
        if removed := self._recorded - self._accepted:
            _log_removal(removed)
            if not await self._forget():
                self._is_due = True
                self._has_changed.set()
                return
        await self._record(self._accepted)

    def use(self, keys: KeyRing) -> None:
        """The node accepts only ``keys`` from now on."""
        accepted = key_ids(keys)
        if removed := self._accepted - accepted:
            _log_removal(removed)
            self._is_due = True
        self._accepted = accepted
        self._has_changed.set()

    async def run(self) -> None:
        """Follow `use` until cancelled. The record names a removed key until all is forgotten."""
        is_repeat_due = False
        while True:
            has_work = is_repeat_due or self._recorded != self._accepted
            await wait_for_event(self._has_changed, REPEAT_S if has_work else None)
            self._has_changed.clear()
            accepted = self._accepted
            if self._is_due:
                self._is_due = False
                is_repeat_due = True
                await self._forget()
            elif is_repeat_due and await self._forget():
                is_repeat_due = False
                for callback in self.on_forgotten:
                    callback()
            await self._record(accepted | self._recorded if is_repeat_due else accepted)

    async def _forget(self) -> bool:
        """Returns whether all subscribers have succeeded. None waits for another one."""
        results = [forget() for forget in self._subscribers]
        return all(await asyncio.gather(*map(_succeeds, filter(None, results))))

    async def _record(self, ids: frozenset[str]) -> None:
        if ids == self._recorded:
            return
        content = "".join(f"{each}\n" for each in sorted(ids)).encode()
        try:
            await asyncio.to_thread(write_atomically, self._path, content, is_durable=True)
        except OSError as error:
            if not self._has_write_failed:
                log.warning("cannot write %s: %s; trying again", self._path, error.strerror)
            self._has_write_failed = True
            return
        self._has_write_failed = False
        self._recorded = ids


async def _succeeds(forgetting: Awaitable[None]) -> bool:
    try:
        await forgetting
    except (DiskFailure, Unavailable) as error:
        log.warning("answers of other nodes are still on disk, but are not used: %s", error)
        return False
    return True


def key_ids(keys: KeyRing | None) -> frozenset[str]:
    """The ids of all keys that a node with ``keys`` accepts."""
    return frozenset(each.key_id() for each in keys.ring()) if keys else frozenset()


def _read_ids(path: Path) -> frozenset[str]:
    try:
        return frozenset(path.read_text("ascii").split())
    except FileNotFoundError:
        return frozenset()
    except (OSError, UnicodeError):
        return frozenset({_UNKNOWN})


def _log_removal(ids: frozenset[str]) -> None:
    names = ", ".join(sorted(ids))
    log.info("key %s was removed: this node forgets what other nodes have said", names)
