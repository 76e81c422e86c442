"""Which addresses are this node's own. DNS and mDNS are in ``tests/integration/discovery``."""

from __future__ import annotations

import pytest

from eagle_node.cluster.discovery import LocalNode
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId


@pytest.mark.parametrize(
    ("listen_host", "address", "is_own"),
    [
        ("0.0.0.0", Address("127.0.0.1", 7946), True),
        ("0.0.0.0", Address("127.0.0.1", 7947), False),
        ("0.0.0.0", Address("192.0.2.77", 7946), False),
        ("0.0.0.0", Address("2001:db8::77", 7946), False),
        ("127.0.0.2", Address("127.0.0.2", 7946), True),
        ("127.0.0.2", Address("127.0.0.1", 7946), False),
    ],
)
def test_a_node_recognises_its_own_listener(
    listen_host: str, address: Address, is_own: bool
) -> None:
    own = LocalNode(NodeId("1"), "default", Address("127.0.0.2", 7946), listen_host)
    assert own.listens_at(address) is is_own
