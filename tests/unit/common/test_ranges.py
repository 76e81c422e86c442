"""Byte ranges (RFC 9110 section 14, OCI conformance suite), and sets of bytes."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.ranges import (
    MAX_RANGES,
    ByteRange,
    IntervalSet,
    TooManyRanges,
    Unsatisfiable,
    resolve_range,
    resolve_ranges,
)

HUGE = "9" * 5000
NUMBERS = st.integers(0, 1 << 80).map(str) | st.just("")
RUNS = st.builds(lambda at, n: ByteRange(at, at + n), st.integers(0, 40), st.integers(0, 12))


@pytest.mark.parametrize(
    ("header", "start", "stop"),
    [
        ("bytes=500-1499", 500, 1500),
        ("bytes=500-", 500, 3000),
        ("bytes=-500", 2500, 3000),
        ("bytes=2000-5000", 2000, 3000),
        ("bytes=0-", 0, 3000),
        ("bytes=0-0", 0, 1),
        ("bytes=2999-2999", 2999, 3000),
        ("bytes=-5000", 0, 3000),
        ("Bytes = 1 - 2 ", 1, 3),
        (f"bytes=10-{HUGE}", 10, 3000),
        (f"bytes=-{HUGE}", 0, 3000),
        ("bytes=00000000000000000000000000005-6", 5, 7),
    ],
)
def test_a_satisfiable_range_is_cut_to_the_content(header: str, start: int, stop: int) -> None:
    """First, last, suffix and clamped forms of a 3000-byte blob."""
    assert resolve_range(header, 3000) == ByteRange(start, stop)


@pytest.mark.parametrize(
    "spec", ["3000-", "3000-4000", "-0", "5-4", f"{HUGE}-", "3000-,-0,4000-5000"]
)
def test_a_range_without_a_byte_is_unsatisfiable(spec: str) -> None:
    with pytest.raises(Unsatisfiable):
        resolve_range(f"bytes={spec}", 3000)


@pytest.mark.parametrize(
    "header",
    [
        *(None, "", "bytes", "bytes=", "bytes=-", "bytes=a-b", "bytes=0-1,x", "bytes=,"),
        *("bytes=0-1;3-4", "items=0-1", "bytes=+1-2", "bytes=1-2-3", "bytes=\u0661-\u0662"),
        "bytes=0x1-0x2",
    ],
)
def test_a_malformed_header_is_ignored(header: str | None) -> None:
    assert (resolve_range(header, 3000), resolve_ranges(header, 3000)) == (None, None)


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("bytes=0-1,5-6", [(0, 2), (5, 7)]),
        ("bytes=5-6, 0-1", [(5, 7), (0, 2)]),
        ("bytes=0-1,,5-6,", [(0, 2), (5, 7)]),
        ("bytes=0-,5-6", [(0, 3000)]),
        ("bytes=20-29,5-19,0-9", [(20, 30), (0, 20)]),
        ("bytes=10-19,0-9,20-29", [(10, 20), (0, 10), (20, 30)]),
        ("bytes=0-1,-2,2999-2999", [(0, 2), (2998, 3000)]),
        ("bytes=0-1,3000-4000", [(0, 2)]),
        ("bytes=7-7,7-7,7-7", [(7, 8)]),
    ],
)
def test_ranges_keep_their_order_and_only_overlaps_are_merged(
    header: str, expected: list[tuple[int, int]]
) -> None:
    assert resolve_ranges(header, 3000) == tuple(ByteRange(*each) for each in expected)


def test_the_number_of_ranges_is_bounded() -> None:
    many = [f"{2 * n}-{2 * n}" for n in range(MAX_RANGES + 1)]
    assert len(resolve_ranges("bytes=" + ",".join(many[1:]), 3000) or ()) == MAX_RANGES
    with pytest.raises(TooManyRanges):
        resolve_ranges("bytes=" + ",".join(many), 3000)


@pytest.mark.parametrize("header", ["bytes=0-1,3-4", "bytes=" + "0-0,9-9," * MAX_RANGES])
def test_a_single_range_server_ignores_a_list(header: str) -> None:
    assert resolve_range(header, 3000) is None


@pytest.mark.parametrize("header", ["bytes=0-", "bytes=5-9", "bytes=-1"])
def test_ranges_of_an_empty_blob_are_ignored(header: str) -> None:
    """containerd 2.1 puts ``bytes=0-`` on every GET; an empty blob is no reason to refuse it."""
    assert resolve_range(header, 0) is None


@given(
    st.builds("bytes={}-{}".format, NUMBERS, NUMBERS) | st.from_regex(r"bytes=[0-9,\- ]{0,12}"),
    st.integers(0, 1 << 50),
)
def test_no_range_is_empty_or_outside_of_the_content(header: str, size: int) -> None:
    with suppress(Unsatisfiable):
        assert all(0 <= r.start < r.stop <= size for r in resolve_ranges(header, size) or ())


def numbers(*runs: ByteRange) -> list[int]:
    return [number for run in runs for number in range(run.start, run.stop)]


@given(st.lists(RUNS, max_size=3), st.lists(st.tuples(st.booleans(), RUNS), max_size=20), RUNS)
def test_an_interval_set_equals_a_set_of_integers(
    first: list[ByteRange], changes: list[tuple[bool, ByteRange]], asked: ByteRange
) -> None:
    held, model = IntervalSet(first).copy(), set(numbers(*first))
    for adding, run in changes:
        (held.add if adding else held.discard)(run)
        (model.update if adding else model.difference_update)(numbers(run))
    assert (numbers(*held), held.total, bool(held)) == (sorted(model), len(model), bool(model))
    assert all(before.stop < after.start for before, after in pairwise(held))
    missing = sorted(set(numbers(asked)) - model)
    assert (numbers(*held.gaps(asked)), held.covers(asked)) == (missing, not missing)
    assert held.end_of(asked.start) == min(set(range(asked.start, 99)) - model)
