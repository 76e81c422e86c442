"""The times in which something was the case."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from time import monotonic


@dataclass
class _Period:
    name: str
    start: float
    stop: float = math.inf


class Periods:
    """Named periods on the monotonic clock. They may overlap."""

    def __init__(self) -> None:
        self._periods: list[_Period] = []

    @contextmanager
    def during(self, name: str) -> Iterator[None]:
        """Record the time of the block."""
        period = _Period(name, monotonic())
        self._periods.append(period)
        try:
            yield
        finally:
            period.stop = monotonic()

    def since(self, start: float) -> list[str]:
        """The names of those that overlap the time from ``start`` until now."""
        return [each.name for each in self._periods if each.stop >= start]
