"""Clients share a download, and every download ends."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest

from eagle_node.cache.window import Reading
from eagle_node.common.errors import DigestMismatch, NoProgress, NoSpace, Unavailable
from eagle_node.common.layout import MAX_SIZE, layout_of
from eagle_node.common.metrics import by_label, total
from eagle_node.common.ranges import ByteRange
from eagle_node.download.download import Download
from eagle_node.download.from_origin import OriginSource
from eagle_node.registry.credentials import ClientCredentials
from eagle_node.registry.responses import BlobPermission
from tests.integration.download.builders import (
    RIGHT,
    LocalNode,
    Nodes,
    blob_of,
    for_ever,
    refusal,
)
from tests.support import KIB, MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

SIZE = 4 * MIB + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
PIECE = layout_of(SIZE).piece_size
LARGE = random_bytes(12 * MIB, 1)
"""Three times a cache of 4 MiB."""


async def test_concurrent_clients_share_one_download(node: LocalNode) -> None:
    source = node.origins.add(DATA)
    assert set(await asyncio.gather(*(node.read(BLOB) for _ in range(12)))) == {DATA}
    await node.until_idle()
    assert source.opened == [(0, None)]
    assert node.cache.is_whole(BLOB.digest)


async def test_an_error_reaches_all_clients_and_is_not_cached(
    nodes: Nodes, node: LocalNode
) -> None:
    source = node.origins.add(DATA, hold_at=MIB)
    source.breaks = {0: 2 * MIB}
    source.break_with = refusal()
    bodies = [bytearray() for _ in range(5)]
    clients = [nodes.start_reading(node, BLOB, into=body) for body in bodies]
    await until(lambda: all(bodies))
    source.may_send.set()
    errors = await asyncio.gather(*clients, return_exceptions=True)
    assert set(map(str, errors)) == {"no"}
    assert await node.read(BLOB) == DATA


@pytest.mark.parametrize("size", [0, 1000, SIZE])
async def test_wrong_content_lacks_its_last_byte_and_is_not_kept(
    node: LocalNode, size: int
) -> None:
    node.origins.add(DATA).data = bytes(size)
    body = bytearray()
    with pytest.raises(DigestMismatch):
        await node.read(BLOB, into=body)
    await node.until_idle()
    assert len(body) < (SIZE if size == SIZE else 1)
    assert (node.cache.has_any(BLOB.digest), node.cache.used) == (False, 0)
    assert total(node.metrics.digest_mismatches) == 1


@pytest.mark.parametrize("is_open", [True, False], ids=["open", "closed"])
@pytest.mark.parametrize("asker", ["client", "preheat", "child"])
async def test_a_wrong_range_fails_no_later_request_that_waits_for_the_digest(
    nodes: Nodes, asker: str, is_open: bool
) -> None:
    data = DATA if asker == "preheat" else DATA[: 100 * KIB]
    blob = blob_of(data)
    node = await nodes.start(linger_s=60.0 if is_open else 0.0)
    source = node.origins.add(data)
    source.data = bytes(len(data))
    assert await node.read(blob, ByteRange(0, 9)) == bytes(9)
    if not is_open:
        await node.until_idle()
    source.data = data
    if asker == "preheat":
        await node.manager.fetch(blob, RIGHT)
    reader = await nodes.start(node) if asker == "child" else node  # no origin has it for the child
    assert await reader.read(blob) == data


async def test_an_origin_that_stays_wrong_after_a_range_sends_one_more_copy(
    node: LocalNode,
) -> None:
    source = node.origins.add(DATA)
    source.data = bytes(SIZE)
    await node.read(BLOB, ByteRange(0, 9))
    with pytest.raises(DigestMismatch):
        await node.manager.fetch(BLOB, RIGHT)
    assert source.sent == 2 * SIZE


async def test_a_denied_download_continues_with_the_latest_credentials(
    nodes: Nodes, node: LocalNode
) -> None:
    """An expired token does not fail the download if another reader has a valid one."""
    source = node.origins.add(DATA, hold_at=MIB)
    source.breaks = {0: 2 * MIB}
    source.break_with = refusal()
    tokens = [RIGHT, ClientCredentials("Bearer older"), ClientCredentials("Bearer new")]
    node.origins.allowed.update(tokens)
    clients = []
    for token in tokens:
        body = bytearray()
        clients.append(nodes.start_reading(node, BLOB, who=token, into=body))
        await until(body.__len__)
    source.may_send.set()
    assert set(await asyncio.gather(*clients)) == {DATA}
    assert node.origins.fetched == [RIGHT, tokens[-1]]
    has_permission = [node.authorizations.get(BLOB, each) is not None for each in tokens]
    assert has_permission == [False, True, True]


async def test_a_size_that_is_only_stated_evicts_nothing(nodes: Nodes) -> None:
    node = await nodes.start(cache_size=8 * MIB)
    await node.add(DATA)
    node.origins.add(LARGE)
    node.origins.head = BlobPermission(size=7 * MIB)
    with pytest.raises(Unavailable, match="changed while it was read"):
        await node.read(blob_of(LARGE), ByteRange(0, 10))
    assert node.cache.is_whole(BLOB.digest)


async def test_an_impossible_size_is_refused(node: LocalNode) -> None:
    node.origins.head = BlobPermission(size=MAX_SIZE + 1)
    with pytest.raises(Unavailable, match="maximum blob size"):
        await node.read(BLOB, ByteRange(0, 10))


async def test_a_download_of_ranges_ends_without_readers_and_the_next_keeps_its_bytes(
    nodes: Nodes,
) -> None:
    node = await nodes.start(linger_s=0.01)
    source = node.origins.add(DATA)
    for stop in (PIECE, 2 * PIECE):
        assert await node.read(BLOB, ByteRange(0, stop)) == DATA[:stop]
        await node.until_idle()
        assert not node.cache.is_in_use(BLOB.digest)
    assert source.opened == [(0, PIECE), (PIECE, 2 * PIECE)]


async def test_each_client_gets_its_range_while_downloads_end_and_begin(nodes: Nodes) -> None:
    node = await nodes.start(linger_s=0.001)
    source = node.origins.add(DATA)

    async def client(first: int) -> None:
        for start in range(first, SIZE - 9, 128 * KIB):
            assert await node.read(BLOB, ByteRange(start, start + 9)) == DATA[start : start + 9]

    await asyncio.gather(*(client(number * PIECE) for number in range(3)))
    assert source.sent == 3 * 32 * PIECE


@pytest.mark.parametrize("has_seeder", [False, True])
async def test_clients_that_leave_at_any_moment_do_not_affect_the_others(
    nodes: Nodes, has_seeder: bool
) -> None:
    seeder = await nodes.start(linger_s=0.01)
    node = await nodes.start(seeder, linger_s=0.01) if has_seeder else seeder
    for each in nodes.started:
        each.origins.add(DATA)
    chance = random.Random(1)

    async def client(patience_s: float | None) -> None:
        start = chance.randrange(SIZE - MIB)
        wanted = chance.choice([None, *[ByteRange(start, start + chance.randrange(1, MIB))] * 5])
        with suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                body = await node.read(BLOB, wanted)
            assert body == (DATA[wanted.start : wanted.stop] if wanted else DATA)

    for _ in range(3):
        await asyncio.gather(*(client(chance.random() / 20) for _ in range(8)), client(None))
        await node.until_idle()
        await node.cache.space.drop(BLOB.digest)
    await until(lambda: not any(each.cache.is_in_use(BLOB.digest) for each in nodes.started))
    assert not by_label(node.metrics.fallbacks).get("registry")


async def test_a_blob_that_a_client_has_read_survives_a_stop(nodes: Nodes) -> None:
    """Its origin is recorded too, so that it can be served while the registry is down."""
    node = await nodes.start(name="kept")
    node.origins.add(DATA)
    await node.read(BLOB)
    await node.stop()
    node = await nodes.start(name="kept")
    assert node.manager.has_copy_for(await node.manager.request(BLOB, RIGHT))


async def test_a_stop_keeps_the_pieces_for_the_next_start(nodes: Nodes) -> None:
    node = await nodes.start(name="kept")
    node.origins.add(DATA, hold_at=MIB)
    with await node.open(BLOB):
        await node.until_received(BLOB, MIB)
    await node.stop()
    node = await nodes.start(name="kept")
    source = node.origins.add(DATA)
    assert await node.read(BLOB) == DATA
    assert source.opened == [(MIB, None)]


async def test_a_download_that_is_stopped_before_its_first_step_ends(node: LocalNode) -> None:
    download = node.downloads.start(await node.manager.request(BLOB, RIGHT))
    await node.downloads.__aexit__()
    assert not node.downloads.running()
    with pytest.raises(Unavailable, match="cancelled"):
        await download.wait_opened()


# Damage and space


@pytest.mark.parametrize("wanted", [None, ByteRange(MIB - 5, MIB + 5)])
async def test_only_a_damaged_piece_is_fetched_again(
    node: LocalNode, wanted: ByteRange | None
) -> None:
    source = await node.add(DATA)
    node.damage(BLOB, MIB)
    assert await node.read(BLOB, wanted) == (DATA[wanted.start : wanted.stop] if wanted else DATA)
    assert source.opened == [(MIB, MIB + PIECE)]
    await until(lambda: node.cache.is_whole(BLOB.digest))


async def test_an_origin_cannot_repair_a_blob_with_other_bytes(node: LocalNode) -> None:
    source = await node.add(DATA)
    source.data = bytes(SIZE)
    node.damage(BLOB, MIB)
    body = bytearray()
    with pytest.raises(DigestMismatch):
        await node.read(BLOB, into=body)
    assert body == DATA[:MIB]
    source.data = DATA
    assert await node.read(BLOB) == DATA


async def test_a_blob_larger_than_the_cache_passes_through_it_for_all_its_readers(
    nodes: Nodes,
) -> None:
    node = await nodes.start(cache_size=4 * MIB)
    source = node.origins.add(LARGE)
    assert await asyncio.gather(*(node.read(blob_of(LARGE)) for _ in range(2))) == [LARGE] * 2
    assert source.sent <= 1.5 * len(LARGE)
    assert node.cache.used <= 4 * MIB


async def test_a_blob_that_fits_now_is_fetched_though_its_window_lingers(nodes: Nodes) -> None:
    node = await nodes.start(cache_size=4 * MIB, linger_s=2.0)
    node.origins.add(LARGE)
    blob = blob_of(LARGE)
    assert await node.read(blob) == LARGE
    node.cache.space.resize(2 * len(LARGE))
    await node.manager.fetch(blob, RIGHT)
    assert node.cache.is_whole(blob.digest)


@pytest.mark.parametrize("reading", [Reading.CLIENT, Reading.UPLOAD])
async def test_a_fetch_ends_with_the_reason_while_a_window_is_still_read(
    nodes: Nodes, reading: Reading
) -> None:
    node = await nodes.start(cache_size=4 * MIB, linger_s=0.2)
    node.origins.add(LARGE)
    blob = blob_of(LARGE)
    with await node.manager.open(await node.manager.request(blob, RIGHT)) as opened:
        node.cache.space.resize(2 * len(LARGE))
        cursor = opened.file.window.cursor(reading, opened.file.range)
        with cursor, pytest.raises(NoSpace, match="try again when they have ended"):
            await asyncio.wait_for(node.manager.fetch(blob, RIGHT), 10)
    await until(lambda: not node.cache.is_in_use(blob.digest))
    await node.manager.fetch(blob, RIGHT)
    assert node.cache.is_whole(blob.digest)


async def test_a_blob_larger_than_the_cache_is_not_fetched_for_nobody(nodes: Nodes) -> None:
    node = await nodes.start(cache_size=4 * MIB)
    source = node.origins.add(LARGE)
    with pytest.raises(NoSpace, match="too small"):
        await node.manager.fetch(blob_of(LARGE), RIGHT)
    assert source.sent <= 2 * MIB


# Every download ends


class Faulty(OriginSource):
    """It fails once, after it has claimed the first pieces."""

    has_failed = False

    async def fetch(self, download: Download) -> None:
        if self.has_failed:
            await super().fetch(download)
            return
        self.has_failed = True
        file = await download.open(SIZE, age_s=0.0)
        writer = await file.claim(file.range)
        assert writer is not None
        with writer:
            await self.fail(download)

    async def fail(self, download: Download) -> None:
        raise NotImplementedError


class Hanging(Faulty):
    async def fail(self, download: Download) -> None:
        await for_ever()


class SwallowingCancellation(Faulty):
    async def fail(self, download: Download) -> None:
        with suppress(asyncio.CancelledError):
            await for_ever()
        await for_ever()


class Raising(Faulty):
    async def fail(self, download: Download) -> None:
        raise ZeroDivisionError("a bug")


class CancellingItself(Faulty):
    async def fail(self, download: Download) -> None:
        raise asyncio.CancelledError


class ChangingTheSize(Faulty):
    async def fail(self, download: Download) -> None:
        await download.open(SIZE + 1)


@pytest.mark.parametrize("source", [Hanging, SwallowingCancellation])
async def test_a_download_that_hangs_is_replaced_behind_the_open_response(
    nodes: Nodes, source: type[Faulty]
) -> None:
    node = await nodes.start(origin_source=source, deadline_s=1.0)
    node.origins.add(DATA)
    assert set(await asyncio.gather(node.read(BLOB), node.read(BLOB))) == {DATA}
    assert by_label(node.metrics.blob_failures) == {"NoProgress": 1}


@pytest.mark.parametrize(
    ("source", "text"),
    [
        (Raising, "has raised ZeroDivisionError"),
        (CancellingItself, "was cancelled"),
        (ChangingTheSize, "disagree on the size"),
    ],
)
async def test_a_fault_of_a_source_ends_its_download_and_the_next_one_works(
    nodes: Nodes, source: type[Faulty], text: str, caplog: pytest.LogCaptureFixture
) -> None:
    node = await nodes.start(origin_source=source)
    node.origins.add(DATA)
    download = node.downloads.start(await node.manager.request(BLOB, RIGHT))
    with pytest.raises(Unavailable, match=text):
        await download.wait_finished()
    assert ("a bug" in caplog.text) == (source is Raising)
    assert await node.read(BLOB) == DATA


@pytest.mark.parametrize("has_answered", [False, True])
async def test_an_origin_that_hangs_for_ever_fails_its_clients(
    nodes: Nodes, has_answered: bool
) -> None:
    node = await nodes.start(deadline_s=0.5)
    source = node.origins.add(DATA, hold_at=0)
    if not has_answered:
        source.may_answer.clear()
    with pytest.raises(NoProgress):
        await node.read(BLOB)
    assert not node.downloads.running()


@pytest.mark.parametrize("has_answered", [False, True])
async def test_a_stalled_download_ends_only_after_its_last_client_has_left(
    nodes: Nodes, has_answered: bool
) -> None:
    """The next client asks the origin again. The bytes that have arrived stay."""
    node = await nodes.start(linger_s=0.1)
    source = node.origins.add(DATA, hold_at=2 * MIB)
    if not has_answered:
        source.may_answer.clear()
    first, last = (nodes.start_reading(node, BLOB) for _ in range(2))
    await source.until(opened=1)
    first.cancel()
    await asyncio.wait([last], timeout=1.5)
    (download,) = node.downloads.running()
    last.cancel()
    await until(download.finished.done)
    again = node.origins.add(DATA)
    assert await node.read(BLOB) == DATA
    assert again.sent == SIZE - download.received
    assert not total(node.metrics.blob_failures)


async def test_a_stalled_download_is_kept_for_a_client_that_waits_for_its_permission(
    nodes: Nodes,
) -> None:
    node = await nodes.start(linger_s=0.1)
    source = node.origins.add(DATA)
    source.may_answer.clear()
    first = nodes.start_reading(node, BLOB)
    await source.until(opened=1)
    last = nodes.start_reading(node, BLOB)
    first.cancel()
    await asyncio.wait([last], timeout=1.5)
    source.may_answer.set()
    assert await last == DATA
    assert len(source.opened) == 1


async def test_a_source_that_outlives_its_download_opens_no_file(nodes: Nodes) -> None:
    has_ended = asyncio.Event()

    class Late(OriginSource):
        async def fetch(self, download: Download) -> None:
            with suppress(asyncio.CancelledError):
                await for_ever()
            with pytest.raises(Unavailable, match="has ended"):
                await download.open(SIZE)
            has_ended.set()

    node = await nodes.start(origin_source=Late, deadline_s=0.5)
    with pytest.raises(NoProgress):
        await node.read(BLOB)
    await until(has_ended.is_set)
    assert not node.cache.is_in_use(BLOB.digest)
