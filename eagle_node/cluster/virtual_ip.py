"""Keeps the virtual IP on an interface of the node that holds its lease.

The kernel prevents two holders. The address has a lifetime that ends before the lease, and each
renewal extends it. If the process is killed, paused or stuck, the kernel removes the address.

Nodes that have not met each hold a lease of their own. Of those that announce the address, the one
with the lowest MAC keeps it. The others then find that node there, and their clusters merge.

A later process recognises the address: IPv4 by its label, IPv6 by NODAD with a finite lifetime,
which neither autoconfiguration nor DHCPv6 sets. The address is deprecated from the start, so no
outgoing connection uses it as its source.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from typing import Any, Self

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster import arp
from eagle_node.cluster.lease_store import VIP, HeldLease, LeaseStore, uptime
from eagle_node.common.errors import Finding, StartError, Unavailable, warning
from eagle_node.common.net import is_link_down
from eagle_node.common.tasks import TaskSet, run_to_end
from eagle_node.config.values import VipAddress

log = logging.getLogger(__name__)
NETLINK_TIMEOUT_S = 0.25
"""The kernel must accept a lifetime within this time after it was computed."""
MAX_REMOVAL_DELAY_S = NETLINK_TIMEOUT_S + 1.0
"""The kernel removes the address at most this long after the lease expires. Linux checks lifetimes
at most once a second (``ADDRCONF_TIMER_FUZZ_MAX``).
"""
CONFLICT_GRACE_S = MAX_REMOVAL_DELAY_S + 0.75
"""The previous holder's kernel may answer for this long. A later answer is an address conflict."""
_BURST_S = (0.1, 0.3, 0.6, 1.0, 3.0)
"""Pauses after the first announcement: frames get lost, and a switch may just be learning."""
_REFRESH_S = 30.0
"""Pause between later announcements: neighbours behind a partition heard none of the first."""
_RENEW_S = 0.2
"""Interval at which the lifetime is extended. It is shorter than that of the lease renewals."""
_RETRY_S = 2.0
"""Delay before the next attempt to add the address."""
_NODAD = 0x02
_NOPREFIXROUTE = 0x200
"""Address flags, ``IFA_F_…`` of ``linux/if_addr.h``."""
_ARPHRD_ETHER = 1
_FOREVER = 0xFFFFFFFF
_NO_INTERFACE = 0x7FFFFFFF
"""An index that no interface has."""
_LABEL_SUFFIX = ":eagle"
_MAX_LABEL = 15
"""IFNAMSIZ without its final NUL."""


class _LeaseEnds(Unavailable):
    """Too little of the lease is left for the address. A renewal may follow, or the lease's end."""


class Interface(Struct, frozen=True):
    """An Ethernet interface of this host."""

    index: int
    name: str
    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    """Addresses of its own, no virtual ones."""

    def reaches(self, vip: VipAddress) -> bool:
        """Whether one of its networks holds the virtual IP."""
        return any(vip.ip in own.network for own in self.addresses)


def choose_interface(vip: VipAddress, interfaces: Sequence[Interface]) -> Interface:
    """The named interface, else the one that is in the address's network.

    `StartError` names the address, the available interfaces and the remedy.
    """
    usable = {each.name: each for each in interfaces}
    known = ", ".join(sorted(usable)) or "none"
    if vip.interface is not None:
        if vip.interface in usable:
            return usable[vip.interface]
        raise StartError(
            f"--vip {vip}: this host has no Ethernet interface {vip.interface}; it has {known}"
        )
    fitting = [each for each in interfaces if each.reaches(vip)]
    if len(fitting) == 1:
        return fitting[0]
    if fitting:
        names = ", ".join(sorted(each.name for each in fitting))
        raise StartError(
            f"--vip {vip}: {names} are all in its network; choose one with {vip}@INTERFACE"
        )
    raise StartError(
        f"--vip {vip}: no interface of this host is in its network; name one of {known} with "
        f"{vip}@INTERFACE"
    )


async def find_interface(vip: VipAddress) -> Interface:
    """The interface of this host that would get ``vip``. It needs no privilege.

    Raises `StartError` if none fits, or if another program has added the address.
    """
    from pyroute2.iproute.linux import AsyncIPRoute  # needs 13 MiB

    async with AsyncIPRoute() as route:
        addresses = [each async for each in await route.addr("dump")]
        links = [each async for each in await route.link("dump")]
    own = _own_addresses(addresses)
    interfaces = [
        Interface(link["index"], link.get("ifname"), tuple(own.get(link["index"], ())))
        for link in links
        if link["ifi_type"] == _ARPHRD_ETHER
    ]
    chosen = choose_interface(vip, interfaces)
    if any(_ip_of(each) == str(vip.ip) and not _is_ours(each) for each in addresses):
        raise StartError(
            f"--vip {vip}: this host has {vip.ip} permanently; choose an address that belongs to "
            "no host"
        )
    return chosen


class VirtualIp:
    """Keeps ``vip`` on this node while its lease lasts.

    Entering finds the interface, checks the privileges, and removes the address of a killed
    process; it raises `StartError`. Exiting removes the address.

    The address is gone at most `MAX_REMOVAL_DELAY_S` after the end of the lease. This process
    removes it, or else the kernel does. There are two exceptions. A process that is paused between
    reading the clock and the netlink call may add the address for some milliseconds when it
    resumes. And the clock of a suspended virtual machine does not advance.
    """

    def __init__(self, vip: VipAddress, on_change: Callable[[], None] = lambda: None) -> None:
        self._vip = vip
        self._on_change = on_change
        """Called when this host has taken or released the address."""
        self._lock = asyncio.Lock()
        self._tasks = TaskSet()
        self._valid_until = 0.0
        """End of the lease; in the past when there is none."""
        self._kernel_until = 0.0
        """When the lifetime in the kernel ends; 0 if the address is certainly not there."""
        self._is_taken = False
        self._expiring: asyncio.Task[None] | None = None
        self._announcing: asyncio.Task[None] | None = None
        self._conflicts: arp.ConflictDetector | None = None
        self._error = ""
        """Why this node has the lease, but not the address."""
        self._unfit = ""
        """Why no interface fits since the host's address has changed."""

    async def __aenter__(self) -> Self:
        from pyroute2.iproute.linux import AsyncIPRoute  # needs 13 MiB

        async with AsyncExitStack() as stack:
            self._route = await stack.enter_async_context(AsyncIPRoute())
            await self._check_privileges()
            self._interface = await find_interface(self._vip)
            await self._remove_leftovers()
            stack.push_async_callback(self.release)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def choose_again(self) -> None:
        """Find the interface after the host's address has changed. Call it while it is released.

        If none fits, `follow` keeps looking.
        """
        try:
            self._interface = await find_interface(self._vip)
        except (StartError, OSError) as error:
            self._unfit = str(error)
        else:
            self._unfit = ""

    @property
    def is_link_down(self) -> bool:
        """Whether no client could reach the address here. The kernel would add it all the same."""
        return bool(self._unfit) or is_link_down(self._interface.name)

    @property
    def is_reachable(self) -> bool:
        """Whether this node has taken the address, and its link is up."""
        return self._is_taken and not self.is_link_down

    def problems(self) -> list[Finding]:
        """What keeps the address from this node."""
        if self._unfit:
            text = f"this node cannot hold the virtual IP: {self._unfit}"
            return [warning("virtual IP", text, "correct the host's address, or --vip")]
        if self.is_link_down:
            name = self._interface.name
            text = f"this node cannot hold the virtual IP: {name} is down"
            return [warning("virtual IP", text, f"check its link: ip link show {name}")]
        if not self._error:
            return []
        text = f"cannot add the virtual IP: {self._error}"
        return [warning("virtual IP", text, "correct that; the node keeps trying")]

    async def follow(self, store: LeaseStore, may_hold: Callable[[], bool] = lambda: True) -> None:
        """Hold the address while this node holds its lease and ``may_hold()``, until cancelled."""
        while self._unfit:
            await asyncio.sleep(_RETRY_S)
            await self.choose_again()
        while True:
            pause_s = _RENEW_S
            if (lease := store.held().get(VIP)) is not None and may_hold():
                try:
                    await self.acquire(lease)
                except _LeaseEnds as error:
                    log.debug("%s", error)
                except Unavailable as error:
                    if not self._error:
                        log.warning("cannot add the virtual IP: %s", error)
                    self._error = str(error)
                    pause_s = _RETRY_S
                else:
                    if self._error:
                        log.info("added the virtual IP after a retry")
                    self._error = ""
            else:
                await self.release()
                self._error = ""
                if VIP not in store.state.held:  # it may still list a lease that has expired
                    await store.wait_for(lambda state: VIP in state.held)
                    continue
            await store.wait_for(lambda state: VIP not in state.held, pause_s)

    async def acquire(self, lease: HeldLease) -> None:
        """Hold the address until the lease ends. Call it at each renewal.

        The first call probes for 0.3 s whether the address is free. It raises `Unavailable` if
        another MAC has it, if the link is down, if the kernel refuses, or if less than a second of
        the lease is left. An address that is already assigned then keeps its lifetime.
        """
        async with self._lock:
            if uptime() >= self._valid_until:
                await self._withdraw()  # another host may have taken the address meanwhile
            self._valid_until = max(self._valid_until, lease.until)
            await self._resolve_conflict()
            if not self._is_taken:
                await self._take(lease.epoch)
            elif uptime() >= self._kernel_until:
                await self._put()
                self._start_announcing()
            elif self._valid_until - uptime() >= 1:
                before = self._interface
                await self._put()
                if self._interface != before:
                    self._start_announcing()  # its MAC may be new

    async def release(self) -> None:
        """Remove the address now; nothing happens when it is not here. Finishes when cancelled.

        Raises `Unavailable` if the kernel does not remove it.
        """
        self._valid_until = 0.0
        await run_to_end(self._release(), name=f"release of {self._vip.ip}")

    async def _release(self) -> None:
        async with self._lock:
            await self._withdraw()
            await self._tasks.cancel()

    async def _resolve_conflict(self) -> None:
        """Release the address if a lower MAC has announced it. Defend it against a higher one."""
        if self._conflicts is None or not (others := self._conflicts.other_macs()):
            return
        if min(others) > self._conflicts.own_mac:
            self._start_announcing()
            return
        log.warning(
            "%s has the virtual IP %s too, and keeps it", min(others).hex(":"), self._vip.ip
        )
        await self._withdraw()

    async def _take(self, epoch: int) -> None:
        """Raise `Unavailable` if another host still has the address after `CONFLICT_GRACE_S`."""
        ip = self._vip.ip
        name = self._interface.name
        self._require_link()
        deadline = uptime() + CONFLICT_GRACE_S
        while mac := await arp.find_holder(name, ip):  # also if the lease ends sooner
            if uptime() >= deadline:
                raise Unavailable(
                    f"{mac.hex(':')} on {name} answers for {ip}; unless that is a node whose "
                    "cluster will merge with this one, remove it there or choose another --vip"
                )
        self._require_link()
        await self._put()
        self._is_taken = True
        log.info("took virtual IP %s on %s (epoch %d)", ip, name, epoch)
        if self._expiring is not None:
            self._expiring.cancel()  # the lease goes on while a conflict withdraws the address
        task_name = f"end of the lease of {ip}"
        self._expiring = self._tasks.spawn(self._expire(), name=task_name, essential=True)
        self._start_announcing()
        self._on_change()

    def _require_link(self) -> None:
        """Probes prove nothing unless the link is up before and after them."""
        if self.is_link_down:
            raise Unavailable(self._unfit or f"{self._interface.name} is down")

    async def _put(self) -> None:
        """Add the address or renew its lifetime: whole seconds, never beyond the lease."""
        with suppress(OSError):  # an interface that was made again has another index
            index = socket.if_nametoindex(self._interface.name)
            self._interface = replace(self._interface, index=index)
        vip = self._vip
        interface = self._interface
        now = uptime()
        if (lifetime_s := int(self._valid_until - now)) < 1:
            raise _LeaseEnds(f"the lease of {vip.ip} is over, or ends in less than a second")
        # An existing prefix route must not be removed with the virtual IP.
        flags = _NODAD | (_NOPREFIXROUTE if interface.reaches(vip) else 0)
        options: dict[str, object] = {"flags": flags, "preferred": 0, "valid": lifetime_s}
        if vip.ip.version == 4:
            options["label"] = interface.name[: _MAX_LABEL - len(_LABEL_SUFFIX)] + _LABEL_SUFFIX
        before = self._kernel_until
        self._kernel_until = now + lifetime_s
        if code := await self._change("replace", interface.index, vip.length, **options):
            self._kernel_until = before
            reason = os.strerror(code)
            raise Unavailable(f"cannot add {vip.ip}/{vip.length} to {interface.name}: {reason}")
        if uptime() + lifetime_s > self._valid_until + NETLINK_TIMEOUT_S:
            await self._withdraw()
            raise _LeaseEnds(f"the lease of {vip.ip} ended while it was added; removed again")

    def _start_announcing(self) -> None:
        self._stop_announcing()
        with suppress(OSError):  # the announcements fail too, and say why
            self._conflicts = arp.ConflictDetector(self._interface.name, self._vip.ip)
        name = f"announcements of {self._vip.ip}"
        self._announcing = self._tasks.spawn(self._announce(), name=name)

    def _stop_announcing(self) -> None:
        if self._announcing is not None:
            self._announcing.cancel()
        if self._conflicts is not None:
            self._conflicts.close()
            self._conflicts = None

    async def _announce(self) -> None:
        """Announce the address periodically while this node has it."""
        is_failing = False
        pauses = itertools.chain(_BURST_S, itertools.repeat(_REFRESH_S))
        while uptime() < self._kernel_until:
            try:
                arp.announce(self._interface.name, self._vip.ip)
            except Unavailable as error:
                if not is_failing:
                    log.warning("%s; trying again", error)
                is_failing = True
            else:
                if is_failing:
                    log.info("%s is announced again", self._vip.ip)
                is_failing = False
            await asyncio.sleep(next(pauses))

    async def _expire(self) -> None:
        """Remove the address when the lease ends unrenewed."""
        while uptime() < self._valid_until:
            remaining_s = self._valid_until - uptime()
            await asyncio.sleep(remaining_s)
        async with self._lock:
            if self._is_taken and uptime() >= self._valid_until:
                log.warning("lost the lease of the virtual IP %s: removed it", self._vip.ip)
                await self._withdraw()

    async def _withdraw(self) -> None:
        """Take the address off the interface if it may be there."""
        was_taken = self._is_taken
        self._is_taken = False
        self._stop_announcing()
        if self._kernel_until:
            await self._remove(self._interface.index, self._vip.length)
            self._kernel_until = 0.0
        if was_taken:
            log.info("released virtual IP %s from %s", self._vip.ip, self._interface.name)
            self._on_change()

    async def _check_privileges(self) -> None:
        """The check uses an interface that does not exist. The kernel tests the privilege first."""
        try:
            await self._remove(_NO_INTERFACE, self._vip.length)
        except Unavailable as error:
            raise StartError(
                f"--vip {self._vip}: this process may not change addresses; run it as root or with "
                "CAP_NET_ADMIN and CAP_NET_RAW (for the service: examples/systemd/vip.conf), or "
                "leave --vip out on this node"
            ) from error
        arp.check_privilege(self._vip)

    async def _remove_leftovers(self) -> None:
        """Remove the address of a killed process."""
        addresses = [each async for each in await self._route.addr("dump")]
        for each in filter(_is_ours, addresses):
            if _ip_of(each) == str(self._vip.ip):
                await self._remove(each["index"], each["prefixlen"])
                log.info("removed %s, which an earlier process has left", self._vip.ip)

    async def _remove(self, index: int, length: int) -> None:
        """Remove the address from an interface if it is there; raises `Unavailable`."""
        code = await self._change("delete", index, length)
        if code not in (0, errno.EADDRNOTAVAIL, errno.ENODEV):
            raise Unavailable(f"cannot remove {self._vip.ip}: {os.strerror(code)}")

    async def _change(self, command: str, index: int, length: int, **options: object) -> int:
        """Change the address on an interface by netlink; returns the errno, or 0."""
        from pyroute2.netlink.exceptions import NetlinkError

        ip = str(self._vip.ip)
        try:
            await self._route.addr(command, index=index, address=ip, prefixlen=length, **options)
        except NetlinkError as error:
            return int(error.code)
        except OSError as error:
            return error.errno or errno.EIO
        return 0


def _own_addresses(addresses: Sequence[Any]) -> dict[int, list[IPv4Interface | IPv6Interface]]:
    """By interface index, without virtual IPs."""
    own: dict[int, list[IPv4Interface | IPv6Interface]] = {}
    for each in itertools.filterfalse(_is_ours, addresses):
        own.setdefault(each["index"], []).append(ip_interface((_ip_of(each), each["prefixlen"])))
    return own


def _ip_of(address: Any) -> str:
    return str(address.get("local") or address.get("address"))


def _is_ours(address: Any) -> bool:
    """Whether this program added an address, in this process or an earlier one."""
    if (address.get("label") or "").endswith(_LABEL_SUFFIX):
        return True
    is_finite = address.get("cacheinfo")["ifa_valid"] != _FOREVER
    return ":" in _ip_of(address) and is_finite and bool(address.get("flags") & _NODAD)
