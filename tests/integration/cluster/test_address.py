"""Hosts whose address comes late, changes, or is another one than the default route's."""

from __future__ import annotations

import asyncio
import json
import resource
import time
from pathlib import Path

import pytest

from eagle_node.app.identity import advertised_host
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.load import load
from eagle_node.config.values import PEER_PORT
from eagle_node.peer.paths import check_path
from eagle_node.security.cluster_key import load_key_file
from eagle_node.security.join import JoinToken
from tests.support import MIB, http, write
from tests.support.dns import dns_server
from tests.support.fleet import until_converged_at
from tests.support.http import entered
from tests.support.images import push, random_image
from tests.support.netns import Host, network
from tests.support.node import DEFAULT_PORT, EAGLE_NODE, cluster_key, eagle_node, problems
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, pull_blob
from tests.support.registry import docker_registry
from tests.support.site import site
from tests.support.waiting import until_value

SECOND_INTERFACE = (
    "link add outside type bridge",
    "address add 10.99.0.1/24 dev outside",
    "link set outside up",
    "route add default via 10.99.0.254",
)
"""It has the default route, and leads to no other node."""


async def add_temporary_address(host: Host, beside: str) -> None:
    script = "cd /proc/sys/net/ipv6/conf/eth0 && echo 0 >accept_dad && echo 2 >use_tempaddr"
    await run(["sh", "-c", script], namespace=host.namespace)
    await host.ip(f"address change {beside} dev eth0 nodad mngtmpaddr")
    listing = ["ip", "-6", "address", "show", "temporary", "-tentative"]
    await until_value(lambda: run(listing, namespace=host.namespace), lambda done: done.stdout)


async def test_a_node_advertises_an_address_that_others_reach() -> None:
    """Without a default route it is the LAN address. With several, it leads to the join targets."""
    async with network(["host"]) as net:
        host = net["host"]

        def advertised(*join: str) -> str:
            config = load({"join": join} if join else {}, file=None, environment={})
            with entered(host.namespace):
                return advertised_host(config)

        assert advertised() == advertised("127.0.0.1", host.address) == host.address
        await host.ip(*SECOND_INTERFACE)
        assert (advertised(), advertised("10.77.9.9")) == ("10.99.0.1", host.address)
        await host.ip("link set outside down")
        assert advertised() == host.address
        await host.ip("link set eth0 down")
        assert advertised() == "127.0.0.1"


async def test_a_node_advertises_no_container_bridge_and_no_temporary_address() -> None:
    async with network(["host"]) as net:
        host = net["host"]
        await host.ip("address flush dev eth0", "address add fd00::1/64 dev eth0 nodad mngtmpaddr")
        await host.ip("link add docker0 type bridge", "address add 172.17.0.1/16 dev docker0")
        await host.ip("link set docker0 up")
        with entered(host.namespace):
            assert advertised_host(Config()) == "fd00::1"
        await add_temporary_address(host, "fd00::1/64")
        with entered(host.namespace):
            assert advertised_host(Config(), {"fd00::2"}) == "fd00::1"


async def test_a_path_is_checked_from_the_advertised_address_and_no_temporary_one(
    tmp_path: Path,
) -> None:
    """Else a node would not notice that its own firewall is closed."""
    async with site(tmp_path, DEFAULT_PORT, hosts=["a", "b"]) as here:
        a, b, _ = here.net.hosts
        await a.ip("address add fd00::1/64 dev eth0 nodad")
        await here.node("a", "--advertise=fd00::1", advertise=False)
        await b.ip("address add fd00::2/64 dev eth0 nodad mngtmpaddr")
        await add_temporary_address(b, "fd00::2/64")
        with entered(b.namespace):
            check = await check_path(Address("fd00::1", PEER_PORT), PEER_PORT)
        assert (check.seen_as, check.is_reached) == ("fd00::2", False)


async def test_a_first_node_tells_a_new_host_its_address_on_their_common_network(
    tmp_path: Path,
) -> None:
    """Its default route leads elsewhere, as with Vagrant or with a public interface."""
    async with network(["first", "new"]) as net:
        first, new = net.hosts
        await first.ip(*SECOND_INTERFACE)
        flags = ["--role=auto", DEFAULT_PORT, *cluster_key(tmp_path / "key")]
        async with eagle_node(tmp_path / "first", *flags, on=first, advertise=False) as node:
            assert (await node.status())["node"]["address"] == "10.99.0.1"
            token = JoinToken.issue(load_key_file(tmp_path / "key"), int(time.time()) + 600)
            config = write(tmp_path / "new" / "config.toml", 'data-dir = "data"\n')
            words = ["join", first.address, token.text, "--config", str(config)]
            await run([*EAGLE_NODE, *words], namespace=new.namespace)
            [target] = load({}, file=str(config), environment={}).join
            assert str(target) == f"{first.address}:{PEER_PORT}"
            flags = [DEFAULT_PORT, f"--config={config}"]
            async with eagle_node(tmp_path / "new", *flags, on=new, advertise=False):
                await node.until_status(lambda status: status["node"]["address"] == first.address)
                text = 'data-dir = "first/data"\ncluster-key-file = "key"\n'
                words = ["token", "--json", "--config", str(write(tmp_path / "first.toml", text))]
                printed = await run([*EAGLE_NODE, *words], namespace=first.namespace)
                assert json.loads(printed.stdout)["address"] == first.address


async def test_a_host_that_reaches_no_advertised_address_does_not_join(tmp_path: Path) -> None:
    """It would stay alone, as a host with IPv6 alone does in a cluster that uses IPv4."""
    async with network(["first", "new"]) as net:
        first, new = net.hosts
        await first.ip(*SECOND_INTERFACE)
        flags = ["--role=auto", DEFAULT_PORT, *cluster_key(tmp_path / "key")]
        flags.append("--advertise=10.99.0.1")
        async with eagle_node(tmp_path / "first", *flags, on=first, advertise=False):
            token = JoinToken.issue(load_key_file(tmp_path / "key"), int(time.time()) + 600)
            config = write(tmp_path / "new" / "config.toml", 'data-dir = "data"\n')
            join = [*EAGLE_NODE, "join", first.address, token.text, "--config", str(config)]
            with pytest.raises(CommandFailed, match=r"members advertise \(10\.99\.0\.1:"):
                await run(join, namespace=new.namespace)
            assert list(config.parent.iterdir()) == [config]
            await new.ip(f"route add 10.99.0.0/24 via {first.address}")
            await run(join, namespace=new.namespace)


async def test_a_second_node_stays_on_the_network_by_which_it_has_joined(tmp_path: Path) -> None:
    """The first one never moves here, which stands for the seconds until it does."""
    async with site(tmp_path, "--role=auto", DEFAULT_PORT, hosts=["a", "b"]) as here:
        a, b, _ = here.net.hosts
        await a.ip("address add 10.88.0.1/24 dev eth0")
        await b.ip("address add 10.88.0.2/24 dev eth0")
        first = await here.node("a", "--advertise=10.88.0.1", advertise=False)
        second = await here.node("b", "--join", a.address, advertise=False)
        await until_converged_at({"10.88.0.1": first, b.address: second})
        await b.ip("address add 10.66.0.2/24 dev eth0")  # it looks at its addresses at once
        await asyncio.sleep(3)
        assert (await second.status())["node"]["address"] == b.address


@pytest.mark.slow
async def test_nodes_follow_the_addresses_of_their_hosts(tmp_path: Path) -> None:
    """Nodes rejoin at their new addresses and exchange blobs there, without a restart."""
    image, moved = random_image(tmp_path / "image", [MIB] * 2), "10.77.9.9"
    early, late = (layer.digest for layer in image.layers)
    async with site(tmp_path, "--role=auto", DEFAULT_PORT, image=image, hosts=["a", "b"]) as here:
        a, b, _ = here.net.hosts
        await a.ip(*SECOND_INTERFACE)
        await b.ip("address flush dev eth0")
        first = await here.node("a", "--join", "10.99.0.7", advertise=False)
        second = await here.node("b", "--join", a.address, advertise=False)
        assert (await first.status())["node"]["address"] == "10.99.0.1"
        assert (await second.status())["node"]["address"] == "127.0.0.1"
        for address, digest, order in ((b.address, early, 1), (moved, late, -1)):
            await b.ip("address flush dev eth0", f"address add {address}/16 dev eth0")
            await until_converged_at({a.address: first, address: second})
            for node in (first, second)[::order]:
                await node.until_status(lambda status: not problems(status))
                await pull_blob(node, digest)
        assert await here.registry.blob_requests() == {early: 1, late: 1}
        assert second.log().count("starts on") == 1
        assert f"has changed from {b.address} to {moved}" in second.log()


@pytest.mark.parametrize("obstacle", ["virtual IP", "disk", "open files"])
async def test_no_obstacle_to_a_new_address_ends_a_node(tmp_path: Path, obstacle: str) -> None:
    """The host leaves the virtual IP's network, cannot count a start, or cannot open a socket."""
    others = ["--join=10.99.0.2", "--join=10.99.0.3"]  # its address stays in their network
    flags = ["--vip=10.77.0.100/16", *others] if obstacle == "virtual IP" else []
    async with site(tmp_path, "--role=auto", DEFAULT_PORT, *flags, hosts=["a"]) as here:
        node = await here.node("a", advertise=False)
        limits = resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE)
        if obstacle == "disk":
            (counter := node.directory / "data" / "incarnation").unlink()
            counter.mkdir()
        elif obstacle == "open files":
            resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        await here.net["a"].ip("address flush dev eth0", "address add 10.99.0.1/16 dev eth0")
        if obstacle == "open files":
            await asyncio.sleep(2)
            resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, limits)
        await node.until_logged("to 10.99.0.1")
        await until_converged_at({"10.99.0.1": node})
        if obstacle == "virtual IP":
            await node.until_status(lambda status: "in its network" in str(problems(status)))
            await here.net["a"].ip(
                "link add eth1 type veth peer name port",
                "link set port up",
                "link set eth1 up",
                "address add 10.77.0.55/16 dev eth1",
            )
            await node.until_logged("took virtual IP 10.77.0.100 on eth1")
            assert node.log().count("has changed from") == 1


@pytest.mark.slow
async def test_hosts_without_ipv4_share_blobs(tmp_path: Path) -> None:
    """One host has only IPv6, and the join targets are IPv6 addresses."""
    image, directory = random_image(tmp_path / "image", [MIB]), tmp_path / "registry"
    async with docker_registry(directory) as loopback:
        await push(image, loopback, REPOSITORY)
    async with network(["a", "b", "origin"]) as net:
        await net.add_ipv6()
        a, b, origin = net.hosts
        await b.ip("-4 address flush dev eth0")
        async with docker_registry(
            directory, host=origin.ipv6, namespace=origin.namespace
        ) as registry:
            flags = ("--role", "auto", DEFAULT_PORT, *registry.flags, "--join")
            async with (
                eagle_node(tmp_path / "a", *flags, b.ipv6, on=a, advertise=False) as first,
                eagle_node(tmp_path / "b", *flags, a.ipv6, on=b, advertise=False) as second,
            ):
                await until_converged_at({a.ipv6: first, b.ipv6: second})
                for node in (first, second):
                    await pull_blob(node, image.layers[0].digest)
            assert await registry.blob_requests() == {image.layers[0].digest: 1}


async def test_static_roles_work_over_ipv6(tmp_path: Path) -> None:
    """Both hosts name the same seeder and tracker. The first one finds itself there."""
    image = random_image(tmp_path / "image", [MIB])
    digest = image.layers[0].digest
    key = cluster_key(tmp_path / "key")
    async with site(tmp_path, DEFAULT_PORT, *key, image=image, hosts=["a", "b"]) as here:
        await here.net.add_ipv6()
        address = here.net["a"].ipv6
        flags = (f"--seeder=[{address}]", f"--tracker=http://[{address}]")
        first = await here.node("a", *flags, "--role=proxy,peer,seeder,tracker", advertise=False)
        second = await here.node("b", *flags, advertise=False)
        await pull_blob(second, digest)
        await first.until_holders(digest, 2)
        assert await here.registry.blob_requests() == {digest: 1}
        url = f"{second.api_url}/v1/nodes/{address}/v1/status"
        assert "--role auto" in (await http.get(url, namespace=second.namespace)).text


async def test_hosts_behind_nat_advertise_the_address_that_leads_to_the_join_name(
    tmp_path: Path,
) -> None:
    """The interface with the default route has the same address on all hosts."""
    async with site(tmp_path, "--role=auto", DEFAULT_PORT, hosts=["a", "b"]) as here:
        a, b, dns = here.net.hosts
        records = [f"host-record=first.example,{a.address}"]
        await here.enter(dns_server(tmp_path, dns.address, 53, records, namespace=dns.namespace))
        nodes = {}
        for host in (a, b):
            await host.ip(*SECOND_INTERFACE)
            flags = ("--join=first.example", f"--dns-server={dns.address}")
            nodes[host.address] = await here.node(host.name, *flags, advertise=False)
            assert f"advertising {host.address};" in nodes[host.address].log()
        await until_converged_at(nodes)


async def test_the_port_for_models_waits_for_a_bridge_that_comes_later(tmp_path: Path) -> None:
    """As Docker's does at boot."""
    async with (
        network(["host"]) as net,
        eagle_node(tmp_path, "--models-listen=10.99.0.1", on=net["host"]) as node,
    ):
        (waiting,) = problems(await node.status())
        assert "models-listen waits for 10.99.0.1" in waiting["text"]
        await net["host"].ip(*SECOND_INTERFACE[:3])
        answer = await http.get("http://10.99.0.1:14308/api/models/a/b", namespace=node.namespace)
        assert "HF_ENDPOINT=http://10.99.0.1:14308/hf" in answer.text
        assert problems(await node.status()) == []
