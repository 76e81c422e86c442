"""What all of a node's downloads work with."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from msgspec import Struct, field

from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, RateLimit
from eagle_node.config.config import Config
from eagle_node.download.download import Download
from eagle_node.download.own_node import OwnNode
from eagle_node.download.segment_client import SegmentClient
from eagle_node.registry.credentials import CredentialForwarding
from eagle_node.rpc.client import SeederClient
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import TorrentSession
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import PeerAddress

_AVOIDED_S = 30.0
"""How long a holder is skipped after a failed HTTP request."""


class FailedHolders(Struct):
    """Which nodes have failed to send bytes over HTTP."""

    avoided: dict[PeerAddress, float] = {}
    """Failed holders, and until when they are skipped."""

    def avoid(self, holder: PeerAddress, now: float) -> None:
        """A holder has failed."""
        self.avoided = {each: until for each, until in self.avoided.items() if until > now}
        self.avoided[holder] = now + _AVOIDED_S

    def is_avoided(self, holder: PeerAddress, now: float) -> bool:
        """Whether a holder has failed lately."""
        return self.avoided.get(holder, 0.0) > now


class DownloadContext(Struct, frozen=True, kw_only=True):
    """Shared by all of a node's downloads."""

    own_node: OwnNode
    session: TorrentSession
    seeder_client: SeederClient
    tracker: TrackerClient
    local_tracker: LocalTracker
    segments: SegmentClient
    failed_holders: FailedHolders = field(default_factory=FailedHolders)
    config: Config
    metrics: Metrics
    credential_forwarding: CredentialForwarding
    download_limit: RateLimit
    """The download limit for all traffic outside of libtorrent."""
    receiving: set[Download] = set()
    """The downloads that have a plan, and share this node's link."""
    clock: Clock
    announce_now: Callable[[], Coroutine[Any, Any, None]]
    """Announces changes at once."""
