"""Blobs that are larger than the space that they get."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cache.blob_file import BlobFile, WrongPiece
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.hashes import PieceHashes, slots_of
from eagle_node.cache.pieces import FRESH_S, Pieces
from eagle_node.cache.window import Reading, Window
from eagle_node.common.errors import DigestMismatch, NoSpace
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic
from tests.support.waiting import until
from tests.unit.cache.builders import (
    MIB,
    content,
    creating,
    feeding,
    fill,
    ingest,
    make_cache,
    open_files,
    opened,
    read_now,
    read_on,
)

DATA = content(12 * MIB + 5)
LIMIT = 4 * MIB
WINDOW = LIMIT // 2
PATIENCE_S = 20


@pytest.fixture
async def file(cache: BlobCache) -> AsyncIterator[BlobFile]:
    """A blob of three times the cache."""
    cache.space.resize(LIMIT)
    async with creating(cache, DATA) as file:
        yield file


async def read(file: BlobFile, wanted: ByteRange | None = None) -> bytes:
    """All that a client gets, in a thread."""
    return await file.run(read_now, file, wanted, PATIENCE_S)


async def test_a_blob_of_three_times_the_cache_arrives_verified_and_is_fetched_once(
    cache: BlobCache, root: Path, metrics: Metrics, file: BlobFile
) -> None:
    kept = await ingest(cache, content(MIB))
    async with feeding(file, DATA):
        assert await read(file) == DATA
    await cache.commit(file)
    assert file.is_verified
    assert file.received == len(DATA)
    assert list(cache.blobs()) == [kept]
    assert max(each.stat().st_blocks * 512 for each in open_files(root)) <= WINDOW + (64 << 10)
    assert total(metrics.cache_damaged_pieces) == 0


async def test_wrong_bytes_in_a_window_never_end_cleanly(file: BlobFile) -> None:
    with file.window.cursor(Reading.CLIENT, file.range, is_whole=True) as cursor:
        with pytest.raises(DigestMismatch):
            async with feeding(file, b"x" + DATA[1:]):
                await file.run(read_on, file, cursor, PATIENCE_S)
        assert cursor.offset < file.size


async def test_readers_at_several_places_all_get_their_bytes(file: BlobFile) -> None:
    """One of them begins when the others have finished."""
    footer = ByteRange(file.size - 100_000, file.size)
    async with feeding(file, DATA):
        found = await asyncio.gather(read(file), read(file), read(file, footer))
        assert list(found) == [DATA, DATA, DATA[footer.start :]]
        assert await read(file) == DATA


async def test_readers_that_stall_hold_up_no_other(file: BlobFile) -> None:
    with ExitStack() as stalled:
        for start in range(4 * MIB, 7 * MIB, WINDOW // 8):
            stalled.enter_context(file.window.cursor(Reading.CLIENT, ByteRange(start, file.size)))
        async with feeding(file, DATA):
            await until(lambda: not file.window.needed(file.range), what="their bytes")
            assert await read(file, ByteRange(0, MIB)) == DATA[:MIB]


async def test_bytes_that_a_whole_reader_has_skipped_are_fetched_for_the_digest(
    file: BlobFile,
) -> None:
    """It has got them from another file, before this one became a window."""
    with file.window.cursor(Reading.CLIENT, ByteRange(6 * MIB, file.size), is_whole=True) as cursor:
        async with feeding(file, DATA):
            assert await file.run(read_on, file, cursor, PATIENCE_S) == DATA[6 * MIB :]


async def test_a_later_reader_gets_no_other_bytes_than_the_digest_has_seen(file: BlobFile) -> None:
    async with feeding(file, DATA):
        await read(file, ByteRange(0, 3 * WINDOW))
    with file.window.cursor(Reading.CLIENT, file.range, is_whole=True), pytest.raises(WrongPiece):
        await fill(file, b"x" + DATA[1:])


async def test_a_window_waits_once_for_an_upload_that_stalls(root: Path) -> None:
    wait_s = 0.5
    cache = make_cache(root, limit=LIMIT, peer_wait_s=wait_s)
    began = monotonic()
    async with cache, creating(cache, DATA) as file, feeding(file, DATA):
        with file.window.cursor(Reading.UPLOAD, ByteRange(0, MIB)):
            assert await read(file) == DATA
    assert wait_s <= monotonic() - began < 12 * wait_s


async def test_a_window_waits_for_a_child_that_has_no_request_open(root: Path) -> None:
    """The time for which a new window keeps its first bytes is not taken from that wait."""
    wait_s = 0.5
    cache = make_cache(root, limit=LIMIT, peer_wait_s=wait_s)
    began = monotonic()
    async with cache, creating(cache, DATA) as file, feeding(file, DATA):
        file.window.note_child("child", MIB)
        assert await read(file) == DATA
    assert monotonic() - began >= 2 * wait_s


async def test_pieces_far_ahead_of_an_upload_make_room_for_those_that_it_waits_for(
    root: Path,
) -> None:
    """Earlier ranges have filled the window. No peer lags, so nobody is waited for."""
    cache = make_cache(root, limit=LIMIT, peer_wait_s=10 * PATIENCE_S)
    async with cache, creating(cache, DATA) as file, feeding(file, DATA):
        await read(file, ByteRange(0, MIB // 4))
        await read(file, ByteRange(10 * MIB, 10 * MIB + WINDOW - MIB // 4))
        file.window.note_child("child", 0)
        assert await read(file, ByteRange(0, MIB)) == DATA[:MIB]


async def test_a_source_may_claim_the_last_space_while_another_makes_room(root: Path) -> None:
    cache = make_cache(root, limit=LIMIT, peer_wait_s=0.0)
    async with cache, creating(cache, DATA) as file:
        last = ByteRange(WINDOW - file.layout.piece_size, WINDOW)
        async with feeding(file, DATA):
            await read(file, ByteRange(0, last.start))
        with file.window.cursor(Reading.CLIENT, ByteRange(last.start, file.size)):
            making_room = asyncio.create_task(file.claim(ByteRange(WINDOW, file.size)))
            await asyncio.sleep(0)  # it runs until it waits for the disk
            for writer in (file.claim_now(last), await making_room):
                assert writer is not None
                writer.close()


async def test_uploads_advance_the_window_of_a_seeder_without_clients(file: BlobFile) -> None:
    with (
        file.window.cursor(Reading.FETCH, file.range, is_whole=True),
        file.window.cursor(Reading.UPLOAD, file.range) as upload,
    ):
        async with feeding(file, DATA):
            assert await file.run(read_on, file, upload, PATIENCE_S) == DATA
    assert file.received == len(DATA)


async def test_a_window_skips_what_a_peer_that_asks_again_has_already(file: BlobFile) -> None:
    """The peer has lost two runs of an earlier pass, and requests nothing in between."""

    async def upload(wanted: ByteRange) -> bytes:
        with file.window.cursor(Reading.UPLOAD, wanted) as cursor:
            return await file.run(read_on, file, cursor, PATIENCE_S)

    earlier = ByteRange(0, 10 * MIB)
    async with feeding(file, DATA):
        with file.window.cursor(Reading.FETCH, earlier):
            await upload(earlier)
        with file.window.cursor(Reading.FETCH, earlier):
            for lost in (ByteRange(0, MIB), ByteRange(5 * MIB, 6 * MIB)):
                assert len(await upload(lost)) == lost.length


async def test_a_window_skips_to_a_waiting_upload_once_the_one_before_it_has_ended(
    file: BlobFile,
) -> None:
    earlier = ByteRange(0, 10 * MIB)
    async with feeding(file, DATA):
        await read(file, earlier)
        with file.window.cursor(Reading.FETCH, earlier):
            with file.window.cursor(Reading.UPLOAD, ByteRange(0, MIB)):
                waiting = file.window.cursor(Reading.UPLOAD, ByteRange(5 * MIB, 6 * MIB))
            with waiting:
                assert await file.run(read_on, file, waiting, PATIENCE_S) == DATA[5 * MIB : 6 * MIB]


async def test_a_blob_becomes_a_window_when_blobs_in_use_leave_no_room(cache: BlobCache) -> None:
    cache.space.resize(13 * MIB)
    async with opened(cache, await ingest(cache, content(8 * MIB))), creating(cache, DATA) as file:
        assert cache.is_kept(file)
        async with feeding(file, DATA):
            assert await read(file) == DATA
        assert file.window.is_sliding
        assert cache.used <= cache.limit
        await cache.commit(file)
    assert not cache.has_any(file.digest)


async def test_a_seeders_blob_that_becomes_a_window_follows_the_uploads_so_far(
    cache: BlobCache,
) -> None:
    cache.space.resize(13 * MIB)
    async with opened(cache, await ingest(cache, content(8 * MIB))), creating(cache, DATA) as file:
        with (
            file.window.cursor(Reading.FETCH, file.range, is_whole=True),
            file.window.cursor(Reading.UPLOAD, file.range) as upload,
        ):
            await fill(file, DATA, ByteRange(0, 4 * MIB))
            start = await file.run(read_on, file, upload)
            assert (len(start), file.window.is_sliding) == (4 * MIB, False)
            async with feeding(file, DATA):
                assert start + await file.run(read_on, file, upload, PATIENCE_S) == DATA


async def test_a_download_that_fills_the_cache_leaves_a_window_to_the_next(
    cache: BlobCache, root: Path
) -> None:
    """Both arrive, and neither needs memory."""
    cache.space.resize(13 * MIB)
    other = content(6 * MIB, 1)
    async with creating(cache, DATA) as first:
        with first.window.cursor(Reading.CLIENT, first.range, is_whole=True) as cursor:
            await fill(first, DATA, ByteRange(0, 12 * MIB))
            start = await first.run(read_on, first, cursor)
            async with creating(cache, other) as second, feeding(second, other):
                assert first.window.is_sliding
                assert len(open_files(root)) == 4
                assert await read(second) == other
                assert cache.used <= cache.limit
            async with feeding(first, DATA):
                assert start + await first.run(read_on, first, cursor, PATIENCE_S) == DATA


async def test_untrusted_bytes_get_no_window(cache: BlobCache) -> None:
    """No client may read them before the digest, so the window would never move."""
    async with creating(cache, DATA) as file:
        file.pieces.distrust()
        cache.space.resize(LIMIT)
        with pytest.raises(NoSpace, match="--cache-size"):
            await fill(file, DATA)


async def test_without_room_on_disk_a_blob_passes_through_a_window_in_memory(
    cache: BlobCache,
) -> None:
    data = content(20 * MIB)
    cache.space.resize(1)
    async with creating(cache, data) as file, feeding(file, data):
        assert await read(file) == data
        assert cache.used == 0
        assert max(each.stat().st_blocks * 512 for each in open_files("/memfd:blob")) <= 16 * MIB
    await until(lambda: not open_files("/memfd:blob"), what="the memory to be freed")


def window_with(size: int, here: int, *, allotted: int) -> tuple[Pieces, Window]:
    """The state of a blob whose first bytes were written, and digested, at the time 0."""
    layout = layout_of(size)
    pieces = Pieces(layout, PieceHashes(layout), is_verified=False)
    run = ByteRange(0, here)
    pieces.add(run, bytes(slots_of(run, layout.piece_size).stop), 0.0)
    pieces.note_digested(here)
    return pieces, Window(pieces, allotted=allotted, max_bytes=size, on_change=lambda: None)


def test_only_fresh_pieces_of_a_whole_blob_go_by_sendfile_and_never_its_last_byte() -> None:
    _, window = window_with(MIB, MIB, allotted=MIB)
    whole = window.cursor(Reading.CLIENT, ByteRange(0, MIB), is_whole=True)
    assert window.take_fresh(whole, FRESH_S) == ByteRange(0, MIB - 1)
    assert not window.take_fresh(window.cursor(Reading.CLIENT, ByteRange(0, MIB)), FRESH_S).length
    assert not window.take_fresh(whole, 2 * FRESH_S).length


def test_a_file_that_may_become_a_small_window_sends_nothing_by_sendfile() -> None:
    _, window = window_with(64 * MIB, 4 * MIB, allotted=8 * MIB)
    whole = window.cursor(Reading.CLIENT, ByteRange(0, 64 * MIB), is_whole=True)
    assert not window.take_fresh(whole, 0.0).length


@given(st.integers(0, 30 * MIB), st.integers(1, 8 * MIB))
def test_no_hole_ends_within_a_folio_that_a_socket_may_refer_to(offset: int, count: int) -> None:
    """The kernel would fill that part of it with zeros, and the client would get them."""
    pieces, window = window_with(64 * MIB, 32 * MIB, allotted=32 * MIB)
    cursor = window.cursor(Reading.CLIENT, ByteRange(offset, 64 * MIB), is_whole=True)
    fresh = window.take_fresh(cursor, 0.0)
    assert window.shrink(32 * MIB)
    while run := window.claim_to_punch(count, waits_for_uploads=False):
        pieces.unclaim(run)
        assert all(end % (2 * MIB) == 0 for end in (run.start, run.stop) if end < fresh.stop)
    assert not pieces.missing(fresh)
    assert window.shortfall() <= 0
    window.check()


def test_a_window_tells_its_sources_of_each_step_and_not_of_each_read() -> None:
    pieces, _ = window_with(1024 * MIB, 128 * MIB, allotted=256 * MIB)
    changes: list[None] = []
    window = Window(
        pieces, allotted=256 * MIB, max_bytes=256 * MIB, on_change=lambda: changes.append(None)
    )
    cursor = window.cursor(Reading.CLIENT, ByteRange(0, 1024 * MIB), is_whole=True)
    changes.clear()
    for _read in range(20):
        window.advance(cursor, MIB)
    assert len(changes) == 2
    assert window.needed(cursor.unread) == [ByteRange(128 * MIB, 144 * MIB)]


async def test_the_write_that_closes_the_last_gap_finishes_the_digest(cache: BlobCache) -> None:
    """The download does not: it goes on for as long as a client that has stopped lacks bytes."""
    cache.space.resize(11 * MIB)
    async with creating(cache, DATA) as file:
        gap = file.layout.aligned(ByteRange(10 * MIB, 10 * MIB + 1))
        async with feeding(file, DATA):
            await read(file, ByteRange(0, gap.start))
            await read(file, ByteRange(gap.stop, file.size))
        with file.window.cursor(Reading.CLIENT, gap):
            await fill(file, DATA, gap)
        assert file.is_verified


def test_a_piece_that_was_uploaded_with_damage_is_fetched_for_the_next_call() -> None:
    pieces, window = window_with(64 * MIB, 2 * MIB, allotted=4 * MIB)
    window.limit(4 * MIB)
    with window.cursor(Reading.UPLOAD, ByteRange(0, 2 * MIB)) as upload:
        window.advance(upload, 2 * MIB)
    damaged = pieces.layout.aligned(ByteRange(MIB, MIB + 1))
    pieces.drop([damaged])
    with window.cursor(Reading.FETCH, ByteRange(0, 64 * MIB)):
        assert window.needed(damaged) == [damaged]


def test_a_late_reader_catches_up_with_the_whole_blob_unless_it_is_slow() -> None:
    pieces, window = window_with(64 * MIB, 32 * MIB, allotted=8 * MIB)
    window.limit(8 * MIB)
    pieces.drop([ByteRange(4 * MIB, 32 * MIB)])
    window.cursor(Reading.CLIENT, ByteRange(32 * MIB, 64 * MIB), is_whole=True)
    with window.cursor(Reading.CLIENT, ByteRange(4 * MIB, 64 * MIB), is_whole=True):
        window.mark_slow_cursors()
        assert window.wanted_of_whole() == [ByteRange(4 * MIB, 64 * MIB)]
        assert window.wanted_ranges() == []
    with window.cursor(Reading.CLIENT, ByteRange(0, 64 * MIB), is_whole=True):
        window.mark_slow_cursors()
        assert window.wanted_of_whole() == [ByteRange(32 * MIB, 64 * MIB)]
        assert window.wanted_ranges() == [ByteRange(4 * MIB, 32 * MIB)]


def test_an_awaited_range_comes_before_those_that_a_client_reads_later() -> None:
    """Otherwise one request for hundreds of ranges would hold up all other readers."""
    _, window = window_with(64 * MIB, 0, allotted=64 * MIB)
    later, awaited = ByteRange(0, MIB), ByteRange(8 * MIB, 9 * MIB)
    window.cursor(Reading.PREFETCH, later)
    window.cursor(Reading.CLIENT, awaited)
    assert window.wanted_ranges() == [awaited, later]


async def test_further_calls_for_a_whole_blob_wake_nobody(cache: BlobCache) -> None:
    """In a wave, each of a thousand calls would wake all others."""
    async with creating(cache, DATA) as file:
        file.window.want_all(False)
        before = file.changed.version
        with file.window.cursor(Reading.FETCH, file.range, is_whole=True):
            after_first = file.changed.version
            with file.window.cursor(Reading.FETCH, file.range, is_whole=True):
                pass
            assert before < after_first == file.changed.version
            with file.window.cursor(Reading.FETCH, ByteRange(MIB, 2 * MIB)):
                assert file.changed.version > after_first


@pytest.mark.parametrize("is_whole", [True, False])
def test_calls_for_the_same_bytes_are_one_reader_until_the_last_has_ended(is_whole: bool) -> None:
    """That holds for a late call too, as long as the window has its first bytes."""
    _, window = window_with(64 * MIB, 2 * MIB, allotted=8 * MIB)
    window.limit(8 * MIB)
    wanted = ByteRange(0, 64 * MIB)
    with window.cursor(Reading.FETCH, wanted, is_whole=is_whole) as first:
        with window.cursor(Reading.UPLOAD, wanted) as upload:
            window.advance(upload, MIB)
        late = window.cursor(Reading.FETCH, wanted, is_whole=is_whole)
        with window.cursor(Reading.FETCH, wanted, is_whole=is_whole, wants_roots=True) as other:
            assert first is late is not other
    with late:
        assert window.wanted() == [ByteRange(2 * MIB, 64 * MIB)]
    assert window.is_idle


def test_a_caller_that_skips_ahead_takes_no_bytes_from_those_with_the_same_call() -> None:
    pieces, window = window_with(64 * MIB, 48 * MIB, allotted=8 * MIB)
    window.limit(8 * MIB)
    whole = ByteRange(0, 64 * MIB)
    pieces.drop([whole])
    with (
        window.cursor(Reading.FETCH, whole),
        window.cursor(Reading.FETCH, whole),
        window.cursor(Reading.UPLOAD, ByteRange(32 * MIB, 64 * MIB)),
    ):
        assert [each.start for each in window.needed(whole)] == [0, 32 * MIB]
    assert window.is_idle


@pytest.mark.parametrize(("has_skipper_left", "start"), [(True, 0), (False, 32 * MIB)])
def test_a_shared_cursor_follows_the_caller_that_stays(has_skipper_left: bool, start: int) -> None:
    """One of two callers has skipped ahead. Nothing is fetched for the one that has left."""
    pieces, window = window_with(64 * MIB, 48 * MIB, allotted=8 * MIB)
    window.limit(8 * MIB)
    whole = ByteRange(0, 64 * MIB)
    pieces.drop([whole])
    staying = window.cursor(Reading.FETCH, whole)
    with window.cursor(Reading.FETCH, whole):
        upload = window.cursor(Reading.UPLOAD, ByteRange(32 * MIB, 64 * MIB))
        if has_skipper_left:
            window.close_cursor(upload)
    window.check()
    assert [each.start for each in window.needed(whole)] == [staying.offset] == [start]


def test_a_caller_that_has_skipped_ahead_goes_on_when_a_third_one_leaves() -> None:
    pieces, window = window_with(64 * MIB, 48 * MIB, allotted=8 * MIB)
    window.limit(8 * MIB)
    whole = ByteRange(0, 64 * MIB)
    pieces.drop([whole])
    calls = [window.cursor(Reading.FETCH, whole) for _ in range(3)]
    for start in (32 * MIB, 0):
        window.cursor(Reading.UPLOAD, ByteRange(start, start + MIB))
    window.close_cursor(calls.pop())
    assert [each.start for each in window.needed(whole)] == [0, 32 * MIB]
