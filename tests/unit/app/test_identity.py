"""The node id and the advertised address."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.app.identity import advertised_host, missing_family, node_id
from eagle_node.common.errors import StartError
from eagle_node.config.load import load


@pytest.mark.parametrize(
    ("flags", "host"),
    [
        ({"bind": ["192.0.2.7"]}, "192.0.2.7"),
        ({"bind": ["192.0.2.7"], "advertise": ["198.51.100.1"]}, "198.51.100.1"),
    ],
)
def test_the_bind_address_is_advertised_by_default(flags: dict[str, list[str]], host: str) -> None:
    assert advertised_host(load(flags, file=None, environment={})) == host


@pytest.mark.parametrize(
    ("own", "others", "missing"),
    [
        ("2001:db8::7", "2001:db8::7 192.0.2.1", "IPv4"),
        ("192.0.2.7", "192.0.2.1 2001:db8::1", "IPv6"),
        ("192.0.2.7 2001:db8::7", "192.0.2.1 2001:db8::1", ""),
        ("2001:db8::7", "127.0.0.1 2001:db8::1", ""),
        ("192.0.2.7", "", ""),
    ],
)
def test_a_missing_address_family_is_detected(own: str, others: str, missing: str) -> None:
    assert missing_family(own.split(), others.split()) == missing


def test_a_node_id_that_cannot_be_written_is_a_start_error(tmp_path: Path) -> None:
    with pytest.raises(StartError, match=r"cannot write .*node-id"):
        node_id(tmp_path / "missing")
    assert node_id(tmp_path) == node_id(tmp_path)
