"""Verifies a file that a client reads in ranges, as hf_transfer and aria2 do.

A single range cannot be verified, and must not fetch the whole file. So the node keeps a hash of
each range that it sends to a host. The response that makes the file complete there ends only after
the file has its digest, and each earlier range has the hash of the same bytes in it.

If one has not, that response is cut. It is cut again until the host has read the wrong range anew.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from blake3 import blake3
from msgspec import Struct

from eagle_node.common.budget import Claim, Pace, current_budget
from eagle_node.common.errors import DigestMismatch
from eagle_node.common.ranges import ByteRange, IntervalSet
from eagle_node.common.values import Digest

_RECORD_BYTES = 1 << 10
"""What a `_Record` costs without its parts."""
_PART_BYTES = 256
"""What a `_Part` costs. A host's share of `Budget.tickets` then lasts for 24,000 ranges."""
Write = Callable[[memoryview], None]
"""Takes the next bytes; blocks."""


class VerifiedFile(Struct, frozen=True):
    """The file with which ranges are compared."""

    digest: Digest
    size: int
    read: Callable[[Write], Awaitable[None]]
    """Passes all bytes on, and returns once they have the digest. Raises `EagleError`."""
    is_cached: bool
    """Whether it was verified before the response began."""


class _Part(Struct, frozen=True):
    """Bytes that a host has got in one response."""

    range: ByteRange
    hash: bytes | None
    """None if they were part of the verified file."""


class _Record:
    """What one host has got of one file."""

    def __init__(self, claim: Claim) -> None:
        self.claim = claim
        self.sent = IntervalSet()
        self.parts: list[_Part] = []
        """Oldest first. A later part replaces the bytes of an earlier one."""
        self.responses: list[RangeResponse] = []
        self.lock = asyncio.Lock()
        self.is_verified = False


class RangeResponse:
    """One response with a range of a file. `SentRanges.response` makes it."""

    def __init__(
        self, record: _Record, file: VerifiedFile, wanted: ByteRange, *, is_whole: bool
    ) -> None:
        self.wanted = wanted
        self.is_whole = is_whole
        self._record = record
        self._file = file
        self._hash = None if file.is_cached else blake3()
        """A response with the whole file needs one too: its download may end before the digest."""
        self._length = 0
        self._is_recorded = False

    def take(self, data: memoryview) -> None:
        """The next bytes go to the client; blocks."""
        if self._hash is not None:
            self._hash.update(data)
        self._length += len(data)

    async def finish(self) -> None:
        """Return once the client may have the last byte. Raises `EagleError` if it may not."""
        record = self._record
        if self.is_whole:
            self._hash = None
        self.record()
        # A client may leave a response without an end early, so that one cannot be the last.
        rest = min((each.wanted.start for each in record.responses if each.is_whole), default=None)
        if record.sent.end_of(0) < (self._file.size if rest is None else rest):
            return
        try:
            async with record.lock:
                await self._verify()
        except BaseException:
            record.is_verified = False
            record.sent.discard(ByteRange(self.wanted.stop - 1, self.wanted.stop))
            raise

    def record(self) -> None:
        """Note the bytes so far as sent. Only the first call counts."""
        record = self._record
        if self._is_recorded or not self._length:
            return
        self._is_recorded = True
        sent = ByteRange(self.wanted.start, self.wanted.start + self._length)
        record.sent.add(sent)
        hashed = None if self._hash is None else self._hash.digest()
        record.parts.append(_Part(sent, hashed))
        record.claim.resize(record.claim.size + _PART_BYTES)

    async def _verify(self) -> None:
        record = self._record
        count = len(record.parts)
        if parts := _unverified(record.parts):
            hashes = _Hashes([each.range for each in parts])
            await self._file.read(hashes.take)
            for each in parts:
                if each.hash != hashes.of(each.range):
                    where = f"bytes {each.range.start} to {each.range.stop}"
                    raise DigestMismatch(
                        f"this host has got wrong {where}; download the file again"
                    )
        del record.parts[:count]
        record.is_verified = True


class SentRanges:
    """The ranges that each host has got of the files that it has not completed.

    They are charged to `Budget.tickets`, which drops those that no response uses first.
    """

    def __init__(self) -> None:
        self._records: dict[tuple[str, Digest], _Record] = {}

    @contextmanager
    def response(
        self, host: str, file: VerifiedFile, wanted: ByteRange, *, is_whole: bool
    ) -> Iterator[RangeResponse]:
        """The block sends ``wanted``. ``is_whole``: it ends only after the digest is right."""
        key = (host, file.digest)
        record = self._records.get(key) or self._new_record(key)
        response = RangeResponse(record, file, wanted, is_whole=is_whole)
        record.responses.append(response)
        try:
            yield response
        finally:
            response.record()
            record.responses.remove(response)
            if not record.responses and (record.is_verified or not record.sent):
                self._drop(key, record)

    def _new_record(self, key: tuple[str, Digest]) -> _Record:
        claim = current_budget().tickets.empty_claim(key[0])
        record = self._records[key] = _Record(claim)
        claim.pace = Pace(is_stalled=lambda: not record.responses)
        claim.end = partial(self._drop, key, record)
        claim.resize(_RECORD_BYTES)
        return record

    def _drop(self, key: tuple[str, Digest], record: _Record) -> None:
        record.claim.release()
        if self._records.get(key) is record:
            del self._records[key]


class _Hashes:
    """Hashes ranges of a file, which may overlap, in one pass over it."""

    def __init__(self, ranges: Sequence[ByteRange]) -> None:
        self._ahead = sorted(ranges, key=lambda each: each.start, reverse=True)
        self._open: dict[ByteRange, blake3] = {}
        self._done: dict[ByteRange, bytes] = {}
        self._offset = 0

    def take(self, data: memoryview) -> None:
        start = self._offset
        self._offset += len(data)
        while self._ahead and self._ahead[-1].start < self._offset:
            self._open[self._ahead.pop()] = blake3()
        for run, hashed in list(self._open.items()):
            hashed.update(data[max(0, run.start - start) : run.stop - start])
            if run.stop <= self._offset:
                self._done[run] = self._open.pop(run).digest()

    def of(self, run: ByteRange) -> bytes:
        return self._done[run]


def _unverified(parts: Sequence[_Part]) -> list[_Part]:
    """Without the parts that later ones have wholly replaced."""
    later = IntervalSet()
    current = []
    for each in reversed(parts):
        if each.hash is not None and not later.covers(each.range):
            current.append(each)
        later.add(each.range)
    return current
