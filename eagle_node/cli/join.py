"""``init`` makes the first host of a cluster, ``join`` each further one.

Both decide everything before they write anything, and write only what differs. If one is
interrupted, the same command does what is left.
"""

from __future__ import annotations

import argparse
import asyncio
import errno
import os
import shlex
import sys
import time
import tomllib
from collections.abc import Mapping
from contextlib import redirect_stdout, suppress
from pathlib import Path

from eagle_node.api.schema import Status
from eagle_node.app.identity import advertised_host
from eagle_node.cli import service
from eagle_node.cli.arguments import given_options
from eagle_node.cli.node_api import own_client, running_node
from eagle_node.cli.output import Exit, print_json
from eagle_node.common.errors import EagleError, Unavailable, UsageError
from eagle_node.common.files import write_atomically
from eagle_node.common.net import Address, parse_address
from eagle_node.config.config import OPTIONS, Config
from eagle_node.config.edit import Value, with_options
from eagle_node.config.load import FILE_VARIABLE, SERVICE_FILE, load, parse_value, read_file
from eagle_node.config.values import parse_registry_name
from eagle_node.security.cluster_key import (
    KeyRing,
    format_keys,
    load_key_file,
    new_key,
    parse_keys,
    replace_key_file,
)
from eagle_node.security.join import JoinToken, request_join

_KEY_FILE = Path("keys", "cluster.key")
"""Beside the configuration. The node owns the directory, so that it can replace the file."""
_JOINED_S = 30.0
"""Time for a started node to find its cluster."""


def init(arguments: argparse.Namespace) -> Exit:
    """Give this host a cluster key unless it has one, start its node, and print the join line."""
    host = _Host(arguments)
    keys = host.keys() or new_key()
    is_static = host.config.role is not None or host.config.seeder or host.config.tracker
    with redirect_stdout(sys.stderr if arguments.json else sys.stdout):
        host.install(keys, {} if is_static else {"role": "auto"})
        host.start()
        try:
            code = host.set_up_runtimes()
        except EagleError as error:  # the cluster works, so the other hosts may join
            print(f"eagle-node: {error}", file=sys.stderr)
            code = Exit.FAILURE
    token = JoinToken.issue(keys, int(time.time() + arguments.ttl))
    address = host.address()
    words = ["eagle-node", "join", address, token.text]
    if arguments.mirror:
        words.append("--mirror")
    words += [word for name in host.registries for word in ("--registry", name)]
    if arguments.json:
        document = {"address": address, "token": token.text, "expires_at": token.expires_at}
        print_json({**document, "command": shlex.join(words)})
    else:
        print(f"\nRun this on each other host. It is a secret, and valid until {token.expiry}:\n")
        print(f"  {shlex.join(words)}")
    return code


def join(arguments: argparse.Namespace) -> Exit:
    """Get the cluster key from a member, and start this host's node with it.

    Raises `EagleError` if the host has the key of another cluster, unless ``--force`` is given.
    """
    port = int(OPTIONS["peer-port"].default)
    address = parse_value(
        lambda text: parse_address(text, default_port=port), arguments.address, "ADDRESS"
    )
    token = JoinToken.parse(
        sys.stdin.readline().strip() if arguments.token == "-" else arguments.token
    )
    host = _Host(arguments)
    own = host.keys()
    welcome = asyncio.run(request_join(address, token))
    keys = parse_keys(welcome.keys.decode("ascii", "replace"), source=f"the answer of {address}")
    is_member = own is not None and any(each in keys.ring() for each in own.ring())
    if own is not None and not is_member and not arguments.force:
        raise EagleError(
            f"this host belongs to another cluster, or has missed a rotation: it has key "
            f"{own.key_id()}, {address} has {keys.key_id()}; to replace it, add --force"
        )
    options: dict[str, Value] = {}
    if welcome.cluster != host.config.cluster:
        options["cluster"] = welcome.cluster
    named = {"join": welcome.join, "seeder": welcome.seeder, "tracker": welcome.tracker}
    if own is not None and not is_member:  # no node of the former cluster stays
        options |= {name: () for name in named if host.has_option(name)}
    if not (is_member and host.names_other_nodes):
        options |= {name: texts for name, texts in named.items() if texts}
    host.install(keys, options)
    if host.start() and host.config.in_cluster:
        alive = asyncio.run(_until_joined(host.config))
        print(f"joined the cluster {welcome.cluster}: {alive} nodes")
    return host.set_up_runtimes()


class _Host:
    """This host's configuration file, key file and service. Methods raise `EagleError`."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments = arguments
        self._path = Path(arguments.config or os.environ.get(FILE_VARIABLE) or SERVICE_FILE)
        self._old_text = read_file(self._path) if os.path.lexists(self._path) else ""
        self._has_changed = False
        self.registries = [
            parse_value(parse_registry_name, text, "--registry")
            for text in arguments.registries or ()
        ]
        given = given_options(arguments)
        self._load(self._old_text, given)  # an error names the flag, or the line of the old file
        flags = {name: texts[-1] for name, texts in given.items()}
        if "data-dir" in flags:
            flags["data-dir"] = os.path.abspath(flags["data-dir"])
        self._text = with_options(self._old_text, flags)
        self.config = self._load(self._text)

    @property
    def names_other_nodes(self) -> bool:
        """Whether the configuration has addresses or names of other nodes."""
        return any(str(each) != "mdns" for each in (*self.config.join, *self.config.seeder))

    def has_option(self, name: str) -> bool:
        """Whether the configuration file sets this option."""
        return name in tomllib.loads(self._text)

    def keys(self) -> KeyRing | None:
        """The keys that this host has."""
        path = self._key_path()
        return load_key_file(path) if os.path.lexists(path) else None

    def install(self, keys: KeyRing, options: Mapping[str, Value]) -> None:
        """Write ``keys`` and ``options`` where they differ.

        A first key is written before the configuration that names it. Another key is written last,
        because a host that has it counts as a member and keeps its addresses.
        """
        key_path = self._key_path()
        text = with_options(self._text, options)
        if self.config.cluster_key_file is None:
            text = with_options(text, {"cluster-key-file": str(key_path)})
        self.config = self._load(text)
        own = self.keys()
        self._has_changed = keys != own or text != self._old_text
        if not self._has_changed:
            print(f"this host is set up already, with key {keys.key_id()}")
            return
        if self._is_service():
            service.require_restart()
        try:
            if own is None:
                self._create_key_file(keys)
            if text != self._old_text:
                self._write_config(text)
        except OSError as error:
            raise UsageError(_write_error(error)) from error
        if own is not None and keys != own:
            replace_key_file(key_path, keys)
        if keys != own:
            print(f"{key_path}: key {keys.key_id()}")

    def start(self) -> bool:
        """Start the service, or say how to start the node. Returns whether it runs already."""
        if self._is_service():
            service.start_service(restart=self._has_changed or not self._runs_with_key())
            print(f"{service.UNIT}: enabled and running")
            return True
        is_running = running_node(self.config.data_dir) is not None
        if is_running and not self._has_changed:
            return True
        command = shlex.join(["eagle-node", "run", "--config", str(self._path)])
        print(f"{'restart' if is_running else 'start'} the node of this host: {command}")
        return False

    def set_up_runtimes(self) -> Exit:
        """Configure, restart and check the container runtimes, if the user has asked for it."""
        if not (self._arguments.mirror or self.registries):
            print("to let the container runtimes pull through the node, add --mirror")
            return Exit.OK
        from eagle_node.cli.mirror import set_up

        is_sure = self._arguments.yes
        return set_up(config=self.config, registries=self.registries, assume_yes=is_sure)

    def address(self) -> str:
        """Where other hosts reach this node's peer port; the default port is left out."""
        host = advertised_host(self.config)
        port = self.config.peer_port
        if running := running_node(self.config.data_dir):
            port = running.ports.get("peer", port)
        is_default = port == int(OPTIONS["peer-port"].default)
        return host if is_default else str(Address(host, port))

    def _runs_with_key(self) -> bool:
        """False after an earlier run that wrote the files, and was interrupted."""
        with suppress(EagleError):
            return bool(asyncio.run(_status(self.config)).node.key_id)
        return False

    def _load(self, text: str, flags: Mapping[str, list[str]] | None = None) -> Config:
        """The service does not see this shell's variables, so they do not count."""
        environment = {"XDG_DATA_HOME": os.environ.get("XDG_DATA_HOME", "")}
        return load(flags or {}, file=str(self._path), environment=environment, text=text)

    def _key_path(self) -> Path:
        return self.config.cluster_key_file or self._path.absolute().parent / _KEY_FILE

    def _is_service(self) -> bool:
        return self._path == SERVICE_FILE and service.has_service()

    def _create_key_file(self, keys: KeyRing) -> None:
        """The file has its directory's owner from the start. Raises `OSError`."""
        path = self._key_path()
        directory = path.parent
        if directory.name == _KEY_FILE.parent.name or not directory.exists():
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            service.give_to_service(directory)
        content = format_keys(keys).encode()
        write_atomically(path, content, mode=0o600, owner=directory.stat(), is_durable=True)
        service.give_to_service(path)

    def _write_config(self, text: str) -> None:
        """Raises `OSError`."""
        template = self._path if self._old_text else None
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(self._path.resolve(), text.encode(), template=template, is_durable=True)
        print(f"{self._path}: {'changed' if self._old_text else 'created'}")


def _write_error(error: OSError) -> str:
    remedies = {errno.EROFS: "make it writable", errno.ENOSPC: "make room there"}
    remedy = remedies.get(error.errno or 0, "run this as root")
    return (
        f"cannot write {error.filename}: {error.strerror}; {remedy}, or name another place with "
        "--config FILE"
    )


async def _status(config: Config) -> Status:
    async with own_client(config) as api:
        return await api.status()


async def _until_joined(config: Config) -> int:
    """The number of live nodes, once there is another. Raises `Unavailable` with the cause."""
    deadline = time.monotonic() + _JOINED_S
    while True:
        status = await _status(config)
        if (alive := sum(each.state == "alive" for each in status.cluster.members)) > 1:
            return alive
        if time.monotonic() > deadline:
            causes = "; ".join(f"{each.text}; {each.remedy}" for each in status.problems)
            causes = causes or "eagle-node doctor looks for the cause"
            raise Unavailable(f"the node runs with the key, but has not found the others: {causes}")
        await asyncio.sleep(0.2)
