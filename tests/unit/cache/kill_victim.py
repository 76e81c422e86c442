"""Adds blobs to a cache and prints its progress, until it is killed."""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
from pathlib import Path

from eagle_node.common.values import digest_of
from tests.unit.cache.builders import MIB, add_segments, content, make_cache


def blob(number: int) -> bytes:
    """The blob of a number: the sizes repeat, the bytes do not."""
    return content((0, 1, 100_000, MIB, MIB + 1, 2 * MIB + 7, 3 * MIB)[number % 7], number)


async def main(root: Path) -> None:
    """Suspend every third blob halfway. The limit is about ten blobs."""
    start = random.SystemRandom().randrange(1 << 30)
    async with make_cache(root, limit=10 * MIB) as cache:
        print("started", flush=True)
        for number in itertools.count(start):
            data = blob(number)
            if digest_of(data) in cache:
                continue
            partial_blob = await cache.begin(digest_of(data), len(data))
            if number % 3 == 0:
                await add_segments(
                    cache, partial_blob, data, range(len(partial_blob.layout.segments) // 2)
                )
                await cache.suspend(partial_blob)
                if partial_blob.have:
                    print("suspended", flush=True)
                continue
            await add_segments(cache, partial_blob, data)
            await partial_blob.verify()
            await cache.commit(partial_blob, b"le")
            print("committed", flush=True)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
