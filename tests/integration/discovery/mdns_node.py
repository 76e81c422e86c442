"""A process that looks for its cluster by mDNS and prints what it knows at each change.

python -m tests.integration.discovery.mdns_node NODE_ID CLUSTER ADDRESS
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress

from eagle_node.cluster.discovery import Discovery, LocalNode
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.config.values import MdnsTarget


async def _browse(node_id: str, cluster: str, host: str) -> None:
    own = LocalNode(NodeId(node_id), cluster, Address(host, 14301), "0.0.0.0")
    async with Discovery([MdnsTarget()], own) as discovery:
        await discovery.looked_up.wait()
        print("knows:", flush=True)
        async for addresses in discovery.changes():
            print("knows:", *sorted(map(str, addresses)), flush=True)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(_browse(*sys.argv[1:]))
