"""What a running node and systemd tell each other: its state, and the proxy's sockets."""

from __future__ import annotations

import array
import asyncio
import logging
import os
import re
import socket
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from dataclasses import replace

from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address, bind_address, bound_address
from eagle_node.common.text import escaped
from eagle_node.config.config import Config
from eagle_node.config.values import MIRROR_ADDRESS, Role

log = logging.getLogger(__name__)
_PINGS_PER_TIMEOUT = 3
"""Watchdog pings per timeout, so that one may be late."""
_FIRST_DESCRIPTOR = 3
"""SD_LISTEN_FDS_START of sd_listen_fds(3)."""
_STORED = {"stored-proxy": "proxy", "stored-mirror": "mirror"}
"""The names of the proxy's sockets in systemd's file descriptor store, and in ``ports.json``."""


class ServiceManager:
    """sd_notify(3); does nothing without ``NOTIFY_SOCKET``.

    The event loop sends the watchdog pings, so systemd restarts a process whose loop hangs.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        # A leading @ stands for the abstract namespace (unix(7)).
        self._address = re.sub("^@", "\0", environment.get("NOTIFY_SOCKET", ""))
        pid = environment.get("WATCHDOG_PID", "")
        is_own = not pid or _is_this_process(pid)
        usec = environment.get("WATCHDOG_USEC", "")
        self._watchdog_s = int(usec) / 1e6 if is_own and usec.isdecimal() else 0.0

    def ready(self) -> None:
        """Report readiness and start the watchdog pings."""
        self._notify("READY=1")
        if self._address and self._watchdog_s:
            self._ping()

    def show(self, text: str) -> None:
        """Set the line that ``systemctl status`` shows."""
        self._notify(f"STATUS={escaped(text)}")

    def stopping(self) -> None:
        """Log that a signal stops the node, and tell systemd (``STOPPING=1``, sd_notify(3))."""
        log.info("stopping on a signal: running requests get a few seconds to finish")
        self._notify("STOPPING=1")

    def store_socket(self, name: str, listener: socket.socket) -> None:
        """Put ``listener`` into the file descriptor store (``FileDescriptorStoreMax``)."""
        self._notify(f"FDSTORE=1\nFDNAME={name}", listener.fileno())

    def remove_socket(self, name: str) -> None:
        """Take a socket out of the file descriptor store."""
        self._notify(f"FDSTOREREMOVE=1\nFDNAME={name}")

    def _notify(self, state: str, *descriptors: int) -> None:
        if not self._address:
            return
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as channel:
            try:
                channel.sendmsg([state.encode()], [rights] if descriptors else [], 0, self._address)
            except OSError as error:
                log.warning("cannot send %s to systemd: %s", state, error.strerror)

    def _ping(self) -> None:
        self._notify("WATCHDOG=1")
        asyncio.get_running_loop().call_later(self._watchdog_s / _PINGS_PER_TIMEOUT, self._ping)


class ProxyPorts:
    """Keeps the proxy's ports open during a restart: connections wait for the next process.

    systemd passes the sockets (sd_listen_fds(3)). They come from a socket unit, or the last process
    has put them into the service's file descriptor store. Raises `UsageError` for other ones.
    """

    def __init__(self, manager: ServiceManager, environment: MutableMapping[str, str]) -> None:
        self._manager = manager
        passed = _take_sockets(environment)
        stored = {_STORED[name]: each for name, each in passed if name in _STORED}
        self._of_units = _by_port_name([each for name, each in passed if name not in _STORED])
        self._listeners = stored | self._of_units
        proxy = self._of_units.get("proxy")
        self._unit_address = bound_address(proxy) if proxy else None
        for name, _ in passed:
            if name in _STORED:  # if this start fails, the port closes, and runtimes fall back
                manager.remove_socket(name)

    def applied_to(self, config: Config) -> Config:
        """``config`` with the address of the socket unit, if there is one, as ``proxy-listen``."""
        if self._unit_address is None:
            return config
        if Role.PROXY not in config.roles:
            raise UsageError("this node has no role proxy: disable eagle-node.socket")
        return replace(config, proxy_listen=self._unit_address)

    def listeners_for(self, config: Config) -> dict[str, socket.socket]:
        """The passed sockets that ``config`` needs, by port name. The others are closed."""
        addresses = {"proxy": config.proxy_listen, "mirror": config.mirror_address}
        needed = {}
        for name, listener in self._listeners.items():
            is_wanted = name in self._of_units or _is_at(listener, addresses[name])
            if Role.PROXY in config.roles and is_wanted:
                log.info("the proxy uses the socket at %s from systemd", bound_address(listener))
                needed[name] = listener
            else:
                with listener, suppress(OSError):
                    listener.shutdown(socket.SHUT_RDWR)  # the single executable's loader has it too
        return needed

    def keep_open(self, listeners: Mapping[str, socket.socket]) -> None:
        """Have systemd hold the proxy's ``listeners`` until the service is stopped."""
        for stored_name, name in _STORED.items():
            if name in listeners and name not in self._of_units:
                self._manager.store_socket(stored_name, listeners[name])


def _by_port_name(sockets: list[socket.socket]) -> dict[str, socket.socket]:
    """The sockets of a socket unit. A single one is the proxy's. Raises `UsageError`."""
    if len(sockets) == 1:
        return {"proxy": sockets[0]}
    named = {"mirror" if _is_at(each, MIRROR_ADDRESS) else "proxy": each for each in sockets}
    if len(named) < len(sockets):
        raise UsageError(
            f"systemd passes several sockets; keep one ListenStream beside {MIRROR_ADDRESS}"
        )
    return named


def _is_at(listener: socket.socket, address: Address | None) -> bool:
    if address is not None:
        with suppress(OSError, UnicodeError):
            _, wanted = bind_address(address, socket.SOCK_STREAM)
            return bool(listener.getsockname()[:2] == wanted[:2])
    return False


def _take_sockets(environment: MutableMapping[str, str]) -> list[tuple[str, socket.socket]]:
    """The listeners that systemd has passed, with their names. Child processes do not get them."""
    pid = environment.pop("LISTEN_PID", "")
    count = environment.pop("LISTEN_FDS", "")
    names = dict(enumerate(environment.pop("LISTEN_FDNAMES", "").split(":")))
    if not _is_this_process(pid) or not count.isdecimal():
        return []
    return [(names.get(n, ""), _as_listener(_FIRST_DESCRIPTOR + n)) for n in range(int(count))]


def _as_listener(descriptor: int) -> socket.socket:
    with suppress(OSError):
        listener = socket.socket(fileno=descriptor)
        is_ip = listener.family in (socket.AF_INET, socket.AF_INET6)
        if is_ip and listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            listener.set_inheritable(False)
            listener.setblocking(False)
            return listener
        listener.close()
    raise UsageError(
        f"descriptor {descriptor} from systemd is no TCP listener; write ListenStream=IP:PORT and "
        "Accept=no in the socket unit"
    )


def _is_this_process(pid: str) -> bool:
    """For the single executable, systemd knows the parent process, its loader."""
    return pid in (str(os.getpid()), str(os.getppid()))
