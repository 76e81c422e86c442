"""Reads, writes and verifies one open blob. `Pieces` and `Window` hold its state.

Sources `claim` missing pieces, and fill them through a `Writer`. Readers `read` at their cursors.
Bytes move in threads; tasks follow the state by `BlobFile.changed`.

**A wrong piece is noticed** in `Writer.write` if a peer has sent it, and in `BlobFile.read` if the
disk has changed it. Only fresh pieces go to a client without that check (`send_fresh`).

A blob is **verified** once its piece hashes are proved: by the digest, which is computed while the
pieces arrive, or by the **verdict** of a node on which it is verified. A blob with only a verdict
is **vouched**, until a scrub computes its digest.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Self

from eagle_node.cache.files import BUFFER_SIZE, BlobFiles
from eagle_node.cache.hashes import HASH_SIZE, PieceHashes, count_equal, hash_pieces, slots_of
from eagle_node.cache.pieces import Pieces
from eagle_node.cache.window import MIN_WINDOW, Cursor, Window
from eagle_node.common import clock
from eagle_node.common.buffers import Buffer
from eagle_node.common.errors import DigestMismatch, DiskFailure, EagleError, NoSpace, Unavailable
from eagle_node.common.layout import Layout
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange, IntervalSet
from eagle_node.common.tasks import monotonic
from eagle_node.common.threads import Signal, beside
from eagle_node.common.values import Digest, Origin

PEER_WAIT_S = 3.0
"""How long a new window keeps its first bytes for peers. A child needs about a second for its plan.
A longer wait would hold up local clients."""
MAX_FAILED_REPAIRS = 16
"""After repaired pieces were found damaged again so often, the disk is taken out of use."""
_DAMAGE_SCAN_S = 0.5
"""The pieces after a damaged one are verified for so long, because a power cut damages long runs,
and each repair costs round trips. A peer takes a second of silence for a sign of failure."""
_CATCH_UP = 4
"""While the digest is behind, each write hashes so many times its own length."""
_MIN_PARALLEL = 512 << 10
"""From so many bytes on, a write is digested by a second thread."""


class BlobFile:
    """A blob that is being read or written. Methods that block say so, and are for threads.

    ``hashes`` has those of the pieces that are here. ``reserve`` asks the cache for so many bytes
    beyond ``allotted``, up to ``max_bytes`` in all, and says whether they are for the smallest
    window. ``on_damage`` gets a number of dropped pieces, in any thread. A full window waits
    ``peer_wait_s`` for a peer that lags.
    """

    def __init__(
        self,
        digest: Digest,
        layout: Layout,
        origin: Origin,
        files: BlobFiles,
        hashes: PieceHashes,
        *,
        is_verified: bool,
        is_vouched: bool = False,
        allotted: int,
        max_bytes: int,
        reserve: Callable[[int, bool], Awaitable[bool]],
        on_damage: Callable[[BlobFile, int], None],
        peer_wait_s: float = PEER_WAIT_S,
    ) -> None:
        self.digest = digest
        self.layout = layout
        self.size = layout.size
        self.range = ByteRange(0, layout.size)
        self.origin = origin
        """Where its bytes come from, directly or through other nodes."""
        self.source: Source = "cache"
        """Where they come from at this moment."""
        self.has_used_peers = False
        """Whether any of its pieces may have been checked only against another node's hashes."""
        self._is_resumed = not is_verified and bool(hashes.known)
        self.may_differ_from_origin = self._is_resumed
        """Whether unproved pieces may stem from a range, an earlier download or a blob store."""
        self.has_other_writer = False
        """Whether unverified bytes may overwrite pieces that are here. None is fresh then."""
        self.changed = Signal()
        """Notified of cursors, damage, completion and failure. Of each segment too, while
        `Window.has_segment_waiters`."""
        self.pieces = Pieces(layout, hashes, is_verified=is_verified)
        self.window = Window(
            self.pieces, allotted=allotted, max_bytes=max_bytes, on_change=self.changed.notify
        )
        self._disk = files.disk
        self._open_files: BlobFiles | None = files
        self._error: EagleError | None = None
        self._received = 0

        self._on_damage = on_damage
        self._dropped = IntervalSet()
        self._failed_repairs = 0
        self._scanning = threading.Lock()
        """A thread holds it while it looks for damage, so that none drops a repaired piece."""

        self._sha256 = hashlib.sha256()
        self._digesting = threading.Lock()
        """A thread holds it while it feeds the digest."""
        self._may_take_verdict = True
        self._expects_verdict = False
        self._is_vouched = is_vouched

        self._reserve = reserve
        self._making_room = asyncio.Lock()
        self._grows_ahead = True
        self._peer_wait_s = peer_wait_s
        self._opened_at = clock.now()
        self._blocked_at: float | None = None

    # State

    @property
    def is_verified(self) -> bool:
        """Whether the piece hashes are proved. Pieces may be missing all the same."""
        return self.pieces.is_verified

    @property
    def is_vouched(self) -> bool:
        """Whether only a verdict has proved them so far."""
        return self._is_vouched

    @property
    def can_be_streamed(self) -> bool:
        """Whether other nodes may take its hashes without a root, and its verdict.

        They may not if the hashes came under a removed key, or from an unproved earlier download.
        """
        if self.is_verified:
            return self._may_take_verdict or not self._is_vouched
        return self._may_take_verdict and not self._is_resumed

    @property
    def losses(self) -> int:
        """A counter that grows whenever damaged pieces are dropped."""
        return self._dropped.total + self._failed_repairs

    @property
    def error(self) -> EagleError | None:
        """Why it cannot be used any more."""
        return self._error

    @property
    def received(self) -> int:
        """Bytes written since it was opened."""
        return self._received

    @property
    def progress(self) -> int:
        """A counter that grows while bytes are written or digested."""
        return self._received + self.pieces.digested

    def buffer_size(self, run: ByteRange) -> int:
        """Bytes of a buffer in which ``run`` is read or written."""
        return min(BUFFER_SIZE, self.layout.aligned(run).length)

    def missing(self, wanted: ByteRange) -> list[ByteRange]:
        """The runs of missing pieces that hold bytes of ``wanted``, claimed or not."""
        return self.pieces.missing(self.layout.aligned(wanted)) if wanted.length else []

    def fail(self, error: EagleError) -> None:
        """End all use: readers and writers get ``error``."""
        with self.pieces.lock:
            self._error = self._error or error
            self.pieces.wake()
        self.changed.notify()

    def check_disk(self) -> None:
        """Raise the file's error, or `DiskFailure` while its disk stalls."""
        self._raise_error()
        self._disk.check()

    async def run[T](self, work: Callable[..., T], /, *arguments: Any) -> T:
        """The result of a blocking method. Raises `DiskFailure` if the disk stalls meanwhile."""
        return await self._disk.run(work, *arguments)

    def close(self, *, keeps_pieces: bool) -> None:
        """Close the files, and first save the hashes for a later download if it ``keeps_pieces``.

        It blocks. A thread that is in a system call keeps its file until that returns.
        """
        with suppress(DiskFailure):
            if keeps_pieces:
                for run in self.pieces.here():
                    self._save_hashes(run, self.pieces.hashes(run))
        self._open_files = None

    @property
    def _files(self) -> BlobFiles:
        if (files := self._open_files) is None:
            self._raise_error()
            raise Unavailable(f"{self.digest} is closed")
        return files

    def _raise_error(self) -> None:
        if self._error is not None:
            raise type(self._error)(str(self._error))

    # Reading

    def wait_readable(self, cursor: Cursor, timeout_s: float | None, count: int = 1) -> ByteRange:
        """The bytes that ``cursor`` may read, once there are ``count`` of them; blocks.

        There are fewer at a timeout, and if no download runs. Raises the file's error.
        """
        window = self.window
        wanted_end = min(cursor.offset + count, cursor.stop)

        def has_answer() -> bool:
            is_over = self._error is not None or not cursor.is_open or not window.is_downloading
            return is_over or window.readable_end(cursor) >= wanted_end

        if timeout_s != 0:
            self.pieces.wait(has_answer, timeout_s)
        self._raise_error()
        start = cursor.offset
        return ByteRange(start, max(start, window.readable_end(cursor) if cursor.is_open else 0))

    def read(
        self, cursor: Cursor, buffer: memoryview, timeout_s: float | None = None
    ) -> memoryview:
        """The next verified bytes of ``cursor``, in ``buffer``, which holds whole pieces; blocks.

        The result is empty at a timeout, at the cursor's end, and if the next piece is missing and
        no download runs. Damaged pieces become missing. The caller moves the cursor.
        Raises the file's error.
        """
        while (ready := self.wait_readable(cursor, timeout_s)).length:
            run = self.layout.aligned(ready)
            good = self._read_verified(run, buffer)
            if data := buffer[ready.start - run.start : min(ready.stop - run.start, good)]:
                return data
        return buffer[:0]

    def read_unverified(self, cursor: Cursor, buffer: memoryview, timeout_s: float) -> memoryview:
        """As `read`, also in its errors, for a peer that verifies the whole pieces itself."""
        ready = self.wait_readable(cursor, timeout_s)
        data = buffer[: ready.length]
        is_read = data and self._files.read(data, ready.start) == len(data)
        if is_read and self.pieces.end_of(ready.start) >= ready.start + len(data):
            return data
        return self.read(cursor, buffer, 0.0)  # the file is cut, or the window has moved meanwhile

    def send_fresh(self, cursor: Cursor, send_file: Callable[[int, ByteRange], int]) -> int:
        """Pass the bytes at ``cursor`` that were written just now to ``send_file``; blocks.

        ``send_file`` gets a file descriptor and a range, and returns the number of bytes sent. That
        is the result; it may be 0. The caller moves the cursor. Raises `Unavailable` or the file's
        error if the file is closed.
        """
        if self.has_other_writer:
            return 0
        run = self.window.take_fresh(cursor, monotonic())
        files = self._files  # this reference keeps the descriptor open
        return send_file(files.data.number, run) if run.length else 0

    def scrub(self, run: ByteRange) -> None:
        """Verify the pieces of ``run`` that are here, and drop the damaged ones; blocks.

        A scrub from the blob's start on also computes the digest of a vouched blob. Raises
        `DigestMismatch` if that is wrong.
        """
        start = run.start
        if self._is_vouched and start <= self.pieces.digested:
            with self._digesting:
                self._catch_up(run.stop - self.pieces.digested)
            start = max(start, self.pieces.digested)
        buffer = memoryview(bytearray(BUFFER_SIZE))
        for part in self._parts_here(ByteRange(min(start, run.stop), run.stop)):
            self._read_verified(part, buffer)

    def drop_damaged(self, runs: list[ByteRange], *, is_new: bool = True) -> None:
        """Make damaged pieces missing. They are reported if the damage ``is_new``."""
        with self.pieces.lock:
            dropped = self.pieces.drop(runs)
            self._failed_repairs += any(map(self._dropped.within, dropped))
            for run in dropped:
                self._dropped.add(run)
        if self._failed_repairs >= MAX_FAILED_REPAIRS:
            self.fail(self._disk.take_out_of_use("it returns other bytes than were written"))
        self.changed.notify()
        if dropped and is_new:
            self._on_damage(self, sum(-(-run.length // self.layout.piece_size) for run in dropped))

    def _read_verified(self, run: ByteRange, buffer: memoryview) -> int:
        """Read the start of ``run``. Returns the number of right bytes, and drops wrong pieces."""
        piece_size = self.layout.piece_size
        if run.length > len(buffer):
            run = ByteRange(run.start, run.start + len(buffer) - len(buffer) % piece_size)
        if not (wrong := self._wrong_pieces(run, buffer)):
            return run.length
        self._drop_damage_from(wrong[0].start)
        return wrong[0].start - run.start

    def _wrong_pieces(self, run: ByteRange, buffer: memoryview) -> list[ByteRange]:
        count = self._files.read(buffer[: run.length], run.start)
        return self.pieces.compare(run, hash_pieces(buffer[:count], self.layout.piece_size))

    def _drop_damage_from(self, start: int) -> None:
        """Drop the wrong pieces found in `_DAMAGE_SCAN_S`, and those that a cut file lacks."""
        delay = clock.Stopwatch()  # the wait for the scans of other threads counts too
        with self._scanning, Buffer() as memory:
            if self.pieces.end_of(start) == start:  # another thread has dropped or punched it
                return
            run = ByteRange(start, self.size)
            buffer = memory.take(self.buffer_size(run))
            here = self.pieces.here()
            wrong = []
            for part in self._parts_here(run):
                wrong += self._wrong_pieces(part, buffer)
                if delay.elapsed_s >= _DAMAGE_SCAN_S:
                    break
            if (length := self._files.length()) < self.size:
                wrong += here.within(self.layout.aligned(ByteRange(length, self.size)))
            self._erase_hashes(wrong)
            self.drop_damaged(wrong)

    def _parts_here(self, run: ByteRange) -> Iterator[ByteRange]:
        """The pieces of ``run`` that are here, at most `BUFFER_SIZE` bytes at a time."""
        for part in self.pieces.here().within(run):
            for offset in range(part.start, part.stop, BUFFER_SIZE):
                wanted = ByteRange(offset, min(offset + BUFFER_SIZE, part.stop))
                yield from self.pieces.here().within(wanted)  # a window may have moved meanwhile

    # Writing

    def expect(self, span: ByteRange, hashes: bytes) -> None:
        """Record piece hashes that match a root. Raises `DigestMismatch` if final ones differ."""
        if not self.pieces.expect(span, hashes):
            raise DigestMismatch(f"two sources of {self.digest} differ after {span.start}")
        if self.window.has_segment_waiters:
            self.changed.notify()

    async def claim(self, wanted: ByteRange) -> Writer | None:
        """A writer for the missing pieces at the start of ``wanted``.

        None if the first piece is here or claimed, or if the window has no room yet: try again
        after a change. It may evict other blobs. Raises `NoSpace`, `DiskFailure` or the file's
        error.
        """
        async with self._making_room:  # or several would take space for the same bytes
            while (writer := self.claim_now(wanted)) is None:
                if (run := self.window.claimable(wanted)) is None:
                    break
                if (shortfall := self.window.shortfall(run.length)) <= 0:
                    continue  # a thread has given up its claim meanwhile
                if self.window.max_growth:
                    await self._grow(shortfall)
                elif not await self._punch(max(shortfall, self.window.step)):
                    break
        return writer

    def claim_now(self, wanted: ByteRange) -> Writer | None:
        """As `claim`, for any thread; also None if it needs more space. Raises the file's error."""
        with self.pieces.lock:
            if (run := self.window.claimable(wanted)) is None:
                return None
            self._raise_error()
            if self.window.shortfall(run.length) > 0:
                return None
            self.pieces.claim(run)
            self._blocked_at = None
        return Writer(self, run)

    def write(
        self, writer: Writer, data: memoryview, expected: bytes | None, *, is_from_origin: bool
    ) -> None:
        """Implements `Writer.write`, and raises the same errors.

        It feeds the digest, unless another thread does or a verdict will come. A sliding window
        always feeds it, because it could not read the bytes again if the verdict failed to come.
        Its last write also finishes the digest: the download goes on while any reader lacks bytes.
        """
        is_deferred = self._expects_verdict and not is_from_origin and not self.window.is_sliding
        if is_deferred or self.is_verified or not self._digesting.acquire(blocking=False):
            self._write_right_pieces(writer, data, expected, is_from_origin)
        else:
            try:
                with self._digest_beside(data, writer.offset):
                    self._write_right_pieces(writer, data, expected, is_from_origin)
                self._catch_up(_CATCH_UP * len(data))
            finally:
                self._digesting.release()
        if self.window.is_sliding and self.pieces.end_of(self.pieces.digested) == self.size:
            self.verify()

    def release(self, writer: Writer) -> None:
        """Implements `Writer.close`."""
        with self.pieces.lock:
            if writer.is_open:
                writer.is_open = False
                self._unclaim_if_closed(writer)

    def _write_right_pieces(
        self, writer: Writer, data: memoryview, expected: bytes | None, is_from_origin: bool
    ) -> None:
        piece_size = self.layout.piece_size
        found = hash_pieces(data, piece_size)
        if is_from_origin and not self.is_verified:
            expected = found
        elif expected is None:
            expected = self.pieces.hashes(ByteRange(writer.offset, writer.offset + len(data)))
        count = count_equal(found, expected or b"")
        if good := data[: count * piece_size]:
            self._store(writer, good, found[: count * HASH_SIZE])
        if len(good) < len(data):
            raise WrongPiece(f"the piece at {writer.offset} of {self.digest} is wrong")

    def _store(self, writer: Writer, data: memoryview, hashes: bytes) -> None:
        run = ByteRange(writer.offset, writer.offset + len(data))
        with self._changing(writer):
            self._files.write(data, run.start)
            with self.pieces.lock:
                self._raise_error()
                if not self.pieces.add(run, hashes, monotonic()):
                    raise WrongPiece(f"the bytes of {self.digest} after {run.start} have changed")
                self._received += run.length
                writer.offset = run.stop
        self._save_hashes(run, hashes)
        if self.pieces.end_of(0) == self.size or self._ends_awaited_segment(writer, run):
            self.changed.notify()

    def _ends_awaited_segment(self, writer: Writer, run: ByteRange) -> bool:
        if not self.window.has_segment_waiters:
            return False
        return not writer.left or run.stop >= self.layout.at(run.start).stop

    @contextmanager
    def _changing(self, writer: Writer) -> Iterator[None]:
        """The block changes the file within ``writer``'s claim, so no other writer gets that."""
        with self.pieces.lock:
            self._raise_error()
            if not writer.is_open:
                raise Unavailable(f"the download of {self.digest} has moved on")
            writer.is_busy = True
        try:
            yield
        finally:
            with self.pieces.lock:
                writer.is_busy = False
                self._unclaim_if_closed(writer)

    def _unclaim_if_closed(self, writer: Writer) -> None:
        if writer.left and not writer.is_open and not writer.is_busy:
            self.pieces.unclaim(ByteRange(writer.offset, writer.run.stop))
            self.changed.notify()

    def _save_hashes(self, run: ByteRange, hashes: bytes | None) -> None:
        if hashes and self.pieces.is_trusted and not self.is_verified:
            self._files.save_hashes(hashes, slots_of(run, self.layout.piece_size).start)

    def _erase_hashes(self, runs: list[ByteRange]) -> None:
        """A partial blob lacks these pieces when it is opened again."""
        with suppress(DiskFailure):  # they are found damaged again
            for run in IntervalSet(runs):
                slots = slots_of(run, self.layout.piece_size)
                self._save_hashes(run, bytes(slots.stop - slots.start))

    # Space

    async def make_room(self, count: int) -> None:
        """Get space for ``count`` more bytes, or have the window slide. Raises `DiskFailure`."""
        async with self._making_room:
            if (shortfall := self.window.shortfall(count)) > 0 and self.window.max_growth:
                await self._grow(shortfall)

    async def shrink(self, count: int) -> None:
        """Give up to ``count`` bytes back to the cache. Its window slides from then on."""
        window = self.window
        if not window.shrink(count):
            return
        with suppress(EagleError):  # its own readers and writers get the error
            while (excess := window.shortfall()) > 0 and await self._punch(excess):
                pass
        window.release_space()

    async def _grow(self, count: int) -> None:
        """Get more space. If the cache has none, the window slides with the space so far."""
        window = self.window
        count = min(count, window.max_growth)
        if self._grows_ahead and (ahead := window.growth_ahead) > count:
            self._grows_ahead = await self._reserve(ahead, False)
            if self._grows_ahead:
                window.grow(ahead)
                return
        if await self._reserve(count, window.allotted < window.segments_size):
            window.grow(count)
        elif window.allotted >= MIN_WINDOW and self.pieces.is_trusted:
            window.limit(window.allotted)
        else:
            raise NoSpace(
                f"the cache has no room for {self.digest} (--cache-size, --cache-reserve)"
            )

    async def _punch(self, count: int) -> bool:
        """Free up to ``count`` bytes that no cursor needs soon. Returns whether any were freed."""
        now = clock.now()
        if now - self._opened_at < min(PEER_WAIT_S, self._peer_wait_s):
            return False
        blocked_at = self._blocked_at or now
        self._blocked_at = blocked_at  # a claim in any thread resets it
        waits_for_uploads = now - blocked_at < self._peer_wait_s
        await self.run(self.verify)
        run = self.window.claim_to_punch(count, waits_for_uploads=waits_for_uploads)
        if run is None:
            return False
        with Writer(self, run) as writer:
            await self.run(self._punch_hole, writer)
        return True

    def _punch_hole(self, writer: Writer) -> None:
        with self._changing(writer):
            self._files.punch(writer.run)

    # The digest and the verdict

    def expect_verdict(self, is_expected: bool = True) -> None:
        """Say whether a verdict will come. If so, the pieces of peers are not digested."""
        self._expects_verdict = is_expected and self._may_take_verdict

    def refuse_verdict(self) -> None:
        """Accept no verdict from now on, not even an expected one. Only the digest counts."""
        self._may_take_verdict = False
        self._expects_verdict = False

    def accept_verdict(self, root: bytes) -> None:
        """The blob is verified if ``root`` is that of all its pieces; blocks.

        Otherwise the digest decides: see `verify`. A verdict that was not expected is ignored.
        Raises the file's error.
        """
        with self._digesting:
            is_awaited = self._expects_verdict and not self.is_verified
            if is_awaited and self.pieces.root(self.range) == root:
                self._mark_verified(is_vouched=True)

    def verify(self) -> None:
        """Feed the digest with the remaining bytes, as far as they are here; blocks.

        It does nothing for a verified blob. Raises `DigestMismatch` or `DiskFailure`.
        """
        with self._digesting:
            if not self.is_verified:
                self._catch_up(self.size)

    @contextmanager
    def _digest_beside(self, data: memoryview, offset: int) -> Iterator[None]:
        """While the block stores ``data``, feed it to the digest if it is next in order."""
        if offset != self.pieces.digested:
            yield
            return
        sha256 = self._sha256.copy()
        with beside(partial(sha256.update, data), is_long=len(data) >= _MIN_PARALLEL):
            yield
        self._sha256 = sha256
        self.pieces.note_digested(len(data))

    def _catch_up(self, budget: int) -> None:
        pieces = self.pieces
        while budget > 0 and self._error is None:
            run = ByteRange(pieces.digested, pieces.end_of(pieces.digested))
            if not run.length:
                break
            with Buffer() as memory:
                buffer = memory.take(self.buffer_size(run))
                count = self._read_verified(run, buffer)
                self._sha256.update(buffer[:count])
            pieces.note_digested(count)
            budget -= count
        if pieces.digested == self.size and (self._is_vouched or not self.is_verified):
            self._finish()

    def _finish(self) -> None:
        found = f"sha256:{self._sha256.hexdigest()}"
        if found != self.digest:
            self.fail(
                DigestMismatch(f"asked for {self.digest} but the bytes are {found}; discarded")
            )
        self._mark_verified(is_vouched=False)

    def _mark_verified(self, *, is_vouched: bool) -> None:
        self._raise_error()
        if not self.window.is_sliding:
            hashes = self.pieces.hashes(self.range) or b""
            with suppress(DiskFailure):  # the next `files.load` computes them again
                self._files.save_verified(self.size, self.origin, hashes, is_vouched=is_vouched)
        self._is_vouched = is_vouched
        self.pieces.mark_verified()
        self.changed.notify()


class Writer:
    """The exclusive right to fill ``run``, from its start on; a context manager."""

    def __init__(self, file: BlobFile, run: ByteRange) -> None:
        self.file = file
        self.run = run
        self.offset = run.start
        """Where the next piece goes."""
        self.is_open = True
        self.is_busy = False
        """Whether a thread changes its part of the file. The claim outlasts `close` meanwhile."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def left(self) -> int:
        """Bytes that are not written yet."""
        return self.run.stop - self.offset

    def extend(self, stop: int) -> None:
        """Add the pieces before ``stop`` to its run, as far as `BlobFile.claim_now` grants them.

        It does nothing after `close`. Raises the file's error.
        """
        with self.file.pieces.lock:
            if not self.is_open or stop <= self.run.stop:
                return
            if (following := self.file.claim_now(ByteRange(self.run.stop, stop))) is not None:
                self.run = ByteRange(self.run.start, following.run.stop)

    def write(
        self, data: memoryview, hashes: bytes | None = None, *, is_from_origin: bool = False
    ) -> None:
        """Verify and write whole pieces; blocks. Readers get them at once.

        A peer's pieces must have these ``hashes``, or else those of `BlobFile.expect`. The origin's
        define the hashes, unless these are final. Raises `WrongPiece` at the first wrong piece, the
        file's error, `DiskFailure`, or `Unavailable` after `close`.
        """
        assert len(data) <= self.left
        self.file.write(self, data, hashes, is_from_origin=is_from_origin)

    def close(self) -> None:
        """Give up what is not written. It may be called from any thread, and again."""
        self.file.release(self)


class WrongPiece(DigestMismatch):
    """A source has sent a piece with another hash. The blob's other pieces are not affected."""
