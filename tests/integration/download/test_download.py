"""Downloads with real files and a real session; sources are scripted."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.cache.partial_blob import RangeWriter
from eagle_node.cache.reader import ExternalBlob, FileIdentity, OriginCheck
from eagle_node.common.errors import DigestMismatch, NoSpace, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Origin, digest_of
from eagle_node.download.download import Download
from eagle_node.torrent.metainfo import INLINE_LIMIT, pack_torrents
from tests.integration.download.builders import Parts, Script, parts, refusal, serving
from tests.unit.cache.builders import MIB, bytes_on_disk, content, ingest, read_back, reader_of

SIZE = 4 * MIB + 9
DATA = content(SIZE)
DIGEST = digest_of(DATA)
SEGMENTS = layout_of(SIZE).segments
COUNT = len(SEGMENTS)


async def leave_the_first_segment(local: Parts) -> None:
    with pytest.raises(Unavailable, match="broken off"):
        await local.finish(DATA, Script(DATA, Unavailable("broken off")))


def offers_nothing(local: Parts) -> bool:
    return (len(local.session), local.downloads.seeding.seeded()) == (0, {})


async def test_concurrent_clients_share_one_download(local: Parts) -> None:
    """Each gets the whole blob, which is then cached and seeded."""
    source = Script(DATA)
    bodies = await asyncio.gather(*(local.fetch(DATA, source) for _ in range(30)))
    assert (set(bodies), source.calls) == ({DATA}, 1)
    assert DIGEST in local.cache
    assert len(local.downloads.seeding.seeded()[DIGEST]) == len(local.session) == COUNT
    assert not local.downloads.running()


async def test_a_cached_blob_needs_no_download(local: Parts) -> None:
    """A caller that missed the cache before the commit has to look again."""
    await ingest(local.cache, DATA)
    source = Script(DATA)
    assert await local.downloads.start(DIGEST, source, whole=True) is None
    assert source.calls == 0


async def test_a_source_error_reaches_all_clients_and_is_not_cached(local: Parts) -> None:
    broken = Script(b"", Unavailable("the origin is down"), before="begin")
    downloads = [await local.start(DATA, broken) for _ in range(5)]
    waiting = [asyncio.create_task(download.wait_opened()) for download in downloads]
    await asyncio.sleep(0)
    broken.proceed()
    results = await asyncio.gather(*waiting, return_exceptions=True)
    assert {str(error) for error in results} == {"the origin is down"}
    assert await local.fetch(DATA) == DATA


async def test_a_failed_download_keeps_its_complete_segments(local: Parts) -> None:
    """The next download fetches only the rest. Until then nothing is seeded."""
    download = await local.start(DATA, Script(DATA, Unavailable("broken off")))
    with pytest.raises(Unavailable, match="broken off"):
        await local.read_whole(download)
    await asyncio.wait([download.finished])
    assert len(local.session) == 0
    assert local.cache.resumable(DIGEST) == SIZE
    source = Script(DATA)
    assert await local.fetch(DATA, source) == DATA
    assert source.written == list(range(1, COUNT))
    assert len(local.session) == COUNT


async def test_an_unexpected_exception_fails_all_clients_and_the_next_download_works(
    local: Parts, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(Unavailable, match="cancelled"):
        await local.fetch(DATA, Script(DATA, ZeroDivisionError("a bug")))
    assert await local.fetch(DATA) == DATA
    assert "a bug" in caplog.text


async def test_wrong_content_withdraws_the_torrents(local: Parts) -> None:
    """The cache keeps nothing either."""
    download = await local.start(DATA, Script(content(SIZE, 1)))
    with pytest.raises(DigestMismatch):
        await local.read_whole(download)
    with pytest.raises(DigestMismatch):
        await download.wait_finished()
    assert offers_nothing(local)
    assert (len(local.cache), local.cache.resumable(DIGEST)) == (0, None)
    assert bytes_on_disk(local.root) == 0
    assert total(local.metrics.digest_mismatches) == 1


@pytest.mark.parametrize("size", [0, 1, INLINE_LIMIT - 1, INLINE_LIMIT, INLINE_LIMIT + 1])
async def test_only_blobs_beyond_the_inline_limit_have_torrents(local: Parts, size: int) -> None:
    """Smaller blobs, including empty ones, are sent in the seeder's reply."""
    await local.finish(data := content(size))
    assert await read_back(local.cache, digest_of(data)) == data
    assert len(await local.downloads.seeding.torrents_of(digest_of(data))) == (size > INLINE_LIMIT)
    assert len(local.session) == (size > INLINE_LIMIT)


async def test_a_range_downloads_only_its_own_segments(tmp_path: Path) -> None:
    """A download without readers is suspended, and one with a reader is not. A range resumes it."""
    source, again, start, stop = Script(DATA), Script(DATA), SEGMENTS[1].start, SEGMENTS[1].stop
    async with parts(tmp_path, linger_s=0.05) as local:
        download = await local.open(DATA, source, whole=False)
        assert await local.read(DIGEST, start, start + 5) == DATA[start : start + 5]
        await download.wait_finished()
        assert (source.written, len(local.cache.partial_blobs())) == ([1], 0)
        download = await local.open(DATA, again, whole=False)
        with closing(reader_of(local.cache, DIGEST)) as reader:
            assert await reader.read(ByteRange(0, stop)) == DATA[:stop]
            await asyncio.sleep(0.2)
            assert (again.written, download.closing) == ([0], False)
            await local.finish(DATA, again)
        assert await read_back(local.cache, DIGEST) == DATA


async def test_a_request_during_the_suspension_starts_the_next_download(tmp_path: Path) -> None:
    """However the suspension and the new request interleave, each client gets its bytes."""

    async def client(number: int) -> bytes:
        await asyncio.sleep(0.002 * number)
        start = number % 4 * MIB
        while True:
            await local.open(DATA, Script(DATA), whole=False)
            if (reader := local.cache.open(DIGEST)) is not None:
                with closing(reader):
                    return await reader.read(ByteRange(start, start + 9))

    async with parts(tmp_path, linger_s=0.05) as local:
        bodies = await asyncio.gather(*(client(number) for number in range(60)))
    assert bodies == [DATA[n % 4 * MIB : n % 4 * MIB + 9] for n in range(60)]


async def test_a_cancelled_begin_can_be_repeated(local: Parts) -> None:
    """A seeder that is replaced while the size is being recorded leaves no trace."""

    async def impatient(download: Download) -> None:
        for iterations in range(12):
            starting = asyncio.create_task(download.begin(SIZE))
            for _ in range(iterations):
                await asyncio.sleep(0)
            starting.cancel()
            await asyncio.wait([starting])
        await Script(DATA)(download)

    await leave_the_first_segment(local)
    assert await local.fetch(DATA, impatient) == DATA


async def test_an_unreadable_stored_segment_is_downloaded_again(
    local: Parts, caplog: pytest.LogCaptureFixture
) -> None:
    """This is noticed after the download opens: readers do not wait for the hashing."""
    source = Script(DATA)

    async def losing_a_segment(download: Download) -> None:
        partial_blob = await download.begin(SIZE)
        assert partial_blob.have == {0}
        assert not download.seeded
        partial_blob.directory.segment(0).unlink()
        await source(download)

    await leave_the_first_segment(local)
    await local.finish(DATA, losing_a_segment)
    assert await read_back(local.cache, DIGEST) == DATA
    assert sorted(source.written) == list(range(COUNT))
    assert len(local.session) == COUNT
    assert "fetched again in part" in caplog.text


async def test_a_segment_made_of_ranges_completes_after_its_last_reader_leaves(
    local: Parts,
) -> None:
    """The task that wrote the last range may be cancelled at any moment."""
    run = ByteRange(SEGMENTS[0].start, SEGMENTS[0].stop)

    async def in_parts(download: Download) -> None:
        partial_blob = await download.begin(SIZE)
        with RangeWriter(download.partial_blob, run) as writer:
            await writer.write(DATA[run.start : run.stop])
        reporting = asyncio.create_task(download.range_written(run))
        await asyncio.sleep(0)
        reporting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reporting
        assert (partial_blob.have, partial_blob.writing) == ({0}, set())
        await source(download)

    source = Script(DATA)
    assert await local.fetch(DATA, in_parts) == DATA
    assert source.written == list(range(1, COUNT))


async def test_a_denied_source_is_replaced_by_that_of_another_reader(local: Parts) -> None:
    """An expired token does not fail the download if another reader has a valid one."""
    first, second = Script(DATA, refusal(), before="write"), Script(DATA)
    download = await local.open(DATA, first, credentials="old")
    third = Script(DATA, refusal())
    for token, source in (("older", third), ("old", Script(DATA)), ("new", second)):
        assert await local.start(DATA, source, credentials=token) is download
    first.proceed()
    assert await local.read_whole(download) == DATA
    assert (first.calls, second.calls, third.calls) == (1, 1, 0)
    assert sorted([*first.written, *second.written]) == list(range(COUNT))


async def test_two_sources_have_to_agree_on_the_size(local: Parts) -> None:
    """One of them is wrong; the blob is not begun twice."""

    async def divided(download: Download) -> None:
        await download.begin(SIZE)
        await download.begin(SIZE + 1)

    with pytest.raises(Unavailable, match="disagree on the size"):
        await local.finish(DATA, divided)


async def test_lack_of_space_is_detected_before_the_first_byte(local: Parts) -> None:
    """Every source fails at once. Ranges may still fit."""

    async def retrying(download: Download) -> None:
        for _ in range(3):
            with pytest.raises(NoSpace):
                await download.begin(SIZE)
        await download.begin(SIZE)

    local.cache.resize(2 * MIB)
    download = await local.start(DATA, retrying)
    for wait in (download.wait_opened, download.wait_finished):
        with pytest.raises(NoSpace, match="--cache-size"):
            await wait()
    await local.open(DATA, Script(DATA), whole=False)
    assert await local.read(DIGEST, MIB, MIB + 5) == DATA[MIB : MIB + 5]


async def test_an_evicted_blob_is_not_offered_any_more(local: Parts) -> None:
    """Its torrents, including the whole-blob torrent, are removed before its files."""
    local.cache.resize(5 * MIB)
    await local.fetch(DATA)
    await local.downloads.seeding.whole_torrent(DIGEST, [])
    assert len(local.session) == COUNT + 1
    await ingest(local.cache, content(MIB, 3))
    assert offers_nothing(local)
    with pytest.raises(Unavailable, match="not in the cache"):
        await local.downloads.seeding.torrents_of(DIGEST)


async def drop_own_copy(local: Parts, directory: Path) -> None:
    """Delete the cache's copy of a blob that is also in an external store."""
    path = directory / "external"
    path.write_bytes(DATA)
    identity = FileIdentity.of(path.stat())
    local.cache.add_external(ExternalBlob(digest=DIGEST, path=path, identity=identity))
    assert await local.cache.drop(DIGEST, is_duplicate=True)


@pytest.mark.parametrize("which", ["segments", "whole"])
async def test_a_copy_that_is_dropped_while_its_torrents_are_made_is_not_offered(
    local: Parts, tmp_path: Path, which: str
) -> None:
    """The external store still has the blob, but the torrents' files are gone."""
    seeding = local.downloads.seeding
    await ingest(local.cache, DATA)
    one = ThreadPoolExecutor(1)
    asyncio.get_running_loop().set_default_executor(one)
    making: asyncio.Task[object] = asyncio.create_task(
        seeding.torrents_of(DIGEST) if which == "segments" else seeding.whole_torrent(DIGEST, [])
    )
    await asyncio.sleep(0)
    # Thread jobs run in order: the torrents are made, but the caller has not resumed.
    one.submit(int).result()
    await drop_own_copy(local, tmp_path)
    with pytest.raises(Unavailable):
        await making
    assert offers_nothing(local)


async def test_a_copy_that_is_dropped_as_it_is_committed_is_not_offered(
    local: Parts, tmp_path: Path
) -> None:
    download = await local.start(DATA, Script(DATA))
    while not local.cache.has_own_copy(DIGEST):
        await asyncio.wait([download.finished], timeout=0)
    await drop_own_copy(local, tmp_path)
    await download.wait_finished()
    assert offers_nothing(local)


async def test_the_torrent_limit_is_enforced(tmp_path: Path) -> None:
    """The least recently used blobs are not offered until they are requested again."""
    blobs = [content(2 * MIB, seed) for seed in range(4)]
    each = len(layout_of(2 * MIB).segments)
    max_torrents = 2 * each + 1
    async with parts(tmp_path, max_torrents=max_torrents) as local:
        for blob in blobs:
            await local.finish(blob)
            assert len(local.session) <= max_torrents
        assert local.downloads.seeding.seeded().keys() == {digest_of(blob) for blob in blobs[2:]}
        await local.downloads.seeding.torrents_of(digest_of(blobs[0]))
        assert len(local.session) <= max_torrents
        assert digest_of(blobs[0]) in local.downloads.seeding.seeded()
    async with parts(tmp_path, max_torrents=max_torrents) as local:
        await local.downloads.seeding.seed_cache()
        assert len(local.session) == 2 * each
        assert len(local.downloads.seeding.seeded()) == 2


async def test_a_restart_seeds_what_the_cache_holds(tmp_path: Path) -> None:
    """It uses the stored piece hashes, or hashes again if they are damaged."""
    async with parts(tmp_path) as local:
        await local.fetch(DATA)
        before = local.downloads.seeding.seeded()[DIGEST]
        path = local.cache.directory(DIGEST).torrents
    for damage in (None, b"", b"garbage", pack_torrents(before[:2]), pack_torrents(before)[::-1]):
        if damage is not None:
            await asyncio.to_thread(path.write_bytes, damage)
        async with parts(tmp_path) as local:
            await local.downloads.seeding.seed_cache()
            assert local.downloads.seeding.seeded() == {DIGEST: before}
            assert local.downloads.seeding.offered(DIGEST)[0].hashed_here == (damage is not None)
            assert await asyncio.to_thread(path.read_bytes) == pack_torrents(before)
            assert len(local.session) == COUNT


@pytest.mark.parametrize("iterations", [0, 2, 8, 32])
async def test_a_blob_that_a_client_has_read_survives_a_stop(
    tmp_path: Path, iterations: int
) -> None:
    """Its origin is recorded too, so that it can be served while the registry is down."""
    origins = [Origin("registry.test")]
    async with parts(tmp_path) as local:
        await local.open(DATA, Script(DATA), origins=origins)
        await local.read(DIGEST, SIZE - 1, SIZE)
        for _ in range(iterations):
            await asyncio.sleep(0)
    async with parts(tmp_path) as local:
        assert local.cache.has_own_copy(DIGEST)
        assert local.cache.came_from(DIGEST, origins)


async def test_an_origin_whose_check_has_matched_survives_a_stop(tmp_path: Path) -> None:
    async def compare(check: OriginCheck) -> None:
        check.reached(SIZE)
        await asyncio.Event().wait()

    async with parts(tmp_path) as local:
        await local.finish(DATA)
        await local.cache.check_origin(DIGEST, Origin("other.test"), compare).wait_beyond(SIZE - 1)
    async with parts(tmp_path) as local:
        assert local.cache.came_from(DIGEST, [Origin("other.test")])


async def test_a_whole_torrent_is_announced_to_a_new_tracker(local: Parts) -> None:
    asked: set[str] = set()

    async def announce(request: web.Request) -> web.Response:
        asked.add(request.match_info["tracker"])
        return web.Response(body=b"d8:intervali60e5:peers0:e")

    app = web.Application()
    app.router.add_get("/announce/{tracker}", announce)
    await local.finish(DATA)
    async with serving(app) as at:
        for name in ("first", "second"):
            url = f"http://{at.host}:{at.http_port}/announce/{name}"
            await local.downloads.seeding.whole_torrent(DIGEST, [url])
            assert name in asked


async def test_stopping_wakes_all_clients_and_keeps_complete_segments(tmp_path: Path) -> None:
    async with parts(tmp_path) as local:
        source = Script(DATA)
        download = await local.start(DATA, source)
        partial_blob = await download.wait_opened()
        while not partial_blob.have:
            await partial_blob.wait_changed()
        source.may_write.clear()
        reading = asyncio.create_task(local.read_whole(download))
        await asyncio.sleep(0)
        waiting = asyncio.create_task(download.wait_finished())
        await local.downloads.__aexit__()
        for task in (reading, waiting):
            with pytest.raises(Unavailable, match="cancelled"):
                await task
    async with parts(tmp_path) as local:
        assert local.cache.resumable(DIGEST) == SIZE
