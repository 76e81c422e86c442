"""Preheat of an image to all nodes, against a cold wave of a similar image.

    python -m tests.bench.preheat --nodes 20 --rate 20

Both run on the same `tests.bench.wave` setup. First all nodes pull an image at once. Then a job
preheats another image of the same sizes. Nodes receive the job with their next announce, every
``--announce-interval``. That delay is reported separately.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

from tests.bench.report import Limit, Report, bench
from tests.bench.wave_cases import CASES
from tests.bench.wave_run import prepared_wave
from tests.support import http
from tests.support.images import push, random_image
from tests.support.node import Node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY

POLL_S = 0.25
TIMEOUT_S = 300.0


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """A wave, and a preheat of another image."""
    flags = ("--announce-interval", f"{options.interval:g}")
    scenario = replace(CASES["layers-14"][0], nodes=options.nodes, rate=options.rate, flags=flags)
    async with prepared_wave(scenario, directory) as wave:
        other = await asyncio.to_thread(random_image, directory / "b", scenario.sizes, seed="other")
        await push(other, wave.registry, REPOSITORY, "preheated")
        outcome = await wave.run()
        before = sum((await wave.registry.blob_bytes()).values())
        first_byte_s, done = await _preheat(wave.nodes[-1], f"{NAME}/{REPOSITORY}:preheated")
        sent = sum((await wave.registry.blob_bytes()).values()) - before
    pulled = [pull.finished for pull in outcome.pulls if pull.finished is not None]
    assert len(pulled) == len(done) == scenario.nodes, "every node has both images"
    return Report(
        parameters={
            "nodes": scenario.nodes,
            "rate_mbit_s": scenario.rate,
            "layers": len(scenario.sizes),
            "bytes": scenario.size,
            "tracker_interval_s": options.interval,
        },
        limit=Limit("one direct download", outcome.direct_s, "s"),
        baseline={"wave_last_s": max(pulled), "wave_median_s": median(pulled)},
        result={
            "last_s": max(done),
            "median_s": median(done),
            "first_byte_s": first_byte_s,
            "moving_s": max(done) - first_byte_s,
            "origin_copies": sent / scenario.size,
        },
        ratio=max(done) / max(pulled),
    )


async def _preheat(node: Node, image: str) -> tuple[float, list[float]]:
    """Submit a job and poll until it ends; seconds to its first byte, and to each node's end."""
    url, started = f"{node.api_url}/v1/preheat", time.monotonic()
    begun: list[float] = []
    done: dict[str, float] = {}
    async with asyncio.timeout(TIMEOUT_S), http.client(namespace=node.namespace) as session:
        async with session.post(url, json={"image": image}) as answer:
            job = await answer.json()
        while job["state"] not in ("succeeded", "failed", "cancelled"):
            await asyncio.sleep(POLL_S)
            async with session.get(f"{url}/{job['id']}") as answer:
                job = await answer.json()
            now = time.monotonic() - started
            for target in job["targets"]:
                if target["have_bytes"]:
                    begun.append(now)
                if target["state"] == "succeeded":
                    done.setdefault(target["node"], now)
    assert job["state"] == "succeeded", job
    return min(begun), list(done.values())


if __name__ == "__main__":
    bench(
        measure,
        nodes=(20, ""),
        rate=(20.0, "Mbit/s of each link"),
        interval=(15.0, "--announce-interval of all nodes"),
    )
