"""Where registries are reached, and how their links lead back to the mirror."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from yarl import URL

from eagle_node.common.errors import Denied, UsageError
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.endpoints import (
    Endpoints,
    in_no_proxy,
    same_origin,
    with_mirror_links,
    with_moved_links,
    without_ns,
)

MAPPED = ("GHCR.io", "http://10.0.0.1:5000/cache/")
UP = URL("https://up.test")
PROXY = "http://proxy.corp:3128"


def endpoints(*registries: tuple[str, str], proxy: str = "", **options: Any) -> Endpoints:
    named = tuple(RegistryConfig(name=name, url=url, proxy=proxy) for name, url in registries)
    return Endpoints(Config(registry=named, **options))


@pytest.mark.parametrize(
    ("name", "url"),
    [
        ("quay.io", "https://quay.io"),
        ("[2001:db8::1]:5000", "https://[2001:db8::1]:5000"),
        ("docker.io", "https://registry-1.docker.io"),
        ("localhost:5000", "http://localhost:5000"),
        ("[::1]:5000", "http://[::1]:5000"),
        ("localhost:443", "https://localhost"),
        ("ghcr.io", "http://10.0.0.1:5000/cache"),
    ],
)
def test_a_name_is_reached_by_https_unless_it_is_mapped_or_local(name: str, url: str) -> None:
    found = endpoints(MAPPED).of(name).url("/v2/a/tags/list", "last=a%2Fb")
    assert str(found) == f"{url}/v2/a/tags/list?last=a%2Fb"


@pytest.mark.parametrize(
    ("url", "api"),
    [
        ("https://nexus.test/repository/hub/", "https://nexus.test/repository/hub/v2/"),
        ("https://harbor.test/v2/hub", "https://harbor.test/v2/hub/"),
        ("https://harbor.test/v2/a/b/", "https://harbor.test/v2/a/b/"),
        ("https://plain.test/v2", "https://plain.test/v2/"),
    ],
)
def test_a_registry_may_be_below_a_path(url: str, api: str) -> None:
    """What follows ``/v2/`` goes before its repositories, but not into what has no repository."""
    endpoint = endpoints(("r", url)).of("r")
    assert str(endpoint.url("/v2/library/a/manifests/1")) == f"{api}library/a/manifests/1"
    root = api.partition("/v2/")[0]
    assert str(endpoint.url("/v2/")) == f"{root}/v2/"
    assert str(endpoint.url("/v2/_catalog", "n=1")) == f"{root}/v2/_catalog?n=1"


def test_docker_hub_can_be_mapped_by_any_of_its_names() -> None:
    assert endpoints(("registry-1.docker.io", str(UP))).of("docker.io").base == UP


def test_an_unconfigured_registry_can_be_a_404_that_names_the_option() -> None:
    only = endpoints(MAPPED, only_configured_registries=True)
    only.of("ghcr.io")
    with pytest.raises(Denied, match=r"--registry quay\.io=URL") as caught:
        only.of("quay.io")
    assert (caught.value.status, caught.value.code) == (404, "NAME_UNKNOWN")


@pytest.mark.parametrize(
    "url", ["a", "ftp://a", "https://", "https://a?x", "https://user@a", "https://a:port"]
)
def test_a_malformed_mapping_is_an_error_that_names_the_registry(url: str) -> None:
    for name, base in (("r.test", url), ("a/b", str(UP))):
        with pytest.raises(UsageError, match=name):
            endpoints((name, base))


def test_a_url_belongs_to_the_registry_of_its_origin() -> None:
    """So that a forward proxy's request gets the registry's CA."""
    assert endpoints(MAPPED).at(URL("http://10.0.0.1:5000/x")).name == "ghcr.io"
    assert endpoints(MAPPED).at(URL("http://10.0.0.1:5001/x")).name == "10.0.0.1:5001"


def test_an_origin_is_scheme_host_and_port() -> None:
    assert same_origin(UP, URL("https://up.test:443/y"))
    for other in ("http://up.test:443", "https://up.test:444", "https://b.test"):
        assert not same_origin(UP, URL(other))


def test_names_with_the_same_url_are_aliases() -> None:
    aliases = endpoints(
        MAPPED,
        ("mirror.test", "http://10.0.0.1:5000/cache"),
        ("quay.test", "https://quay.io"),
        ("hub.test", "https://registry-1.docker.io/"),
        ("gcr.io", "https://other.test"),
        ("old.test", "https://gcr.io"),
    ).aliases
    for pair in (("ghcr.io", "mirror.test"), ("quay.io", "quay.test"), ("docker.io", "hub.test")):
        assert (aliases(pair[0]), aliases(pair[1])) == (pair, pair[::-1])
    assert (aliases("old.test"), aliases("unknown.test")) == (("old.test",), ("unknown.test",))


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
def test_links_to_the_registry_lead_through_the_mirror(location: str, expected: str) -> None:
    """A client resolves them against this node, which finds the registry by ``ns`` again."""
    headers = {"Location": location, "Link": f'<{location}>; rel="next"'}
    rewritten = with_mirror_links(headers, base=UP, registry="r.test")
    assert rewritten == {"Location": expected, "Link": f'<{expected}>; rel="next"'}


@given(st.sampled_from(["", "/v2/", f"{UP}/v2/"]), st.text())
def test_a_link_is_untouched_or_names_the_registry(start: str, rest: str) -> None:
    found = with_mirror_links({"Location": start + rest}, base=UP, registry="r.test")["Location"]
    assert found == start + rest or (found.startswith("/v2/") and found.endswith("ns=r.test"))


@pytest.mark.parametrize(
    ("base", "target", "path"),
    [
        (UP / "cache", "/cache/v2/a/tags/list?n=1", "/v2/a/tags/list?n=1"),
        (UP / "v2/hub", "/v2/hub/a/tags/list?n=1", "/v2/a/tags/list?n=1"),
        (UP / "v2/hub", "/v2/_catalog?last=x", "/v2/_catalog?last=x"),
    ],
)
def test_a_registry_below_a_path_is_seen_at_the_root(base: URL, target: str, path: str) -> None:
    headers = {"Location": target, "Link": f"<{UP}{target}>"}
    rewritten = with_mirror_links(headers, base=base, registry="r.test")
    assert rewritten == {"Location": f"{path}&ns=r.test", "Link": f"<{path}&ns=r.test>"}
    rewritten = with_moved_links(headers, base=base, to=URL("https://r.test"))
    assert rewritten == {"Location": path, "Link": f"<https://r.test{path}>"}


def test_a_link_to_another_prefix_is_untouched() -> None:
    headers = {"Location": "/v2/other/a/tags/list", "Link": f"<{UP}/v2/other/a/tags/list>"}
    assert with_mirror_links(headers, base=UP / "v2/hub", registry="r.test") == headers


def test_cors_headers_are_dropped() -> None:
    """The node's login may give access to more than the registry's public content."""
    headers = {"Access-Control-Allow-Origin": "*", "access-control-max-age": "1", "ETag": "1"}
    assert with_mirror_links(headers, base=UP, registry="r.test") == {"ETag": "1"}


@given(st.lists(st.from_regex(r"[a-z]{1,4}=[a-z%0-9]{0,5}", fullmatch=True)))
def test_dropping_ns_leaves_the_other_parameters_as_they_are(parameters: list[str]) -> None:
    """Order and encoding of a query survive: upload states are signed."""
    kept = [each for each in parameters if not each.startswith("ns=")]
    assert without_ns("&".join(parameters)) == "&".join(kept)


@pytest.mark.parametrize(
    ("entries", "host", "port", "direct"),
    [
        ("corp.example", "corp.example", 443, True),
        ("corp.example", "a.CORP.example.", 443, True),
        ("corp.example", "othercorp.example", 443, False),
        (".corp.example", "a.corp.example", 443, True),
        ("*.corp.example", "a.corp.example", 443, True),
        ("a, corp.example:5000 b", "corp.example", 5000, True),
        ("corp.example:5000", "corp.example", 443, False),
        ("10.0.0.0/8", "10.1.2.3", 443, True),
        ("10.0.0.0/8", "11.1.2.3", 443, False),
        ("10.1.2.3:5000", "10.1.2.3", 5000, True),
        ("10.1.2.3", "10.1.2.30", 443, False),
        ("fd00::/8", "fd00::7", 443, True),
        ("[fd00::7]:5000", "fd00::7", 5000, True),
        ("fd00::7", "10.1.2.3", 443, False),
        ("a,*", "anything", 443, True),
        ("", "corp.example", 443, False),
        (",., :5000", "corp.example", 5000, False),
    ],
)
def test_no_proxy_is_read_as_by_curl(entries: str, host: str, port: int, direct: bool) -> None:
    assert in_no_proxy(entries, host, port) is direct


def through(url: str, *registries: tuple[str, str], **options: str) -> str | None:
    found = endpoints(*registries, **options).proxy_to(URL(url))
    return None if found is None else str(found)


def test_each_scheme_has_its_proxy() -> None:
    options = {"https_proxy": PROXY, "http_proxy": "none", "no_proxy": "direct.example"}
    urls = ("https://r.example/", "http://r.example/", "https://direct.example/")
    assert [through(url, **options) for url in urls] == [PROXY, None, None]


def test_a_registry_can_override_or_disable_the_proxy() -> None:
    url, registry = str(UP), ("r", str(UP))
    assert through(url, registry, proxy="http://a", https_proxy=PROXY, no_proxy="*") == "http://a"
    assert through(url, registry, proxy="none", https_proxy=PROXY) is None


@pytest.mark.parametrize(
    "host",
    ["localhost", "a.localhost", "127.0.0.1", "127.1", "0x7f000001", "[::1]", "169.254.169.254"],
)
def test_restricted_addresses_bypass_the_proxy(host: str) -> None:
    """At the proxy they would mean the proxy's own host."""
    assert through(f"http://{host}:5000/", http_proxy=PROXY) is None


def test_a_proxy_that_is_the_node_itself_is_ignored() -> None:
    """Where the host's runtimes use the node, the variable may be set for all programs."""
    for own in ("http://127.0.0.1:14302", "http://localhost:14302"):
        assert through(str(UP), https_proxy=own) is None
    for other in ("http://127.0.0.1:3128", "http://proxy.corp:14302"):
        assert through(str(UP), https_proxy=other) == other


def test_proxy_credentials_appear_only_in_the_header() -> None:
    config = Config(https_proxy="http://me:p%40ss%3Aword@proxy.corp:3128")
    proxy = Endpoints(config).proxy_to(UP)
    assert proxy is not None
    assert proxy.login == {"Proxy-Authorization": "Basic bWU6cEBzczp3b3Jk"}
    assert Endpoints(config).proxies() == (PROXY,)
    assert "p%40ss" not in repr(config) + repr(proxy) + str(proxy)
    assert "bWU6" not in repr(proxy)
