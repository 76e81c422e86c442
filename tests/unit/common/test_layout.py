"""The segment layout, which is a wire constant."""

import tracemalloc

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from eagle_node.common.layout import MAX_PIECE_SIZE, MAX_SIZE, layout_of
from eagle_node.common.ranges import ByteRange
from tests.support import GIB, MIB

sizes = st.integers(0, 40 * MIB) | st.integers(0, 10 * GIB)


def test_a_large_blob_grows_from_small_segments_and_ends_in_small_ones() -> None:
    lengths = [segment.length for segment in layout_of(10 * GIB).segments]
    assert (lengths[0], max(lengths)) == (MIB // 4, 64 * MIB)
    assert lengths[-1] <= MIB
    grown = lengths.index(64 * MIB)
    assert lengths == sorted(lengths[:grown]) + sorted(lengths[grown:], reverse=True)


@pytest.mark.parametrize("mib", [64, 100, 256, 1 << 10, 10 << 10])
def test_no_segment_is_a_large_part_of_a_blob(mib: int) -> None:
    """Everybody waits for as long as the largest takes to reach the seeder."""
    assert max(segment.length for segment in layout_of(mib * MIB).segments) <= mib * MIB // 64


@pytest.mark.parametrize("size", [-1, MAX_SIZE + 1, 1 << 63])
def test_sizes_that_no_blob_has_are_refused(size: int) -> None:
    with pytest.raises(ValueError, match="no blob has"):
        layout_of(size)


@given(sizes)
@example(0)
@example(1)
@example(MIB)
@example(MIB + 1)
@example(10 * GIB)
def test_segments_cover_every_byte_once(size: int) -> None:
    reached = 0
    for index, segment in enumerate(layout_of(size).covering(0, size)):
        assert (segment.index, segment.start) == (index, reached)
        assert segment.length > 0
        reached = segment.stop
    assert (reached, bool(layout_of(size).segments)) == (size, size > 0)


@given(sizes.filter(bool))
@example(10 * GIB)
def test_a_blob_has_few_segments_and_short_ones_at_both_ends(size: int) -> None:
    """Every hop of a chain waits for the first one and for the last one."""
    segments = layout_of(size).segments
    assert len(segments) <= 640
    assert max(segments[0].length, segments[-1].length) <= 2 * MIB


@given(sizes)
@example(MAX_SIZE)
def test_each_segment_is_whole_pieces_of_a_power_of_two(size: int) -> None:
    layout = layout_of(size)
    assert layout.piece_size.bit_count() == 1
    assert 16 << 10 <= layout.piece_size <= MAX_PIECE_SIZE
    assert all(layout.is_span(each.range) for each in layout.segments)


@given(st.integers(1, 40 * MIB), st.data())
def test_any_range_is_held_by_a_few_spans(size: int, data: st.DataObject) -> None:
    layout = layout_of(size)
    start = data.draw(st.integers(0, size - 1))
    wanted = ByteRange(start, data.draw(st.integers(start + 1, size)))
    pieces = layout.aligned(wanted)
    assert 0 <= wanted.start - pieces.start < layout.piece_size
    assert 0 <= pieces.stop - wanted.stop < layout.piece_size
    spans = layout.split(pieces)
    assert all(map(layout.is_span, spans))
    assert sum(each.length for each in spans) == pieces.length
    assert layout.is_span(pieces) == (len(spans) == 1)
    whole = [each for each in layout.segments if each.range in spans]
    assert list(layout.indexes_within([pieces])) == [each.index for each in whole]


@pytest.mark.parametrize(
    "run", [(0, 0), (1, 16 << 10), (0, 1), (MIB, MIB + 1), (16 << 10, 0), (1 << 63, 1 << 64)]
)
def test_a_span_is_neither_empty_nor_part_of_a_piece_nor_outside(run: tuple[int, int]) -> None:
    assert not layout_of(MIB).is_span(ByteRange(*run))


@given(st.integers(1, 10 * GIB), st.data())
def test_any_byte_is_found_in_its_segment(size: int, data: st.DataObject) -> None:
    layout, start = layout_of(size), data.draw(st.integers(0, size - 1))
    stop = data.draw(st.integers(start, size))
    assert layout.at(start).start <= start < layout.at(start).stop
    expected = [each for each in layout.segments if max(each.start, start) < min(each.stop, stop)]
    assert list(layout.covering(start, stop)) == expected


def test_a_stated_size_costs_no_memory() -> None:
    tracemalloc.start()
    try:
        layout = layout_of(MAX_SIZE - 12345)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert layout.segments[-1].stop == layout.size
    assert peak < 100 << 10
