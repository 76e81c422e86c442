"""Networks of shaped links: one namespace per host, bridges in a switch namespace between them.

    host eth0 ──veth── port in the switch namespace ──bridge of its zone ──veth── core bridge

Addresses are in 10.77.0.0/16 and exist only inside the namespaces. The machine's interfaces are not
changed. A cleanup process waits for EOF on a pipe from this process and then removes the
namespaces, even after a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import tempfile
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support import write
from tests.support.process import CommandFailed, run, running

BURST_S = 0.005
"""The tbf bucket size in seconds: above the kernel's timer resolution, but negligible."""
MIN_BURST = 96 << 10
"""Bytes: tbf needs room for whole packets at low rates."""
QUEUE_LATENCY = "50ms"
"""How long a packet may wait in a shaper before it is dropped (tc-tbf(8) ``latency``)."""
DELAYED_PACKETS = 10_000
"""The queue of a delay line. It is long, so that only shapers drop packets."""

CONGESTION_CONTROL = "cubic"
"""Linux's default. It is fixed so that results do not depend on the machine's setting."""

_NETWORK = "10.77.0.0/16"
_HEADERS = 66
"""Bytes of a packet: Ethernet 14, IPv4 20, TCP 20 and its timestamps 12."""

CLEANUP = 'trap "" INT TERM HUP; read -r _; for n in "$@"; do ip netns del "$n"; done'

MAX_HOSTS_WITH_ARP = 12
"""Larger networks get permanent neighbour entries, which the kernel's limit does not count.

n hosts know n * n neighbours, and all namespaces share one table of 1024 entries (arp(7)).
"""

_sequence = itertools.count()


@dataclass(frozen=True, slots=True)
class Host:
    """One host of a network."""

    name: str
    namespace: str
    """Name of its network namespace, as `running`, `run` and `download` take it."""
    address: str
    """IPv4 address."""
    zone: str

    @property
    def ipv6(self) -> str:
        """IPv6 address, which it has after `Network.add_ipv6`."""
        return f"fd77::{self.address.removeprefix('10.77.').replace('.', ':')}"

    @property
    def mac(self) -> str:
        """Ethernet address."""
        return "02:00:" + ":".join(f"{int(each):02x}" for each in self.address.split("."))

    async def ip(self, *commands: str) -> str:
        """Run ``ip`` with the words of each command; their output."""
        done = [await run(["ip", "-n", self.namespace, *each.split()]) for each in commands]
        return "".join(each.stdout for each in done)


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """Bytes over a link since it was made, link-layer headers included."""

    sent: int
    received: int
    received_payload: int
    """Without TCP and IPv4 headers. Interfaces count merged packets, which share headers."""


class Network:
    """Hosts by name, with their traffic counters and shapers."""

    def __init__(self, switch: str, hosts: Iterable[Host], ports: Mapping[str, str]) -> None:
        self._switch = switch
        self._hosts = {host.name: host for host in hosts}
        self._ports = ports

    def __getitem__(self, name: str) -> Host:
        return self._hosts[name]

    @property
    def hosts(self) -> Sequence[Host]:
        """All hosts, in the order they were named."""
        return list(self._hosts.values())

    async def add_ipv6(self) -> None:
        """Give each host an IPv6 address as well."""
        for host in self.hosts:
            await _ip_batch(host.namespace, [f"addr add {host.ipv6}/64 dev eth0 nodad"])

    async def shape(self, name: str, rate: int | None) -> None:
        """Limit a host's link, or ``zone:NAME``'s, to ``rate`` bits/s each way; None: no limit."""
        ends = [(self._switch, self._ports[name])]
        if name in self._hosts:
            ends.append((self._hosts[name].namespace, "eth0"))
        else:
            ends.append((self._switch, f"c{self._ports[name]}"))
        await asyncio.gather(*(_shape(namespace, device, rate) for namespace, device in ends))

    async def cut(self, name: str) -> None:
        """Drop all packets on a host's link, or ``zone:NAME``'s, until `heal`."""
        await _ip_batch(self._switch, [f"link set {self._ports[name]} down"])

    async def heal(self, name: str) -> None:
        """Undo `cut`."""
        await _ip_batch(self._switch, [f"link set {self._ports[name]} up"])

    async def traffic(self) -> dict[str, Traffic]:
        """Per host, and per ``zone:NAME``, what it sent to and received from the rest."""
        output = await run(["ip", "-n", self._switch, "-s", "-j", "link"])
        stats = {link["ifname"]: link["stats64"] for link in json.loads(output.stdout)}
        return {
            name: Traffic(
                sent=stats[port]["rx"]["bytes"],
                received=stats[port]["tx"]["bytes"],
                received_payload=stats[port]["tx"]["bytes"]
                - stats[port]["tx"]["packets"] * _HEADERS,
            )
            for name, port in self._ports.items()
        }


@asynccontextmanager
async def network(
    zones: Mapping[str, Sequence[str]] | Sequence[str],
    *,
    rate: int | None = None,
    rtt_ms: float = 0.0,
    distant: Sequence[str] = (),
    border_rtt_ms: float = 0.0,
    congestion_control: str = CONGESTION_CONTROL,
) -> AsyncIterator[Network]:
    """Create hosts by zone, or by name in one zone. Each link is shaped to ``rate`` bits/s.

    Zone uplinks are unshaped until `Network.shape` is called. CAP_NET_ADMIN is required.
    ``congestion_control`` is the kernel's name of the algorithm for all connections between hosts.
    ``rtt_ms`` is added to the round trip between any two hosts, over IPv4. If ``distant``
    names hosts, it is added only between these and the others. ``border_rtt_ms`` is added only
    between zones, and excludes ``rtt_ms``.
    """
    by_zone = zones if isinstance(zones, Mapping) else {"": zones}
    prefix = f"eagle-{os.getpid()}-{next(_sequence)}"
    pairs = [(zone, name) for zone, names in by_zone.items() for name in names]
    hosts = [
        Host(name, f"{prefix}-{name}", f"10.77.{1 + index // 250}.{1 + index % 250}", zone)
        for index, (zone, name) in enumerate(pairs)
    ]
    switch = f"{prefix}-switch"
    await _remove_orphans()
    async with AsyncExitStack() as stack:
        namespaces = [switch, *(host.namespace for host in hosts)]
        await stack.enter_async_context(_cleanup_process(namespaces))
        ports = await _wire(switch, hosts, list(by_zone), congestion_control)
        made = Network(switch, hosts, ports)
        if rate is not None:
            for host in hosts:
                await made.shape(host.name, rate)
        if rtt_ms and distant:
            for name in distant:
                await stack.enter_async_context(_delayed(made[name], rtt_ms))
        elif rtt_ms:
            for host in hosts:
                await stack.enter_async_context(_delayed(host, rtt_ms / 2))
        for host in hosts if border_rtt_ms else ():
            remote = [each.address for each in hosts if each.zone != host.zone]
            await stack.enter_async_context(_delayed(host, border_rtt_ms / 2, remote))
        yield made


async def _wire(
    switch: str, hosts: Sequence[Host], zones: Sequence[str], congestion_control: str
) -> dict[str, str]:
    """Make namespaces, bridges and veth pairs; the switch-side port of each host and zone.

    Congestion control is set per route, because a namespace's default is restricted to
    ``net.ipv4.tcp_allowed_congestion_control``.
    """
    for namespace in [switch, *(host.namespace for host in hosts)]:
        await run(["ip", "netns", "add", namespace])
    lines = ["link add core type bridge", "link set core up"]
    ports: dict[str, str] = {}
    for number, zone in enumerate(zones):
        lines += [
            f"link add bridge{number} type bridge",
            f"link set bridge{number} up",
            f"link add z{number} type veth peer name cz{number}",
            f"link set z{number} master core up",
            f"link set cz{number} master bridge{number} up",
        ]
        ports[f"zone:{zone}"] = f"z{number}"
    for number, host in enumerate(hosts):
        lines += [
            f"link add p{number} type veth peer name eth0 netns {host.namespace}"
            f" address {host.mac}",
            f"link set p{number} master bridge{zones.index(host.zone)} up",
        ]
        ports[host.name] = f"p{number}"
    await _ip_batch(switch, lines)
    for host in hosts:
        route = f"{_NETWORK} dev eth0 scope link src {host.address} congctl {congestion_control}"
        lines = [f"addr add {host.address}/16 dev eth0 noprefixroute", "link set eth0 up"]
        lines += ["link set lo up", f"route add {route}"]
        if len(hosts) > MAX_HOSTS_WITH_ARP:
            lines += [f"neigh add {each.address} lladdr {each.mac} dev eth0" for each in hosts]
        await _ip_batch(host.namespace, lines)
    return ports


async def _ip_batch(namespace: str, lines: Sequence[str]) -> None:
    script = 'ip -n $0 -batch - <<< "$1"'
    await run(["bash", "-c", script, namespace, "\n".join(lines)])


async def _shape(namespace: str, device: str, rate: int | None) -> None:
    device_at = ["tc", "-n", namespace, "qdisc"]
    if rate is None:
        await run([*device_at, "del", "dev", device, "root"])
        return
    burst = max(MIN_BURST, int(rate / 8 * BURST_S))
    tbf = ["tbf", "rate", f"{rate}bit", "burst", f"{burst}b", "latency", QUEUE_LATENCY]
    await run([*device_at, "replace", "dev", device, "root", *tbf])


@asynccontextmanager
async def _delayed(
    host: Host, delay_ms: float, senders: Sequence[str] = ("0.0.0.0/0",)
) -> AsyncIterator[None]:
    """Delay the IPv4 packets that ``host`` receives from ``senders``, after the shapers.

        eth0 ──tc-mirred(8)── delay0 ──netem or wirefilter── delay1 ── the host's IP stack

    Only one direction is delayed, because wirefilter costs CPU time for each packet.
    """
    async with AsyncExitStack() as stack:
        if not await _add_netem_line(host, delay_ms):
            await stack.enter_async_context(_wirefilter_line(host, delay_ms))
        (link,) = json.loads(await host.ip("-j link show eth0"))
        await host.ip(
            f"link set delay0 txqueuelen {DELAYED_PACKETS} up",
            f"link set delay1 address {link['address']} up",
        )
        # Answers leave through eth0, so the reverse path of delay1 must not be checked.
        no_check = "echo 0 | tee /proc/sys/net/ipv4/conf/{all,delay1}/rp_filter"
        await run(["bash", "-c", no_check], namespace=host.namespace)
        await _tc(host, "qdisc add dev eth0 ingress")
        for sender in senders:
            redirect = f"u32 match ip src {sender} action mirred egress redirect dev delay0"
            await _tc(host, f"filter add dev eth0 ingress protocol ip {redirect}")
        yield


async def _add_netem_line(host: Host, delay_ms: float) -> bool:
    """Connect ``delay0`` to ``delay1`` through netem; False if the kernel has none."""
    await host.ip("link add delay0 type veth peer name delay1")
    netem = f"netem delay {delay_ms}ms limit {DELAYED_PACKETS}"
    try:
        await _tc(host, f"qdisc add dev delay0 root {netem}")
    except CommandFailed:
        await host.ip("link del delay0")
        return False
    return True


@asynccontextmanager
async def _wirefilter_line(host: Host, delay_ms: float) -> AsyncIterator[None]:
    """Connect the tap devices ``delay0`` and ``delay1`` through wirefilter(1)."""
    await host.ip("tuntap add delay0 mode tap", "tuntap add delay1 mode tap")
    with tempfile.TemporaryDirectory(prefix="eagle-") as directory:
        # The first plug's name cannot have a colon, but it may be a file that holds the name.
        plug = write(Path(directory, "plug"), "tap://delay0\n")
        log = Path(directory, "log")
        # It would end at the end of its input, so it gets a pipe that it holds open itself.
        script = 'exec wirefilter -v "$0:tap://delay1" -d "$1" 0<> <(:)'
        async with running(
            ["bash", "-c", script, str(plug), str(delay_ms)],
            log=log,
            namespace=host.namespace,
            ready=lambda: "starting" in log.read_text(),
        ):
            yield


async def _tc(host: Host, command: str) -> None:
    await run(["tc", "-n", host.namespace, *command.split()])


@asynccontextmanager
async def _cleanup_process(namespaces: Sequence[str]) -> AsyncIterator[None]:
    """Remove ``namespaces`` at the end of the block or of this process, whichever comes first."""
    cleaner = await asyncio.create_subprocess_exec(
        *["sh", "-c", CLEANUP, "sh", *namespaces],
        stdin=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        yield
    finally:
        await asyncio.shield(cleaner.communicate(b""))


async def _remove_orphans() -> None:
    """Remove namespaces whose owner and cleanup process were both killed."""
    listed = await run(["ip", "netns", "list"])
    for line in listed.stdout.splitlines():
        name = line.partition(" ")[0]
        if _is_orphan(name):
            with contextlib.suppress(CommandFailed):  # another process may remove it first
                await run(["ip", "netns", "del", name])


def _is_orphan(namespace: str) -> bool:
    owner = namespace.split("-")[1] if namespace.startswith("eagle-") else ""
    return owner.isdecimal() and not Path(f"/proc/{owner}").exists()
