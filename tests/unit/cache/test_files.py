"""What survives a restart, a kill and an upgrade."""

from __future__ import annotations

import asyncio
import os
import random
import socket
import sqlite3
import struct
import subprocess
import sys
import time
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.cache.files import FORMAT, Descriptor, Header, blob_directory, recover
from eagle_node.cache.hashes import root_of
from eagle_node.common.errors import StartError
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import Digest, Origin, digest_hex, digest_of
from tests.support.users import NOBODY, public_directory
from tests.support.waiting import until
from tests.unit.cache import kill_victim
from tests.unit.cache.builders import (
    MIB,
    ORIGIN,
    bytes_on_disk,
    complete,
    content,
    creating,
    fill,
    hashes_of,
    ingest,
    make_cache,
    opened,
    overwrite,
    read_back,
    read_now,
    suspend,
)

DATA = content(3 * MIB + 5)
DIGEST = digest_of(DATA)
FIRST = ByteRange(0, MIB)
ELSEWHERE = Origin("other.test")


def write_old_blob(root: Path, data: bytes) -> None:
    """A blob as releases with a file for each segment have stored it."""
    directory = blob_directory(root, digest_of(data))
    directory.mkdir(parents=True)
    (directory / f"{digest_hex(digest_of(data))}.0000").write_bytes(data)
    (directory / "whole").write_text(f'{{"size":{len(data)},"layout":5}}')
    (directory / "torrents").write_bytes(b"le")


@pytest.mark.parametrize("size", [0, 1, 16 << 10, len(DATA)])
async def test_a_blob_is_one_plain_file_and_survives_a_restart(root: Path, size: int) -> None:
    data = content(size)
    async with make_cache(root) as cache:
        digest = await ingest(cache, data)
    assert (blob_directory(root, digest) / "data").read_bytes() == data
    async with make_cache(root) as cache:
        assert cache.offered() == {digest: size}
        assert await read_back(cache, digest) == data


@pytest.mark.parametrize("is_released", [True, False], ids=["stopped", "killed"])
async def test_a_partial_blob_is_resumed_after_a_restart(root: Path, is_released: bool) -> None:
    footer = ByteRange(3 * MIB, len(DATA))
    async with make_cache(root) as cache:
        file = await cache.create(DIGEST, len(DATA), ORIGIN)
        await fill(file, DATA, FIRST)
        await fill(file, DATA, footer)
        if is_released:
            cache.release(file)
    async with make_cache(root) as cache:
        assert await cache.open(DIGEST, [ELSEWHERE]) is None
        async with opened(cache, DIGEST) as file:
            assert list(file.pieces.here()) == [FIRST, footer]
            await complete(cache, file, DATA)
            assert read_now(file) == DATA


async def test_untrusted_pieces_do_not_survive_a_kill(root: Path) -> None:
    async with make_cache(root) as killed, creating(killed, DATA) as file:
        file.pieces.distrust()
        await fill(file, DATA, FIRST)
        async with make_cache(root) as cache, opened(cache, DIGEST) as resumed:
            assert not resumed.pieces.here()


async def test_origins_survive_eviction_and_a_restart(root: Path) -> None:
    async with make_cache(root) as cache:
        await cache.origins.add(await ingest(cache, DATA), ELSEWHERE)
        await cache.space.drop(DIGEST)
    async with make_cache(root) as cache:
        assert cache.origins.of(DIGEST) == [ORIGIN, ELSEWHERE]
        assert cache.origins.came_from(DIGEST, [Origin("third.test"), ELSEWHERE])
        assert not cache.origins.came_from(DIGEST, [Origin("third.test")])


async def test_a_blob_and_its_origin_are_kept_even_if_the_index_fails(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with make_cache(root) as cache:
        with closing(sqlite3.connect(root / "index.sqlite", isolation_level=None)) as index:
            abort = "BEGIN SELECT RAISE(ABORT, 'disk is full'); END"
            index.execute(f"CREATE TRIGGER refusal BEFORE INSERT ON came_from {abort}")
        await ingest(cache, DATA)
    assert "disk is full" in caplog.text
    async with make_cache(root) as cache:
        assert cache.origins.of(DIGEST) == [ORIGIN]
        assert await read_back(cache, DIGEST) == DATA


async def test_a_whole_blob_of_another_format_is_kept(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Its hashes are computed again, even if their checksum is right. That is no damage."""
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
    path = blob_directory(root, DIGEST) / "hashes"
    header = Header(size=len(DATA)).encode()
    hashes = path.read_bytes()[len(header) :][::-1]
    newer = Header(size=len(DATA), origin=ORIGIN, checksum=root_of(hashes), format=FORMAT + 1)
    path.write_bytes(newer.encode() + hashes)
    async with make_cache(root) as cache:
        assert await read_back(cache, DIGEST) == DATA
    assert not caplog.messages


async def test_partial_blobs_of_other_formats_are_removed_with_one_line(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Other files are left alone. The next start logs nothing."""
    async with make_cache(root) as cache:
        await ingest(cache, DATA)
    newer = Header(size=len(DATA), format=FORMAT + 1)
    overwrite(blob_directory(root, DIGEST) / "hashes", 0, newer.encode())
    write_old_blob(root, b"one")
    write_old_blob(root, b"two")
    (root / "aa").write_text("a file where a directory could be")
    (root / "lost+found").mkdir()
    for _ in range(2):
        async with make_cache(root) as cache:
            assert not cache.blobs()
    (line,) = caplog.messages
    assert line.startswith("removed 3 blobs of another format")
    assert not any(cache.directory(digest_of(each)).exists() for each in (DATA, b"one", b"two"))
    assert (root / "lost+found").exists()


async def test_blobs_of_another_user_stay_and_are_named(caplog: pytest.LogCaptureFixture) -> None:
    """As after a start as root."""
    with public_directory() as root:
        async with make_cache(root) as cache:
            await ingest(cache, DATA)
        directory = blob_directory(root, DIGEST)
        directory.parent.chmod(0o777)
        directory.chmod(0o700)
        os.seteuid(NOBODY)
        try:
            assert not recover(root)
        finally:
            os.seteuid(0)
        assert [each.digest for each in recover(root)] == [DIGEST]
    (line,) = caplog.messages
    assert f"belong to another user, such as {directory}" in line


async def test_files_that_were_created_just_before_a_kill_are_no_blob(root: Path) -> None:
    directory = blob_directory(root, DIGEST)
    directory.mkdir(parents=True)
    (directory / "data").touch()
    async with make_cache(root) as cache:
        assert not cache.has_any(DIGEST)


async def test_a_pin_outlives_its_blob_and_can_then_be_removed_but_not_added(root: Path) -> None:
    other = content(7)
    async with make_cache(root) as cache:
        for data in (DATA, other):
            await cache.space.pin(await ingest(cache, data), pinned=True)
            (cache.directory(digest_of(data)) / "data").unlink()
    async with make_cache(root) as cache:
        assert not cache.space.is_pinned(DIGEST)
        await suspend(cache, DATA, FIRST)
        assert cache.space.is_pinned(await ingest(cache, DATA))
        assert not await cache.space.pin(digest_of(other), pinned=True)
        assert await cache.space.pin(digest_of(other), pinned=False)
        assert not cache.space.is_pinned(await ingest(cache, other))


async def test_a_file_in_the_place_of_the_cache_is_a_start_error(root: Path) -> None:
    await asyncio.to_thread(root.touch)
    with pytest.raises(StartError, match=str(root)):
        await make_cache(root).__aenter__()


def write_blob(root: Path, data: bytes) -> Digest:
    """A verified blob, faster than a cache would add it."""
    directory = blob_directory(root, digest_of(data))
    directory.mkdir(parents=True)
    hashes = hashes_of(data)
    header = Header(size=len(data), origin=ORIGIN, checksum=root_of(hashes))
    (directory / "data").write_bytes(data)
    (directory / "hashes").write_bytes(header.encode() + hashes)
    return digest_of(data)


@pytest.mark.slow
async def test_5000_blobs_are_offered_soon_after_the_start(root: Path) -> None:
    digests = [write_blob(root, b"%d" % number) for number in range(5000)]
    began = time.process_time()
    async with make_cache(root) as cache:
        assert cache.offered().keys() == set(digests)
        assert time.process_time() - began < 3
        assert await read_back(cache, digests[4321]) == b"4321"


@given(
    st.builds(
        Header,
        size=st.integers(0, MAX_SIZE),
        origin=st.from_regex(r"[a-z.:]{0,300}", fullmatch=True),
        checksum=st.none() | st.binary(min_size=32, max_size=32),
    ),
    st.integers(0, 511),
    st.integers(1, 255),
)
def test_a_header_with_a_changed_byte_is_never_another_header(
    header: Header, offset: int, change: int
) -> None:
    line = bytearray(header.encode())
    assert len(line) == 512
    assert Header.decode(bytes(line)) == header
    line[offset] ^= change
    assert Header.decode(bytes(line)) in (None, header)


def run_and_kill(root: Path, seed: int) -> None:
    """Start a process that adds blobs, and SIGKILL it soon after one of its commits."""
    moments = random.Random(seed)
    command = [sys.executable, "-m", kill_victim.__name__, str(root), str(seed)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as victim:
        assert next(islice(victim.stdout or (), moments.randrange(9), None), None)
        time.sleep(moments.uniform(0, 0.02))
        victim.kill()


async def test_a_killed_process_leaves_no_wrong_blob_and_no_uncounted_bytes(root: Path) -> None:
    """A blob that was being deleted may be a miss."""
    for seed in range(3):
        run_and_kill(root, seed)
        async with make_cache(root, limit=kill_victim.LIMIT) as cache:
            for digest in cache.blobs():
                data = await read_back(cache, digest)
                assert data is None or digest_of(data) == digest
            assert cache.blobs()
        assert bytes_on_disk(root) <= kill_victim.LIMIT


async def test_an_event_loop_goes_on_while_a_descriptor_is_slow_to_close() -> None:
    """A socket that lingers stands for a deleted file on a slow disk."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        unread = socket.create_connection(listener.getsockname())
        unread.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 60))
        with suppress(BlockingIOError):
            while True:
                unread.send(bytes(1 << 20), socket.MSG_DONTWAIT)
        link = Path(f"/proc/self/fd/{unread.fileno()}")

        async def drop_last_reference() -> None:
            Descriptor(unread.detach())
            await until(lambda: not link.exists())

        async with asyncio.timeout(10):  # the loop that may block is a second one
            await asyncio.to_thread(asyncio.run, drop_last_reference())
