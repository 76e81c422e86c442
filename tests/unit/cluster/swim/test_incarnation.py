"""The start counter in the incarnation."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.cluster.swim.node import START_SHIFT
from eagle_node.cluster.swim.service import next_incarnation
from eagle_node.common.errors import StartError


def test_each_start_outranks_all_earlier_ones(tmp_path: Path) -> None:
    """A new process begins above every incarnation of the previous one."""
    starts = [next_incarnation(tmp_path / "lives") for _ in range(3)]
    assert starts == [1 << START_SHIFT, 2 << START_SHIFT, 3 << START_SHIFT]


@pytest.mark.parametrize("text", ["", "x", "-1", "\xff", "9" * 4000])
def test_a_damaged_counter_is_reset(tmp_path: Path, text: str) -> None:
    """The node still starts. It learns its old incarnation from gossip and refutes it."""
    path = tmp_path / "lives"
    path.write_bytes(text.encode("latin-1"))
    assert next_incarnation(path) == 1 << START_SHIFT


def test_an_unwritable_counter_is_reported(tmp_path: Path) -> None:
    """The error names the file."""
    with pytest.raises(StartError, match=r"cannot write .*missing/lives"):
        next_incarnation(tmp_path / "missing" / "lives")
