"""Settings that can be changed while the node runs."""

from __future__ import annotations

import logging
import re

from eagle_node.api.schema import Setting
from eagle_node.api.server import ApiError
from eagle_node.app.parts import Parts
from eagle_node.cluster.lease_store import ROLE_COUNTS
from eagle_node.common.errors import NoSpace, UsageError
from eagle_node.common.text import format_exact_size, parse_size
from eagle_node.config.config import OPTIONS
from eagle_node.config.values import did_you_mean

log = logging.getLogger(__name__)
_LEVELS = ("debug", "info", "warning", "error")
_COUNTS = {f"{role}s": count for role, count in ROLE_COUNTS.items()}


def current_settings(parts: Parts) -> dict[str, Setting]:
    """Every setting as it is now, by its key."""
    values = {
        "upload-limit": format_exact_size(parts.limiter.limits.upload),
        "download-limit": format_exact_size(parts.limiter.limits.download),
        "cache-size": format_exact_size(parts.cache.limit),
        "log-level": logging.getLevelName(logging.root.level).lower(),
    }
    found, cluster = {}, parts.own.cluster
    for key, value in values.items():
        text = OPTIONS[key].help.partition(" (default")[0]
        found[key] = Setting(key=key, value=value, scope="node", changeable=True, help=text)
    for key in ("trackers", "seeders"):
        found[key] = Setting(
            key=key,
            value=cluster.state.settings.get(key, "") if cluster and cluster.state else "",
            scope="cluster",
            changeable=cluster is not None,
            help=f"Number of {key} in the cluster",
            default=str(_COUNTS[key]) if cluster else "",
        )
    return found


async def change_setting(parts: Parts, key: str, value: str) -> None:
    """Raises `UsageError` for an invalid value, `Unavailable` without a leader, else `ApiError`."""
    try:
        match key:
            case "upload-limit" | "download-limit":
                parts.limiter.change(**{key.removesuffix("-limit"): parse_size(value)})
                parts.watch_traffic()
            case "cache-size":
                parts.cache.resize(parse_size(value))
            case "log-level":
                if value not in _LEVELS:
                    raise ValueError(f"{value[:40]!r} is not one of {', '.join(_LEVELS)}")
                logging.root.setLevel(value.upper())
            case "trackers" | "seeders":
                if parts.own.cluster is None:
                    why = "the roles of this cluster are static"
                    raise ApiError(f"{key} cannot be changed: {why}", status=409)
                if not re.fullmatch(r"0*[0-9]{0,2}", value):
                    raise ValueError(f"{value[:40]!r} is not a number from 0 to 99")
                await parts.own.cluster.set_setting(key, value)
            case _:
                hint = did_you_mean(key, list(current_settings(parts)))
                raise ApiError(f"there is no setting {key[:40]!r}{hint}", status=404)
    except ValueError as error:
        raise UsageError(f"{key}: {error}") from error
    except NoSpace as error:
        raise ApiError(str(error), status=409) from error
    log.info("%s is %s from now on", key, value or "the default")
