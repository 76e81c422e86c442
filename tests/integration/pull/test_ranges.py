"""Clients that go away before they have all that they asked for."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.support import http
from tests.support.node import Node
from tests.support.origin import Behaviour
from tests.support.pulls import blob_url, pull_blob
from tests.support.site import scripted_site
from tests.support.waiting import until

MIB = 1 << 20
SIZE = 16 * MIB


async def _leave_early(node: Node, digest: str, **headers: str) -> None:
    """Read one MiB of an answer and hang up."""
    url = blob_url(node, digest)
    async with http.client() as session, session.get(url, headers=headers) as answer:
        await answer.content.readexactly(MIB)
        answer.close()


async def test_a_client_disconnect_stops_its_range_and_harms_no_other_client(
    tmp_path: Path,
) -> None:
    """containerd's parallel fetches request an open range, and disconnect after their chunk."""
    async with scripted_site(tmp_path) as here:
        node, origin = await here.node("a"), here.registry
        whole, tail = origin.add_random(SIZE), origin.add_random(4 * SIZE, seed=1)
        for digest in (whole, tail):
            origin.always(digest, Behaviour(rate=16 * MIB))
        await _leave_early(node, whole)
        async with asyncio.timeout(60):
            await pull_blob(node, whole)
        assert origin.sent(whole) <= SIZE + 4 * MIB

        await _leave_early(node, tail, Range=f"bytes={8 * MIB}-")

        async def origin_is_left_alone() -> bool:
            before: int = origin.sent(tail)
            await asyncio.sleep(0.5)
            return bool(origin.sent(tail) == before)

        await until(origin_is_left_alone, what="the fetch to end")
        assert origin.sent(tail) <= 2 * SIZE
        assert "Traceback" not in node.log()
