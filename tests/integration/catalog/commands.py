"""Runs ``eagle-node`` against a node of a test."""

from __future__ import annotations

import json
from typing import Any

from tests.support import http
from tests.support.node import EAGLE_NODE, Node
from tests.support.process import Completed, run


async def command(node: Node, *arguments: object) -> Completed:
    """Run it on the node's host. Raises `CommandFailed`."""
    env = {"EAGLE_NODE_DATA_DIR": str(node.directory / "data"), "EAGLE_NODE_PROXY": node.proxy_url}
    return await run([*EAGLE_NODE, *map(str, arguments)], env=env, namespace=node.namespace)


async def imported(node: Node, *arguments: object) -> Any:
    """The rows that ``import`` prints."""
    return json.loads((await command(node, "import", "--json", *arguments)).stdout)["imports"]


async def holders(node: Node) -> dict[str, list[str]]:
    """The nodes with a whole replica, by imported name."""
    return {each["image"]: each["holders"] for each in (await node.api("/v1/imports"))["imports"]}


async def evict_all(node: Node) -> None:
    """Empty the cache of a node that is no holder. The importing one keeps a cached copy."""
    await node.until_status(lambda status: not status["cache"]["pinned_bytes"])
    for blob in (await node.api("/v1/blobs"))["blobs"]:
        url = f"{node.api_url}/v1/blobs/{blob['digest']}/evict"
        assert (await http.request("POST", url, json={})).status == 200
