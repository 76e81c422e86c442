"""The longest stall of the event loop of a real node that joins a large cluster.

    python -m tests.bench.gossip_join --members 5000

The cluster is one real node, which leads, and members on loopback addresses for which this
process answers pings and names the leader. The stall is the slowest reply to ``/healthz``, which is
requested every 2 ms: an upper bound. The baseline is the same node after it has joined.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import random
import signal
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from eagle_node.cluster.raft import messages as raft
from eagle_node.cluster.swim.messages import (
    Ack,
    Member,
    Packet,
    Ping,
    PushPull,
    RawId,
    decode,
    encode,
)
from eagle_node.cluster.swim.transport import PacketCipher, dial
from eagle_node.common.listener import Preface
from eagle_node.common.net import Address
from eagle_node.common.wire import SPOKEN
from tests.bench.gossip_member import META
from tests.bench.report import Limit, Report, bench
from tests.support import http
from tests.support.node import eagle_node
from tests.support.registry import free_port
from tests.support.waiting import until

_FLAGS = ("--role", "auto")
_CIPHER = PacketCipher("default", None)


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """Give the leader its members, then start the node that joins."""
    async with AsyncExitStack() as stack:
        members = _members(options.members, stack.enter_context(_ping_responder()))
        await stack.enter_async_context(await _raft_responder(members))
        leader = await stack.enter_async_context(
            eagle_node(directory / "leader", *_FLAGS, "--join", "127.0.0.1:1")
        )
        address = Address("127.0.0.1", leader.port("gossip"))
        await dial(address, PushPull(members[0].id, 1, members), _CIPHER, lambda *_: None)
        await asyncio.sleep(2)
        # The push-pull has to wait until the new node answers HTTP.
        os.kill(leader.process.pid, signal.SIGSTOP)
        api = f"127.0.0.1:{free_port()}"
        joining = eagle_node(
            directory / "node", *_FLAGS, "--join", str(address), "--api-listen", api
        )
        ready = asyncio.create_task(stack.enter_async_context(joining))
        try:
            await until(lambda: http.answers(f"http://{api}/healthz"), what="the control API")
            await asyncio.sleep(0.3)
        finally:
            os.kill(leader.process.pid, signal.SIGCONT)
        result = {"stall_ms": await _slowest_reply_ms(f"http://{api}", options.seconds)}
        node = await ready
        idle_ms = await _slowest_reply_ms(node.api_url, 2)
        result["leader_stall_ms"] = await _slowest_reply_ms(leader.api_url, 2)
        assert len((await node.status())["cluster"]["members"]) == options.members + 2
    return Report(
        parameters={"members": options.members, "seconds": options.seconds},
        limit=Limit("the slowest reply after the join", idle_ms, "ms"),
        baseline={"stall_ms": idle_ms},
        result=result,
        ratio=result["stall_ms"] / idle_ms,
    )


def _members(count: int, port: int) -> tuple[Member, ...]:
    return tuple(
        Member(
            id=RawId(random.randbytes(16)),
            address=Address(f"127.1.{number // 250}.{1 + number % 250}", port),
            meta=replace(META, roles=("peer", "proxy"), name=f"node-{number}"),
        )
        for number in range(count)
    )


@contextmanager
def _ping_responder() -> Iterator[int]:
    """Answer all pings to one port of any loopback address; yields the port."""

    def reply() -> None:
        data, source = udp.recvfrom(1 << 16)
        ping = decode(_CIPHER.open(data, b"datagram"), Packet).message
        if isinstance(ping, Ping):
            ack = encode(Packet(ping.target, Ack(ping.nonce)))
            udp.sendto(_CIPHER.seal(ack, b"datagram"), source)

    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        udp.bind(("", free_port()))
        asyncio.get_running_loop().add_reader(udp, reply)
        try:
            yield udp.getsockname()[1]
        finally:
            asyncio.get_running_loop().remove_reader(udp)


async def _raft_responder(members: Sequence[Member]) -> asyncio.Server:
    """Learn the leader from its probes, and name it to a node that sends a heartbeat."""
    ids = {each.address.host: each.node_id for each in members}
    redirect = b""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal redirect
        node = ids[writer.get_extra_info("sockname")[0]]
        with closing(writer), suppress(EOFError, OSError):
            if await reader.readexactly(1) != Preface.RAFT:
                return
            writer.write(raft.frame(raft.Hello(SPOKEN, "default", node)))
            for _ in ("hello", "message"):
                length = raft.frame_length(await reader.readexactly(raft.HEADER))
                body = await reader.readexactly(length)
            match raft.parse(body, raft.Message):
                case raft.LeaderProbe(cluster_id, leader):
                    redirect = raft.frame(raft.NotLeader(cluster_id, leader))
                case raft.Heartbeat():
                    writer.write(redirect)

    tcp = socket.socket()
    tcp.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    tcp.bind(("", members[0].address.port))
    return await asyncio.start_server(serve, sock=tcp)


async def _slowest_reply_ms(api_url: str, seconds: float) -> float:
    gc.freeze()  # a full collection in this process would count as a stall
    slowest_s, end = 0.0, time.monotonic() + seconds
    async with http.client() as session:
        while (began := time.monotonic()) < end:
            async with session.get(f"{api_url}/healthz") as response:
                await response.read()
            slowest_s = max(slowest_s, time.monotonic() - began)
            await asyncio.sleep(0.002)
    return 1000 * slowest_s


if __name__ == "__main__":
    bench(measure, members=(5000, "size of the cluster"), seconds=(6.0, "how long to measure"))
