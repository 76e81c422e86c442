"""The rule for nodes that gossip has named, in a cluster without a key."""

from __future__ import annotations

import pytest
from msgspec import Struct

from eagle_node.common.errors import Denied, Unavailable, Unreachable
from eagle_node.security.trust import Trust, from_anybody


class Order(Struct):
    """A message that nobody has listed."""

    text: str = ""


@from_anybody("data")
class Piece(Struct):
    data: bytes
    is_allowed: bool = False


@from_anybody("pieces", "order")
class Reply(Struct):
    pieces: tuple[Piece, ...]
    order: Order


@pytest.mark.parametrize("message", [Order("evict"), [Order()], "sha256:…", b"bytes", {"a": 1}, 1])
def test_a_message_that_is_not_listed_counts_only_from_trusted_nodes(message: object) -> None:
    assert Trust.KEY.accept(message) is Trust.CONFIGURED.accept(message) is message
    with pytest.raises(Unavailable, match="without a cluster key"):
        Trust.NONE.accept(message)


def test_a_field_that_is_not_listed_has_its_default_at_any_depth() -> None:
    sent = [Reply((Piece(b"x", is_allowed=True),), Order("evict"))]
    assert Trust.NONE.accept(sent) == [Reply((Piece(b"x"),), Order())]


def test_a_refusal_of_an_untrusted_node_says_only_that_it_does_not_help() -> None:
    refusal = Denied("no", status=404, code="BLOB_UNKNOWN")
    assert Trust.KEY.accept_error(refusal) is refusal
    assert type(Trust.NONE.accept_error(refusal)) is Unavailable
    assert type(Trust.NONE.accept_error(Unreachable("down"))) is Unreachable
