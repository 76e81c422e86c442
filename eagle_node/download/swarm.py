"""What the fetches of one download share: whom they trust, the roots, and the `Sources`.

A root is true if a trusted node has sent it. After any other, the file is **untrusted**: clients
get its bytes only once the digest is right. So untrusted nodes serve only clients that can wait.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from functools import partial

from eagle_node.cache.blob_file import BlobFile
from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic
from eagle_node.common.text import is_signed
from eagle_node.common.values import digest_of
from eagle_node.download.download import Download
from eagle_node.download.overlaps import Overlaps
from eagle_node.download.peers import BlobRoles, Peers
from eagle_node.download.sources import Kind, NotShared, Source, Sources
from eagle_node.peer.health import BACK_OFF_S
from eagle_node.peer.protocol import Header, Root
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.security.trust import Trust
from eagle_node.tracker.messages import Holder, PeerAddress, contains

_MAX_ROOTS_OF_SEGMENT = 16


class Swarm:
    """The other nodes of one download, for one client's credentials."""

    def __init__(self, peers: Peers, download: Download, *, has_origin: bool = True) -> None:
        """``has_origin`` is False once the origin has failed this download."""
        self._has_origin = has_origin
        self.has_skipped_holders = False
        """Whether holders in other zones were left out, because the origin is nearer."""
        self.peers = peers
        self.download = download
        self.request = download.request
        self._roles = BlobRoles(peers, self.request.blob)
        self.sources = Sources(self._roles, peers.client.health, peers.timeouts)
        self.overlaps = Overlaps()
        self._trust = peers.client.trust
        self._is_anonymous = True
        self._roots: dict[int, list[Root]] = {}
        """By segment, the latest last."""
        self._holders: Sequence[Holder] = ()
        self._holders_at = -math.inf
        self._looking_up = asyncio.Lock()

    async def prepare(self) -> None:
        """Raises `NotShared` if no other node may be asked."""
        registry = self.request.blob.registry
        if not self.peers.own_node.shares(registry):
            raise NotShared("its registry is another one on each host")
        if self._trust is Trust.NONE and not self._can_use_untrusted():
            raise NotShared("without a cluster key, only whole blobs of a known size are shared")
        forwarding = self.peers.forwarding
        self._is_anonymous = await forwarding.is_anonymous(registry, self.request.credentials)
        if self._would_reveal_private_roots():
            raise NotShared("without a cluster key, only public blobs are repaired by peers")
        if self.peers.nearest_zones is not None and self._roles.seeders():
            size = self.download.file.size if self.download.file is not None else None
            request = self.request
            await self.peers.nearest_zones.prepare(request.blob, request.credentials, size)

    def next_wanted(self, run: ByteRange | None) -> ByteRange | None:
        """The first pieces that are wanted and missing, of ``run`` or else of the whole blob."""
        if (file := self.download.file) is None:
            return None
        if run is not None:
            return file.window.next_of_range(run)
        return next(iter(file.window.wanted_of_whole()), None)

    # Holders

    def add_holders(self, holders: Sequence[PeerAddress]) -> None:
        """These nodes have or fetch the whole blob, so they can be called; so can its replicas."""
        replicas = self.peers.replicas_of(self.request.blob)
        self.sources.add_holders(self._permitted(holders), replicas)

    def follow_referral(self, source: Source, holders: Sequence[PeerAddress]) -> None:
        """Call the ``holders`` that ``source`` has named next."""
        if source.kind is Kind.HOLDER:
            self.sources.add_near_holders(self._permitted(holders))
        else:
            self.add_holders(holders)

    def _permitted(self, holders: Sequence[PeerAddress]) -> list[Address]:
        return self._roles.permitted([each.address for each in self.peers.dialable(holders)])

    async def look_up_holders(self) -> None:
        """`add_holders` with those that a tracker names. A seeder takes only those of its zone."""
        own = self.peers.own_node
        if self.download.received or not self.request.is_whole:
            whole = await self.peers.holders.of_whole(self.download.digest, own.info())
        else:
            whole = await self.peers.holders.to_call(self.request.blob, own.info())
        near = [each for each in whole if own.is_in_zone(each.node_id)]
        self.has_skipped_holders = near != whole and self._has_origin and self.sources.is_own_turn
        self.add_holders(near if self.has_skipped_holders else whole)

    async def holders_of(self, file: BlobFile, run: ByteRange) -> list[PeerAddress]:
        """The nodes of this zone that have ``run``. Ranges share a look-up for `BACK_OFF_S`.

        From other zones a range comes through its seeder, which sends it to each zone once.
        """
        async with self._looking_up:
            if monotonic() - self._holders_at > BACK_OFF_S:
                own = self.peers.own_node
                found = await self.peers.holders.of_any_part(self.download.digest, own.info())
                self._holders = [each for each in found if own.is_in_zone(each.peer.node_id)]
                self._holders_at = monotonic()
        segments = file.layout.covering(run.start, run.stop)
        return [
            each.peer
            for each in self._holders
            if each.segments is None or all(contains(each.segments, s.index) for s in segments)
        ]

    # Credentials

    async def credentials_for(self, node: Address) -> Credentials:
        """The credentials that ``node`` may see. Raises `NotShared` if it must not be asked."""
        forwarding = self.peers.forwarding
        request = self.request
        found = await forwarding.credentials_for_blob(node, request.blob, request.credentials)
        if found is None:
            raise NotShared("without a cluster key, only public blobs are shared")
        return found

    def hides_credentials(self, sent: Credentials) -> bool:
        """Whether a node is called anonymously, though the client has credentials."""
        return sent == ANONYMOUS and not self._is_anonymous

    def _would_reveal_private_roots(self) -> bool:
        """A repair shows this node's own roots to its parents, and a root gives access."""
        is_repair = self.download.file is not None and self.download.file.is_verified
        may_be_private = not self._is_anonymous or is_signed(self.request.blob.url_path)
        return is_repair and may_be_private and self._trust is not Trust.KEY

    # Trust

    def trusts(self, source: Source) -> bool:
        """Without a cluster key, ``--seeder`` names all nodes whose roots are true."""
        if self._trust is Trust.CONFIGURED:
            return source.kind is Kind.SEEDER
        return self._trust is Trust.KEY

    @property
    def may_use_holders(self) -> bool:
        """Whether roots may come from a node that is no seeder."""
        return self._trust is Trust.KEY or self._can_use_untrusted()

    def _can_use_untrusted(self) -> bool:
        """Whether known hashes, or the digest, can prove each byte before a client needs it."""
        if (file := self.download.file) is None:
            return self._trust is not Trust.NONE
        if file.is_verified or not file.pieces.is_trusted:
            return True
        window = file.window
        return self.request.is_whole and not window.is_sliding and not window.wanted_ranges()

    async def begin(self, source: Source, header: Header) -> BlobFile:
        """The file for the header of ``source``, with the blob if the header has it.

        Raises `Unavailable` if the header is of no use, and the errors of origin and file.
        """
        body = header.body
        if body and (len(body) != header.size or digest_of(body) != self.download.digest):
            raise Unavailable(f"{source} has sent bytes with another digest")
        if self.trusts(source):
            file = await self.download.open(header.size, header.age_s)
        else:
            file = await self._open_untrusted(source, header.size)
        file.source = "peers"
        file.has_used_peers = True
        if body:
            await self._store_body(file, header)
        return file

    async def _store_body(self, file: BlobFile, header: Header) -> None:
        traffic = self.peers.receiver.traffic
        traffic.count_received(file.digest, header.node.address, file.size)
        self.download.trace.note_peer_bytes(header.node, file.size)
        await traffic.download.take(file.size)
        for run in file.missing(file.range):
            if (writer := await file.claim(run)) is not None:
                with writer:
                    data = memoryview(header.body)[run.start : writer.run.stop]
                    await file.run(partial(writer.write, data, is_from_origin=True))

    async def _open_untrusted(self, source: Source, size: int) -> BlobFile:
        """Size and permission come from the origin."""
        age_s = math.inf
        if self.download.file is None:
            request = self.request
            permission = await self.peers.authorizations.check(request.blob, request.credentials)
            if permission.size != size:
                raise Unavailable(
                    f"{source} has {size} bytes, and the registry does not confirm it"
                )
            age_s = permission.age_s
        file = await self.download.open(size, age_s)
        if not self._can_use_untrusted():
            raise Unavailable(f"no digest would prove the bytes of {source} in time")
        if not file.is_verified:
            file.pieces.distrust()
        return file

    # Roots

    def add_roots(self, file: BlobFile, roots: Sequence[Root]) -> bool:
        """Returns whether a segment has got its first root. `Unavailable` for a malformed one."""
        before = len(self._roots)
        for root in roots:
            if not file.layout.is_span(root.span):
                raise Unavailable(f"it sent a root for bytes {root.start} to {root.stop}")
            known = self._roots.setdefault(file.layout.at(root.start).index, [])
            known.append(root)
            del known[:-_MAX_ROOTS_OF_SEGMENT]
        self.download.changed.notify()
        return len(self._roots) > before

    def root_at(
        self, file: BlobFile, run: ByteRange, within: ByteRange | None = None
    ) -> Root | None:
        """A root whose span has the start of ``run``. A verified file knows its own.

        One that lies ``within`` the fetched range is preferred: a parent needs all hashes of the
        span, and may have read only that range.
        """
        segment = file.layout.at(run.start)
        if file.is_verified:
            stop = min(run.stop, segment.stop)
            known = file.pieces.root(ByteRange(run.start, stop))
            return None if known is None else Root(run.start, stop, known)
        latest_first = reversed(self._roots.get(segment.index, ()))
        found = [each for each in latest_first if each.start <= run.start < each.stop]
        within = within or file.range
        inside = [each for each in found if within.start <= each.start and each.stop <= within.stop]
        return next(iter(inside or found), None)
