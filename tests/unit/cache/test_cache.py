"""Rules of the cache, on real files and a real index."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.files import BlobDirectory, blob_directory, boot_and_layout
from eagle_node.cache.partial_blob import Phase
from eagle_node.common.errors import DigestMismatch, NoSpace, StartError, Unavailable
from eagle_node.common.layout import LAYOUT_VERSION, layout_of
from eagle_node.common.values import Digest, Origin, digest_of
from tests.support.process import run
from tests.support.waiting import until
from tests.unit.cache.builders import (
    MIB,
    add_segments,
    bytes_on_disk,
    content,
    ingest,
    make_cache,
    read_back,
)

DATA = content(3 * MIB)
DIGEST = digest_of(DATA)
LAYOUT = layout_of(len(DATA))
ALL = set(range(len(LAYOUT.segments)))


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "cache"


def segment_files(root: Path, digest: Digest) -> list[str]:
    directory = blob_directory(root, digest)
    return sorted(path.name[-4:] for path in directory.path.glob("*.????"))


def age(root: Path, boot: str = "an earlier one") -> None:
    """Make the index one that an earlier boot of this machine has written."""
    connection = sqlite3.connect(root / "index.sqlite")
    for table in ("committed", "arriving"):
        connection.execute(f"UPDATE {table} SET boot = ?", [boot])
    connection.commit()
    connection.close()


def overwrite(path: Path, data: bytes) -> None:
    path.write_bytes(data)


async def test_a_committed_blob_survives_a_restart(root: Path) -> None:
    """Bytes, size and recency are those from before."""
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
        assert (len(cache), cache.used) == (1, 3 * MIB)
    async with make_cache(root) as cache:
        assert DIGEST in cache
        assert cache.used == 3 * MIB
        assert await read_back(cache, DIGEST) == DATA


async def test_the_least_recently_used_blob_goes_first(root: Path) -> None:
    """Reading counts as use, across a restart too."""
    blobs = [content(MIB, seed) for seed in range(4)]
    async with make_cache(root, limit=3 * MIB) as cache:
        first, second, third = [await ingest(cache, blob) for blob in blobs[:3]]
        await read_back(cache, first)
    async with make_cache(root, limit=3 * MIB) as cache:
        assert list(cache.blobs()) == [second, third, first]
        fourth = await ingest(cache, blobs[3])
        assert set(cache.blobs()) == {third, first, fourth}


async def test_a_blob_that_is_being_read_is_not_evicted(root: Path) -> None:
    """The cache has no space until the reader is closed."""
    async with make_cache(root, limit=3 * MIB) as cache:
        await ingest(cache, DATA)
        reader = cache.open(DIGEST)
        assert reader is not None
        other = content(MIB, 1)
        with pytest.raises(NoSpace):
            await ingest(cache, other)
        assert not await cache.drop(DIGEST)
        assert await reader.read() == DATA
        reader.close()
        await ingest(cache, other)
        assert DIGEST not in cache
        cache.check()


async def test_the_no_space_error_names_the_flags(root: Path) -> None:
    async with make_cache(root, limit=MIB) as cache:
        with pytest.raises(NoSpace, match=r"(?s)--cache-size.*--cache-reserve"):
            await ingest(cache, DATA)
        assert cache.used == 0
        assert bytes_on_disk(root) == 0


async def test_the_disk_reserve_applies_whatever_the_limit(root: Path) -> None:
    async with make_cache(root, reserve=shutil.disk_usage(root.parent).total * 2) as cache:
        with pytest.raises(NoSpace, match="reserved"):
            await ingest(cache, DATA)
        with pytest.raises(NoSpace, match="--cache-reserve"):
            cache.check_space()


async def test_blobs_are_evicted_for_inodes_too(root: Path) -> None:
    """A disk full of small files has bytes left, and takes no other file."""
    await run(["mkdir", str(root)])
    await run(["mount", "-t", "tmpfs", "-o", "nr_inodes=150", "tmpfs", str(root)])
    try:
        async with make_cache(root) as cache:
            blobs = [await ingest(cache, content(1000, seed)) for seed in range(40)]
            assert blobs[0] not in cache
            assert blobs[-1] in cache
            cache.check()
    finally:
        await run(["umount", "--lazy", str(root)])


async def test_a_reservation_counts_before_its_bytes_are_there(root: Path) -> None:
    """Two downloads cannot reserve the same space."""
    async with make_cache(root, limit=4 * MIB) as cache:
        one = await cache.begin(DIGEST, 3 * MIB)
        one.reserve(ALL)
        other = await cache.begin(digest_of(b"other"), 3 * MIB)
        other.reserve([0])
        with pytest.raises(NoSpace):
            other.reserve(ALL)
        await cache.suspend(one)
        other.reserve(ALL)
        cache.check()


async def test_a_temporary_file_counts_against_the_limit_until_it_is_closed(root: Path) -> None:
    async with make_cache(root, limit=4 * MIB) as cache:
        async with cache.reserve_file(3 * MIB) as file:
            assert os.fstat(file.fileno()).st_size == 3 * MIB
            assert cache.used == 3 * MIB
            with pytest.raises(NoSpace, match="--cache-size"):
                await ingest(cache, DATA)
        assert cache.used == 0
        await ingest(cache, DATA)
        assert bytes_on_disk(root) == 3 * MIB


async def test_wrong_content_leaves_nothing_behind(root: Path) -> None:
    """Not a file, not a row, nothing to resume."""
    async with make_cache(root) as cache:
        dropped: list[Digest] = []
        cache.on_drop.append(dropped.append)
        partial_blob = await cache.begin(digest_of(b"another"), len(DATA))
        await add_segments(cache, partial_blob, DATA)
        await partial_blob.verify()
        assert isinstance(partial_blob.error, DigestMismatch)
        await cache.suspend(partial_blob)
        assert dropped == [partial_blob.digest]
        assert cache.resumable(partial_blob.digest) is None
        assert not blob_directory(root, partial_blob.digest).path.exists()
    async with make_cache(root) as cache:
        assert (len(cache), cache.resumable(partial_blob.digest)) == (0, None)


async def test_a_suspended_blob_resumes_with_its_complete_segments(root: Path) -> None:
    """Incomplete files are deleted, because the quota does not count them."""
    async with make_cache(root) as cache:
        partial_blob = await cache.begin(DIGEST, len(DATA))
        await add_segments(cache, partial_blob, DATA, [0, 2])
        partial_blob.reserve([1])
        overwrite(partial_blob.directory.segment(1), b"half")
        await cache.suspend(partial_blob)
        assert segment_files(root, DIGEST) == ["0000", "0002"]
        assert cache.resumable(DIGEST) == len(DATA)
        partial_blob = await cache.begin(DIGEST, len(DATA))
        assert partial_blob.resumed == {0, 2}
        await add_segments(cache, partial_blob, DATA)
        await partial_blob.verify()
        await cache.commit(partial_blob, b"le")
        assert await read_back(cache, DIGEST) == DATA


async def test_a_restart_in_the_same_boot_resumes(root: Path) -> None:
    """The page cache outlives a process, so verified segments are still good."""
    async with make_cache(root) as cache:
        partial_blob = await cache.begin(DIGEST, len(DATA))
        await add_segments(cache, partial_blob, DATA, [1])
        overwrite(partial_blob.directory.segment(0), b"half")
    async with make_cache(root) as cache:
        assert cache.resumable(DIGEST) == len(DATA)
        assert segment_files(root, DIGEST) == ["0001"]
        assert (await cache.begin(DIGEST, len(DATA))).resumed == {1}


@pytest.mark.parametrize(
    "boot", ["an earlier one", boot_and_layout(LAYOUT_VERSION - 1)], ids=["boot", "layout"]
)
async def test_segments_of_another_boot_or_layout_are_not_resumed(root: Path, boot: str) -> None:
    """Unflushed data may be lost, and equal segment numbers may name other bytes."""
    async with make_cache(root) as cache:
        await add_segments(cache, await cache.begin(DIGEST, len(DATA)), DATA, [0])
    age(root, boot)
    async with make_cache(root) as cache:
        assert cache.resumable(DIGEST) is None
        assert bytes_on_disk(root) == 0
        assert (await cache.begin(DIGEST, len(DATA))).resumed == set()


async def test_blobs_of_an_earlier_boot_are_hashed_again(root: Path) -> None:
    """A power loss can damage committed files that were not flushed."""
    torn, right = content(MIB, 1), content(MIB, 2)
    async with make_cache(root) as cache:
        await ingest(cache, torn)
        await ingest(cache, right)
    age(root)
    overwrite(blob_directory(root, digest_of(torn)).segment(0), bytes(MIB))
    async with make_cache(root) as cache:
        assert set(cache.blobs()) == {digest_of(right)}
    assert not blob_directory(root, digest_of(torn)).path.exists()


async def test_a_blob_that_the_index_does_not_know_is_hashed(root: Path) -> None:
    """A crash between marker and index loses no blob, and lets no wrong one in."""
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
        await ingest(cache, b"small")
    (root / "index.sqlite").unlink()
    overwrite(blob_directory(root, digest_of(b"small")).segment(0), b"wrong")
    async with make_cache(root) as cache:
        assert set(cache.blobs()) == {DIGEST}


def truncate(directory: BlobDirectory) -> None:
    segment = directory.segment(1)
    segment.write_bytes(segment.read_bytes()[:-1])


def remark(content: object) -> Callable[[BlobDirectory], object]:
    """Replace a blob's marker by ``content``."""
    text = content if isinstance(content, str) else json.dumps(content)
    return lambda directory: (directory.path / "whole").write_text(text)


@pytest.mark.parametrize(
    "damage",
    [
        truncate,
        lambda directory: directory.segment(2).unlink(),
        lambda directory: (directory.path / "whole").rename(directory.path / "whole.part"),
        *map(remark, ['{"size": ', "[]", "7", {}, {"size": "7", "layout": 1}]),
        *(
            remark({"size": size, "layout": LAYOUT_VERSION})
            for size in (-1, 1 << 62, len(DATA) + 1, len(DATA) - 1, True, 1.5)
        ),
    ],
)
async def test_a_blob_needs_a_valid_marker_and_all_of_its_bytes(
    root: Path, damage: Callable[[BlobDirectory], object]
) -> None:
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
    damage(blob_directory(root, DIGEST))
    (root / "aa").write_text("a file where a directory could be")
    (root / "lost+found").mkdir()
    async with make_cache(root) as cache:
        assert DIGEST not in cache
        cache.check()


async def test_segments_that_are_lost_while_suspended_are_fetched_again(root: Path) -> None:
    """A resumption does not rely on a file that somebody has deleted or cut."""
    async with make_cache(root) as cache:
        partial_blob = await cache.begin(DIGEST, len(DATA))
        await add_segments(cache, partial_blob, DATA)
        await cache.suspend(partial_blob)
        partial_blob.directory.segment(0).unlink()
        overwrite(partial_blob.directory.segment(1), b"cut")
        resumed = await cache.begin(DIGEST, len(DATA))
        assert resumed.resumed == ALL - {0, 1}
        cache.check()
        assert cache.used == len(DATA) - LAYOUT.segments[1].stop


async def test_another_size_than_before_starts_afresh(root: Path) -> None:
    """Segments of another layout are of no use."""
    async with make_cache(root) as cache:
        partial_blob = await cache.begin(DIGEST, len(DATA))
        await add_segments(cache, partial_blob, DATA)
        await cache.suspend(partial_blob)
        assert (await cache.begin(DIGEST, len(DATA) + 1)).resumed == set()
        assert segment_files(root, DIGEST) == []


async def test_an_absurd_size_is_refused_before_it_costs_anything(root: Path) -> None:
    """Sizes are untrusted input."""
    async with make_cache(root) as cache:
        with pytest.raises(Unavailable, match="maximum blob size"):
            await cache.begin(DIGEST, 1 << 62)
        assert not cache.partial_blobs()


async def test_a_cancelled_start_can_be_tried_again(root: Path) -> None:
    """No partial state remains, and suspended segments are preserved."""
    async with make_cache(root) as cache:
        partial_blob = await cache.begin(DIGEST, len(DATA))
        await add_segments(cache, partial_blob, DATA, [0])
        await cache.suspend(partial_blob)
        starting = asyncio.create_task(cache.begin(DIGEST, len(DATA)))
        await asyncio.sleep(0)
        starting.cancel()
        await asyncio.wait([starting])
        assert starting.cancelled()
        assert not cache.partial_blobs()
        assert cache.resumable(DIGEST) == len(DATA)
        assert (await cache.begin(DIGEST, len(DATA))).resumed == {0}


async def test_suspended_segments_are_evicted_before_whole_blobs(root: Path) -> None:
    blob = content(MIB, 1)
    async with make_cache(root, limit=4 * MIB) as cache:
        await ingest(cache, blob)
        partial_blob = await cache.begin(DIGEST, len(DATA))
        await add_segments(cache, partial_blob, DATA)
        await cache.suspend(partial_blob)
        assert bytes_on_disk(root) == 4 * MIB
        await ingest(cache, content(MIB, 2))
        assert digest_of(blob) in cache
        assert cache.resumable(DIGEST) is None
        assert bytes_on_disk(root) == 2 * MIB


async def test_a_smaller_limit_evicts_at_the_next_start(root: Path) -> None:
    """The limit is hard from the first moment on."""
    async with make_cache(root) as cache:
        for seed in range(4):
            await ingest(cache, content(MIB, seed))
    async with make_cache(root, limit=2 * MIB) as cache:
        assert set(cache.blobs()) == {digest_of(content(MIB, seed)) for seed in (2, 3)}
        assert bytes_on_disk(root) == 2 * MIB


async def test_commit_and_drop_callbacks_run_while_the_files_exist(root: Path) -> None:
    heard: list[tuple[str, bool]] = []

    async with make_cache(root) as cache:

        def listen(cache: BlobCache, what: str) -> None:
            def tell(digest: Digest) -> None:
                heard.append((what, cache.directory(digest).segment(0).exists()))

            (cache.on_commit if what == "commit" else cache.on_drop).append(tell)

        listen(cache, "commit")
        listen(cache, "drop")
        await ingest(cache, DATA)
        assert await cache.drop(DIGEST)
        assert not await cache.drop(DIGEST)
    assert heard == [("commit", True), ("drop", True)]


async def test_a_disk_error_at_commit_is_no_space(root: Path) -> None:
    """The blob does not become visible, and its segments are kept."""
    async with make_cache(root) as cache:
        partial_blob = await cache.begin(DIGEST, len(DATA))
        await add_segments(cache, partial_blob, DATA)
        await partial_blob.verify()
        assert partial_blob.phase is Phase.VERIFIED
        (partial_blob.directory.path / ".whole.part").mkdir()
        with pytest.raises(NoSpace, match="cannot commit"):
            await cache.commit(partial_blob, b"le")
        assert DIGEST not in cache
        await cache.suspend(partial_blob)
        assert (await cache.begin(DIGEST, len(DATA))).resumed == ALL


def refuse(root: Path, change: str) -> None:
    """Have the index refuse ``change`` of its table of whole blobs, as one on a full disk does."""
    connection = sqlite3.connect(root / "index.sqlite")
    connection.execute(
        f"CREATE TRIGGER refusal BEFORE {change} ON committed"
        " BEGIN SELECT RAISE(ABORT, 'disk is full'); END"
    )
    connection.close()


def permit(root: Path) -> None:
    """Let the index accept writes again."""
    connection = sqlite3.connect(root / "index.sqlite")
    connection.execute("DROP TRIGGER refusal")
    connection.close()


async def test_a_blob_is_committed_by_its_marker_even_if_the_index_fails(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    heard: list[Digest] = []
    async with make_cache(root) as cache:
        cache.on_commit.append(heard.append)
        refuse(root, "INSERT")
        assert await ingest(cache, DATA) == DIGEST
        assert heard == [DIGEST]
        assert "disk is full" in caplog.text
        assert await read_back(cache, DIGEST) == DATA
        cache.check()
    permit(root)
    async with make_cache(root) as cache:
        assert await read_back(cache, DIGEST) == DATA


async def test_no_commit_callback_runs_for_a_blob_that_is_evicted_during_its_commit(
    root: Path,
) -> None:
    heard: list[Digest] = []
    async with make_cache(root) as cache:
        cache.on_commit.append(heard.append)
        coming = asyncio.create_task(ingest(cache, DATA))
        while not cache.has_own_copy(DIGEST):
            await asyncio.wait([coming], timeout=0)
        assert await cache.drop(DIGEST)
        await coming
        assert heard == []
    async with make_cache(root) as cache:
        assert len(cache) == 0


def recency(root: Path) -> list[str]:
    """Digests in the order in which the index says that they were used."""
    connection = sqlite3.connect(root / "index.sqlite")
    rows = connection.execute("SELECT digest FROM committed ORDER BY used").fetchall()
    connection.close()
    return [digest for (digest,) in rows]


async def test_a_failed_recency_write_is_logged_once_and_retried(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:

    async def logged(text: str) -> None:
        async def is_there() -> bool:
            return text in caplog.text

        await until(is_there, what=f"the log to say {text!r}")

    caplog.set_level("INFO")
    async with make_cache(root, recency_flush_s=0.01) as cache:
        other = await ingest(cache, content(MIB, 1))
        await ingest(cache, DATA)
        refuse(root, "UPDATE OF used")
        await read_back(cache, other)
        await logged("cannot save when blobs were last used")
        assert recency(root) == [other, DIGEST]
        permit(root)
        await logged("saving when blobs were last used again")
        assert recency(root) == [DIGEST, other]
    assert caplog.text.count("cannot save") == 1


async def test_a_full_disk_does_not_keep_a_cache_from_closing(root: Path) -> None:
    """What was used last is forgotten then."""
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
        await read_back(cache, DIGEST)
        refuse(root, "UPDATE OF used")


async def test_a_deleted_cache_directory_is_no_space(root: Path) -> None:
    """Clients are then served without caching."""
    async with make_cache(root, reserve=1) as cache:
        partial_blob = await cache.begin(DIGEST, len(DATA))
        shutil.rmtree(root)
        with pytest.raises(NoSpace, match="cannot use"):
            partial_blob.reserve([0])


async def test_a_file_in_the_place_of_the_cache_is_a_start_error(root: Path) -> None:
    """The error names the path."""
    overwrite(root, b"a file")
    with pytest.raises(StartError, match=str(root)):
        await make_cache(root).__aenter__()


async def test_a_lower_limit_evicts_blobs_in_use_when_they_are_closed(root: Path) -> None:
    async with make_cache(root) as cache:
        first = await ingest(cache, content(2 * MIB, 1))
        await ingest(cache, content(2 * MIB, 2))
        reader = cache.open(first)
        assert reader is not None
        cache.resize(MIB)
        assert cache.limit == MIB
        assert set(cache.blobs()) == {first}
        cache.check()
        with pytest.raises(NoSpace):
            await ingest(cache, content(MIB, 3))
        assert await reader.read() == content(2 * MIB, 1)
        reader.close()
        assert not cache.blobs()
        assert bytes_on_disk(root) == 0
        await ingest(cache, content(MIB, 3))


async def test_a_download_that_exceeds_a_lowered_limit_is_evicted_at_commit(root: Path) -> None:
    async with make_cache(root) as cache:
        data = content(2 * MIB, 1)
        partial_blob = await cache.begin(digest_of(data), len(data))
        await add_segments(cache, partial_blob, data)
        cache.resize(MIB)
        await partial_blob.verify()
        await cache.commit(partial_blob, b"le")
        cache.check()
        assert not cache.blobs()


def outdate(root: Path, digest: Digest) -> None:
    """Make a blob one that a node of another layout has committed."""
    marker = blob_directory(root, digest).path / "whole"
    content = json.loads(marker.read_bytes())
    marker.write_text(json.dumps({**content, "layout": LAYOUT_VERSION - 1}))


async def test_blobs_of_another_layout_are_dropped_with_one_line(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """An upgrade is not damage, so there is no warning."""
    async with make_cache(root) as cache:
        digests = [await ingest(cache, content(MIB, seed)) for seed in range(3)]
    for digest in digests:
        outdate(root, digest)
    caplog.set_level("INFO")
    async with make_cache(root) as cache:
        assert not cache.blobs()
        cache.check()
    assert bytes_on_disk(root) == 0
    (line,) = [each for each in caplog.records if each.levelname != "DEBUG"]
    assert line.levelname == "INFO"
    assert line.getMessage().startswith("3 blobs of another layout (3.0 MiB) are dropped")
    caplog.clear()
    async with make_cache(root):
        assert not caplog.records


async def test_a_pin_outlives_a_blob_of_another_layout(root: Path) -> None:
    """The pin applies when the blob is downloaded again, even after restarts and failures."""
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
        await cache.pin(DIGEST, pinned=True)
    outdate(root, DIGEST)
    async with make_cache(root) as cache:
        assert not cache.is_pinned(DIGEST)
        await cache.suspend(await cache.begin(DIGEST, len(DATA)))
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
        assert cache.is_pinned(DIGEST)
        cache.check()
    async with make_cache(root) as cache:
        assert cache.is_pinned(DIGEST)


async def test_a_pending_pin_can_be_removed(root: Path) -> None:
    """Other missing blobs can be neither pinned nor unpinned."""
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
        await cache.pin(DIGEST, pinned=True)
    outdate(root, DIGEST)
    async with make_cache(root) as cache:
        assert not await cache.pin(DIGEST, pinned=True)
        assert await cache.pin(DIGEST, pinned=False)
        assert not await cache.pin(DIGEST, pinned=False)
        await ingest(cache, DATA)
        assert not cache.is_pinned(DIGEST)


async def test_a_limit_below_the_pinned_size_is_refused(root: Path) -> None:
    async with make_cache(root, limit=8 * MIB) as cache:
        pinned, other = [await ingest(cache, content(2 * MIB, seed)) for seed in (1, 2)]
        await cache.pin(pinned, pinned=True)
        with pytest.raises(NoSpace, match="unpin"):
            cache.resize(MIB)
        assert (cache.limit, set(cache.blobs())) == (8 * MIB, {pinned, other})
    async with make_cache(root, limit=MIB) as cache:
        assert set(cache.blobs()) == {pinned}
        await cache.pin(pinned, pinned=False)
        assert not cache.blobs()


async def test_segments_of_another_origin_are_not_resumed(tmp_path: Path) -> None:
    """Otherwise a client would get bytes that its registry has never sent."""
    one, other = Origin("one.test"), Origin("other.test")
    for origins, resumed in ((one, one), {0}), ((one, other), set()):
        root = tmp_path / str(origins[1])
        async with make_cache(root) as cache:
            partial_blob = await cache.begin(DIGEST, len(DATA), origins[0])
            await add_segments(cache, partial_blob, DATA, [0])
            await cache.suspend(partial_blob)
        async with make_cache(root) as cache:
            assert (cache.resumable(DIGEST, origins[1]) is not None) == bool(resumed)
            assert (await cache.begin(DIGEST, len(DATA), origins[1])).resumed == resumed


async def test_origins_survive_eviction_and_a_restart(tmp_path: Path) -> None:
    one, other = Origin("one.test"), Origin("other.test")
    async with make_cache(tmp_path) as cache:
        await ingest(cache, DATA, one)
        await cache.add_origin(DIGEST, other)
        await cache.drop(DIGEST)
    async with make_cache(tmp_path) as cache:
        assert cache.came_from(DIGEST, [one])
        assert cache.came_from(DIGEST, [Origin("third.test"), other])
        assert not cache.came_from(DIGEST, [Origin("third.test")])
        assert set(cache.origins_of(DIGEST)) == {one, other}
