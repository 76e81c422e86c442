"""Reads the configuration again while the node runs (SIGHUP, ``systemctl reload``)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from dataclasses import replace

from eagle_node.api.server import read_token
from eagle_node.app.parts import Parts
from eagle_node.common.errors import Finding, NoSpace, UsageError, warning
from eagle_node.config.config import OPTIONS, Config

log = logging.getLogger(__name__)
RELOADABLE = ("upload-limit", "download-limit", "cache-size", "cache-reserve", "log-level")
"""The options that change without a restart. Key file and API token are read again as well."""


class Reloader:
    """Applies changes of the configuration, and remembers those that need a restart.

    ``load`` reads the configuration. It blocks, and raises `UsageError`.
    """

    def __init__(self, parts: Parts, load: Callable[[], Config]) -> None:
        self._parts = parts
        self._load = load
        self._loaded = parts.config
        self._error = ""

    async def reload(self) -> str:
        """Reload; returns the result in one line. An invalid configuration changes nothing.

        A setting that was changed through the API stays, unless the file changes it too.
        """
        parts = self._parts
        if parts.key_file is not None:
            await parts.key_file.reload()
        try:
            config = await asyncio.to_thread(self._load)
            changed = [name for name in _differences(self._loaded, config) if name in RELOADABLE]
            token_file = parts.config.api_token_file
            token = await asyncio.to_thread(read_token, token_file) if token_file else None
            self._apply(config, changed)
        except (UsageError, NoSpace) as error:
            self._error = f"configuration not reloaded: {error}"
            log.error("%s; the node continues as before", self._error)
            return self._error
        parts.api_token = token
        self._error = ""
        self._loaded = config
        result = f"configuration reloaded: applied {', '.join(changed) or 'no change'}"
        if pending := self._pending():
            result += f"; a restart is needed for {pending}"
        log.log(logging.WARNING if pending else logging.INFO, "%s", result)
        return result

    def applied(self) -> Config:
        """The configuration of the start, with the changes that reloads have applied."""
        fields = (name.replace("-", "_") for name in RELOADABLE)
        return replace(self._parts.config, **{name: getattr(self._loaded, name) for name in fields})

    def problems(self) -> Iterator[Finding]:
        """How the running node differs from its configuration at the last reload."""
        if self._error:
            yield warning("configuration", self._error, "correct it, and reload again")
        if pending := self._pending():
            text = f"a restart is needed for {pending}"
            yield warning("configuration", text, "systemctl restart eagle-node")

    def _apply(self, config: Config, changed: list[str]) -> None:
        parts = self._parts
        if "cache-size" in changed:  # first, because only it can fail
            parts.cache.resize(config.cache_size)
        if "cache-reserve" in changed:
            parts.cache.set_reserve(config.cache_reserve)
        if "upload-limit" in changed:
            parts.traffic.change(upload=config.upload_limit)
        if "download-limit" in changed:
            parts.traffic.change(download=config.download_limit)
        if "log-level" in changed:
            logging.root.setLevel(config.log_level.upper())

    def _pending(self) -> str:
        names = _differences(self._parts.config, self._loaded)
        return ", ".join(name for name in names if name not in RELOADABLE)


def _differences(old: Config, new: Config) -> list[str]:
    """The names of the options that differ."""
    fields = {name: name.replace("-", "_") for name in OPTIONS}
    names = [name for name, field in fields.items() if getattr(old, field) != getattr(new, field)]
    if old.other_registries != new.other_registries and "registry" not in names:
        names.append("registry")
    return names
