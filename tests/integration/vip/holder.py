"""A process that holds a virtual IP until SIGTERM, and prints what happens.

    python -m tests.integration.vip.holder ADDR/LEN LEASE_S RENEWALS [FROM]

It has a lease from the `uptime` ``FROM`` on, and renews it every 0.2 s. It prints the end of each
lease before it uses it. With a ``LEASE_S`` of 0 it has none.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from contextlib import suppress
from ipaddress import ip_interface

from eagle_node.cluster.lease_store import HeldLease, uptime
from eagle_node.cluster.virtual_ip import VirtualIp
from eagle_node.config.values import VipAddress

LEASE_ENDS = "lease until"


async def _hold(text: str, lease_s: float, renewals: float, start: float = 0.0) -> None:
    address, task = ip_interface(text), asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    async with VirtualIp(VipAddress(ip=address.ip, length=address.network.prefixlen)) as vip:
        print("ready", flush=True)
        await asyncio.sleep(start - uptime())
        for _ in range(int(renewals) + 1 if lease_s else 0):
            lease = HeldLease(7, uptime() + lease_s)
            print(LEASE_ENDS, lease.until, flush=True)
            await vip.acquire(lease)
            await asyncio.sleep(0.2)
        await asyncio.Event().wait()


if __name__ == "__main__":
    logging.basicConfig(level="INFO", stream=sys.stdout, format="%(message)s")
    with suppress(asyncio.CancelledError):
        asyncio.run(_hold(sys.argv[1], *map(float, sys.argv[2:])))
