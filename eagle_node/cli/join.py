"""``init`` makes the first host of a cluster, ``join`` each further one; ``token`` invites them.

``init`` and ``join`` decide and ask everything before they write anything, and write only what
differs. If one is interrupted, the same command does what is left.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout, suppress
from pathlib import Path

from msgspec.structs import replace

from eagle_node.api.schema import Status
from eagle_node.app.identity import RoleNames, advertised_host, forget_membership, stored_node_id
from eagle_node.cli import service
from eagle_node.cli.arguments import given_options
from eagle_node.cli.cluster_settings import change_shared, require_member
from eagle_node.cli.config_files import INIT_FILE, ConfigFiles, write_error
from eagle_node.cli.mirror import RuntimeSetUp, installed_set_up, prepare_set_up, set_up
from eagle_node.cli.node_api import own_client, running_node
from eagle_node.cli.output import Exit, print_json
from eagle_node.common.errors import EagleError, Unavailable, UsageError
from eagle_node.common.files import exists, write_atomically
from eagle_node.common.net import Address, parse_address, parse_ip
from eagle_node.config.config import Config
from eagle_node.config.load import SERVICE_FILE, deciding_layers, parse_value
from eagle_node.config.shared import SharedSettings, parse_settings, read_settings, write_settings
from eagle_node.config.values import PEER_PORT, parse_registry_name
from eagle_node.peer.paths import Outcome, check_path
from eagle_node.security.cluster_key import (
    KeyRing,
    format_keys,
    load_key_file,
    new_key,
    parse_keys,
    refuse_link,
    replace_key_file,
)
from eagle_node.security.join import JoinToken, Welcome, request_join

KEY_FILE = Path("keys", "cluster.key")
"""Beside the configuration. The node owns the directory, so that it can replace the file."""
_JOINED_S = 30.0
"""Time for a started node to find its cluster."""


def init(arguments: argparse.Namespace) -> Exit:
    """Give this host a cluster key unless it has one, start its node, and print the join line."""
    host = _Host(arguments)
    keys = host.keys or new_key()
    config = host.config
    is_static = config.role is not None or config.seeder or config.tracker
    with redirect_stdout(sys.stderr if arguments.json else sys.stdout):
        require_member(config)
        host.plan({} if is_static else {"role": "auto"})
        runtimes = host.choose_runtimes(read_settings(config.data_dir), follows_cluster=False)
        host.install(keys)
        host.start()
        try:
            code = host.set_up_runtimes(runtimes)
            if runtimes is not None:
                asyncio.run(change_shared(host.config, lambda old: _with_set_up(old, runtimes)))
        except EagleError as error:  # the cluster works, so the other hosts may join
            print(f"eagle-node: {error}", file=sys.stderr)
            code = Exit.FAILURE
    _print_invitation(arguments, host.files, keys, runtimes)
    return code


def token(arguments: argparse.Namespace) -> None:
    """Print a line that joins other hosts. Raises `UsageError` if this host has no key."""
    files = ConfigFiles(arguments.config)
    config = files.load()
    path = config.cluster_key_file
    if path is not None and not os.access(path, os.R_OK) and os.geteuid() != 0:
        raise UsageError(f"cannot read {path}; run this as root")
    if path is None or not exists(path):
        raise UsageError(
            "this host is in no cluster; run this on a host that is, or start one: eagle-node init"
        )
    require_member(config)
    _print_invitation(arguments, files, load_key_file(path), None)


def join(arguments: argparse.Namespace) -> Exit:
    """Get the cluster's key and settings from a member, and start this host's node with them.

    Raises `EagleError` if the host has the key of another cluster, unless ``--force`` is given.
    """
    address = parse_value(
        lambda text: parse_address(text, default_port=PEER_PORT), arguments.address, "ADDRESS"
    )
    text = sys.stdin.readline().strip() if arguments.token == "-" else arguments.token
    invitation = JoinToken.parse(text)
    host = _Host(arguments)
    own = host.keys
    welcome = asyncio.run(request_join(address, invitation))
    keys = parse_keys(welcome.keys.decode("ascii", "replace"), source=f"the answer of {address}")
    settings = parse_settings(welcome.settings)
    was_removed = stored_node_id(host.config.data_dir) in settings.removed
    is_member = own is not None and any(each in keys.ring() for each in own.ring())
    if own is not None and not (is_member or was_removed or arguments.force):
        raise EagleError(
            f"this host belongs to another cluster, or has missed a rotation: it has key "
            f"{own.key_id()}, {address} has {keys.key_id()}; to replace it, add --force"
        )
    host.files.shared = settings
    options = host.options_for(welcome, has_other_key=own is not None and not is_member)
    if "join" in options:
        asyncio.run(_require_route(address, welcome))
    host.plan(options)
    runtimes = host.choose_runtimes(settings, follows_cluster=True)
    is_new = was_removed or not is_member
    host.install(keys, settings if is_new else None)
    if host.start() and host.config.in_cluster:
        alive = asyncio.run(_until_joined(host.config))
        print(f"joined the cluster {welcome.cluster}: {alive} nodes")
    try:
        return host.set_up_runtimes(runtimes)
    except EagleError as error:
        raise EagleError(
            f"this host has joined, but its runtimes are not set up: {error}; then run this again"
        ) from error


async def _require_route(address: Address, welcome: Welcome) -> None:
    """Raise `Unavailable` if this host reaches none of the addresses that members advertise."""
    members = [each for each in map(parse_address, welcome.join) if parse_ip(each.host)]
    if not members or address in members:
        return
    checks = await asyncio.gather(*(check_path(each, 0) for each in members))
    if all(each.outcome is Outcome.NO_CONNECTION for each in checks):
        raise Unavailable(
            f"{address} answers, but this host cannot reach the addresses that the members "
            f"advertise ({', '.join(map(str, members))}); add a route to them, or set advertise on "
            "each member to an address that all hosts reach"
        )


def _with_set_up(settings: SharedSettings, runtimes: RuntimeSetUp) -> SharedSettings:
    """The cluster's settings, with which other hosts are set up as this one is."""
    registries = tuple(dict.fromkeys((*settings.registries, *runtimes.registries)))
    chosen = runtimes.has_https_proxy
    has_proxy = settings.has_https_proxy if chosen is None else chosen
    return settings.changed(has_mirror=True, registries=registries, has_https_proxy=has_proxy)


def _print_invitation(
    arguments: argparse.Namespace, files: ConfigFiles, keys: KeyRing, runtimes: RuntimeSetUp | None
) -> None:
    config = files.load()
    settings = read_settings(config.data_dir)
    if runtimes is None and not settings.has_mirror and files.path == SERVICE_FILE:
        runtimes = installed_set_up()  # by mirror install, or by release 0.2.0
    if runtimes is not None:
        settings = _with_set_up(settings, runtimes)
    invitation = JoinToken.issue(keys, int(time.time() + arguments.ttl))
    address = _own_address(config)
    words = ["eagle-node", "join", address, invitation.text]
    if settings.has_mirror and not settings.registries:
        words.append("--mirror")
    words += [word for name in settings.registries for word in ("--registry", name)]
    if settings.has_https_proxy:
        words.append("--https-proxy")
    if arguments.json:
        head = {"address": address, "token": invitation.text, "expires_at": invitation.expires_at}
        print_json({**head, "command": shlex.join(words)})
        return
    if arguments.command == "init":
        print()
    print(f"Run this on each other host. It is a secret, and valid until {invitation.expiry}:\n")
    print(f"  {shlex.join(words)}")


def _own_address(config: Config) -> str:
    """Where other hosts reach this node's peer port; the default port is left out."""
    names = RoleNames(config)
    asyncio.run(names.look_up())
    host = advertised_host(config, names.seeder_hosts())
    port = config.peer_port
    if running := running_node(config.data_dir):
        port = running.ports.get("peer", port)
        with suppress(EagleError):  # it may have followed its members to another network
            host = asyncio.run(_status(config)).node.address
    return host if port == PEER_PORT else str(Address(host, port))


class _Host:
    """This host's configuration, key file and service. Methods raise `EagleError`."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments = arguments
        self._has_changed = False
        self._registries = tuple(
            parse_value(parse_registry_name, text, "--registry")
            for text in arguments.registries or ()
        )
        if arguments.mirror is False and (self._registries or arguments.https_proxy):
            raise UsageError("--no-mirror excludes --registry and --https-proxy")
        self.files = ConfigFiles(arguments.config)
        given = given_options(arguments)
        self.files.load(given)  # an error names the flag, or the line of a file
        flags = {name: texts[-1] for name, texts in given.items()}
        if "data-dir" in flags:
            flags["data-dir"] = os.path.abspath(flags["data-dir"])
        self._flags = flags
        self.files.plan(INIT_FILE, flags)
        self.config = self.files.load()
        self.keys = self._read_keys()
        """Those that this host had at the start."""

    def options_for(self, welcome: Welcome, *, has_other_key: bool) -> dict[str, object]:
        """The options with which the node finds the cluster of ``welcome``."""
        config = self.config
        options: dict[str, object] = {}
        if welcome.cluster != config.cluster:
            options["cluster"] = welcome.cluster
        named = {"join": welcome.join, "seeder": welcome.seeder, "tracker": welcome.tracker}
        if has_other_key:  # no node of the former cluster stays
            is_set = {name for layer in self.files.layers() for name in layer.values}
            options |= {name: () for name in named if name in is_set}
        names_others = any(str(each) != "mdns" for each in (*config.join, *config.seeder))
        if has_other_key or self.keys is None or not names_others or self._is_outdated(welcome):
            options |= {name: texts for name, texts in named.items() if texts}
        return options

    def _is_outdated(self, welcome: Welcome) -> bool:
        """Whether ``join`` has only IP addresses, and nothing shows that they lead to a member."""
        targets = self.config.join
        are_fixed = all(isinstance(each, Address) and parse_ip(each.host) for each in targets)
        is_any_member = any(str(each) in welcome.join for each in targets)
        if not (targets and welcome.join and are_fixed) or is_any_member:
            return False
        if running_node(self.config.data_dir) is not None:
            with suppress(EagleError):
                return asyncio.run(_status(self.config)).cluster.count_alive() <= 1
        return True

    def plan(self, options: Mapping[str, object]) -> None:
        """`install` is to write these options, and the name of the key file."""
        self.files.plan(INIT_FILE, options)
        if self.config.cluster_key_file is None:
            self.files.plan(INIT_FILE, {"cluster-key-file": str(self._key_path())})
        self.config = self.files.load()
        self._print_overridden([*self._flags, *options])

    def _print_overridden(self, names: Sequence[str]) -> None:
        """Name the planned options to which a later file gives another value."""
        layers = self.files.layers()
        planned = self.files.options_in(INIT_FILE)
        for name in names:
            for layer in deciding_layers(layers, name):
                if layer.written[name] != planned[name]:
                    print(f"note: on this host, {name} is set by {layer.place_of(name)}")

    def choose_runtimes(
        self, settings: SharedSettings, *, follows_cluster: bool
    ) -> RuntimeSetUp | None:
        """What `set_up_runtimes` is to do, checked and asked for. None: nothing."""
        arguments = self._arguments
        is_wanted = arguments.mirror or self._registries or arguments.https_proxy
        is_inherited = follows_cluster and settings.has_mirror and arguments.mirror is None
        if not (is_wanted or is_inherited):
            return None
        wanted = RuntimeSetUp(
            registries=tuple(dict.fromkeys((*settings.registries, *self._registries))),
            has_https_proxy=arguments.https_proxy,
        )
        added = [name for name in self._registries if name not in settings.registries]
        has_proxy = prepare_set_up(self.config, wanted, added, may_ask=not arguments.yes)
        return replace(wanted, has_https_proxy=has_proxy)

    def install(self, keys: KeyRing, settings: SharedSettings | None = None) -> None:
        """Write what differs. With ``settings`` the node becomes a new member, which has them.

        A first key is written before the configuration that names it. Another key is written last,
        because a host that has it counts as a member and keeps its addresses.
        """
        with self.files.locked():
            self._install(keys, settings)

    def _install(self, keys: KeyRing, settings: SharedSettings | None) -> None:
        key_path = self._key_path()
        own = self._read_keys()
        if own not in (self.keys, keys):
            raise EagleError(f"{key_path} has just been changed by another program; run this again")
        self._has_changed = keys != own or self.files.has_changes or settings is not None
        if not self._has_changed:
            print(f"this host is set up already, with key {keys.key_id()}")
            return
        if keys != own:
            refuse_link(key_path)
        if self.files.is_of_service:
            service.require_restart()
        try:
            if own is None:
                self._write_settings(settings)
                self._create_key_file(keys)
            self.files.write()
            if own is not None:
                self._write_settings(settings)
        except OSError as error:
            raise write_error(error) from error
        if own is not None and keys != own:
            replace_key_file(key_path, keys)
        if keys != own:
            print(f"{key_path}: key {keys.key_id()}")

    def start(self) -> bool:
        """Start the service, or say how to start the node. Returns whether it runs already."""
        if self.files.is_of_service:
            service.start_service(restart=self._has_changed or not self._runs_with_key())
            print(f"{service.UNIT}: enabled and running")
            return True
        is_running = running_node(self.config.data_dir) is not None
        has_id = stored_node_id(self.config.data_dir) is not None  # else it ran before the join
        if is_running and has_id and not self._has_changed:
            return True
        command = shlex.join(["eagle-node", "run", "--config", str(self.files.path)])
        if not is_running and self.files.path == SERVICE_FILE and service.is_masked():
            command = service.how_to_start(has_key=True)
        print(f"{'restart' if is_running else 'start'} the node of this host: {command}")
        return False

    def set_up_runtimes(self, wanted: RuntimeSetUp | None) -> Exit:
        """Configure, restart and check the container runtimes."""
        if wanted is not None:
            return set_up(self.config, wanted, assume_yes=self._arguments.yes)
        if self._arguments.mirror is None and installed_set_up() is None:
            print("to let the container runtimes pull through the node, add --mirror")
        return Exit.OK

    def _runs_with_key(self) -> bool:
        """False after an earlier run that wrote the files, and was interrupted."""
        with suppress(EagleError):
            return bool(asyncio.run(_status(self.config)).node.key_id)
        return False

    def _read_keys(self) -> KeyRing | None:
        path = self._key_path()
        return load_key_file(path) if os.path.lexists(path) else None

    def _key_path(self) -> Path:
        return self.config.cluster_key_file or self.files.path.absolute().parent / KEY_FILE

    def _write_settings(self, settings: SharedSettings | None) -> None:
        """Raises `OSError`."""
        if settings is not None:
            forget_membership(self.config.data_dir)
        if settings is not None and settings.version:
            write_settings(self.config.data_dir, settings)

    def _create_key_file(self, keys: KeyRing) -> None:
        """The file has its directory's owner from the start. Raises `OSError`."""
        path = self._key_path()
        directory = path.parent
        if directory.name == KEY_FILE.parent.name or not exists(directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            service.give_to_service(directory)
        content = format_keys(keys).encode()
        write_atomically(path, content, mode=0o600, owner=directory.stat(), is_durable=True)
        service.give_to_service(path)


async def _status(config: Config) -> Status:
    async with own_client(config) as api:
        return await api.status()


async def _until_joined(config: Config) -> int:
    """The number of live nodes, once there is another. Raises `Unavailable` with the cause."""
    deadline = time.monotonic() + _JOINED_S
    while True:
        status = await _status(config)
        if (alive := status.cluster.count_alive()) > 1:
            return alive
        if time.monotonic() > deadline:
            causes = "; ".join(f"{each.text}; {each.remedy}" for each in status.problems)
            causes = causes or "eagle-node doctor looks for the cause"
            raise Unavailable(f"the node runs with the key, but has not found the others: {causes}")
        await asyncio.sleep(0.2)
