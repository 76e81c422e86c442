"""Real sessions on loopback."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import Any, TypeVar

import pytest

from eagle_node.common.errors import NoSpace, StartError
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import NodeId
from eagle_node.torrent.metainfo import SegmentTorrent, pieces_of, torrent_from_root
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import (
    PieceRejected,
    TorrentEvent,
    TorrentFailed,
    TorrentFinished,
    TorrentProgressed,
    TorrentSession,
    Traffic,
)
from eagle_node.tracker.messages import PeerAddress
from tests.integration.download.builders import LOOPBACK, Parts, session_config
from tests.integration.torrent.scripted_seed import connect_corrupt_peer
from tests.support.waiting import until, until_value
from tests.unit.cache.builders import MIB, content

DATA, SMALL = content(3 * MIB + 500), content(200_000)
T = TypeVar("T")


class Peer:
    """A session that downloads torrents by their roots into ``directory``."""

    def __init__(self, session: TorrentSession, tracker: LocalTracker, directory: Path) -> None:
        self.session = session
        self.tracker = tracker
        self.directory = directory
        self.torrents: Sequence[SegmentTorrent] = ()
        self.events: list[TorrentEvent] = []

    def start(self, torrents: Sequence[SegmentTorrent], parent: TorrentSession | None) -> None:
        self.torrents, self.events = torrents, []
        for torrent in torrents:
            announced = torrent_from_root(torrent.root, torrent.digest, torrent.segment)
            self.session.prepare(announced, self.directory, observer=self.events.append)
            self.tracker.peers[torrent.info_hash] = [] if parent is None else [peer(parent.port)]
            self.session.start(torrent.info_hash, self.tracker.url)

    def dial(self, parent: TorrentSession) -> None:
        for torrent in self.torrents:
            self.tracker.peers[torrent.info_hash] = [peer(parent.port)]
            self.session.announce(torrent.info_hash)

    def seen(self, kind: type[T]) -> list[T]:
        return [event for event in self.events if isinstance(event, kind)]

    async def finished(self) -> bytes:
        """The bytes in the files at the moment when all torrents are reported finished."""
        await until(lambda: len(self.seen(TorrentFinished)) == len(self.torrents), timeout=60)
        return b"".join((self.directory / torrent.name).read_bytes() for torrent in self.torrents)

    async def download(self, holder: Parts, data: bytes = DATA) -> None:
        self.start(await holder.seed(data), holder.session)
        assert await self.finished() == data


def peer(port: int) -> PeerAddress:
    return PeerAddress(node_id=NodeId(""), host=LOOPBACK, port=port)


@asynccontextmanager
async def running_peer(directory: Path, **options: Any) -> AsyncIterator[Peer]:
    await asyncio.to_thread(directory.mkdir)
    async with LocalTracker() as tracker, TorrentSession(session_config(), **options) as session:
        yield Peer(session, tracker, directory)


@pytest.fixture
async def child(tmp_path: Path) -> AsyncIterator[Peer]:
    async with running_peer(tmp_path / "child") as running:
        yield running


async def test_an_aborted_torrent_writes_no_more(local: Parts, tmp_path: Path) -> None:
    """libtorrent would write its queued blocks into the file of the next source."""
    torrents = await local.seed(content(20 * MIB))
    for attempt in range(10):  # about one removal in three has queued blocks
        async with running_peer(directory := tmp_path / f"child-{attempt}") as child:
            child.start(torrents, local.session)
            await until(partial(os.listdir, directory), interval=0.001)
            await child.session.abort([torrent.info_hash for torrent in torrents])
            for file in directory.iterdir():
                file.unlink()
        assert not any(directory.iterdir())


async def test_a_finished_upload_has_no_rate(local: Parts, child: Peer) -> None:
    """Its connections stay open, and libtorrent's averages fall slowly."""
    await child.download(local, content(20 * MIB))

    def are_open_and_idle() -> bool:
        latest = local.session.connections.latest(1000).values()
        return {peer.sent_rate for peers in latest for peer in peers} == {0}

    await until(are_open_and_idle)


async def test_idle_connections_are_closed(local: Parts, child: Peer, tmp_path: Path) -> None:
    """The latest stay open. The finished download is seeded to later peers all the same."""
    await child.download(local)
    connections, needed = child.session.connections, child.torrents[0].info_hash
    assert len(connections.latest(1000)) == len(child.torrents)

    def closed() -> bool:
        connections.close_idle(3, lambda info_hash: info_hash == needed)
        return len(connections.latest(1000)) == 3

    await until(closed, what="the idle connections to be closed")
    assert needed in connections.latest(1000)
    async with running_peer(tmp_path / "third") as third:
        third.start(child.torrents, None)
        third.dial(child.session)
        assert await third.finished() == DATA


@pytest.mark.parametrize("size", [200_000, 256 << 10, (336 << 10) + 7, 3 * MIB + 500, 20 * MIB])
async def test_a_download_receives_the_piece_hashes_needed_for_seeding(
    local: Parts, child: Peer, size: int
) -> None:
    """So nothing has to be hashed again after a restart."""
    await child.download(local, content(size))
    for torrent in child.torrents:
        if pieces_of(torrent.segment) > 1:
            assert await child.session.piece_layer(torrent.info_hash) == torrent.layer


async def test_a_missing_torrent_has_no_piece_layer(local: Parts, child: Peer) -> None:
    """This holds for a torrent without data, and for one that is not in the session."""
    first, second, *_ = await local.seed(DATA)
    child.start([first], None)
    assert await child.session.piece_layer(first.info_hash) == b""
    assert await child.session.piece_layer(second.info_hash) == b""


async def test_wrong_pieces_never_become_a_finished_torrent(local: Parts, child: Peer) -> None:
    """The corrupt peer is detected. A good peer then completes the torrent."""
    child.start(await local.seed(SMALL), None)
    async with connect_corrupt_peer(child.torrents[0], LOOPBACK, child.session.port):
        await until(lambda: child.seen(PieceRejected))
    assert not child.seen(TorrentFinished)
    child.dial(local.session)
    assert await child.finished() == SMALL


@pytest.mark.parametrize("hashed_here", [False, True])
async def test_an_altered_file_never_finishes(local: Parts, child: Peer, hashed_here: bool) -> None:
    """Pieces that an earlier process hashed are verified as they are first read, and not sent.

    Those that this process hashed are sent without a recheck, and the receiver detects them.
    """
    (torrent,) = await local.seed(SMALL)
    directory = local.cache.directory(torrent.digest)
    directory.segment(0).write_bytes(SMALL[:100_000] + bytes(16) + SMALL[100_016:])
    local.session.remove(torrent.info_hash)
    local.session.seed(replace(torrent, hashed_here=hashed_here), directory.path)
    child.start([torrent], local.session)
    await (until(lambda: child.seen(PieceRejected)) if hashed_here else asyncio.sleep(2.0))
    assert (bool(child.seen(PieceRejected)), child.seen(TorrentFinished)) == (hashed_here, [])


async def test_a_torrent_can_be_removed_while_it_downloads(local: Parts, child: Peer) -> None:
    """It causes no more events, and can be added again."""
    local.session.limit(upload=200_000, download=0)
    child.start(await local.seed(DATA), local.session)
    await until(lambda: child.seen(TorrentProgressed))
    for torrent in [*child.torrents] * 2:
        child.session.remove(torrent.info_hash)
        assert torrent.info_hash not in child.session
    events, before = child.events, len(child.events)
    local.session.limit(upload=0, download=0)
    child.start(child.torrents, local.session)
    assert (await child.finished(), len(events)) == (DATA, before)


async def test_a_limit_above_32_bits_does_not_overflow(local: Parts, child: Peer) -> None:
    """A host with a link of 40 Gbit/s may be given a limit of 5 GB/s."""
    local.session.limit(upload=2**32 + 1000, download=0)
    await child.download(local)


async def test_a_file_that_cannot_be_written_fails_the_torrent(local: Parts, child: Peer) -> None:
    """The event says that the cause is not a full disk."""
    (torrent,) = await local.seed(SMALL)
    (child.directory / torrent.name).mkdir()
    child.start([torrent], local.session)
    failed, *_ = await until(lambda: child.seen(TorrentFailed))
    assert not isinstance(failed.error, NoSpace)


async def test_a_port_in_use_names_the_flag() -> None:
    """The node does not start on another port silently."""
    with socket.create_server((LOOPBACK, 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(StartError, match=rf"{port}.*--torrent-port"):
            await TorrentSession(session_config(port)).__aenter__()


async def test_the_port_is_free_again_after_the_session() -> None:
    async with TorrentSession(session_config()) as first:
        port = first.port
        assert port > 0
    async with TorrentSession(session_config(port)) as second:
        assert second.port == port


async def test_no_connection_stays_open_after_the_last_transfer(local: Parts, child: Peer) -> None:
    await child.download(local)
    await until(lambda: not child.session.connections.latest(1000), timeout=25)


async def test_a_session_can_stop_while_it_transfers(local: Parts, child: Peer) -> None:
    local.session.limit(upload=200_000, download=0)
    child.start(await local.seed(DATA), local.session)
    await until(lambda: child.seen(TorrentProgressed))
    await asyncio.wait_for(child.session.__aexit__(), 60)


async def test_stopping_does_not_block_the_event_loop(local: Parts, tmp_path: Path) -> None:
    """libtorrent waits a second for a silent tracker. A busy machine may block the loop as long."""
    directories = (tmp_path / str(number) for number in count())

    async def longest_block_s() -> float:
        async with running_peer(next(directories)) as child:
            await child.download(local)
            for torrent in child.torrents:
                child.session.start(torrent.info_hash, url)
            await asyncio.sleep(0.05)
            times, stopping = [monotonic()], asyncio.create_task(child.session.__aexit__())
            while not stopping.done():
                await asyncio.sleep(0.01)
                times.append(monotonic())
        return max(after - before for before, after in pairwise(times))

    with socket.create_server((LOOPBACK, 0)) as silent:
        url = f"http://{LOOPBACK}:{silent.getsockname()[1]}/announce"
        await until_value(longest_block_s, lambda seconds: seconds < 0.9, timeout=60)


async def test_traffic_totals_are_current_when_requested(local: Parts, child: Peer) -> None:
    totals: list[Traffic] = []
    child.session.on_traffic.append(totals.append)
    child.session.watch_traffic(3600)
    await child.download(local)
    await until_value(
        child.session.refresh_traffic,
        lambda _: any(each.received > each.received_payload >= len(DATA) for each in totals),
    )


async def test_the_peers_of_an_announce_reply_are_dialled_at_once(
    local: Parts, child: Peer
) -> None:
    """A download ends well within libtorrent's one-second tick; on a busy machine not each does."""
    for attempt in range(30):
        begun = monotonic()
        await child.download(local, content(200_000, attempt))
        if monotonic() - begun < 0.7:
            return
    pytest.fail("every download has waited for a tick")


async def test_a_node_with_an_external_address_dials_no_loopback_peers(
    local: Parts, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "eagle_node.torrent.session")
    async with running_peer(tmp_path / "elsewhere", own_host="192.0.2.1") as elsewhere:
        elsewhere.start(await local.seed(SMALL), local.session)
        await until(lambda: "received peers: 1" in caplog.text)
        await asyncio.sleep(0.3)
        assert not local.session.connections.latest(1)
        assert not elsewhere.seen(TorrentFinished)
