"""The host's congestion control is for other hosts. On loopback, its pacing only costs CPU time."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

from tests.support import http
from tests.support.netns import CONGESTION_CONTROL, Host
from tests.support.process import run
from tests.support.site import site


async def server_side(client: Host, server: Host, address: str, port: int) -> list[str]:
    """The words with which ``ss`` describes the server's end of a connection after a request."""
    with http.entered(client.namespace):
        connection = socket.create_connection((address, port), timeout=20)
    with connection:
        connection.sendall(b"GET /v2/ HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert await asyncio.to_thread(connection.recv, 1)
        ports = f"sport = :{port} and dport = :{connection.getsockname()[1]}"
        listed = await run(["ss", "--tcp", "--info", ports], namespace=server.namespace)
    return listed.stdout.split()


async def test_only_clients_on_the_nodes_own_host_get_reno(tmp_path: Path) -> None:
    async with site(tmp_path, hosts=["own", "other"]) as here:
        await here.node("own", "--proxy-listen=[::]:5000")
        own = here.net["own"]
        for address in ("127.0.0.1", "127.0.0.2", own.address):
            assert "reno" in await server_side(own, own, address, 5000), address
        assert CONGESTION_CONTROL in await server_side(here.net["other"], own, own.address, 5000)
