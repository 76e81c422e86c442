"""A seeder's replies to peers."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import libtorrent as lt
import pytest
from msgspec.structs import replace

from eagle_node.cache.reader import UnverifiedOrigin
from eagle_node.common.errors import BadDigest, Denied, DigestMismatch, Unavailable
from eagle_node.common.layout import LAYOUT_VERSION, layout_of
from eagle_node.common.tasks import RateLimit, background
from eagle_node.common.values import NodeId, Origin, digest_of
from eagle_node.download.download import Download
from eagle_node.download.manager import DownloadManager
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.download.prefetcher import Prefetcher
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import BadName
from eagle_node.registry.responses import BlobPermission
from eagle_node.rpc.messages import (
    MAX_AGE_MS,
    FetchReply,
    FetchRequest,
    HeartbeatEvent,
    InlineEvent,
    LayoutEvent,
    SegmentEvent,
)
from eagle_node.seeder.service import SeederService
from eagle_node.torrent.metainfo import INLINE_LIMIT
from tests.integration.download.builders import (
    RIGHT,
    WRONG,
    Parts,
    Script,
    ScriptedOrigin,
    ScriptedRegistry,
    add_segment,
    blob_of,
    own_node,
    parts,
)
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, ORIGIN, content, ingest

SIZE = 4 * MIB + 9
DATA = content(SIZE)
DIGEST = digest_of(DATA)
BLOB = blob_of(DATA)
COUNT = len(layout_of(SIZE).segments)
ALL = list(range(COUNT))


class Seeder:
    """A seeder service whose origin is scripted."""

    def __init__(self, local: Parts) -> None:
        self.local = local
        self.registry, self.origin = ScriptedRegistry(), ScriptedOrigin(DATA)
        self.reports = 0
        self.upload, self.scheduler = RateLimit(0), OriginScheduler()
        manager = DownloadManager(local.downloads, self.registry.authorizations(), self.origin)
        self.prefetcher = Prefetcher(manager, self.scheduler, limit=64 * MIB)
        self.service = SeederService(
            manager=manager,
            prefetcher=self.prefetcher,
            scheduler=self.scheduler,
            own_node=own_node(trackers=("http://192.0.2.1:6969",)),
            upload=self.upload,
            remember_size=lambda digest, size: None,
            registry_at=lambda url: "registry.test",
            report=self.report,
        )

    async def report(self) -> None:
        """Tell the tracker."""
        self.reports += 1

    def fetch(self, **fields: Any) -> AsyncGenerator[FetchReply, None]:
        """A peer's call, with the right credentials by default."""
        return self.service.fetch(replace(FetchRequest(blob=BLOB, credentials=RIGHT), **fields))

    async def all(self, **fields: Any) -> list[FetchReply]:
        """All replies except heartbeats."""
        return await rest(self.fetch(**fields))


async def rest(replies: AsyncIterator[FetchReply]) -> list[FetchReply]:
    return [each async for each in replies if not isinstance(each, HeartbeatEvent)]


async def until_announced(replies: AsyncIterator[FetchReply], count: int) -> list[FetchReply]:
    """The replies up to this number of segments, without heartbeats."""
    reported: list[FetchReply] = []
    while len(numbers(reported)) < count or not reported:
        if not isinstance(reply := await anext(replies), HeartbeatEvent):
            reported.append(reply)
    return reported


def numbers(replies: list[FetchReply]) -> list[int]:
    return [reply.index for reply in replies if isinstance(reply, SegmentEvent)]


def aged(reply: FetchReply, age_ms: int = MAX_AGE_MS) -> FetchReply:
    """The same reply with another permission age."""
    assert isinstance(reply, LayoutEvent | InlineEvent)
    return replace(reply, age_ms=age_ms)


@pytest.fixture
async def seeder(local: Parts) -> AsyncIterator[Seeder]:
    running = Seeder(local)
    yield running
    await running.prefetcher.aclose()


async def test_layout_first_then_every_segment_as_it_becomes_ready(seeder: Seeder) -> None:
    """The download with the client's credentials also authorizes it. Eviction repeats it."""
    replies = await seeder.all()
    assert aged(replies[0]) == LayoutEvent(
        node_id=NodeId("0" * 32), size=SIZE, version=LAYOUT_VERSION, bittorrent_port=4321
    )
    assert sorted(numbers(replies)) == ALL
    assert (seeder.registry.checked, seeder.reports) == ([], 1)
    assert await seeder.local.cache.drop(DIGEST)
    assert sorted(numbers(await seeder.all())) == ALL


async def test_a_cached_blob_is_authorized_and_urgent_segments_come_first(seeder: Seeder) -> None:
    await ingest(seeder.local.cache, DATA)
    replies = await seeder.all(urgent_segments=(3, 1))
    assert isinstance(replies[0], LayoutEvent)
    assert numbers(replies) == [1, 3, 0, 2, *range(4, COUNT)]
    assert seeder.registry.checked == [RIGHT]
    assert numbers(await seeder.all(only_urgent=True, urgent_segments=(2, COUNT + 7))) == [2]
    for who in (WRONG, ANONYMOUS):
        with pytest.raises(Denied):
            await seeder.all(credentials=who)


@pytest.mark.parametrize("size", [INLINE_LIMIT, SIZE])
async def test_a_copy_from_another_registry_is_sent_only_as_far_as_it_has_matched(
    seeder: Seeder, size: int
) -> None:
    """The client may control its registry, which here knows only the first bytes."""
    blob = blob_of(DATA[:size])
    await ingest(seeder.local.cache, DATA[:size], Origin("other.test"))
    seeder.origin.compared_with = DATA[:9]
    with pytest.raises(UnverifiedOrigin, match="from another registry"):
        await seeder.all(blob=blob, only_urgent=True, urgent_segments=(0,))
    replies = seeder.fetch(blob=blob)
    with pytest.raises(Unavailable):
        await anext(each async for each in replies if isinstance(each, SegmentEvent | InlineEvent))


async def test_no_roots_come_from_another_registrys_download(seeder: Seeder) -> None:
    """Its bytes may be wrong, even if the client's registry has sent the blob earlier."""
    await seeder.local.cache.add_origin(DIGEST, ORIGIN)
    await seeder.local.open(DATA, Script(DATA, before="write"), origins=[Origin("other.test")])
    with pytest.raises(UnverifiedOrigin, match="from another registry"):
        await seeder.service.roots(BLOB, RIGHT)


async def test_heartbeats_say_that_a_blob_is_queued(seeder: Seeder) -> None:
    """So the peer does not take the silence for a stall."""
    seeder.origin.use(Script(DATA, before="write"))
    seeder.local.downloads.on_start.append(seeder.scheduler.queued.add)
    async with aclosing(seeder.fetch()) as replies:
        await until_announced(replies, 0)
        assert await anext(replies) == HeartbeatEvent(received=0, queued=True)


@pytest.mark.parametrize("size", [0, 1, INLINE_LIMIT])
@pytest.mark.parametrize(("cached", "urgent"), [(False, False), (False, True), (True, False)])
async def test_small_blobs_are_sent_inline_after_verification(
    seeder: Seeder, size: int, cached: bool, urgent: bool
) -> None:
    data = DATA[:size]
    seeder.origin.source = Script(data)
    if cached:
        await ingest(seeder.local.cache, data)
    [reply] = await seeder.all(blob=blob_of(data), only_urgent=urgent)
    assert aged(reply) == InlineEvent(data=data)


@pytest.mark.parametrize("size", [INLINE_LIMIT + 1, 1000])
@pytest.mark.parametrize("cached", [False, True])
async def test_replies_have_the_age_of_the_permission(
    seeder: Seeder, size: int, cached: bool
) -> None:
    """A blob from another seeder has the age that this seeder reported."""
    data, reported_s = DATA[:size], 299.0

    async def another(download: Download) -> None:
        download.set_authorized(reported_s)
        await Script(data)(download)

    seeder.origin.source = another
    if cached:
        await ingest(seeder.local.cache, data)
        seeder.registry.head = BlobPermission(size=None, age_s=reported_s)
    reply = (await seeder.all(blob=blob_of(data)))[0]
    assert isinstance(reply, LayoutEvent if size > INLINE_LIMIT else InlineEvent)
    assert reported_s * 1000 <= reply.age_ms < (reported_s + 60) * 1000


async def test_heartbeats_continue_while_the_upload_limit_delays_a_reply(seeder: Seeder) -> None:
    data = DATA[:1000]
    await ingest(seeder.local.cache, data)
    seeder.upload.rate = 1
    replies = seeder.fetch(blob=blob_of(data))
    while await anext(replies) != HeartbeatEvent(received=len(data)):
        pass
    seeder.upload.rate = 0
    assert [type(reply) for reply in await rest(replies)] == [InlineEvent]


async def test_many_peers_share_one_download_and_get_all_segments(seeder: Seeder) -> None:
    source = seeder.origin.use(Script(DATA))
    reported = await asyncio.gather(*(seeder.all() for _ in range(20)))
    assert all(sorted(numbers(replies)) == ALL for replies in reported)
    assert source.calls == 1


async def test_a_slow_peer_misses_no_segment(seeder: Seeder) -> None:
    """Segments that become ready during a reply are sent next."""
    may_go_on = asyncio.Event()

    async def origin(download: Download) -> None:
        await download.begin(SIZE)
        for index in ALL:
            await add_segment(download, DATA, index)
            if index == 0:
                await may_go_on.wait()

    seeder.origin.source = origin
    replies = seeder.fetch()
    assert numbers(await until_announced(replies, 1)) == [0]
    may_go_on.set()
    await seeder.local.downloads.running()[DIGEST].wait_finished()
    assert sorted(numbers(await rest(replies))) == ALL[1:]


async def test_metainfo_from_another_seeder_is_forwarded_before_its_bytes_arrive(
    seeder: Seeder,
) -> None:
    """The calling peer may be this seeder's parent."""
    may_end = asyncio.Event()

    async def swarm(download: Download) -> None:
        partial_blob = await download.begin(SIZE)
        await add_segment(download, DATA, 0)
        other = partial_blob.layout.segments[3]
        download.add_announced(dataclasses.replace(download.seeded[0], segment=other))
        await may_end.wait()
        raise Unavailable("this ends here")

    seeder.origin.source = swarm
    replies = seeder.fetch()
    assert sorted(numbers(await until_announced(replies, 2))) == [0, 3]
    may_end.set()
    with pytest.raises(Unavailable):
        await until_announced(replies, 1)


@pytest.mark.parametrize("is_cached", [False, True])
async def test_a_peer_is_authorized_again_if_the_download_is_denied_to_another_client(
    seeder: Seeder, is_cached: bool
) -> None:
    """Heartbeats continue meanwhile. Without the blob, it starts its own download."""
    refusing = seeder.origin.for_wrong
    denied = asyncio.create_task(seeder.all(credentials=WRONG))
    await refusing.called.wait()
    replies = seeder.fetch()
    assert isinstance(await anext(replies), HeartbeatEvent)
    await seeder.registry.was_checked.wait()
    if is_cached:
        await ingest(seeder.local.cache, DATA)
        seeder.registry.may_answer.clear()
    refusing.proceed()
    with pytest.raises(Denied):
        await denied
    if is_cached:
        assert isinstance(await anext(replies), HeartbeatEvent)
        await until(lambda: seeder.registry.checked == [RIGHT, RIGHT])
        seeder.registry.may_answer.set()
    assert sorted(numbers(await rest(replies))) == ALL


async def test_a_blob_that_is_committed_during_authorization_is_not_fetched_twice(
    seeder: Seeder,
) -> None:
    source = seeder.origin.use(Script(DATA, before="write"))
    seeder.registry.may_answer.clear()
    first = asyncio.create_task(seeder.all())
    await source.called.wait()
    second = asyncio.create_task(seeder.all())
    await seeder.registry.was_checked.wait()
    source.proceed()
    await first
    seeder.registry.may_answer.set()
    assert numbers(await second) == ALL
    assert source.calls == 1


async def test_wrong_content_ends_every_stream_with_an_error(seeder: Seeder) -> None:
    """Peers know then that their segments are wrong, even if they asked for only one."""
    seeder.origin.source = Script(content(SIZE, 1))
    await until_announced(single := seeder.fetch(only_urgent=True, urgent_segments=(0,)), 1)
    results = await asyncio.gather(seeder.all(), seeder.all(), rest(single), return_exceptions=True)
    assert {type(result) for result in results} == {DigestMismatch}
    assert len(seeder.local.session) == 0


async def test_a_peer_disconnect_does_not_affect_other_peers(seeder: Seeder) -> None:
    """One leaves before the layout, although it has started the download; another after it."""
    source = seeder.origin.use(Script(DATA, before="begin"))
    source.may_write.clear()
    async with background(seeder.all(), name="first"):
        await source.called.wait()
        staying = asyncio.create_task(seeder.all())
    source.may_begin.set()
    async with aclosing(seeder.fetch()) as replies:
        await until_announced(replies, 0)
    source.proceed()
    assert (sorted(numbers(await staying)), source.calls) == (ALL, 1)


async def test_get_metainfo_returns_the_torrent_of_a_whole_blob(seeder: Seeder) -> None:
    metainfo = await seeder.service.get_metainfo(f"http://r.test:5000/v2/team/app/blobs/{DIGEST}")
    info = lt.load_torrent_buffer(metainfo)
    decoded: Any = lt.bdecode(metainfo)
    assert (decoded[b"info"][b"private"], len(decoded[b"info"][b"file tree"])) == (1, COUNT)
    assert list(info.trackers) == ["http://192.0.2.1:6969/announce"]


@pytest.mark.parametrize(
    "url",
    [
        *("", "not a url", "http://", "http://[::1/v2/app/blobs/sha256:0", f"/v2/a/blobs/{DIGEST}"),
        *(f"http://r.test/{path}" for path in ("", "v2/", "v2/app/manifests/latest")),
        *(f"http://r.test/v2/../blobs/{DIGEST}", "http://r.test/v2/a/blobs/sha256:short"),
    ],
)
async def test_a_url_that_is_not_a_blob_is_refused(seeder: Seeder, url: str) -> None:
    with pytest.raises((BadName, BadDigest)):
        await seeder.service.get_metainfo(url)


async def test_segments_are_seeded_while_the_peers_call_is_open(tmp_path: Path) -> None:
    async with parts(tmp_path, linger_s=0.2) as local:
        async with aclosing(Seeder(local).fetch(only_urgent=True, urgent_segments=(2,))) as replies:
            await until_announced(replies, 1)
            finished = local.downloads.running()[DIGEST].finished
            await asyncio.wait([finished], timeout=0.6)
            assert (finished.done(), len(local.session)) == (False, 1)
        await asyncio.wait([finished])


async def test_single_segments_are_fetched_alone_and_reused_for_the_blob(seeder: Seeder) -> None:
    source = seeder.origin.use(Script(DATA))
    asking = seeder.fetch(only_urgent=True)
    assert isinstance((await until_announced(asking, 0))[0], LayoutEvent)
    reading = seeder.fetch(only_urgent=True, urgent_segments=(3, 1))
    assert numbers(await until_announced(reading, 2)) == sorted(source.written) == [1, 3]
    assert sorted(numbers(await seeder.all())) == sorted(source.written) == ALL
    assert await rest(asking) == await rest(reading) == []
    assert DIGEST in seeder.local.cache


async def test_a_prefetch_call_returns_at_once_and_authorized_peers_join_its_download(
    seeder: Seeder,
) -> None:
    source = seeder.origin.use(Script(DATA, before="begin"))
    for _ in range(3):
        layer = BlobDescriptor(digest=DIGEST, size=SIZE)
        seeder.service.prefetch(BLOB.repository, [layer], RIGHT)
    await source.called.wait()
    with pytest.raises(Denied):
        await seeder.all(credentials=WRONG)
    source.proceed()
    assert sorted(numbers(await seeder.all())) == ALL
    assert source.calls == 1
