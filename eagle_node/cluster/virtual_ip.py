"""Keeps the virtual IP on an interface of the node that holds its lease.

The kernel prevents two holders. The address has a lifetime that ends before the lease, and each
renewal extends it. If the process is killed, paused or stuck, the kernel removes the address.

A later process recognises the address: IPv4 by its label, IPv6 by NODAD with a finite lifetime,
which neither autoconfiguration nor DHCPv6 sets. The address is deprecated from the start, so no
outgoing connection uses it as its source.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from typing import Any, Self

from msgspec import Struct

from eagle_node.cluster import arp
from eagle_node.cluster.arp import mac_text
from eagle_node.cluster.lease_store import VIP, LeaseStore
from eagle_node.common.errors import StartError, Unavailable
from eagle_node.common.tasks import Clock, TaskSet, monotonic, run_to_end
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


def lifetime_s(lease_expires_in_s: float) -> int | None:
    """The lifetime of the address in whole seconds. It ends within the lease.

    None when less than a second of it is left, the kernel's smallest lifetime.
    """
    whole = math.floor(lease_expires_in_s)
    return whole if whole >= 1 else None


def announcement_pauses() -> Iterator[float]:
    """Seconds from each announcement to the next, without end."""
    yield from _BURST_S
    while True:
        yield _REFRESH_S


class Interface(Struct, frozen=True, kw_only=True):
    """A network interface of this host."""

    index: int
    name: str
    is_ethernet: bool
    """Has neighbours that resolve addresses to MACs."""
    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    """Addresses of its own, no virtual ones."""

    def reaches(self, vip: VipAddress) -> bool:
        """Whether one of its networks holds the virtual IP."""
        return any(
            vip.ip.version == own.version and vip.ip in own.network for own in self.addresses
        )


def choose_interface(vip: VipAddress, interfaces: Sequence[Interface]) -> Interface:
    """The named interface, else the one that is in the address's network.

    `StartError` names the address, the available interfaces and the remedy.
    """
    usable = {each.name: each for each in interfaces if each.is_ethernet}
    known = ", ".join(sorted(usable)) or "none"
    if vip.interface is not None:
        if vip.interface in usable:
            return usable[vip.interface]
        raise StartError(
            f"--vip {vip}: this host has no Ethernet interface {vip.interface}; it has {known}"
        )
    fitting = [each for each in usable.values() if each.reaches(vip)]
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


_NODAD = 0x02
_NOPREFIXROUTE = 0x200
_LINK_ETHERNET = 1
"""ARPHRD_ETHER."""
_FOREVER = 0xFFFFFFFF
_NO_INTERFACE = 0x7FFFFFFF
"""An index that no interface has."""
_LABEL_SUFFIX = ":eagle"
_MAX_LABEL = 15
"""IFNAMSIZ without its final NUL."""


class AssignedAddress(Struct, frozen=True, kw_only=True):
    """An interface that has the virtual IP."""

    index: int
    length: int
    is_ours: bool
    """Whether this program added it, in this process or an earlier one."""


class AddressTable:
    """The kernel's addresses in the network namespace of this process."""

    def __init__(self, route: Any) -> None:
        self._route = route
        """pyroute2's ``AsyncIPRoute``."""

    async def interfaces(self) -> list[Interface]:
        """All interfaces, with their addresses except the virtual IP."""
        addresses: dict[int, list[Any]] = {}
        async for message in await self._route.addr("dump"):
            if not _is_ours(message):
                addresses.setdefault(message["index"], []).append(
                    ip_interface((_address(message), message["prefixlen"]))
                )
        return [
            Interface(
                index=link["index"],
                name=link.get("ifname"),
                is_ethernet=link["ifi_type"] == _LINK_ETHERNET,
                addresses=tuple(addresses.get(link["index"], ())),
            )
            async for link in await self._route.link("dump")
        ]

    async def find(self, vip: VipAddress) -> list[AssignedAddress]:
        """The interfaces that have the address."""
        return [
            AssignedAddress(
                index=message["index"], length=message["prefixlen"], is_ours=_is_ours(message)
            )
            async for message in await self._route.addr("dump")
            if _address(message) == str(vip.ip)
        ]

    async def put(self, vip: VipAddress, interface: Interface, lifetime_s: int) -> None:
        """Add the address or renew its lifetime; raises `Unavailable`."""
        extra: dict[str, object] = {}
        if vip.ip.version == 4:
            extra["label"] = interface.name[: _MAX_LABEL - len(_LABEL_SUFFIX)] + _LABEL_SUFFIX
        # An existing prefix route must not be removed with the virtual IP.
        flags = _NODAD | (_NOPREFIXROUTE if interface.reaches(vip) else 0)
        try:
            await self._call(
                "replace",
                index=interface.index,
                address=str(vip.ip),
                prefixlen=vip.length,
                flags=flags,
                preferred=0,
                valid=lifetime_s,
                **extra,
            )
        except OSError as error:
            raise Unavailable(
                f"cannot add {vip.ip}/{vip.length} to {interface.name}: {error.strerror}"
            ) from error

    async def remove(self, vip: VipAddress, index: int, *, length: int) -> bool:
        """Remove the address and return whether it existed; raises `Unavailable`."""
        try:
            await self._call("delete", index=index, address=str(vip.ip), prefixlen=length)
        except OSError as error:
            if error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV):
                return False
            raise Unavailable(f"cannot remove {vip.ip}: {error.strerror}") from error
        return True

    async def check_privilege(self, vip: VipAddress) -> None:
        """Raise `StartError` unless this process may change addresses.

        The check uses an interface that does not exist. The kernel tests the privilege first.
        """
        try:
            await self.remove(vip, _NO_INTERFACE, length=vip.length)
        except Unavailable as error:
            raise StartError(
                f"--vip {vip}: this process may not change addresses; run it as root or with "
                "CAP_NET_ADMIN and CAP_NET_RAW, or leave --vip out on this node"
            ) from error

    async def _call(self, command: str, **arguments: object) -> None:
        from pyroute2.netlink.exceptions import NetlinkError

        try:
            await self._route.addr(command, **arguments)
        except NetlinkError as error:
            raise OSError(error.code, os.strerror(error.code)) from error


@asynccontextmanager
async def open_address_table() -> AsyncIterator[AddressTable]:
    """Open the address table. pyroute2 needs 13 MiB, so it is imported only here."""
    from pyroute2.iproute.linux import AsyncIPRoute

    async with AsyncIPRoute() as route:
        yield AddressTable(route)


def _address(message: Any) -> str:
    return str(message.get("local") or message.get("address"))


def _is_ours(message: Any) -> bool:
    if (message.get("label") or "").endswith(_LABEL_SUFFIX):
        return True
    is_finite = message.get("cacheinfo")["ifa_valid"] != _FOREVER
    return ":" in _address(message) and is_finite and bool(message.get("flags") & _NODAD)


class VirtualIp:
    """Keeps ``vip`` on this node while its lease lasts.

    Entering finds the interface, checks the privileges, and removes the address of a killed
    process; it raises `StartError`. Exiting removes the address.

    The address is gone at most `MAX_REMOVAL_DELAY_S` after the last ``valid_until``. This process
    removes it, or else the kernel does. There are two exceptions. A process that is paused between
    reading the clock and the netlink call may add the address for some milliseconds when it
    resumes. And the clock of a suspended virtual machine does not advance.
    """

    def __init__(self, vip: VipAddress, *, clock: Clock = monotonic) -> None:
        self._vip = vip
        self._clock = clock
        self._lock = asyncio.Lock()
        self._tasks = TaskSet()
        self._resources = AsyncExitStack()
        self._table: AddressTable
        self._interface: Interface
        self._valid_until = 0.0
        """End of the lease; in the past when there is none."""
        self._has_lapsed = False
        """A lease has ended whose address may still be here."""
        self._kernel_until = 0.0
        """When the lifetime in the kernel ends."""
        self._epoch: int | None = None
        """The epoch of the lease under which the address was added; None if it was not added."""
        self._announcing: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as resources:
            self._table = await resources.enter_async_context(open_address_table())
            await self._table.check_privilege(self._vip)
            arp.check_privilege(self._vip)
            self._interface = choose_interface(self._vip, await self._table.interfaces())
            await self._clear()
            self._resources = resources.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self.release()
        finally:
            await self._resources.aclose()

    @property
    def epoch(self) -> int | None:
        """Fencing epoch under which this node has the address; None when it does not."""
        return self._epoch if self._clock() < self._kernel_until else None

    @property
    def interface(self) -> str:
        """Name of the interface that the address belongs to."""
        return self._interface.name

    async def acquire(self, epoch: int, valid_until: float) -> None:
        """Hold the address until ``valid_until`` (monotonic seconds). Call it at each renewal.

        The first call probes for 0.3 s whether the address is free. It raises `Unavailable` if
        another MAC has it, if the kernel refuses, or if less than a second of the lease is left. An
        address that is already assigned then keeps its lifetime.
        """
        self._has_lapsed |= self._clock() >= self._valid_until
        self._valid_until = max(self._valid_until, valid_until)
        async with self._lock:
            if self._has_lapsed:
                self._has_lapsed = False
                await self._withdraw()
            if self._epoch is None:
                await self._take(epoch)
            else:
                await self._extend()
            self._epoch = epoch

    async def release(self) -> None:
        """Remove the address now; nothing happens when it is not here. Finishes when cancelled."""
        self._valid_until = 0.0
        await run_to_end(self._release(), name=f"release of {self._vip.ip}")

    async def _release(self) -> None:
        async with self._lock:
            await self._withdraw()
            await self._tasks.cancel()

    async def _take(self, epoch: int) -> None:
        await self._check_free()
        await self._put()
        log.info("took virtual IP %s on %s (epoch %d)", self._vip.ip, self._interface.name, epoch)
        self._tasks.spawn(self._watch(), name=f"end of the lease of {self._vip.ip}", essential=True)
        self._start_announcing()

    async def _check_free(self) -> None:
        """Raise `Unavailable` if another host still has the address after `CONFLICT_GRACE_S`."""
        deadline = self._clock() + CONFLICT_GRACE_S
        while self._clock() < self._valid_until:
            mac = await arp.find_holder(self._interface.name, self._vip.ip)
            if mac is None:
                return
            if self._clock() >= deadline:
                raise Unavailable(
                    f"{mac_text(mac)} on {self._interface.name} answers for {self._vip.ip}: "
                    "remove the address there, or choose another --vip"
                )
            await asyncio.sleep(arp.PROBE_INTERVAL_S)

    async def _extend(self) -> None:
        """Extend the lifetime. Announce the address again if it had expired."""
        was_gone = self._clock() >= self._kernel_until
        if was_gone or lifetime_s(self._valid_until - self._clock()) is not None:
            await self._put()
        if was_gone:
            self._start_announcing()

    async def _put(self) -> None:
        """Add the address or renew its lifetime, never beyond the lease."""
        asked = self._clock()
        lifetime = lifetime_s(self._valid_until - asked)
        if lifetime is None:
            raise Unavailable(f"the lease of {self._vip.ip} is over, or ends in less than a second")
        before, self._kernel_until = self._kernel_until, asked + lifetime
        try:
            await self._table.put(self._vip, self._interface, lifetime)
        except Unavailable:
            self._kernel_until = before
            raise
        if self._clock() + lifetime > self._valid_until + NETLINK_TIMEOUT_S:
            await self._withdraw()
            raise Unavailable(
                f"the lease of {self._vip.ip} ended while it was added; removed again"
            )

    def _start_announcing(self) -> None:
        if self._announcing is not None:
            self._announcing.cancel()
        self._announcing = self._tasks.spawn(
            self._announce(), name=f"announcements of {self._vip.ip}"
        )

    async def _announce(self) -> None:
        """Announce the address periodically while this node has it."""
        is_failing = False
        for pause in announcement_pauses():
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
            await asyncio.sleep(pause)
            if self.epoch is None:
                return

    async def _watch(self) -> None:
        """Remove the address when the lease ends unrenewed."""
        while True:
            remaining = self._valid_until - self._clock()
            if remaining <= 0:
                break
            await asyncio.sleep(remaining)
        async with self._lock:
            if self._epoch is not None and self._clock() >= self._valid_until:
                log.warning("lost the lease of the virtual IP %s: removed it", self._vip.ip)
                await self._withdraw()

    async def _withdraw(self) -> None:
        """Take the address off the interface if it may be there."""
        was_here, self._epoch = self._epoch is not None, None
        if self._kernel_until:
            await self._table.remove(self._vip, self._interface.index, length=self._vip.length)
            self._kernel_until = 0.0
        if was_here:
            log.info("released virtual IP %s from %s", self._vip.ip, self._interface.name)

    async def _clear(self) -> None:
        """Remove the address of a killed process; raises `StartError` if another program added
        it."""
        for assigned in await self._table.find(self._vip):
            if not assigned.is_ours:
                raise StartError(
                    f"--vip {self._vip}: this host has {self._vip.ip} permanently; choose an "
                    "address that belongs to no host"
                )
            await self._table.remove(self._vip, assigned.index, length=assigned.length)
            log.info("removed %s, which an earlier process has left", self._vip.ip)


_RENEW_S = 0.2
"""Interval at which the lifetime is extended. It is shorter than that of the lease renewals."""
_RETRY_S = 2.0
"""Delay before the next attempt to add the address."""


async def follow_lease(vip: VirtualIp, store: LeaseStore) -> None:
    """Hold the address while this node holds its lease. It runs until cancelled."""
    last_error = ""
    while True:
        holding = store.held().get(VIP)
        if holding is None:
            await vip.release()
            last_error = ""
            await store.wait_for(lambda state: VIP in state.held)
            continue
        pause = _RENEW_S
        try:
            await vip.acquire(holding.epoch, holding.until)
        except Unavailable as error:
            if not last_error:
                log.error("cannot add the virtual IP: %s", error)
            last_error, pause = str(error), _RETRY_S
        else:
            if last_error:
                log.info("added the virtual IP after a retry")
            last_error = ""
        with suppress(TimeoutError):
            async with asyncio.timeout(pause):
                await store.wait_for(lambda state: VIP not in state.held)
