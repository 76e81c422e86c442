"""The caches, senders and receivers of nodes in this process."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.hashes import root_of
from eagle_node.common.listener import Preface
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Origin
from eagle_node.peer.protocol import Root
from eagle_node.peer.receiver import Receiver, TransferTerms
from eagle_node.peer.sender import Sender
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing
from tests.support.listener import peer_listener
from tests.unit.cache.builders import ORIGIN, creating, hashes_of, make_cache


def root_for(data: bytes, span: ByteRange) -> Root:
    """What a seeder would say of a span."""
    return Root(span.start, span.stop, root_of(hashes_of(data, span)))


class Peer(AsyncExitStack):
    """One node's side of transfers."""

    cache: BlobCache
    receiver: Receiver
    address: Address

    def __init__(self, root: Path, key: KeyRing | None, timeout_s: float) -> None:
        super().__init__()
        self._root = root
        self._timeout_s = timeout_s
        self.identity = NodeIdentity(key) if key else None
        self.metrics = Metrics()
        self.traffic = PeerTraffic(self.metrics)
        self.terms = TransferTerms()
        self.accepted = 0
        """Transfer connections of other nodes."""

    async def __aenter__(self) -> Peer:
        self.cache = await self.enter_async_context(make_cache(self._root, metrics=self.metrics))
        receiver = Receiver(self.traffic, self.identity, timeout_s=self._timeout_s)
        self.receiver = await self.enter_async_context(receiver)
        sender = Sender(self.cache, self.traffic, self.identity)

        async def serve(accepted: socket.socket) -> None:
            self.accepted += 1
            await sender.serve(accepted)

        listener = await self.enter_async_context(peer_listener())
        listener.add_handler(Preface.TRANSFER, serve)
        self.address = listener.address
        return self

    async def begin(self, data: bytes) -> BlobFile:
        """An empty file for ``data``, which stays open."""
        return await self.enter_async_context(creating(self.cache, data))

    async def receive(
        self, peer: Address, file: BlobFile, asked: Iterable[tuple[ByteRange, Root]]
    ) -> None:
        """Request all runs at once, and wait for them. Raises the transfer's error."""
        async with self.receiver.transfer(peer, file, self.terms) as transfer:
            for run, root in asked:
                writer = await file.claim(run)
                assert writer is not None
                transfer.request(writer, root)
            async for _ in file.changed.changes():
                if not transfer.pending():
                    return

    async def fetch(
        self, peer: Address, file: BlobFile, data: bytes, run: ByteRange | None = None
    ) -> None:
        """Receive what is missing of ``run``, with the roots of the segments of ``data``."""
        layout = file.layout
        spans = [span for each in file.missing(run or file.range) for span in layout.split(each)]
        asked = [(each, root_for(data, layout.at(each.start).range)) for each in spans]
        await self.receive(peer, file, asked)

    async def stream(
        self, peer: Address, file: BlobFile, *runs: ByteRange, origin: Origin = ORIGIN
    ) -> None:
        """Receive ``runs``, or the whole blob, by one stream. The seeder has all pieces."""
        async with self.receiver.transfer(peer, file, self.terms) as transfer:
            await transfer.stream(runs or [file.range], [origin], lambda _: True)


class Peers(AsyncExitStack):
    """Starts nodes that run until the test ends."""

    def __init__(self, directory: Path, key: KeyRing | None) -> None:
        super().__init__()
        self._directory = directory
        self.key = key
        self._count = 0

    async def add(self, *, timeout_s: float = 30.0) -> Peer:
        """A node of this cluster."""
        return await self.add_with(self.key, timeout_s=timeout_s)

    async def add_with(self, key: KeyRing | None, *, timeout_s: float = 30.0) -> Peer:
        """A node with another key, or none."""
        self._count += 1
        peer = Peer(self._directory / str(self._count), key, timeout_s)
        return await self.enter_async_context(peer)
