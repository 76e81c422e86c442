"""A node's reports name all downloads of a roll-out, however fast or early these end."""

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


def new_progress(cache: BlobCache, subject: Subject = DATA_SET) -> Progress:
    traffic = PeerTraffic(Metrics(), Limits(upload=0, download=0))
    scheduler = OriginScheduler(link_rate=lambda: 0)
    here = Observer(node_id="a", name="a", traffic=traffic, cache=cache, scheduler=scheduler)
    return Progress(here, RecentPulls(here, lambda _: ""), lambda _: subject, monotonic())


def start(progress: Progress, cache: BlobCache, digest: Digest) -> Download:
    blob = BlobRef(Repository("hub.example", "data"), digest)
    request = BlobRequest(blob=blob, credentials=ANONYMOUS, origins=())
    download = Download(request, cache, revoke=lambda *_: None)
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


async def test_a_config_that_is_reported_before_the_first_layer_counts(tmp_path: Path) -> None:
    config, layer = digest_of(b"config"), digest_of(b"layer")
    sizes = {config: 10, layer: 100}
    image = Subject(
        digest=digest_of(b"image"), name="app", sizes=sizes, configs=frozenset([config])
    )
    board = Board()
    async with make_cache(tmp_path) as cache:
        progress = new_progress(cache, image)
        for digest, size in sizes.items():
            download = start(progress, cache, digest)
            download.trace.is_for_this_host = True
            download.trace.note_origin_bytes(size, monotonic())
            download.finished.set_result(None)
            now = monotonic()
            progress.sample(now)
            report = progress.report(SEEDER, now, has_texts=True)
            board.add(report, now)
            progress.reported(report, now)
    assert [each.origin_bytes for each in board.rollouts(now).rollouts] == [110]
