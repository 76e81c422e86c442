"""The torrents that this node seeds: blobs in the cache and in containerd's content store."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from eagle_node.cache.cache import BlobCache
from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable
from eagle_node.common.files import write_atomically
from eagle_node.common.layout import Segment, layout_of
from eagle_node.common.values import Digest, InfoHash
from eagle_node.torrent.metainfo import (
    INLINE_LIMIT,
    SegmentTorrent,
    add_piece_layer,
    make_torrent,
    make_whole_torrent,
    pack_torrents,
    unpack_torrents,
)
from eagle_node.torrent.session import TorrentSession

log = logging.getLogger(__name__)


class ExternalSeeder(Protocol):
    """Serves blobs outside of the cache, over HTTP only: libtorrent needs segment files."""

    def offered(self) -> Mapping[Digest, Sequence[SegmentTorrent]]:
        """The blobs that peers may download, with their torrents."""

    async def torrents_of(self, digest: Digest) -> Sequence[SegmentTorrent]:
        """Offer an external blob and return its torrents. Raises `Unavailable`."""

    async def ready(self, digest: Digest) -> None:
        """Verify and offer a blob that the store has; returns soon in any case."""


class Seeding:
    """Seeds the most recently used blobs, up to ``max_torrents`` including active downloads."""

    def __init__(self, cache: BlobCache, session: TorrentSession, *, max_torrents: int) -> None:
        self._cache = cache
        self._session = session
        self._max_torrents = max_torrents
        self._seeded: dict[Digest, list[SegmentTorrent]] = {}
        self._whole: dict[Digest, InfoHash] = {}
        """Torrents of whole blobs, for other BitTorrent clients."""
        self.external_seeder: ExternalSeeder | None = None
        """Offers the blobs in containerd's content store."""
        self.http_port = 0
        """TCP port at which segments are sent over HTTP."""
        cache.on_drop.append(self._withdraw)

    def seeded(self) -> dict[Digest, list[SegmentTorrent]]:
        """Committed blobs that are offered to peers, with their torrents."""
        return dict(self._seeded)

    def external(self) -> dict[Digest, Sequence[SegmentTorrent]]:
        """Blobs that are offered to peers over HTTP only, with their torrents."""
        offered = self.external_seeder.offered() if self.external_seeder is not None else {}
        return {
            digest: torrents for digest, torrents in offered.items() if digest not in self._seeded
        }

    def offered(self, digest: Digest) -> Sequence[SegmentTorrent]:
        """The torrents of a complete blob; empty if it is not offered."""
        if digest in self._seeded or self.external_seeder is None:
            return self._seeded.get(digest, ())
        return self.external_seeder.offered().get(digest, ())

    def is_uploading(self, digest: Digest) -> bool:
        """Whether a peer is downloading this blob now."""
        hashes = [torrent.info_hash for torrent in self._seeded.get(digest, ())]
        if digest in self._whole:
            hashes.append(self._whole[digest])
        return self._session.connections.is_downloading(hashes)

    async def torrents_of(self, digest: Digest) -> Sequence[SegmentTorrent]:
        """Offer a complete blob and return its torrents. Lost metainfo is rebuilt."""
        if self.external_seeder is not None and not self._cache.has_own_copy(digest):
            return await self.external_seeder.torrents_of(digest)
        if digest not in self._seeded:
            torrents = await asyncio.to_thread(self._load, digest, self._size_of(digest))
            if not self._cache.has_own_copy(digest):
                return await self.torrents_of(digest)
            for torrent in torrents:
                self._session.seed(torrent, self._cache.directory(digest).path)
            self.add_committed(digest, torrents)
        return self._seeded[digest]

    async def whole_torrent(self, digest: Digest, trackers: Sequence[str]) -> bytes:
        """Metainfo of a whole committed blob, for other BitTorrent clients; seeded from now on."""
        directory, layout = self._cache.directory(digest), layout_of(self._size_of(digest))
        info_hash, metainfo = await asyncio.to_thread(
            make_whole_torrent,
            directory,
            layout,
            trackers,
            root_certificate=self._session.root_certificate,
        )
        if not self._cache.has_own_copy(digest):
            raise Unavailable(f"{digest} was evicted meanwhile")
        # The torrent's name is a directory only if it has several files (BEP 52).
        save_path = directory.path.parent if len(layout.segments) > 1 else directory.path
        self._session.seed_whole(info_hash, metainfo, save_path)
        self._whole[digest] = info_hash
        await self._session.wait_announced(info_hash)  # until then, trackers refuse its clients
        return metainfo

    async def seed_cache(self) -> None:
        """Offer what the cache holds, most recently used first, up to the torrent limit."""
        for digest, size in reversed(self._cache.blobs().items()):
            if len(self._session) + len(layout_of(size).segments) > self._max_torrents:
                log.info("seeding %d torrents; older blobs wait for use", len(self._session))
                return
            try:
                await self.torrents_of(digest)
            except EagleError as error:
                log.warning("cannot seed %s: %s", digest, error)

    async def complete(self, torrent: SegmentTorrent) -> SegmentTorrent:
        """The torrent of a complete segment, with its piece hashes."""
        if torrent.layer:
            return torrent
        try:
            return add_piece_layer(torrent, await self._session.piece_layer(torrent.info_hash))
        except DigestMismatch as error:
            log.info("%s is hashed again: %s", torrent.name, error)
        return await asyncio.to_thread(self._hash, torrent.digest, torrent.segment)

    def add_committed(self, digest: Digest, torrents: list[SegmentTorrent]) -> None:
        """Record a committed download. Its torrents are already in the session."""
        self._seeded[digest] = torrents
        self._trim(digest)

    def _size_of(self, digest: Digest) -> int:
        if (size := self._cache.blobs().get(digest)) is None:
            raise Unavailable(f"{digest} is not in the cache")
        return size

    def _load(self, digest: Digest, size: int) -> list[SegmentTorrent]:
        """The stored torrents of a blob, else new ones, which are then stored; blocks."""
        if size <= INLINE_LIMIT:
            return []
        stored = self._cache.directory(digest).torrents
        with suppress(OSError):
            if found := unpack_torrents(stored.read_bytes(), digest, size):
                return found
        found = [self._hash(digest, segment) for segment in layout_of(size).segments]
        with suppress(OSError):
            write_atomically(stored, pack_torrents(found))
        return found

    def _hash(self, digest: Digest, segment: Segment) -> SegmentTorrent:
        return make_torrent(self._cache.directory(digest), segment)

    def _trim(self, newest: Digest) -> None:
        """Stop offering the least recently used blobs until the torrent limit is met."""
        if len(self._session) <= self._max_torrents:
            return
        for digest in self._cache.blobs():
            if len(self._session) <= self._max_torrents:
                return
            if digest != newest:
                for torrent in self._seeded.pop(digest, []):
                    self._session.remove(torrent.info_hash)

    def _withdraw(self, digest: Digest) -> None:
        """Stop offering a blob before the cache deletes its files."""
        for torrent in self._seeded.pop(digest, ()):
            self._session.remove(torrent.info_hash)
        if (whole := self._whole.pop(digest, None)) is not None:
            self._session.remove(whole)
