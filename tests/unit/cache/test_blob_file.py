"""One open blob: what is wanted, who may write, and what readers get."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from eagle_node.cache.blob_file import MAX_FAILED_REPAIRS, BlobFile, Writer, WrongPiece
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.window import Cursor, Reading
from eagle_node.common.errors import DigestMismatch, DiskFailure, Unavailable
from eagle_node.common.layout import piece_size_of
from eagle_node.common.ranges import ByteRange, IntervalSet
from eagle_node.common.threads import start_thread
from eagle_node.common.values import digest_hex, digest_of
from tests.support.examples import examples
from tests.unit.cache.builders import (
    MIB,
    ORIGIN,
    content,
    creating,
    feeding,
    fill,
    hashes_of,
    make_cache,
    overwrite,
    read_now,
    read_on,
)

DATA = content(3 * MIB + 5)
OTHER = content(len(DATA), 1)
PIECE = piece_size_of(len(DATA))
SPAN = ByteRange(0, 4 * PIECE)
FOOTER = ByteRange(3 * MIB, len(DATA))


@pytest.fixture
async def file(cache: BlobCache) -> AsyncIterator[BlobFile]:
    async with creating(cache, DATA) as file:
        yield file


async def claim(file: BlobFile, run: ByteRange) -> Writer:
    writer = await file.claim(run)
    assert writer is not None
    return writer


async def test_a_range_wants_its_pieces_only_and_comes_before_the_whole(file: BlobFile) -> None:
    pieces = ByteRange(MIB, MIB + 2 * PIECE)
    with file.window.cursor(Reading.CLIENT, ByteRange(MIB + 1, MIB + PIECE + 1)):
        assert file.window.wanted() == file.window.needed(file.range) == [pieces]
        file.window.want_all()
        assert file.window.wanted() == [pieces, file.range]
    assert file.window.wanted() == [file.range]


async def test_only_the_whole_blob_stays_wanted_when_its_reader_leaves(file: BlobFile) -> None:
    """An upload causes no fetch."""
    with file.window.cursor(Reading.CLIENT, SPAN), file.window.cursor(Reading.UPLOAD, FOOTER):
        assert file.window.wanted() == [SPAN]
    assert not file.window.wanted()
    with file.window.cursor(Reading.CLIENT, file.range, is_whole=True):
        pass
    assert file.window.wanted() == [file.range]


async def test_a_claim_is_exclusive_and_ends_with_its_segment_or_the_space(file: BlobFile) -> None:
    """What a closed writer has not written can be claimed again."""
    with await claim(file, file.range) as writer:
        assert writer.run == ByteRange(0, file.window.allotted) != file.range
        assert await file.claim(SPAN) is None
        writer.write(memoryview(DATA)[:PIECE], is_from_origin=True)
    assert await file.claim(SPAN) is None
    with await claim(file, ByteRange(PIECE, file.size)) as writer:
        assert writer.run == ByteRange(PIECE, file.window.allotted)
        last = file.layout.at(writer.run.stop).range
        with await claim(file, ByteRange(last.start, file.size)) as other:
            assert other.run == last


async def test_a_claim_is_extended_up_to_another_claim_or_the_space(file: BlobFile) -> None:
    with await claim(file, ByteRange(0, PIECE)) as writer:
        with await claim(file, ByteRange(3 * PIECE, 4 * PIECE)):
            writer.extend(file.size)
            assert writer.run == ByteRange(0, 3 * PIECE)
        writer.extend(file.size)
        assert writer.run == ByteRange(0, file.window.allotted) != file.range
    assert not file.pieces.claimed()


async def test_a_closed_writer_claims_nothing_more(file: BlobFile) -> None:
    """Its thread may still run after its task was cancelled."""
    writer = await claim(file, ByteRange(0, PIECE))
    writer.close()
    writer.extend(file.size)
    assert not file.pieces.claimed()


async def test_a_blob_that_is_wanted_whole_takes_its_space_in_doubling_steps(
    cache: BlobCache,
) -> None:
    """Its stated size may be a lie, so it cannot empty the cache at once."""
    file = await cache.create(digest_of(DATA), 1 << 30, ORIGIN)
    file.window.want_all()
    steps = set()
    for segment in file.layout.covering(0, 40 * MIB):
        await claim(file, segment.range)
        steps.add(file.window.allotted // MIB)
    cache.release(file)
    assert steps == {2, 18, 36, 72}


async def test_a_closed_writer_changes_no_byte(file: BlobFile) -> None:
    """Its thread may be late, and another source may have written its pieces."""
    with await claim(file, SPAN) as late:
        pass
    await fill(file, DATA, SPAN)
    with pytest.raises(Unavailable, match="moved on"):
        late.write(memoryview(OTHER)[:PIECE], is_from_origin=True)
    assert read_now(file, SPAN) == DATA[: SPAN.stop]


async def test_the_pieces_of_a_peer_are_kept_up_to_the_first_wrong_one(file: BlobFile) -> None:
    with await claim(file, SPAN) as writer:
        with pytest.raises(WrongPiece):
            writer.write(memoryview(DATA)[:PIECE])  # no hash is known
        file.expect(SPAN, hashes_of(DATA, SPAN))
        with pytest.raises(WrongPiece, match=f"at {PIECE} "):
            writer.write(memoryview(DATA[:PIECE] * 2 + DATA[2 * PIECE : SPAN.stop]))
    assert read_now(file) == DATA[:PIECE]


async def test_other_hashes_are_refused_for_pieces_that_are_here_only(file: BlobFile) -> None:
    """Clients may have read them."""
    file.expect(SPAN, hashes_of(OTHER, SPAN))
    file.expect(SPAN, hashes_of(DATA, SPAN))
    await fill(file, DATA, ByteRange(0, PIECE))
    with pytest.raises(DigestMismatch, match="differ"):
        file.expect(SPAN, hashes_of(OTHER, SPAN))


async def test_bytes_are_read_in_order_while_segments_arrive_in_any_order(file: BlobFile) -> None:
    with file.window.downloading():
        reading = start_thread(read_now, file, None, 30)
        await asyncio.gather(*(fill(file, DATA, each.range) for each in file.layout.segments[::-1]))
        await file.run(file.verify)
        assert await reading == DATA


async def test_only_a_reader_of_the_whole_waits_for_the_digest(file: BlobFile) -> None:
    await fill(file, DATA, ByteRange(PIECE, file.size))
    assert read_now(file, FOOTER) == DATA[FOOTER.start :]
    await fill(file, DATA)
    assert read_now(file) == DATA[:-1]
    await file.run(file.verify)
    assert read_now(file) == DATA


async def test_untrusted_bytes_reach_peers_at_once_and_clients_after_the_digest(
    file: BlobFile,
) -> None:
    file.pieces.distrust()
    await fill(file, DATA, SPAN)
    assert read_now(file, SPAN) == b""
    with file.window.cursor(Reading.UPLOAD, SPAN) as upload:
        assert read_on(file, upload) == DATA[: SPAN.stop]
    await fill(file, DATA)
    assert read_now(file, SPAN) == DATA[: SPAN.stop]


async def test_a_waiting_read_ends_with_its_cursor_its_download_or_the_first_error(
    file: BlobFile,
) -> None:
    with file.window.downloading(), file.window.cursor(Reading.CLIENT, SPAN) as cursor:
        reading = start_thread(read_on, file, cursor, 600)
    assert await reading == b""
    with file.window.downloading():
        reading = start_thread(read_now, file, SPAN, 600)
    assert await reading == b""
    with file.window.downloading():
        reading = start_thread(read_now, file, SPAN, 600)
        file.fail(Unavailable("first"))
        file.fail(Unavailable("second"))
        with pytest.raises(Unavailable, match="first"):
            await reading


async def test_only_the_digest_of_nothing_verifies_an_empty_blob(cache: BlobCache) -> None:
    file = await cache.create(digest_of(DATA), 0, ORIGIN)
    with pytest.raises(DigestMismatch):
        await file.run(file.verify)
    cache.release(file)


async def test_writers_that_are_cancelled_at_any_time_leave_no_claim(file: BlobFile) -> None:
    for turn in range(100):
        with suppress(TimeoutError):
            async with asyncio.timeout(turn / 100_000):
                await fill(file, DATA)
    async with feeding(file, DATA):
        assert await file.run(read_now, file, None, 30) == DATA


PIECES = -(-len(DATA) // PIECE)
picks = st.integers(0, 100)
runs = st.builds(
    lambda first, count: ByteRange(first * PIECE, min(len(DATA), (first + count) * PIECE)),
    st.sampled_from([0, 1, 15, 16, 64, 100, PIECES - 2, PIECES - 1]),
    st.sampled_from([1, 2, 20, PIECES]),
)


class BlobFileMachine(RuleBasedStateMachine):
    """Random readers, writers, lies and damage, with or without a window.

    The first bytes that a source has written somewhere are the model, since clients may have them.
    """

    def __init__(self) -> None:
        super().__init__()
        self.runner = asyncio.Runner()
        self.root = Path(tempfile.mkdtemp())
        self.cache = self.runner.run(make_cache(self.root).__aenter__())
        self.cursors: list[Cursor] = []
        self.writers: list[Writer] = []
        self.model = bytearray(DATA)
        self.written = IntervalSet()

    @initialize(is_windowed=st.booleans())
    def create(self, is_windowed: bool) -> None:
        self.file = self.runner.run(self.cache.create(digest_of(DATA), len(DATA), ORIGIN))
        self.cache.space.resize(2 * MIB if is_windowed else 0)

    def teardown(self) -> None:
        with self.runner:
            self.runner.run(self.finish())
        shutil.rmtree(self.root)

    async def finish(self) -> None:
        """Whatever has happened, an honest origin completes the blob, or a lie is found."""
        for writer in self.writers:
            writer.close()
        try:
            if self.model == DATA:
                async with feeding(self.file, DATA):
                    assert await self.file.run(read_now, self.file, None, 10) == DATA
            else:
                with pytest.raises(DigestMismatch):
                    async with feeding(self.file, bytes(self.model)):
                        await self.file.run(read_now, self.file, None, 10)
        finally:
            await self.cache.__aexit__()

    @rule(kind=st.sampled_from(Reading), run=runs, is_whole=st.booleans())
    def open_cursor(self, kind: Reading, run: ByteRange, is_whole: bool) -> None:
        if kind is Reading.FETCH and len(self.cursors) > 1:
            return  # a window holds four segments
        wanted = ByteRange(run.start, len(DATA)) if is_whole else run
        self.cursors.append(self.file.window.cursor(kind, wanted, is_whole=is_whole))

    @precondition(lambda self: self.cursors)
    @rule(pick=picks)
    def close_cursor(self, pick: int) -> None:
        self.file.window.close_cursor(self.cursors.pop(pick % len(self.cursors)))

    @precondition(lambda self: self.cursors and not self.file.error)
    @rule(pick=picks)
    def read(self, pick: int) -> None:
        cursor = self.cursors[pick % len(self.cursors)]
        start = cursor.offset
        assert read_on(self.file, cursor) == self.model[start : cursor.offset]
        if cursor.kind is Reading.CLIENT and cursor.is_whole and not cursor.unread.length:
            assert self.model == DATA

    @precondition(lambda self: not self.file.error)
    @rule(run=runs)
    def claim(self, run: ByteRange) -> None:
        with suppress(DigestMismatch):
            self.writers += filter(None, [self.runner.run(self.file.claim(run))])

    @precondition(lambda self: self.writers and not self.file.error)
    @rule(pick=picks, pieces=st.sampled_from([0, 1, PIECES]), source=st.sampled_from([0, 0, 0, 1]))
    def write(self, pick: int, pieces: int, source: int) -> None:
        writer = self.writers.pop(pick % len(self.writers))
        run = ByteRange(writer.offset, min(writer.run.stop, writer.offset + pieces * PIECE))
        data = memoryview((DATA, OTHER)[source])
        with writer, suppress(DigestMismatch):
            if run.length:
                writer.write(data[run.start : run.stop], is_from_origin=True)
        self.note_written(ByteRange(run.start, writer.offset), data)

    @precondition(lambda self: not self.file.error)
    @rule(run=runs)
    def fetch(self, run: ByteRange) -> None:
        with suppress(DigestMismatch):
            self.runner.run(fill(self.file, bytes(self.model), run))
        for each in self.file.pieces.here():
            self.written.add(each)

    def note_written(self, run: ByteRange, data: memoryview) -> None:
        for new in self.written.gaps(run):
            self.model[new.start : new.stop] = data[new.start : new.stop]
        self.written.add(run)

    @rule(run=runs)
    def damage(self, run: ByteRange) -> None:
        overwrite(self.cache.directory(self.file.digest) / "data", run.start, b"wrong")

    @invariant()
    def no_byte_has_two_owners_and_all_have_space(self) -> None:
        owned = [*self.file.pieces.here(), *(ByteRange(w.offset, w.run.stop) for w in self.writers)]
        assert (
            sum(each.length for each in owned)
            == IntervalSet(owned).total
            <= self.file.window.allotted
        )
        self.file.window.check()
        assert self.cache.used == self.file.window.allotted <= (self.cache.limit or len(DATA))

    @invariant()
    def only_the_right_bytes_are_verified(self) -> None:
        assert not self.file.is_verified or self.model == DATA


TestBlobFileUnderRandomHistories = BlobFileMachine.TestCase
TestBlobFileUnderRandomHistories.settings = settings(
    max_examples=examples(20), stateful_step_count=25
)


async def test_a_disk_that_spoils_every_repair_is_given_up(tmp_path: Path) -> None:
    first = ByteRange(0, piece_size_of(len(DATA)))
    async with make_cache(tmp_path) as cache, creating(cache, DATA) as file:
        name = digest_hex(file.digest)
        path = tmp_path / name[:2] / name / "data"

        async def repair_and_read() -> bytes:
            await fill(file, DATA, first)
            overwrite(path, 0, b"spoiled")
            return read_now(file, first)

        for _ in range(MAX_FAILED_REPAIRS):
            assert await repair_and_read() == b""
        with pytest.raises(DiskFailure, match="other bytes than were written"):
            await repair_and_read()
        assert "other bytes" in cache.problem
