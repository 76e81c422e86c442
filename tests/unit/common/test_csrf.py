"""Requests that browsers send for pages of other sites."""

from __future__ import annotations

import pytest
from multidict import CIMultiDict

from eagle_node.common.http_server import csrf_error, is_json

OWN = "localhost:43002"
LINK = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"}


def refused(
    names: tuple[str, ...] | None = (),
    method: str = "GET",
    *,
    has_pages: bool = False,
    **headers: str,
) -> bool:
    """Whether a request with these headers is, ``_`` for ``-``."""
    fields = CIMultiDict((name.replace("_", "-"), value) for name, value in headers.items())
    return bool(csrf_error(method, fields, names=names, has_pages=has_pages))


@pytest.mark.parametrize(
    "host",
    [
        *("localhost", OWN, "LOCALHOST.", "node.localhost:1", "127.0.0.1", "127.8.0.1:80"),
        *("[::1]", "[::1]:43002", "mirror.corp:43002"),
    ],
)
def test_loopback_accepts_its_names_on_any_port(host: str) -> None:
    assert not refused(("mirror.corp",), host=host)


@pytest.mark.parametrize(
    "host",
    [
        *("pages.example", "pages.example:43002", "127.0.0.1.pages.example", "localhost.example"),
        *("10.0.0.1", "[2001:db8::1]:1", "", "xlocalhost", "0x7f000001"),
    ],
)
def test_loopback_refuses_other_host_names(host: str) -> None:
    """This prevents DNS rebinding. Other listeners accept any name."""
    assert refused(host=host)
    assert not refused(None, host=host)


@pytest.mark.parametrize("host", ["pages.example:43002", "mirror.corp", "10.0.0.1.pages.example"])
def test_browsers_cannot_use_a_node_by_host_name(host: str) -> None:
    """Registry clients can."""
    assert refused(None, host=host, accept_language="en")
    assert refused(None, host=host, accept_language="")
    assert not refused(None, host=host)
    assert not refused(None, host="10.0.0.1:43002", accept_language="en")
    assert not refused(None, host="[2001:db8::1]:43002", accept_language="en")


def test_programs_are_served() -> None:
    """They send no ``Origin``; old ones no ``Host`` either."""
    assert not refused()
    assert not refused(method="POST", host=OWN)


@pytest.mark.parametrize("names", [(), None])
def test_cross_site_requests_are_refused(names: tuple[str, ...] | None) -> None:
    """Another port of the same host counts as another site."""
    for site in ("cross-site", "same-site"):
        assert refused(names, host=OWN, sec_fetch_site=site)
        assert refused(names, host=OWN, sec_fetch_site=site, has_pages=True)
    for origin in ("http://pages.example", "null", "http://localhost:3000", "http://localhost"):
        assert refused(names, "POST", host=OWN, origin=origin)
        assert refused(names, "POST", host=OWN, origin=origin, has_pages=True)


def test_a_server_with_pages_allows_its_own_origin_and_links() -> None:
    own = {"Host": OWN, "Origin": f"http://{OWN}", "Sec-Fetch-Site": "same-origin"}
    assert csrf_error("POST", own, names=())
    assert not csrf_error("POST", own, names=(), has_pages=True)
    link = {"Host": OWN, **LINK}
    assert not csrf_error("GET", link, names=(), has_pages=True)
    assert csrf_error("POST", link, names=(), has_pages=True)
    assert csrf_error("GET", link, names=())


def test_json_media_types_exclude_those_of_forms() -> None:
    for kind in ("application/json", "Application/JSON; charset=utf-8"):
        assert is_json(kind)
    assert is_json("application/vnd.docker.distribution.events.v2+json")
    for kind in ("", "text/plain", "multipart/form-data", "text/x+json", "application/jsonp"):
        assert not is_json(kind)
