"""Tells this node's libtorrent which peers to dial.

libtorrent dials a peer from an announce reply at once, but one from ``connect_peer()`` only at its
next one-second tick. So the node is its own tracker (BEP 3, 7, 23). The cluster's trackers see
only the info-hashes that other clients have asked for.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Self
from urllib.parse import unquote_to_bytes

from eagle_node.common.bencode import bencode
from eagle_node.common.net import Address, bound_address, listen_tcp, stop_accepting
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import InfoHash
from eagle_node.tracker.messages import PeerAddress

_INTERVAL_S = 1800
"""The announce interval that it states, as most trackers do. The node forces announces itself."""
_PATH = "/announce"
_MAX_HEAD_SIZE = 16 << 10
"""Bytes of a request line and its headers; libtorrent's have some hundred."""
_REQUEST_S = 10.0
"""The maximum lifetime of a connection. libtorrent, on this host, needs milliseconds."""


class LocalTracker:
    """Answers the announces of this node's own libtorrent; an async context manager.

    It listens on ``host``, the session's address: libtorrent binds an announce to the device of its
    listen socket, and cannot reach loopback from there. Each torrent opens its own connections, so
    the HTTP server is minimal.
    """

    def __init__(self, host: str = "127.0.0.1") -> None:
        self._host = host
        self._tasks = TaskSet()
        self.peers: dict[InfoHash, Sequence[PeerAddress]] = {}
        """The answer to each torrent's announces."""
        self.url = ""
        """Announce URL; known once entered."""

    async def __aenter__(self) -> Self:
        listener = listen_tcp(Address(self._host, 0), flag="--advertise")
        self.url = f"http://{bound_address(listener)}{_PATH}"
        self._server = await asyncio.start_server(self._accept, sock=listener, limit=_MAX_HEAD_SIZE)
        return self

    async def __aexit__(self, *_: object) -> None:
        await stop_accepting(self._server)
        await self._tasks.cancel()
        await asyncio.sleep(0)  # the connections close in the next iteration

    async def move(self, host: str) -> None:
        """Listen on ``host`` instead. This changes `url`."""
        await stop_accepting(self._server)
        self._host = host
        await self.__aenter__()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answering = self._tasks.spawn(self._answer(reader, writer), name="announce")
        answering.add_done_callback(lambda _: writer.close())

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.LimitOverrunError):
            async with asyncio.timeout(_REQUEST_S):
                request = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
            status, body = "403 Forbidden", b""
            is_own = (writer.get_extra_info("peername") or [""])[0] == self._host
            if is_own and request.startswith(f"GET {_PATH}"):
                status, body = "200 OK", self._announce_reply(request.split(" ")[1])
            head = f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
            writer.write(head.encode() + body)

    def _announce_reply(self, target: str) -> bytes:
        """The compact peer lists. The query is parsed here, because ``info_hash`` is binary."""
        query = dict(re.findall(r"[?&](info_hash|event)=([^&]*)", target))
        compact = {4: b"", 6: b""}
        if query.get("event") not in ("stopped", "completed"):
            announced = InfoHash(unquote_to_bytes(query.get("info_hash", "")))
            for peer in self.peers.get(announced, ()):
                address = ipaddress.ip_address(peer.host)
                compact[address.version] += address.packed + peer.torrent_port.to_bytes(2, "big")
        return bencode({b"interval": _INTERVAL_S, b"peers": compact[4], b"peers6": compact[6]})
