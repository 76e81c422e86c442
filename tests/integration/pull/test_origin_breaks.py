"""Origins that break connections, cannot do ranges, or are slow to begin."""

from __future__ import annotations

import itertools
from pathlib import Path

from tests.support import http
from tests.support.origin import Behaviour
from tests.support.pulls import blob_url, pull_blob, traffic
from tests.support.site import Pair, pair

MIB = 1 << 20
UNREAD = MIB // 2
"""Bytes that may be lost with a connection: received, but not yet read."""


async def test_a_pull_survives_dropped_connections_and_missing_range_support(
    tmp_path: Path,
) -> None:
    async with pair(tmp_path, "--registry-retries", "1") as here:
        await _a_broken_connection_is_resumed_where_it_broke(here)
        await _peers_share_a_broken_fetch(here)
        await _an_origin_without_ranges(here)


async def _a_broken_connection_is_resumed_where_it_broke(here: Pair) -> None:
    """Three breaks at odd places: each request starts at the byte where the last one ended."""
    cuts = (MIB + 17, 2 * MIB + 5, 3)
    digest = here.origin.add_random(8 * MIB)
    here.origin.script(digest, *(Behaviour(cut=cut) for cut in cuts))
    await pull_blob(here.seeder, digest)
    requests = here.origin.gets(digest)
    assert len(requests) == len(cuts) + 1
    for broken, resumed in itertools.pairwise(requests):
        assert broken.first + broken.sent - UNREAD <= resumed.first <= broken.first + broken.sent


async def _peers_share_a_broken_fetch(here: Pair) -> None:
    """The seeder resumes, and its children download nothing twice."""
    digest = here.origin.add_random(8 * MIB, seed=1)
    here.origin.script(digest, *(Behaviour(cut=2 * MIB + 1) for _ in range(3)))
    await pull_blob(here.child, digest)
    assert (await traffic(here.child))["registry_bytes"] == 0
    assert here.origin.sent(digest) <= 8 * MIB + 3 * UNREAD


async def _an_origin_without_ranges(here: Pair) -> None:
    """After a dropped connection the origin resends everything, which the client does not see.

    A range request gets the right bytes, and the origin sends the blob once.
    """
    digest, broken, part = (here.origin.add_random(3 * MIB, seed=seed) for seed in (2, 3, 4))
    for each in (digest, broken, part):
        here.origin.always(each, Behaviour(ranges=False))
    here.origin.script(broken, Behaviour(ranges=False, cut=MIB + 1))
    for each in (digest, broken):
        await pull_blob(here.seeder, each)
    wanted = {"Range": f"bytes={2 * MIB}-{2 * MIB + 9}"}
    got = await http.download(blob_url(here.seeder, part), headers=wanted, status=206)
    assert got.bytes == 10
    assert len(here.origin.gets(part)) == 1
