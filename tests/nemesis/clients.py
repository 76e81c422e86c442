"""The pulls: by containerd, by a plain client, and in ranges. None of them can fall back."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from time import monotonic

import aiohttp

from eagle_node.common.values import digest_of
from tests.nemesis.hosts import Machine
from tests.nemesis.periods import Periods
from tests.nemesis.registry import LOGIN, USER, Image, Registry
from tests.support import KIB, http
from tests.support.images import MANIFEST_TYPE
from tests.support.origin import NAME
from tests.support.process import CommandFailed
from tests.support.pulls import blob_url, manifest_url

INTERVAL_S = 5.0
"""Seconds between new images."""
_MAX_RUNNING = 4
"""Pulls for each machine. No more are started."""
_OLD_SHARE = 0.15
"""The share of pulls that want an earlier image."""


class WrongAnswer(AssertionError):
    """A complete answer with other bytes than the registry's, or for a client without rights."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pull:
    """The outcome of one pull."""

    what: str
    seconds: float
    error: str
    """Empty if it has succeeded."""
    is_excused: bool
    """Its node or the registry was down meanwhile, and it got no wrong answer."""
    faults: Sequence[str]

    def __str__(self) -> str:
        return f"{self.what}, {self.seconds:.0f} s, during {', '.join(self.faults)}: {self.error}"


Client = Callable[[Machine, Image], Awaitable[None]]


class Clients:
    """Makes pulls, and records them."""

    def __init__(self, registry: Registry, faults: Periods, seed: int) -> None:
        self._registry = registry
        self._faults = faults
        self._random = random.Random(f"clients {seed}")
        self.pulls: list[Pull] = []

    async def run(self, machines: Sequence[Machine], stop: asyncio.Event) -> None:
        """Let all machines pull each new image, until ``stop``; then wait for the last pulls."""
        draw = self._random
        running: list[asyncio.Task[None]] = []
        async with asyncio.TaskGroup() as group:
            while not stop.is_set():
                new = self._registry.add_image()
                running = [each for each in running if not each.done()]
                for machine in machines:
                    old = draw.choice(self._registry.images[-8:])
                    image = old if draw.random() < _OLD_SHARE else new
                    client = draw.choice((self.plain, self.containerd, self.ranges))
                    delay_s = draw.choice((0, 0, draw.uniform(0, 4)))
                    if len(running) < _MAX_RUNNING * len(machines):
                        pull = self.record(client, machine, image, delay_s)
                        running.append(group.create_task(pull))
                await asyncio.sleep(INTERVAL_S)

    async def record(
        self, client: Client, machine: Machine, image: Image, delay_s: float = 0.0
    ) -> None:
        """Make one pull after a delay, and judge it."""
        await asyncio.sleep(delay_s)
        start = monotonic()
        failure: Exception | None = None
        try:
            await client(machine, image)
        except (
            aiohttp.ClientError,
            TimeoutError,
            CommandFailed,
            http.BadAnswer,
            WrongAnswer,
        ) as error:
            failure = error
        was_down = machine.downtimes.since(start) or self._registry.outages.since(start)
        pull = Pull(
            what=f"{image} on {machine.host.name} by {client.__name__}",
            seconds=monotonic() - start,
            error=f"{type(failure).__name__}: {str(failure)[-400:]}" if failure else "",
            is_excused=bool(was_down) and not isinstance(failure, WrongAnswer),
            faults=self._faults.since(start),
        )
        self.pulls.append(pull)

    async def containerd(self, machine: Machine, image: Image) -> None:
        """It verifies all digests."""
        await machine.containerd.fetch(f"{NAME}/{image}", user=USER if image.is_private else "")

    async def plain(self, machine: Machine, image: Image) -> None:
        """The requests of containerd, each made once."""
        await self._resolve(machine, image)
        await _all(self._get_blob(machine, image, each) for each in (image.base, *image.layers))
        if image.is_private:
            url = blob_url(machine.node, image.layers[-1], repository=image.repository)
            if (await http.get(url, namespace=machine.host.namespace)).status < 400:
                raise WrongAnswer(f"{url} was served without a login")

    async def ranges(self, machine: Machine, image: Image) -> None:
        """Parts of the largest layer at once: its quarters, or small ones as a lazy client."""
        await self._resolve(machine, image)
        layer = image.layers[-1]
        size = len(self._registry.content(layer))
        draw = random.Random(f"{layer} {machine.host.name}")
        starts = [draw.randrange(size - 200 * KIB) for _ in range(4)]
        small = [slice(each, each + draw.randint(1, 200 * KIB)) for each in starts]
        quarters = [slice(*each) for each in pairwise(size * part // 4 for part in range(5))]
        parts = draw.choice((small, quarters))
        await _all(self._get_blob(machine, image, layer, each) for each in parts)

    async def _resolve(self, machine: Machine, image: Image) -> None:
        by_tag, by_digest = (
            manifest_url(machine.node, each, repository=image.repository)
            for each in (image.tag, image.digest)
        )
        head = await _request("HEAD", by_tag, machine, image, {"Accept": MANIFEST_TYPE})
        manifest = await _request("GET", by_digest, machine, image, {"Accept": MANIFEST_TYPE})
        if {head.headers["Docker-Content-Digest"], digest_of(manifest.body)} != {image.digest}:
            raise WrongAnswer(f"{image} has another manifest")
        await self._get_blob(machine, image, image.config)

    async def _get_blob(
        self, machine: Machine, image: Image, digest: str, part: slice | None = None
    ) -> None:
        url = blob_url(machine.node, digest, repository=image.repository)
        headers = {"Range": f"bytes={part.start}-{part.stop - 1}"} if part else {}
        answer = await _request("GET", url, machine, image, headers)
        if answer.body != self._registry.content(digest)[part or slice(None)]:
            raise WrongAnswer(f"{url} {headers} has other bytes")


async def _request(
    method: str, url: str, machine: Machine, image: Image, headers: dict[str, str]
) -> http.Response:
    headers = headers | LOGIN if image.is_private else headers
    try:
        answer = await http.request(method, url, headers=headers, namespace=machine.host.namespace)
    except (aiohttp.ClientError, TimeoutError) as error:
        raise http.BadAnswer(f"{method} {url}: {error!r}") from error
    if answer.status != (206 if "Range" in headers else 200):
        raise http.BadAnswer(f"{method} {url}: {answer.status} {answer.text}")
    return answer


async def _all(requests: Iterable[Awaitable[None]]) -> None:
    """Wait for all of them. Raises a wrong answer before any other error."""
    outcomes = await asyncio.gather(*requests, return_exceptions=True)
    errors = [each for each in outcomes if each is not None]
    if errors:
        raise max(errors, key=lambda each: isinstance(each, WrongAnswer))
