"""Settings that can be changed while the node runs."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from msgspec import Struct

from eagle_node.api.schema import Setting
from eagle_node.api.server import ApiError
from eagle_node.app.parts import Content
from eagle_node.cluster.lease_store import ROLE_COUNTS
from eagle_node.common.errors import NoSpace, UsageError
from eagle_node.common.text import format_exact_size, parse_size
from eagle_node.config.config import OPTIONS
from eagle_node.config.values import did_you_mean

if TYPE_CHECKING:
    from eagle_node.app.cluster_view import ClusterReport

log = logging.getLogger(__name__)

_LEVELS = ("debug", "info", "warning", "error")
_MAX_HOLDERS = 99
_COUNTS = {f"{role}s": count for role, count in ROLE_COUNTS.items()}


class _ChangeableSetting(Struct, frozen=True, kw_only=True):
    help: str
    scope: str
    get: Callable[[], str]
    set: Callable[[str], Awaitable[None]]
    changeable: bool = True
    default: str = ""


class NodeSettings:
    """The settings by name. ``cluster`` is None if roles are static."""

    def __init__(self, content: Content, *, cluster: ClusterReport | None) -> None:
        self._content = content
        cache, limiter = content.cache, content.limiter
        self._settings = {
            "upload-limit": _node_setting(
                "upload-limit",
                lambda: format_exact_size(limiter.limits.upload),
                self._set_upload,
            ),
            "download-limit": _node_setting(
                "download-limit",
                lambda: format_exact_size(limiter.limits.download),
                self._set_download,
            ),
            "cache-size": _node_setting(
                "cache-size", lambda: format_exact_size(cache.limit), self._set_cache
            ),
            "log-level": _node_setting("log-level", _log_level, _set_level),
        }
        for role in ("trackers", "seeders"):
            self._settings[role] = _role_setting(role, cluster)

    def all(self) -> tuple[Setting, ...]:
        """Every setting as it is now."""
        return tuple(self._setting(key) for key in self._settings)

    async def change(self, key: str, value: str) -> Setting:
        """Change a setting. Raises `UsageError` for an invalid value, else `ApiError`."""
        if key not in self._settings:
            hint = did_you_mean(key, list(self._settings))
            raise ApiError(f"there is no setting {key[:40]!r}{hint}", status=404)
        try:
            await self._settings[key].set(value)
        except ValueError as error:
            raise UsageError(f"{key}: {error}") from error
        log.info("%s is %s from now on", key, value or "the default")
        return self._setting(key)

    def _setting(self, key: str) -> Setting:
        setting = self._settings[key]
        return Setting(
            key=key,
            value=setting.get(),
            scope=setting.scope,
            changeable=setting.changeable,
            help=setting.help,
            default=setting.default,
        )

    async def _set_upload(self, value: str) -> None:
        self._content.limiter.change(upload=parse_size(value))
        self._content.watch_traffic()

    async def _set_download(self, value: str) -> None:
        self._content.limiter.change(download=parse_size(value))
        self._content.watch_traffic()

    async def _set_cache(self, value: str) -> None:
        size = parse_size(value)
        try:
            self._content.cache.resize(size)
        except NoSpace as error:
            raise ApiError(str(error), status=409) from error


def _node_setting(
    option: str, get: Callable[[], str], change: Callable[[str], Awaitable[None]]
) -> _ChangeableSetting:
    text = OPTIONS[option].help.partition(" (default")[0]
    return _ChangeableSetting(help=text, scope="node", get=get, set=change)


def _role_setting(role: str, cluster: ClusterReport | None) -> _ChangeableSetting:
    async def change(value: str) -> None:
        if cluster is None:
            raise ApiError(
                f"{role} cannot be changed: the roles of this cluster are static",
                status=409,
            )
        if value and not (value.isascii() and value.isdigit() and int(value) <= _MAX_HOLDERS):
            raise ValueError(f"{value[:40]!r} is not a number from 0 to {_MAX_HOLDERS}")
        await cluster.set(role, value)

    return _ChangeableSetting(
        help=f"Number of {role} in the cluster",
        scope="cluster",
        get=lambda: cluster.get(role) if cluster is not None else "",
        set=change,
        changeable=cluster is not None,
        default=str(_COUNTS[role]) if cluster is not None else "",
    )


def _log_level() -> str:
    return logging.getLevelName(logging.getLogger().level).lower()


async def _set_level(value: str) -> None:
    if value not in _LEVELS:
        raise ValueError(f"{value[:40]!r} is not one of {', '.join(_LEVELS)}")
    logging.getLogger().setLevel(value.upper())
