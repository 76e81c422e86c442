"""Forwarded headers, redirects, transport errors and TLS contexts."""

from __future__ import annotations

import ssl
from contextlib import suppress

import aiohttp
import pytest
from hypothesis import given
from hypothesis import strategies as st
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from eagle_node.common.errors import Unavailable
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.redirects import next_url
from eagle_node.registry.tls import tls_context
from eagle_node.registry.transport import end_to_end, translated

REGISTRY = URL("https://r.test/v2/a/blobs/x")
SIGNED = "https://s3.test/b?X-Sig=a%2Fb%3D&e=%7e&t=2024+01"


def test_hop_by_hop_headers_are_dropped() -> None:
    """Those of RFC 9110 7.6.1, and those that Connection names."""
    kept = [("Content-Type", "text/plain"), ("Set-Cookie", "a"), ("Set-Cookie", "b")]
    dropped = [(name, "x") for name in ("X-Hop", "Transfer-Encoding", "Proxy-Authorization")]
    headers = CIMultiDict([("Connection", "close, X-Hop"), *dropped, *kept])
    assert list(end_to_end(headers).items()) == kept


@pytest.mark.parametrize(
    ("location", "target"),
    [
        (SIGNED, SIGNED),
        ("/blobs/y?z#fragment", "https://r.test/blobs/y?z"),
        ("https://u:p@s3.test/b", "https://s3.test/b"),
    ],
)
def test_a_redirect_target_keeps_its_query_exactly_but_no_user(location: str, target: str) -> None:
    assert str(next_url([REGISTRY], location)) == target


@pytest.mark.parametrize(
    "location",
    ["http://r.test/", "ftp://a", "file:///a", "https://a:99999/", "//a b/", "https://[u]@", "\0"],
)
def test_downgrades_and_invalid_urls_are_refused(location: str) -> None:
    with pytest.raises(Unavailable):
        next_url([REGISTRY], location)


@given(st.text())
def test_no_redirect_leaves_tls_or_adds_a_user(location: str) -> None:
    with suppress(Unavailable):
        target = next_url([REGISTRY], location)
        assert (target.scheme, target.user) == ("https", None)


def test_a_loop_is_named_without_secrets() -> None:
    with pytest.raises(Unavailable) as caught:
        next_url([REGISTRY, URL("https://u:p@[fd00::1]:80/b?sig=secret")], str(REGISTRY))
    assert str(caught.value) == f"redirect loop: {REGISTRY} -> https://[fd00::1]:80/b -> {REGISTRY}"


def test_a_response_that_is_not_http_gives_a_one_line_error() -> None:
    """aiohttp quotes megabytes of it, which must not reach logs and responses."""
    quoted = "Bad status line:\n\n  b'" + "\\x00" * 10**6 + "'\n    ^"
    request = aiohttp.RequestInfo(REGISTRY, "HEAD", CIMultiDictProxy(CIMultiDict()))
    with pytest.raises(Unavailable) as caught, translated("registry r.test", 15.0):
        raise aiohttp.ClientResponseError(request, (), status=400, message=quoted)
    assert str(caught.value) == "registry r.test: its response is not HTTP: Bad status line"


@pytest.mark.parametrize("own", [True, False])
def test_python_is_not_stricter_than_container_runtimes(own: bool) -> None:
    assert ssl.create_default_context().verify_flags & ssl.VERIFY_X509_STRICT
    context = tls_context(RegistryConfig(name="r.test", url=""), own=own)
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
