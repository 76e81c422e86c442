"""Leases in a real etcd whose members, and whose clients, are killed, paused and cut off."""

from __future__ import annotations

import asyncio
import os
import signal
from base64 import b64encode
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.cluster.etcd import HELD_S, EtcdLeases
from eagle_node.cluster.lease_store import LARGE_CLUSTER, VIP, uptime
from eagle_node.common.tasks import background
from eagle_node.config.load import load
from tests.integration.raft.test_settings import assert_compare_and_swap
from tests.support import http, write
from tests.support.certificates import issue
from tests.support.etcd import etcd
from tests.support.faults import Fault, link
from tests.support.process import run
from tests.support.waiting import until
from tests.unit.cluster.raft.builders import node


@asynccontextmanager
async def nodes_of(
    *urls: str, absent: int = 0, **options: float
) -> AsyncIterator[list[EtcdLeases]]:
    """A node for each ``--lease-store``; no lease ever has two holders.

    So many older members are ``absent``: they never call etcd.
    """
    members = tuple(map(node, range(absent + len(urls))))
    nodes = []
    async with AsyncExitStack() as stack:
        for member, url in zip(members[absent:], urls, strict=True):
            option = load(
                {"lease-store": [url], "role": ["auto"]}, file=None, environment={}
            ).lease_store
            assert option is not None
            store = EtcdLeases(
                member.node_id, lambda: members, cluster="test", option=option, **options
            )
            nodes.append(await stack.enter_async_context(store))
        async with background(assert_one_holder(nodes), name="holders") as watching:
            yield nodes
            assert not watching.done(), watching.exception()


async def assert_one_holder(nodes: Sequence[EtcdLeases]) -> None:
    while True:
        held = [lease for each in nodes for lease in each.held()]
        assert len(held) == len(set(held)), held
        await asyncio.sleep(0.01)


async def until_held(nodes: Sequence[EtcdLeases], count: int, *, since: float = -HELD_S) -> None:
    """Wait until ``nodes`` together hold so many leases that were renewed after ``since``."""

    def held() -> int:
        return sum(lease.until > since + HELD_S for each in nodes for lease in each.held().values())

    await until(lambda: held() == count, what=f"{count} leases to be held", timeout=60)


@pytest.mark.slow
async def test_a_node_that_cannot_reach_etcd_loses_its_leases_to_another(tmp_path: Path) -> None:
    async with etcd(tmp_path) as [server], link(server.port) as relay:
        urls = f"etcd://127.0.0.1:{relay.port}", f"etcd://127.0.0.1:{server.port}"
        async with nodes_of(*urls) as nodes:
            await until_held(nodes, 5)
            assert all(len({"seeder-0", "seeder-1"} & set(each.held())) == 1 for each in nodes)
            await relay.set(Fault.SILENT)
            await until_held(nodes[:1], 0)
            await until_held(nodes[1:], 3)
            await relay.set(Fault.NONE)
            await until_held(nodes, 5)


@pytest.mark.slow
async def test_a_large_cluster_settles_though_the_planned_holders_cannot_reach_etcd(
    tmp_path: Path,
) -> None:
    """No seeder is a tracker there, so five nodes have these roles."""
    async with (
        etcd(tmp_path) as [server],
        nodes_of(*[f"etcd://127.0.0.1:{server.port}"] * 8, absent=LARGE_CLUSTER) as nodes,
    ):
        await until(lambda: sum(bool(set(each.held()) - {VIP}) for each in nodes) == 5, timeout=60)
        settled = [set(each.held()) for each in nodes]
        await until_held(nodes, 6, since=uptime() + HELD_S)
        assert [set(each.held()) for each in nodes] == settled


@pytest.mark.slow
async def test_roles_outlive_the_leader_of_etcd(tmp_path: Path) -> None:
    """Each member of three is paused for a while, then one is killed: leases are renewed."""
    async with etcd(tmp_path, 3) as members:
        url = "etcd://" + ",".join(f"127.0.0.1:{each.port}" for each in members)
        async with nodes_of(url, url, url) as nodes:
            await until_held(nodes, 6)
            for member in members:
                member.process.signal(signal.SIGSTOP)
                await until_held(nodes, 6, since=uptime())
                member.process.signal(signal.SIGCONT)
            await members[0].process.kill()
            await until_held(nodes, 6, since=uptime())


@pytest.mark.slow
async def test_without_etcd_no_node_holds_a_lease(tmp_path: Path) -> None:
    """All leases expire. Nodes keep using the last holders, and recover when etcd returns."""
    async with (
        etcd(tmp_path) as [server],
        nodes_of(*[f"etcd://127.0.0.1:{server.port}"] * 2) as nodes,
    ):
        await until_held(nodes, 5)
        await nodes[0].wait_for(lambda state: all(each.holder for each in state.leases))
        server.process.signal(signal.SIGSTOP)
        await until_held(nodes, 0)
        await until(lambda: "no answer in time" in nodes[0].why_unavailable().text)
        assert all(each.holder for each in nodes[0].state.leases)
        server.process.signal(signal.SIGCONT)
        await until_held(nodes, 5)


@pytest.mark.slow
@pytest.mark.parametrize("trusted", ["authority", "certificate"])
async def test_over_tls_a_wrong_password_is_named_and_the_right_one_works(
    tmp_path: Path, trusted: str
) -> None:
    tls = issue(tmp_path / "tls")
    async with etcd(tmp_path, tls=tls) as [server]:
        await server.require_password("right")
        at = f"127.0.0.1:{server.port}?ca-file={getattr(tls, trusted)}"
        async with nodes_of(f"etcds://root:wrong@{at}", f"etcds://root:right@{at}") as nodes:
            await until(lambda: "invalid user ID or password" in nodes[0].why_unavailable().text)
            await until_held(nodes[1:], 3)


async def test_renewed_certificates_need_no_restart(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The file is empty in between."""
    tls = issue(tmp_path / "tls")
    trusted = issue(tmp_path / "former").authority
    async with (
        etcd(tmp_path, tls=tls) as [server],
        nodes_of(f"etcds://127.0.0.1:{server.port}?ca-file={trusted}") as [store],
    ):
        await until(lambda: "certificate" in store.why_unavailable().text)
        trusted.write_text("")
        await until(lambda: "the former ones stay in use" in caplog.text)
        trusted.write_text(tls.authority.read_text())
        await until(lambda: store.state.is_available)


async def test_an_expired_client_certificate_is_renewed_without_a_restart(tmp_path: Path) -> None:
    tls = issue(tmp_path / "tls")
    own = issue(tmp_path / "own", expired=True)
    trusted = write(tmp_path / "both.pem", tls.authority.read_text() + own.authority.read_text())
    flags = ("--client-cert-auth", f"--trusted-ca-file={trusted}")
    files = f"ca-file={trusted}&client-cert-file={own.certificate}&client-key-file={own.key}"
    async with (
        etcd(tmp_path, tls=tls, flags=flags) as [server],
        nodes_of(f"etcds://127.0.0.1:{server.port}?{files}") as [store],
    ):
        await until(lambda: "client-cert-file" in store.why_unavailable().text)
        assert "TLS failed" in store.why_unavailable().text
        own.certificate.write_bytes(tls.certificate.read_bytes())
        own.key.write_bytes(tls.key.read_bytes())
        await until(lambda: store.state.is_available)


async def test_one_of_several_writes_that_expect_the_same_settings_succeeds(tmp_path: Path) -> None:
    async with (
        etcd(tmp_path) as [server],
        nodes_of(*[f"etcd://127.0.0.1:{server.port}"] * 3) as nodes,
    ):
        await assert_compare_and_swap(nodes)


@pytest.mark.slow
async def test_invalid_values_in_etcd_are_tolerated(tmp_path: Path) -> None:
    """A binary setting is shown as printable text. An invalid lease is overwritten."""
    async with etcd(tmp_path) as [server]:

        async def put(key: bytes, value: bytes) -> None:
            name = b64encode(b"eagle-node/test/" + key).decode()
            await server.call("kv/put", key=name, value=b64encode(value).decode())

        await put(b"setting/\xff", b"\x1b]0;a\xff")
        async with nodes_of(f"etcd://127.0.0.1:{server.port}") as [store]:
            await store.wait_for(lambda state: len(state.held) == 3)
            for value, more in (("1", {"colour": "1"}), ("", {})):
                await store.set_setting("colour", value)
                assert store.state.settings == {"\ufffd": "\ufffd]0;a\ufffd", **more}
            epoch = store.state.held["vip"]
            await put(b"lease/vip", b"{}")
            await store.wait_for(lambda state: state.held.get("vip", 0) > epoch)


@pytest.mark.slow
async def test_the_first_node_to_reach_etcd_again_takes_no_lease_of_another(tmp_path: Path) -> None:
    async with etcd(tmp_path) as [server], link(server.port) as first, link(server.port) as second:
        urls = [f"etcd://127.0.0.1:{each.port}" for each in (first, second)]
        async with nodes_of(*urls) as nodes:
            await until_held(nodes, 5)
            await nodes[0].wait_for(lambda state: all(each.holder for each in state.leases))
            await first.set(Fault.SILENT)
            await second.set(Fault.SILENT)
            await nodes[0].wait_for(lambda state: not state.is_available)
            before = nodes[0].state.leases
            for _ in range(2):  # in the second outage, it knows the other's last renewal
                await first.set(Fault.SILENT)
                await nodes[0].wait_for(lambda state: not state.is_available and not state.held)
                await first.set(Fault.NONE)
                await nodes[0].wait_for(lambda state: state.is_available)
                assert nodes[0].state.leases == before


@pytest.mark.slow
async def test_leases_are_renewed_while_the_authentication_of_etcd_changes(tmp_path: Path) -> None:
    """It is enabled, gets another user, and is disabled. Each change outdates a JWT."""
    jwt = f"--auth-token=jwt,sign-method=HS256,priv-key={write(tmp_path / 'key', 'secret')}"
    async with (
        etcd(tmp_path, flags=(jwt,)) as [server],
        nodes_of(f"etcd://root:right@127.0.0.1:{server.port}") as nodes,
    ):
        await until_held(nodes, 3)
        await server.require_password("right")
        await until_held(nodes, 3, since=uptime())
        for method, message in (("user/add", {"name": "other", "password": "x"}), ("disable", {})):
            login = await server.call("auth/authenticate", name="root", password="right")
            await server.call(f"auth/{method}", login["token"], **message)
            await until_held(nodes, 3, since=uptime())


@pytest.mark.slow
async def test_a_full_etcd_is_reported_with_the_way_out(tmp_path: Path) -> None:
    async with (
        etcd(tmp_path, flags=("--quota-backend-bytes=1",)) as [server],
        nodes_of(f"etcd://127.0.0.1:{server.port}") as [store],
    ):
        await until(lambda: "space exceeded" in store.why_unavailable().text)
        assert "--auto-compaction-retention" in store.why_unavailable().remedy


async def test_an_error_in_plain_text_is_shown() -> None:
    """As etcd's gateway refuses a client certificate with a Common Name."""

    async def refuse(_: web.Request) -> web.Response:
        return web.Response(status=400, text="CommonName will be ignored\n")

    async with (
        http.web_server(web.post("/v3/kv/range", refuse)) as url,
        nodes_of(url.replace("http", "etcd")) as [store],
    ):
        await until(lambda: store.why_unavailable().text.endswith("CommonName will be ignored"))


@pytest.mark.slow
async def test_many_nodes_log_in_at_once_and_keep_their_tokens_in_a_pause(tmp_path: Path) -> None:
    """With etcd's own cost of bcrypt on one core, the logins take several times their timeout."""
    async with etcd(tmp_path, flags=("--bcrypt-cost=10",)) as [server]:
        await server.require_password("right")
        core = min(os.sched_getaffinity(0))
        await run(["taskset", "-apc", str(core), str(server.process.pid)])
        async with nodes_of(*[f"etcd://root:right@127.0.0.1:{server.port}"] * 40) as nodes:
            await until(lambda: all(each.state.is_available for each in nodes), timeout=140)
            before = await server.logins()
            server.process.signal(signal.SIGSTOP)
            await until(lambda: not any(each.state.is_available for each in nodes))
            server.process.signal(signal.SIGCONT)
            await until(lambda: all(each.state.is_available for each in nodes))
            assert await server.logins() == before


async def test_a_node_logs_in_again_after_an_outage_that_outlasts_its_token(tmp_path: Path) -> None:
    async with etcd(tmp_path) as [server], link(server.port) as relay:
        await server.require_password("right")
        url = f"etcd://root:right@127.0.0.1:{relay.port}"
        async with nodes_of(url, token_ttl_s=2.0) as [store]:
            await store.wait_for(lambda state: state.is_available)
            before = await server.logins()
            await relay.set(Fault.SILENT)
            await store.wait_for(lambda state: not state.is_available)
            await relay.set(Fault.NONE)
            await store.wait_for(lambda state: state.is_available)
            assert await server.logins() > before
