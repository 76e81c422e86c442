"""Limits, eviction, suspension and commits, on real files and a real index."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from pathlib import Path

import pytest

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.files import MAX_ORIGINS
from eagle_node.cache.window import MIN_WINDOW, Reading
from eagle_node.common.errors import DigestMismatch, NoSpace, Unavailable
from eagle_node.common.metrics import Metrics, total
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import background
from eagle_node.common.values import Digest, Origin, digest_of
from tests.support.waiting import until
from tests.unit.cache.builders import (
    MIB,
    ORIGIN,
    bytes_on_disk,
    complete,
    content,
    creating,
    fill,
    ingest,
    make_cache,
    open_files,
    opened,
    read_back,
    read_now,
    read_on,
    suspend,
)

DATA = content(3 * MIB)
DIGEST = digest_of(DATA)
FIRST = ByteRange(0, MIB)
ELSEWHERE = Origin("other.test")


async def add(cache: BlobCache, *seeds: int) -> list[Digest]:
    """Commit a blob of 1 MiB for each seed."""
    return [await ingest(cache, content(MIB, seed)) for seed in seeds]


async def test_the_least_recently_used_blob_is_evicted_first(root: Path) -> None:
    """The order survives a restart. A lower limit applies at the start."""
    async with make_cache(root) as cache:
        first, second, third = await add(cache, 1, 2, 3)
        cache.space.note_use(first)
    async with make_cache(root, limit=3 * MIB) as cache:
        assert list(cache.blobs()) == [second, third, first]
        (fourth,) = await add(cache, 4)
        assert list(cache.blobs()) == [third, first, fourth]
    async with make_cache(root, limit=2 * MIB) as cache:
        assert list(cache.blobs()) == [first, fourth]
    assert bytes_on_disk(root) == 2 * MIB


async def test_many_blobs_are_evicted_with_few_tasks_and_one_log_line(
    cache: BlobCache, root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A blob that returns before its turn is not deleted."""
    for number in range(200):
        await ingest(cache, b"%03d" % number)
    tasks = len(asyncio.all_tasks())
    with caplog.at_level("INFO"):
        cache.space.resize(1)
    assert len(asyncio.all_tasks()) - tasks < 20
    assert caplog.messages == ["evicted 200 blobs (600 B)"]
    cache.space.resize(0)
    returned = await ingest(cache, b"100")
    await until(lambda: list(root.glob("??/*")) == [cache.directory(returned)])
    assert await read_back(cache, returned) == b"100"


async def test_eviction_skips_pinned_blobs_and_takes_no_more_than_needed(cache: BlobCache) -> None:
    cache.space.resize(5 * MIB)
    pinned, _, _, *newer = await add(cache, 1, 2, 3, 4, 5)
    await cache.space.pin(pinned, pinned=True)
    added = await ingest(cache, content(MIB + 1))
    assert list(cache.blobs()) == [pinned, *newer, added]


async def test_partial_blobs_are_evicted_first(cache: BlobCache, root: Path) -> None:
    cache.space.resize(4 * MIB)
    whole = await add(cache, 1)
    await suspend(cache, DATA, ByteRange(1 * MIB, 3 * MIB))
    assert whole + await add(cache, 2, 3) == list(cache.blobs())
    assert not cache.has_any(DIGEST)
    await until(lambda: bytes_on_disk(root) == 3 * MIB)


@pytest.mark.parametrize("size", [8 * MIB, 1 << 40], ids=["fits", "too large"])
async def test_a_stated_size_takes_only_the_smallest_window(cache: BlobCache, size: int) -> None:
    cache.space.resize(6 * MIB + MIN_WINDOW)
    blobs = await add(cache, *range(6))
    file = await cache.create(DIGEST, size, ORIGIN)
    assert list(cache.blobs()) == blobs
    cache.release(file)


async def test_a_size_above_the_maximum_is_refused(cache: BlobCache) -> None:
    with pytest.raises(Unavailable, match="maximum blob size"):
        await cache.create(DIGEST, 1 << 62, ORIGIN)
    assert not cache.has_any(DIGEST)


async def test_concurrent_claims_never_exceed_the_limit(cache: BlobCache) -> None:
    """Those who come too late get a window."""
    cache.space.resize(12 * MIB)
    await add(cache, 1, 2, 3)
    async with AsyncExitStack() as stack:
        blobs = [content(6 * MIB, seed) for seed in range(4)]
        files = await asyncio.gather(
            *(stack.enter_async_context(creating(cache, b)) for b in blobs)
        )
        claims = (file.claim(each.range) for file in files for each in file.layout.segments)
        writers = list(filter(None, await asyncio.gather(*claims)))
        assert sum(each.left for each in writers) <= cache.used <= 12 * MIB
        assert cache.used == sum(file.window.allotted for file in files)
        assert any(file.window.is_sliding for file in files)


async def test_concurrent_claims_of_one_blob_take_its_size_once(cache: BlobCache) -> None:
    """The first of them waits for the disk's free space."""
    async with creating(cache, DATA) as file:
        await fill(file, DATA, ByteRange(0, MIN_WINDOW))
        await asyncio.sleep(0.3)  # the known free space expires
        rest = file.layout.split(ByteRange(MIN_WINDOW, file.size)) * 4
        writers = filter(None, await asyncio.gather(*map(file.claim, rest)))
        assert sum(each.left for each in writers) == file.size - MIN_WINDOW
        assert cache.used == file.size


async def test_files_that_wait_for_the_free_space_keep_the_limit_when_the_first_leaves(
    cache: BlobCache,
) -> None:
    """They share one query, which the first has started."""
    cache.space.resize(4 * MIB)
    await asyncio.sleep(0.3)  # the known free space expires
    async with AsyncExitStack() as files:
        opening = (files.enter_async_context(cache.space.temporary_file(MIB)) for _ in range(7))
        first, *others = map(asyncio.create_task, opening)
        await asyncio.sleep(0)
        first.cancel()
        outcomes = await asyncio.gather(*others, return_exceptions=True)
        assert [type(each) for each in outcomes if isinstance(each, BaseException)] == [NoSpace] * 2
        assert cache.used == 4 * MIB


async def test_the_disk_reserve_applies_whatever_the_limit(tmp_path: Path) -> None:
    async with make_cache(tmp_path, reserve=shutil.disk_usage(tmp_path).total * 2) as cache:
        assert await ingest(cache, DATA) not in cache
        assert "reserved" in cache.problem


async def test_a_full_disk_names_what_the_cache_cannot_give_back(tmp_path: Path) -> None:
    """``--unpin`` frees no replica."""
    async with make_cache(tmp_path) as cache:
        digest = await ingest(cache, DATA)
        await cache.space.pin(digest, pinned=True)
        cache.space.set_reserve(shutil.disk_usage(tmp_path).total * 2)
        assert cache.problem.endswith("(images --unpin)")
        cache.space.set_replicas([digest])
        assert "replicas of imports hold" in cache.problem


async def test_an_open_temporary_file_counts_against_the_limit(cache: BlobCache) -> None:
    cache.space.resize(4 * MIB)
    async with cache.space.temporary_file(3 * MIB):
        assert cache.used == 3 * MIB
        with pytest.raises(NoSpace, match="no room"):
            await cache.space.temporary_file(2 * MIB).__aenter__()
    assert await ingest(cache, DATA) in cache


async def test_a_blob_in_use_is_evicted_only_when_it_is_released(cache: BlobCache) -> None:
    await add(cache, 1)
    async with opened(cache, await ingest(cache, DATA)) as file:
        cache.space.resize(MIB)
        assert list(cache.blobs()) == [DIGEST]
        assert not await cache.space.drop(DIGEST)
        assert read_now(file) == DATA
    assert not cache.has_any(DIGEST)


async def test_an_upload_prevents_no_eviction_and_goes_on(cache: BlobCache, root: Path) -> None:
    """The space of the blob counts until the upload ends."""
    (upload,) = await cache.open_for_upload(await ingest(cache, DATA), len(DATA))
    with upload:
        assert await cache.space.drop(DIGEST)
        assert await cache.open(DIGEST) is None
        assert read_now(upload.file) == DATA
        assert cache.used == len(DATA)
    assert cache.used == 0
    await until(lambda: not open_files(root), what="the deleted file to be closed")


async def test_a_handle_ends_only_its_own_use(cache: BlobCache) -> None:
    async with opened(cache, await ingest(cache, DATA)) as file:
        second = cache.hold(file)
        assert second is not None
        second.close()
        second.close()
        assert not await cache.space.drop(DIGEST)


async def test_a_download_evicts_a_blob_that_is_uploaded_last(cache: BlobCache, root: Path) -> None:
    """The upload then ends, or the space would not be free."""
    cache.space.resize(4 * MIB)
    (upload,) = await cache.open_for_upload(await ingest(cache, DATA), len(DATA))
    with upload:
        _, second = await add(cache, 1, 2)
        assert list(cache.blobs()) == [DIGEST, second]
        assert read_now(upload.file) == DATA
        assert await ingest(cache, content(3 * MIB, 3)) in cache
        assert cache.used <= 4 * MIB
        with pytest.raises(Unavailable, match="evicted"):
            read_now(upload.file)
        await until(lambda: not open_files(root), what="the deleted file to be closed")


@pytest.mark.parametrize("is_replica", [True, False])
async def test_a_blob_that_has_to_stay_ends_an_upload_for_its_space(
    cache: BlobCache, is_replica: bool
) -> None:
    cache.space.resize(10 * MIB)
    other = content(8 * MIB, 1)
    digests = {digest_of(other)}
    if is_replica:
        cache.origins.set_imported(digests)
        cache.space.set_replicas(digests)
    else:
        cache.space.protect(digests)
    (upload,) = await cache.open_for_upload(await ingest(cache, DATA), len(DATA))
    with upload:
        async with creating(cache, other) as download:
            await download.make_room(len(other))
            assert cache.is_kept(download)
            assert cache.used <= cache.limit


@pytest.mark.parametrize("has_to_stay", [True, False])
async def test_only_a_blob_that_has_to_stay_displaces_a_running_preheat(
    cache: BlobCache, has_to_stay: bool
) -> None:
    """A ``keep`` entry that finds no room gives up its other layers too."""
    cache.space.resize(10 * MIB)
    other = content(8 * MIB, 1)
    if has_to_stay:
        cache.space.protect({digest_of(other)})
    with cache.space.preheating({await ingest(cache, DATA)}):
        async with creating(cache, other) as download:
            await download.make_room(len(other))
            assert cache.is_kept(download) == has_to_stay
    assert (digest_of(DATA) in cache) != has_to_stay


async def test_a_download_does_not_wait_for_an_upload_at_each_step(cache: BlobCache) -> None:
    """Its smallest window takes 30 steps, and each wait would take a second."""
    size = 1000 * MIB
    cache.space.resize(size + len(DATA))
    (upload,) = await cache.open_for_upload(await ingest(cache, DATA), len(DATA))
    first = await cache.create(digest_of(b"first"), size, ORIGIN)
    await first.make_room(size)
    with upload, first.window.cursor(Reading.CLIENT, first.range):
        second = await cache.create(digest_of(b"second"), size, ORIGIN)
        async with asyncio.timeout(15):
            while second.window.allotted < second.window.segments_size:
                await second.make_room(second.window.allotted + MIB)
        assert DIGEST in cache
    cache.release(first)
    cache.release(second)


@pytest.mark.parametrize("is_running", [True, False])
async def test_a_blob_is_kept_open_only_if_running_downloads_would_evict_it(
    cache: BlobCache, is_running: bool
) -> None:
    """A seeder's callers have yet to read it. Blobs that come one after the other are cached."""
    cache.space.resize(10 * MIB)
    other = content(8 * MIB, 1)
    await ingest(cache, DATA)

    async def keep_open() -> None:
        async with opened(cache, DIGEST) as file:
            cache.keep_open(file, 60)

    if not is_running:
        await keep_open()
    async with creating(cache, other) as download:
        if is_running:
            await keep_open()
        await download.make_room(len(other))
        assert (DIGEST in cache) == download.window.is_sliding == is_running
    cache.space.set_reserve(1 << 60)
    await until(lambda: not cache.used, what="the reserve to get its space")


@pytest.mark.parametrize("is_read_first", [True, False])
async def test_a_blob_that_a_peer_has_read_is_not_kept_from_downloads(
    cache: BlobCache, is_read_first: bool
) -> None:
    cache.space.resize(10 * MIB)
    other = content(8 * MIB, 1)
    await ingest(cache, DATA)
    async with creating(cache, other) as download:
        async with opened(cache, DIGEST) as file:
            with file.window.cursor(Reading.UPLOAD, file.range) as cursor:
                if is_read_first:
                    read_on(file, cursor)
                cache.keep_open(file, 60)
                await file.run(read_on, file, cursor)
        await download.make_room(len(other))
        assert cache.is_kept(download)


@pytest.mark.parametrize("is_scrub", [True, False])
async def test_the_reserve_gets_the_space_of_a_blob_that_is_read(
    cache: BlobCache, root: Path, is_scrub: bool
) -> None:
    """A reader that is no client does not keep the deleted file open."""
    await ingest(cache, DATA)
    async with AsyncExitStack() as stack:
        if is_scrub:
            await stack.enter_async_context(background(cache.verify(DIGEST, 1), name="scrub"))
            await until(lambda: cache.is_in_use(DIGEST))
        else:
            stack.enter_context((await cache.open_for_upload(DIGEST, len(DATA)))[0])
        cache.space.set_reserve(1 << 60)
        await until(lambda: not cache.used and not open_files(root), what="its space to be free")


@pytest.mark.parametrize("is_committed", [True, False])
async def test_a_download_that_exceeds_a_lowered_limit_is_evicted_at_its_end(
    cache: BlobCache, root: Path, is_committed: bool
) -> None:
    async with creating(cache, DATA) as file:
        await fill(file, DATA)
        cache.space.resize(MIB)
        if is_committed:
            await complete(cache, file, DATA)
    assert not cache.has_any(DIGEST)
    await until(lambda: not bytes_on_disk(root))


async def test_a_limit_below_the_pinned_size_is_refused_except_at_the_start(root: Path) -> None:
    async with make_cache(root, limit=8 * MIB) as cache:
        await cache.space.pin(await ingest(cache, DATA), pinned=True)
        await add(cache, 1)
        with pytest.raises(NoSpace, match="unpin"):
            cache.space.resize(MIB)
        assert (cache.limit, len(cache)) == (8 * MIB, 2)
    async with make_cache(root, limit=MIB) as cache:
        assert list(cache.blobs()) == [DIGEST]
        await cache.space.pin(DIGEST, pinned=False)
        assert not cache.blobs()


async def test_a_blob_that_cannot_fit_beside_the_pinned_ones_is_windowed_from_its_start(
    cache: BlobCache,
) -> None:
    """Otherwise it would evict all others before that is found out."""
    cache.space.resize(8 * MIB)
    await cache.space.pin(await ingest(cache, DATA), pinned=True)
    async with creating(cache, content(6 * MIB)) as file:
        assert file.window.is_sliding


async def test_the_metrics_follow_the_cache_and_a_duplicate_is_no_eviction(
    cache: BlobCache, metrics: Metrics
) -> None:
    cache.space.resize(9 * MIB)
    first, second, _ = await add(cache, 1, 2, 3)
    assert await cache.space.drop(first)
    assert await cache.space.drop(second, is_duplicate=True)
    gauges = (metrics.cache_used_bytes, metrics.cache_limit_bytes, metrics.cache_blobs)
    assert [total(each) for each in gauges] == [MIB, 9 * MIB, 1]
    assert total(metrics.cache_evictions) == 1


async def test_commit_and_drop_callbacks_run_while_the_files_exist(cache: BlobCache) -> None:
    called = []
    directory = cache.directory(DIGEST)
    cache.on_commit.append(lambda _: called.append(("commit", directory.exists())))
    cache.space.on_drop.append(lambda _: called.append(("drop", directory.exists())))
    assert await cache.space.drop(await ingest(cache, DATA))
    assert not await cache.space.drop(DIGEST)
    assert called == [("commit", True), ("drop", True)]
    assert not directory.exists()


async def test_a_blob_that_returns_right_after_its_eviction_keeps_its_files(
    cache: BlobCache,
) -> None:
    for _ in range(5):
        await ingest(cache, DATA)
        cache.space.resize(1)
        cache.space.resize(0)
    assert await read_back(cache, await ingest(cache, DATA)) == DATA


async def test_a_partial_blob_is_resumed_for_its_origin_only(cache: BlobCache) -> None:
    """Otherwise a client would get bytes that its registry has never sent."""
    await suspend(cache, DATA, FIRST)
    assert await cache.open(DIGEST) is None
    assert await cache.open(DIGEST, [ELSEWHERE]) is None
    async with opened(cache, DIGEST) as file:
        assert await cache.open(DIGEST, [ELSEWHERE]) is None
        assert list(file.pieces.here()) == [FIRST]
        await complete(cache, file, DATA)
    assert await read_back(cache, DIGEST) == DATA


async def test_another_origin_opens_a_blob_only_after_it_has_sent_all_of_it(
    cache: BlobCache, root: Path
) -> None:
    await ingest(cache, DATA)
    await suspend(cache, DATA, FIRST, ELSEWHERE)
    assert await cache.open(DIGEST, [ELSEWHERE]) is None
    await ingest(cache, DATA, ELSEWHERE)
    assert cache.origins.of(DIGEST) == [ORIGIN, ELSEWHERE]
    assert cache.used == bytes_on_disk(root) == len(DATA)


@pytest.mark.parametrize("is_whole", [False, True])
async def test_a_blob_stays_if_its_former_copy_is_evicted_for_it(
    root: Path, is_whole: bool
) -> None:
    """That copy is from another origin, and has the same directory."""
    async with make_cache(root, limit=len(DATA) + MIB) as cache:
        if is_whole:
            await ingest(cache, DATA)
        else:
            await suspend(cache, DATA, ByteRange(0, 5 * MIB // 2))
        await ingest(cache, DATA, ELSEWHERE)
        assert await read_back(cache, DIGEST) == DATA
    assert bytes_on_disk(root) == len(DATA)


async def test_the_stored_blob_is_verified_while_another_origin_has_a_file(
    cache: BlobCache,
) -> None:
    await ingest(cache, DATA)
    async with creating(cache, DATA, ELSEWHERE) as file:
        await complete(cache, file, DATA)
        assert await cache.verify(DIGEST)
        (cache.directory(DIGEST) / "data").write_bytes(DATA[::-1])
        assert not await cache.verify(DIGEST)


async def test_an_origin_that_overtakes_the_stored_download_outlasts_a_restart(root: Path) -> None:
    async with make_cache(root) as cache, creating(cache, DATA) as file:
        await ingest(cache, DATA, ELSEWHERE)
        await complete(cache, file, DATA)
    async with make_cache(root) as cache:
        assert set(cache.origins.of(DIGEST)) == {ORIGIN, ELSEWHERE}


async def test_a_cached_blob_keeps_its_origin_however_many_others_arrive(root: Path) -> None:
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
    async with make_cache(root) as cache:
        blobs = (DIGEST, await ingest(cache, b"since the start"))
        for number in range(MAX_ORIGINS):
            await cache.origins.add_download(digest_of(b"%d" % number), ELSEWHERE, is_stored=False)
        assert await read_back(cache, DIGEST) == DATA
        assert [cache.origins.of(each) for each in blobs] == [[ORIGIN], [ORIGIN]]
        await cache.space.drop(DIGEST)
        assert cache.origins.came_from(DIGEST, [ORIGIN]), "containerd may still have it"


async def test_wrong_content_is_deleted_instead_of_suspended(cache: BlobCache) -> None:
    async with creating(cache, DATA) as file:
        with pytest.raises(DigestMismatch, match="the bytes are"):
            await fill(file, content(len(DATA), 1))
    assert not cache.has_any(DIGEST)
    assert not cache.origins.of(DIGEST)
    await until(lambda: not cache.directory(DIGEST).exists())


async def test_untrusted_pieces_are_not_resumed(cache: BlobCache) -> None:
    async with creating(cache, DATA) as file:
        file.pieces.distrust()
        await fill(file, DATA, FIRST)
    assert not cache.has_any(DIGEST)


async def test_a_discarded_file_is_closed_though_somebody_keeps_it(
    cache: BlobCache, root: Path
) -> None:
    """Tracebacks do, until the garbage collector runs."""
    file = await cache.create(DIGEST, len(DATA), ORIGIN)
    await fill(file, DATA, FIRST)
    cache.discard(file, Unavailable("broken off"))
    await until(lambda: not open_files(root), what="its files to be closed")
    assert cache.hold(file) is None
    with pytest.raises(Unavailable, match="broken off"):
        read_now(file)


async def test_all_who_open_a_blob_at_once_share_one_file(cache: BlobCache) -> None:
    await suspend(cache, DATA, FIRST)
    handles = await asyncio.gather(*(cache.open(DIGEST, [ORIGIN]) for _ in range(8)))
    files = set()
    for handle in handles:
        assert handle is not None
        files.add(handle.file)
        handle.close()
    assert len(files) == 1


@pytest.mark.parametrize("turns", range(1, 8))
@pytest.mark.parametrize("is_whole", [True, False])
async def test_a_blob_may_be_evicted_while_it_is_opened(
    cache: BlobCache, root: Path, is_whole: bool, turns: int
) -> None:
    await (ingest(cache, DATA) if is_whole else suspend(cache, DATA, FIRST))
    opening = asyncio.create_task(cache.open(DIGEST, [ORIGIN]))
    await pass_turns(turns)
    cache.space.resize(1)
    if (handle := await opening) is not None:
        with handle:
            assert read_now(handle.file, FIRST) == DATA[: FIRST.stop]
    assert not cache.has_any(DIGEST)
    await until(lambda: not bytes_on_disk(root))


@pytest.mark.parametrize("turns", range(1, 8))
@pytest.mark.parametrize(
    "begin",
    [
        pytest.param(lambda cache: opened(cache, DIGEST), id="open"),
        pytest.param(lambda cache: creating(cache, DATA), id="create"),
    ],
)
async def test_a_cancelled_opening_does_not_disturb_the_next(
    cache: BlobCache,
    begin: Callable[[BlobCache], AbstractAsyncContextManager[BlobFile]],
    turns: int,
) -> None:
    await suspend(cache, DATA, FIRST)
    async with AsyncExitStack() as stack:
        opening = asyncio.ensure_future(stack.enter_async_context(begin(cache)))
        await pass_turns(turns)
        opening.cancel()
        with suppress(asyncio.CancelledError):
            await opening
    await until(lambda: not cache.is_in_use(DIGEST))
    handle = await cache.open(DIGEST, [ORIGIN])
    if handle is None:
        assert not cache.has_any(DIGEST)  # the cancelled creation has replaced the partial blob
        async with creating(cache, DATA) as file:
            await complete(cache, file, DATA)
    else:
        with handle:
            await complete(cache, handle.file, DATA)
    assert await read_back(cache, DIGEST) == DATA


async def pass_turns(count: int) -> None:
    """Let the event loop run so many times. Threads get a moment in each."""
    for _ in range(count):
        await asyncio.sleep(0.0001)


async def test_a_file_stays_open_for_all_who_have_waited_for_it(cache: BlobCache) -> None:
    """A seeder answers a call without a pause, so each user has left before the next one wakes."""
    await ingest(cache, DATA)

    async def use() -> BlobFile:
        handle = await cache.open(DIGEST)
        assert handle is not None
        with handle:
            return handle.file

    (file,) = set(await asyncio.gather(*(use() for _ in range(8))))
    assert cache.hold(file) is None, "the last one closes it"
