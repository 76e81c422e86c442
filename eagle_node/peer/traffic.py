"""Limits and counts the bytes of transfers. Any thread may use it."""

from __future__ import annotations

import threading
from collections import Counter

from msgspec import Struct

from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest


class PeerBytes(Struct, frozen=True):
    """Bytes that have moved between this node and its peers, by blob and peer."""

    received: Counter[tuple[Digest, Address]]
    sent: Counter[tuple[Digest, Address]]


class PeerTraffic:
    """The node's limits, and its counts for the metrics and the dashboard."""

    def __init__(self, metrics: Metrics, *, upload: RateLimit, download: RateLimit) -> None:
        self.metrics = metrics
        self.upload = upload
        self.download = download
        self._lock = threading.Lock()
        self._recent = PeerBytes(Counter(), Counter())

    def count_received(self, digest: Digest, peer: Address, count: int) -> None:
        """``count`` bytes of a blob have arrived."""
        self.metrics.peer_download_bytes.inc(count)
        with self._lock:
            self._recent.received[digest, peer] += count

    def count_sent(self, digest: Digest, peer: Address, count: int) -> None:
        """``count`` bytes of a blob were sent."""
        self.metrics.peer_upload_bytes.inc(count)
        with self._lock:
            self._recent.sent[digest, peer] += count

    def take_recent(self) -> PeerBytes:
        """What has moved since the previous call."""
        with self._lock:
            recent = self._recent
            self._recent = PeerBytes(Counter(), Counter())
        return recent
