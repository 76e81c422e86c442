"""Adds blobs to a cache and prints a line for each commit, until it is killed."""

import asyncio
import itertools
import sys
from pathlib import Path

from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import digest_of
from tests.unit.cache.builders import MIB, content, ingest, make_cache, suspend

SIZES = (0, 1, 100_000, MIB, MIB + 1, 2 * MIB + 7, 3 * MIB)
LIMIT = 10 * MIB


async def main(root: Path, seed: int) -> None:
    """Suspend some blobs halfway. The limit is about ten blobs."""
    async with make_cache(root, limit=LIMIT) as cache:
        for number in itertools.count(seed << 20):
            data = content(SIZES[number % len(SIZES)], number)
            if number % 3 == 0 and len(data) >= MIB:
                await suspend(cache, data, ByteRange(0, MIB // 2))
            elif digest_of(data) not in cache:
                await ingest(cache, data)
                print("committed", flush=True)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
