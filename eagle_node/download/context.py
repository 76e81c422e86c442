"""What all of a node's downloads from other nodes work with."""

from __future__ import annotations

from msgspec import Struct

from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.config.config import Config
from eagle_node.download.announcer import Announcer
from eagle_node.download.download import Download
from eagle_node.download.own_node import OwnNode
from eagle_node.download.segment_client import SegmentClient
from eagle_node.registry.credentials import CredentialForwarding
from eagle_node.rpc.client import SeederClient
from eagle_node.security.trust import Trust
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import TorrentSession
from eagle_node.tracker.client import TrackerClient


class DownloadContext(Struct, frozen=True, kw_only=True):
    """Shared by all of a node's downloads."""

    own_node: OwnNode
    session: TorrentSession
    seeder_client: SeederClient
    tracker: TrackerClient
    announcer: Announcer
    local_tracker: LocalTracker
    segments: SegmentClient
    config: Config
    metrics: Metrics
    trust: Trust
    forwarding: CredentialForwarding
    receiving: set[Download] = set()
    """The downloads that have a plan, and share this node's link."""
    clock: Clock = monotonic
