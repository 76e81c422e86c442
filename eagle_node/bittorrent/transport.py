"""Downloads blobs with libtorrent along their plans, and seeds them.

libtorrent writes into the blob's own file. Each finished piece then passes through a `Writer`, as
the pieces of all sources do. A cached blob gets its torrent when a child or a client asks for it.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from ipaddress import ip_address
from typing import Self

from eagle_node.bittorrent.local_tracker import LocalTracker
from eagle_node.bittorrent.metainfo import Metainfo
from eagle_node.bittorrent.service import get_metainfo
from eagle_node.bittorrent.session import Torrent, TorrentSession
from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.common import clock
from eagle_node.common.errors import NoSpace, Unavailable, Unreachable
from eagle_node.common.net import Address, is_local
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import SingleFlight, Subtasks, monotonic, run_to_end
from eagle_node.common.values import Digest
from eagle_node.config.config import Config
from eagle_node.download.download import Download
from eagle_node.download.manager import DownloadManager
from eagle_node.download.own_node import OwnNode
from eagle_node.download.peers import TorrentParents
from eagle_node.peer.client import SeederClient
from eagle_node.peer.protocol import Header, Heartbeat, Root, SeedCall
from eagle_node.peer.server import Caller, Replies
from eagle_node.peer.traffic import PeerBytes, PeerTraffic
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.security.certificates import NodeIdentity
from eagle_node.tracker.messages import PeerAddress

log = logging.getLogger(__name__)
_METAINFO_S = 10.0
"""Time for a seeder to send a torrent, beside the time in which it hashes the blob."""
_HASH_RATE = 50e6
"""Bytes/s at which a busy seeder hashes a blob for its metainfo."""
_ANNOUNCE_S = 10.0
"""Time for the seeder's first announce. Other clients find no peer before that."""
_ANNOUNCE_RETRY_S = 0.2
"""The seeder looks so often whether that announce is done. It adds little to a torrent's start."""
_READ_AHEAD = 4 << 20
"""Bytes of finished pieces that are in memory at a time."""
_TICK_S = 0.05
"""The parents of a torrent follow its plan within this time: half the pause between two plans."""
_PROBE_AFTER_S = 1.0
"""A parent without a new piece is called after so long, as a silent sender is pinged."""
_STALLS = 2
"""Timeouts allowed to a parent. Under a limit, libtorrent reads in bursts up to 3 s apart."""
_STALLS_WITHOUT_OFFER = 5
"""The same for one that has no piece to give. Its faulty ancestor is replaced first."""


class BitTorrent:
    """The `Torrents` of a node; an async context manager that raises `StartError`."""

    def __init__(
        self,
        config: Config,
        cache: BlobCache,
        own_node: OwnNode,
        client: SeederClient,
        traffic: PeerTraffic,
        identity: NodeIdentity | None,
    ) -> None:
        self._config = config
        self._cache = cache
        self._own_node = own_node
        self._client = client
        self._traffic = traffic
        self._identity = identity
        self.session = TorrentSession(
            config, traffic, identity, own_host=own_node.host, listen_host=self._listen_host()
        )
        self._tracker = LocalTracker(self.session.host)
        self._torrents: dict[Digest, Torrent] = {}
        """The most recently used last."""
        self._downloading: set[Digest] = set()
        self._hashing = SingleFlight[Digest, Torrent]("metainfo")
        self._root_certificate = self.session.root_certificate

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self.session)
            await stack.enter_async_context(self._tracker)
            self._stack = stack.pop_all()
        self._cache.space.on_drop.append(self._remove)
        self._cache.on_damage.append(lambda digest, _: self._remove(digest))
        if self._identity is not None:
            self._identity.on_change.append(self._keys_changed)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def move(self) -> None:
        """Follow a new address of this node."""
        self.session.move(self._own_node.host, listen_host=self._listen_host())
        await self._tracker.move(self.session.host)

    def rates(self) -> PeerBytes:
        """Bytes/s by blob and peer."""
        rates = PeerBytes(Counter(), Counter())
        for torrent in self._torrents.values():
            torrent.add_rates(rates)
        return rates

    # Seeding

    async def answer_metainfo(
        self, manager: DownloadManager, blob: BlobRef, credentials: Credentials, is_node: bool
    ) -> bytes:
        """``GetMetaInfo``: fetch the blob, and seed it. Raises `Denied` or `Unavailable`.

        Other clients find the seeder through the cluster's trackers, which see the info-hash. So
        only the torrents of public blobs are announced there.
        """
        request = await manager.request(blob, credentials, may_use_peers=False)
        with await manager.open(request) as opened:
            await opened.wait_whole()
            torrent = await self._seed(blob.digest)
        is_public = not is_node and credentials == ANONYMOUS
        trackers = self._own_node.announce_urls() if is_public else []
        deadline = monotonic() + _ANNOUNCE_S
        while trackers and not torrent.error and monotonic() < deadline:
            torrent.announce(trackers)
            await asyncio.sleep(_ANNOUNCE_RETRY_S)
            if not torrent.error and torrent.is_announced:
                break
        return torrent.metainfo.encode(self.session.root_certificate, trackers)

    async def answer_seed(self, call: SeedCall, caller: Caller) -> Replies:
        """Seed a cached blob for a child. A running download has a torrent, or soon will.

        Only a child's first call starts a torrent. Above ``--max-torrents``, two torrents would
        otherwise keep evicting each other before their children connect. Raises `Unavailable`.
        """
        digest = call.digest
        if (torrent := self._torrents.get(digest)) is not None:
            if torrent.error:
                self._remove(digest)
                raise Unavailable(f"its torrent of {digest} has failed")
            if call.running and call.running != torrent.info_hash:
                raise Unavailable(f"its torrent of {digest} is for another primary key")
        elif digest not in self._downloading:
            if call.running:
                raise Unavailable(f"its torrent of {digest} has ended")
            if not self._cache.has_own_copy(digest) or not await self._has_root(digest, call.root):
                raise Unavailable(f"it has no torrent of {digest}")
            await self._seed(digest)
        yield Heartbeat()

    async def _has_root(self, digest: Digest, root: bytes) -> bool:
        if (handle := await self._cache.open(digest)) is None:
            return False
        with handle:
            file = handle.file
            own = file.pieces.root(file.layout.at(0).range) if file.size else None
        return own is not None and hmac.compare_digest(own, root)

    async def _seed(self, digest: Digest) -> Torrent:
        if digest in self._torrents and not self._torrents[digest].error:
            self._torrents[digest] = self._torrents.pop(digest)
            return self._torrents[digest]
        return await self._hashing.run(digest, partial(self._hash_and_add, digest))

    async def _hash_and_add(self, digest: Digest) -> Torrent:
        handle = await self._cache.open(digest) if self._cache.has_own_copy(digest) else None
        if handle is None:
            raise NoSpace(f"{digest} is not in the cache's own files, so it has no torrent")
        with handle:
            return self._add(await handle.file.run(Metainfo.of, handle.file), is_whole=True)

    def _add(self, metainfo: Metainfo, *, is_whole: bool) -> Torrent:
        digest = metainfo.digest
        self._remove(digest)
        for old in list(self._torrents)[
            : max(0, len(self._torrents) + 1 - self._config.max_torrents)
        ]:
            if old not in self._downloading and not self._torrents[old].is_uploading:
                self._remove(old)
        torrent = self.session.add(metainfo, self._cache.directory(digest), is_whole=is_whole)
        self._torrents[digest] = torrent
        return torrent

    def _remove(self, digest: Digest) -> None:
        if (torrent := self._torrents.pop(digest, None)) is not None:
            self.session.remove(torrent)

    def _keys_changed(self) -> None:
        """Torrents carry the CA. They are made again when they are asked for."""
        if self._root_certificate != self.session.root_certificate:
            self._root_certificate = self.session.root_certificate
            for digest in list(self._torrents):
                self._remove(digest)

    def _listen_host(self) -> str:
        """A specific ``--bind``, else the advertised host if it is local, else a wildcard."""
        bound = self._config.listen_address(0).host
        advertised = self._own_node.host
        return advertised if ip_address(bound).is_unspecified and is_local(advertised) else bound

    # Downloading

    async def download(
        self,
        download: Download,
        file: BlobFile,
        header: Header,
        root: Root,
        credentials: Credentials,
        parents: TorrentParents,
    ) -> None:
        """See `Torrents.download`."""
        blob = download.request.blob
        if blob.url_path or not self._cache.is_kept(file):
            raise Unavailable("only the cached blobs of registries have torrents")
        file.has_other_writer = True  # libtorrent also writes where ranges have brought pieces
        self._downloading.add(file.digest)
        try:
            data = await get_metainfo(
                Address(header.node.host, header.grpc_port),
                blob,
                credentials,
                node_id=self._own_node.node_id,
                identity=self._identity,
                timeout_s=_METAINFO_S + file.size / _HASH_RATE,
            )
            metainfo = Metainfo.decode(data, file.digest, file.size, self.session.root_certificate)
            torrent = self._add(metainfo, is_whole=False)
            download.finished.add_done_callback(lambda _: self._remove_unless_cached(file.digest))
            connections = _Parents(self._client, self._tracker, torrent, parents, header.node, root)
            await self._fill(file, torrent, connections)
        finally:
            self._downloading.discard(file.digest)

    async def _fill(self, file: BlobFile, torrent: Torrent, parents: _Parents) -> None:
        try:
            async with Subtasks() as tasks:
                tasks.start(parents.follow(self._config.source_timeout), name="torrent parents")
                await _take_pieces(torrent, file)
        except BaseException:
            self._traffic.metrics.piece_hash_failures.inc(torrent.has_wrong_piece)
            self._remove(file.digest)
            await run_to_end(self.session.wait_removed(torrent), name="remove torrent")
            raise
        finally:
            self._tracker.peers.pop(torrent.info_hash, None)

    def _remove_unless_cached(self, digest: Digest) -> None:
        if not self._cache.has_own_copy(digest):
            self._remove(digest)


async def _take_pieces(torrent: Torrent, file: BlobFile) -> None:
    """Write libtorrent's pieces to ``file``, in order."""
    length = torrent.metainfo.piece_length
    count = -(-file.size // length)
    asked = 0
    taken = 0
    async for _ in torrent.changed.changes():
        if torrent.error or torrent.has_wrong_piece or file.window.is_sliding:
            raise Unavailable(torrent.error or "a peer sent a wrong piece, or the cache is full")
        first = taken
        while taken in torrent.read_pieces:
            taken += 1
        data = b"".join([torrent.read_pieces.pop(piece) for piece in range(first, taken)])
        while asked in torrent.finished_pieces and (asked - taken) * length < _READ_AHEAD:
            torrent.read(asked)
            asked += 1
        await _write(file, first * length, memoryview(data))
        if taken == count:
            return


async def _write(file: BlobFile, offset: int, data: memoryview) -> None:
    """Ranges may have brought some of the pieces."""
    for needed in file.window.needed(ByteRange(offset, offset + len(data))):
        for run in file.layout.split(needed):
            if (writer := await file.claim(run)) is not None:
                with writer:
                    part = data[writer.run.start - offset : writer.run.stop - offset]
                    await file.run(partial(writer.write, is_from_origin=True), part)


class _Parents:
    """Keeps a torrent connected to the parents of its plan; the ``seeder`` is the last of them.

    A former parent that works stays connected.
    """

    def __init__(
        self,
        client: SeederClient,
        tracker: LocalTracker,
        torrent: Torrent,
        parents: TorrentParents,
        seeder: PeerAddress,
        root: Root,
    ) -> None:
        self._client = client
        self._tracker = tracker
        self._torrent = torrent
        self._parents = parents
        self._seeder = seeder
        self._root = root
        self._has_lost_parent = False
        self._current: set[PeerAddress] = set()

    async def follow(self, timeout_s: float) -> None:
        """Run until cancelled. Raises `Unavailable` if no parent is left, or one has no torrent."""
        torrent = self._torrent
        received = 0
        progress_at = probed_at = clock.now()
        while not torrent.error:
            parents = self._choose()
            if parents != self._current:
                await self._connect(parents)
                progress_at = probed_at = clock.now()
            elif any((each.host, each.torrent_port) in torrent.lost for each in parents):
                await self._connect(parents)
            elif (total := torrent.received()) > received:
                received = total
                progress_at = probed_at = clock.now()
            elif clock.now() - probed_at > _PROBE_AFTER_S:
                stalls = _STALLS if torrent.has_offer() else _STALLS_WITHOUT_OFFER
                if clock.now() - progress_at > stalls * timeout_s:
                    self._fail(parents, Unavailable("it sends no piece"))
                else:
                    await self._connect(parents)
                probed_at = clock.now()
            await asyncio.sleep(_TICK_S)

    def _choose(self) -> set[PeerAddress]:
        parents = self._parents.choice.parents(clock.now())
        if None in parents:
            raise Unavailable("no parent is left")
        return set(filter(None, parents))

    async def _connect(self, parents: set[PeerAddress]) -> None:
        """Have the parents run the torrent, which also shows that they are alive; then dial."""
        torrent = self._torrent
        torrent.lost.clear()
        digest = torrent.metainfo.digest
        for parent in parents:
            running = torrent.info_hash if parent in self._current else b""
            try:
                await self._client.seed(parent.address, digest, self._root.hash, running)
            except Unreachable as error:
                return self._fail({parent}, error)
        if torrent.error:
            return None
        if self._has_lost_parent:
            self._has_lost_parent = False
            torrent.disconnect_all()  # the children dial again
        self._current = parents
        if not all(torrent.is_connected(each.host, each.torrent_port) for each in parents):
            self._tracker.peers[torrent.info_hash] = list(parents)
            torrent.announce([self._tracker.url])
        return None

    def _fail(self, parents: set[PeerAddress], error: Unavailable) -> None:
        """Raises ``error`` if the seeder has failed. It may still serve transfers."""
        if any(each.address == self._seeder.address for each in parents):
            raise error
        self._has_lost_parent |= not parents.isdisjoint(self._current)
        for parent in parents:
            self._parents.report(parent, type(error)(f"parent {parent.address}: {error}"))
