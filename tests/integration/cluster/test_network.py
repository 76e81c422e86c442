"""Networks that stop the sharing: each is a problem in the status, and costs its timeouts once."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

from eagle_node.api.client import ApiClient, non_members
from eagle_node.security.cluster_key import load_key_file, new_key, replace_key_file
from tests.support import KIB, write
from tests.support.dns import dns_server, with_resolv_conf
from tests.support.fleet import fleet, until_converged
from tests.support.images import random_image
from tests.support.netns import Host, network
from tests.support.node import (
    DEFAULT_PORT,
    EAGLE_NODE,
    ELECTED,
    UNMEASURED,
    Node,
    cluster_key,
    eagle_node,
    problems,
)
from tests.support.process import run
from tests.support.pulls import pull_blob, traffic
from tests.support.site import scripted_site, site
from tests.support.waiting import until_value

LARGE = "-m length --length 1451:65535"


async def drop(host: Host, rule: str, action: str = "-I") -> None:
    """Drop the packets that match an iptables ``rule``."""
    await run(["iptables", "-w", action, *rule.split(), "-j", "DROP"], namespace=host.namespace)


async def until_problem(node: Node, text: str) -> dict[str, str]:
    """The problem with ``text``. The promise is one minute."""

    def matching(status: dict[str, Any]) -> list[dict[str, str]]:
        return [each for each in problems(status) if text in each["text"]]

    return matching(await node.until_status(matching, timeout=60))[0]


@pytest.mark.slow
async def test_an_mtu_black_hole_is_named_and_avoided_until_it_is_repaired(tmp_path: Path) -> None:
    """A pull would wait for an hour at the seeder."""
    image = random_image(tmp_path / "image", [600 * KIB] * 2)
    during, after = (each.digest for each in image.layers)
    flags = (*cluster_key(tmp_path / "key"), UNMEASURED, "--source-timeout=3600")
    async with site(tmp_path, *flags, image=image, hosts=["seeder", "child"]) as here:
        rule = f"INPUT -s {here.net['seeder'].address} {LARGE}"
        await drop(here.net["child"], rule)
        seeder, child = await here.nodes("seeder", "child")
        problem = await until_problem(child, "MTU black hole")
        assert seeder.seeder_address in problem["text"]
        await pull_blob(child, during)
        assert "is not asked: small packets pass" in child.log()
        await drop(here.net["child"], rule, "-D")
        await child.until_status(lambda status: not problems(status))
        await pull_blob(child, after)
        assert (await traffic(child))["registry_bytes"] == 600 * KIB


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "own", "theirs"),
    [
        ("INPUT -p tcp --dport 14301", "to this host, so it uploads", "TCP is blocked from this"),
        ("OUTPUT -p tcp --dport 14301", "TCP is blocked from this", ""),
        ("INPUT -p udp", "UDP is blocked", "UDP is blocked"),
        ("OUTPUT -p udp", "UDP is blocked", "UDP is blocked"),
        (f"INPUT -i eth0 ! -s 10.77.1.4 {LARGE}", "MTU black hole", "MTU black hole"),
    ],
)
async def test_a_seeder_behind_a_broken_network_is_named_and_replaced(
    rule: str, own: str, theirs: str, tmp_path: Path
) -> None:
    async with fleet(tmp_path, 3, *cluster_key(tmp_path / "key"), blobs=2) as nodes:
        await nodes.until_voters(3)
        victim = await nodes.holder("seeder")
        others = [node for node in nodes.nodes.values() if node is not victim]
        await drop(nodes.host(victim), rule)
        waits = [until_problem(node, theirs) for node in others if theirs]
        await asyncio.gather(until_problem(victim, own), *waits)
        for node in others:
            await node.until_status(lambda status: "seeder" in status["node"]["roles"], timeout=60)
        await nodes.pull(others, nodes.blobs[0])
        assert (await nodes.registry.blob_requests())[nodes.blobs[0]] == 1
        await nodes.pull([victim], nodes.blobs[1])
        await drop(nodes.host(victim), rule, "-D")
        for node in nodes.nodes.values():
            await node.until_status(lambda status: not problems(status), timeout=90)


@pytest.mark.slow
async def test_a_member_without_a_route_to_the_seeders_says_so_and_waits_for_no_election(
    tmp_path: Path,
) -> None:
    """They advertise a data network, which this host lacks. They reach it, so all stay alive."""
    image = random_image(tmp_path / "image", [64 * KIB])
    flags = ("--role=auto", DEFAULT_PORT, UNMEASURED, *cluster_key(tmp_path / "key"))
    async with site(tmp_path, *flags, image=image, hosts=[*"abc"]) as here:
        members = []
        for name, address in (("a", "10.88.0.1"), ("b", "10.88.0.2")):
            await here.net[name].ip(f"address add {address}/24 dev eth0")
            own = ("--join=10.88.0.1", f"--advertise={address}")
            members.append(await here.node(name, *own, advertise=False))
        await until_converged(*members)
        node = await here.node("c", f"--join={here.net['a'].address}")
        problem = await until_problem(node, "10.88.0.1:14301, 10.88.0.2:14301, which the gossip")
        assert "add a route" in problem["remedy"]
        await pull_blob(node, image.layers[0].digest)
        assert "is not asked: this host cannot reach it" in node.log()
        await here.net["c"].ip("route add 10.88.0.0/24 dev eth0")
        await node.until_status(lambda status: not problems(status), timeout=60)


@pytest.mark.slow
async def test_a_node_keeps_its_roles_if_the_others_advertise_unreachable_addresses(
    tmp_path: Path,
) -> None:
    flags = ("--role=auto", DEFAULT_PORT, UNMEASURED, *cluster_key(tmp_path / "key"))
    async with site(tmp_path, *flags, hosts=[*"abc"]) as here:
        join = f"--join={here.net['a'].address}"
        node = await here.node("a", join)
        await until_converged(node)
        for name, address in (("b", "10.88.0.2"), ("c", "10.99.0.3")):
            await here.net[name].ip(f"address add {address}/24 dev eth0")
            await here.node(name, join, f"--advertise={address}", advertise=False)
        await until_problem(node, "10.88.0.2:14301, 10.99.0.3:14301, which the gossip")
        await asyncio.sleep(20)  # an impairment counts after 10 s
        assert "this node is impaired (network)" not in node.log()
        assert "seeder" in (await node.status())["node"]["roles"]


@pytest.mark.slow
async def test_a_member_with_another_key_is_not_taken_for_blocked_udp(tmp_path: Path) -> None:
    """As after ``keys rotate --force``: it answers no probe, while TCP passes."""
    keys = {name: cluster_key(tmp_path / f"{name}.key") for name in "ab"}
    replace_key_file(tmp_path / "b.key", load_key_file(tmp_path / "a.key"))
    async with site(tmp_path, "--role=auto", DEFAULT_PORT, UNMEASURED, hosts=[*keys]) as here:
        join = f"--join={here.net['a'].address}"
        nodes = [await here.node(name, join, *key) for name, key in keys.items()]
        await until_converged(*nodes)
        replace_key_file(tmp_path / "a.key", new_key())
        for node in nodes:
            problem = await until_problem(node, "between this host and")
            assert "the cluster key" in problem["text"]


@pytest.mark.slow
async def test_a_dead_voter_is_replaced_though_a_spare_node_is_behind_an_mtu_black_hole(
    tmp_path: Path,
) -> None:
    """That node is the first choice, because it is in another zone. Its heartbeats pass."""
    flags = ("--role=auto", DEFAULT_PORT, UNMEASURED, *cluster_key(tmp_path / "key"))
    async with site(tmp_path, *flags, hosts=[*"abcde", "near", "far"]) as here:
        voters = await asyncio.gather(*map(here.node, "abcde"))
        statuses = await until_converged(*voters)
        by_id = {each["node"]["id"]: node for each, node in zip(statuses, voters, strict=True)}
        leader = by_id.pop(statuses[0]["cluster"]["leader"])
        await leader.until_status(lambda status: len(status["cluster"]["voters"]) == 5)
        near, far = await asyncio.gather(here.node("near"), here.node("far", "--zone=far"))
        await far.until_status(lambda status: status["cluster"]["leader"])
        await drop(here.net["far"], f"INPUT -i eth0 {LARGE}")
        near_id = (await near.status())["node"]["id"]
        await by_id.popitem()[1].process.kill()
        await leader.until_status(lambda status: near_id in status["cluster"]["voters"], timeout=20)


@pytest.mark.slow
async def test_an_address_that_others_cannot_reach_is_named_with_the_right_one(
    tmp_path: Path,
) -> None:
    async with site(tmp_path, "--role=auto", DEFAULT_PORT, hosts=["a", "b", "c"]) as here:
        join = f"--join={here.net['a'].address}"
        await until_converged(await here.node("a", join), await here.node("b", join))
        await here.net["c"].ip("address add 10.99.0.1/32 dev lo")
        node = await here.node("c", join, "--advertise=10.99.0.1")
        problem = await until_problem(node, "other nodes get no answer there")
        assert f"--advertise {here.net['c'].address}" in problem["remedy"]


async def test_a_host_with_static_roles_says_that_its_tracker_has_another_key(
    tmp_path: Path,
) -> None:
    """As after a rotation that it has missed. With the right key, the others list its address."""
    async with scripted_site(tmp_path, UNMEASURED, "--announce-interval=1") as here:
        server = await here.node("server", *cluster_key(tmp_path / "new.key"))
        host = await here.node("host", *server.pins, *cluster_key(tmp_path / "old.key"))
        problem = await until_problem(host, "no tracker takes announcements")
        assert "another cluster key" in problem["remedy"]
        replace_key_file(tmp_path / "old.key", load_key_file(tmp_path / "new.key"))
        await host.until_status(lambda status: not problems(status))
        async with ApiClient(server.api_url) as api:
            summary = await until_value(api.cluster, lambda found: len(found.nodes) == 2)
        assert non_members(summary, [])[1].address == f"{host.host}:{host.port('peer')}"


@pytest.mark.slow
@pytest.mark.parametrize("roles", ["proxy,peer", "proxy,peer,seeder"])
async def test_a_silent_dns_server_does_not_stop_a_node_whose_seeders_have_names(
    tmp_path: Path, roles: str
) -> None:
    """Each look-up takes 30 s. The node starts, answers all the time, and stops."""
    async with network(["dns", "host"]) as net:
        await drop(net["dns"], "INPUT -p udp")
        conf = f"nameserver {net['dns'].address}\noptions timeout:15\n"
        program = (*with_resolv_conf(write(tmp_path / "resolv.conf", conf)), *EAGLE_NODE)
        flags = [f"--seeder={name}.lan" for name in "abc"]
        flags += ["--tracker=http://127.0.0.1:1", f"--role={roles}", DEFAULT_PORT]
        async with eagle_node(
            tmp_path, *flags, on=net["host"], program=program, advertise=False, timeout=20
        ) as node:
            text = "lan:14301 cannot be looked up"
            await until_value(lambda: _status_soon(node), lambda now: text in str(now), timeout=60)
            async with asyncio.timeout(10):
                assert await node.terminate() == 0


async def _status_soon(node: Node) -> dict[str, Any]:
    asking = asyncio.create_task(node.status())
    done, _ = await asyncio.wait([asking], timeout=10)
    assert done, "the event loop is blocked"
    return asking.result()


async def test_doctor_warns_of_one_name_for_several_seeders(tmp_path: Path) -> None:
    """Hosts would choose different ones for a layer."""
    async with site(tmp_path, DEFAULT_PORT, UNMEASURED, hosts=["a", "b"]) as here:
        a = here.net["a"]
        await here.node("a")
        records = [f"host-record=all.lan,{here.net[name].address}" for name in "ab"]
        records.append(f"host-record=one.lan,{a.address}")
        await here.enter(dns_server(tmp_path, a.address, 53, records, namespace=a.namespace))
        enter = with_resolv_conf(write(tmp_path / "resolv.conf", f"nameserver {a.address}\n"))
        doctor = [*enter, *EAGLE_NODE, "doctor", "--no-runtimes", f"--data-dir={tmp_path}"]
        doctor += ["--seeder=all.lan", "--seeder=one.lan", f"--tracker=http://{a.address}"]
        argv = ["sh", "-c", '"$@" || true', "sh", *doctor, "--only-configured-registries"]
        output = (await run(argv, namespace=here.net["b"].namespace)).stdout
    assert re.findall(r"(\S+) has several addresses", output) == ["all.lan"]


async def test_a_seeder_that_starts_without_dns_finds_its_own_name_later(tmp_path: Path) -> None:
    """Else it would ask itself for half of the layers, and wait for itself."""
    image = random_image(tmp_path / "image", [64 * KIB] * 8)
    async with site(tmp_path, DEFAULT_PORT, UNMEASURED, image=image, hosts=["a"]) as here:
        a = here.net["a"]
        enter = with_resolv_conf(write(tmp_path / "resolv.conf", f"nameserver {a.address}\n"))
        flags = ("--role=proxy,peer,seeder,tracker", "--seeder=a.lan")
        node = await here.node("a", *flags, program=(*enter, *EAGLE_NODE))
        records = [f"host-record=a.lan,{a.address}"]
        await here.enter(dns_server(tmp_path, a.address, 53, records, namespace=a.namespace))
        await node.until_logged("a.lan is at")
        for layer in image.layers:
            await pull_blob(node, layer.digest)
        assert "no progress" not in node.log()


async def test_a_node_joins_by_name_once_resolv_conf_has_a_server(tmp_path: Path) -> None:
    """The file is a bind mount, as in a container."""
    async with site(tmp_path, *ELECTED, DEFAULT_PORT, UNMEASURED, hosts=["a", "b"]) as here:
        a = here.net["a"]
        await here.node("a", f"--join={a.address}")
        records = [f"host-record=a.lan,{a.address}"]
        await here.enter(dns_server(tmp_path, a.address, 53, records, namespace=a.namespace))
        conf = write(tmp_path / "resolv.conf", "")
        node = await here.node("b", "--join=a.lan", program=(*with_resolv_conf(conf), *EAGLE_NODE))
        await node.until_logged("cannot resolve a.lan")
        conf.write_text(f"nameserver {a.address}\n")
        await node.until_status(lambda status: len(status["cluster"]["members"]) == 2)


async def test_a_seeder_finds_its_own_address_with_a_scope(tmp_path: Path) -> None:
    """Else it would ask itself for half of the layers, and wait for itself."""
    image = random_image(tmp_path / "image", [64 * KIB] * 8)
    async with site(tmp_path, DEFAULT_PORT, UNMEASURED, image=image, hosts=["a"]) as here:
        await here.net["a"].ip("address add fe80::5/64 dev eth0 nodad")
        node = await here.node("a", "--role=proxy,peer,seeder,tracker", "--seeder=[fe80::5%eth0]")
        for layer in image.layers:
            await pull_blob(node, layer.digest)
        assert "no progress" not in node.log()


async def test_token_names_the_address_that_leads_to_a_seeder_with_a_name(tmp_path: Path) -> None:
    """The default route leads elsewhere."""
    async with network(["a", "b"]) as net:
        a = net["a"]
        await a.ip("link add wan up type veth peer name port", "link set port up")
        await a.ip("address add 10.99.0.2/24 dev wan", "route replace default via 10.99.0.1")
        records = [f"host-record=b.lan,{net['b'].address}"]
        enter = with_resolv_conf(write(tmp_path / "resolv.conf", f"nameserver {a.address}\n"))
        cluster_key(tmp_path / "key")
        text = 'data-dir = "data"\ncluster-key-file = "key"\n'
        text += 'seeder = ["b.lan"]\ntracker = ["http://b.lan"]\n'
        token = [*enter, *EAGLE_NODE, "token", f"--config={write(tmp_path / 'config.toml', text)}"]
        async with dns_server(tmp_path, a.address, 53, records, namespace=a.namespace):
            done = await run(token, namespace=a.namespace)
    assert f"eagle-node join {a.address} " in done.stdout
