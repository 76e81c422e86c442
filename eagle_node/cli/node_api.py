"""Which node a command talks to."""

from __future__ import annotations

import argparse
import json
import os
from pathlib import Path

from eagle_node.api.client import ApiClient
from eagle_node.api.server import read_token
from eagle_node.cli.arguments import API_VARIABLE, DEFAULT_API, TOKEN_VARIABLE
from eagle_node.config.load import parse_value
from eagle_node.config.values import parse_http_url


def api_client(arguments: argparse.Namespace, *, read_only: bool = False) -> ApiClient:
    """A client of the node at ``--api``. With ``--node``, that node forwards the requests."""
    url, path = api_url(arguments), token_file(arguments)
    client = ApiClient(url, token=read_token(path) if path else None, read_only=read_only)
    return client.of_node(node) if (node := getattr(arguments, "node", None)) else client


def api_url(arguments: argparse.Namespace) -> str:
    text = arguments.api or os.environ.get(API_VARIABLE) or DEFAULT_API
    return parse_value(parse_http_url, text, "--api")


def token_file(arguments: argparse.Namespace) -> Path | None:
    path = arguments.api_token_file or os.environ.get(TOKEN_VARIABLE)
    return Path(path) if path else None


def read_ports(data_dir: Path) -> dict[str, int]:
    """The ports of the node that runs on ``data_dir``; empty while it starts."""
    try:
        return dict(json.loads((data_dir / "ports.json").read_bytes()))
    except (OSError, ValueError):
        return {}
