"""How a download adapts to the limits of its node."""

from __future__ import annotations

import pytest

from eagle_node.download.p2p_source import window_within


@pytest.mark.parametrize(
    ("limit", "window"), [(0, 6), (100_000, 1), (1_999_999, 1), (3_000_000, 3), (50_000_000, 6)]
)
def test_a_slow_download_has_few_segments_at_a_time(limit: int, window: int) -> None:
    """Many would all be silent while they wait for their share of the limit."""
    assert window_within(limit, 6) == window
