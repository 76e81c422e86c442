"""What one download waits for, which sources it has used, and why it has left them."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from eagle_node.common.tasks import monotonic
from eagle_node.common.text import without_secrets
from eagle_node.peer.receiver import Transfer
from eagle_node.tracker.messages import PeerAddress

_MAX_CHANGES = 16
_MAX_PEERS = 32
_MAX_REASON = 200


class SourceUse(Struct, frozen=True):
    """Bytes from one source between two times (`monotonic`)."""

    bytes: int
    started_at: float
    ended_at: float

    def plus(self, other: SourceUse | None) -> SourceUse:
        """Both uses as one."""
        if other is None:
            return self
        started_at = min(self.started_at, other.started_at)
        return SourceUse(self.bytes + other.bytes, started_at, max(self.ended_at, other.ended_at))


class Change(Struct, frozen=True):
    """A source was left at this time (`monotonic`)."""

    at: float
    reason: str


class _Receiving(Struct, frozen=True):
    parent: PeerAddress
    started_at: float


class Trace:
    """The sources of a download write it, and `rollouts` and probes read it. It decides nothing.

    It holds no file, so it may be kept after the download.
    """

    def __init__(self) -> None:
        self.started_at = monotonic()
        self.is_for_this_host = False
        """Whether a client or a preheat job here wants the whole blob, not only other nodes."""
        self.is_preheat_cancelled = False
        """Whether a preheat has stopped waiting for it. The image's other blobs do not follow."""
        self.seeder: PeerAddress | None = None
        """The node that has answered the call for the blob last."""
        self.parent: PeerAddress | None = None
        """The latest parent of the first stripe; None if the origin is the source."""
        self.uses_origin = False
        self.awaits_whole_blob = False
        """Whether BitTorrent waits until the seeder has all of the blob."""
        self.uses_torrent = False
        self.torrent: SourceUse | None = None
        self._counting = threading.Lock()
        self.origin: SourceUse | None = None
        self.origin_writers = 0
        """Threads that hash and write the origin's bytes at this moment."""
        self.changes: list[Change] = []
        self._ended: dict[PeerAddress, SourceUse] = {}
        self._transfers: dict[Transfer, _Receiving] = {}

    def note_change(self, reason: str) -> None:
        """A source is left. Only the first changes are kept."""
        if len(self.changes) < _MAX_CHANGES:
            self.changes.append(Change(monotonic(), without_secrets(reason)[:_MAX_REASON]))

    def note_origin_bytes(self, count: int, since: float) -> None:
        """The origin has sent ``count`` bytes since that time. Any thread may call it."""
        with self._counting:
            self.origin = SourceUse(count, since, monotonic()).plus(self.origin)

    @property
    def origin_bytes(self) -> int:
        """What the origin has sent so far."""
        return 0 if self.origin is None else self.origin.bytes

    @contextmanager
    def receiving(self, parent: PeerAddress, transfer: Transfer, stripe: int) -> Iterator[None]:
        """``transfer`` fetches a stripe from ``parent`` during the block."""
        started_at = monotonic()
        self._transfers[transfer] = _Receiving(parent, started_at)
        if stripe == 0:
            self.parent = parent
        try:
            yield
        finally:
            del self._transfers[transfer]
            self._note_use(parent, SourceUse(transfer.received, started_at, monotonic()))

    def note_peer_bytes(self, peer: PeerAddress, count: int) -> None:
        """``peer`` has sent the whole blob with its answer, without a transfer."""
        self.parent = peer
        self._note_use(peer, SourceUse(count, self.started_at, monotonic()))

    def _note_use(self, peer: PeerAddress, use: SourceUse) -> None:
        if use.bytes and (peer in self._ended or len(self._ended) < _MAX_PEERS):
            self._ended[peer] = use.plus(self._ended.get(peer))

    def transfers(self) -> list[tuple[PeerAddress, Transfer]]:
        """The transfers at this moment, with their parents."""
        return [(each.parent, transfer) for transfer, each in self._transfers.items()]

    def peers(self) -> dict[PeerAddress, SourceUse]:
        """What each peer has sent so far, except by BitTorrent."""
        uses = dict(self._ended)
        for transfer, each in self._transfers.items():
            if transfer.received:
                use = SourceUse(transfer.received, each.started_at, monotonic())
                uses[each.parent] = use.plus(uses.get(each.parent))
        return uses
