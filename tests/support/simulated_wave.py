"""A wave of invented hosts, whose reports go to a real `Board`."""

from __future__ import annotations

from collections import defaultdict
from random import Random

from eagle_node.api.rollouts import Bottleneck, Cause
from eagle_node.rollouts.board import Board
from eagle_node.rollouts.messages import ImageReport, NodeReport, OriginReport, UploadReport
from tests.support import MIB

ZONES = ("eu-1", "eu-2", "us-1")
RATE = 40 * MIB
SLOW = 5
"""This host's link has a fifth of `RATE`."""


def node_id(n: int) -> str:
    return f"{Random(n).getrandbits(128):032x}"


def name(n: int) -> str:
    return f"{ZONES[n % 3]}-web-{n:04d}"


class SimulatedWave:
    """Host 0 is the seeder. Each zone is a chain behind it, and host `SLOW` a branch of its own.

    From the tenth second on, one host in a hundred is silent and one has failed.
    """

    def __init__(self, board: Board, image: str, hosts: int, size: int, start: float = 0.0) -> None:
        self._board = board
        self._image = image
        self._digest = f"sha256:{Random(image).getrandbits(256):064x}"
        self._size = size
        self._start = start
        self._ids = [node_id(n) for n in range(hosts)]
        random = Random(image)
        self._delays = [12 * n / hosts * random.uniform(0.6, 1.0) for n in range(hosts)]
        self._children: defaultdict[int, list[int]] = defaultdict(list)
        for n in range(1, hosts):
            self._children[self._parent(n)].append(n)
        self._ended: set[int] = set()

    def report(self, now: float) -> None:
        """Each host that runs sends its report."""
        for n in range(len(self._ids)):
            seconds = now - self._start - self._delays[n]
            is_silent = n % 100 == 7 and now - self._start > 10
            if seconds > 0 and n not in self._ended and not is_silent:
                self._board.add(self._report(n, seconds), now)

    def _parent(self, n: int) -> int:
        parent = n - 3
        while parent == SLOW or (parent > 0 and parent % 100 in (7, 9)):
            parent -= 3
        return max(0, parent)

    def _report(self, n: int, seconds: float) -> NodeReport:
        rate = RATE // 5 if n == SLOW else RATE
        has_failed = n % 100 == 9 and seconds > 4
        have = min(self._size, int(rate * seconds))
        if has_failed or have == self._size:
            self._ended.add(n)
        parent = self._ids[self._parent(n)] if n else ""
        wait = Bottleneck(cause=Cause.PEER if n else Cause.ORIGIN, node=parent)
        image = ImageReport(
            digest=self._digest,
            image=self._image,
            blobs=(self._digest[7:19],),
            size=self._size,
            have_bytes=have,
            rate=rate,
            seconds=seconds,
            ended_s=0.0 if n in self._ended else None,
            has_failed=has_failed,
            error="the cache has no room for it (--cache-size)" if has_failed else "",
            parent=parent,
            wait=Bottleneck(cause=Cause.ORIGIN) if n in self._ended else wait,
        )
        origin = OriginReport(
            blob=self._digest[7:19],
            size=self._size,
            bytes=have,
            rate=0 if n in self._ended else rate,
            age_s=seconds,
        )
        uploads = (
            UploadReport(child=self._ids[each], cause=Cause.LINK if each == SLOW else Cause.PEER)
            for each in self._children[n]
        )
        return NodeReport(
            node_id=self._ids[n],
            name=name(n),
            zone=ZONES[n % 3],
            is_seeder=n == 0,
            rate=rate,
            waits=(wait,),
            images=(image,),
            origins=() if n else (origin,),
            uploads=tuple(uploads),
        )
