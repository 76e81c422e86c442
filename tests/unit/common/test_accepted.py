"""What the kernel tells about an accepted connection."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from eagle_node.common.accepted import TcpPace, host_of
from tests.support import MIB
from tests.support.users import OTHER
from tests.support.waiting import until


@contextmanager
def connected(host: str, user: int = 0) -> Iterator[tuple[socket.socket, socket.socket]]:
    """The socket of a client that ``user`` has made, and the accepted one."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with (
        socket.create_server((host, 0), family=family) as listener,
        socket.socket(family) as client,
    ):
        os.fchown(client.fileno(), user, -1)
        client.connect(listener.getsockname())
        with listener.accept()[0] as accepted:
            accepted.setblocking(False)
            yield client, accepted


@pytest.mark.parametrize("host", ["127.0.0.1", "127.1.2.3", "::1"])
def test_each_local_user_has_one_share_at_all_loopback_addresses(host: str) -> None:
    with connected(host, OTHER) as (client, accepted):
        assert host_of(accepted) == f"user {OTHER} of this host"
        client.close()
        assert host_of(accepted) == "an unknown host"


async def test_a_connection_is_stalled_only_while_its_other_end_does_not_read() -> None:
    with connected("127.0.0.1") as (client, accepted):
        pace = TcpPace(accepted)
        assert not pace.is_stalled()
        sent = 0
        with suppress(BlockingIOError):
            while True:
                sent += accepted.send(bytes(MIB))
        await until(pace.is_stalled)
        assert len(client.recv(sent, socket.MSG_WAITALL)) == sent
        await until(lambda: pace.moved() >= sent)
        assert not pace.is_stalled()
