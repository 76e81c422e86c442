"""Digests, rendezvous hashing and the bounded dictionary."""

from __future__ import annotations

import hashlib
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import BadDigest
from eagle_node.common.values import (
    BoundedDict,
    digest_hex,
    digest_of,
    looks_like_digest,
    parse_digest,
    rendezvous,
)

HEX = hashlib.sha256(b"content").hexdigest()
NAMES = st.sets(st.text(max_size=20), min_size=1, max_size=12)


def test_a_digest_is_the_algorithm_and_the_hash_of_the_content() -> None:
    assert digest_of(b"content") == parse_digest(f"sha256:{HEX}") == f"sha256:{HEX}"
    assert digest_hex(digest_of(b"content")) == HEX


@pytest.mark.parametrize(
    "text",
    [
        *("", "sha256:", HEX, f"SHA256:{HEX}", f" sha256:{HEX}", "x" * 5000),
        *(f"sha256:{HEX[:-1]}{end}" for end in ("", "00", "g", "\u0663", "0\n")),
        *(f"sha256:{HEX.upper()}", f"sha256:../{HEX[3:]}"),
    ],
)
def test_an_invalid_digest_is_refused_with_a_short_message(text: str) -> None:
    with pytest.raises(BadDigest, match=r"^.{,100} is not a digest"):
        parse_digest(text)


def test_the_error_names_an_unsupported_algorithm() -> None:
    with pytest.raises(BadDigest, match="not supported"):
        parse_digest("sha512:" + "0" * 128)


def test_a_colon_distinguishes_digests_from_tags() -> None:
    assert looks_like_digest("sha512:abc")
    assert not looks_like_digest("v1.2-rc_3")


@given(st.text(), NAMES, st.data())
def test_the_ranking_depends_on_the_set_of_names_only(
    key: str, names: set[str], data: st.DataObject
) -> None:
    """Nodes agree, in whatever order and how often they have learnt of a member."""
    shuffled = data.draw(st.permutations(sorted(names)))
    assert rendezvous(key, shuffled) == rendezvous(key, sorted(names))


@given(st.text(), NAMES)
def test_a_node_that_leaves_moves_no_other(key: str, names: set[str]) -> None:
    rest = [each for each in rendezvous(key, names) if each != min(names)]
    assert rendezvous(key, names - {min(names)}) == rest


def test_keys_spread_evenly() -> None:
    """Each of five nodes owns a fifth of 5000 keys, give or take a tenth of that."""
    owners = Counter(rendezvous(f"key-{n}", range(5))[0] for n in range(5000))
    assert all(900 <= owned <= 1100 for owned in owners.values())


def test_the_order_is_a_wire_constant() -> None:
    """Releases that disagree would fetch a blob from origin twice, so the order is pinned."""
    nodes = ["10.0.0.1:55008", "10.0.0.2:55008", "10.0.0.3:55008"]
    assert rendezvous("sha256:" + "0" * 64, nodes[::-1]) == nodes


def test_the_oldest_entry_is_evicted_first() -> None:
    """Setting a key again or moving it to the end renews it."""
    memory: BoundedDict[str, int] = BoundedDict(3)
    for number, name in enumerate("abc"):
        memory[name] = number
    memory["a"] = 7
    memory.move_to_end("b")
    memory["d"] = 3
    assert list(memory.items()) == [("a", 7), ("b", 1), ("d", 3)]
    memory.setdefault("e", 4)
    assert list(memory) == ["b", "d", "e"]
