"""A node's reports on a data set whose files end faster than its regular reports name them."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import Digest, NodeId, digest_of
from eagle_node.download.download import BlobRequest, Download
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.peer.traffic import Limits, PeerTraffic
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.rollouts.board import Board
from eagle_node.rollouts.explain import RecentPulls
from eagle_node.rollouts.messages import MAX_ROWS
from eagle_node.rollouts.progress import Progress, Subject
from eagle_node.rollouts.waits import Observer
from eagle_node.tracker.messages import NodeInfo
from tests.unit.cache.builders import make_cache

SEEDER = NodeInfo(node_id=NodeId("a" * 32), host="10.0.0.1", port=1)
HOST = NodeInfo(node_id=NodeId("b" * 32), host="10.0.0.2", port=1)
FULL_REPORTS = 10
SIZES = {digest_of(b"%d" % number): 100 for number in range(FULL_REPORTS * MAX_ROWS)}
DATA_SET = Subject(digest=digest_of(b"data set"), name="hf://datasets/team/data", sizes=SIZES)


def new_progress(cache: BlobCache) -> Progress:
    traffic = PeerTraffic(Metrics(), Limits(upload=0, download=0))
    scheduler = OriginScheduler(link_rate=lambda: 0)
    here = Observer(node_id="a", name="a", traffic=traffic, cache=cache, scheduler=scheduler)
    return Progress(here, RecentPulls(here, lambda _: ""), lambda _: DATA_SET, monotonic())


def start(progress: Progress, cache: BlobCache, digest: Digest) -> Download:
    blob = BlobRef(Repository("hub.example", "data"), digest)
    download = Download(BlobRequest(blob=blob, credentials=ANONYMOUS, origins=()), cache)
    progress.follow(download)
    return download


@pytest.mark.parametrize("running", [0, MAX_ROWS + 1])
async def test_a_backlog_is_sent_in_full_reports_and_ends(tmp_path: Path, running: int) -> None:
    """The seeder knows the origin's bytes, and only the host knows their roll-out."""
    board = Board()
    async with make_cache(tmp_path) as cache:
        seeder = new_progress(cache)
        host = new_progress(cache)
        for number in range(running):
            other = start(seeder, cache, digest_of(b"other %d" % number))
            other.trace.note_origin_bytes(1, monotonic())
        for digest, size in SIZES.items():
            fetched = start(seeder, cache, digest)
            fetched.trace.note_origin_bytes(size, monotonic())
            fetched.finished.set_result(None)
            wanted = start(host, cache, digest)
            wanted.trace.is_for_this_host = True
            wanted.finished.set_result(None)
        now = monotonic()
        for node, progress in ((SEEDER, seeder), (HOST, host)):
            progress.sample(now)
            for _ in range(FULL_REPORTS):
                assert progress.has_backlog
                report = progress.report(node, now, has_texts=True)
                board.add(report, now)
                progress.reported(report, now)
            assert not progress.has_backlog
    (rollout,) = board.rollouts(now).rollouts
    assert rollout.origin_bytes == sum(SIZES.values())
