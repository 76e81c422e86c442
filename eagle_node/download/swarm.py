"""What one download knows of other nodes: whom it trusts, their roots, and who has failed.

A root is true if a trusted node has sent it. After any other, the file is **untrusted**: clients
get its bytes only once the digest is right. So untrusted nodes serve only clients that can wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from msgspec import Struct

from eagle_node.common.errors import EagleError, Unavailable
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic
from eagle_node.common.text import is_signed
from eagle_node.common.values import digest_of
from eagle_node.download.download import Download
from eagle_node.download.seeders import NotShared, Peers, RootSource, Seeders
from eagle_node.peer.health import Missing
from eagle_node.peer.protocol import Header, Root
from eagle_node.registry.credentials import ANONYMOUS, Credentials
from eagle_node.security.trust import Trust
from eagle_node.tracker.messages import PeerAddress
from eagle_node.tracker.nodes import COMPLAINT_TTL_S

_MAX_ROOTS_OF_SEGMENT = 16


class _Skip(Struct, frozen=True):
    until: float
    has_only_lacked_pieces: bool


class Swarm:
    """What all fetches of one download share. They use one client's credentials."""

    def __init__(self, peers: Peers, download: Download) -> None:
        self.peers = peers
        self.download = download
        self.request = download.request
        self.seeders = Seeders(peers, download)
        self._trust = peers.client.trust
        self._is_anonymous = True
        self._roots: dict[int, list[Root]] = {}
        """By segment, the latest last."""
        self._skipped: dict[Address, _Skip] = {}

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

    def next_wanted(self, run: ByteRange | None) -> ByteRange | None:
        """The first pieces that are wanted and missing, of ``run`` or else of the whole blob."""
        file = self.download.file
        if run is not None:
            return file.window.next_wanted(run)
        return next(iter(file.window.wanted_of_whole()), None)

    # Credentials

    async def credentials_for(self, node: Address) -> Credentials:
        """The credentials that ``node`` may see. `NotShared` if it must not learn the name."""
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
        is_repair = self.download.has_begun and self.download.file.is_verified
        may_be_private = not self._is_anonymous or is_signed(self.request.blob.url_path)
        return is_repair and may_be_private and self._trust is not Trust.KEY

    # Trust

    def trusts(self, source: RootSource) -> bool:
        """Without a cluster key, ``--seeder`` names all nodes whose roots are true."""
        if self._trust is Trust.CONFIGURED:
            return not source.is_holder
        return self._trust is Trust.KEY

    @property
    def may_use_holders(self) -> bool:
        """Whether roots may come from a node that is no seeder."""
        return self._trust is Trust.KEY or self._can_use_untrusted()

    def _can_use_untrusted(self) -> bool:
        """Whether known hashes, or the digest, can prove each byte before a client needs it."""
        if not self.download.has_begun:
            return self._trust is not Trust.NONE
        file = self.download.file
        if file.is_verified or not file.pieces.is_trusted:
            return True
        return (
            self.request.is_whole and not file.window.is_sliding and not file.window.wanted_ranges()
        )

    async def begin(self, source: RootSource, header: Header) -> None:
        """Open the file for the answer of ``source``. Raises `Unavailable` if that is of no use."""
        body = header.body
        if body and (len(body) != header.size or digest_of(body) != self.download.digest):
            raise Unavailable(f"{source} has sent bytes with another digest")
        if self.trusts(source):
            await self.download.begin(header.size, header.age_s)
        else:
            await self._begin_untrusted(source, header.size)
        self.download.file.source = "peers"
        self.download.file.has_used_peers = True
        if body:
            await self._store_body(header)
        skipped = self._skipped.items()
        self._skipped = {peer: each for peer, each in skipped if not each.has_only_lacked_pieces}

    async def _store_body(self, header: Header) -> None:
        """Write the bytes that have come with the header. Their digest is right."""
        file = self.download.file
        traffic = self.peers.receiver.traffic
        traffic.count_received(file.digest, header.node.address, file.size)
        self.download.trace.note_peer_bytes(header.node, file.size)
        await traffic.download.take(file.size)
        for run in file.missing(file.range):
            if (writer := await file.claim(run)) is not None:
                with writer:
                    data = memoryview(header.body)[run.start : writer.run.stop]
                    await file.run(partial(writer.write, data, is_from_origin=True))

    async def _begin_untrusted(self, source: RootSource, size: int) -> None:
        """Size and permission come from the origin."""
        download = self.download
        if not download.has_begun:
            request = self.request
            permission = await self.peers.authorizations.check(request.blob, request.credentials)
            if permission.size != size:
                raise Unavailable(f"{source} has {size} bytes, and the origin does not confirm it")
            await download.begin(size, permission.age_s)
        file = await download.begin(size)
        if not self._can_use_untrusted():
            raise Unavailable(f"no digest would prove the bytes of {source} in time")
        if not file.is_verified:
            file.pieces.distrust()

    # Roots

    def add_roots(self, roots: Sequence[Root]) -> bool:
        """Returns whether a segment has got its first one. `Unavailable` for a malformed one."""
        file = self.download.file
        before = len(self._roots)
        for root in roots:
            if not file.layout.is_span(root.span):
                raise Unavailable(f"it sent a root for bytes {root.start} to {root.stop}")
            known = self._roots.setdefault(file.layout.at(root.start).index, [])
            known.append(root)
            del known[:-_MAX_ROOTS_OF_SEGMENT]
        file.changed.notify()
        return len(self._roots) > before

    def root_at(self, run: ByteRange) -> Root | None:
        """A root whose span has the start of ``run``. A verified file knows its own."""
        file = self.download.file
        segment = file.layout.at(run.start)
        if file.is_verified:
            stop = min(run.stop, segment.stop)
            known = file.pieces.root(ByteRange(run.start, stop))
            return None if known is None else Root(run.start, stop, known)
        found = reversed(self._roots.get(segment.index, ()))
        return next((each for each in found if each.start <= run.start < each.stop), None)

    # Parents

    def skip(self, peer: PeerAddress, error: EagleError) -> None:
        """Avoid a parent for a while; one that has only lacked pieces until the next header."""
        until = monotonic() + COMPLAINT_TTL_S
        self._skipped[peer.address] = _Skip(until, isinstance(error, Missing))

    def is_skipped(self, peer: PeerAddress) -> bool:
        """Whether ``peer`` has failed as a parent recently."""
        skip = self._skipped.get(peer.address)
        return skip is not None and skip.until > monotonic()
