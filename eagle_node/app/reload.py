"""Applies a changed configuration while the node runs: after SIGHUP, or a change in the cluster.

Some options change at once. For others the node is built again, in the same process and with the
same listeners, at a moment when no pull runs. The rest needs a restart.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import random
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from msgspec import Struct

from eagle_node.api.server import read_token
from eagle_node.app.identity import stored_node_id
from eagle_node.app.parts import Parts
from eagle_node.common.errors import Finding, NoSpace, Overloaded, UsageError, warning
from eagle_node.common.tasks import monotonic
from eagle_node.common.threads import start_thread
from eagle_node.config.config import OPTIONS, Config
from eagle_node.config.shared import SHARED_OPTIONS, SharedSettings, read_settings
from eagle_node.config.values import Role
from eagle_node.preheat.keeper import checked_name
from eagle_node.registry.endpoints import Endpoints
from eagle_node.security.cluster_key import load_key_file
from eagle_node.storage.interface import check_url

log = logging.getLogger(__name__)
RELOADABLE = ("upload-limit", "download-limit", "cache-size", "cache-reserve", "log-level")
"""The options that change at once. Key file and API token are read again as well."""
REBUILT = (
    *(name for name in SHARED_OPTIONS if name not in RELOADABLE),
    *("models-listen", "metrics-listen"),
)
"""The options that change when no pull runs."""
_SPREAD_PER_MEMBER_S = 1.0
"""All nodes learn of a change at once. They are built again one after the other, on average."""
_MAX_SPREAD_S = 120.0
_POLL_S = 0.2
_MAX_SILENT_WAIT_S = 300.0
"""A longer wait for a moment without pulls is reported."""


def check_usable(config: Config) -> None:
    """Raise `UsageError` for options that can be loaded, but that a start would refuse."""
    if config.exclude_role and not config.in_cluster:  # a ``join`` may still come
        raise UsageError("--exclude-role excludes elected roles: it needs --role auto or --join")
    Endpoints(config)
    for entry in config.keep:
        checked_name(entry, config)
    if config.blob_store:
        check_url(config.blob_store)


def is_removed(config: Config) -> bool:
    """Whether the cluster has removed the node of ``config``. It blocks."""
    removed = read_settings(config.data_dir).removed if config.cluster_key_file else ()
    return bool(removed) and stored_node_id(config.data_dir) in removed


def alone(config: Config) -> Config:
    """``config`` for a node that was removed: it serves its own host, and looks for no other."""
    return replace(config, in_cluster=False, roles=frozenset(Role), elected=frozenset())


class ConfigLoader:
    """Reads the configuration of a running node, with its copy of the cluster's settings.

    A copy that is lost or unreadable counts as the last one that was read. Else the node would
    drop the cluster's limits and rules until another member has restored it. A node with a new id
    is a new member, and begins without one.
    """

    def __init__(self, data_dir: Path, load: Callable[[SharedSettings], Config]) -> None:
        self._data_dir = data_dir
        self._load = load
        self._node_id = stored_node_id(data_dir)
        self._shared = read_settings(data_dir)

    def load(self) -> Config:
        """It blocks, and raises `UsageError`."""
        node_id = stored_node_id(self._data_dir) or self._node_id
        copy = read_settings(self._data_dir)
        if copy.version or self._node_id not in (None, node_id):
            self._shared = copy
        self._node_id = node_id
        return self._load(self._shared)


class Refusal(Struct, frozen=True):
    """The node cannot start with the options of ``config`` that are `REBUILT`."""

    config: Config
    reason: str


class Reloader:
    """Applies changes of the configuration, and remembers those that need a restart.

    ``load`` reads the configuration. It blocks, and raises `UsageError`. ``loaded`` is its latest
    result, without the options of ``refusal``. ``error`` is that of the latest reload.
    """

    def __init__(
        self,
        parts: Parts,
        load: Callable[[], Config],
        loaded: Config,
        error: str,
        refusal: Refusal | None,
    ) -> None:
        self._parts = parts
        self._load = load
        self.loaded = loaded
        self.error = error
        self.refusal = refusal
        self._is_removed = is_removed(loaded)
        self._has_reloaded = asyncio.Event()
        self._one_reload = asyncio.Lock()
        self._waits_since: float | None = None
        self._obstacle = ""
        """Why the node could not start again."""
        self.on_reload: list[Callable[[], None]] = []
        """Called after each reload of a valid configuration."""

    async def reload(self, *, retries_refused: bool = True) -> str:
        """Reload; returns the result in one line. An invalid configuration changes nothing.

        A setting that was changed through the API stays, unless the file changes it too.
        Without ``retries_refused``, the options of `refusal` are left out until one changes.
        """
        async with self._one_reload:
            try:
                return await self._reload(retries_refused=retries_refused)
            finally:
                self._has_reloaded.set()

    async def follow(self) -> None:
        """A `reload` that no user has asked for. It does not retry a start that has failed."""
        await self.reload(retries_refused=False)

    async def _reload(self, *, retries_refused: bool) -> str:
        parts = self._parts
        if parts.key_file is not None:
            await parts.key_file.reload()
        self._is_removed = await asyncio.to_thread(is_removed, parts.config)
        try:
            config = await start_thread(self._load)
            if config.data_dir != parts.config.data_dir:
                # The new directory lacks the cluster's settings, so all waits for the restart.
                config = replace(self.loaded, data_dir=config.data_dir)
            with suppress(UsageError):  # `check_usable` reports it, unless it was refused before
                parts.registry.endpoints.note_next(config)  # other nodes may apply it
            is_refused = not retries_refused and self._is_refused(config)
            if is_refused:
                config = with_rebuilt(config, self.loaded)
            check_usable(config)
            token_file = parts.config.api_token_file
            token = await start_thread(read_token, token_file) if token_file else None
        except (UsageError, Overloaded) as error:
            self.error = f"configuration not reloaded: {error}"
            log.error("%s; the node continues as before", self.error)
            return self.error
        parts.api_token = token
        self.error = ""
        if not is_refused:
            self.refusal = None
        config = self._resize_cache(config)
        changed = [name for name in differences(self.loaded, config) if name in RELOADABLE]
        self._apply(config, changed)
        self.loaded = config
        for callback in self.on_reload:
            callback()
        result = f"configuration reloaded: applied {', '.join(changed) or 'no change'}"
        if waiting := self._waiting():
            result += f"; {waiting} will change when no pull runs"
        if pending := self._pending():
            result += f"; a restart is needed for {pending}"
        if self.error:
            result += f"; {self.error}"
        log.log(logging.WARNING if pending or self.error else logging.INFO, "%s", result)
        return result

    async def until_rebuild(self) -> None:
        """Return when the node is to be built again with `next_config`, and is idle.

        A node that was removed does not wait for pulls. It would keep its roles, and the virtual
        IP, which no member can take meanwhile.
        """
        cluster = self._parts.own.cluster
        while True:
            await self._has_reloaded.wait()
            self._has_reloaded.clear()
            if cluster is not None and self._waiting() and not self._must_leave():
                spread_s = _SPREAD_PER_MEMBER_S * (len(cluster.members()) - 1)
                await asyncio.sleep(random.uniform(0, min(spread_s, _MAX_SPREAD_S)))
            self._waits_since = monotonic()
            while self._must_leave() or self._waiting():
                if self._must_leave() or await self._may_rebuild():
                    self._parts.begin_rebuild()
                    log.info("the node starts again to apply %s", self._waiting() or "its removal")
                    return
                await asyncio.sleep(_POLL_S)
            self._waits_since = None

    def note_new_id(self) -> None:
        """The node was a clone. The removal of its former id does not concern it."""
        self._is_removed = False

    def applied(self) -> Config:
        """The configuration of the start, with the changes of reloads and of the API.

        It is `alone` once the node is removed, so a failed start never leads back to the cluster.
        """
        parts = self._parts
        config = replace(
            _with(parts.config, self.loaded, RELOADABLE),
            upload_limit=parts.traffic.limits.upload,
            download_limit=parts.traffic.limits.download,
            cache_size=parts.cache.limit,
        )
        return alone(config) if self._is_removed else config

    def next_config(self) -> Config:
        """The same with the changes that wait for the node to be built again."""
        return with_rebuilt(self.applied(), self.loaded)

    def problems(self) -> Iterator[Finding]:
        """How the running node differs from its configuration at the last reload."""
        if self._is_removed:
            text = "this host was removed from its cluster; its node serves this host alone"
            remedy = "eagle-node uninstall, or join again with a line of eagle-node token"
            yield warning("cluster", text, remedy)
        reload_again = "correct it, and reload again: systemctl reload eagle-node, or SIGHUP"
        if self.refusal is not None:
            yield warning("configuration", self.refusal.reason, reload_again)
        if self.error:
            yield warning("configuration", self.error, reload_again)
        if pending := self._pending():
            text = f"a restart is needed for {pending}"
            yield warning("configuration", text, "systemctl restart eagle-node")
        is_late = self._waits_since and monotonic() - self._waits_since > _MAX_SILENT_WAIT_S
        if self._obstacle and (waiting := self._waiting()):
            text = f"{waiting} cannot change yet: {self._obstacle}"
            yield warning("configuration", text, "repair that, and the node applies the change")
        elif is_late and (waiting := self._waiting()):
            text = f"{waiting} will change when no pull runs, but this node is always busy"
            yield warning("configuration", text, "systemctl restart eagle-node")

    async def _may_rebuild(self) -> bool:
        """Whether the node is idle, and has the files for a start. A failed start ends it."""
        if not (self._obstacle or self._parts.is_idle()):
            return False
        try:
            await start_thread(_check_files, self._parts.config)
        except (UsageError, Overloaded) as error:
            self._obstacle = str(error)
            return False
        self._obstacle = ""
        return self._parts.is_idle() and bool(self._waiting())

    def _is_refused(self, config: Config) -> bool:
        if self.refusal is None:
            return False
        return not any(name in REBUILT for name in differences(self.refusal.config, config))

    def _resize_cache(self, config: Config) -> Config:
        """Returns ``config`` with the size that holds. The next reload retries a refused one."""
        if config.cache_size != self.loaded.cache_size:
            try:
                self._parts.cache.space.resize(config.cache_size)
            except NoSpace as error:
                self.error = f"cache-size is not applied: {error}"
                return replace(config, cache_size=self.loaded.cache_size)
        return config

    def _apply(self, config: Config, changed: list[str]) -> None:
        parts = self._parts
        if "cache-reserve" in changed:
            parts.cache.space.set_reserve(config.cache_reserve)
        if "upload-limit" in changed:
            parts.traffic.change(upload=config.upload_limit)
        if "download-limit" in changed:
            parts.traffic.change(download=config.download_limit)
        if "log-level" in changed:
            logging.root.setLevel(config.log_level.upper())

    def _must_leave(self) -> bool:
        return self._is_removed and self._parts.config.in_cluster

    def _waiting(self) -> str:
        names = differences(self._parts.config, self.loaded)
        return ", ".join(name for name in names if name in REBUILT)

    def _pending(self) -> str:
        names = differences(self._parts.config, self.loaded)
        return ", ".join(name for name in names if name not in (*RELOADABLE, *REBUILT))


def _check_files(config: Config) -> None:
    """Raise `UsageError` for a file that a start needs, and a running node does not; blocks."""
    if config.cluster_key_file:
        load_key_file(config.cluster_key_file)
    if config.api_token_file:
        read_token(config.api_token_file)
    if config.webhook_token_file and config.webhook_listen:
        read_token(config.webhook_token_file)
    try:
        tempfile.TemporaryFile(dir=config.data_dir).close()
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.ENOENT):  # a start copes
            raise UsageError(f"cannot write in {config.data_dir}: {error.strerror}") from error


def with_rebuilt(old: Config, new: Config) -> Config:
    """``old`` with the options of ``new`` that are `REBUILT`."""
    return _with(old, new, (*REBUILT, "other-registries"))


def _with(old: Config, new: Config, names: Iterable[str]) -> Config:
    """``old`` with these options of ``new``."""
    fields = (name.replace("-", "_") for name in names)
    return replace(old, **{name: getattr(new, name) for name in fields})


def differences(old: Config, new: Config) -> list[str]:
    """The names of the options that differ."""
    fields = {name: name.replace("-", "_") for name in OPTIONS}
    names = [name for name, field in fields.items() if getattr(old, field) != getattr(new, field)]
    if old.other_registries != new.other_registries and "registry" not in names:
        names.append("registry")
    return names
