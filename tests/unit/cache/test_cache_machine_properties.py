"""The cache under random histories: downloads, readers, failures, restarts."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from eagle_node.cache.partial_blob import PartialBlob, Phase
from eagle_node.cache.reader import BlobReader
from eagle_node.common.errors import DigestMismatch, NoSpace, Unavailable
from eagle_node.common.layout import layout_of
from eagle_node.common.values import Digest, digest_of
from tests.unit.cache.builders import MIB, bytes_on_disk, content, make_cache, write_segment

T = TypeVar("T")

MAX_LIMIT = 6 * MIB
"""The highest limit that there ever is."""
BLOBS = {
    digest_of(data): data
    for data in (content(size, size) for size in (0, 1, MIB, MIB + 1, 2 * MIB, 3 * MIB, 4 * MIB))
}
WRONG = content(2 * MIB, 99)
"""Bytes that somebody offers under another blob's digest."""

digests = st.sampled_from(sorted(BLOBS))
picks = st.integers(0, 100)


class CacheMachine(RuleBasedStateMachine):
    """Drives a real cache; the model is what each digest's bytes are."""

    def __init__(self) -> None:
        super().__init__()
        self.runner = asyncio.Runner()
        self.directory = tempfile.TemporaryDirectory()
        self.root = Path(self.directory.name)
        self.readers: list[tuple[Digest, BlobReader]] = []
        self.bytes_of: dict[Digest, bytes] = {}
        self.start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return self.runner.run(work)

    def start(self) -> None:
        self.cache = make_cache(self.root, limit=MAX_LIMIT)
        self.run(self.cache.__aenter__())

    def teardown(self) -> None:
        self.run(self.cache.__aexit__())
        self.runner.close()
        self.directory.cleanup()

    async def reserve(self, partial_blob: PartialBlob, indices: set[int]) -> None:
        partial_blob.reserve(indices)

    def partial(self, pick: int) -> PartialBlob:
        partials = list(self.cache.partial_blobs().values())
        return partials[pick % len(partials)]

    def suspend(self, partial_blob: PartialBlob) -> None:
        """Its readers get the error, even if another download completes the blob."""
        for digest, reader in self.readers:
            if digest == partial_blob.digest:
                self.run(_in_loop(reader.close))
        self.readers = [each for each in self.readers if each[0] != partial_blob.digest]
        self.run(self.cache.suspend(partial_blob))

    def has_partials(self) -> bool:
        return bool(self.cache.partial_blobs())

    @rule(digest=digests, wrong=st.booleans())
    def arrive(self, digest: Digest, wrong: bool) -> None:
        if digest in self.cache or digest in self.cache.partial_blobs():
            return
        data = WRONG if wrong else BLOBS[digest]
        if self.cache.resumable(digest) not in (None, len(data)):
            data = BLOBS[digest] if wrong else WRONG
        self.bytes_of[digest] = data
        self.run(self.cache.begin(digest, len(data)))

    @precondition(has_partials)
    @rule(pick=picks, indices=st.sets(st.integers(0, 3)), whole=st.booleans())
    def bytes_come(self, pick: int, indices: set[int], whole: bool) -> None:
        partial_blob = self.partial(pick)
        data = self.bytes_of[partial_blob.digest]
        there = {i for i in indices if i < len(partial_blob.layout.segments)} - partial_blob.have
        try:
            self.run(self.reserve(partial_blob, there))
        except NoSpace:
            return
        for index in there:
            write_segment(partial_blob, data, index, count=None if whole else 7)
            if whole:
                self.run(self.segment_done(partial_blob, index))

    async def segment_done(self, partial_blob: PartialBlob, index: int) -> None:
        self.cache.segment_done(partial_blob, index)

    @precondition(has_partials)
    @rule(pick=picks)
    def the_whole_comes(self, pick: int) -> None:
        partial_blob = self.partial(pick)
        count = len(partial_blob.layout.segments)
        self.bytes_come(pick, set(range(count)), whole=True)
        if not partial_blob.complete:
            return
        self.run(partial_blob.verify())
        if partial_blob.phase is Phase.VERIFIED:
            assert digest_of(self.bytes_of[partial_blob.digest]) == partial_blob.digest
            self.run(self.cache.commit(partial_blob, b"le"))
        else:
            assert isinstance(partial_blob.error, DigestMismatch)
            self.suspend(partial_blob)
            assert self.cache.resumable(partial_blob.digest) is None

    @precondition(has_partials)
    @rule(pick=picks)
    def the_source_fails(self, pick: int) -> None:
        partial_blob = self.partial(pick)
        partial_blob.fail(Unavailable("broken off"))
        self.suspend(partial_blob)

    @rule(digest=digests)
    def somebody_opens(self, digest: Digest) -> None:
        if (reader := self.cache.open(digest)) is not None:
            self.readers.append((digest, reader))

    @precondition(lambda self: self.readers)
    @rule(pick=picks)
    def somebody_closes(self, pick: int) -> None:
        reader = self.readers.pop(pick % len(self.readers))[1]
        self.run(_in_loop(reader.close))

    @rule(digest=digests)
    def drop(self, digest: Digest) -> None:
        pinned = any(digest == each for each, _ in self.readers)
        dropped = self.run(self.cache.drop(digest))
        assert not (dropped and pinned)

    @rule(mib=st.integers(1, 6))
    def the_limit_changes(self, mib: int) -> None:
        self.run(_in_loop(partial(self.cache.resize, mib * MIB)))

    @precondition(lambda self: not self.readers and not self.has_partials())
    @rule()
    def nobody_reads(self) -> None:
        assert self.cache.used <= self.cache.limit

    @rule()
    def restart(self) -> None:
        for _, reader in self.readers:
            self.run(_in_loop(reader.close))
        self.readers.clear()
        whole = {digest: each.size for digest, each in self.cache.blobs().items()}
        self.run(self.cache.__aexit__())
        self.start()
        assert {digest: each.size for digest, each in self.cache.blobs().items()} == whole
        assert not self.cache.partial_blobs()

    @invariant()
    def invariants_hold(self) -> None:
        self.cache.check()

    @invariant()
    def the_disk_holds_no_more_than_the_limit(self) -> None:
        assert self.cache.used <= MAX_LIMIT
        assert bytes_on_disk(self.root) <= MAX_LIMIT

    @invariant()
    def what_is_whole_is_right(self) -> None:
        for digest, cached_blob in self.cache.blobs().items():
            assert cached_blob.size == len(BLOBS[digest])
            directory = self.cache.directory(digest)
            paths = map(directory.segment, range(len(layout_of(cached_blob.size).segments)))
            assert b"".join(path.read_bytes() for path in paths) == BLOBS[digest]

    @invariant()
    def what_is_read_stays(self) -> None:
        for digest, reader in self.readers:
            if digest in self.cache:
                assert self.run(reader.read()) == BLOBS[digest]


async def _in_loop(call: Callable[[], None]) -> None:
    """Run a function in the event loop, because it starts tasks."""
    call()


TestCacheUnderRandomHistories = CacheMachine.TestCase
TestCacheUnderRandomHistories.settings = settings(
    max_examples=25,
    stateful_step_count=25,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
