"""Limits and counts the bytes of transfers. Any thread may use it."""

from __future__ import annotations

import asyncio
import enum
import threading
from collections import Counter
from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest

_RECEIVED = 0.97
"""The target as a share of the download limit. Bytes in flight add up to 5 %."""


class PeerBytes(Struct, frozen=True):
    """Bytes that have moved between this node and its peers, by blob and peer."""

    received: Counter[tuple[Digest, Address]]
    sent: Counter[tuple[Digest, Address]]


class UploadPhase(enum.Enum):
    """What the thread of an upload does."""

    STARVED = enum.auto()
    """It waits for pieces that are still on their way to this node."""
    READING = enum.auto()
    LIMITED = enum.auto()
    SENDING = enum.auto()
    """It writes, or waits for the next request."""


class UploadState(Struct, eq=False):
    """An upload to a child of a plan. Its thread sets the phase."""

    child: str = ""
    """Its node id."""
    phase: UploadPhase = UploadPhase.SENDING


class Limits(Struct, frozen=True, kw_only=True):
    """The limits for all traffic with other hosts, in bytes/s; 0: unlimited."""

    upload: int = 0
    download: int = 0


class PeerTraffic:
    """The node's limits, and its counts for the metrics and the dashboard."""

    def __init__(self, metrics: Metrics, limits: Limits | None = None) -> None:
        self.metrics = metrics
        self.limits = limits or Limits()
        self.upload = RateLimit(self.limits.upload)
        self.download = RateLimit(_target(self.limits.download))
        """Downloads from origins draw from it too."""
        self.on_change: list[Callable[[], None]] = []
        """Called after `change`."""
        self.uploads: set[UploadState] = set()
        """Those that have a thread. Only the event loop uses the set."""
        self.received = 0
        """Bytes of all transfers to this node."""
        self._body_turn = asyncio.Lock()
        self._lock = threading.Lock()
        self._recent = PeerBytes(Counter(), Counter())

    def change(self, **changed: int) -> None:
        """Set ``upload`` or ``download`` of `Limits`."""
        self.limits = replace(self.limits, **changed)
        self.upload.rate = self.limits.upload
        self.download.rate = _target(self.limits.download)
        for listener in self.on_change:
            listener()

    async def wait_to_send_body(self, size: int) -> None:
        """Wait until the upload limit allows a reply with a small blob or file of ``size`` bytes.

        One at a time queues there. Those of a wave would keep all transfers silent.
        """
        async with self._body_turn:
            await self.upload.take(size)

    def count_received(self, digest: Digest, peer: Address, count: int) -> None:
        """``count`` bytes of a blob have arrived."""
        self.metrics.peer_download_bytes.inc(count)
        with self._lock:
            self.received += count
            self._recent.received[digest, peer] += count

    def count_sent(self, digest: Digest, peer: Address, count: int) -> None:
        """``count`` bytes of a blob were sent."""
        self.metrics.peer_upload_bytes.inc(count)
        with self._lock:
            self._recent.sent[digest, peer] += count

    @property
    def is_active(self) -> bool:
        """Whether an upload runs, or bytes have moved since the last `take_recent`."""
        return bool(self.uploads or self._recent.received or self._recent.sent)

    def take_recent(self) -> PeerBytes:
        """What has moved since the previous call."""
        with self._lock:
            recent = self._recent
            self._recent = PeerBytes(Counter(), Counter())
        return recent


def _target(download: int) -> int:
    return max(1, int(download * _RECEIVED)) if download else 0
