"""Addresses, listening sockets and this host's interfaces. Errors name the option to change."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import ipaddress
import logging
import os
import re
import socket
import ssl
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import cache, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from msgspec import Struct
from yarl import URL

from eagle_node.common.errors import StartError
from eagle_node.common.tasks import wait_for_event
from eagle_node.common.text import printable

if TYPE_CHECKING:
    from aiohttp import BaseConnector, ClientResponse, ClientSession

log = logging.getLogger(__name__)
_HOST = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]*[A-Za-z0-9_.])?\Z")
"""The syntax of a host name or an IPv4 literal."""
_PORT = re.compile(r"[0-9]{1,5}\Z")
_LOOPBACK_NAMES = (
    *("localhost", "localhost4", "localhost6", "ip6-localhost", "ip6-loopback"),
    *("localhost.localdomain", "localhost4.localdomain4", "localhost6.localdomain6"),
)
_MAX_ERROR_LENGTH = 300
_KEEPALIVE_S = 30
"""TCP probes an idle connection after this time, as in containerd."""

_IP_FREEBIND = 15
"""ip(7); it holds for IPv6 too."""


class Address(Struct, frozen=True):
    """Host (a name or an IP literal, without brackets) and TCP or UDP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str, *, default_port: int | None = None) -> Address:
    """``host:port``, ``[v6]:port`` or, with a default port, a bare host; ValueError otherwise."""
    host, port = text.strip(), ""
    if host.startswith("["):
        host, closing, port = host[1:].partition("]")
        if not closing or ":" not in host or (port and not port.startswith(":")):
            raise ValueError(f"{text!r} is not an address; write [v6]:port")
        port = port[1:]
    elif host.count(":") == 1:
        host, _, port = host.partition(":")
    if not port:
        if default_port is None:
            raise ValueError(f"{text!r} has no port; write host:port")
        port = str(default_port)
    if ":" in host:
        is_host = parse_ip(host) is not None and is_authority(f"[{host}]")
    else:
        is_host = bool(_HOST.match(host)) and is_authority(host)
    if not is_host:
        raise ValueError(f"{text!r} is not an address; write host:port")
    if not _PORT.match(port) or int(port) > 65535:
        raise ValueError(f"{text!r} has no port from 0 to 65535; write host:port")
    return Address(host, int(port))


def parse_url(text: str, *, encoded: bool = False) -> URL:
    """Parse an untrusted URL, which may be relative. Raises `ValueError`.

    `yarl` checks host and port only when they are first read, so they are read here. The host is
    also encoded as by `socket.getaddrinfo`, which refuses empty and overlong labels.
    """
    try:
        url = URL(text, encoded=encoded)
        host = url.host
        (url.raw_host or "").encode("idna")
    except IndexError as error:
        raise ValueError("it has no host") from error
    except UnicodeError as error:
        raise ValueError("its host is not a valid DNS name (RFC 1035, RFC 5890)") from error
    if host == "" or (host is None and url.raw_authority):
        raise ValueError("it has no host")
    if host and ":" in host and parse_ip(host.partition("%")[0]) is None:
        raise ValueError("its host is not an IPv6 address")
    return url


def address_of(url: URL) -> Address:
    """Where an absolute HTTP URL leads: its host in ASCII, and its own or its scheme's port."""
    return Address(url.raw_host or "", url.port or 0)


def is_authority(text: str) -> bool:
    """Whether `parse_url` accepts this ``[user@]host[:port]``."""
    try:
        return bool(parse_url(f"//{text}").host)
    except ValueError:
        return False


def raw_url(text: str) -> URL:
    """Parse a URL without re-encoding it. Raises `ValueError`.

    `yarl` accepts a non-ASCII host here and fails later, so it is checked now.
    """
    url = parse_url(text, encoded=True)
    if not (url.raw_host or "").isascii():
        raise ValueError("its host has characters beyond ASCII")
    return url


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """An IP literal, with mapped IPv4 (of a dual-stack listener) unwrapped; None for a name."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip


@lru_cache(1024)
def is_loopback(host: str) -> bool:
    """Whether only this machine can reach a listener bound to ``host``."""
    try:  # a fast path for IPv4: a node that joins checks every member of the cluster
        return socket.inet_pton(socket.AF_INET, host)[0] == 127
    except (OSError, ValueError):
        return ip.is_loopback if (ip := parse_ip(host)) else host == "localhost"


@lru_cache(1024)
def is_host_local(authority: str) -> bool:
    """Whether ``host`` or ``host:port`` always means the local machine.

    True for loopback addresses and their usual names (RFC 6761 section 6.3, and ``/etc/hosts`` of
    Debian and Fedora).
    """
    try:
        host = parse_address(authority.lower(), default_port=0).host
    except ValueError:
        return False
    if ip := parse_ip(host):
        return ip.is_loopback or ip.is_unspecified
    return host.rstrip(".").endswith(".localhost") or host.rstrip(".") in _LOOPBACK_NAMES


def peer_address(peername: tuple[Any, ...] | None) -> Address | None:
    """The remote address of a connection, with mapped IPv4 unwrapped; None if it is closed."""
    return Address(str(peername[0]).removeprefix("::ffff:"), peername[1]) if peername else None


def bind_address(address: Address, kind: socket.SocketKind) -> tuple[int, tuple[Any, ...]]:
    """Family and socket address of a listener; `OSError` or `UnicodeError`: there is no such host.

    ``::`` stands for all addresses, IPv4 and IPv6, also on a kernel without IPv6.
    """
    host = "0.0.0.0" if address.host == "::" and not _has_ipv6() else address.host
    found = socket.getaddrinfo(host, address.port, type=kind, flags=socket.AI_PASSIVE)
    return found[0][0], found[0][4]


@cache
def _has_ipv6() -> bool:
    """Whether the kernel has IPv6, on whatever interface."""
    try:
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM).close()
    except OSError:
        return False
    return True


def listen_tcp(
    address: Address, *, flag: str, host_flag: str = "", may_come_later: bool = False
) -> socket.socket:
    """Open a TCP listener. `StartError` suggests changing ``flag``.

    ``host_flag`` is the option for the host, if ``flag`` sets only the port.
    With ``may_come_later`` the host need not have the address: connections come once it has.
    """
    try:
        family, where = bind_address(address, socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise StartError(f"cannot resolve {address.host!r} ({flag}): {error}") from error
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(address.host != "::"))
        if may_come_later:
            listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        listener.bind(where)
        listener.listen(1024)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        reason = {
            errno.EADDRNOTAVAIL: f"this host has no address {address.host};",
            errno.EACCES: f"{error.strerror}; ports below 1024 need root,",
        }.get(error.errno or 0, f"{error.strerror}; stop what uses it or")
        if error.errno == errno.EADDRNOTAVAIL and host_flag:
            flag = host_flag
        raise StartError(
            f"cannot listen on {address}: {reason} choose another with {flag}"
        ) from error
    return listener


def unwrapped(error: Exception) -> Exception:
    """The system's or OpenSSL's error within one of aiohttp; else ``error`` itself.

    After the handshake, aiohttp copies OpenSSL's number into an `OSError`, where it means EPERM.
    """
    if isinstance(error, OSError) and isinstance(error.__cause__, ssl.SSLError):
        return error.__cause__
    return getattr(error, "os_error", error)


def is_certificate_refused(error: Exception) -> bool:
    """Whether the other end has sent an alert about this end's certificate (RFC 8446, 6.2)."""
    _, _, alert = str(getattr(unwrapped(error), "reason", "")).partition("_ALERT_")
    return "CERTIFICATE" in alert or alert == "UNKNOWN_CA"


def error_text(error: Exception) -> str:
    """A short reason for a failed connection, without the library's wrapping."""
    inner = unwrapped(error)
    if isinstance(inner, ssl.SSLCertVerificationError):
        text = f"its TLS certificate is not trusted: {inner.verify_message}"
        if inner.verify_code == 9:  # OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID
            now = time.strftime("%Y-%m-%d %H:%M", time.gmtime())
            text += f"; this host's clock says {now} UTC, is that right?"
        return text
    if isinstance(inner, ssl.SSLError):  # its errno is not a system errno
        return f"TLS failed: {(inner.reason or str(inner)).lower().replace('_', ' ')}"
    if isinstance(inner, OSError) and inner.errno is not None:
        # asyncio's strerror repeats the address; negative numbers are getaddrinfo's.
        return os.strerror(inner.errno) if inner.errno > 0 else str(inner.strerror)
    if isinstance(inner, OSError) and inner.strerror:  # a resolver's, without a number
        return inner.strerror
    return first_line(str(inner)) or "no answer in time"


def new_session(connector: BaseConnector | None = None, **options: Any) -> ClientSession:
    """An HTTP session without cookies and without a deadline; ``options`` are aiohttp's.

    Callers use `asyncio.timeout`. aiohttp's own total timeout (3.14.5) swallows a cancellation that
    arrives in the same turn of the event loop, so the cancelled task would go on.
    """
    from aiohttp import ClientSession, ClientTimeout, DummyCookieJar

    options.setdefault("timeout", ClientTimeout(total=None))
    return ClientSession(connector=connector, cookie_jar=DummyCookieJar(), **options)


def is_disconnection(error: BaseException) -> bool:
    """Whether a request has lost a connection that had been made. It is worth a second attempt.

    A living node ends connections: idle ones, slow handshakes, and all after a change of keys.
    """
    from aiohttp import ClientConnectorError, ClientOSError, ServerDisconnectedError

    is_lost = isinstance(error, ServerDisconnectedError | ClientOSError)
    return is_lost and not isinstance(error, ClientConnectorError)


async def read_body(response: ClientResponse, max_bytes: int) -> bytes:
    """Read a response body; raises aiohttp's `ClientError` above ``max_bytes`` bytes."""
    from aiohttp import ClientPayloadError

    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > max_bytes:
            raise ClientPayloadError(f"the answer has more than {max_bytes} bytes")
    return bytes(body)


def first_line(text: str) -> str:
    """The first line of a library's message, truncated: it may quote untrusted input."""
    line = printable(next(iter(text.splitlines()), "").strip().rstrip(":"))
    return line if len(line) <= _MAX_ERROR_LENGTH else f"{line[:_MAX_ERROR_LENGTH]}…"


def bound_address(listener: socket.socket) -> Address:
    """Where a listener really listens (port 0 resolved)."""
    return Address(*listener.getsockname()[:2])


_IPV6_ADDR_PREFERENCES = 72
_PREFER_SRC_PUBLIC = 0x2
"""RFC 5014; numbers of ``linux/in6.h``."""


def stable_socket(family: int, kind: int) -> socket.socket:
    """A socket that avoids temporary IPv6 addresses (RFC 8981) as its source. They change daily."""
    made = socket.socket(family, kind)
    if family == socket.AF_INET6:
        with suppress(OSError):  # a sandbox may lack the option
            made.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _PREFER_SRC_PUBLIC)
    return made


def route_source(target: Address) -> str:
    """The local IP of a `stable_socket` on the route to ``target``; nothing is sent."""
    family, _, _, _, where = socket.getaddrinfo(target.host, target.port, type=socket.SOCK_DGRAM)[0]
    with stable_socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(where)
        return str(probe.getsockname()[0])


def is_of_this_host(ip: str) -> bool:
    """Whether an interface has the address ``ip`` now: a socket can then be bound to it.

    False for a host name, because its look-up would block. `is_local` takes names.
    """
    if parse_ip(ip) is None:
        return False
    try:
        found = socket.getaddrinfo(ip, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        family, *_, where = found[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(where)  # unlike ``(ip, 0)``, it has the scope of a link-local address
    except (OSError, UnicodeError):
        return False
    return True


def is_local(host: str) -> bool:
    """Whether ``host``, a name or an IP address, is this machine."""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except OSError:
        return False
    return any(is_of_this_host(str(where[0])) for *_, where in found)


async def stop_accepting(server: asyncio.Server) -> None:
    """Close a server after its accepted connections are set up.

    asyncio leaks a socket that is accepted in the loop iteration in which the server closes:
    `Server._attach` fails.
    """
    loop = asyncio.get_running_loop()
    for listener in server.sockets:
        loop.remove_reader(listener.fileno())
    for _ in range(3):  # loop iterations until an accepted connection reaches its protocol
        await asyncio.sleep(0)
    server.close()


_SIOCGIFFLAGS = 0x8913
_SIOCGIFADDR = 0x8915
_IFF_UP = 0x1
_IFF_LOOPBACK = 0x8
_IFF_RUNNING = 0x40
"""netdevice(7); numbers of ``linux/sockios.h`` and ``linux/if.h``."""
_GROUPS = 0x1 | 0x10 | 0x40 | 0x100 | 0x400
"""RTMGRP_LINK, and _IFADDR and _ROUTE of IPv4 and of IPv6 (``linux/rtnetlink.h``)."""
_LOCAL_BRIDGES = ("docker", "br-", "cni", "podman", "nerdctl", "virbr", "lxcbr", "lxdbr")
"""How the names of these interfaces begin."""
_INTERNET = (socket.AF_INET, socket.AF_INET6)


class InterfaceWatch:
    """Watches links, addresses and routes through netlink. Under gVisor it reports nothing."""

    def __enter__(self) -> Self:
        self._changed = asyncio.Event()
        self._stack = ExitStack()
        try:
            source = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
            self._stack.enter_context(source).setblocking(False)
            source.bind((0, _GROUPS))
        except OSError as error:
            log.debug("cannot watch network interfaces: %s", error)
        else:
            loop = asyncio.get_running_loop()
            loop.add_reader(source, self._drain, source)
            self._stack.callback(loop.remove_reader, source)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    async def wait(self, timeout_s: float) -> bool:
        """Whether something has changed since the last call, or does so within ``timeout_s``."""
        changed = await wait_for_event(self._changed, timeout_s)
        self._changed.clear()
        return changed

    def _drain(self, source: socket.socket) -> None:
        """Discard the messages: the caller reads the whole state again."""
        self._changed.set()
        with suppress(OSError):  # nothing more, or more than the kernel could keep (ENOBUFS)
            while True:
                source.recv(1 << 16)


def end_lost_connections() -> None:
    """End this process's TCP connections from addresses that the host does not have any more.

    Otherwise each of them would hang until its timeout.
    """
    is_ours = cache(is_of_this_host)
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # closed meanwhile, or a listener: it has no other end
            if not os.readlink(f"/proc/self/fd/{number}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(number))) as each:
                if each.type != socket.SOCK_STREAM or each.family not in _INTERNET:
                    continue
                each.getpeername()
                if not is_ours(str(each.getsockname()[0]).removeprefix("::ffff:")):
                    each.shutdown(socket.SHUT_RDWR)


def _ifreq(interface: str) -> bytes:
    return struct.pack("256s", interface.encode()[:15])


def _interface_flags(probe: socket.socket, interface: str) -> int:
    (flags,) = struct.unpack_from("H", fcntl.ioctl(probe, _SIOCGIFFLAGS, _ifreq(interface)), 16)
    return int(flags)


def is_link_down(interface: str) -> bool:
    """Whether an interface is gone, is switched off, or has no carrier."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            flags = _interface_flags(probe, interface)
    except OSError as error:
        return error.errno == errno.ENODEV
    return not flags & _IFF_RUNNING


def interface_addresses() -> Iterator[str]:
    """Addresses of the interfaces that are up, loopback left out: IPv4, then global IPv6 ones.

    Those of container and VM bridges come last, because every host may have the same there.
    """
    found = sorted(_addresses_by_interface(), key=lambda each: each[0].startswith(_LOCAL_BRIDGES))
    return (address for _, address in found)


def _addresses_by_interface() -> Iterator[tuple[str, str]]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            try:
                flags = _interface_flags(probe, name)
                address = fcntl.ioctl(probe, _SIOCGIFADDR, _ifreq(name))[20:24]
            except OSError:  # has none, or is gone by now
                continue
            if flags & _IFF_UP and not flags & _IFF_LOOPBACK:
                yield name, socket.inet_ntoa(address)
    with suppress(OSError):  # a kernel without IPv6
        lines = Path("/proc/self/net/if_inet6").read_text(encoding="ascii").splitlines()
        for digits, _, _, scope, _, name in map(str.split, lines):
            if scope == "00":  # global
                yield name, str(ipaddress.IPv6Address(bytes.fromhex(digits)))


_RECEIVE_BUFFER_S = 0.05
_MIN_RECEIVE_BUFFER = 64 << 10


def receive_buffer_size(rate: int) -> int:
    """Bytes of a socket's buffer under a download limit in bytes/s; 0 without a limit.

    By default the kernel takes megabytes for each connection, which arrive beyond the limit.
    """
    return min(max(_MIN_RECEIVE_BUFFER, int(rate * _RECEIVE_BUFFER_S)), 1 << 30) if rate > 0 else 0


def limit_receive_buffer(connection: socket.socket, rate: int) -> None:
    """Fit the kernel's buffer to a download limit, as `receive_buffer_size` says."""
    if size := receive_buffer_size(rate):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)


def keep_alive(connection: socket.socket) -> None:
    """Have TCP probe ``connection`` while it is idle, so that a firewall or a NAT keeps it."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_S)


def detached(connection: socket.socket) -> socket.socket:
    """A new owner of ``connection``, for an asyncio transport. To close the old one does nothing.

    A cancelled TLS transport still uses its descriptor. If another owner closes that, asyncio
    refuses each later socket that gets the same number.
    """
    owner = socket.socket(fileno=connection.detach())
    owner.setblocking(False)
    return owner
