"""Challenges and tokens as registries send them."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from eagle_node.common.errors import Unavailable
from eagle_node.registry.authenticator import (
    BasicChallenge,
    BearerChallenge,
    parse_challenge,
    parse_token,
)

FULL = BearerChallenge(realm="https://a.test/t", service="s", scope="repository:a/b:pull")
TEXT = st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E) | st.just("\t"))


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ('Bearer realm="https://a.test/t",service="s",scope="repository:a/b:pull"', FULL),
        ('bearer REALM = "https://a.test/t" , Service="s", scope=repository:a/b:pull, e="x"', FULL),
        ('Basic realm="Registry Realm"', BasicChallenge()),
        ("Basic", BasicChallenge()),
        ('Negotiate, Basic realm=plain, Bearer realm="t"', BearerChallenge(realm="t")),
        ('NTLM TlRMTVNTUAACAAAA==, Basic realm="a, Bearer realm=b"', BasicChallenge()),
        ("Bearer realm=https://a.test/t?x=y", BearerChallenge(realm="https://a.test/t?x=y")),
        (r'Bearer realm="say \"hi\" \\ there"', BearerChallenge(realm=r'say "hi" \ there')),
        ('Bearer service="nowhere"', None),
        (", ,", None),
        ('Basic realm="open', BasicChallenge()),
        ("Digest, " * 16 + "Basic", None),
    ],
)
def test_headers_are_read_as_rfc_9110_means_them(header: str, expected: object) -> None:
    assert parse_challenge(header) == expected


def test_a_challenge_cannot_smuggle_a_header() -> None:
    with pytest.raises(ValueError, match="control"):
        BearerChallenge(realm="a\r\nSet-Cookie: b")


def test_a_rendered_challenge_leaves_out_what_is_empty() -> None:
    assert BearerChallenge(realm="https://a.test").render() == 'Bearer realm="https://a.test"'


@given(st.lists(st.builds(BearerChallenge, realm=TEXT.filter(bool), service=TEXT, scope=TEXT)))
def test_the_first_challenge_survives_a_header(challenges: list[BearerChallenge]) -> None:
    header = ", ".join(challenge.render() for challenge in challenges)
    assert parse_challenge(header) == next(iter(challenges), None)


@given(st.text() | st.text('Bearer Basic realm="=,\\\t x', max_size=80))
@example('Bearer realm="')
@example("Bearer realm=,")
@example("Negotiate abc==, Basic")
def test_no_header_crashes_the_challenge_parser(header: str) -> None:
    if isinstance(found := parse_challenge(header), BearerChallenge):
        assert parse_challenge(found.render()) == found


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b"[]", "sent no token"),
        (b"{}", "no usable token"),
        (b'{"token": "a\\r\\nSet-Cookie: b"}', "no usable token"),
        (b'{"token": 5}', "no usable token"),
        (b'{"token": "x", "expires_in": "soon"}', "sent no token"),
        pytest.param(b'{"token": "%s"}' % (b"x" * (128 << 10)), "too long", id="long"),
    ],
)
def test_a_malformed_token_is_refused(body: bytes, reason: str) -> None:
    with pytest.raises(Unavailable, match=reason):
        parse_token(body, "it")
