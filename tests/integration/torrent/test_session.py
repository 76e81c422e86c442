"""Real sessions on loopback."""

from __future__ import annotations

import asyncio
import hashlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from eagle_node.cache.files import blob_directory
from eagle_node.common.errors import NoSpace, StartError
from eagle_node.torrent.bandwidth import ADJUST_INTERVAL_S, BandwidthLimiter, Limits
from eagle_node.torrent.metainfo import (
    SegmentTorrent,
    add_piece_layer,
    parse_torrent,
    torrent_from_root,
)
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import (
    PieceRejected,
    TorrentFailed,
    TorrentFinished,
    TorrentProgressed,
    TorrentSession,
    Traffic,
)
from tests.integration.torrent.corrupt_peer import connect_corrupt_peer
from tests.integration.torrent.rig import (
    LOOPBACK,
    Events,
    Rig,
    directory_for,
    introduce,
    rig,
    swarm_config,
    torrents_of,
)
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, content

DATA = content(3 * MIB + 500)


@pytest.fixture
async def holder(tmp_path: Path) -> AsyncIterator[Rig]:
    async with rig(tmp_path / "holder") as running:
        yield running


@pytest.fixture
async def endpoint() -> AsyncIterator[LocalTracker]:
    async with LocalTracker() as running:
        yield running


@pytest.fixture
async def swarm() -> AsyncIterator[TorrentSession]:
    async with TorrentSession(swarm_config()) as running:
        yield running


def fetch(
    endpoint: LocalTracker,
    swarm: TorrentSession,
    torrents: list[SegmentTorrent],
    root: Path,
    port: int | None,
) -> tuple[Path, Events]:
    """Start downloading torrents by their roots from ``port``; return the directory."""
    events = Events()
    directory = directory_for(root, torrents[0].digest)
    for torrent in torrents:
        told = torrent_from_root(torrent.root, torrent.digest, torrent.segment)
        swarm.prepare(told, directory, observer=events)
        introduce(endpoint, torrent, port)
        swarm.start(torrent.info_hash, [endpoint.url])
    return directory, events


def joined(directory: Path, torrents: list[SegmentTorrent]) -> bytes:
    return b"".join((directory / torrent.name).read_bytes() for torrent in torrents)


async def test_two_sessions_exchange_a_blob(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """When a torrent is reported finished its bytes are in the file."""
    torrents = await torrents_of(holder, DATA)
    directory, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await events.finished(torrent.info_hash for torrent in torrents)
    assert joined(directory, torrents) == DATA


async def test_a_finished_download_is_seeded(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """A third session gets the blob from the second one alone."""
    torrents = await torrents_of(holder, DATA)
    _, events = fetch(endpoint, swarm, torrents, tmp_path / "second", holder.swarm.port)
    await events.finished(torrent.info_hash for torrent in torrents)
    for torrent in torrents:
        holder.swarm.remove(torrent.info_hash)
    async with TorrentSession(swarm_config()) as third:
        directory, events = fetch(endpoint, third, torrents, tmp_path / "third", None)
        for torrent in torrents:
            introduce(endpoint, torrent, swarm.port)
            third.announce(torrent.info_hash)
        await events.finished(torrent.info_hash for torrent in torrents)
        assert joined(directory, torrents) == DATA


async def test_a_finished_upload_has_no_rate(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """Its connections stay open, and libtorrent's averages fall slowly."""
    torrents = await torrents_of(holder, content(20 * MIB))
    _, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await events.finished(torrent.info_hash for torrent in torrents)

    async def quiet() -> bool:
        found = holder.swarm.connections.latest(1000)
        return all(peer.sent_rate == 0 for peers in found.values() for peer in peers)

    await until(quiet, what="the rates to end", timeout=5)
    assert len(holder.swarm.connections.latest(1000)) == len(torrents)


async def test_idle_connections_are_closed(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """The latest stay open, and later peers are still served."""
    torrents = await torrents_of(holder, content(20 * MIB))
    _, events = fetch(endpoint, swarm, torrents, tmp_path / "second", holder.swarm.port)
    await events.finished(torrent.info_hash for torrent in torrents)
    assert len(swarm.connections.latest(1000)) == len(torrents)

    async def closed() -> bool:
        swarm.connections.close_idle(3, lambda info_hash: info_hash == torrents[0].info_hash)
        return len(swarm.connections.latest(1000)) == 3

    await until(closed, what="the idle connections to be closed")
    assert torrents[0].info_hash in swarm.connections.latest(1000)
    async with TorrentSession(swarm_config()) as third:
        directory, events = fetch(endpoint, third, torrents, tmp_path / "third", swarm.port)
        await events.finished(torrent.info_hash for torrent in torrents)
        assert hashlib.sha256(joined(directory, torrents)).hexdigest() in torrents[0].digest


@pytest.mark.parametrize(
    "size",
    [200_000, 256 << 10, (256 << 10) + 5 * (16 << 10) + 7, 3 * MIB + 500, 20 * MIB],
    ids=["odd", "one-segment", "odd-blocks", "some", "many"],
)
async def test_a_download_receives_the_piece_hashes_needed_for_seeding(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path, size: int
) -> None:
    """So nothing has to be hashed again after a restart."""
    torrents = await torrents_of(holder, content(size))
    _, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await events.finished(torrent.info_hash for torrent in torrents)
    for torrent in torrents:
        told = torrent_from_root(torrent.root, torrent.digest, torrent.segment)
        if not (told.layer):
            told = add_piece_layer(told, await swarm.piece_layer(torrent.info_hash))
        assert told == torrent


async def test_a_missing_torrent_has_no_piece_layer(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """This holds for a torrent without data, and for one that is not in the session."""
    first, second, *_ = await torrents_of(holder, DATA)
    fetch(endpoint, swarm, [first], tmp_path, None)
    assert await swarm.piece_layer(first.info_hash) == b""
    assert await swarm.piece_layer(second.info_hash) == b""


async def test_wrong_pieces_never_become_a_finished_torrent(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """The corrupt peer is detected. A good peer then completes the torrent."""
    (torrent,) = await torrents_of(holder, content(200_000))
    directory, events = fetch(endpoint, swarm, [torrent], tmp_path, None)
    async with connect_corrupt_peer(torrent, LOOPBACK, swarm.port):
        await events.until(PieceRejected)
    assert not any(isinstance(event, TorrentFinished) for event in events.seen)
    introduce(endpoint, torrent, holder.swarm.port)
    swarm.announce(torrent.info_hash)
    await events.finished([torrent.info_hash])
    assert joined(directory, [torrent]) == content(200_000)


async def test_a_seed_whose_file_was_altered_gives_no_wrong_bytes(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """Pieces that an earlier process hashed are verified as they are first read, and not sent."""
    (torrent,) = await torrents_of(holder, content(200_000))
    directory = blob_directory(holder.root, torrent.digest)
    await asyncio.to_thread(alter, directory.segment(0))
    holder.swarm.remove(torrent.info_hash)
    kept = parse_torrent(torrent.metainfo, torrent.digest, torrent.segment)
    holder.swarm.seed(kept, directory.path)
    _, events = fetch(endpoint, swarm, [torrent], tmp_path, holder.swarm.port)
    with pytest.raises(TimeoutError):
        await events.until(TorrentFinished, timeout_s=2.0)
    assert not any(isinstance(event, PieceRejected) for event in events.seen)


async def test_a_file_that_this_process_hashed_is_sent_without_a_recheck(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """If the file has changed since, the receiver detects the wrong pieces."""
    (torrent,) = await torrents_of(holder, content(200_000))
    await asyncio.to_thread(alter, blob_directory(holder.root, torrent.digest).segment(0))
    _, events = fetch(endpoint, swarm, [torrent], tmp_path, holder.swarm.port)
    await events.until(PieceRejected)
    assert not any(isinstance(event, TorrentFinished) for event in events.seen)


def alter(path: Path) -> None:
    """Change a byte in the middle of a file without truncating it."""
    with path.open("r+b") as file:
        middle = path.stat().st_size // 2
        file.seek(middle)
        (byte,) = file.read(1)
        file.seek(middle)
        file.write(bytes([byte ^ 1]))


async def test_a_torrent_can_be_removed_while_it_downloads(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """It causes no more events, and can be added again."""
    torrents = await torrents_of(holder, DATA)
    holder.swarm.limit(upload=200_000, download=0)
    directory, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await events.until(TorrentProgressed)
    for torrent in torrents:
        swarm.remove(torrent.info_hash)
        swarm.remove(torrent.info_hash)
        assert torrent.info_hash not in swarm
    heard = len(events.seen)
    holder.swarm.limit(upload=0, download=0)
    directory, again = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await again.finished(torrent.info_hash for torrent in torrents)
    assert joined(directory, torrents) == DATA
    assert len(events.seen) == heard


async def test_a_limit_above_32_bits_does_not_overflow(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """A host with a link of 40 Gbit/s may be given a limit of 5 GB/s."""
    torrents = await torrents_of(holder, DATA)
    holder.swarm.limit(upload=2**32 + 1000, download=0)
    directory, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await events.finished(torrent.info_hash for torrent in torrents)
    assert joined(directory, torrents) == DATA


async def test_a_file_that_cannot_be_written_fails_the_torrent(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    """The event says that the cause is not a full disk."""
    (torrent,) = await torrents_of(holder, content(200_000))
    (directory_for(tmp_path, torrent.digest) / torrent.name).mkdir()
    _, events = fetch(endpoint, swarm, [torrent], tmp_path, holder.swarm.port)
    failed = await events.until(TorrentFailed)
    assert isinstance(failed, TorrentFailed)
    assert not isinstance(failed.error, NoSpace)


async def test_a_port_in_use_names_the_flag() -> None:
    """The node does not start on another port silently."""
    with socket.create_server((LOOPBACK, 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(StartError, match=rf"{port}.*--torrent-port"):
            await TorrentSession(swarm_config(port)).__aenter__()


async def test_the_port_is_free_again_after_the_session() -> None:
    async with TorrentSession(swarm_config()) as first:
        port = first.port
        assert port > 0
    async with TorrentSession(swarm_config(port)) as second:
        assert second.port == port


async def test_no_connection_stays_open_after_the_last_transfer(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    torrents = await torrents_of(holder, DATA)
    _, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await events.finished(torrent.info_hash for torrent in torrents)

    async def closed() -> bool:
        return not swarm.connections.latest(1000)

    await until(closed, what="all connections to be closed", timeout=25)


async def test_a_session_can_stop_while_it_transfers(
    endpoint: LocalTracker, holder: Rig, tmp_path: Path
) -> None:
    """It stops quickly and leaves no thread behind."""
    torrents = await torrents_of(holder, DATA)
    holder.swarm.limit(upload=200_000, download=0)
    async with asyncio.timeout(60), TorrentSession(swarm_config()) as swarm:
        _, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
        await events.until(TorrentProgressed)


@pytest.mark.alone
async def test_stopping_does_not_block_the_event_loop(
    endpoint: LocalTracker, holder: Rig, tmp_path: Path
) -> None:
    """libtorrent sends its ``stopped`` announce to a tracker that does not answer."""
    torrents = await torrents_of(holder, DATA)
    gaps: list[float] = []

    async def measure_gaps() -> None:
        loop = asyncio.get_running_loop()
        while True:
            before = loop.time()
            await asyncio.sleep(0.01)
            gaps.append(loop.time() - before)

    with socket.create_server((LOOPBACK, 0)) as silent:
        tracker = f"http://{LOOPBACK}:{silent.getsockname()[1]}/announce"
        async with TorrentSession(swarm_config()) as swarm:
            _, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
            await events.until(TorrentFinished)
            for torrent in torrents:
                swarm.start(torrent.info_hash, [tracker])
            measuring = asyncio.create_task(measure_gaps())
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.05)
        measuring.cancel()
    assert max(gaps) < 0.9  # it waits for a second


@pytest.mark.alone
@pytest.mark.parametrize("direction", ["upload", "download"])
async def test_limits_apply_to_peers_on_this_host(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path, direction: str
) -> None:
    limit, up = 2 * MIB, direction == "upload"
    limited = holder.swarm if up else swarm
    limits = Limits(upload=limit) if up else Limits(download=limit)
    limiter = BandwidthLimiter(limits, lambda up, down: limited.limit(upload=up, download=down))
    totals: list[int] = []
    limited.on_traffic += [
        limiter.on_traffic,
        lambda traffic: totals.append(traffic.sent if up else traffic.received),
    ]
    limited.watch_traffic(ADJUST_INTERVAL_S)
    limiter.start()
    torrents = await torrents_of(holder, content(14 * MIB))  # each has a connection, from the start
    _, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await events.until(TorrentProgressed)
    await asyncio.sleep(1.0)
    before, started = await moved(limited, totals)
    await asyncio.sleep(4.0)
    after, stopped = await moved(limited, totals)
    rate = (after - before) / (stopped - started)
    assert 0.7 <= rate / limit <= 1.2


async def moved(swarm: TorrentSession, totals: list[int]) -> tuple[int, float]:
    """Bytes on the wire up to now, and the time."""
    await swarm.refresh_traffic()
    return totals[-1], asyncio.get_running_loop().time()


async def test_traffic_totals_are_current_when_requested(
    endpoint: LocalTracker, holder: Rig, swarm: TorrentSession, tmp_path: Path
) -> None:
    told: list[Traffic] = []
    swarm.on_traffic.append(told.append)
    torrents = await torrents_of(holder, DATA)
    _, events = fetch(endpoint, swarm, torrents, tmp_path, holder.swarm.port)
    await events.finished(torrent.info_hash for torrent in torrents)
    await swarm.refresh_traffic()
    assert told[-1].received_payload >= len(DATA)
    assert told[-1].received > told[-1].received_payload
    assert hashlib.sha256(DATA).hexdigest() == torrents[0].digest[7:]
