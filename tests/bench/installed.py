"""Nodes as ``eagle-node init`` sets them up: they have a cluster key, and elect their roles."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

from tests.support.fleet import is_converged
from tests.support.node import ELECTED, Node, cluster_key
from tests.support.site import Site
from tests.support.waiting import until_value

READER = "--exclude-role=seeder,tracker"
"""The flag of a node whose seeders and trackers are always on other hosts."""


async def cluster(
    here: Site[Any], *names: str, readers: int = 0, has_key: bool = True, **options: Any
) -> list[Node]:
    """Start a new cluster, and wait for its elections. `eagle_node` has the options.

    The last ``readers`` nodes are neither seeders nor trackers.
    """
    first = await first_node(here, names[0], has_key=has_key, **options)
    starts = []
    for name in names[1:]:
        roles = [READER] if name in names[len(names) - readers :] else []
        starts.append(here.node(name, *joining(first), *roles, **options))
    nodes = [first, *await asyncio.gather(*starts)]
    await until_elected(nodes)
    return nodes


async def first_node(
    here: Site[Any], name: str, *flags: str, has_key: bool = True, **options: Any
) -> Node:
    """Start a cluster of one node, and wait until that has elected itself."""
    directory = here.directory / name
    directory.mkdir(parents=True, exist_ok=True)
    key = cluster_key(directory / "cluster.key") if has_key else ()
    node = await here.node(name, *ELECTED, *key, *flags, **options)
    await until_elected([node])
    return node


async def add_reader(here: Site[Any], first: Node, name: str, *flags: str) -> Node:
    """Start a second node, whose seeder and tracker is ``first``."""
    node = await here.node(name, *joining(first), READER, *flags)
    await until_elected([first, node])
    return node


def joining(first: Node) -> tuple[str, ...]:
    """Flags of a further node in the cluster of ``first``, with its key if it has one."""
    return ("--role=auto", f"--join={first.seeder_address}", *first.key_flags)


async def until_elected(nodes: Sequence[Node]) -> None:
    """Wait until the nodes know each other, their leader, and the holders of all roles."""
    readers = sum(READER in node.argv for node in nodes)
    await until_value(
        lambda: asyncio.gather(*map(Node.status, nodes)),
        partial(is_converged, excluded=readers),
        timeout=120,
        interval=0.25,
    )
