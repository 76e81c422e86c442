"""One member as a process, for `tests.bench.gossip`.

    python -m tests.bench.gossip_member NUMBER HOST PORT JOIN [--burn]

It prints JSON lines with the monotonic time ``at``: each member change, and once a second its bytes
and CPU time so far. ``--burn`` adds a busy thread.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
import time

from eagle_node.cluster.swim.members import Change, MemberGone, MemberJoined
from eagle_node.cluster.swim.messages import NodeMetadata
from eagle_node.cluster.swim.service import Membership
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.security.cluster_key import KeyRing
from tests.support.listener import peer_listener

META = NodeMetadata(
    roles=("peer", "proxy", "seeder"),
    uses_raft=True,
    zone="eu-central-1a",
    rack="rack-17",
    version="1.0.0",
)
"""As large as a real node's."""


def main() -> None:
    """Run until killed."""
    number, host, port, join = sys.argv[1:5]
    if "--burn" in sys.argv:
        threading.Thread(target=_burn, daemon=True).start()
    asyncio.run(_run(int(number), Address(host, int(port)), Address(join, int(port))))


async def _run(number: int, listen: Address, join: Address) -> None:
    metrics = Metrics()
    async with (
        peer_listener(listen) as listener,
        Membership(
            node_id=NodeId(f"{number:032x}"),
            host=listen.host,
            listener=listener,
            meta=META,
            cluster="bench",
            keys=KeyRing(primary=bytes(32)),
            metrics=metrics,
            incarnation=1 << 32,
        ) as membership,
    ):
        membership.on_change.append(_on_change)
        membership.join([join])
        while True:
            _print(
                what="sum",
                bytes=total(metrics.gossip_bytes),
                cpu=time.process_time(),
                members=len(membership.members()),
            )
            await asyncio.sleep(1.0)


def _on_change(change: Change) -> None:
    if isinstance(change, MemberJoined | MemberGone):
        _print(what=type(change).__name__, node=int(change.member.node_id, 16))


def _print(**values: object) -> None:
    print(json.dumps({"at": time.monotonic(), **values}), flush=True)


def _burn() -> None:
    number = 1
    while True:
        number = number * 1_103_515_245 % (1 << 61)


if __name__ == "__main__":
    main()
