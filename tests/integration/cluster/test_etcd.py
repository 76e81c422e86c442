"""Leases in a real etcd whose members, and whose clients, are killed, paused and cut off."""

from __future__ import annotations

import asyncio
import signal
from base64 import b64encode
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from eagle_node.cluster.etcd import HELD_S, EtcdLeases
from eagle_node.cluster.lease_store import Candidate, RoleCounts, uptime
from eagle_node.common.net import Address
from eagle_node.common.tasks import background
from eagle_node.common.values import NodeId
from eagle_node.config.config import OPTIONS
from eagle_node.config.values import EtcdOption
from tests.support.certificates import issue
from tests.support.etcd import etcd
from tests.support.faults import Fault, link
from tests.support.waiting import until

WANTED = RoleCounts(counts={"seeder": 2, "tracker": 1, "vip": 1})
NODES = [
    Candidate(node_id=NodeId(f"{number:032x}"), address=Address(f"10.0.0.{number}", 0))
    for number in range(1, 4)
]


def option(url: str) -> EtcdOption:
    """The parsed value of ``--lease-store URL``."""
    value = OPTIONS["lease-store"].kind.parse(url)
    assert isinstance(value, EtcdOption)
    return value


@asynccontextmanager
async def nodes_of(*urls: str) -> AsyncIterator[list[EtcdLeases]]:
    """A node for each ``--lease-store``; no lease ever has two holders."""
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(
                EtcdLeases(
                    option(url),
                    node_id=node.node_id,
                    cluster="test",
                    members=lambda: NODES[: len(urls)],
                    wanted=WANTED,
                )
            )
            for node, url in zip(NODES, urls, strict=False)
        ]
        async with background(one_holder(nodes), name="holders") as watching:
            yield nodes
            assert not watching.done(), watching.exception()


async def one_holder(nodes: Sequence[EtcdLeases]) -> None:
    """Fail once a lease has two holders."""
    while True:
        held = [lease for node in nodes for lease in node.held()]
        assert len(held) == len(set(held)), held
        await asyncio.sleep(0.01)


async def holding(nodes: Sequence[EtcdLeases], count: int = 4) -> None:
    """Wait until ``nodes`` hold so many leases, all together."""

    async def hold() -> bool:
        return sum(len(node.held()) for node in nodes) == count

    await until(hold, what=f"{count} leases to be held", timeout=60)


async def test_leases_are_granted_and_released(tmp_path: Path) -> None:
    """No node has two leases of one role. A node that cannot reach etcd loses its leases to the
    other node. A setting changes their number.
    """
    async with etcd(tmp_path) as [server], link(server.port) as way:
        urls = f"etcd://127.0.0.1:{way.port}", f"etcd://127.0.0.1:{server.port}"
        async with nodes_of(*urls) as nodes:
            await holding(nodes)
            assert all(len({"seeder-0", "seeder-1"} & set(each.held())) == 1 for each in nodes)
            await way.set(Fault.SILENT)
            await holding(nodes[:1], 0)
            await holding(nodes[1:], 3)
            await way.set(Fault.NONE)
            await holding(nodes)


async def test_roles_outlive_the_leader_of_etcd(tmp_path: Path) -> None:
    """Each member of three is paused for a while, then one is killed: leases are renewed."""

    async def renewed(nodes: Sequence[EtcdLeases], since: float) -> None:
        async def are_newer() -> bool:
            held = [each for node in nodes for each in node.held().values()]
            return len(held) == 4 and all(each.until > since + HELD_S for each in held)

        await until(are_newer, what="all leases to be renewed", timeout=60)

    async with etcd(tmp_path, 3) as members:
        url = "etcd://" + ",".join(f"127.0.0.1:{each.port}" for each in members)
        async with nodes_of(url, url, url) as nodes:
            await renewed(nodes, 0)
            for member in members:
                member.process.signal(signal.SIGSTOP)
                await renewed(nodes, uptime())
                member.process.signal(signal.SIGCONT)
            await members[0].process.kill()
            await renewed(nodes, uptime())


async def test_without_etcd_no_node_holds_a_lease(tmp_path: Path) -> None:
    """All leases expire. Nodes keep using the last holders, and recover when etcd returns."""
    async with etcd(tmp_path) as [server]:
        url = f"etcd://127.0.0.1:{server.port}"
        async with nodes_of(url, url) as nodes:
            await holding(nodes)
            await nodes[0].wait_for(lambda state: all(each.holder for each in state.leases))
            server.process.signal(signal.SIGSTOP)
            await holding(nodes, 0)
            assert "no answer in time" in nodes[0].why_unavailable().text
            assert all(each.holder for each in nodes[0].state.leases)
            server.process.signal(signal.SIGCONT)
            await holding(nodes)


async def test_accounts_and_certificates(tmp_path: Path) -> None:
    """etcd over TLS with users: a wrong password is named, the right one works."""
    tls = issue(tmp_path / "tls")
    async with etcd(tmp_path, tls=tls) as [server]:
        await server.call("auth/user/add", name="root", password="right")
        await server.call("auth/user/grant", user="root", role="root")
        await server.call("auth/enable")
        at = f"127.0.0.1:{server.port}?ca-file={tls.authority}"
        async with nodes_of(f"etcds://root:wrong@{at}", f"etcds://root:right@{at}") as nodes:

            async def is_reported() -> bool:
                return "invalid user ID or password" in nodes[0].why_unavailable().text

            await until(is_reported, what="the wrong password to be told", timeout=60)
            await holding(nodes[1:], 3)


async def test_invalid_values_in_etcd_are_tolerated(tmp_path: Path) -> None:
    """A binary setting is shown as printable text. An invalid lease is overwritten."""
    async with etcd(tmp_path) as [server]:

        async def put(key: bytes, value: bytes) -> None:
            written = {"key": b"eagle-node/test/" + key, "value": value}
            await server.call(
                "kv/put", **{name: b64encode(each).decode() for name, each in written.items()}
            )

        await put(b"setting/\xff", b"\x1b]0;a\xff")
        async with nodes_of(f"etcd://127.0.0.1:{server.port}") as [node]:
            await holding([node], 3)
            assert node.state.settings == {"\ufffd": "\ufffd]0;a\ufffd"}
            epoch = node.held()["vip"].epoch
            await put(b"lease/vip", b"{}")

            async def is_taken_again() -> bool:
                held = node.held().get("vip")
                return held is not None and held.epoch > epoch

            await until(is_taken_again, what="the lease to be held again", timeout=60)
