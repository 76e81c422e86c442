"""The peers of this node's torrents: dialling, connections and liveness.

libtorrent dials a peer from an announce reply at once, but one from ``connect_peer()`` only at its
next one-second tick. So the node is its own tracker (BEP 3, 7, 23). The cluster's trackers never
see an info-hash.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Self
from urllib.parse import unquote_to_bytes

import libtorrent as lt
from msgspec import Struct

from eagle_node.common.net import Address, bound_address, listen_tcp, stop_accepting
from eagle_node.common.tasks import TaskSet
from eagle_node.common.values import InfoHash
from eagle_node.tracker.messages import PeerAddress

_INTERVAL_S = 1800
_PATH = "/announce"
_MAX_HEAD_SIZE = 16 << 10
"""Bytes of a request line and its headers; libtorrent's have some hundred."""
_REQUEST_S = 10.0
"""The maximum lifetime of a connection."""


class LocalTracker:
    """Answers the announces of this node's own libtorrent; an async context manager.

    It listens on ``host``, the session's address: libtorrent binds an announce to the device of its
    listen socket, and cannot reach loopback from there. Each torrent opens its own connections, so
    the HTTP server is minimal.
    """

    def __init__(
        self,
        host: str = "127.0.0.1",
        plain_info_hash: Callable[[InfoHash], InfoHash] = lambda each: each,
    ) -> None:
        self._plain_info_hash = plain_info_hash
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
            for peer in self.peers.get(self._plain_info_hash(announced), ()):
                address = ipaddress.ip_address(peer.host)
                compact[address.version] += address.packed + peer.port.to_bytes(2, "big")
        reply: Any = {b"interval": _INTERVAL_S, b"peers": compact[4], b"peers6": compact[6]}
        return bytes(lt.bencode(reply))


PROBE_TIMEOUT_S = 1.5
_HANDSHAKE = b"\x13BitTorrent protocol" + bytes(48)
"""A BEP 3 handshake for a torrent that does not exist."""


async def is_alive(peer: PeerAddress, timeout_s: float = PROBE_TIMEOUT_S) -> bool:
    """Whether a peer responds: a live one closes the connection after an unknown info-hash.

    Connecting is not enough, because the kernel also accepts connections for a stopped process.
    """
    writer = None
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(peer.host, peer.port)
            writer.write(_HANDSHAKE)
            await reader.read(1)
    except ConnectionResetError:
        return writer is not None
    except (OSError, TimeoutError):
        return False
    finally:
        if writer is not None:
            writer.close()
    return True


_PENDING = lt.peer_info.connecting | lt.peer_info.handshake
_MIN_BATCH = 32
"""One pass checks this many torrents, or an eighth of the excess if that is more."""


class PeerConnection(Struct, frozen=True, kw_only=True):
    """One end of a torrent's connection."""

    host: str
    port: int
    received_rate: int
    """Recent payload rate in bytes/s; 0 if this end is not interested."""
    sent_rate: int
    """The same; 0 if the other end is not interested."""


class PeerConnections:
    """The connections of the torrents in ``handles``."""

    def __init__(self, handles: Mapping[InfoHash, Any]) -> None:
        self._handles = handles
        self._linked: dict[InfoHash, None] = {}
        """Torrents that may have connections, in the order of their first connection."""

    def began(self, info_hash: InfoHash) -> None:
        """A torrent has got a connection."""
        if info_hash in self._handles:
            self._linked.pop(info_hash, None)
            self._linked[info_hash] = None

    def forget(self, info_hash: InfoHash) -> None:
        """A torrent was removed."""
        self._linked.pop(info_hash, None)

    def offers(self, info_hash: InfoHash) -> list[tuple[tuple[str, int], bool]]:
        """A torrent's peers, and whether each has a missing piece."""
        handle = self._handles.get(info_hash)
        if handle is None:
            return []
        return [
            (tuple(peer.ip), bool(peer.flags & lt.peer_info.interesting))
            for peer in _established(handle.get_peer_info())
        ]

    def is_downloading(self, info_hashes: Iterable[InfoHash]) -> bool:
        """Whether a peer is interested in one of these torrents."""
        return any(
            peer.flags & lt.peer_info.remote_interested
            for info_hash in info_hashes
            if info_hash in self._linked
            for peer in self._handles[info_hash].get_peer_info()
        )

    def close_idle(self, keep: int, is_needed: Callable[[InfoHash], bool]) -> None:
        """Close idle connections of complete torrents, except of the ``keep`` latest torrents.

        libtorrent would keep one for each segment and peer, until it cannot dial any more.
        """
        excess = len(self._linked) - keep
        count = max(0, min(excess, max(_MIN_BATCH, excess // 8)))
        for info_hash in list(islice(self._linked, count)):
            handle = self._handles[info_hash]
            del self._linked[info_hash]
            peers = [] if is_needed(info_hash) else handle.get_peer_info()
            if is_needed(info_hash) or any(map(_is_used, peers)):
                self._linked[info_hash] = None
            elif peers:
                handle.replace_trackers([])
                handle.pause()
                handle.resume()

    def latest(self, maximum: int) -> dict[InfoHash, list[PeerConnection]]:
        """The connections of the ``maximum`` torrents that were connected last."""
        found: dict[InfoHash, list[PeerConnection]] = {}
        for info_hash in list(reversed(self._linked))[:maximum]:
            peers = self._handles[info_hash].get_peer_info()
            if not peers:
                del self._linked[info_hash]
            found[info_hash] = [_connection(peer) for peer in _established(peers)]
        return {info_hash: peers for info_hash, peers in found.items() if peers}


def _connection(peer: Any) -> PeerConnection:
    """A connection with its rates: libtorrent's averages fall for half a minute after the end."""
    receives = bool(peer.flags & lt.peer_info.interesting)
    sends = bool(peer.flags & lt.peer_info.remote_interested)
    return PeerConnection(
        host=peer.ip[0],
        port=peer.ip[1],
        received_rate=peer.payload_down_speed * receives,
        sent_rate=peer.payload_up_speed * sends,
    )


def _is_used(peer: Any) -> bool:
    """Whether a connection is being set up, or one of its ends is interested."""
    used = lt.peer_info.remote_interested | lt.peer_info.interesting
    return bool(peer.flags & (_PENDING | used))


def _established(peers: Iterable[Any]) -> Iterator[Any]:
    return (peer for peer in peers if not peer.flags & _PENDING)
