"""A peer requests single segments from a real seeder, whose registry counts the bytes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from eagle_node.common.layout import layout_of
from eagle_node.common.net import parse_address
from eagle_node.common.values import digest_of
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.messages import (
    FetchReply,
    FetchRequest,
    HeartbeatEvent,
    LayoutEvent,
    SegmentEvent,
)
from tests.support.node import Node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, pull_blob
from tests.support.registry import Registry
from tests.support.site import site
from tests.support.upload import upload_blob
from tests.support.waiting import until_value
from tests.unit.cache.builders import MIB, content
from tests.unit.rpc.examples import patient_client

SIZE = 20 * MIB + 9
DATA = content(SIZE)
DIGEST = digest_of(DATA)
BLOB = BlobRef(Repository(NAME, REPOSITORY), DIGEST)
SEGMENTS = layout_of(SIZE).segments
PROBE = 1
"""Bytes that the seeder asks for to learn the size."""


@dataclass(frozen=True, slots=True)
class Seeder:
    """A registry with one blob, a seeder, and a peer's client."""

    registry: Registry
    node: Node
    client: SeederClient

    def fetch(self, **fields: Any) -> AsyncGenerator[FetchReply, None]:
        """The stream of one call."""
        request = FetchRequest(blob=BLOB, credentials=ANONYMOUS, **fields)
        return self.client.fetch(parse_address(self.node.seeder_address), request)

    async def request(self, *indices: int) -> None:
        """Request segments, and wait until the seeder has named these, and no others."""
        left = set(indices)
        async with aclosing(self.fetch(only_urgent=True, urgent_segments=indices)) as replies:
            while not isinstance(layout := await anext(replies), LayoutEvent):
                assert isinstance(layout, HeartbeatEvent)
            assert layout.size == SIZE
            while left:
                if isinstance(reply := await anext(replies), SegmentEvent):
                    left.remove(reply.index)

    async def has_sent(self, expected: int) -> bool:
        """Whether the registry's log reaches exactly this many bytes. It logs after sending."""
        sent = await until_value(self.registry.blob_bytes, lambda n: n.get(DIGEST, 0) >= expected)
        return sent[DIGEST] == expected


@pytest.fixture
async def seeder(tmp_path: Path) -> AsyncIterator[Seeder]:
    async with site(tmp_path) as here, patient_client() as client:
        await upload_blob(here.registry, REPOSITORY, DATA)
        yield Seeder(here.registry, await here.node("seeder"), client)


async def test_the_origin_sends_each_requested_segment_once(seeder: Seeder) -> None:
    """None at first, then a few, then more, then the rest of the blob."""
    for indices in ((), (20,), (2, 3, 20, 30)):
        await seeder.request(*indices)
        assert await seeder.has_sent(PROBE + sum(SEGMENTS[index].length for index in indices))
    announced = [each.index async for each in seeder.fetch() if isinstance(each, SegmentEvent)]
    assert sorted(announced) == list(range(len(SEGMENTS)))
    await pull_blob(seeder.node, DIGEST)
    assert await seeder.has_sent(PROBE + SIZE)


async def test_peers_that_request_the_same_segment_share_one_get(seeder: Seeder) -> None:
    await asyncio.gather(*(seeder.request(5) for _ in range(12)))
    assert await seeder.has_sent(PROBE + SEGMENTS[5].length)
    assert (await seeder.registry.blob_requests())[DIGEST] == 2
    assert sum(each.method == "HEAD" for each in await seeder.registry.accesses()) <= 1
