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
from dataclasses import dataclass
from pathlib import Path

from eagle_node.common.layout import layout_of
from eagle_node.common.ranges import ByteRange, joined
from tests.bench.report import Limit, Report, bench
from tests.support import http
from tests.support.node import Node, eagle_node
from tests.support.origin import Origin, scripted_origin
from tests.support.pulls import blob_url, pull_blob, traffic
from tests.support.waiting import until

MIB = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The traffic that one reader caused."""

    way: str
    asked: int
    origin: int
    """Bytes that the registry sent."""
    swarm: int
    """Bytes that the reader's node got from other nodes."""
    seeder: int
    """Bytes of blobs that the seeder sent to other nodes."""
    median_s: float
    """The median latency of a range."""

    @property
    def ratio(self) -> float:
        """Bytes transferred per byte requested, on the more expensive of the two hops."""
        return max(self.origin, self.swarm) / self.asked


def places(size: int, read: int, total: int) -> list[ByteRange]:
    """Ranges of ``read`` bytes at random places, ``total`` bytes of them."""
    generator = random.Random(5)
    starts = (generator.randrange(size - read + 1) for _ in range(max(1, total // read)))
    return [ByteRange(start, start + read) for start in starts]


def whole_segments(size: int, ranges: Sequence[ByteRange]) -> int:
    """Bytes of the segments that ``ranges`` touch."""
    layout = layout_of(size)
    touched = {each for run in ranges for each in layout.covering(run.start, run.stop)}
    return sum(segment.length for segment in touched)


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """The same ranges in three ways."""
    size = options.size * MIB
    ranges = places(size, options.read << 10, round(size * options.share / 100))
    async with scripted_origin() as origin:
        digest = origin.add_random(size)
        async with eagle_node(directory / "alone", *origin.flags) as node:
            alone = await _read(node, origin, digest, ranges, way="alone")
        async with (
            eagle_node(directory / "seeder", *origin.flags) as seeder,
            eagle_node(directory / "peer", *origin.flags, *seeder.pins) as peer,
        ):
            way = "through a seeder"
            through = await _read(peer, origin, digest, ranges, way=way, seeder=seeder)
        beside = await _beside_a_holder(directory, origin, digest, ranges)
    return _report(size, ranges, [alone, through, beside])


async def _beside_a_holder(
    directory: Path, origin: Origin, digest: str, ranges: Sequence[ByteRange]
) -> Outcome:
    async with (
        eagle_node(directory / "full", *origin.flags) as seeder,
        eagle_node(directory / "holder", *origin.flags, *seeder.pins) as holder,
        eagle_node(directory / "reader", *origin.flags, *seeder.pins) as reader,
    ):
        await pull_blob(holder, digest)

        async def is_known() -> bool:
            """Whether the tracker lists the holder as complete."""
            found = await http.get_json(f"{seeder.tracker_url}/v1/holders/{digest}")
            return len([each for each in found if each["segments"] is None]) > 1

        await until(is_known, what="the tracker to know of the holder")
        way = "beside a holder"
        return await _read(reader, origin, digest, ranges, way=way, seeder=seeder)


async def _read(
    node: Node,
    origin: Origin,
    digest: str,
    ranges: Sequence[ByteRange],
    *,
    way: str,
    seeder: Node | None = None,
) -> Outcome:
    before, content = origin.sent(digest), origin.content(digest)
    uploaded = await _uploaded(seeder)
    times = []
    async with http.client() as session:
        for each in ranges:
            started = time.monotonic()
            headers = {"Range": f"bytes={each.start}-{each.stop - 1}"}
            async with session.get(blob_url(node, digest), headers=headers) as answer:
                body = await answer.read()
            times.append(time.monotonic() - started)
            assert body == content[each.start : each.stop], f"wrong bytes at {each.start}"
    return Outcome(
        way=way,
        asked=sum(each.length for each in joined(ranges)),
        origin=origin.sent(digest) - before,
        swarm=(await traffic(node))["peer_download_bytes"],
        seeder=await _uploaded(seeder) - uploaded,
        median_s=sorted(times)[len(times) // 2],
    )


async def _uploaded(seeder: Node | None) -> int:
    if seeder is None:
        return 0
    count: int = (await traffic(seeder))["peer_upload_bytes"]
    return count


def _report(size: int, ranges: Sequence[ByteRange], outcomes: Sequence[Outcome]) -> Report:
    asked = sum(each.length for each in joined(ranges))
    return Report(
        bench="lazy",
        parameters={
            "blob_bytes": size,
            "read_bytes": ranges[0].length,
            "reads": len(ranges),
            "asked_bytes": asked,
        },
        limit=Limit(what="one byte transferred per byte requested", value=1.0, unit="bytes/byte"),
        baseline={"whole_segments": whole_segments(size, ranges) / asked},
        result={
            each.way.replace(" ", "_"): {
                "registry_bytes": each.origin,
                "swarm_bytes": each.swarm,
                "seeder_bytes": each.seeder,
                "moved_per_asked": each.ratio,
                "median_s": each.median_s,
            }
            for each in outcomes
        },
        ratio=max(each.ratio for each in outcomes),
        columns=["way", "asked", "origin", "swarm", "seeder MiB", "moved / asked", "median ms"],
        rows=[
            [
                each.way,
                *(f"{n / MIB:.1f}" for n in (each.asked, each.origin, each.swarm, each.seeder)),
                f"{each.ratio:.3f}",
                f"{each.median_s * 1000:.1f}",
            ]
            for each in outcomes
        ],
    )


if __name__ == "__main__":
    bench(
        measure,
        size=(1024, "MiB of the blob"),
        share=(5.0, "percent that are read"),
        read=(1024, "KiB of each range"),
    )
