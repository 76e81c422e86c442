"""libtorrent's sessions on loopback."""

from __future__ import annotations

import asyncio
import hashlib
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from eagle_node.bittorrent.local_tracker import LocalTracker
from eagle_node.bittorrent.metainfo import Metainfo, piece_length_of
from eagle_node.bittorrent.session import Torrent, TorrentSession
from eagle_node.common.errors import StartError
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import NodeId, digest_of
from eagle_node.config.config import Config
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.tracker.messages import PeerAddress
from tests.integration.bittorrent.scripted_seed import scripted_seed
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until, until_value

DATA = random_bytes(2 * MIB)
PIECES = len(DATA) // piece_length_of(len(DATA))


def metainfo_of(data: bytes) -> Metainfo:
    length = piece_length_of(len(data))
    pieces = (hashlib.sha1(data[at : at + length]).digest() for at in range(0, len(data), length))
    return Metainfo(digest_of(data), len(data), b"".join(pieces))


@dataclass
class Peer:
    session: TorrentSession
    tracker: LocalTracker
    traffic: PeerTraffic
    directory: Path

    def seed(self, data: bytes = DATA, *, stored: bytes | None = None) -> Torrent:
        directory = self.directory / digest_of(data)
        directory.mkdir(parents=True)
        (directory / "data").write_bytes(stored or data)
        return self.session.add(metainfo_of(data), directory, is_whole=True)

    def download(self, port: int, data: bytes = DATA) -> Torrent:
        directory = self.directory / digest_of(data)
        torrent = self.session.add(metainfo_of(data), directory, is_whole=False)
        peer = PeerAddress(node_id=NodeId("1" * 32), host="127.0.0.1", port=1, torrent_port=port)
        self.tracker.peers[torrent.info_hash] = [peer]
        torrent.announce([self.tracker.url])
        return torrent


@asynccontextmanager
async def running(
    directory: Path, port: int = 0, own_host: str = "127.0.0.1"
) -> AsyncIterator[Peer]:
    traffic = PeerTraffic(Metrics())
    session = TorrentSession(Config(torrent_port=port), traffic, own_host=own_host)
    async with session, LocalTracker() as tracker:
        yield Peer(session, tracker, traffic, directory)


@pytest.fixture
async def parent(tmp_path: Path) -> AsyncIterator[Peer]:
    async with running(tmp_path / "parent") as peer:
        yield peer


@pytest.fixture
async def child(tmp_path: Path) -> AsyncIterator[Peer]:
    async with running(tmp_path / "child") as peer:
        yield peer


async def test_finished_pieces_can_be_read_and_are_counted(parent: Peer, child: Peer) -> None:
    """A host with a link of 40 Gbit/s may have a limit of 5 GB/s, which has more than 32 bits."""
    parent.traffic.change(upload=(1 << 32) + 1000)
    parent.seed()
    torrent = child.download(parent.session.port)
    await until(lambda: len(torrent.finished_pieces) == PIECES)
    for piece in range(PIECES):
        torrent.read(piece)
    await until(lambda: len(torrent.read_pieces) == PIECES)
    assert b"".join(torrent.read_pieces[piece] for piece in range(PIECES)) == DATA
    received = child.traffic.metrics.peer_download_bytes
    await until_value(child.session.refresh_traffic, lambda _: total(received) >= len(DATA))


async def test_a_wrong_piece_is_noticed_and_never_finished(child: Peer) -> None:
    async with scripted_seed(lambda _, __, length: bytes(length), pieces=PIECES) as corrupt:
        torrent = child.download(corrupt.address.port)
        await until(lambda: torrent.has_wrong_piece)
    assert not torrent.finished_pieces


async def test_an_altered_file_is_neither_sent_nor_written(parent: Peer, child: Peer) -> None:
    altered = bytes(100) + DATA[100:]
    parent.seed(stored=altered)
    torrent = child.download(parent.session.port)
    await until(lambda: torrent.lost)
    assert 0 not in torrent.finished_pieces
    assert not torrent.has_wrong_piece
    assert (parent.directory / digest_of(DATA) / "data").read_bytes() == altered


async def test_a_removed_torrent_writes_no_more(parent: Peer, child: Peer) -> None:
    """libtorrent would write its queued blocks into the file of the next source."""
    parent.traffic.change(upload=2 * MIB)
    parent.seed()
    torrent = child.download(parent.session.port)
    await until(lambda: torrent.finished_pieces)
    child.session.remove(torrent)
    await child.session.wait_removed(torrent)
    file = child.directory / digest_of(DATA) / "data"
    file.write_bytes(b"")
    await child.session.refresh_traffic()
    assert torrent.error
    assert file.read_bytes() == b""


async def test_a_file_that_cannot_be_written_fails_the_torrent(parent: Peer, child: Peer) -> None:
    (child.directory / digest_of(DATA) / "data").mkdir(parents=True)
    parent.seed()
    torrent = child.download(parent.session.port)
    await until(lambda: "directory" in torrent.error)


async def test_a_port_in_use_names_the_flag(tmp_path: Path) -> None:
    """The node does not start on another port silently."""
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(StartError, match="--torrent-port"),
    ):
        await running(tmp_path, taken.getsockname()[1]).__aenter__()


async def test_a_session_stops_while_it_transfers_and_frees_its_port(
    parent: Peer, tmp_path: Path
) -> None:
    parent.traffic.change(upload=200_000)
    parent.seed()
    async with running(tmp_path / "first") as first:
        torrent = first.download(parent.session.port)
        await until(lambda: torrent.finished_pieces)
    async with running(tmp_path / "second", first.session.port):
        pass


async def test_the_peers_of_an_announce_reply_are_dialled_at_once(
    parent: Peer, child: Peer
) -> None:
    """A download ends well within libtorrent's one-second tick; on a busy machine not each does."""
    for attempt in range(30):
        data = bytes([attempt]) * 1000
        parent.seed(data)
        begun = monotonic()
        torrent = child.download(parent.session.port, data)
        await asyncio.wait_for(torrent.changed.wait(0, None), 30)
        if torrent.finished_pieces and monotonic() - begun < 0.3:
            return
    pytest.fail("every download has waited for a tick")


async def test_a_node_with_an_external_address_dials_no_loopback_peers(
    parent: Peer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "eagle_node.bittorrent.session")
    parent.seed()
    async with running(tmp_path / "elsewhere", own_host="192.0.2.1") as elsewhere:
        torrent = elsewhere.download(parent.session.port)
        await until(lambda: "received peers: 1" in caplog.text)
        assert not torrent.is_connected("127.0.0.1", parent.session.port)
        assert not torrent.finished_pieces
