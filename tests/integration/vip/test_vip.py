"""The address is on one host's interface while its lease lasts; neighbours follow it."""

from __future__ import annotations

import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.integration.vip.holder import LEASE_ENDS
from tests.integration.vip.rig import (
    VIPS,
    addresses,
    cached_mac,
    holder,
    lan,
    mac,
    refusal,
    until_addresses,
)
from tests.support.netns import Network
from tests.support.process import Process, run, running
from tests.support.waiting import until

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.parametrize("vip", VIPS),
]

CALLER = "tests.integration.vip.caller"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def net() -> AsyncIterator[Network]:
    """Three hosts on one link; each test leaves them without the address."""
    async with lan("a", "b", "c") as made:
        yield made


async def test_a_holder_has_the_address_until_it_ends(
    net: Network, vip: str, tmp_path: Path
) -> None:
    """The next renewal restores the address after the interface is flushed.

    On SIGTERM the process removes it before it exits.
    """
    host = net["a"]
    async with holder(host, vip, tmp_path, "--lease", "60") as process:
        await run(["ip", "-n", host.namespace, "addr", "del", vip, "dev", "eth0"])
        await until_addresses(host, lambda held: vip in held, what="the next renewal")
        assert await process.terminate() == 0
        assert vip not in await addresses(host)


async def test_a_lease_that_is_not_renewed_ends(net: Network, vip: str, tmp_path: Path) -> None:
    """The process continues without the address. The prefix route stays."""
    host, arguments = net["a"], ("--lease", "1.5", "--renewals", "0")
    async with holder(host, vip, tmp_path, *arguments) as process:
        await until_addresses(host, lambda held: vip not in held, what="the lease to end")
        assert process.status is None
        assert len(await addresses(host)) == 3
        family = "-6" if ":" in vip else "-4"
        routes = await run(["ip", "-n", host.namespace, family, "route"])
        network = "fd77::/64" if ":" in vip else "10.77.0.0/16"
        assert f"{network} dev eth0" in routes.stdout


async def test_the_address_of_a_killed_process_is_removed(
    net: Network, vip: str, tmp_path: Path
) -> None:
    """The kernel removes it when the lease expires. A new process removes it sooner."""
    host = net["a"]
    for lease in ("2", "60"):
        async with holder(host, vip, tmp_path, "--lease", lease) as killed:
            await killed.kill()
        assert vip in await addresses(host)
        if lease == "2":
            await until_addresses(host, lambda held: vip not in held, what="the lifetime to end")
    async with holder(host, vip, tmp_path, says="ready") as restarted:
        assert vip not in await addresses(host)
        assert "which an earlier process has left" in restarted.log()


@pytest.mark.parametrize(
    ("missing", "reported"),
    [
        ("net_admin", "may not change addresses; run it as root or with CAP_NET_ADMIN"),
        ("net_raw", "may not announce addresses; run it as root or with CAP_NET_RAW"),
    ],
)
async def test_a_missing_privilege_is_reported_at_start(
    net: Network, vip: str, missing: str, reported: str
) -> None:
    """The check needs no lease and changes nothing."""
    wrapper = ["setpriv", f"--bounding-set=-{missing}", f"--inh-caps=-{missing}", "--"]
    before = await addresses(net["a"])
    assert reported in await refusal(net["a"], vip, "--lease", "60", wrapper=wrapper)
    assert await addresses(net["a"]) == before


async def test_an_address_in_use_is_not_taken(net: Network, vip: str) -> None:
    """The error names the MAC of the host that has the address.

    An address that an administrator added to this host is neither removed nor used.
    """
    change = ["ip", "-n", net["b"].namespace, "addr"]
    await run([*change, "add", vip, "dev", "eth0", "nodad"])
    reported = f"{await mac(net['b'])} on eth0 answers for {vip.partition('/')[0]}"
    assert reported in await refusal(net["a"], vip, "--lease", "60")
    assert vip not in await addresses(net["a"])
    assert "choose an address that belongs to no host" in await refusal(net["b"], vip)
    assert vip in await addresses(net["b"])
    await run([*change, "del", vip, "dev", "eth0"])


def answered(log: Path) -> list[float]:
    """The send times of the answered calls."""
    return [float(line) for line in log.read_text().splitlines() if not line.startswith("#")]


def lease_end(process: Process) -> float:
    """When the latest lease of a holder ends, or was to end (monotonic seconds)."""
    lines = [line for line in process.log().splitlines() if line.startswith(LEASE_ENDS)]
    return float(lines[-1].removeprefix(LEASE_ENDS))


async def test_neighbours_follow_a_failover(net: Network, vip: str, tmp_path: Path) -> None:
    """A third host's neighbour cache has the new holder at once, and calls continue."""
    log = tmp_path / "caller.log"
    first, second, third = net.hosts
    async with holder(first, vip, tmp_path, "--lease", "3") as former:
        argv = [sys.executable, "-m", CALLER, vip.partition("/")[0]]

        async def is_called() -> bool:
            return len(answered(log)) > 10

        async with running(argv, log=log, namespace=third.namespace, ready=is_called):
            assert vip in await addresses(first)
            assert await cached_mac(third, vip) == await mac(first)
            assert await former.terminate() == 0
            count = len(answered(log))
            assert vip not in await addresses(first)
            async with holder(second, vip, tmp_path, "--lease", "3"):

                async def is_known() -> bool:
                    return await cached_mac(third, vip) == await mac(second)

                await until(is_known, what="the neighbour to follow")

                async def is_answered_again() -> bool:
                    return len(answered(log)) > count + 10

                await until(is_answered_again, what="answers of the new holder")


async def test_a_stopped_holder_loses_the_address_with_its_lease(
    net: Network, vip: str, tmp_path: Path
) -> None:
    """The kernel removes the address of a paused process, which does not add it again.

    The next lease starts when the old one expires. The new holder takes over although the old
    holder's kernel is late, and the neighbours follow.
    """
    first, second, third = net.hosts
    async with holder(first, vip, tmp_path, "--lease", "2", "--renewals", "3") as former:
        former.signal(signal.SIGSTOP)
        assert vip in await addresses(first)
        after = str(lease_end(former))
        async with holder(second, vip, tmp_path, "--lease", "60", "--after", after):
            assert vip not in await addresses(first)
            former.signal(signal.SIGCONT)

            async def has_noticed() -> bool:
                return "released virtual IP" in former.log()

            await until(has_noticed, what="the former holder to notice")
            assert vip not in await addresses(first)
            assert vip in await addresses(second)
            assert await cached_mac(third, vip) in (None, await mac(second))
