"""Read amplification of a lazy pull: bytes transferred per byte requested from a cold blob.

    python -m tests.bench.lazy --size 1024 --share 5 --read 1024

A reader requests random ranges from a node until it has read the given share of the blob. The node
fetches from the registry, from a cold seeder, or from a warm seeder and another holder. The limit
is one byte transferred per byte requested. The baseline fetches whole segments.
"""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Sequence
from pathlib import Path

from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange, joined
from tests.bench.installed import cluster
from tests.bench.report import Limit, Report, bench
from tests.support import KIB, MIB, http
from tests.support.node import Node
from tests.support.origin import Origin
from tests.support.pulls import blob_url, pull_blob, traffic
from tests.support.site import scripted_site


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """The same ranges from each source."""
    size, read, generator = options.size * MIB, options.read * KIB, random.Random(5)
    count = max(1, round(size * options.share / 100) // read)
    starts = (generator.randrange(size - read + 1) for _ in range(count))
    ranges, result = [ByteRange(start, start + read) for start in starts], {}
    async with scripted_site(directory) as here:
        digest = here.registry.add_random(size)
        for case, node_count in (("alone", 1), ("through_a_seeder", 2), ("beside_a_holder", 3)):
            names = [f"{case}-{number}" for number in range(node_count)]
            nodes = await cluster(here, *names, readers=node_count - 1)
            if case == "beside_a_holder":
                await pull_blob(nodes[1], digest)
                await nodes[0].until_holders(digest, 2)
            result[case] = await _read(nodes[-1], nodes[0], here.registry, digest, ranges)
            await here.stack.aclose()
    asked, layout = sum(each.length for each in joined(ranges)), layout_of(size)
    touched = {segment for each in ranges for segment in layout.covering(each.start, each.stop)}
    return Report(
        parameters={"blob_bytes": size, "read_bytes": read, "reads": count, "asked_bytes": asked},
        limit=Limit("one byte transferred per byte requested", 1.0, "bytes/byte"),
        baseline={"whole_segments": sum(segment.length for segment in touched) / asked},
        result=result,
        ratio=max(each["moved_per_asked"] for each in result.values()),
    )


async def _read(
    node: Node, seeder: Node, origin: Origin, digest: str, ranges: Sequence[ByteRange]
) -> dict[str, float]:
    """The traffic that one reader causes. The more expensive of the two hops counts."""
    sent, content = origin.sent(digest), origin.content(digest)
    uploaded, times = (await traffic(seeder))["peer_upload_bytes"], []
    async with http.client() as session:
        for each in ranges:
            started = time.monotonic()
            headers = {"Range": f"bytes={each.start}-{each.stop - 1}"}
            async with session.get(blob_url(node, digest), headers=headers) as answer:
                body = await answer.read()
            times.append(time.monotonic() - started)
            assert body == content[each.start : each.stop], f"wrong bytes at {each.start}"
    sent, received = origin.sent(digest) - sent, (await traffic(node))["peer_download_bytes"]
    return {
        "registry_bytes": sent,
        "swarm_bytes": received,
        "seeder_bytes": (await traffic(seeder))["peer_upload_bytes"] - uploaded,
        "moved_per_asked": max(sent, received) / sum(each.length for each in joined(ranges)),
        "median_s": sorted(times)[len(times) // 2],
    }


if __name__ == "__main__":
    bench(
        measure,
        size=(1024, "MiB of the blob"),
        share=(5.0, "percent that are read"),
        read=(1024, "KiB of each range"),
    )
