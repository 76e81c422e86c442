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
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any

from tests.bench.report import Limit, Report, bench
from tests.bench.wave_cases import CASES
from tests.bench.wave_clients import REGISTRY, REPOSITORY
from tests.bench.wave_rig import rig
from tests.bench.wave_run import Wave
from tests.bench.wave_scenario import Outcome, Scenario
from tests.support import http
from tests.support.images import push, random_image

_LOOK_S = 0.25
_TIMEOUT_S = 300.0
_TAG = "preheated"


@dataclass(frozen=True, slots=True, kw_only=True)
class Preheated:
    """Each node's start and finish time, in seconds after the job was submitted."""

    begun: list[float]
    done: list[float]
    origin_copies: float


async def measure(options: argparse.Namespace, directory: Path) -> Report:
    """A wave, and a preheat of another image."""
    flags = ("--announce-interval", f"{options.interval:g}")
    scenario = replace(
        CASES["layers-14"].scenario, nodes=options.nodes, rate=options.rate, flags=flags
    )
    async with rig(scenario, directory) as ready:
        other = await asyncio.to_thread(
            random_image, directory / "other", scenario.sizes, seed="other"
        )
        await push(other, ready.registry, REPOSITORY, _TAG)
        wave, job = await ready.run(), await _preheat(ready)
    return _report(scenario, wave, job, options.interval)


async def _preheat(wave: Wave) -> Preheated:
    """Submit the job to a node without a role, and poll until the job ends."""
    node, before = wave.nodes[-1], sum((await wave.registry.blob_bytes()).values())
    url, started = f"{node.api_url}/v1/preheat", time.monotonic()
    begun: dict[str, float] = {}
    done: dict[str, float] = {}
    body = {"image": f"{REGISTRY}/{REPOSITORY}:{_TAG}"}
    async with asyncio.timeout(_TIMEOUT_S), http.client(namespace=node.namespace) as session:
        async with session.post(url, json=body) as answer:
            job: dict[str, Any] = await answer.json()
        while job["state"] not in ("succeeded", "failed", "cancelled"):
            await asyncio.sleep(_LOOK_S)
            async with session.get(f"{url}/{job['id']}") as answer:
                job = await answer.json()
            now = time.monotonic() - started
            for target in job["targets"]:
                if target["have_bytes"]:
                    begun.setdefault(target["node"], now)
                if target["state"] == "succeeded":
                    done.setdefault(target["node"], now)
    assert job["state"] == "succeeded", job
    sent = sum((await wave.registry.blob_bytes()).values()) - before
    return Preheated(
        begun=sorted(begun.values()),
        done=sorted(done.values()),
        origin_copies=sent / wave.scenario.size,
    )


def _report(scenario: Scenario, wave: Outcome, job: Preheated, interval: float) -> Report:
    pulled = [pull.finished for pull in wave.pulls if pull.finished is not None]
    assert len(pulled) == len(job.done) == scenario.nodes, "every node has both images"
    rows = [
        ("one direct download", wave.direct_s, None, None),
        ("cold wave", max(pulled), median(pulled), wave.origin_copies),
        ("preheat, from the command on", job.done[-1], median(job.done), job.origin_copies),
        ("preheat, from its first byte on", *_since(job.done, job.begun[0]), job.origin_copies),
    ]
    return Report(
        bench="preheat",
        parameters={
            "nodes": scenario.nodes,
            "rate_mbit_s": scenario.rate,
            "layers": len(scenario.sizes),
            "bytes": scenario.size,
            "tracker_interval_s": interval,
        },
        limit=Limit(what="one direct download", value=wave.direct_s, unit="s"),
        baseline={"wave_last_s": max(pulled), "wave_median_s": median(pulled)},
        result={
            "last_s": job.done[-1],
            "median_s": median(job.done),
            "first_byte_s": job.begun[0],
            "moving_s": job.done[-1] - job.begun[0],
            "origin_copies": job.origin_copies,
        },
        ratio=job.done[-1] / max(pulled),
        columns=["", "last s", "median s", "origin / image"],
        rows=[
            [what, f"{last:.1f}", *("-" if each is None else f"{each:.2f}" for each in others)]
            for what, last, *others in rows
        ],
    )


def _since(times: list[float], start: float) -> tuple[float, float]:
    return times[-1] - start, median(times) - start


if __name__ == "__main__":
    bench(
        measure,
        nodes=(20, ""),
        rate=(20.0, "Mbit/s of each link"),
        interval=(15.0, "--announce-interval of all nodes"),
    )
