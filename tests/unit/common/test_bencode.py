"""Bencoding, beside that of libtorrent."""

from typing import Any

import libtorrent as lt
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.bencode import bencode

values = st.recursive(
    st.integers(-(1 << 63), (1 << 63) - 1) | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.binary(), inner),
    max_leaves=10,
)


@given(values)
def test_a_value_has_the_same_bytes_as_in_libtorrent(value: Any) -> None:
    """An info-hash depends on them."""
    assert bencode(value) == lt.bencode(value)
