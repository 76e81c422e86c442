"""Sockets of this host that only some users can open: Unix sockets and privileged ports.

It also tells who listens on a TCP port, from ``/proc`` (proc_net(5)).
"""

from __future__ import annotations

import glob
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from sys import byteorder

from msgspec import Struct

from eagle_node.common.net import Address, is_host_local, parse_ip

UNPRIVILEGED_PORTS = "net.ipv4.ip_unprivileged_port_start"
"""The first port that needs no CAP_NET_BIND_SERVICE, for IPv6 too (the kernel's ip-sysctl.rst)."""
DEFAULT_FIRST_UNPRIVILEGED = 1024
_MAX_PATH_BYTES = 107
"""``sun_path`` without its terminator (unix(7))."""
_TCP_LISTEN = "0A"


def first_unprivileged_port() -> int:
    """The value of `UNPRIVILEGED_PORTS` in this network namespace."""
    try:
        return int(Path("/proc/sys", *UNPRIVILEGED_PORTS.split(".")).read_text())
    except (OSError, ValueError):  # before Linux 4.11 it is fixed
        return DEFAULT_FIRST_UNPRIVILEGED


@contextmanager
def socket_name(path: Path) -> Iterator[str]:
    """A name for the Unix socket at ``path``, however long that is. Raises `OSError`."""
    if len(os.fsencode(path)) <= _MAX_PATH_BYTES:
        yield str(path)
        return
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


@contextmanager
def listen_unix(path: Path) -> Iterator[socket.socket]:
    """Listen at ``path`` for this user and its group. The file is replaced, and removed at the end.

    Raises `OSError`.
    """
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        path.unlink(missing_ok=True)
        with socket_name(path) as name:
            listener.bind(name)
        stack.callback(_remove, path)
        path.chmod(0o660)  # nobody can connect before listen(2)
        listener.listen(128)
        listener.setblocking(False)
        yield listener


def _remove(path: Path) -> None:
    with suppress(OSError):  # the disk may have failed
        path.unlink()


def can_connect(path: Path) -> bool:
    """Whether a process listens at the Unix socket ``path``, and this user may connect."""
    try:
        with socket_name(path) as name, socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            probe.connect(name)
    except OSError as error:
        return isinstance(error, BlockingIOError)  # its queue is full
    return True


class TcpListener(Struct, frozen=True):
    """A listening socket of this network namespace."""

    host: str
    uid: int
    """The user who has opened it."""
    inode: int

    def process(self) -> int | None:
        """A process that has the socket; None if this user may not look at it.

        Process 1 comes last, because systemd holds the sockets of its services too.
        """
        found = None
        for link, target in open_files("[0-9]*"):
            if target == f"socket:[{self.inode}]":
                found = int(link.split("/")[2])
                if found != 1:
                    break
        return found


def tcp_listeners(address: Address) -> list[TcpListener]:
    """The listeners that may get a connection to ``address``; for a name, all on its port."""
    wanted = parse_ip(address.host)
    if wanted is None and not is_host_local(address.host):
        return []
    is_any = wanted is None or wanted.is_unspecified
    found = []
    for fields in map(str.split, _socket_tables()):
        digits, _, port = fields[1].partition(":")
        if fields[3] == _TCP_LISTEN and int(port, 16) == address.port:
            host = _host_of(digits)
            if is_any or host in ("0.0.0.0", "::") or parse_ip(host) == wanted:
                found.append(TcpListener(host, int(fields[7]), int(fields[9])))
    return found


def open_files(pid: int | str) -> Iterator[tuple[str, str]]:
    """Link and target of each visible descriptor of a process. ``pid`` may be a glob pattern."""
    for link in glob.iglob(f"/proc/{pid}/fd/*"):
        try:
            target = os.readlink(link)
        except OSError:  # closed meanwhile, or access is denied
            continue
        yield link, target


def _socket_tables() -> Iterator[str]:
    for name in ("tcp", "tcp6"):
        with suppress(OSError), Path("/proc/thread-self/net", name).open() as table:
            yield from table


def _host_of(digits: str) -> str:
    """The kernel writes an address as 32-bit words in the host's byte order."""
    words = (int(digits[start : start + 8], 16) for start in range(0, len(digits), 8))
    return str(ip_address(b"".join(word.to_bytes(4, byteorder) for word in words)))
