"""Changes the settings of the cluster through this host's copy, which its node passes on."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from eagle_node.api.schema import SHARED_SETTINGS, Status
from eagle_node.app.reload import is_removed
from eagle_node.cli.config_files import write_error
from eagle_node.cli.node_api import own_client, running_node
from eagle_node.common.errors import EagleError, Unavailable, UsageError
from eagle_node.config.config import Config
from eagle_node.config.shared import (
    SharedSettings,
    read_settings,
    write_settings,
)

_SHARE_S = 30.0
"""Time for the node to exchange the settings with its cluster. It covers an election."""
_POLL_S = 0.2


def require_member(config: Config) -> None:
    """Raise `UsageError` if the cluster has removed this host."""
    if is_removed(config):
        raise UsageError(
            "this host was removed from its cluster; join again with a line of eagle-node token, "
            "or end that first: eagle-node leave"
        )


async def change_shared(loaded: Config, change: Callable[[SharedSettings], SharedSettings]) -> bool:
    """Change the cluster's settings through this host's copy; returns whether they differ.

    If the node runs as a member, it waits until the cluster has them. Raises `Unavailable` if that
    fails, and `UsageError` if the copy cannot be written, or this host is removed meanwhile.

    Of several changes at once, one succeeds in each round. The others are made again on top of it,
    so ``change`` must be idempotent.
    """
    data_dir = loaded.data_dir
    is_member = loaded.in_cluster and running_node(data_dir) is not None
    old = await until_shared(loaded) if is_member else read_settings(data_dir)
    if old is None:
        raise Unavailable(
            "this host's node has not got the cluster's settings, so nothing was changed; "
            "eagle-node status says why"
        )
    has_changed = False
    while (new := change(old)) != old:
        require_member(loaded)
        has_changed = True
        try:
            write_settings(data_dir, new)
        except OSError as error:
            raise write_error(error, otherwise="use another host of the cluster") from error
        old = await until_shared(loaded) if is_member else read_settings(data_dir)
        if old is None:
            raise Unavailable(
                "the cluster has not confirmed the change; eagle-node status says why. The node "
                "keeps trying, but a change on another host replaces this one: run this again later"
            )
        if old.revision == new.revision:
            break
    return has_changed


async def until_shared(loaded: Config) -> SharedSettings | None:
    """This host's copy, once it is the cluster's revision; None after `_SHARE_S`."""
    deadline = time.monotonic() + _SHARE_S
    while time.monotonic() < deadline:
        with suppress(EagleError):
            async with own_client(loaded) as api:
                status = await api.status()
            own = read_settings(loaded.data_dir)
            if _has_shared(status, own):
                return own
        await asyncio.sleep(_POLL_S)
    return None


def _has_shared(status: Status, own: SharedSettings) -> bool:
    """A node that was started without the key, or was removed, exchanges no settings."""
    is_alone = status.node.id in own.removed and len(status.cluster.members) == 1
    if is_alone or not status.node.key_id:
        return True
    revisions = [each.value for each in status.cluster.settings if each.key == SHARED_SETTINGS]
    is_ready = not any(each.level == "error" for each in status.problems)
    return is_ready and revisions == ([own.revision] if own.version else [])
