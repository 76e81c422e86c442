"""Join tokens."""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import closing
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import UsageError
from eagle_node.common.net import bound_address
from eagle_node.common.tasks import background
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing
from eagle_node.security.join import JoinToken, Welcome, answer_join, request_join

KEY = KeyRing(primary=b"k" * 32)
OTHER = KeyRing(primary=b"o" * 32, others=(KEY.primary,))
EXPIRES_AT = 1_800_000_000
TOKEN = JoinToken.issue(KEY, EXPIRES_AT)


def test_a_token_is_valid_until_it_expires() -> None:
    token = JoinToken.parse(TOKEN.text)
    token.check(KEY, EXPIRES_AT - 0.1)
    with pytest.raises(UsageError, match=r"expired at 2027-01-15 08:00:00 UTC, .* says 2027-01-15"):
        token.check(KEY, EXPIRES_AT)


def test_a_member_whose_clock_was_never_set_admits_nobody() -> None:
    with pytest.raises(UsageError, match="clock says 1970-01-01 00:16:40 UTC"):
        TOKEN.check(KEY, 1000)


def test_a_token_cannot_be_extended_and_ends_with_its_key() -> None:
    for token, keys in ((replace(TOKEN, expires_at=2000), KEY), (TOKEN, OTHER)):
        with pytest.raises(UsageError, match="is wrong"):
            token.check(keys, 0)


@given(st.integers(0, len(TOKEN.text) - 1), st.sampled_from(["", "A", "AAAA", "é", " "]))
def test_a_typing_error_is_noticed_before_anything_is_sent(at: int, typed: str) -> None:
    for text in (TOKEN.text[:at] + typed + TOKEN.text[at + 1 :], TOKEN.text[:at]):
        if text != TOKEN.text:
            with pytest.raises(UsageError, match=r"no join token|cut or mistyped"):
                JoinToken.parse(text)


def test_a_token_recognises_the_certificates_of_its_cluster_only() -> None:
    own, other = (
        ssl.PEM_cert_to_DER_cert(NodeIdentity(k).certificate.decode()) for k in (KEY, OTHER)
    )
    assert TOKEN.is_issuer_of(own)
    assert not TOKEN.is_issuer_of(other)
    assert not TOKEN.is_issuer_of(b"")
    version = b"\xa0\x03\x02\x01"  # [0] EXPLICIT INTEGER (RFC 5280 section 4.1)
    assert not TOKEN.is_issuer_of(own.replace(version + b"\x02", version + b"\x07"))


async def test_a_member_that_closes_the_connection_before_its_reply_is_asked_again() -> None:
    """It does that while it applies new settings."""
    loop = asyncio.get_running_loop()
    welcome = Welcome(keys=b"keys", cluster="eagle")

    def stop(_token: JoinToken, _now: float, _source: str) -> Welcome:
        raise ConnectionAbortedError

    async def serve(listener: socket.socket) -> None:
        for admit in (stop, lambda *_: welcome):
            connection, _ = await loop.sock_accept(listener)
            await loop.sock_recv(connection, 1)  # the preface
            await answer_join(connection, NodeIdentity(KEY), admit)

    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        listener.setblocking(False)
        async with background(serve(listener), name="member"):
            assert await request_join(bound_address(listener), TOKEN) == welcome
