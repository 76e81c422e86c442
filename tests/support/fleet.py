"""Nodes with elected roles and a real registry, each in its own network namespace."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from tests.support import MIB, http
from tests.support.images import random_image
from tests.support.netns import Host, Network
from tests.support.node import DEFAULT_PORT, UNMEASURED, Node
from tests.support.process import run
from tests.support.pulls import pull_blob
from tests.support.registry import Registry
from tests.support.site import site
from tests.support.waiting import until_value

RATE = 20_000_000
"""Bits/s of each node's link: a blob of `BLOB` takes about two seconds."""
BLOB = 4 * MIB
TRACKERS, SEEDERS = 3, 2


@dataclass
class Fleet:
    """Nodes by name, and their cluster status."""

    net: Network
    registry: Registry
    blobs: list[str]
    """Digests of blobs that nobody has pulled."""
    nodes: dict[str, Node]
    prepared_s: float
    """Setup time in seconds, without the nodes' start."""

    def host(self, node: Node) -> Host:
        """Where a node runs."""
        return next(host for host in self.net.hosts if host.namespace == node.namespace)

    async def statuses(self, nodes: Sequence[Node] | None = None) -> list[dict[str, Any]]:
        """The nodes' status documents, in order."""
        asked = list(self.nodes.values()) if nodes is None else nodes
        return await asyncio.gather(*(node.status() for node in asked))

    async def agreed(self, nodes: Sequence[Node] | None = None) -> list[dict[str, Any]]:
        """Wait until ``nodes`` (all) see exactly each other, one leader and every role held."""
        return await until_converged(*(self.nodes.values() if nodes is None else nodes))

    async def until_voters(self, count: int) -> None:
        """Voters are added one at a time. Until all vote, one failure may cost the quorum."""
        for node in self.nodes.values():
            await node.until_status(lambda s: len(s["cluster"]["voters"]) == count, timeout=60)

    async def leader(self) -> Node:
        """The node that leads."""
        (status, *_) = await self.agreed()
        return await self.named(lambda each: each["node"]["id"] == status["cluster"]["leader"])

    async def holder(self, role: str) -> Node:
        """A node with an elected role, preferably not the leader."""
        (status, *_) = await self.agreed()
        led = status["cluster"]["leader"]
        return await self.named(
            lambda each: role in each["node"]["roles"] and each["node"]["id"] != led
        )

    async def named(self, fact: Callable[[dict[str, Any]], bool]) -> Node:
        """Wait for the first node whose status satisfies ``fact``."""
        statuses = await until_value(self.statuses, lambda found: any(map(fact, found)), timeout=60)
        return next(n for n, each in zip(self.nodes.values(), statuses, strict=True) if fact(each))

    async def pull(self, nodes: Sequence[Node], digest: str) -> None:
        """All of ``nodes`` pull a blob at once; wrong or short bytes fail."""
        await asyncio.gather(*(pull_blob(node, digest) for node in nodes))


async def until_converged(
    *nodes: Node, excluded: int = 0, timeout: float = 60.0
) -> list[dict[str, Any]]:
    """The statuses of ``nodes``, once they satisfy `is_converged`. A failure prints their logs."""
    try:
        return await until_value(
            lambda: asyncio.gather(*map(Node.status, nodes)),
            lambda statuses: is_converged(statuses, excluded=excluded),
            timeout=timeout,
        )
    except Exception:
        print("\n".join(f"--- {node.host}\n{node.process.log_tail(30)}" for node in nodes))
        raise


async def until_converged_at(nodes: Mapping[str, Node], *, timeout: float = 60.0) -> None:
    """Wait until the nodes, by their addresses, know each other there and are converged."""
    for node in nodes.values():
        await node.until_status(
            lambda status: nodes.keys() <= {m["address"] for m in status["cluster"]["members"]},
            timeout=timeout,
        )
    await until_converged(*nodes.values(), timeout=timeout)


def is_converged(statuses: Sequence[dict[str, Any]], *, excluded: int = 0) -> bool:
    """Whether nodes see each other and no others, one leader among them, and enough holders.

    Each node must know the leases of these holders. Roles without a lease are about to move.
    ``excluded`` counts the nodes that take neither role.
    """
    ids = {status["node"]["id"] for status in statuses}
    clusters = [status["cluster"] for status in statuses]
    leaders = {cluster["leader"] for cluster in clusters}
    for cluster in clusters:
        if {each["id"] for each in cluster["members"] if each["state"] == "alive"} != ids:
            return False
        for role, count in (("tracker", TRACKERS), ("seeder", SEEDERS)):
            holders = {each["node"]["id"] for each in statuses if role in each["node"]["roles"]}
            leased = {each["holder"] for each in cluster["leases"] if role in each["name"]}
            if len(holders) != min(count, len(ids) - excluded) or not holders <= leased:
                return False
    return len(leaders) == 1 and leaders <= ids


@asynccontextmanager
async def fleet(
    directory: Path, count: int, *flags: str, blobs: int = 3, more: Sequence[str] = ()
) -> AsyncIterator[Fleet]:
    """Start ``count`` nodes at once with ``--role auto`` and wait until they are ready.

    ``more`` are hosts without a node. Links are shaped only after the start, so nodes do not
    measure the low rates and lose their roles.
    """
    names = [f"n{number}" for number in range(1, count + 1)]
    begun = time.monotonic()
    image = random_image(directory / "image", [BLOB] * blobs)
    flags = ("--role", "auto", DEFAULT_PORT, UNMEASURED, *flags)
    async with site(directory, *flags, image=image, hosts=[*names, *more]) as here:
        net, prepared_s = here.net, time.monotonic() - begun
        starts = map(here.node, names)
        nodes = dict(zip(names, await asyncio.gather(*starts), strict=True))
        for name in names:
            await net.shape(name, RATE)
        yield Fleet(net, here.registry, [each.digest for each in image.layers], nodes, prepared_s)


async def change_setting(node: Node, key: str, value: str, *, status: int = 200) -> Any:
    """Change a setting through a node's control API, again while the cluster has no leader."""
    url, body = f"{node.api_url}/v1/settings", {"key": key, "value": value}
    post = partial(http.request, "POST", url, json=body, namespace=node.namespace)
    answer = await until_value(post, lambda each: each.status < 500, timeout=60)
    assert answer.status == status, answer.text
    return answer.json()


async def cut(host: Host) -> None:
    """Drop all packets on a host's link, in both directions."""
    await _filter(host, "-I")


async def heal(host: Host) -> None:
    """Undo `cut`."""
    await _filter(host, "-D")


async def _filter(host: Host, action: str) -> None:
    for chain, side in (("INPUT", "-i"), ("OUTPUT", "-o")):
        rule = [chain, side, "eth0", "-j", "DROP"]
        await run(["ip", "netns", "exec", host.namespace, "iptables", "-w", action, *rule])
