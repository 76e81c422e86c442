"""Which node a command talks to. By default it is the node of this host's configuration.

Any user can listen on the node's ports while it is stopped. So commands prefer its Unix socket and
its privileged port. At another port they check whose listener it is before they send a secret.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import pwd
import signal
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from eagle_node.api.client import ApiClient
from eagle_node.api.routes import SOCKET_FILE
from eagle_node.api.server import read_token
from eagle_node.cli.arguments import API_VARIABLE, PROXY_VARIABLE, TOKEN_VARIABLE
from eagle_node.common.errors import EagleError, Unavailable, UsageError
from eagle_node.common.local_sockets import can_connect, open_files, tcp_listeners
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.load import load, parse_value, service_file
from eagle_node.config.values import parse_http_url
from eagle_node.security.cluster_key import SERVICE_USER


def api_client(arguments: argparse.Namespace, *, read_only: bool = False) -> ApiClient:
    """A client of the node at ``--api``. With ``--node``, that node forwards the requests.

    Raises `UsageError`.
    """
    config = config_or_defaults(arguments)
    named = arguments.api_token_file or os.environ.get(TOKEN_VARIABLE)
    token_file = Path(named) if named else None
    text = arguments.api or os.environ.get(API_VARIABLE)
    url = parse_value(parse_http_url, text, "--api") if text else None
    is_own = url == f"http://{own_address(config, 'api')}"
    if url is None or (is_own and not _other_user_at(own_address(config, "api"), config)):
        client = own_client(config, token_file=token_file, read_only=read_only)
    else:  # the token of this host's node goes to that node only
        token = read_token(token_file) if token_file else None
        client = ApiClient(url, token=token, read_only=read_only)
    return client.of_node(node) if (node := getattr(arguments, "node", None)) else client


def own_client(
    config: Config, *, token_file: Path | None = None, read_only: bool = False
) -> ApiClient:
    """A client of the node that runs with ``config``, with all the rights that this user has.

    ``token_file`` replaces that of ``config``. Raises `UsageError` if it holds no token.
    """
    address = own_address(config, "api")
    url = f"http://{address}"
    socket: Path | None = config.data_dir / SOCKET_FILE
    may_start_later = not tcp_listeners(address) and os.access(config.data_dir, os.R_OK)
    if not may_start_later and not can_connect(config.data_dir / SOCKET_FILE):
        if user := _other_user_at(address, config):
            why = f"{address} belongs to user {user}; if that is the node, write --api {url}"
            return ApiClient(url, read_only=True, why_read_only=why)
        socket = _socket_of_listener(address)
    if token_file is None and config.api_token_file and os.access(config.api_token_file, os.R_OK):
        token_file = config.api_token_file
    token = read_token(token_file) if token_file else None  # other nodes may ask for it
    return ApiClient(url, token=token, socket=socket, read_only=read_only)


def _socket_of_listener(address: Address) -> Path | None:
    """The socket of the node at ``address``, if this user may use it.

    It finds a node that was started with ``--data-dir``, by the lock file that it keeps open.
    """
    for listener in tcp_listeners(address):
        if os.geteuid() in (0, listener.uid) and (pid := listener.process()):
            for _, target in open_files(pid):
                path = Path(f"/proc/{pid}/root{target}")
                if path.name != "lock":
                    continue
                socket = path.with_name(SOCKET_FILE)
                if can_connect(socket):
                    return _outlasting_process(socket, Path(target).with_name(SOCKET_FILE))
    return None


def _outlasting_process(in_proc: Path, plain: Path) -> Path:
    """``plain``, unless that is another file here, because the process is in a container."""
    with suppress(OSError):
        if plain.samefile(in_proc):
            return plain
    return in_proc


def _other_user_at(address: Address, config: Config) -> str:
    """A user who listens at ``address`` and is not known to run the node; empty if there is none.

    Known are root, this user, the service's user and the owner of the data directory.
    """
    known = {0, os.geteuid()}
    with suppress(KeyError):
        known.add(pwd.getpwnam(SERVICE_USER).pw_uid)
    with suppress(OSError):
        known.add(config.data_dir.stat().st_uid)
    for listener in tcp_listeners(address):
        if listener.uid not in known:
            with suppress(KeyError):
                return pwd.getpwuid(listener.uid).pw_name
            return str(listener.uid)
    return ""


def own_config(arguments: argparse.Namespace) -> Config:
    """The configuration at ``--config``, by default that of the service. Raises `UsageError`."""
    return load({}, file=service_file(arguments.config, os.environ), environment=os.environ)


async def complete_name(arguments: argparse.Namespace, name: str, *, asks_node: bool = True) -> str:
    """A short name of an image in full, by the node's ``default-registry``; any other as it is.

    Commands send no short name with a login: the node might complete it with another registry.
    Without an answer of the node, this host's configuration decides. A listener of another user is
    not asked, because it could choose who gets the login.
    """
    from eagle_node.registry.images import has_registry, parse_image

    if has_registry(name):  # also hf://… and a URL
        return name
    default = config_or_defaults(arguments).default_registry
    async with api_client(arguments) as api:
        if asks_node and not api.read_only:
            with suppress(Unavailable):  # `get` needs only the proxy
                default = (await api.status()).node.default_registry or default
    with suppress(EagleError):  # the command reports a malformed name
        return str(parse_image(name, default_registry=default))
    return name


def is_api_of_proxy(arguments: argparse.Namespace) -> bool:
    """Whether `api_client` and `proxy_url` mean the same node: both are given, or neither is."""
    has_api = bool(arguments.api or os.environ.get(API_VARIABLE))
    return has_api == bool(arguments.proxy or os.environ.get(PROXY_VARIABLE))


def proxy_url(arguments: argparse.Namespace) -> str:
    """The URL of the proxy, which gets the caller's credentials and resolves tags.

    Raises `UsageError`, and `Unavailable` if another user listens in the node's place.
    """
    if text := arguments.proxy or os.environ.get(PROXY_VARIABLE):
        return parse_value(parse_http_url, text, "--proxy")
    config = config_or_defaults(arguments)
    address = proxy_addresses(config)[0]
    if user := _other_user_at(address, config):
        raise Unavailable(
            f"nothing was sent: {address} belongs to user {user}, who could read credentials and "
            f"choose the content; if that is the node, write --proxy http://{address}"
        )
    return f"http://{address}"


def proxy_addresses(config: Config) -> list[Address]:
    """Where this host reaches the proxy. The privileged address comes first, if it is open."""
    address = own_address(config, "proxy")
    mirror = config.mirror_address
    if mirror and address.port == config.proxy_listen.port and tcp_listeners(mirror):
        return [mirror, address]
    return [address]


def config_or_defaults(arguments: argparse.Namespace) -> Config:
    """A node keeps running while its file is broken, and ``status`` must be able to say so."""
    try:
        return own_config(arguments)
    except UsageError:
        if arguments.config:
            raise
        return Config()


def own_address(config: Config, name: str) -> Address:
    """The address of the listener ``api`` or ``proxy``, at the port that the running node has."""
    listen = config.api_address if name == "api" else config.proxy_listen
    port = read_ports(config.data_dir).get(name)
    return local_address(Address(listen.host, port or listen.port))


def local_address(listen: Address) -> Address:
    """Where this host reaches one of its own listeners."""
    return Address("127.0.0.1", listen.port) if listen.host in ("0.0.0.0", "::") else listen


class RunningNode(Struct, frozen=True, kw_only=True):
    """The process that holds a data directory."""

    pid: int | None
    """None if the lock file has none."""
    ports: Mapping[str, int]
    """Empty while the node starts, and after a start on a full disk until there is room."""


def running_node(data_dir: Path) -> RunningNode | None:
    """The process that holds ``data_dir``; None: there is none, or it cannot be seen."""
    with suppress(OSError), (data_dir / "lock").open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            pid = lock.read(32).strip()
            return RunningNode(pid=int(pid) if pid.isdigit() else None, ports=read_ports(data_dir))
    return None


def signal_node(data_dir: Path, number: signal.Signals) -> bool:
    """Send a signal to the node that runs on ``data_dir``; returns whether it was sent.

    The id in the lock file is not trusted: the process must have that file open.
    """
    running = running_node(data_dir)
    if running is None or running.pid is None:
        return False
    lock = str((data_dir / "lock").resolve())
    if not any(target == lock for _, target in open_files(running.pid)):
        return False
    with suppress(OSError):
        os.kill(running.pid, number)
        return True
    return False


def read_ports(data_dir: Path) -> dict[str, int]:
    """The ports of the node that runs on ``data_dir``; empty while it starts."""
    try:
        return dict(json.loads((data_dir / "ports.json").read_bytes()))
    except (OSError, ValueError):
        return {}
