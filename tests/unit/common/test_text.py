"""Secrets, control characters and sizes."""

from __future__ import annotations

import math
import time
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import Denied, UsageError
from eagle_node.common.text import (
    escaped,
    format_exact_size,
    format_size,
    parse_size,
    printable,
    register_secret,
    signature_expiry,
    without_secrets,
)
from eagle_node.security.cluster_key import new_key
from eagle_node.security.join import JoinToken

SECRET = "marked-s3cret"


@pytest.mark.parametrize(
    "text",
    [
        "http://user:{}@host:1/x",
        "GET https://{}@host/x failed",
        "'x=https://user:{}@registry.example' is not a base URL",
        "https://user:{}/with/slashes@host/x",
        "https://user:with@{}@host/x",
        "https://user:{}?or#marks@host/x",
        "https://user:1234/{}@host/x",
        "https://user:1/2?{}#3@host:443/x",
        "https://user@example.org:{}/x@host/x",
        "user@example.org:{}@host:3128",
        "https://user:at@then/{}@host/x",
        "https://user:password@host/?token=a@{}",
        "CONNECT user:{}@host:443",
        "CONNECT user:12345/{}@host:443",
        "'user:{}@host:7946' is no join target",
        "/eagle/v1/file?url=https%3A%2F%2Fuser%3A{}%40host%2Fx",
        "http://host/x?access_token={}&page=1",
        "http://host/x?page=1&X-Amz-Signature={}",
        "/file?url=http%3A%2F%2Fhost%2F%3Fpage%3D1%26token%3D{}",
        "Authorization: Basic {}",
        "{{'Authorization': 'Bearer {}'}}",
        "http://host/x?sig=%2B{}%3D",
        "postgresql://host/x?sslpassword={}",
        "postgresql://host/x?password=%3F{}",
        "postgresql://host/x?password=a%26{}&sslmode=require",
        "/file?url=http://host/x?token={}",
        "user:{}@sha1proxy:3128",
        'proxy = "http://user:{}\'s@host"',
        "hf://user:{}@org/name",
        "hf://hf_{}@org/name",
    ],
)
def test_secrets_are_masked(text: str) -> None:
    """In complete, partial and malformed URLs."""
    shown = without_secrets(text.format(SECRET))
    assert SECRET not in shown
    assert "***" in shown


@pytest.mark.parametrize(
    "text",
    [
        "blob registry.example:5000/team/app:1.0@sha256:0011 is here",
        "https://registry.example:5000/v2/team/app@sha256:0011",
        "app:1.0@sha256:0011",
        "app@sha256:0011,base@sha256:2233",
        "cannot pull registry.example:5000/team/app:1.0@sha256:0011: no answer",
        "GET http://host:80/v2/?n=5&last=a%2Fb",
        "2001:db8::7/64@eth0 names no interface",
        "the registry asks for Basic authentication, or a Bearer token",
        "somebody@example.org",
        "pulled hf://gpt2@607a30d7 for 192.0.2.1",
    ],
)
def test_text_without_secrets_is_unchanged(text: str) -> None:
    assert without_secrets(text) == text


def test_a_join_token_is_masked_but_no_host_name() -> None:
    token = JoinToken.issue(new_key(), 0).text
    assert without_secrets(f"{token!r} at eagle1-worker-7") == "'eagle1-***' at eagle1-worker-7"


def test_a_registered_secret_is_masked_everywhere() -> None:
    """Such as the token that senders of webhooks put into the path."""
    register_secret("known-token-of-a-test")
    assert without_secrets("there is no /t/known-token-of-a-test/v1") == "there is no /t/***/v1"


def test_errors_quote_no_secrets() -> None:
    text = f"cannot reach http://user:{SECRET}@host"
    for error in (UsageError(text), Denied(text, status=400, code="X")):
        assert str(error) == "cannot reach http://***@host"


@pytest.mark.parametrize(
    "piece", ["a:", "://", "?a=", "@", "://a:b", "%40", "%3a%2f%2fa:", "basic ", "&x-amz-", "?sig="]
)
def test_masking_is_linear(piece: str) -> None:
    """The input is untrusted, and masking runs on the event loop."""
    text = (piece * 20_000)[:20_000] + "@=Basic"
    before = time.process_time()
    without_secrets(text)
    assert time.process_time() - before < 1


def test_control_characters_are_replaced() -> None:
    """C0, C1, bidirectional marks and line separators."""
    name = "a\x1b]0;b\x07\x9bc\u202ed\u2028e\nf"
    assert printable(name) == "a\ufffd]0;b\ufffd\ufffdc\ufffdd e f"
    assert escaped(name) == r"a\x1b]0;b\x07\x9bc\u202ed\u2028e\nf"
    assert printable("häuser ★") == escaped("häuser ★") == "häuser ★"


@pytest.mark.parametrize(
    ("text", "count"),
    [
        *[("0", 0), ("500000", 500_000), ("12B", 12), (" 7 ", 7), ("9007199254740993", 2**53 + 1)],
        *[("50M", 50 << 20), ("50m", 50 << 20), ("50MiB", 50 << 20), ("1.5K", 1536)],
        *[("100G", 100 << 30), ("1T", 1 << 40), ("9007199254740993K", 2**63 + 1024)],
        *[("50MB", 50_000_000), ("50 mb/s", 50_000_000), ("0.1MB", 100_000), ("0.3KB", 300)],
    ],
)
def test_units_count_by_1024_unless_written_with_a_plain_b(text: str, count: int) -> None:
    assert parse_size(text) == count


@pytest.mark.parametrize(
    "text",
    [
        *("", "M", "-1", "1e6", "50X", "50iB", "50Mb/h", "5 0M", "1,5M", ".5M", "1.M", "\u0665M"),
        *("inf", "nan", "9" * 400, "9" * 5000, "1" + " " * 31 + "M"),
    ],
)
def test_an_invalid_size_is_refused_with_the_accepted_forms(text: str) -> None:
    with pytest.raises(ValueError, match="50MiB"):
        parse_size(text)


@given(st.text(max_size=30))
def test_any_text_is_a_size_or_a_value_error(text: str) -> None:
    with suppress(ValueError):
        assert parse_size(text) >= 0


@pytest.mark.parametrize("text", ["0 B", "1023 B", "1.5 KiB", "7.2 MiB", "3.0 GiB", "2048.0 TiB"])
def test_sizes_are_shown_in_binary_units(text: str) -> None:
    assert format_size(parse_size(text)) == text


@pytest.mark.parametrize("text", ["0", "50MB", "50MiB", "20GiB", "1536", "64kB", "1234567", "3TiB"])
def test_exact_sizes_round_trip(text: str) -> None:
    assert format_exact_size(parse_size(text)) == text


@pytest.mark.parametrize("unit", ["MB", "GB", "TB", "MiB", "GiB", "TiB"])
def test_a_size_is_shown_in_the_unit_in_which_it_was_written(unit: str) -> None:
    """100GB are also a whole number of KiB."""
    texts = [f"{number}{unit}" for number in range(1, 1000)]
    assert [format_exact_size(parse_size(text)) for text in texts] == texts


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("X-Amz-Date=20270115T080000Z&X-Amz-Expires=60&X-Amz-Signature=a", 1_800_000_060),
        ("x-goog-date=20270115T080000Z&x-goog-expires=900", 1_800_000_900),
        ("Expires=1800000000&Signature=a&Key-Pair-Id=b", 1_800_000_000),
        ("sv=2024-11-04&se=2027-01-15T08%3A00%3A00Z&sig=a", 1_800_000_000),
        ("se=2027-01-15&sig=a", 1_800_000_000 - 8 * 3600),
        *((each, math.inf) for each in ("", "token=a", "Expires=nan", "X-Amz-Expires=60", "se=1")),
        (f"Expires={'9' * 400}", math.inf),
    ],
)
def test_a_signed_url_says_when_it_expires(query: str, expected: float) -> None:
    assert signature_expiry(f"/bucket/file?{query}") == expected
