"""Which node a command talks to. By default it is the node of this host's configuration."""

from __future__ import annotations

import argparse
import fcntl
import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from eagle_node.api.client import ApiClient
from eagle_node.api.server import read_token
from eagle_node.cli.arguments import API_VARIABLE, PROXY_VARIABLE, TOKEN_VARIABLE
from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.load import load, parse_value, service_file
from eagle_node.config.values import parse_http_url


def api_client(arguments: argparse.Namespace, *, read_only: bool = False) -> ApiClient:
    """A client of the node at ``--api``. With ``--node``, that node forwards the requests."""
    path = token_file(arguments)
    token = read_token(path) if path else None
    client = ApiClient(api_url(arguments), token=token, read_only=read_only)
    return client.of_node(node) if (node := getattr(arguments, "node", None)) else client


def own_client(config: Config) -> ApiClient:
    """A client of the node that runs with ``config``. Raises `UsageError` without its token."""
    token = read_token(config.api_token_file) if config.api_token_file else None
    return ApiClient(own_url(config, "api"), token=token)


def own_config(arguments: argparse.Namespace) -> Config:
    """The configuration at ``--config``, by default that of the service. Raises `UsageError`."""
    return load({}, file=service_file(arguments.config, os.environ), environment=os.environ)


def api_url(arguments: argparse.Namespace) -> str:
    """The URL of the control API. Raises `UsageError`."""
    if text := arguments.api or os.environ.get(API_VARIABLE):
        return parse_value(parse_http_url, text, "--api")
    return own_url(_config_or_defaults(arguments), "api")


def proxy_url(arguments: argparse.Namespace) -> str:
    """The URL of the proxy. Raises `UsageError`."""
    if text := arguments.proxy or os.environ.get(PROXY_VARIABLE):
        return parse_value(parse_http_url, text, "--proxy")
    return own_url(_config_or_defaults(arguments), "proxy")


def token_file(arguments: argparse.Namespace) -> Path | None:
    """The file with the API's token. The token of this host's node goes to that node only."""
    if path := arguments.api_token_file or os.environ.get(TOKEN_VARIABLE):
        return Path(path)
    config = _config_or_defaults(arguments)
    own = config.api_token_file
    if own is None or not os.access(own, os.R_OK):
        return None
    return own if api_url(arguments) == own_url(config, "api") else None


def _config_or_defaults(arguments: argparse.Namespace) -> Config:
    """A node keeps running while its file is broken, and ``status`` must be able to say so."""
    try:
        return own_config(arguments)
    except UsageError:
        if arguments.config:
            raise
        return Config()


def own_url(config: Config, name: str) -> str:
    """The URL of the listener ``api`` or ``proxy``, at the port that the running node has."""
    listen = config.api_listen if name == "api" else config.proxy_listen
    port = read_ports(config.data_dir).get(name)
    return f"http://{local_address(Address(listen.host, port or listen.port))}"


def local_address(listen: Address) -> Address:
    """Where this host reaches one of its own listeners."""
    return Address("127.0.0.1", listen.port) if listen.host in ("0.0.0.0", "::") else listen


class RunningNode(Struct, frozen=True, kw_only=True):
    """The process that holds a data directory."""

    pid: int | None
    """None if the lock file has none."""
    ports: Mapping[str, int]
    """Empty while the node starts."""


def running_node(data_dir: Path) -> RunningNode | None:
    """The process that holds ``data_dir``; None: there is none, or it cannot be seen."""
    with suppress(OSError), (data_dir / "lock").open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            pid = lock.read(32).strip()
            return RunningNode(pid=int(pid) if pid.isdigit() else None, ports=read_ports(data_dir))
    return None


def read_ports(data_dir: Path) -> dict[str, int]:
    """The ports of the node that runs on ``data_dir``; empty while it starts."""
    try:
        return dict(json.loads((data_dir / "ports.json").read_bytes()))
    except (OSError, ValueError):
        return {}
