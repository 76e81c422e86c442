"""A process that holds a virtual IP until SIGTERM, and prints what happens.

    python -m tests.integration.vip.holder ADDR/LEN LEASE_S [once]

It gets a new lease every 0.2 s, also after an error. With ``once`` it gets none after it has taken
the address. With a ``LEASE_S`` of 0 it gets none at all.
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
from eagle_node.common.errors import Unavailable
from eagle_node.config.values import VipAddress


async def _hold(text: str, lease_s: str, once: str = "") -> None:
    address, task = ip_interface(text), asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    async with VirtualIp(VipAddress(ip=address.ip, length=address.network.prefixlen)) as vip:
        while float(lease_s):
            try:
                await vip.acquire(HeldLease(7, uptime() + float(lease_s)))
                if once:
                    break
            except Unavailable as error:
                print(error, flush=True)
            await asyncio.sleep(0.2)
        await asyncio.Event().wait()


if __name__ == "__main__":
    logging.basicConfig(level="INFO", stream=sys.stdout, format="%(message)s")
    with suppress(asyncio.CancelledError):
        asyncio.run(_hold(*sys.argv[1:]))
