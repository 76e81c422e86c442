"""``leave`` ends this host's membership; ``uninstall`` also takes back its files.

The runtimes are restored first, and the node stops only when none needs it any more. If a command
is interrupted, the same command does what is left.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from eagle_node.api.schema import MemberStatus, Status
from eagle_node.app.identity import forget_membership, stored_node_id
from eagle_node.cache.files import delete_cache
from eagle_node.cli import service
from eagle_node.cli.config_files import INIT_FILE, SET_FILE, ConfigFiles, write_error
from eagle_node.cli.join import KEY_FILE
from eagle_node.cli.mirror import take_back, uses_node
from eagle_node.cli.node_api import own_client, running_node, signal_node
from eagle_node.cli.output import Exit
from eagle_node.cli.rotate import record_removal
from eagle_node.common.errors import EagleError, Unavailable, UsageError
from eagle_node.common.files import exists, is_directory, partial_file
from eagle_node.config.config import Config
from eagle_node.config.load import SERVICE_FILE, deciding_layers
from eagle_node.config.shared import read_settings
from eagle_node.security.trust_stores import RECORD, TrustStores, end_trust

_STOP_S = 60.0
_OTHER_NODES = ("join", "seeder", "tracker")
"""The options that name nodes of the cluster."""


def leave(arguments: argparse.Namespace) -> Exit:
    """Restore the runtimes, stop the node, and delete its key. The cache stays."""
    files = ConfigFiles(arguments.config)
    config = files.load()
    _require_root(files)
    _require_other_replicas(files, config)
    if not _release_runtimes(files, config, assume_yes=arguments.yes):
        return Exit.INCOMPLETE
    _end_membership(files, config)
    if not files.has_changes:  # else there is no configuration
        files.plan(INIT_FILE, dict.fromkeys((*_OTHER_NODES, "cluster", "cluster-key-file")))
        files.plan(SET_FILE, dict.fromkeys((*_OTHER_NODES, "vip")))
        is_set = {name for layer in files.layers() for name in layer.values}
        files.plan(INIT_FILE, {name: () for name in _OTHER_NODES if name in is_set})
        with files.locked():
            files.write()
    _print_vip_note(files, config)
    print("this host has left its cluster, and keeps its cache; init or join starts it again")
    return Exit.OK


def uninstall(arguments: argparse.Namespace) -> Exit:
    """Take back all that this program has done to the host.

    With a broken configuration, that needs a stopped node or ``--keep-data``.
    """
    files = ConfigFiles(arguments.config)
    _require_root(files)
    config = _config_or_defaults(files, keeps_data=arguments.keep_data)
    if not arguments.keep_data:
        _require_other_replicas(files, config)
    if not _release_runtimes(files, config, assume_yes=arguments.yes):
        return Exit.INCOMPLETE
    record = config.data_dir / RECORD
    if exists(record) or (files.path == SERVICE_FILE and TrustStores(record).installed()):
        for path in end_trust(config.data_dir):
            print(f"{path}: removed")
    if arguments.keep_data:
        _stop(files, config)
        return Exit.OK
    _end_membership(files, config)
    try:
        has_other_files = _delete_data(config.data_dir)
        for path in map(files.drop_in, (INIT_FILE, SET_FILE)):
            _delete(path)
    except OSError as error:
        raise write_error(error) from error
    if has_other_files:
        _keep_naming(files, config.data_dir)
    with suppress(OSError):  # the operator has files there
        files.drop_in(INIT_FILE).parent.rmdir()
    print("all is taken back; the program itself goes with its package")
    return Exit.OK


def _config_or_defaults(files: ConfigFiles, *, keeps_data: bool) -> Config:
    """The defaults do not show what a running node holds, so they may not delete its data."""
    try:
        return files.load()
    except UsageError as error:
        if files.path != SERVICE_FILE:
            raise
        config = Config(cluster_key_file=SERVICE_FILE.parent / KEY_FILE)
        if keeps_data:
            return config
        if running_node(config.data_dir) or service.is_active():
            raise UsageError(f"{error}; correct that, or stop the node first") from error
        print(f"note: {error}; so the cluster is not told, and only {config.data_dir} is deleted")
        return config


def _print_vip_note(files: ConfigFiles, before: Config) -> None:
    """A node that keeps ``vip`` takes the address from its former cluster at the next failover."""
    if before.vip is None:
        return
    if deciding := deciding_layers(files.layers(), "vip"):
        print(
            f"note: {deciding[-1].place_of('vip')} still names the cluster's virtual IP; remove "
            "it, or this host may take the address when its node starts outside of that cluster"
        )
    else:
        print(
            f"note: vip is no longer set; to set it again: eagle-node config set vip {before.vip}"
        )


def _require_root(files: ConfigFiles) -> None:
    if files.path == SERVICE_FILE and os.geteuid() != 0:
        raise UsageError("this changes the service and the runtimes; run it as root (sudo)")


def _require_other_replicas(files: ConfigFiles, config: Config) -> None:
    """Raise `EagleError` if the hosts that stay would lose an import, or if that is unknown."""
    if running_node(config.data_dir) is None:
        if files.is_of_service and service.is_active():
            raise EagleError(
                f"the service runs on another data-dir than {config.data_dir}, so nothing was "
                "changed; set data-dir to that one, or stop the service first"
            )
    elif config.in_cluster and (names := asyncio.run(_held_only_here(config))):
        more = f" and of {len(names) - 1} more" if len(names) > 1 else ""
        raise EagleError(
            f"this host has the only live replica of {names[0]}{more}, or what is left of it, so "
            "nothing was changed; make another (eagle-node import NAME --replicas 2), or give it "
            "up: eagle-node images NAME --remove, or stop the node first"
        )


async def _held_only_here(config: Config) -> list[str]:
    """The names of such imports; none if the node is the last one, or does not answer."""
    with suppress(EagleError):
        async with own_client(config) as api:
            status = await api.status()
            if _staying_members(config, status):
                imports = (await api.imports()).imports
                own = (status.node.name,)
                return [
                    each.image
                    for each in imports
                    if each.holders == own or (each.is_held_here and not each.holders)
                ]
    return []


def _staying_members(config: Config, status: Status) -> list[MemberStatus]:
    """The other members, also those that are stopped or cut off: they may return."""
    gone = {status.node.id, *read_settings(config.data_dir).removed}
    return [each for each in status.cluster.members if each.id not in gone]


def _release_runtimes(files: ConfigFiles, config: Config, *, assume_yes: bool) -> bool:
    """Returns whether all runtimes can pull without the node now."""
    if files.path != SERVICE_FILE and not uses_node(config):
        return True
    left = take_back(assume_yes=assume_yes)
    if left:
        print(
            f"left to do: {'; '.join(left)}, and this command again; or add --yes. Until then the "
            "node keeps running, because it is an HTTPS proxy. The runtimes' files are restored "
            "already; to keep the node instead, repeat your eagle-node mirror install"
        )
    return not left


def _end_membership(files: ConfigFiles, config: Config) -> None:
    node_id = stored_node_id(config.data_dir)
    if node_id and config.in_cluster and config.cluster_key_file:
        asyncio.run(_say_goodbye(config, node_id))
    _stop(files, config)
    key = config.cluster_key_file
    try:
        forget_membership(config.data_dir)
        if key is not None and key.absolute() == files.path.absolute().parent / KEY_FILE:
            _delete(key)
            partial_file(key).unlink(missing_ok=True)
            with suppress(OSError):
                key.parent.rmdir()
        elif key is not None and exists(key):
            print(f"note: {key} is your own file, and still holds the cluster key")
    except OSError as error:
        raise write_error(error) from error


async def _say_goodbye(config: Config, node_id: str) -> None:
    """Tell the others that this node will not return, so that no rotation waits for it."""
    remedy = f"on another host, run: eagle-node remove {config.name}"
    if running_node(config.data_dir) is None:
        print(f"note: the node does not run, so the cluster is not told; {remedy}")
        return
    try:
        async with own_client(config) as api:
            others = _staying_members(config, await api.status())
        if any(each.state == "alive" for each in others):
            await record_removal(config, [node_id])
        elif others:
            print(f"note: no other node answers, so the cluster is not told; {remedy}")
    except EagleError as error:
        print(f"note: the cluster is not told: {error}; {remedy}")


def _stop(files: ConfigFiles, config: Config) -> None:
    """The node hands its roles over as it stops. Raises `EagleError`."""
    if files.is_of_service:
        service.stop_service()
        print(f"{service.UNIT}: stopped and disabled")
    signal_node(config.data_dir, signal.SIGTERM)
    deadline = time.monotonic() + _STOP_S
    while running_node(config.data_dir) is not None:
        if time.monotonic() > deadline:
            raise Unavailable(
                f"a node still runs on {config.data_dir}; stop it, and run this again"
            )
        time.sleep(0.1)


def _keep_naming(files: ConfigFiles, data_dir: Path) -> None:
    """A purge looks for the service's files in ``data-dir``. It keeps their owner, if any are left.

    The next system user would otherwise get that id, and could read them.
    """
    with suppress(UsageError):
        if data_dir not in (Config().data_dir, files.load().data_dir):
            files.plan(INIT_FILE, {"data-dir": str(data_dir)})
            files.write()
            print("note: it names data-dir only, so that a purge finds the files that are left")


def _delete_data(data_dir: Path) -> bool:
    """Returns whether files are left. Raises `OSError`.

    Other directories stay, such as a blob store or a mount. A data directory with another name than
    the program's may also hold others' files, so it loses only the cache.
    """
    if not is_directory(data_dir):
        return False
    delete_cache(data_dir / "cache")
    if data_dir.name == "eagle-node":
        for path in (*data_dir.glob("catalog/*"), *data_dir.iterdir()):
            if path.is_symlink() or not is_directory(path):
                path.unlink()
        with suppress(OSError):
            (data_dir / "catalog").rmdir()
    has_more = any(files for _, _, files in data_dir.walk())
    rest = "; delete its other files yourself" if has_more else ""
    print(f"{data_dir}: the cache is deleted{rest}")
    return has_more


def _delete(path: Path) -> None:
    if os.path.lexists(path):
        path.unlink()
        print(f"{path}: removed")
