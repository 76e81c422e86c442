"""How many random examples and seeds a test tries. Hypothesis's profile decides for all of them."""

from __future__ import annotations

import math

from hypothesis import settings

USUAL = 40
"""The ``max_examples`` of ``make test``. ``make quick`` has fewer, and ``make test-slow`` more."""


def examples(count: int) -> int:
    """``count`` in ``make test``, and in proportion to that under another profile."""
    return math.ceil(count * settings().max_examples / USUAL)


def seeds(first: int, count: int) -> range:
    """So many seeds of a simulation, scaled as `examples` does it."""
    return range(first, first + examples(count))
