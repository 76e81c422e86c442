"""The HTTP port of other nodes: its paths and headers, connections to it, and range requests."""

from __future__ import annotations

import asyncio
import base64
import socket
import ssl
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager

from aiohttp import (
    ClientConnectorError,
    ClientError,
    ClientResponse,
    ClientSession,
    ClientTimeout,
    ConnectionTimeoutError,
)
from yarl import URL

from eagle_node.common.dial import is_peer
from eagle_node.common.errors import DigestMismatch, Unavailable, Unreachable
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, error_text
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest, InfoHash
from eagle_node.download.own_node import OwnNode
from eagle_node.torrent.metainfo import (
    SegmentTorrent,
    add_piece_layer,
    leaf_hashes,
    piece_edges,
    split_leaves,
    verify_piece,
)
from eagle_node.torrent.peers import PeerConnection
from eagle_node.tracker.messages import PeerAddress

PROBE_SIZE = 2 << 20
"""Bytes that every node sends to whoever measures its link."""
PROBE_PATH = "/v1/bandwidth-probe"
PIECE_LAYER = "Piece-Layer"
"""Response header: the segment's piece hashes (BEP 52) in base64."""
LEAF_HASHES = "Leaf-Hashes"
"""Response header: the hashes of the range's `piece_edges` in base64, 5,376 characters at most."""
AVAILABLE = "Available-Bytes"
"""Response header: how many bytes from the segment's start this node has."""
_BUFFER = 256 << 10
"""Bytes that may wait to be read, or twice as many (aiohttp)."""
_CONNECT_S = 1.5
"""Allows for one lost SYN (RFC 6298), and leaves time to try BitTorrent."""
_STEP = (16 << 10, 4 << 20)
"""Bounds of `step_size`."""


def segment_path(digest: Digest, index: int, info_hash: InfoHash) -> str:
    """Where every node serves a segment."""
    return f"/v1/segments/{digest}/{index}/{info_hash.hex()}"


def step_size(limit: RateLimit) -> int:
    """Bytes to send or receive at a time: under a limit, all connections share 1/8 second."""
    minimum, maximum = _STEP
    share = limit.rate // 8 // (limit.waiting + 1)
    return min(maximum, max(minimum, share)) if limit.rate else maximum


class HttpTraffic:
    """Counts the bytes of segments: in the metrics, and by blob and peer for the dashboard."""

    def __init__(self, metrics: Metrics) -> None:
        self.metrics = metrics
        self._received: Counter[tuple[Digest, Address]] = Counter()
        self._sent: Counter[tuple[Digest, Address]] = Counter()

    def count_received(self, digest: Digest, peer: Address, count: int) -> None:
        self.metrics.peer_download_bytes.inc(count)
        self._received[digest, peer] += count

    def count_sent(self, digest: Digest, peer: Address, count: int) -> None:
        self.metrics.peer_upload_bytes.inc(count)
        self._sent[digest, peer] += count

    def sample(self, elapsed_s: float) -> dict[Digest, list[PeerConnection]]:
        """The connections of each blob, with their rates since the previous call."""
        found: dict[Digest, list[PeerConnection]] = {}
        for digest, peer in self._received.keys() | self._sent.keys():
            connection = PeerConnection(
                host=peer.host,
                port=peer.port,
                received_rate=int(self._received.pop((digest, peer), 0) / elapsed_s),
                sent_rate=int(self._sent.pop((digest, peer), 0) / elapsed_s),
            )
            found.setdefault(digest, []).append(connection)
        return found


class SegmentClient:
    """Reads from other nodes; the connections of ``session`` are kept for the next segment."""

    def __init__(
        self,
        session: ClientSession,
        *,
        own_node: OwnNode,
        tls: ssl.SSLContext | None,
        download: RateLimit,
        silence_s: float,
        traffic: HttpTraffic,
    ) -> None:
        """``silence_s``: a node that does not answer, or sends nothing, for so long has failed."""
        self._session = session
        self._own_node = own_node
        self._tls = tls
        self._scheme = "http" if tls is None else "https"
        self.download = download
        self._timeout = ClientTimeout(total=None, sock_connect=silence_s, sock_read=silence_s)
        self.traffic = traffic

    async def connect(self, holder: PeerAddress) -> socket.socket:
        """A blocking socket, whose first use makes the TLS handshake. Raises `Unreachable`."""
        at = self._address_of(holder)
        with socket.socket(socket.AF_INET6 if ":" in at.host else socket.AF_INET) as connecting:
            connecting.setblocking(False)
            connecting.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                async with asyncio.timeout(_CONNECT_S):
                    await asyncio.get_running_loop().sock_connect(connecting, (at.host, at.port))
            except OSError as error:
                raise Unreachable(f"node {at} does not answer: {error_text(error)}") from error
            connecting.setblocking(True)
            if self._tls is None:
                return connecting.dup()
            return self._tls.wrap_socket(connecting, do_handshake_on_connect=False)

    async def read(
        self, holder: PeerAddress, torrent: SegmentTorrent, blocks: ByteRange
    ) -> AsyncGenerator[bytes, None]:
        """Yield whole blocks of a segment, verified against its root, at most a piece at a time.

        Raises `DigestMismatch` for wrong bytes, and `Unavailable` if the holder sends too few.
        """
        segment, headers = torrent.segment, {"Range": f"bytes={blocks.start}-{blocks.stop - 1}"}
        path = segment_path(torrent.digest, segment.index, torrent.info_hash)
        async with self.get(holder, path, headers) as answer:
            if answer.status != 206 or answer.content_length != blocks.length:
                raise Unavailable(f"node {holder.host} does not send the range: {answer.status}")
            torrent = add_piece_layer(torrent, _hashes_in(answer, PIECE_LAYER))
            edges = piece_edges(segment, blocks)
            before, after = split_leaves(edges, _hashes_in(answer, LEAF_HASHES))
            for start in range(edges[0].start, blocks.stop, segment.piece_length):
                stop = min(start + segment.piece_length, blocks.stop)
                data = await answer.content.readexactly(stop - max(start, blocks.start))
                await self.download.take(len(data))
                self.traffic.metrics.peer_download_bytes.inc(len(data))
                leaves = [
                    *(before if start <= blocks.start else ()),
                    *leaf_hashes(memoryview(data)),
                    *(after if stop == blocks.stop else ()),
                ]
                verify_piece(torrent, start // segment.piece_length, leaves)
                yield data

    @asynccontextmanager
    async def get(
        self, holder: PeerAddress, path: str, headers: Mapping[str, str] | None = None
    ) -> AsyncIterator[ClientResponse]:
        """The answer of another node; `Unavailable` when it fails, also within the block."""
        at = self._address_of(holder)
        try:
            async with self._session.get(
                URL(f"{self._scheme}://{at}{path}"),
                headers=headers,
                timeout=self._timeout,
                allow_redirects=False,
                read_bufsize=_BUFFER,
            ) as answer:
                yield answer
        except (ClientConnectorError, ConnectionTimeoutError) as error:
            raise Unreachable(f"node {at} does not answer: {error_text(error)}") from error
        except (ClientError, OSError, TimeoutError, asyncio.IncompleteReadError) as error:
            raise Unavailable(f"node {at} sends no more: {error_text(error)}") from error

    def _address_of(self, holder: PeerAddress) -> Address:
        at = Address(holder.host, holder.http_port)
        if not holder.http_port or not is_peer(holder.host, self._own_node.host):
            raise Unreachable(f"no node can be at {at}")
        return at


def _hashes_in(answer: ClientResponse, header: str) -> bytes:
    try:
        return base64.b64decode(answer.headers.get(header, ""))
    except ValueError as error:
        raise DigestMismatch(f"its header {header} is not base64") from error
