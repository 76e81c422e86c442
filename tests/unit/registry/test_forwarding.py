"""Forwarded headers, links and redirects."""

from __future__ import annotations

import pytest
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.errors import Unavailable
from eagle_node.registry.endpoints import same_origin, with_mirror_links, with_moved_links
from eagle_node.registry.transport import MAX_REDIRECTS, end_to_end, next_url


def test_hop_by_hop_headers_are_dropped() -> None:
    """Those of RFC 9110 7.6.1, and those that Connection names."""
    headers = CIMultiDict(
        {
            "Connection": "close, X-Hop",
            "X-Hop": "1",
            "Transfer-Encoding": "chunked",
            "Proxy-Authorization": "Basic x",
            "Content-Type": "text/plain",
        }
    )
    headers.add("Set-Cookie", "a")
    headers.add("Set-Cookie", "b")
    assert list(end_to_end(headers).items()) == [
        ("Content-Type", "text/plain"),
        ("Set-Cookie", "a"),
        ("Set-Cookie", "b"),
    ]


def test_host_and_expect_are_not_forwarded() -> None:
    assert dict(
        end_to_end(
            {"Host": "127.0.0.1:43002", "Expect": "100-continue", "A": "b"}, "host", "expect"
        )
    ) == {"A": "b"}


@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("/v2/a/blobs/uploads/1?_state=x%3D", "/v2/a/blobs/uploads/1?_state=x%3D&ns=r.test"),
        ("https://up.test/v2/a/blobs/uploads/1", "/v2/a/blobs/uploads/1?ns=r.test"),
        ("http://up.test/v2/a?ns=x&n=1", "/v2/a?n=1&ns=r.test"),
        ("https://s3.test/v2/a?sig=1", "https://s3.test/v2/a?sig=1"),
        ("https://up.test.evil/v2/a", "https://up.test.evil/v2/a"),
        ("https://up.test/login", "https://up.test/login"),
    ],
)
def test_locations_at_the_registry_lead_through_the_mirror(location: str, expected: str) -> None:
    """A client resolves them against this node, which finds the registry by ``ns`` again."""
    rewritten = with_mirror_links(
        {"Location": location}, base=URL("https://up.test"), registry="r.test"
    )
    assert rewritten["Location"] == expected


def test_pages_of_a_list_are_linked_through_the_mirror() -> None:
    """Link (RFC 8288) keeps its relation."""
    link = '</v2/a/tags/list?last=x&n=2>; rel="next"'
    rewritten = with_mirror_links({"Link": link}, base=URL("https://up.test"), registry="r.test")
    assert rewritten["Link"] == '</v2/a/tags/list?last=x&n=2&ns=r.test>; rel="next"'


@pytest.mark.parametrize(
    ("base", "target", "path"),
    [
        ("https://up.test/cache", "/cache/v2/a/tags/list", "/v2/a/tags/list"),
        ("https://up.test/v2/hub", "/v2/hub/a/tags/list", "/v2/a/tags/list"),
        ("https://up.test/v2/hub", "/v2/_catalog?last=x", "/v2/_catalog?last=x"),
        ("https://up.test/v2/hub", "/v2/other/a/tags/list", None),
    ],
)
def test_a_registry_below_a_path_is_seen_at_the_root(
    base: str, target: str, path: str | None
) -> None:
    """The path of the configured URL is not the client's business, by either way."""
    link = {"Location": target, "Link": f'<https://up.test{target}>; rel="next"'}
    rewritten = with_mirror_links(link, base=URL(base), registry="r.test")
    if path is None:
        assert rewritten == link
    else:
        asked = f"{path}{'&' if '?' in path else '?'}ns=r.test"
        assert rewritten == {"Location": asked, "Link": f'<{asked}>; rel="next"'}
        rewritten = with_moved_links(link, base=URL(base), to=URL("https://r.test"))
        assert rewritten == {"Location": path, "Link": f'<https://r.test{path}>; rel="next"'}


def test_cors_headers_are_dropped() -> None:
    """The node's login may give access to more than the registry's public content."""
    headers = {
        "Access-Control-Allow-Origin": "*",
        "access-control-expose-headers": "x",
        "ETag": "1",
    }
    assert with_mirror_links(headers, base=URL("https://up.test"), registry="r.test") == {
        "ETag": "1"
    }


REGISTRY = URL("https://registry.test/v2/a/blobs/x")


def test_a_signed_query_is_kept_byte_by_byte() -> None:
    """Storage services sign the query as it is written."""
    location = "https://s3.test/b?X-Sig=a%2Fb%3D&e=%7e&t=2024+01"
    assert str(next_url([REGISTRY], location)) == location


def test_a_relative_target_stays_at_its_server() -> None:
    """RFC 9110 10.2.2: resolved against the request's URL."""
    assert str(next_url([REGISTRY], "/blobs/y?z#fragment")) == "https://registry.test/blobs/y?z"


@pytest.mark.parametrize(
    "location",
    [
        "http://registry.test/v2/a",
        "ftp://s3.test/b",
        "file:///etc/passwd",
        "https://host:99999/",
        "https://a b/",
        "https://[user]@",
        "\x00",
    ],
)
def test_downgrades_and_invalid_urls_are_refused(location: str) -> None:
    with pytest.raises(Unavailable):
        next_url([REGISTRY], location)


def test_user_information_of_a_target_is_dropped() -> None:
    """It would become credentials that nobody meant to send."""
    assert str(next_url([REGISTRY], "https://u:p@s3.test/b")) == "https://s3.test/b"


def test_a_loop_is_named_without_its_queries() -> None:
    """Signatures do not get into messages."""
    trail = [REGISTRY, URL("https://s3.test/b?sig=secret")]
    with pytest.raises(Unavailable, match=r"redirect loop: .*/x -> .*/b -> .*/x") as caught:
        next_url(trail, str(REGISTRY))
    assert "secret" not in str(caught.value)


def test_more_than_five_redirects_are_refused() -> None:
    trail = [URL(f"https://r.test/{hop}") for hop in range(MAX_REDIRECTS + 1)]
    assert next_url(trail[:-1], "/next").path == "/next"
    with pytest.raises(Unavailable, match="more than 5 redirects"):
        next_url(trail, "/next")


def test_an_origin_is_scheme_host_and_port() -> None:
    """Default ports may be omitted."""
    assert same_origin(URL("https://a.test/x"), URL("https://a.test:443/y"))
    for other in ("http://a.test:443", "https://a.test:444", "https://b.test"):
        assert not same_origin(URL("https://a.test"), URL(other))
