"""A peer requests single segments from a real seeder, whose registry counts the bytes."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from eagle_node.common.layout import layout_of
from eagle_node.common.net import parse_address
from eagle_node.common.values import digest_of
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.messages import (
    FetchReply,
    FetchRequest,
    LayoutEvent,
    SegmentEvent,
)
from tests.support import http
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, blob_url, pull_blob
from tests.support.registry import Registry, docker_registry
from tests.support.upload import upload_blob
from tests.support.waiting import until
from tests.unit.cache.builders import MIB, content

SIZE = 20 * MIB + 9
DATA = content(SIZE)
DIGEST = digest_of(DATA)
BLOB = BlobRef(Repository(NAME, REPOSITORY), DIGEST)
SEGMENTS = layout_of(SIZE).segments
PROBE = 1
"""Bytes that the seeder asks for to learn the size."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """A registry with one blob, a seeder, and a peer's side of the wire."""

    registry: Registry
    node: Node
    client: SeederClient

    def fetch(self, **fields: Any) -> AsyncGenerator[FetchReply, None]:
        """The stream of one call."""
        request = FetchRequest(blob=BLOB, credentials=ANONYMOUS, **fields)
        return self.client.fetch(parse_address(self.node.metainfo), request)

    async def sent(self) -> int:
        """Bytes of the blob that the registry has sent."""
        return (await self.registry.blob_bytes()).get(DIGEST, 0)

    async def has_sent(self, expected: int) -> bool:
        """Wait until the registry's log has this many bytes. It logs after sending."""

        async def written_down() -> bool:
            return await self.sent() >= expected

        await until(written_down, what="the registry to write down what it has sent")
        return await self.sent() == expected


@asynccontextmanager
async def cluster(directory: Path) -> AsyncIterator[Cluster]:
    async with docker_registry(directory / "registry") as registry:
        await upload_blob(registry, REPOSITORY, DATA)
        at = registry.flags
        async with (
            eagle_node(directory / "a", *at) as node,
            SeederClient() as client,
        ):
            yield Cluster(registry=registry, node=node, client=client)


async def _until_announced(replies: AsyncIterator[FetchReply], *wanted: int) -> None:
    """Read a stream until it has named these segments, and no others."""
    left = set(wanted)
    async with asyncio.timeout(60):
        while left:
            reply = await anext(replies)
            if isinstance(reply, SegmentEvent):
                left.remove(reply.index)


async def test_the_origin_sends_only_the_segments_that_are_asked_for(tmp_path: Path) -> None:
    """None at first, then a few, then more; those that are here do not come again."""
    async with cluster(tmp_path) as here:
        async with aclosing(here.fetch(only_urgent=True)) as replies:
            layout = await anext(replies)
            assert isinstance(layout, LayoutEvent)
            assert layout.size == SIZE
            assert await here.has_sent(PROBE)
        async with aclosing(here.fetch(only_urgent=True, urgent_segments=(20,))) as replies:
            await _until_announced(replies, 20)
        expected = PROBE + SEGMENTS[20].length
        assert await here.has_sent(expected)
        wanted = (2, 3, 20, 30)
        async with aclosing(here.fetch(only_urgent=True, urgent_segments=wanted)) as replies:
            await _until_announced(replies, *wanted)
        expected += sum(SEGMENTS[index].length for index in (2, 3, 30))
        assert await here.has_sent(expected)


async def test_single_segments_and_then_the_whole_blob_fetch_each_byte_once(tmp_path: Path) -> None:
    async with cluster(tmp_path) as here:
        async with aclosing(here.fetch(only_urgent=True, urgent_segments=(7, 8))) as replies:
            await _until_announced(replies, 7, 8)
        reported = [each async for each in here.fetch()]
        indices = sorted(each.index for each in reported if isinstance(each, SegmentEvent))
        assert indices == list(range(len(SEGMENTS)))
        assert await here.has_sent(PROBE + SIZE)
        await pull_blob(here.node, DIGEST)
        assert await here.has_sent(PROBE + SIZE)


async def test_peers_that_request_the_same_segment_share_one_get(tmp_path: Path) -> None:
    async with cluster(tmp_path) as here:

        async def read() -> None:
            async with aclosing(here.fetch(only_urgent=True, urgent_segments=(5,))) as replies:
                await _until_announced(replies, 5)

        await asyncio.gather(*(read() for _ in range(12)))
        assert await here.has_sent(PROBE + SEGMENTS[5].length)
        assert (await here.registry.blob_requests())[DIGEST] == 2
        heads = [each for each in await here.registry.accesses() if each.method == "HEAD"]
        assert len(heads) <= 1


async def test_a_prefetch_call_fetches_the_blob_once_and_gives_no_permission(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path) as here:
        prefetch_request = partial(
            here.client.prefetch,
            parse_address(here.node.metainfo),
            BLOB.repository,
            [BlobDescriptor(digest=DIGEST, size=SIZE)],
            ANONYMOUS,
        )
        await asyncio.gather(*(prefetch_request() for _ in range(8)))

        async def is_cached() -> bool:
            cache: dict[str, int] = (await here.node.status())["cache"]
            return cache["blobs"] == 1

        await until(is_cached, what="the blob to be in the cache")
        await prefetch_request()
        url = blob_url(here.node, DIGEST, repository="team/other")
        async with http.client() as session, session.get(url) as answer:
            assert answer.status == 404
        part = await http.download(
            blob_url(here.node, DIGEST), headers={"Range": "bytes=5-104"}, status=206
        )
        assert part.sha256 == hashlib.sha256(DATA[5:105]).hexdigest()
        assert await here.registry.blob_requests() == {DIGEST: 1}
        assert await here.has_sent(SIZE)
