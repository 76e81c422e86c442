"""The segment layout, which is a wire constant."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from eagle_node.common.layout import LAYOUT_VERSION, MAX_SIZE, layout_of
from tests.support import GIB, MIB

sizes = st.integers(0, 40 * MIB) | st.integers(0, 10 * GIB)


def test_a_large_blob_grows_from_small_segments_and_ends_in_small_ones() -> None:
    lengths = [segment.length for segment in layout_of(10 * GIB).segments]
    assert (LAYOUT_VERSION, lengths[0], max(lengths)) == (6, MIB // 4, 64 * MIB)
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
def test_pieces_are_few_and_powers_of_two_of_at_least_16_kib(size: int) -> None:
    for segment in layout_of(size).segments:
        assert segment.piece_length.bit_count() == 1
        assert segment.piece_length >= max(16 << 10, segment.length / 256)


@given(st.integers(1, 10 * GIB), st.data())
def test_any_byte_is_found_in_its_segment(size: int, data: st.DataObject) -> None:
    layout, start = layout_of(size), data.draw(st.integers(0, size - 1))
    stop = data.draw(st.integers(start, size))
    assert layout.at(start).start <= start < layout.at(start).stop
    expected = [each for each in layout.segments if max(each.start, start) < min(each.stop, stop)]
    assert list(layout.covering(start, stop)) == expected
