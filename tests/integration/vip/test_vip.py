"""The address is on one host's interface while its lease lasts; neighbours follow it."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from ipaddress import ip_interface
from pathlib import Path

import pytest
import pytest_asyncio

from eagle_node.cluster import arp
from eagle_node.cluster.virtual_ip import MAX_REMOVAL_DELAY_S
from tests.support import write
from tests.support.http import entered
from tests.support.netns import Host, network
from tests.support.node import EAGLE_NODE
from tests.support.process import CommandFailed, Process, run, running
from tests.support.waiting import until, until_value

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.parametrize("vip", ["10.77.0.100/16", "fd77::100/64"]),
]
HOLDER = (sys.executable, "-m", "tests.integration.vip.holder")
Hosts = Sequence[Host]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def hosts() -> AsyncIterator[Hosts]:
    """Three hosts on one link; each test leaves them without the address."""
    async with network(["a", "b", "c"]) as net:
        await net.add_ipv6()
        yield net.hosts


@asynccontextmanager
async def holder(
    host: Host, vip: str, lease: str = "600", *, logs: str = "took virtual IP"
) -> AsyncIterator[Process]:
    """A holder process, once its log has a text. ``lease`` has the arguments after the address."""
    argv = [*HOLDER, vip, *lease.split()]
    with tempfile.TemporaryDirectory() as directory:
        async with running(argv, log=Path(directory, "log"), namespace=host.namespace) as process:
            await process.until_logged(logs)
            yield process


async def refusal(host: Host, vip: str, *wrapper: str) -> str:
    """The error of a holder that cannot start."""
    with pytest.raises(CommandFailed, match=r"errors\.StartError") as caught:
        await run([*wrapper, *HOLDER, vip, "0"], namespace=host.namespace)
    return str(caught.value).splitlines()[-1]


async def has(host: Host, vip: str) -> bool:
    return f" {vip} " in await host.ip("address show dev eth0")


async def mac(host: Host) -> str:
    return (await host.ip("-brief link show dev eth0")).split()[2]


async def until_neighbour(host: Host, vip: str, owner: Host) -> None:
    """Wait until the neighbour cache of ``host`` maps the virtual IP to ``owner``."""
    command, wanted = f"neigh show {ip_interface(vip).ip} dev eth0", await mac(owner)
    await until_value(lambda: host.ip(command), lambda entry: wanted in entry)


async def assert_reaches(host: Host, vip: str) -> None:
    """The kernel that has the address refuses a connection to a closed port."""
    with entered(host.namespace):
        caller = socket.socket(socket.AF_INET6 if ":" in vip else socket.AF_INET)
    with caller, pytest.raises(ConnectionRefusedError):
        await asyncio.to_thread(caller.connect, (str(ip_interface(vip).ip), 9))


async def test_a_renewal_restores_the_address_and_sigterm_removes_it(
    hosts: Hosts, vip: str
) -> None:
    async with holder(host := hosts[0], vip) as process:
        await host.ip(f"address del {vip} dev eth0")
        await until(lambda: has(host, vip))
        assert await process.terminate() == 0
        assert not await has(host, vip)


async def test_a_lease_that_is_not_renewed_ends(hosts: Hosts, vip: str) -> None:
    """The process continues without the address. Other addresses and the prefix route stay."""
    async with holder(host := hosts[0], vip, "2 once") as process:
        await process.until_logged("released virtual IP")
        assert not await has(host, vip)
        assert process.status is None
        assert await has(host, f"{host.address}/16")
        assert await has(host, f"{host.ipv6}/64")
        parsed = ip_interface(vip)
        assert f"{parsed.network} dev eth0" in await host.ip(f"-{parsed.version} route")


async def test_the_next_process_removes_the_address_of_a_killed_one(hosts: Hosts, vip: str) -> None:
    async with holder(host := hosts[0], vip) as killed:
        await killed.kill()
    assert await has(host, vip)
    async with holder(host, vip, "0", logs="which an earlier process has left"):
        assert not await has(host, vip)


@pytest.mark.parametrize(
    ("missing", "reported"),
    [
        ("net_admin", "may not change addresses; run it as root or with CAP_NET_ADMIN"),
        ("net_raw", "may not announce addresses; run it as root or with CAP_NET_RAW"),
    ],
)
async def test_a_missing_privilege_is_reported_at_start(
    hosts: Hosts, vip: str, missing: str, reported: str
) -> None:
    wrapper = ["setpriv", f"--bounding-set=-{missing}", f"--inh-caps=-{missing}", "--"]
    assert reported in await refusal(hosts[0], vip, *wrapper)
    assert not await has(hosts[0], vip)


async def test_the_lifetime_is_whole_seconds_within_the_lease(hosts: Hosts, vip: str) -> None:
    """The probe takes 0.3 s of the lease."""
    async with holder(hosts[0], vip, "600 once"):
        shown = (await hosts[0].ip("-oneline address")).partition(vip)[2]
        assert 500 < int(shown.partition("valid_lft")[2].partition("sec")[0]) <= 599
    async with holder(hosts[0], vip, "1.29", logs="ends in less than a second"):
        assert not await has(hosts[0], vip)


async def test_only_ethernet_interfaces_count(hosts: Hosts, vip: str) -> None:
    loopback = "::1/128" if ":" in vip else "127.0.0.9/8"
    assert "is in its network; name one of eth0 with" in await refusal(hosts[0], loopback)


async def test_config_set_refuses_what_a_start_refuses(
    hosts: Hosts, vip: str, tmp_path: Path
) -> None:
    """It needs no capability, and accepts the address that this host's node holds."""
    host = hosts[0]
    config = write(tmp_path / "config.toml", "")
    command = ["setpriv", "--bounding-set=-net_admin,-net_raw", "--", *EAGLE_NODE, "config", "set"]

    async def set_vip(value: str) -> None:
        await run([*command, "vip", value, f"--config={config}"], namespace=host.namespace)

    own = f"{host.ipv6}/64" if ":" in vip else f"{host.address}/16"
    elsewhere = vip.replace("77", "78")
    for value, reported in ((own, "permanently"), (elsewhere, "name one of eth0")):
        assert reported in await refusal(host, value)
        with pytest.raises(CommandFailed, match=reported):
            await set_vip(value)
    async with holder(host, vip):
        await set_vip(vip)


async def test_an_address_in_use_is_not_taken(hosts: Hosts, vip: str) -> None:
    """The error names the other host's MAC. That host neither removes nor uses the address.

    The error comes only after the kernel of a previous holder would have removed the address.
    Each lease ends sooner, as most do in a cluster.
    """
    host, other, _ = hosts
    await other.ip(f"address add {vip} dev eth0 nodad")
    reported, began = (
        f"{await mac(other)} on eth0 answers for {ip_interface(vip).ip}",
        time.monotonic(),
    )
    async with holder(host, vip, "1.5", logs=reported):
        assert time.monotonic() - began > MAX_REMOVAL_DELAY_S
        assert not await has(host, vip)
    assert "choose an address that belongs to no host" in await refusal(other, vip)
    assert await has(other, vip)
    await other.ip(f"address del {vip} dev eth0")


async def test_the_holder_defends_the_address_against_a_higher_mac_only(
    hosts: Hosts, vip: str
) -> None:
    lower, host, higher = hosts
    ip = ip_interface(vip).ip
    async with holder(host, vip) as process:
        await assert_reaches(lower, vip)
        await asyncio.sleep(5.5)  # its first announcements are over
        with entered(higher.namespace):
            arp.announce("eth0", ip)
        await asyncio.wait_for(until_neighbour(lower, vip, host), 10)
        assert "released" not in process.log()
        await lower.ip(f"address add {vip} dev eth0 nodad")
        with entered(lower.namespace):
            arp.announce("eth0", ip)
        await process.until_logged(f"{lower.mac} has the virtual IP {ip} too")
        await process.until_logged("released virtual IP")
        assert not await has(host, vip)
        await lower.ip(f"address del {vip} dev eth0")
        await until_value(lambda: has(host, vip), bool)


async def test_a_host_without_carrier_leaves_the_address_to_its_holder(vip: str) -> None:
    """Its probes reach nobody. With its lower MAC it would win the conflict on its return."""
    async with network(["lower", "higher"]) as net:
        lower, higher = net.hosts
        await net.add_ipv6()
        await net.cut("lower")
        await until_value(lambda: lower.ip("link show eth0"), lambda link: "state DOWN" in link)
        async with holder(higher, vip), holder(lower, vip, logs="eth0 is down") as process:
            await net.heal("lower")
            await process.until_logged(f"{higher.mac} on eth0 answers")
            assert "took" not in process.log()
            assert await has(higher, vip)


async def test_a_host_that_loses_its_carrier_while_it_probes_does_not_take_the_address(
    vip: str,
) -> None:
    async with network(["host", "other"]) as net:
        host, other = net.hosts
        await net.add_ipv6()
        await other.ip(f"address add {vip} dev eth0 nodad")
        async with holder(host, vip, logs="on eth0 answers") as process:
            packet_sockets = Path(f"/proc/{process.pid}/net/packet")
            await until(lambda: packet_sockets.read_text().splitlines()[1:], what="a probe")
            process.signal(signal.SIGSTOP)
            await net.cut("host")
            await until_value(lambda: host.ip("link show eth0"), lambda link: "state DOWN" in link)
            process.signal(signal.SIGCONT)
            await until(lambda: "eth0 is down" in process.log() or "took" in process.log())
            assert "took" not in process.log()


async def test_the_holder_keeps_the_address_beside_a_router_with_proxy_arp(vip: str) -> None:
    """A router of another subnet, with a lower MAC, answers no probe but each ARP announcement."""
    async with network(["router", "host"]) as net:
        router, host = net.hosts
        await net.add_ipv6()
        await router.ip(
            "address flush dev eth0",
            "link add uplink up type veth peer name beyond",
            "link set beyond up",
            "route add default dev uplink",
        )
        settings = (
            "cd /proc/sys/net/ipv4 && echo 1 | tee ip_forward conf/eth0/proxy_arp"
            " && echo 0 | tee conf/all/rp_filter conf/eth0/rp_filter neigh/eth0/proxy_delay"
        )
        await run(["sh", "-c", settings], namespace=router.namespace)
        async with holder(host, vip) as process:
            await asyncio.sleep(1.5)  # four announcements
            assert "released" not in process.log()
            assert await has(host, vip)


async def test_neighbours_follow_a_failover_without_asking(hosts: Hosts, vip: str) -> None:
    first, second, third = hosts
    await third.ip("neigh flush dev eth0")
    async with holder(first, vip):
        await assert_reaches(third, vip)
        await until_neighbour(third, vip, first)
    async with holder(second, vip):
        await until_neighbour(third, vip, second)
        await assert_reaches(third, vip)


@pytest.mark.slow
async def test_the_kernel_removes_the_address_of_a_paused_holder(hosts: Hosts, vip: str) -> None:
    """The next holder waits for that. The paused one does not add it again when it resumes."""
    first, second, _ = hosts
    async with holder(first, vip, "2") as former:
        former.signal(signal.SIGSTOP)
        await asyncio.sleep(2)  # the next lease begins after this one
        async with holder(second, vip):
            assert not await has(first, vip)
            former.signal(signal.SIGCONT)
            await former.until_logged("released virtual IP")
            await former.until_logged(f"{await mac(second)} on eth0 answers")
            assert (await has(first, vip), await has(second, vip)) == (False, True)
