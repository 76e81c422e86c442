"""The node's id, advertised address and ports, and the lock on its data directory."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import hashlib
import logging
import os
import re
import stat
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Set
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path

from eagle_node.common import net, ticks
from eagle_node.common.dial import DnsError, Resolver
from eagle_node.common.errors import Finding, StartError, warning
from eagle_node.common.files import set_aside, write_atomically
from eagle_node.common.net import (
    Address,
    address_of,
    is_loopback,
    is_of_this_host,
    parse_ip,
    parse_url,
)
from eagle_node.common.values import NodeId, new_node_id
from eagle_node.config.config import Config
from eagle_node.config.shared import settings_files
from eagle_node.config.values import Role

log = logging.getLogger(__name__)
LATE_LISTENERS = ("proxy", "models", "metrics", "webhook")
"""Their address may come after the node's start, as that of Docker's bridge does."""
PORT_NAMES = (
    "proxy",
    "api",
    "peer",
    "torrent",
    "grpc",
    "seeder",
    "tracker",
    "gossip",
    "raft",
    "webhook",
    "metrics",
    "models",
    "mirror",
)
"""The keys of ``ports.json``."""
ON_PEER_PORT = ("seeder", "tracker", "gossip", "raft")
"""These keys have the peer port if the node runs that service, else 0."""


def check_late_address(name: str, host: str) -> Iterator[Finding]:
    """A warning while the host lacks the address of one of `LATE_LISTENERS`."""
    if parse_ip(host) and not is_of_this_host(host):
        text = f"{name}-listen waits for {host}, which is not an address of this host yet"
        yield warning("address", text, f"start what makes it, or correct {name}-listen")


def node_id(data_dir: Path, host: str) -> NodeId:
    """The id in the data directory. If it is missing or damaged, a new one is made for ``host``.

    Raises `StartError` if its file cannot be read or written.
    """
    path = data_dir / "node-id"
    try:
        text = path.read_text(encoding="ascii", errors="replace").strip()
        if re.fullmatch("[0-9a-f]{32}", text):
            return NodeId(text)
        set_aside(path, "it holds no node id")
    except FileNotFoundError:
        pass
    except OSError as error:
        raise StartError(f"cannot read {path}: {error.strerror}") from error
    return replace_node_id(data_dir, host)


def stored_node_id(data_dir: Path) -> NodeId | None:
    """The id in the data directory; None if there is none, or it cannot be read."""
    try:
        return NodeId((data_dir / "node-id").read_text("ascii", "replace").strip()[:32])
    except OSError:
        return None


def forget_membership(data_dir: Path) -> None:
    """Delete the node's id, votes, known nodes and the cluster's settings: it is a new member.

    The id goes first: without it, a running node leaves the settings alone. Raises `OSError`.
    """
    for path in (
        data_dir / "node-id",
        data_dir / "members.json",
        *settings_files(data_dir),
        *data_dir.glob("raft.sqlite*"),
        *data_dir.glob("tracker.sqlite*"),
    ):
        path.unlink(missing_ok=True)


def replace_node_id(data_dir: Path, host: str) -> NodeId:
    """Store a new id for the node at ``host``. Raises `StartError` if it cannot be written."""
    path = data_dir / "node-id"
    made = _marked(new_node_id(), host)
    try:
        write_atomically(path, f"{made}\n".encode(), mode=0o600, is_durable=True)
    except OSError as error:
        raise StartError(f"cannot write {path}: {error.strerror}") from error
    return made


def keeps_id(shared: NodeId, own: Address, other: Address) -> bool:
    """Whether the node at ``own`` keeps an id that the node at ``other`` has too.

    The one on the host where the id was made keeps it, else the one with the lower address.
    """

    def rank(address: Address) -> tuple[bool, str, int]:
        return _marked(shared, address.host) != shared, address.host, address.port

    return rank(own) <= rank(other)


def _is_own(directory: Path) -> bool:
    with suppress(OSError):
        return directory.stat().st_uid == os.geteuid()
    return False


def _marked(identifier: NodeId, host: str) -> NodeId:
    """``identifier`` with a hash of ``host`` and of its other digits as its last eight."""
    digits = identifier[:-8]
    return NodeId(digits + hashlib.sha256(f"{digits} {host}".encode()).hexdigest()[:8])


@contextmanager
def hold_data_dir(directory: Path) -> Iterator[Callable[[], None]]:
    """As `lock_data_dir`. It yields a function that locks again if the lock's file was deleted.

    Commands find the node by that file.
    """
    with ExitStack() as locks:

        def lock_again() -> None:
            if not os.path.lexists(directory / "lock"):
                locks.enter_context(lock_data_dir(directory))

        locks.enter_context(lock_data_dir(directory))
        yield lock_again


@contextmanager
def lock_data_dir(directory: Path) -> Iterator[None]:
    """Lock ``directory`` with flock(2). `StartError` names the process that holds the lock.

    Meanwhile the umask follows the directory's mode: 0700, or with the group permissions that an
    administrator has set.
    """
    remedy = "choose another with --data-dir"
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        mode = _restrict_mode(directory)
        descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except FileExistsError as error:
        raise StartError(f"data directory {directory} is a file; {remedy}") from error
    except OSError as error:
        why = f"cannot use data directory {directory}: {error.strerror}"
        if error.errno == errno.EROFS:
            allow = f"ReadWritePaths={directory} (systemctl edit eagle-node)"
            remedy = f"the service needs {allow}; or {remedy}"
        elif error.errno == errno.EACCES and _is_own(directory):
            owning = f"chown -R {os.geteuid()}:{os.getegid()} {directory}"
            remedy = f"if root has run this node, give its files back ({owning}); or {remedy}"
        raise StartError(f"{why}; {remedy}") from error
    with ExitStack() as stack:
        stack.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip() or "unknown"
            why = f"data directory {directory} is in use by process {holder}"
            raise StartError(f"{why}; stop it or {remedy}") from error
        _write_pid(descriptor)
        stack.callback(os.umask, os.umask(0o077 & ~mode))
        yield


def _write_pid(descriptor: int) -> None:
    """Overwrite the old pid in place, which most full disks allow. Else the file names none."""
    length = 0
    with suppress(OSError):
        length = os.pwrite(descriptor, str(os.getpid()).encode(), 0)
    with suppress(OSError):
        os.ftruncate(descriptor, length)


def _restrict_mode(directory: Path) -> int:
    """Set mode 0700 if all users have access. Returns the resulting mode."""
    mode = directory.stat().st_mode & 0o777
    if not mode & stat.S_IRWXO:
        return mode
    try:
        directory.chmod(0o700)
    except PermissionError:
        log.warning(
            "every user of this host can read the data directory %s (mode %04o), and it belongs to "
            "another user: chmod 0700 it, or choose another with --data-dir",
            directory,
            mode,
        )
    else:
        log.warning(
            "data directory %s was open to every user of this host (mode %04o): now it is 0700",
            directory,
            mode,
        )
    return 0o700


_POLL_S = 5.0
"""Interval of checks for new members, which may be reached from another address."""
_SETTLE_S = 1.0
"""A change must last this long: DHCP clients remove the old address before they add the new one."""
_MAX_ROUTE_LOOKUPS = 64
_DEFAULT_ROUTE_TARGETS = (Address("192.0.2.1", 9), Address("2001:db8::1", 9))
"""Documentation networks (RFC 5737, RFC 3849), to ask the routing table for the default route."""


class RoleNames:
    """The IP addresses behind the host names in ``--seeder`` and ``--tracker``.

    They tell which entry is this node, and which of its addresses leads to the seeders.
    """

    def __init__(self, config: Config) -> None:
        self._seeders = [each.host for each in config.seeder]
        hosts = {*self._seeders}
        if Role.TRACKER in config.roles | config.elected:
            hosts.update(address_of(parse_url(url)).host for url in config.tracker)
        self._addresses = {host: [host] for host in hosts if parse_ip(host)}
        self._unknown = hosts - self._addresses.keys()
        self._has_named_seeder = not self._unknown.isdisjoint(self._seeders)
        self._resolver = Resolver()

    async def look_up(self) -> None:
        """Look up the names that have had no answer so far. It takes at most `DNS_TIMEOUT_S`."""
        await asyncio.gather(*map(self._look_up, self._unknown))
        self._unknown -= self._addresses.keys()

    async def _look_up(self, name: str) -> None:
        with suppress(DnsError):
            found = [where[0] for _, where in await self._resolver.addresses(name)]
            log.info("%s is at %s", name, ", ".join(found))
            self._addresses[name] = found

    async def follow(self, on_found: Callable[[], None]) -> None:
        """Repeat `look_up` until each name has had an answer."""
        while count := len(self._unknown):
            await ticks.sleep(_POLL_S)
            await self.look_up()
            if len(self._unknown) < count:
                on_found()

    def is_local(self, host: str) -> bool:
        """Whether an entry's host is this one, as far as that is known."""
        return any(map(is_of_this_host, self._addresses.get(host, ())))

    def seeder_hosts(self) -> Set[str]:
        """The preferred address of each seeder that has one; empty if no seeder has a name."""
        known = (self._addresses.get(host) for host in self._seeders if self._has_named_seeder)
        return {addresses[0] for addresses in known if addresses}


def advertised_host(config: Config, others: Set[str] = frozenset(), current: str = "") -> str:
    """The IP address at which other nodes reach this host.

    In order: ``--advertise``; ``--bind``; the source address of most routes to ``others`` or to the
    configured IP addresses; that of the default route; any interface address. ``current`` is kept
    while at least half of the routes use it. IPv4 wins a tie, as for a name in ``--join`` with both
    kinds of addresses.
    """
    if config.advertise:
        return config.advertise
    if (only := config.bind) and not ip_address(only).is_unspecified:
        return only
    targets = [Address(host, 9) for host in sorted(others)[:_MAX_ROUTE_LOOKUPS]]
    if not targets:
        joined = (each for each in config.join if isinstance(each, Address))
        targets = [each for each in (*config.seeder, *joined) if parse_ip(each.host)]
    vip = str(config.vip.ip) if config.vip is not None else ""
    if sources := Counter(each for each in _route_sources(targets) if each != vip):
        if sources[current] * 2 >= sources.total():
            return current
        return max(sources, key=lambda each: (sources[each], ":" not in each))
    if default := next(_route_sources(_DEFAULT_ROUTE_TARGETS), None):
        return default
    found = list(net.interface_addresses())
    return current if current in found else next(iter(found), "127.0.0.1")


def _route_sources(targets: Iterable[Address]) -> Iterator[str]:
    """This host's address on each route that exists, unless it is a loopback address."""
    for target in targets:
        with suppress(OSError):
            source = net.route_source(target)
            if not is_loopback(source):
                yield source


def missing_family(own: Iterable[str], others: Iterable[str]) -> str:
    """``IPv4`` or ``IPv6``, if ``others`` has such addresses and ``own`` has none; else empty."""
    families = set(map(_family_of, own))
    lacking = (each for each in others if _family_of(each) not in families)
    return min((_family_of(each) for each in lacking if not is_loopback(each)), default="")


def _family_of(address: str) -> str:
    return "IPv6" if ":" in address else "IPv4"


async def follow_address(
    config: Config,
    current: str,
    others: Callable[[], Set[str]],
    move: Callable[[str], Awaitable[None]],
) -> None:
    """Call ``move`` with each new address of this host, until cancelled.

    ``others`` gives the IP addresses of the other nodes that are known. A host that has no address
    any more keeps the last one.
    """
    with net.InterfaceWatch() as interfaces:
        known: Set[str] | None = None  # the result of ``others``, unless an interface has changed
        while True:
            found = ""
            try:
                if (hosts := others()) != known:
                    found = await _new_host(config, current, others)
                    known = hosts
            except OSError as error:  # such as too many open files
                log.debug("cannot look at this host's addresses: %s", error)
            if found:
                text = "the address of this host has changed from %s to %s: advertising it"
                log.warning(text, current, found)
                current = found
                await move(found)
            if await interfaces.wait(ticks.until_tick(_POLL_S)):
                known = None


async def _new_host(config: Config, current: str, others: Callable[[], Set[str]]) -> str:
    """A new address that has been stable for `_SETTLE_S`, or ""."""
    found = ""
    while True:
        before = found
        found = await asyncio.to_thread(advertised_host, config, others(), current)
        if found == current or is_loopback(found):
            return ""
        if found == before:
            return found
        await asyncio.sleep(_SETTLE_S)
