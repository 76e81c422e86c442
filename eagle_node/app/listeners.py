"""The sockets at which a node listens."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack, suppress

from eagle_node.api.routes import SOCKET_FILE
from eagle_node.app.identity import LATE_LISTENERS, PORT_NAMES
from eagle_node.cache.space import WATCH_S
from eagle_node.common import ticks
from eagle_node.common.errors import Finding, StartError, warning
from eagle_node.common.listener import PeerListener
from eagle_node.common.local_sockets import listen_unix
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.config.config import Config
from eagle_node.config.values import MIRROR_ADDRESS, Role

log = logging.getLogger(__name__)


class Listeners:
    """Binds a node's ports before it serves them; connections queue meanwhile.

    ``inherited`` are open listeners by the name of their port. ``stack`` closes all of them.
    """

    def __init__(
        self, config: Config, stack: AsyncExitStack, inherited: Mapping[str, socket.socket]
    ) -> None:
        self._config = config
        self._stack = stack
        self.ports = dict.fromkeys(PORT_NAMES, 0)
        """0: not listening."""
        self.sockets = {name: stack.enter_context(each) for name, each in inherited.items()}
        """By the name of their port."""
        self.api_socket: socket.socket | None = None
        """None if it could not be opened at the start."""
        self.api_socket_needs_room = False
        """Whether the disk was too full for it."""
        self._mirror_problem: Finding | None = None

    def open_all(self) -> PeerListener:
        """Bind all ports but those of the BitTorrent transport. Raises `StartError`."""
        config = self._config
        roles = config.roles | config.elected
        listener = self._stack.enter_context(PeerListener(config.listen_address(config.peer_port)))
        services = {
            "peer": True,
            "seeder": Role.SEEDER in roles,
            "tracker": Role.TRACKER in roles,
            "gossip": config.in_cluster,
            "raft": config.in_cluster and config.lease_store is None,
        }
        self.ports.update({name: listener.address.port for name, runs in services.items() if runs})
        self._try_api_socket()  # before the API's port: a command that finds that finds both
        self._listen("api", config.api_address, "--api-listen")
        if Role.PROXY in roles:
            self._listen("proxy", config.proxy_listen, "--proxy-listen")
            self._listen_for_runtimes()
        if Role.PROXY in roles and config.models_listen is not None:
            self._listen("models", config.models_listen, "--models-listen")
        if config.metrics_listen is not None:
            self._listen("metrics", config.metrics_listen, "--metrics-listen")
        if config.webhook_listen is not None:
            self._listen("webhook", config.webhook_listen, "--webhook-listen")
        return listener

    def open_api_socket(self) -> socket.socket:
        """Listen at the control API's socket until the node stops. Raises `OSError`."""
        return self._stack.enter_context(listen_unix(self._config.data_dir / SOCKET_FILE))

    def problems(self) -> Iterator[Finding]:
        """A warning if another program has the port of the runtimes' mirror."""
        if self._mirror_problem is not None:
            yield self._mirror_problem

    def _listen(self, name: str, address: Address, flag: str) -> None:
        if name not in self.sockets:
            listener = listen_tcp(address, flag=flag, may_come_later=name in LATE_LISTENERS)
            self.sockets[name] = self._stack.enter_context(listener)
        self.ports[name] = bound_address(self.sockets[name]).port

    def _try_api_socket(self) -> None:
        """Some network file systems have no sockets, and pulls need none."""
        try:
            self.api_socket = self.open_api_socket()
        except OSError as error:
            self.api_socket_needs_room = error.errno == errno.ENOSPC
            remedy = "to steer this node, set --api-token-file"
            if self.api_socket_needs_room:
                remedy = "trying again"
            path = self._config.data_dir / SOCKET_FILE
            log.warning("cannot listen at %s: %s; %s", path, error.strerror, remedy)

    def _listen_for_runtimes(self) -> None:
        """Open the privileged port, if this process may. Runtimes fall back while it is closed."""
        address = MIRROR_ADDRESS
        if self._config.mirror_address is None and "mirror" not in self.sockets:
            return
        try:
            self._listen("mirror", address, "--proxy-listen")
        except StartError as error:
            cause = error.__cause__
            reason = cause.strerror if isinstance(cause, OSError) else error
            only = f"runtimes reach this node only at {self._config.proxy_listen}"
            text = f"cannot listen on {address}: {reason}; {only}"
            if isinstance(cause, PermissionError):
                log.info("%s", text)
                return
            log.warning("%s", text)
            remedy = (
                f"stop the program that has port {address.port} (ss -ltnp), and restart the node"
            )
            self._mirror_problem = warning("mirror port", text, remedy)


async def retry_write[T](write: Callable[[], T]) -> T:
    """Call ``write`` as often as the cache checks the disk, until it succeeds."""
    while True:
        await ticks.sleep(WATCH_S)
        with suppress(OSError):
            return await asyncio.to_thread(write)
