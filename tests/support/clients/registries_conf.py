"""registries.conf(5) and policy.json(5) of the containers/image family."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from tests.support import write
from tests.support.clients.route import Route

PERMISSIVE = {"default": [{"type": "insecureAcceptAnything"}]}
"""A policy that requires no signatures, as distributions install it."""


def write_registries_conf(directory: Path, routes: Sequence[Route]) -> Path:
    """Write the file and return its path. Mirror paths start with the registry's name."""
    lines = ["unqualified-search-registries = []"]
    for route in routes:
        lines += ["[[registry]]", f'prefix = "{route.name}"']
        lines += [f'location = "{route.origin or route.name}"', "insecure = true"]
        if route.mirror:
            lines += ["[[registry.mirror]]", f'location = "{route.mirror}/{route.name}"']
            lines += ["insecure = true"]
    return write(directory / "registries.conf", "\n".join([*lines, ""]))


def write_policy(directory: Path) -> Path:
    """Write a policy that requires no signatures, overriding the machine's."""
    return write(directory / "policy.json", json.dumps(PERMISSIVE))
